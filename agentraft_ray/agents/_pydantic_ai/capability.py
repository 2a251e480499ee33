"""A PydanticAI capability that journals the calls of an agent and of its sub-agents."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import Agent
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering, ModelFallback
from pydantic_ai.exceptions import CallDeferred, SkipToolExecution, ToolFailed
from pydantic_ai.messages import ModelRequest, ModelResponse, ToolCallPart, UserPromptPart
from pydantic_ai.models import Model, ModelRequestContext
from pydantic_ai.tools import DeferredToolRequests, DeferredToolResults, RunContext, ToolDefinition
from pydantic_ai.toolsets import AbstractToolset

from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.agents._pydantic_ai import private
from agentraft_ray.agents._pydantic_ai.model import JournaledModel
from agentraft_ray.agents._pydantic_ai.outputs import annotation_of, possible_outputs
from agentraft_ray.agents._pydantic_ai.tools import (
    SIGNALS,
    IsolatingToolset,
    RunChanges,
    ToolSignal,
    current_changes,
    decode_result,
    encode_result,
    plain_data,
    result_view,
)
from agentraft_ray.agents._state import AgentState
from agentraft_ray.agents.adapter import running_step
from agentraft_ray.agents.agent_run import AgentRun, Turn
from agentraft_ray.errors import ActionBlocked, AgentRaftError, InvalidConfig, NonRetryableError

__all__ = ["Journaled", "check_capability", "install_sub_agent_hook"]

_RESULTS: TypeAdapter[DeferredToolResults | None] = TypeAdapter(
    DeferredToolResults | None,
    config=ConfigDict(ser_json_bytes="base64", val_json_bytes="base64", defer_build=True),
)
_Record = dict[str, Any]
_Journal = Callable[[Callable[[], Awaitable[_Record]]], Awaitable[_Record | str]]
_main: ContextVar[Journaled | None] = ContextVar("agentraft_pydantic_ai_main", default=None)


class _NotRecordable(Exception):
    """An exception that carries an output which cannot be restored from the journal."""

    def __init__(self, output: Any, changes: _Record) -> None:
        super().__init__()
        self.output = output
        self.changes = changes


class Journaled(AbstractCapability[Any]):  # type: ignore[misc]
    """A PydanticAI capability that journals one run of one agent.

    Args:
        run: The journal of the run.
        state: The dependencies of the step's main agent.
        output_spec: The run's `output_type`.
        foreign_deps: The dependencies of a sub-agent if they are not part of `state`. Its tools
            must not change them.
        returns_deferred: Whether deferred tool calls are left to the code that started the agent,
            instead of a human.
        check_tools: Receives the names of the tools of each request.
    """

    def __init__(
        self,
        run: AgentRun,
        state: AgentState,
        output_spec: Any,
        foreign_deps: AgentState | None = None,
        *,
        returns_deferred: bool = False,
        check_tools: Callable[[Collection[str]], None] | None = None,
    ) -> None:
        super().__init__()
        self._run = run
        self._state = state
        self._output_spec = output_spec
        self._foreign_deps = foreign_deps
        self._returns_deferred = returns_deferred
        self._check_tools = check_tools
        self._current_turn: Turn | None = None
        self._applied = RunChanges(self)
        self._has_fallback = False
        self._is_consulting_handlers = False

    def covering_sub_agents(self) -> AbstractContextManager[None]:
        """Journal every other agent that starts in this context."""
        return assigned(_main, self)

    def for_sub_agent(self, name: str, deps: Any, output_spec: Any) -> Journaled | None:
        """Return the capability for a sub-agent, or None if that agent belongs to another step."""
        if self._run.ctx is not running_step():
            return None
        foreign_deps = (
            None if deps is None or self._state.contains(deps) else AgentState(deps, "deps", None)
        )
        returns_deferred = DeferredToolRequests in possible_outputs(output_spec)
        return Journaled(
            self._run.nested(name),
            self._state,
            output_spec,
            foreign_deps,
            returns_deferred=returns_deferred,
        )

    @property
    def _turn(self) -> Turn:
        # A run that resumes a conversation calls tools before its first request.
        if self._current_turn is None:
            self._current_turn = self._run.next_turn()
        return self._current_turn

    @property
    def _is_in_own_call(self) -> bool:
        changes = current_changes.get()
        return changes is not None and changes.owner is self

    def get_ordering(self) -> CapabilityOrdering:
        """Run outermost, so that other capabilities' hooks are part of the journaled call."""
        return CapabilityOrdering(position="outermost", wraps=[_is_other])

    async def before_run(self, ctx: RunContext[Any]) -> None:
        """Reject capabilities whose model calls cannot be journaled."""
        capabilities: list[AbstractCapability[Any]] = []
        ctx.root_capability.apply(capabilities.append)
        self._has_fallback = any(
            isinstance(capability, ModelFallback) for capability in capabilities
        )
        try:
            ctx.root_capability.apply(check_capability)
        except InvalidConfig as error:
            await self._run.fail(NonRetryableError(str(error)))

    # --- model calls ---

    async def wrap_model_request(
        self,
        ctx: RunContext[Any],
        *,
        request_context: ModelRequestContext,
        handler: Callable[[ModelRequestContext], Awaitable[ModelResponse]],
    ) -> ModelResponse:
        """Start a turn, and append any feedback on a rejected attempt to the model request.

        The request is already part of the message history, so the feedback stays there.
        """
        self._current_turn = self._run.next_turn()
        request = request_context.messages[-1]
        if (
            isinstance(request, ModelRequest)
            and (hint := await self._current_turn.hint()) is not None
        ):
            request.parts = [*request.parts, UserPromptPart(hint)]
        return await handler(request_context)

    def get_wrapper_model(self, model: Model) -> Model:
        """Wrap the model so that its requests are journaled.

        History processors and model hooks are outside the wrapper, so they run again on replay.
        """
        return JournaledModel(model, self._run, self._turn, waits_for_outage=not self._has_fallback)

    # --- tool calls ---

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        """Wrap the toolset so that each tool call's changes to the run are kept separate."""
        return IsolatingToolset(toolset, self._note_tools)

    def _note_tools(self, tools: dict[str, Any]) -> None:
        self._run.note_tools(tools)
        for name, tool in tools.items():
            self._run.inspect_tool(name, private.source_of(tool))
        if self._check_tools is not None:
            self._check_tools(tools)

    async def wrap_tool_execute(
        self,
        ctx: RunContext[Any],
        *,
        call: ToolCallPart,
        tool_def: ToolDefinition,
        args: Any,
        handler: Callable[[Any], Awaitable[Any]],
    ) -> Any:
        """Return the recorded result of a tool call, or run the tool and record its result."""
        if (error := self._run.check_unguarded(call.tool_name)) is not None:
            await self._run.fail(error)
        # A tool that calls other tools through the tool manager is one call.
        if self._is_in_own_call:
            if call.tool_name in self._run.effects:
                kind = "guarded tool" if self._run.is_guarded(call.tool_name) else "effect"
                message = (
                    f"The {kind} {call.tool_name!r} must be called by the model, not by another "
                    "tool."
                )
                await self._run.fail(NonRetryableError(message))
            return await handler(args)

        async def execute(changes: RunChanges) -> _Record:
            if self._run.is_guarded(call.tool_name):
                changes.checked_arguments = plain_data(args)
            try:
                return encode_result(await handler(args))
            except SkipToolExecution as skipped:
                changes.usage.tool_calls += 1
                return encode_result(skipped.result)
            except CallDeferred as deferred:
                # Record the deferral, because the tool may have started a job.
                return encode_result(deferred)

        journal = functools.partial(
            self._turn.tool,
            _index_of(call, ctx),
            call.tool_name,
            call.args_as_dict(),
            view=result_view,
            schema=tool_def.parameters_json_schema,
            received=lambda: args,
        )
        try:
            return decode_result(await self._call(ctx, journal, execute))
        except ActionBlocked as blocked:
            raise ToolFailed(str(blocked)) from None

    async def _call(
        self,
        ctx: RunContext[Any],
        journal: _Journal,
        execute: Callable[[RunChanges], Awaitable[_Record]],
    ) -> _Record:
        """Journal user code that can change the run, and apply its changes.

        If that code raised a control signal, such as a request to retry, raise it again.
        """

        async def call() -> _Record:
            changes = RunChanges(self)
            try:
                with assigned(current_changes, changes):
                    return await execute(changes) | changes.encode()
            except SIGNALS as error:
                signal = ToolSignal.of(error, changes, is_effect=self._run.journal.scope.is_effect)
            finally:
                await self._check_replayable(changes)
            raise signal

        try:
            outcome = await journal(call)
        except ToolSignal as signal:
            raise signal.restore(ctx, self._applied) from None
        record = {"result": outcome} if isinstance(outcome, str) else outcome
        self._applied.apply(record, ctx)
        return record

    async def _check_replayable(self, changes: RunChanges) -> None:
        if changes.unsupported is not None:
            await self._run.fail(changes.unsupported)
        try:
            if self._foreign_deps is not None:
                self._foreign_deps.capture()
        except NonRetryableError:
            message = (
                "A tool of a sub-agent changed deps that are not part of the main agent's deps, "
                "so a replay cannot restore the change. Create that object in the deps factory of "
                "pydantic_ai(), and pass ctx.deps or one of its attributes to the sub-agent."
            )
            await self._run.fail(NonRetryableError(message))

    # --- output functions and validators ---

    async def wrap_output_process(
        self,
        ctx: RunContext[Any],
        *,
        output_context: Any,
        output: Any,
        handler: Callable[[Any], Awaitable[Any]],
    ) -> Any:
        """Journal the output function and the output validators as one call."""
        if ctx.partial_output or self._is_in_own_call:
            return await handler(output)

        async def process(changes: RunChanges) -> _Record:
            before = _fingerprint(output)
            with changes.collecting(ctx, self._applied):
                result = await handler(output)
            if result is output and _fingerprint(output) == before:
                return {}
            # `==` of arrays has no truth value.
            with contextlib.suppress(AgentRaftError, TypeError, ValueError):
                data = self._output_type.encode(result)
                if self._output_type.decode(data) == result:
                    return {"output": data}
            raise _NotRecordable(result, changes.encode())

        try:
            record = await self._call(
                ctx,
                functools.partial(
                    self._turn.call, "output processing", passthrough=(_NotRecordable,)
                ),
                process,
            )
        except _NotRecordable as unrecorded:
            self._applied.apply(unrecorded.changes, ctx)
            return unrecorded.output
        return self._output_type.decode(record["output"]) if "output" in record else output

    @functools.cached_property
    def _output_type(self) -> OutputType:
        def output() -> None: ...

        output.__annotations__["return"] = annotation_of(self._output_spec)
        return OutputType(output, self._run.ctx.step_name)

    # --- approvals and external tools ---

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Resolve deferred calls with the agent's own handlers, and ask a human about the rest."""
        if self._is_consulting_handlers:
            return None
        if self._is_in_own_call:
            message = (
                "A tool that needs approval or an external result must be called by the model, "
                "not by another tool."
            )
            await self._run.fail(NonRetryableError(message))
        results = await self._consult_handlers(ctx, requests) or DeferredToolResults()
        remaining = requests.remaining(results)
        if remaining is None or self._returns_deferred:
            return results
        turn, step = self._turn, self._run.ctx
        schemas = {name: tool.parameters_json_schema for name, tool in ctx.tools.items()}
        approvals = [
            turn.approve(
                _index_of(call, ctx),
                call.tool_name,
                call.args_as_dict(),
                schemas.get(call.tool_name),
            )
            for call in remaining.approvals
        ]
        questions = [
            step.ask(
                f"What does {call.tool_name} return for "
                f"{json.dumps(call.args_as_dict(), ensure_ascii=False)}?"
            )
            for call in remaining.calls
        ]
        answers = iter(await asyncio.gather(*approvals, *questions))
        results.approvals.update({call.tool_call_id: next(answers) for call in remaining.approvals})
        results.calls.update({call.tool_call_id: str(next(answers)) for call in remaining.calls})
        return results

    async def _consult_handlers(
        self, ctx: RunContext[Any], requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Return the other capabilities' decisions on deferred calls, journaled for replay."""

        async def consult(changes: RunChanges) -> _Record:
            self._is_consulting_handlers = True
            try:
                with changes.collecting(ctx, self._applied):
                    results = await ctx.root_capability.handle_deferred_tool_calls(
                        ctx, requests=requests
                    )
            finally:
                self._is_consulting_handlers = False
            return {
                "results": _RESULTS.dump_python(
                    results, mode="json", by_alias=True, fallback=str, warnings=False
                )
            }

        record = await self._call(
            ctx, functools.partial(self._turn.call, "deferred tool handlers"), consult
        )
        return _RESULTS.validate_python(record["results"])


def _is_other(capability: AbstractCapability[Any]) -> bool:
    return not isinstance(capability, Journaled)


def _index_of(call: ToolCallPart, ctx: RunContext[Any]) -> int:
    """Return a call's position in the latest response, or -1 if a hook made the call.

    Call ids are unique within one response.
    """
    calls = next(
        (
            message.tool_calls
            for message in reversed(ctx.messages)
            if isinstance(message, ModelResponse)
        ),
        (),
    )
    return next(
        (index for index, other in enumerate(calls) if other.tool_call_id == call.tool_call_id), -1
    )


def _fingerprint(output: Any) -> Any:
    """Return a value that shows whether a validator has changed an output in place."""
    try:
        return plain_data(output)
    except ValueError:  # The output contains a reference cycle.
        return object()


def check_capability(capability: AbstractCapability[Any]) -> None:
    """Raise InvalidConfig for a capability that calls a model in a way that cannot be journaled."""
    if type(capability).__name__ == "OpenAICompaction" and capability.stateless:
        raise InvalidConfig(
            "OpenAICompaction must be stateful, got stateless=True, whose requests cannot be "
            "journaled or charged. Use OpenAICompaction(token_threshold=...), or summarize with "
            "another agent in a history processor."
        )


@functools.cache
def install_sub_agent_hook() -> None:
    """Make the agents that start inside a step of this adapter use the journal.

    PydanticAI does not pass capabilities on to an agent that a tool or a hook starts.
    """

    def add_journal(agent: Agent[Any, Any], options: dict[str, Any]) -> None:
        main, given = _main.get(), options.get("capabilities") or ()
        if main is not None and all(map(_is_other, given)):
            journaled = main.for_sub_agent(
                agent.name or "",
                options.get("deps"),
                options.get("output_type") or agent.output_type,
            )
            options["capabilities"] = given if journaled is None else [*given, journaled]

    private.before_each_run(add_journal)
