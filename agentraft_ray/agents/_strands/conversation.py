"""The invocations of Strands agents in a step: their turns, tool calls and interrupts."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import asdict, dataclass, field
from typing import Any, NoReturn

from strands import Agent
from strands.hooks import (
    BeforeInvocationEvent,
    BeforeModelCallEvent,
    BeforeToolCallEvent,
    BeforeToolsEvent,
    HookOrder,
)
from strands.interrupt import Interrupt, InterruptException
from strands.middleware import (
    ExecuteToolContext,
    ExecuteToolStage,
    InvokeModelContext,
    InvokeModelStage,
    ToolResultEvent,
)
from strands.tools.decorator import DecoratedFunctionTool
from strands.tools.mcp import MCPAgentTool
from strands.vended_interventions.hitl import HumanInTheLoop

from agentraft_ray._util.blocking import user_threads
from agentraft_ray._worker.journal.answers import HumanAnswer
from agentraft_ray._worker.journal.interception import InjectedError
from agentraft_ray._worker.journal.recording import ErrorResult, ToolReport
from agentraft_ray._worker.step_journal import journal_of
from agentraft_ray.agents._locks import SubAgentLocks, ToolLock
from agentraft_ray.agents._state import AgentState
from agentraft_ray.agents._strands import private
from agentraft_ray.agents._strands.models import Chunk, Request, journaled_model
from agentraft_ray.agents._strands.state import ConversationState, own_values
from agentraft_ray.agents.adapter import AgentUnfinished, as_final_error
from agentraft_ray.agents.agent_run import AgentRun, Turn, check_guard, check_tool_names
from agentraft_ray.agents.transcript import ModelView, text_of
from agentraft_ray.errors import ActionBlocked, NonRetryableError
from agentraft_ray.guard import Guard
from agentraft_ray.pipeline import StepContext

__all__ = ["Conversation", "StrandsSettings", "Team"]

_FIRST, _LAST = HookOrder.SDK_FIRST - 1_000, HookOrder.SDK_LAST + 1_000
_STACK_RESERVE = 80  # The number of stack frames that a model call and its recording need.
_PAUSE = "agentraft:pause"

_Next = Callable[[Any], AsyncIterator[Any]]


@dataclass(frozen=True, slots=True)
class StrandsSettings:
    """The options of `strands` that apply to every agent of the step."""

    effects: frozenset[str]
    repeatable: frozenset[str]
    answers: Mapping[str, Any]
    has_limits: bool
    guard: Guard | None
    read_only: frozenset[str]


@dataclass(eq=False, slots=True)
class _ToolCall:
    """A tool call that a model requested.

    Attributes:
        requested: The call in the model's message.
        tool_use: The call after the hooks have modified it.
        answers: The answers to its interrupts, other than those of `HumanInTheLoop`.
        sub_agent: The agent that the tool runs, if it comes from `as_tool()`.
        pauses: The number of that sub-agent's interruptions that the caller has not handled yet.
        events: The tool's events, from its end until the last of those pauses.
    """

    conversation: Conversation
    index: int
    requested: Any
    tool_use: Any
    answers: list[str] = field(default_factory=list)
    is_approved: bool = False
    uses_state: bool = False
    sub_agent: Agent | None = None
    pauses: int = 0
    events: list[Any] = field(default_factory=list)


@dataclass(slots=True)
class _Member:
    """The bookkeeping for one agent that was created in the step.

    `origin` holds the tool calls inside which the agent was created.
    """

    origin: tuple[_ToolCall, ...]
    has_hooks: bool = False
    conversation: Conversation | None = None


_handled_call: ContextVar[_ToolCall | None] = ContextVar(
    "agentraft_strands_handled_call", default=None
)
"""The tool call whose hooks, middleware or tool the current task runs."""

_open_calls: ContextVar[tuple[_ToolCall, ...]] = ContextVar(
    "agentraft_strands_open_calls", default=()
)
"""The journaled tool calls that enclose the calling code, outermost first. A replay does not enter
them once they have finished.
"""


class ToolFailed(ToolReport):
    """A tool raised an exception, or an MCP server reported that an effect failed.

    The text is the content of the error result, as JSON.
    """

    def text(self) -> str:
        """Return the error text that the model sees."""
        return text_of(json.loads(str(self)))


class ToolInterrupted(ToolReport):
    """A tool stopped to wait for an answer. The text is the interrupt, as JSON.

    It is recorded as a failure, so that a replay does not enter the tool again, and so that an
    effect may run once it has the answer.
    """

    def text(self) -> None:
        """Return None, because a pause is not an error and does not appear in the trace."""


class Team:
    """All Strands agents of one execution of a step.

    Attributes:
        leader: The agent that the factory returned.
        values: The leader's invocation state.
        main: The leader's conversation, once it has started.
        permanent: The agents that the factory created, in order.
    """

    leader: Agent
    values: AgentState

    def __init__(self, ctx: StepContext, settings: StrandsSettings) -> None:
        self.ctx = ctx
        self.settings = settings
        self.main: Conversation | None = None
        self.permanent: list[Agent] = []
        self._journal = journal_of(ctx)
        self._execution = self._journal.execution
        self._sub_agent_locks = SubAgentLocks()
        self._running_tools: set[_ToolCall] = set()
        self._is_over = False
        self._members: weakref.WeakKeyDictionary[Agent, _Member] = weakref.WeakKeyDictionary()

    def register(self, agent: Agent) -> None:
        """Note that an agent was created in this execution."""
        self._members[agent] = _Member(_open_calls.get())
        if not hasattr(self, "leader"):
            self.permanent.append(agent)

    def appoint(self, agent: object) -> None:
        """Set the factory's result as the top-level agent.

        Raises:
            NonRetryableError: The result is not an agent, or lacks a tool declared as an effect.
        """
        if not isinstance(agent, Agent):
            raise NonRetryableError(
                f"make_agent must return an Agent, got {type(agent).__name__}. Make each node of "
                "a Graph a step, or run the Graph in a tool. Replace a Swarm with agent.as_tool()."
            )
        self.leader = agent
        self._member(agent)
        tools = [
            tool for member in self.permanent for tool in member.tool_registry.registry.values()
        ]
        for tool in tools:
            if _is_sub_agent(tool):
                self._member(tool.agent)
        advice = "In an agent that make_agent does not create, use current_step().once()."
        with as_final_error():
            check_tool_names(
                self.settings.effects,
                self.settings.repeatable,
                {tool.tool_name for tool in tools},
                advice,
            )
            check_guard(
                self.settings.guard,
                {tool.tool_name: tool for tool in tools},
                is_complete=True,
                advice=advice,
            )

    async def close(self) -> None:
        """Release the agents' tool providers, such as MCP clients, unless a tool still runs."""
        self._is_over = True
        if not self._running_tools:
            await user_threads.run(self._clean_up)

    @contextlib.contextmanager
    def running(self, call: _ToolCall) -> Iterator[None]:
        """Mark a tool call as running for the duration of the block.

        A tool with side effects can keep running after its attempt has ended. In that case, the
        last tool to finish releases the agents' tool providers, such as MCP clients.
        """
        token = _open_calls.set((*_open_calls.get(), call))
        self._running_tools.add(call)
        try:
            yield
        finally:
            _open_calls.reset(token)
            self._running_tools.discard(call)
            if self._is_over and not self._running_tools:
                threading.Thread(target=self._clean_up, name="agentraft-strands-cleanup").start()

    def _clean_up(self) -> None:
        for agent in self.permanent:
            agent.cleanup()

    def is_on_host_loop(self) -> bool:
        """Return True if the calling code runs on the event loop that writes the journal."""
        try:
            return asyncio.get_running_loop() is self._execution.host.loop
        except RuntimeError:
            return False

    def reject(self, message: str) -> NoReturn:
        """Fail the step, even if Strands or a tool catches the exception.

        This does not block, so any thread may call it.
        """
        error = NonRetryableError(message)
        if self.is_on_host_loop():
            self._execution.abort(error)
        else:
            self._execution.host.loop.call_soon_threadsafe(self._execution.abort, error)
        raise error

    def auxiliary_model(self, model: Any) -> Any:
        """Return a model whose calls are journaled outside any conversation."""

        async def record(name: str, request: Request, view: ModelView) -> dict[str, Any]:
            run = AgentRun(
                self.ctx, f"auxiliary {_call_label()}", read_only=self.settings.read_only
            )
            run.check_hosted_tools(model.get_config())
            return await _call_model(run, run.next_turn(), name, request, view, is_nested=True)

        return journaled_model(model, record, self.reject, is_auxiliary=True)

    async def stream(
        self,
        agent: Agent,
        invoke: Callable[..., AsyncIterator[Any]],
        prompt: Any,
        options: dict[str, Any],
    ) -> AsyncIterator[Any]:
        """Yield the events of one invocation, sending its interrupts to a human instead."""
        member = self._member(agent)
        if member.conversation is not None:
            self.reject(
                f"Agent {agent.name!r} was invoked while it was running. Create a separate agent "
                "for each concurrent call."
            )
        self._check_invocation(agent, member, options)
        if options.get("invocation_state") is None:
            options["invocation_state"] = {}
        caller = _handled_call.get()
        conversation = member.conversation = self._start(agent, member, options["invocation_state"])
        try:
            while True:
                interrupts = None
                async with contextlib.aclosing(invoke(prompt, **options)) as events:  # type: ignore[type-var]
                    async for event in events:
                        interrupts = getattr(event.get("result"), "interrupts", None)
                        if not interrupts:
                            yield event
                if not interrupts:
                    return
                prompt = await asyncio.gather(*map(conversation.answer, interrupts))
                if caller is not None and caller.sub_agent is agent:
                    caller.pauses += 1
        finally:
            conversation.state.close()
            member.conversation = None

    def _member(self, agent: Agent) -> _Member:
        if agent not in self._members:
            self.reject(
                f"Agent {agent.name!r} must be created in make_agent or in the tool that calls "
                "it, got an agent that outlives the step. Its conversation would leak between "
                "runs and replays."
            )
        return self._members[agent]

    def _check_invocation(self, agent: Agent, member: _Member, options: dict[str, Any]) -> None:
        """Fail the step if an agent invocation could not be restored on replay.

        A replay skips finished tools, and with them any agent that they invoked.
        """
        if "handoff_to_agent" in agent.tool_registry.registry:
            self.reject(
                "Swarm is not supported in a step, because its handoffs cannot be restored on "
                "replay. Use agent.as_tool()."
            )
        calls = _open_calls.get()
        if calls and self.settings.has_limits and options.get("invocation_context") is not None:
            self.reject(
                f"Agent {agent.name!r} shares the limits of its caller from inside a tool, so a "
                "replay would not count its usage. Use agent.as_tool() without declaring it an "
                "effect, give it its own limits, or use a Budget."
            )
        for call in calls:
            if call not in member.origin:
                if not call.uses_state or agent not in self.permanent:
                    self.reject(
                        f"Tool {call.tool_use['name']!r} invoked agent {agent.name!r}, whose "
                        "conversation cannot be restored on replay. Create the agent inside the "
                        "tool, or create it in make_agent and declare the tool with "
                        "@tool(context=True)."
                    )
                call.conversation.state.helpers.add(self.permanent.index(agent))

    def _start(
        self, agent: Agent, member: _Member, invocation_state: dict[str, Any]
    ) -> Conversation:
        if not member.has_hooks:
            member.has_hooks = True
            _add_hooks(agent, member)
        if self.main is None and agent is getattr(self, "leader", None):
            state = ConversationState(agent, invocation_state, self.values, self.permanent)
            self.main = Conversation(self, agent, "main", state, ToolLock())
            return self.main
        is_mutable = self.main is None or self.values.is_mutable
        values = AgentState(
            own_values(invocation_state), "invocation_state", dict if is_mutable else None
        )
        # Parallel nodes of a graph may share a name.
        position = self.permanent.index(agent) if agent in self.permanent else ""
        state = ConversationState(agent, invocation_state, values, self.permanent)
        may_share_values = is_mutable and values.value.keys() - {"request_state"}
        lock = self._sub_agent_locks.of(self._journal.scope) if may_share_values else ToolLock()
        return Conversation(self, agent, f"{agent.name} {position} {_call_label()}", state, lock)


def _add_hooks(agent: Agent, member: _Member) -> None:
    """Register hooks and middleware that forward an agent's events to its `Conversation`.

    The middleware is added last, so it is the innermost.
    """

    def hook(method: Callable[[Conversation, Any], None]) -> Callable[[Any], None]:
        return lambda event: (
            None if member.conversation is None else method(member.conversation, event)
        )

    def middleware(method: Callable[[Conversation, Any, _Next], AsyncIterator[Any]]) -> Any:
        return lambda context, proceed: (
            proceed(context)
            if member.conversation is None
            else method(member.conversation, context, proceed)
        )

    agent.add_hook(
        hook(Conversation.note_denial), [BeforeInvocationEvent, BeforeModelCallEvent], order=_LAST
    )
    agent.add_hook(hook(Conversation.start_tools), BeforeToolsEvent, order=_FIRST)
    agent.add_hook(hook(Conversation.identify_call), BeforeToolCallEvent, order=_FIRST)
    agent.add_hook(hook(Conversation.note_arguments), BeforeToolCallEvent, order=_LAST)
    agent.add_middleware(InvokeModelStage, middleware(Conversation.invoke_model))
    agent.add_middleware(ExecuteToolStage, _keep_cancellation)
    agent.add_middleware(ExecuteToolStage, middleware(Conversation.execute_tool))


async def _keep_cancellation(context: ExecuteToolContext, proceed: _Next) -> AsyncIterator[Any]:
    """Re-raise a CancelledError that Strands has replaced with a RuntimeError.

    If a call is cancelled while its effect keeps running, Strands fails to close its generator and
    would report that as a tool error.
    """
    try:
        async for event in proceed(context):
            yield event
    except RuntimeError as error:
        if isinstance(error.__context__, asyncio.CancelledError):
            raise error.__context__ from None
        raise


class Conversation:
    """One invocation of one agent, including its resumptions after interrupts.

    Attributes:
        state: The state that the agent's tools can change.
        last_response: The chunks of the model's latest response.
        was_denied: Whether a hook cancelled the invocation or its latest model call.
    """

    def __init__(
        self, team: Team, agent: Agent, name: str, state: ConversationState, state_lock: ToolLock
    ) -> None:
        self.state = state
        self.last_response: list[Chunk] = []
        self.was_denied = False
        self._team = team
        self._agent = agent
        settings = team.settings
        self._run = AgentRun(
            team.ctx,
            name,
            state=state,
            effects=settings.effects,
            repeatable=settings.repeatable,
            guard=settings.guard,
            read_only=settings.read_only,
        )
        self._turn: Turn | None = None
        self._batch: Any = None
        self._calls: list[_ToolCall] = []
        self._state_lock = state_lock

    # --- hooks ---

    def note_denial(self, event: BeforeInvocationEvent | BeforeModelCallEvent) -> None:
        """Note whether a hook has cancelled the request."""
        self.was_denied = bool(event.cancel)

    def start_tools(self, event: BeforeToolsEvent) -> None:
        """Assign an index to each tool call of a response.

        After an interrupt, the event repeats with the same message.
        """
        if event.message is self._batch:
            return
        # The response came from the history or from other middleware.
        if self._turn is None or self._calls:
            self._turn = self._run.next_turn()
        self._batch = event.message
        tool_uses = [block["toolUse"] for block in event.message["content"] if "toolUse" in block]
        self._calls = [
            _ToolCall(self, index, tool_use, tool_use) for index, tool_use in enumerate(tool_uses)
        ]

    def identify_call(self, event: BeforeToolCallEvent) -> None:
        """Identify the tool call before another hook can replace it.

        A direct call such as `agent.tool.name()` has no matching call in a model response.
        """
        call = next((call for call in self._calls if call.requested is event.tool_use), None)
        if call is None:  # a hook is repeating the call, or has replaced it in the message
            call = next(
                (
                    call
                    for call in self._calls
                    if call.requested["toolUseId"] == event.tool_use["toolUseId"]
                ),
                None,
            )
        _handled_call.set(call)

    def note_arguments(self, event: BeforeToolCallEvent) -> None:
        """Record the arguments after the other hooks have run, so that an approval shows them."""
        if (call := _handled_call.get()) is not None:
            call.tool_use = event.tool_use

    # --- model calls ---

    async def invoke_model(self, context: InvokeModelContext, proceed: _Next) -> AsyncIterator[Any]:
        """Start a turn and journal its model call."""
        if _is_stack_nearly_full():
            self._team.reject(
                "Strands nests its turns on the call stack, which is nearly full. Split the work, "
                "or call sys.setrecursionlimit()."
            )
        self._run.check_hosted_tools(context.model.get_config())
        turn = self._turn = self._run.next_turn()
        self._calls, is_main = [], self is self._team.main
        if is_main and (hint := await turn.hint()) is not None:
            self._agent.messages.append({"role": "user", "content": [{"text": hint}]})
            context = context.replace(
                messages=[*context.messages, {"role": "user", "content": [{"text": hint}]}]
            )

        async def record(name: str, request: Request, view: ModelView) -> dict[str, Any]:
            response = await _call_model(
                self._run, turn, name, request, view, is_nested=not is_main
            )
            self.last_response = response["chunks"]
            return response

        async for event in proceed(
            context.replace(
                model=journaled_model(context.model, record, self._team.reject, is_auxiliary=False)
            )
        ):
            yield event

    # --- tool calls ---

    async def execute_tool(self, context: ExecuteToolContext, proceed: _Next) -> AsyncIterator[Any]:
        """Journal a tool call. The events of a streaming tool follow when the tool has finished."""
        call, name = _handled_call.get(), context.tool_use["name"]
        self._run.inspect_tool(name, context.tool)
        is_declared = self._run.is_effect(name)
        if call is None and is_declared:
            self._team.reject(
                f"The effect {name!r} must be called by the model, got a direct call. Use "
                "current_step().once() instead."
            )
        if call is None or context.tool is None or context.tool.tool_type == "structured_output":
            async for event in proceed(context):
                yield event
            return
        if not call.events:
            call.sub_agent = context.tool.agent if _is_sub_agent(context.tool) else None
            is_effect = is_declared or call.is_approved or call.answers
            call.events = await (
                self._run_tool if call.sub_agent is None or is_effect else self._run_sub_agent
            )(call, context, proceed)
        # In Strands, a sub-agent's interrupt also pauses its caller, which changes the order of the
        # tool results.
        if call.pauses:
            call.pauses -= 1
            raise InterruptException(Interrupt(f"{_PAUSE}:{call.index}:{call.pauses}", _PAUSE))
        events, call.events = call.events, []
        for event in events:
            yield event

    async def _run_sub_agent(
        self, call: _ToolCall, context: ExecuteToolContext, proceed: _Next
    ) -> list[Any]:
        """Run a sub-agent tool, and return its events.

        The sub-agent runs during a replay too, to rebuild its conversation and its usage counts.
        """
        assert self._turn is not None
        shares_values = own_values(context.invocation_state).keys() - {"request_state"}
        async with self._state_lock.held() if shares_values else contextlib.nullcontext():
            with self._turn.scope(f"sub-agent {call.index}"):
                return [event async for event in proceed(context)]

    async def _run_tool(
        self, call: _ToolCall, context: ExecuteToolContext, proceed: _Next
    ) -> list[Any]:
        assert self._turn is not None
        name, arguments, tool_use_id = (
            context.tool_use["name"],
            context.tool_use["input"],
            context.tool_use["toolUseId"],
        )
        schema = _schema_of(context.tool)
        if call.answers and not self._run.is_effect(name):
            schema = {"properties": {"input": schema, "answers": {}}, "$defs": schema.get("$defs")}
            # Include the answers, so that the result of a refused call is not reused for a call
            # that is allowed later.
            arguments = {"input": arguments, "answers": call.answers}
        call.uses_state = len(self._calls) == 1 or _may_use_state(context.tool)
        events: list[Any] = []
        exception: Any = None
        try:
            async with self._state_lock.held() if call.uses_state else contextlib.nullcontext():
                result = await self._turn.tool(
                    call.index,
                    name,
                    arguments,
                    lambda: self._execute(call, context, proceed, events),
                    is_effect=bool(call.answers),
                    is_sub_agent=call.sub_agent is not None,
                    uses_state=call.uses_state,
                    schema=schema,
                    received=lambda: _received(context.tool, context.tool_use["input"]),
                    view=_result_view,
                )
        except asyncio.CancelledError:
            self.state.is_abandoned = True
            raise
        except ToolInterrupted as stop:
            raise InterruptException(Interrupt(**json.loads(str(stop)))) from None
        except ActionBlocked as blocked:
            result = {"status": "error", "content": [{"text": str(blocked)}]}
        except InjectedError as error:  # Strands reports the exception of a real tool to the model
            result, exception = {"status": "error", "content": [{"text": f"Error: {error}"}]}, error
        except ToolFailed as failure:
            result, exception = (
                {"status": "error", "content": json.loads(str(failure))},
                failure.__cause__,
            )
        except Exception as error:  # noqa: BLE001 - the result cannot be recorded, and Strands would show that to the model
            await self._run.fail(error)
        fields: Any = (
            {"status": "success", "content": [{"text": result}]}
            if isinstance(result, str)
            else result
        )
        call.pauses = fields.pop(_PAUSE, 0)
        return [*events, ToolResultEvent({"toolUseId": tool_use_id, **fields}, exception=exception)]

    async def _execute(
        self, call: _ToolCall, context: ExecuteToolContext, proceed: _Next, events: list[Any]
    ) -> dict[str, Any]:
        """Run a tool and return its result without the call id, which differs on a repeat."""
        call.pauses = 0  # an earlier run may have ended in an outage
        if call.uses_state:
            self.state.mark()
        try:
            with self._team.running(call):
                *progress, last = [event async for event in proceed(context)]
        except InterruptException as stop:
            raise _interrupted(stop.interrupt) from None
        if not isinstance(last, ToolResultEvent):
            raise _interrupted(last.interrupts[0])
        events += progress
        if last.exception is not None or (
            last.tool_result.get("isError") and self._run.journal.scope.is_effect
        ):
            raise ToolFailed(
                json.dumps(last.tool_result["content"], default=str)
            ) from last.exception
        content = [
            {"text": str(block["text"])} if set(block) == {"text"} else block
            for block in last.tool_result["content"]
        ]
        result = {
            **last.tool_result,
            "content": content,
            **({_PAUSE: call.pauses} if call.pauses else {}),
        }
        return {key: value for key, value in result.items() if key != "toolUseId"}

    # --- interrupts ---

    async def answer(self, interrupt: Interrupt) -> dict[str, Any]:
        """Ask a human about an interrupt and return the content block that resumes it."""
        turn = self._turn = self._turn or self._run.next_turn()
        calls, schema = self._calls_of(interrupt), self._team.settings.answers.get(interrupt.name)
        response: Any
        if interrupt.name == _PAUSE:  # The sub-agent has already asked this question.
            response = True
        elif interrupt.name == HumanInTheLoop.name and schema is None:
            [call] = calls
            name, registry = call.tool_use["name"], call.conversation._agent.tool_registry
            tool = registry.dynamic_tools.get(name) or registry.registry.get(name)
            self._run.inspect_tool(name, tool)
            call.is_approved = await turn.approve(
                call.index, name, call.tool_use["input"], _schema_of(tool)
            )
            response = "yes" if call.is_approved else HumanAnswer("no")
        else:
            with turn.scope(f"interrupt {[call.index for call in calls]}"):
                response = await self._team.ctx.ask(_question(interrupt, calls), schema=schema)
            for call in calls:
                call.answers.append(str(response))
        return {"interruptResponse": {"interruptId": interrupt.id, "response": response}}

    def _calls_of(self, interrupt: Interrupt) -> list[_ToolCall]:
        """Return the tool calls that wait for an interrupt."""
        source, call_id = private.origin_of(interrupt)
        ids = [call.requested["toolUseId"] for call in self._calls]
        if source in ("before_model_call", "middleware_agent_stream"):
            return []
        if len(set(ids)) < len(ids):
            self._team.reject(
                "The tool calls of one response must have distinct ids when one of them is "
                f"interrupted, got {ids}. Strands would apply one answer to several calls."
            )
        return [
            call
            for call in self._calls
            if source == "before_tools" or call_id == call.tool_use["toolUseId"]
        ]


async def _call_model(
    run: AgentRun, turn: Turn, name: str, request: Request, view: ModelView, *, is_nested: bool
) -> dict[str, Any]:
    try:
        return await turn.model(name, request, view)
    except Exception as error:
        # Strands would turn these errors into a tool error or continue without a summary, and that
        # outcome would be recorded permanently.
        if is_nested and (
            isinstance(error, AgentUnfinished) or run.journal.execution.outage_in(error) is not None
        ):
            await run.fail(error)
        raise


def _result_view(result: dict[str, Any]) -> Any:
    """Return a tool result's content as the model sees it: text, JSON data or a list of blocks."""
    if result.get("status") == "error":
        return ErrorResult(text_of(result["content"]))
    values = [block.get("text", block.get("json", block)) for block in result["content"]]
    return values[0] if len(values) == 1 else values


def _received(tool: Any, arguments: Any) -> Any:
    """Return the arguments after the tool's validation.

    Invalid arguments are returned unchanged, because the tool rejects them itself.
    """
    if isinstance(tool, DecoratedFunctionTool):
        with contextlib.suppress(ValueError):
            arguments = private.validated(tool, arguments)
    return arguments


def _schema_of(tool: Any) -> dict[str, Any]:
    schema = {} if tool is None else tool.tool_spec["inputSchema"]
    return dict(schema.get("json", schema))


def _is_stack_nearly_full() -> bool:
    try:
        sys._getframe(sys.getrecursionlimit() - _STACK_RESERVE)
    except ValueError:
        return False
    return True


def _call_label() -> str:
    """Return the index of the current tool call as text, or "" outside a tool call.

    The index distinguishes work that the hooks of parallel tool calls start.
    """
    call = _handled_call.get()
    return "" if call is None else str(call.index)


def _interrupted(interrupt: Interrupt) -> ToolInterrupted:
    return ToolInterrupted(json.dumps(asdict(interrupt), default=str))


def _question(interrupt: Interrupt, calls: list[_ToolCall]) -> str:
    def as_text(value: Any) -> str:
        return (
            value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
        )

    lines = [
        interrupt.name
        if interrupt.reason is None
        else f"{interrupt.name}: {as_text(interrupt.reason)}"
    ]
    return "\n".join(
        [
            *lines,
            *(
                f"Tool call: {call.tool_use['name']} with {as_text(call.tool_use['input'])}"
                for call in calls
            ),
        ]
    )


def _is_sub_agent(tool: Any) -> bool:
    return tool.tool_type == "agent" and isinstance(getattr(tool, "agent", None), Agent)


def _may_use_state(tool: Any) -> bool:
    """Return whether a tool might access the agent's state.

    The result is False for MCP tools, and for plain functions that receive only the model's
    arguments and have no agent in their closure.
    """
    if not isinstance(tool, DecoratedFunctionTool):
        return not isinstance(tool, MCPAgentTool)
    function = inspect.unwrap(tool)
    if not inspect.isfunction(function):
        return True
    is_injected = (
        inspect.signature(function).parameters.keys()
        - tool.tool_spec["inputSchema"]["json"].get("properties", {}).keys()
    )
    return bool(is_injected) or any(map(_holds_agent, function.__closure__ or ()))


def _holds_agent(cell: Any) -> bool:
    try:
        return isinstance(cell.cell_contents, Agent)
    except ValueError:  # the variable is not assigned yet
        return False
