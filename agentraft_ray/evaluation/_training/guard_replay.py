"""``agentraft eval GUARD --chats``: reports what a guard would block in chat logs."""

from __future__ import annotations

import asyncio
import json
import sys
import typing
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from agentraft_ray._util.import_paths import add_project_to_path, import_object
from agentraft_ray._util.terminal import table_text
from agentraft_ray._util.tracebacks import brief
from agentraft_ray._util.untrusted_text import coded, written_out
from agentraft_ray._values.content import plain, structured
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.chats import BadLine, Chat, read_chats
from agentraft_ray.guard import Guard, GuardTrace, Read
from agentraft_ray.guard._tools import describe_tool
from agentraft_ray.pipeline import Task
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._trace_sources import messages_of

__all__ = ["ReplayedCheck", "Report", "checks_of", "replay_chats", "replay_guard"]

OUTCOMES = ("passed", "blocked", "error", "abstained", "not_evaluable")
_OUTCOME_OF = {
    "pass": "passed",
    "block": "blocked",
    "error": "error",
    "abstain": "abstained",
    "unavailable": "not_evaluable",
}
_MAX_SHOWN_CHARS = 300


@dataclass(frozen=True, slots=True)
class ReplayedCheck:
    """The outcome of one rule on one recorded call.

    Attributes:
        line: The line of the conversation in its file, from 1.
        id: The ``id`` of the conversation, or None.
        call: The position of the call among the conversation's tool calls, from 0.
        tool: The name of the tool.
        arguments: The arguments of the call.
        rule: The name of the rule.
        outcome: One of `OUTCOMES`. A rule with the outcome "error" raised an exception, which
            blocks the call in a run.
        reason: The hint of the rule, or the reason why it could not be evaluated.
        is_stale: Whether an effect took place after a result that the rule read, so that a live
            read might differ.
    """

    line: int
    id: Any
    call: int
    tool: str
    arguments: dict[str, Any]
    rule: str
    outcome: str
    reason: str
    is_stale: bool


@dataclass(slots=True)
class Report:
    """The result of replaying a guard on conversations.

    `rules` counts the outcomes by tool and rule, and `findings` lists the checks that did not pass.
    """

    conversations: int = 0
    guarded_calls: int = 0
    blocked_calls: int = 0
    rules: list[dict[str, Any]] = field(default_factory=list)
    findings: list[ReplayedCheck] = field(default_factory=list)
    bad_lines: list[BadLine] = field(default_factory=list)


class _RecordedReads:
    """A source of recorded tool results for the lookups that a guard rule makes.

    Only results from before the call being checked are used, because later results already reflect
    that call.
    """

    def __init__(self, calls: Sequence[TracedCall]) -> None:
        self._calls = calls
        # The problem is also stored here, because a rule may catch the exception.
        self.problem = ""
        self.is_stale = False

    def __call__(self, read: Read) -> Any:
        try:
            call = self._latest(read)
            value = None if call.status == "failed" else _as_returned(call.result, read)
        except (LookupError, TypeError, ValueError) as error:
            self.problem = str(error)
            raise
        if call.status == "failed":
            # The original exception cannot be raised, because its type was not recorded.
            self.problem = f"the recorded call of {read.name} failed: {call.error}"
            raise LookupError(self.problem)
        return value

    def _latest(self, read: Read) -> TracedCall:
        wanted, defaults = (
            plain(read.arguments),
            plain(dict(describe_tool(read.function).defaults) if read.name != "<lambda>" else {}),
        )
        has_changed = False
        for call in reversed(self._calls):
            is_answered = call.kind != "model" and call.status in ("succeeded", "failed")
            if is_answered and call.name == read.name and {**defaults, **call.arguments} == wanted:
                self.is_stale |= has_changed
                return call
            has_changed |= call.kind == "effect" and call.status == "succeeded"
        raise LookupError(f"no earlier result of {read.name} with {json.dumps(wanted)} is recorded")


def _as_returned(result: Any, read: Read) -> Any:
    """Convert a recorded result to the function's return type, or raise ValueError."""
    import pydantic  # noqa: PLC0415 - slow to import

    try:
        annotation = typing.get_type_hints(read.function).get("return", Any)
    except NameError:
        annotation = Any
    if annotation is str:
        return result if isinstance(result, str) else json.dumps(result)
    if isinstance(result, str):
        result = _decoded(result)
    try:
        return pydantic.TypeAdapter(annotation).validate_python(result)
    except (pydantic.ValidationError, pydantic.PydanticUserError):
        raise ValueError(
            f"the recorded result of {read.name} cannot be converted to its return type "
            f"{annotation}"
        ) from None


def _decoded(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return structured(text)


async def checks_of(guard: Guard, chat: Chat) -> AsyncIterator[ReplayedCheck]:
    """Yield the outcome of each rule on each call of a conversation.

    No tool is called, but rules that are verifiers do run.
    """
    goal = next(
        (text for call in chat.calls for role, text in messages_of(call) if role == "user"), ""
    )
    task = Task(goal, id=f"line-{chat.line}")
    positions = [position for position, call in enumerate(chat.calls) if call.kind != "model"]
    for number, position in enumerate(positions):
        call, earlier = chat.calls[position], chat.calls[:position]
        for rule in (
            guard.rule_names(call.name)
            if call.kind == "effect" and call.status != "cancelled"
            else ()
        ):
            reads = _RecordedReads(earlier)
            proposed = TracedCall(kind="effect", name=call.name, arguments=call.arguments)
            (verdict,) = await guard.check(GuardTrace(proposed, earlier, task, reads), only=rule)
            outcome, reason = (
                ("not_evaluable", reads.problem)
                if reads.problem
                else (_OUTCOME_OF[verdict.outcome], verdict.hint)
            )
            yield ReplayedCheck(
                chat.line,
                chat.record.get("id"),
                number,
                call.name,
                dict(call.arguments),
                rule,
                outcome,
                reason,
                reads.is_stale,
            )


async def replay_guard(guard: Guard, path: Path) -> Report:
    """Check every conversation in a file against the guard's rules."""
    report = Report()
    counts: dict[tuple[str, str], Counter[str]] = {
        (tool, rule): Counter() for tool in sorted(guard.effects) for rule in guard.rule_names(tool)
    }
    for chat in read_chats(path, guard.effects):
        if isinstance(chat, BadLine):
            report.bad_lines.append(chat)
            continue
        checks = [check async for check in checks_of(guard, chat)]
        for check in checks:
            counts[check.tool, check.rule][check.outcome] += 1
        report.conversations += 1
        report.guarded_calls += len({check.call for check in checks})
        report.blocked_calls += len(
            {check.call for check in checks if check.outcome in ("blocked", "error")}
        )
        report.findings += [check for check in checks if check.outcome != "passed"]
    report.rules = [
        {"tool": tool, "rule": rule, **{name: count[name] for name in OUTCOMES}}
        for (tool, rule), count in counts.items()
    ]
    return report


def replay_chats(guard: str, chats: Path, *, as_json: bool) -> int:
    """Run the command. Return 1 if the file has invalid lines, and otherwise 0."""
    report = asyncio.run(replay_guard(_guard_at(guard), chats))
    for bad in report.bad_lines:
        print(_shown(f"{chats}: line {bad.line}: {bad.problem}"), file=sys.stderr)
    print(json.dumps(asdict(report)) if as_json else "\n".join(_lines(report)))
    return 1 if report.bad_lines else 0


def _guard_at(path: str) -> Guard:
    add_project_to_path()
    found = import_object(path)
    if not isinstance(found, Guard) and callable(found):
        try:
            found = found()
        except TypeError as error:
            raise InvalidConfig(
                f"GUARD must name a Guard or a function without parameters, got {path}: "
                f"{brief(error)}."
            ) from error
    if not isinstance(found, Guard):
        raise InvalidConfig(f"GUARD must name a Guard, got {type(found).__name__} at {path}.")
    return found


def _lines(report: Report) -> list[str]:
    lines = []
    for check in report.findings:
        where = f"line {check.line}" + (f" ({check.id})" if check.id is not None else "")
        outcome = (
            check.outcome.replace("_", " ")
            + " (read a result from before another effect)" * check.is_stale
        )
        lines += [_shown(f"{where}, call {check.call}: {check.rule}: {outcome}")]
        lines += [
            f"    {_shown(text)}"
            for text in (
                f"{check.tool} {json.dumps(check.arguments, ensure_ascii=False)}",
                check.reason,
            )
        ]
    rows = [
        ["tool", "rule", *(name.replace("_", " ") for name in OUTCOMES)],
        *([*map(str, rule.values())] for rule in report.rules),
    ]
    lines += [""] * bool(lines) + [table_text(rows)]
    skipped = f"; {len(report.bad_lines)} invalid lines were skipped" * bool(report.bad_lines)
    total = (
        f"{report.blocked_calls} of {report.guarded_calls} guarded calls in "
        f"{report.conversations} conversations"
    )
    return [*lines, f"\n{total} would have been blocked{skipped}"]


def _shown(text: str) -> str:
    """Return one bounded line without control characters, because conversations are untrusted."""
    line = written_out(" ".join(text.split()), coded)
    return line if len(line) <= _MAX_SHOWN_CHARS else f"{line[:_MAX_SHOWN_CHARS]}..."
