"""The journal of an agent's conversation.

Every adapter that supports replay sends model calls, tool calls and approvals through it. A model
call is identified by its position in the run, and a tool call by that position and its index in the
response. The conversation is never digested, so a timestamp in the instructions does not invalidate
the journal and each turn has a constant cost.

    run = AgentRun(ctx, "support")
    while ...:
        turn = run.next_turn()
        hint = await turn.hint()  # Append it to the conversation permanently.
        # `request` returns plain data and charges its cost.
        response = await turn.model(name, request, view)
        if await turn.approve(0, "refund", arguments):
            result = await turn.tool(0, "refund", arguments, call_tool)
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, NoReturn, Protocol, TypeVar

from agentraft_ray._protocol.records import CallRecorded
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import fields_of
from agentraft_ray._worker.effects.arguments import is_same
from agentraft_ray._worker.effects.effects import EffectSpec, GuardedAction
from agentraft_ray._worker.effects.identity import EffectKey
from agentraft_ray._worker.journal.call import CallSpec, TrackedState
from agentraft_ray._worker.journal.failures import explicit_causes
from agentraft_ray._worker.journal.questions import approval_text, as_json, checked_question
from agentraft_ray._worker.journal.recording import TraceSpec
from agentraft_ray._worker.journal.scopes import Scope, current_scope
from agentraft_ray._worker.step_journal import (
    MAX_NAME_CHARS,
    StepJournal,
    digest_of_arguments,
    journal_of,
)
from agentraft_ray.agents._arguments import Schema, normalized, with_declared_types
from agentraft_ray.agents._hosted_tools import hosted_tool_problem
from agentraft_ray.agents._locks import SubAgentLocks, ToolLock
from agentraft_ray.agents._model_call import feedback_if
from agentraft_ray.agents.adapter import describe_rejection
from agentraft_ray.agents.transcript import ConversationRecorder, ModelView, by_name, tool_trace
from agentraft_ray.errors import CallFailed, InvalidConfig, NonRetryableError, PayloadTooLarge
from agentraft_ray.guard import Guard
from agentraft_ray.guard._rules import DeclaredEffect, effect_of
from agentraft_ray.guard._tools import describe_schema, functions_of, snapshot
from agentraft_ray.pipeline import StepContext

__all__ = [
    "LOST_RESULT",
    "AgentRun",
    "Turn",
    "as_json",
    "check_guard",
    "check_tool_names",
    "describe_effects",
    "label",
    "other_tools",
    "unwrap_failure",
    "validated_arguments",
]

T = TypeVar("T")

LOST_RESULT = "The action was carried out, but its result is not available."
"""The result of `Turn.tool` if a human confirms an effect whose result was lost."""

_MAX_RECEIPT_CHARS = 2_000


class StateOfRun(TrackedState, Protocol):
    """The per-run state of an agent, such as an `AgentState`.

    If `is_mutable` is set, tools execute one at a time.
    """

    is_mutable: bool


@dataclass(slots=True)
class _Shared:
    """The settings and state that an agent shares with its sub-agents.

    `unmatched` holds the guard's effect names that have not matched a tool yet, and `snapshot` is
    the latest snapshot of `state`.
    """

    state: StateOfRun | None
    effects: frozenset[str]
    repeatable: frozenset[str]
    guard: Guard | None
    unmatched: set[str]
    read_only: Collection[str]
    snapshot: bytes | None = None


class _StateOfCall:
    """A tracker that snapshots the agent's state after a tool call, if the call changed it.

    Changes made by the tools of a sub-agent are included.
    """

    def __init__(self, shared: _Shared, state: StateOfRun) -> None:
        self._shared = shared
        self._state = state
        self._before = shared.snapshot

    def capture(self) -> bytes | None:
        shared = self._shared
        shared.snapshot = self._state.capture() or shared.snapshot
        return None if shared.snapshot is self._before else shared.snapshot

    def restore(self, data: bytes) -> None:
        self._state.restore(data)
        self._shared.snapshot = data


class AgentRun:
    """The journal of one agent's run inside a step.

    Create it in the task that runs the agent, before the first model call.

    Args:
        ctx: The context of the running step.
        name: The agent's name. Runs with equal names in the same call are distinguished by the
            order of their creation.
        state: The per-run state that tools can reach. If it is mutable, the tools of this run
            execute one at a time.
        effects: The names of the tools that must not run twice. A tool call that a human approved
            is always an effect.
        repeatable: The names of the effects that may run again when the model repeats a call with
            equal arguments.
        guard: The guard of the remote tools of this agent and its sub-agents.
        read_only: The names of the hosted tools that change nothing.

    Raises:
        AgentRaftError: The step is not running under a coordinator.
    """

    def __init__(
        self,
        ctx: StepContext,
        name: str,
        *,
        state: StateOfRun | None = None,
        effects: Collection[str] = (),
        repeatable: Collection[str] = (),
        guard: Guard | None = None,
        read_only: Collection[str] = (),
    ) -> None:
        self.ctx = ctx
        self.journal: StepJournal = journal_of(ctx)
        self.transcript = ConversationRecorder(ctx.task)
        self._scope = self.journal.scope.child(b"agent", name.encode())
        guarded = set(() if guard is None else filter(guard.lists, guard.effects))
        unmatched = set(() if guard is None else guard.remote_effects)
        self._shared = _Shared(
            state, frozenset(effects) | guarded, frozenset(repeatable), guard, unmatched, read_only
        )
        self._declared: dict[str, DeclaredEffect | None] = {}  # by the name of the tool
        self._is_gated: dict[str, bool] = {}  # whether all functions of a tool are declared
        self._tool_lock = ToolLock()
        self._nested_locks = SubAgentLocks()
        self._is_main = True
        self._turns = 0
        self._failures: list[bytes] = []
        # The attempt number of the latest rejection whose hint is in the conversation.
        self._feedback_number = -1

    def nested(self, name: str, state: StateOfRun | None = None) -> AgentRun:
        """Return a run for an agent that this one starts, such as a sub-agent or a guardrail.

        The nested run receives no hints. Agents that the same call starts share a lock for their
        tools.

        Args:
            name: The name of the nested agent.
            state: The nested agent's own state. By default it shares this run's state.
        """
        run, shared = AgentRun(self.ctx, name), self._shared
        run._shared, run._is_main = (
            shared if state is None else replace(shared, state=state, snapshot=None),
            False,
        )
        run._tool_lock = self._nested_locks.of(self.journal.scope)
        return run

    @property
    def effects(self) -> frozenset[str]:
        """The names of the tools that were declared as effects."""
        return self._shared.effects

    def is_guarded(self, tool: str) -> bool:
        """Return True if the calls of a tool must pass a guard."""
        guard = self._shared.guard
        return self._declared.get(tool) is not None or (guard is not None and guard.lists(tool))

    def is_effect(self, tool: str) -> bool:
        """Return True if a tool is listed as an effect, or holds a declared function."""
        return tool in self._shared.effects or self.is_guarded(tool)

    def inspect_tool(self, name: str, tool: object) -> DeclaredEffect | None:
        """Note and return the declared effect that a tool holds, or None.

        Call this before the tool's approval and before its call. The call is then recorded as that
        effect. Otherwise the effect is recorded as a call inside the tool.

        Args:
            name: The name under which the model calls the tool.
            tool: The framework's tool, or None if it is unknown.

        Raises:
            NonRetryableError: The tool would bypass a guard. The attempt ends even if the framework
                catches the error.
        """
        try:
            declared = self._declared[name] = _checked_effect(self._shared.guard, name, tool)
        except InvalidConfig as error:
            self.reject(str(error))
        if (
            declared
            and declared.is_method
            and sum(known is declared for known in self._declared.values()) > 1
        ):
            self.reject(
                f"The method {declared.name!r} must be only one tool, because its instances cannot "
                f"be told apart. Use guard.effect(instance.{declared.name}, name=...)."
            )
        self._is_gated[name] = self._is_gated.get(name, True) and all(
            effect_of(function) is declared for function in functions_of(tool)
        )
        return declared

    def check_hosted_tools(self, *settings: object) -> None:
        """Fail the step if a model request would enable a hosted tool that may write.

        Args:
            *settings: Mappings of the request's parameters, with tools in the provider's format.
        """
        if problem := hosted_tool_problem(self._shared.read_only, *settings):
            self.reject(problem)

    def reject(self, message: str) -> NoReturn:
        """Raise NonRetryableError and end the attempt. Unlike `fail`, this never waits."""
        execution, error = self.journal.execution, NonRetryableError(message)
        execution.host.loop.call_soon_threadsafe(execution.abort, error)
        raise error from None

    def note_tools(self, names: Iterable[str]) -> None:
        """Note that the agent or a sub-agent has tools with these names; see `check_unguarded`."""
        self._shared.unmatched.difference_update(names)

    def check_unguarded(self, tool: str) -> NonRetryableError | None:
        """Return an error if `tool` might be a guarded tool whose name the guard misspells.

        An adapter that cannot list all tools in advance passes the names that it learns to
        `note_tools`, and calls this method before each tool. It must end the step with the error,
        unless the result is None.
        """
        guard, unmatched = self._shared.guard, sorted(self._shared.unmatched)
        if (
            guard is None
            or guard.shadow
            or not unmatched
            or self.is_guarded(tool)
            or tool in guard.unguarded
        ):
            return None
        return NonRetryableError(
            f"The tool {tool!r} did not run, because the guard's effects {unmatched} are not "
            "among the agent's known tools and may be misspelled. Correct these names. If those "
            f"tools appear only later, list the others in Guard(unguarded=[{tool!r}, ...])."
        )

    def exclusive(self) -> contextlib.AbstractAsyncContextManager[Any]:
        """Return a context manager that keeps this run's tools from running while it is held.

        It does nothing unless the run's state is mutable.
        """
        state = self._shared.state
        return (
            self._tool_lock.held()
            if state is not None and state.is_mutable
            else contextlib.nullcontext()
        )

    async def call(self, name: str, fn: Callable[[], Awaitable[T]], *, key: str = "") -> T:
        """Journal a callback outside any turn, such as an input guardrail, and return its result.

        Args:
            name: The name of the call in the journal.
            fn: The callback, which returns plain data. It does not run if its result is recorded.
            key: Distinguishes concurrent calls with the same name.
        """
        return await Turn(self, self._scope, is_first=False).call(name, fn, key=key)

    def next_turn(self) -> Turn:
        """Start the next turn, which is one model call and the tool calls that it requests.

        The previous turn must be finished.
        """
        # If a retry repeats a failed call and it succeeds, the conversation differs from there on,
        # so later turns must not be replayed.
        failures = digest_of_parts(*sorted(self._failures))
        self._turns += 1
        return Turn(
            self,
            self._scope.child(b"turn %d" % self._turns, failures, is_turn=True),
            is_first=self._turns == 1,
        )

    def discard_answer(self) -> None:
        """Make the next attempt continue from the last effect instead of replaying the answer.

        Call this before raising the framework's own rejection of the final answer.
        """
        self.journal.execution.blame_results()

    async def fail(self, error: BaseException) -> NoReturn:
        """End the attempt with `error` in a way that the framework cannot catch."""
        execution = self.journal.execution
        await execution.host.enter(lambda bridge: bridge.on_host(execution.abort_with(error)))
        raise AssertionError("internal error: the agent continued after its attempt had ended")

    # --- the rules behind `Turn`, for adapters whose calls do not form a sequence of turns ---

    def request_approval(
        self,
        parent: Scope,
        key: bytes,
        tool: str,
        arguments: Any,
        schema: Schema | None,
        *,
        is_known: bool = True,
    ) -> Any:
        """Request a human's approval of a tool call; see `Turn.approve`.

        Args:
            parent: The journal scope that contains the question.
            key: Identifies the question within `parent`.
            tool: The name of the tool.
            arguments: The arguments as JSON-compatible data.
            schema: The JSON Schema of the tool's parameters, or None.
            is_known: Whether the adapter has found the tool; see `inspect_tool`.

        Returns:
            The answer, "yes" or "no", in the same way as `StepJournal.question`.
        """
        journal = self.journal
        text = approval_text(tool, arguments)
        question = checked_question(
            text, ("yes", "no"), None, None, None, journal.execution.limits.max_payload_bytes
        )
        # An unknown tool may hold a repeatable function, which would run without an approval.
        is_repeat = is_known and journal.has_succeeded(
            self._effect_key(tool, arguments, schema, self._declared.get(tool))
        )
        call = tool_trace(label(tool), arguments, None, is_effect=True)
        return journal.question(
            parent, question, None, key, known="yes" if is_repeat else None, approves=call
        )

    def describe_effect(
        self,
        scope: Scope,
        tool: str,
        arguments: Any,
        schema: Schema | None,
        received: Callable[[], Any] | None,
        declared: DeclaredEffect | None,
        *,
        is_sub_agent: bool = False,
    ) -> tuple[str, EffectSpec]:
        """Return the name and the journal description of a tool call that is an effect.

        Args:
            scope: The journal scope of the tool call.
            tool: The name of the tool.
            arguments: The arguments as JSON-compatible data.
            schema: The JSON Schema of the tool's parameters, or None.
            received: Returns the arguments for the guard, if the framework converts `arguments`
                before the tool receives them.
            declared: The result of `inspect_tool`.
            is_sub_agent: Whether the tool only runs an agent whose calls are journaled.
        """
        key, action = self._effect_key(tool, arguments, schema, declared), None
        guard = self._shared.guard if declared is None else declared.guard
        if guard is not None and (declared is not None or guard.lists(tool)):
            action = _action_of(guard, key.name, declared, schema, received or (lambda: arguments))
            if declared is not None and self._is_gated.get(tool):
                action = replace(action, is_gated=True)
        effect = replace(
            self.journal.identify(scope, key),
            is_idempotent=is_sub_agent,
            lost_result=LOST_RESULT,
            action=action,
        )
        return label(f"{key.name} {as_json(by_name(arguments))}"), effect

    def track_state(self) -> TrackedState | None:
        """Return a tracker of the state changes of a call that starts now, for `CallSpec.state`.

        The result is None if the run has no state.
        """
        shared = self._shared
        return None if shared.state is None else _StateOfCall(shared, shared.state)

    def _effect_key(
        self, tool: str, arguments: Any, schema: Schema | None, declared: DeclaredEffect | None
    ) -> EffectKey:
        digest = digest_of_arguments(normalized(arguments, schema or {}), tool)
        is_repeatable = tool in self._shared.repeatable
        if declared is None:
            return EffectKey(tool, digest, is_repeatable)
        former_name = "" if tool in declared.guard.effects else tool
        return EffectKey(
            declared.name, digest, is_repeatable or declared.is_repeatable, former_name
        )


def _action_of(
    guard: Guard,
    name: str,
    declared: DeclaredEffect | None,
    schema: Schema | None,
    received: Callable[[], Any],
) -> GuardedAction:
    """Return a tool call as its guard receives it."""
    info, given = describe_schema(name, schema or {}), snapshot(by_name(received()))
    defaults, unstable = info.defaults, []
    if declared is not None:
        again = by_name(received())
        unstable = [key for key, value in given.items() if not is_same(again.get(key), value)]
        defaults = {key: declared.defaults.get(key, value) for key, value in defaults.items()}
    else:
        given = with_declared_types(given, schema or {})
    named = {**defaults, **given}
    parameters = None if info.parameters is None else info.parameters.union(named)
    return GuardedAction(guard, name, named, parameters, declared, unstable)


def validated_arguments(
    arguments: Any,
    schema: Schema | None,
    received: Callable[[], Any] | None,
    effect: EffectSpec | None,
) -> dict[str, Any]:
    """Return the arguments and defaults by which rules find a tool call.

    Args:
        arguments: The arguments as JSON-compatible data.
        schema: The JSON Schema of the tool's parameters, or None.
        received: Returns the arguments after the framework's validation, or None.
        effect: The description of the call if it is an effect.
    """
    info = describe_schema("", schema or {})
    if effect is not None and (action := effect.action) is not None:
        named = {**(action.declared.defaults if action.declared else {}), **action.arguments}
    else:
        given = by_name(arguments if received is None else received())
        named = {**info.defaults, **with_declared_types(given, schema or {})}
    # A framework may present the fields of a tool's only parameter as its parameters.
    for name in named.keys() - (info.parameters or named.keys()):
        fields = fields_of(named[name]) or {}
        if not isinstance(named[name], dict) or not named.keys() & fields.keys():
            named.update(fields if frozenset(fields) == info.parameters else {})
    return named


class Turn:
    """One model call of an agent and the tool calls that it requests.

    Get a turn from `AgentRun.next_turn`. If a rejected step is retried, it continues after the turn
    that contains its last effect.

    Args:
        run: The agent run that the turn belongs to.
        scope: The journal scope of the turn.
        is_first: Whether this is the run's first turn.
    """

    def __init__(self, run: AgentRun, scope: Scope, *, is_first: bool) -> None:
        self._run = run
        self._journal = run.journal
        self._scope = scope
        self._is_first = is_first
        self._approved: set[int] = set()
        self._model_failures = 0
        self._receives_hints = False

    async def hint(self) -> str | None:
        """Return a user message to append before this turn's model call, or None.

        The message carries the hint of a rejection, and lists the effects that remain after a
        rollback or fork. Call this once per turn.
        """
        self._receives_hints = self._run._is_main
        hints: list[str] = []
        while (
            hint := await self._next_hint(tells_effects=self._is_first and not hints)
        ) is not None:
            # A turn whose model call was cancelled can outlive a rejection, and then has several
            # hints.
            hints.append(hint)
        return "\n\n".join(hints) if hints else None

    async def _next_hint(self, *, tells_effects: bool) -> str | None:
        journal, run, execution = self._journal, self._run, self._journal.execution
        feedback = (
            journal.feedback
            if journal.feedback is not None and journal.feedback[0] != run._feedback_number
            else None
        )
        is_due = feedback is not None or (tells_effects and journal.has_earlier_effects)
        is_replayed = execution.is_recorded(self._scope.next_path(b"hint"))
        if not run._is_main or not (
            is_replayed or (is_due and not execution.has_result(self._scope.next_path(b"model")))
        ):
            return None

        async def compose() -> tuple[int, str]:
            effects = (
                await journal.execution.host.enter(journal.earlier_effects) if tells_effects else []
            )
            journal.note_shown(effects)
            parts = [
                describe_effects(effects) if effects else "",
                "" if feedback is None else describe_rejection(feedback[1]),
            ]
            return run._feedback_number if feedback is None else feedback[0], "\n\n".join(
                filter(None, parts)
            )

        run._feedback_number, text = await journal.invoke(
            self._scope.child(b"hint"), CallSpec(name="hint", fn=compose)
        )
        return str(text)

    async def model(
        self,
        name: str,
        request: Callable[[], Awaitable[T]],
        view: ModelView | None = None,
        *,
        waits_for_outage: bool = True,
    ) -> T:
        """Return the model's response, from the journal or from `request`.

        Args:
            name: The name of the model.
            request: Calls the model, charges the cost and returns plain data. It must raise an
                error for a response that was cut off. Exceptions other than outages are recorded
                and then propagate with their own type.
            view: Describes the call for the trace. Without it, the trace has no messages and shows
                the response as `request` returned it.
            waits_for_outage: Whether to wait through an outage and call `request` again. Pass False
                if the agent has a fallback.
        """
        trace = (
            TraceSpec("model", label(name))
            if view is None
            else self._run.transcript.model_trace(label(name), view)
        )

        async def send() -> T:
            with feedback_if(self._receives_hints):
                return await request()

        spec = CallSpec(name=trace.name, fn=send, waits_for_outage=waits_for_outage, trace=trace)
        try:
            response: T = await self._invoke(self._scope.child(b"model"), spec)
        except BaseException:
            self._model_failures += 1
            raise
        return response

    async def approve(
        self, index: int, tool: str, arguments: Any, schema: Schema | None = None
    ) -> bool:
        """Ask a human whether a tool call may run, and return True if it may.

        The question shows all arguments, and the answer covers one execution. A repeat of an effect
        needs no approval, because it does not run.

        Args:
            index: The position of the call in the model's response.
            tool: The name of the tool.
            arguments: The arguments as JSON-compatible data.
            schema: The JSON Schema of the tool's parameters. Pass the same schema to `tool`.
        """
        is_approved = (
            await self._run.request_approval(self._scope, b"%d" % index, tool, arguments, schema)
            == "yes"
        )
        if is_approved:
            self._approved.add(index)
        return bool(is_approved)

    async def tool(
        self,
        index: int,
        tool: str,
        arguments: Any,
        call: Callable[[], Awaitable[T]],
        *,
        is_effect: bool = False,
        is_sub_agent: bool = False,
        uses_state: bool = True,
        view: Callable[[T], Any] | None = None,
        schema: Schema | None = None,
        received: Callable[[], Any] | None = None,
        passthrough: tuple[type[BaseException], ...] = (),
    ) -> T | str:
        """Return the result of a tool call, from the journal or from `call`.

        Args:
            index: The position of the call in the model's response.
            tool: The tool's name.
            arguments: The arguments as JSON-compatible data.
            call: Runs the tool and returns plain data. Its exceptions are recorded and then
                propagate with their own type.
            is_effect: Whether to treat the call as an effect although it was not passed to
                `approve` or listed in `effects`.
            is_sub_agent: Whether the tool only runs an agent whose calls are journaled, so that it
                is safe to enter again.
            uses_state: Whether the tool can reach the run's state. If not, no state is recorded
                with its result.
            view: Converts the result of `call` to the value that the model sees; see
                `TraceSpec.result`.
            schema: The JSON Schema of the tool's parameters. It is used to recognize a repeated
                effect whose arguments are formatted differently.
            received: A function that returns the arguments as the tool receives them, if the
                framework converts `arguments`. The guard checks the converted arguments.
            passthrough: Exception types that the framework uses for control flow. They are not
                recorded as the tool's result, so a replay runs the tool again.

        Returns:
            The value that `call` returned, or `LOST_RESULT`.

        Raises:
            ActionBlocked: The guard blocked the call. Show its text to the model as the tool's
                error.
        """
        run, declared = self._run, self._run._declared.get(tool)
        scope = self._scope.child(b"tool %d %d" % (index, self._model_failures), tool.encode())
        name, digest, effect = label(tool), b"", None
        if is_effect or index in self._approved or run.is_effect(tool):
            name, effect = run.describe_effect(
                scope, tool, arguments, schema, received, declared, is_sub_agent=is_sub_agent
            )
            digest = effect.id

        async def on_loop() -> T:  # `call` need not be a coroutine function.
            return await call()

        async with run.exclusive():
            state = run.track_state() if uses_state else None
            trace = tool_trace(
                label(declared.name if declared else tool),
                arguments,
                view,
                is_effect=effect is not None,
                received=lambda: validated_arguments(arguments, schema, received, effect),
            )
            spec = CallSpec(
                name=name,
                fn=on_loop,
                arguments=digest,
                passthrough=passthrough,
                state=state,
                trace=trace,
            )
            result: T | str = await self._invoke(scope, spec, effect)
        return result

    async def call(
        self,
        name: str,
        fn: Callable[[], Awaitable[T]],
        *,
        key: str = "",
        passthrough: tuple[type[BaseException], ...] = (),
    ) -> T:
        """Journal a callback, such as a hook or a guardrail, and return its result.

        The callback's changes to the run's state are restored on replay.

        Args:
            name: The name of the call in the journal.
            fn: The callback, which returns plain data. It does not run if its result is recorded.
            key: Distinguishes concurrent calls with the same name.
            passthrough: Exceptions that are not recorded as outcomes; see `tool`.
        """
        scope = self._scope.child(b"callback", name.encode(), key.encode())
        async with self._run.exclusive():
            state = self._run.track_state()
            result: T = await self._invoke(
                scope,
                CallSpec(name=label(name), fn=_as_async(fn), passthrough=passthrough, state=state),
            )
        return result

    def scope(self, name: str) -> AbstractContextManager[None]:
        """Attach the calls, questions and agent runs inside the block to this turn.

        The block itself is not recorded as a call.
        """
        return assigned(current_scope, self._scope.child(b"scope", name.encode()))

    async def _invoke(self, scope: Scope, spec: CallSpec, effect: EffectSpec | None = None) -> Any:
        try:
            return await self._journal.invoke(scope, spec, effect)
        except asyncio.CancelledError:
            self._run._failures.append(scope.path)
            raise
        except (CallFailed, NonRetryableError) as failure:
            self._run._failures.append(scope.path)
            error, is_final = unwrap_failure(failure)
        if is_final:
            await self._run.fail(error)
        # Raise outside the `except` block, so that the error's own cause and context stay intact.
        raise error


def check_tool_names(
    effects: Collection[str],
    repeatable: Collection[str],
    known: Collection[str] | None,
    advice: str = "",
) -> None:
    """Check the `effects` and `repeatable` arguments of an adapter.

    Args:
        effects: The value of ``effects=``.
        repeatable: The value of ``repeatable=``.
        known: The names of all tools, or None if some are known only at run time.
        advice: A sentence that ends the error about an unknown name.

    Raises:
        InvalidConfig: An argument is not a collection of names, or a name is not in `known`.
    """
    for option, names in (("effects", effects), ("repeatable", repeatable)):
        if isinstance(names, str):
            raise InvalidConfig(
                f"{option} must be a collection of tool names, got the string {names!r}. Write "
                f"{option}=[{names!r}]."
            )
        for name in names:
            if not isinstance(name, str):
                raise InvalidConfig(
                    f"{option} must be a collection of tool names, got a {type(name).__name__} in "
                    "it. Pass the name."
                )
        if known is not None and (unknown := sorted(set(names) - set(known))):
            raise InvalidConfig(
                (
                    f"{option} must name tools of the agent ({', '.join(sorted(known))}), got "
                    f"{unknown}. {advice}"
                ).rstrip()
            )


def check_guard(
    guard: object, tools: Mapping[str, object], *, is_complete: bool, advice: str = ""
) -> None:
    """Check the `guard` argument of an adapter.

    Args:
        guard: The value of ``guard=``.
        tools: The tools that are known so far, by name.
        is_complete: Whether there are no other tools.
        advice: A sentence that ends the error about an unknown name.

    Raises:
        InvalidConfig: The value is not a guard, or it names a tool that does not exist, or a tool
            would bypass a guard.
    """
    if guard is not None and not isinstance(guard, Guard):
        raise InvalidConfig(
            f"guard must be a Guard, got {type(guard).__name__}. To use a verifier as a rule, "
            "pass it to guard.before()."
        )
    for name, tool in tools.items():
        declared = _checked_effect(guard, name, tool)
        if declared is not None and declared.guard is not guard:
            remote = declared.guard.remote_effects
            if missed := sorted(remote & tools.keys() if is_complete else remote):
                raise InvalidConfig(
                    f"the guard of {name!r} must be passed to the adapter, because it lists the "
                    f"remote tools {missed}. Add guard=."
                )
    if (
        guard is not None
        and is_complete
        and (unknown := sorted(guard.remote_effects - tools.keys()))
    ):
        raise InvalidConfig(
            (
                f"the guard's effects must be tools of the agent ({', '.join(sorted(tools))}), "
                f"got {unknown}. {advice}"
            ).rstrip()
        )


def _checked_effect(guard: Guard | None, name: str, tool: object) -> DeclaredEffect | None:
    declared = effect_of(tool)
    if guard is not None and (declared is None or (declared.guard, declared.name) != (guard, name)):
        guard.check_remote(name, tool)
    return declared


def other_tools(
    tools: Mapping[str, object], effects: Collection[str], guard: Guard | None
) -> set[str]:
    """Return the names of the tools that are not effects.

    A tool that always needs approval counts as an effect.

    Args:
        tools: The agent's tools by name.
        effects: The names of the tools that were declared as effects.
        guard: The agent's guard, whose tools are effects too, or None.
    """
    implied = {
        name
        for name, tool in tools.items()
        if getattr(tool, "needs_approval", getattr(tool, "requires_approval", None)) is True
        or effect_of(tool) is not None
        or (guard is not None and guard.lists(name))
    }
    return set(tools) - set(effects) - implied


def unwrap_failure(failure: CallFailed | NonRetryableError) -> tuple[BaseException, bool]:
    """Return a failed call's original exception, and whether it must fail the step."""
    error = failure.__cause__ or failure if isinstance(failure, CallFailed) else failure
    # The call has succeeded, and a repeat would only pay for it again.
    if isinstance(error, PayloadTooLarge):
        return NonRetryableError(f"PayloadTooLarge: {error}"), True
    return error, any(isinstance(cause, NonRetryableError) for cause in explicit_causes(error))


def describe_effects(records: list[CallRecorded]) -> str:
    """Return the message that lists the effects that remain after a rollback or fork."""
    lines = [
        "These actions were already carried out for this task. They stand, so do not repeat them:"
    ]
    for record in records:
        if record.stage != "ended" or record.output is None or record.output.data is None:
            outcome = "started, outcome unknown"
        else:
            outcome = (
                as_json(decode_output(record.output.data))
                if record.error is None
                else f"outcome unknown ({record.error.message})"
            )
        lines.append(
            f"- {record.name}: {outcome[:_MAX_RECEIPT_CHARS]}"
            + (" [truncated]" if len(outcome) > _MAX_RECEIPT_CHARS else "")
        )
    return "\n".join(lines)


def _as_async(fn: Callable[[], Awaitable[T]]) -> Callable[[], Awaitable[T]]:
    async def call() -> T:
        return await fn()

    return call


def label(text: str) -> str:
    """Return `text` as a call name: valid UTF-8, truncated to `MAX_NAME_CHARS` characters."""
    name = text.encode("utf-8", "replace").decode()
    return name if len(name) <= MAX_NAME_CHARS else name[: MAX_NAME_CHARS - 3] + "..."
