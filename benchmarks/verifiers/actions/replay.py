"""Replay a recorded run as a step of a real pipeline, with a scripted model and tools."""

import random
import re
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import msgspec

from agentraft_ray import (
    Guard,
    GuardTrace,
    Pipeline,
    RulesVerifier,
    Step,
    StepContext,
    Task,
    VerificationResult,
    VerifyInput,
    wrap,
)
from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.recording import TraceSpec
from agentraft_ray.agents._agent_run import AgentRun, AgentToolCall, ToolFailed
from agentraft_ray.agents._options import AgentOptions
from agentraft_ray.errors import AgentRaftError, EffectNotPerformed
from agentraft_ray.guard import RuleVerdict
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier import CallableVerifier, CompletionVerifier, GroundingVerifier
from agentraft_ray.verifier._trace_sources import messages_of
from benchmarks.verifiers.actions.chats import Chat

__all__ = ["Outcome", "Write", "corrupted", "replay"]

_NUMBER = re.compile(r"\d[\d,]*\d(?:\.\d+)?|\d\.\d+")


class Write(msgspec.Struct):
    """A guarded write that took effect in the recording. Times are in milliseconds.

    `rules_ms` is the wall-clock time of the rules. `total_cpu_ms` is the CPU time from the request
    to the start of the tool, which also includes building the trace and recording the verdict.
    """

    call: int
    is_wrong: bool
    is_retracted: bool
    blocked_by: list[str]
    rules_ms: float
    total_cpu_ms: float


class Outcome(msgspec.Struct):
    """The verdicts on one run.

    `verdicts` maps the name of each check to the kind of its verdict, such as "reject".
    """

    id: str
    set: str
    group: str
    success: bool
    verdicts: dict[str, str] = {}
    writes: list[Write] = []


class RecordedError(EffectNotPerformed):
    """The error that a tool reported in the recording."""


class _ShadowGuard(Guard):
    """A guard that checks another guard's rules without blocking, so that the replay continues."""

    def __init__(self, guard: Guard) -> None:
        super().__init__(guard.effects, shadow=True)
        self._guard = guard
        self.verdicts: list[RuleVerdict] = []
        self.seconds = 0.0

    def rule_names(self, tool: object) -> tuple[str, ...]:
        return self._guard.rule_names(tool)

    def needs_trace(self, name: str) -> bool:
        return self._guard.needs_trace(name)

    async def check(self, trace: GuardTrace, **options: Any) -> list[RuleVerdict]:
        started = time.perf_counter()
        self.verdicts = await self._guard.check(trace, **options)
        self.seconds = time.perf_counter() - started
        return self.verdicts


class _Replay:
    def __init__(self, chat: Chat, guard: Guard | None) -> None:
        record = self._record = chat.record
        self.outcome = Outcome(
            str(record["id"]), record["set"], str(record["group"]), record["success"]
        )
        self._guard = None if guard is None else _ShadowGuard(guard)
        roles = [message["role"] for message in record["messages"]]
        self._is_chat = roles.count("user") > 1 or roles[-1:] != ["assistant"]
        position = _report_position(chat.calls)
        self._report = "" if position is None else chat.calls[position].result["content"]
        last = max(
            (at for at, call in enumerate(chat.calls) if call.kind != "model" or at == position),
            default=-1,
        )
        # Later user messages could repeat the report's numbers.
        self._calls = chat.calls[: last + 1]

    async def agent(self, ctx: StepContext) -> str:
        effects = {call.name for call in self._calls if call.kind == "effect"}
        run = AgentRun(ctx, AgentOptions(effects, effects, None, self._guard, (), "wait"))
        run.note_tools(run.options.named_effects)
        number = 0
        for call in self._calls:
            if call.kind == "model":
                await _call_model(run, call)
                continue
            if call.status in ("succeeded", "failed"):
                await self._call_tool(run, number, call)
            number += 1
        return self._report

    async def _call_tool(self, run: AgentRun, number: int, call: TracedCall) -> None:
        requested, delays = time.process_time(), []

        async def tool() -> Any:
            delays.append(time.process_time() - requested)
            if call.status == "failed":
                raise RecordedError(call.error or "")
            return call.result

        try:
            await run.run_tool(
                AgentToolCall(call.name, dict(call.arguments), {}, None, lambda result: result),
                tool,
            )
        except ToolFailed, RecordedError:
            if call.status != "failed":
                raise
            return
        guard = self._guard
        if guard is not None and call.name in guard.effects:
            labels = (
                number in (self._record.get(key) or ())
                for key in ("wrong_calls", "retracted_calls")
            )
            rules = [verdict.rule for verdict in guard.verdicts if not verdict.passed]
            self.outcome.writes.append(
                Write(
                    number,
                    next(labels),
                    next(labels),
                    rules,
                    1_000 * guard.seconds,
                    1_000 * delays[0],
                )
            )

    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Record the verdict of each check, and pass: a recording cannot react to a rejection."""
        grounding, verdicts = GroundingVerifier(), {}
        verdicts["rules"] = await RulesVerifier().verify(request)
        verdicts["grounding"] = await grounding.verify(request)
        if not self._is_chat:
            verdicts["completion"] = await CompletionVerifier().verify(request)
        if (
            self.outcome.success
            and (changed := corrupted(request.output, self.outcome.id)) is not None
        ):
            verdicts["corrupted"] = await grounding.verify(replace(request, output=changed))
        self.outcome.verdicts = {
            name: verdict.kind.value
            for name, verdict in verdicts.items()
            if verdict.kind is not None
        }
        return VerificationResult.ok()


async def replay(chat: Chat, guard: Guard | None) -> Outcome:
    """Return the verdicts on a recorded run. Raises AgentRaftError if the replay itself fails."""
    recording = _Replay(chat, guard)
    pipeline = Pipeline([Step("agent", recording.agent, max_retries=0)], "actions")
    goal = next(
        (text for call in chat.calls for role, text in messages_of(call) if role == "user"), ""
    )
    async with wrap(
        pipeline, verifier=CallableVerifier(recording.verify), store="memory"
    ) as coordinator:
        result = await coordinator.run(Task(goal))
    if not result.success:
        raise AgentRaftError(f"the replay of {recording.outcome.id} did not finish: {result.error}")
    return recording.outcome


def corrupted(report: str, seed: str) -> str | None:
    """Change one digit in a number of two or more digits. Return None if there is none."""
    numbers = list(_NUMBER.finditer(report))
    if not numbers:
        return None
    generator = random.Random(seed)
    number = generator.choice(numbers)
    at = generator.choice([at for at in range(*number.span()) if report[at].isdigit()])
    digit = generator.choice(
        [
            digit
            for digit in "0123456789"
            if digit != report[at] and (digit != "0" or at > number.start())
        ]
    )
    return report[:at] + digit + report[at + 1 :]


def _report_position(calls: Sequence[TracedCall]) -> int | None:
    """Return the position of the last answer after a tool result, or else of the last answer."""
    answers = [
        at
        for at, call in enumerate(calls)
        if call.kind == "model" and call.result["content"] and not call.result["tool_calls"]
    ]
    reports = [at for at in answers if at and calls[at - 1].kind != "model"]
    return next(reversed(reports or answers), None)


async def _call_model(run: AgentRun, call: TracedCall) -> None:
    async def respond() -> Any:
        return call.result

    messages = [
        {"role": role, "content": text, "origin": "pipeline"}
        if role == "system"
        else {"role": "user", "content": text, "origin": "human"}
        for role, text in messages_of(call)
        if text
    ]
    trace = TraceSpec("model", call.name, lambda: {"messages": messages})
    spec = CallSpec(name=call.name, fn=respond, trace=trace)
    await run.journal.invoke(run.journal.scope.child(b"model"), spec)
