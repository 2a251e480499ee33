"""The adapter that runs a Strands agent as a step."""

import asyncio
import contextlib
import copy
import functools
import json
import weakref
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from dataclasses import asdict
from typing import Any

from pydantic import BaseModel
from strands import Agent
from strands.agent import AgentResult
from strands.hooks import (
    AfterModelCallEvent,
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
    InvokeModelResult,
    InvokeModelStage,
    ModelStopReason,
    ToolResultEvent,
)
from strands.types.agent import Limits
from strands.types.exceptions import (
    ContextWindowOverflowException,
    EventLoopException,
    ToolProviderException,
)
from strands.vended_interventions.hitl import HumanInTheLoop

from agentraft_ray._core.worker.journal.answers import HumanAnswer
from agentraft_ray._core.worker.journal.interception import InjectedError
from agentraft_ray._files.file import File
from agentraft_ray._files.media_types import EXTENSIONS
from agentraft_ray._patches.mcp_requests import may_keep_state, unsent_failure
from agentraft_ray._prompts.inputs import Prompt, prompt_parts
from agentraft_ray._providers.responses.converse import text_of
from agentraft_ray._util.blocking import maybe_await, user_threads
from agentraft_ray._values.annotations import is_routine
from agentraft_ray._values.readable import as_json
from agentraft_ray.agents._adapter import step_function
from agentraft_ray.agents._agent_run import (
    AgentRun,
    AgentToolCall,
    ToolFailed,
    ToolPaused,
    running_agent,
)
from agentraft_ray.agents._mcp import McpTool
from agentraft_ray.agents._options import AgentOptions, OnOutage, with_context
from agentraft_ray.agents._voters import new_name
from agentraft_ray.errors import EffectNotPerformed, InvalidConfig, NonRetryableError
from agentraft_ray.guard import Guard
from agentraft_ray.pipeline import StepContext, StepFunction

_used_agents: weakref.WeakSet[Agent] = weakref.WeakSet()


def strands(
    make_agent: Callable[[], Agent] | Callable[[StepContext], Agent],
    prompt: Prompt = prompt_parts,
    *,
    invocation_state: dict[str, Any]
    | Callable[[], dict[str, Any]]
    | Callable[[StepContext], dict[str, Any]]
    | None = None,
    stateful: Collection[str] | None = None,
    effects: Collection[str] = (),
    repeatable: Collection[str] = (),
    atomic: Collection[str] | None = None,
    guard: Guard | None = None,
    read_only: Collection[str] = (),
    on_outage: OnOutage = "wait",
    returns: Any = None,
    structured_output_model: type[BaseModel] | None = None,
    limits: Limits | None = None,
    answers: Mapping[str, Any] | None = None,
) -> StepFunction:
    """Return a step function that runs a Strands agent.

    Model calls and tool calls are replayed after an interruption, also those of `as_tool()`
    agents. Interrupts become questions to a human. An exhausted limit and a hook that cancels the
    request fail the step without a retry.

    These rules are specific to Strands:

    - The tools of `as_tool()` agents are replayed. For an agent that a tool creates, only model
      calls and functions with `@guard.effect` are.
    - A tool call that raises an interrupt becomes an effect.
    - If `stateful=` is missing or empty, a tool that changes `agent.state`, the system prompt or
      the tools fails the step.
    - A `Graph` or `Swarm` as the step, `session_manager`, `memory_manager`, `background_tasks` and
      `checkpointing` are rejected.
    - Strands 1.72 does not accept release 2.4 of `mcp`.

    Args:
        make_agent: A function that returns a new `Agent`. It takes the step context or no argument,
            and runs in a thread each time the step starts.
        prompt: A function that returns the agent's input. The default is the task's goal and inputs
            and the earlier outputs, with bytes as files.
        invocation_state: The invocation state, or a function that creates it from the step context
            or no argument. If tools change it, it must be a function.
        stateful: The names of the tools that change `invocation_state` or the agent. They run again
            in each replay, so they cannot be effects or need approval. It is required if there is
            an `invocation_state` or a tool changes `agent.state`, and may be empty.
        effects: The names of the tools that must not run twice. A tool whose function has
            `Guard.effect`, and a tool call that a human approved, are always effects. So is an MCP
            tool that is annotated as writing, unless it is in `read_only`.
        repeatable: The names of the effects that may run again when the model repeats a call with
            equal arguments.
        atomic: The names of the effects whose refused request proves that nothing has changed:
            Python tools that act only through HTTP, and MCP tools that never act before an error.
        guard: A guard that lists remote tools by name. Functions with `Guard.effect` are guarded
            without it.
        read_only: The names of the tools that change nothing, and therefore run again in a retry.
            An MCP tool without annotations must be here or in `effects`. Any other tool that the
            model's provider hosts fails the step if it may write.
        on_outage: Whether a model call waits for an unavailable provider, or raises so that a
            `ModelRouter` can fall back.
        returns: The type of the output, if the factory sets `structured_output_model`.
        structured_output_model: The model of the output, which is also the step's output type.
        limits: Strands' limits on turns and tokens.
        answers: The type of the answer to each interrupt, by the interrupt's name. Other answers
            are text, which is true only for a clear yes.

    Returns:
        A step function whose output is the structured output, or else the text of the last message.

    Raises:
        InvalidConfig: `make_agent` is not a sync function, or `invocation_state` is given without
            `stateful`.
    """
    if isinstance(make_agent, Agent) or not is_routine(getattr(make_agent, "func", make_agent)):
        raise InvalidConfig(
            "make_agent must be a function that returns a new Agent, got "
            f"{type(make_agent).__name__}. A Strands agent holds its conversation, so runs cannot "
            "share an agent. Write strands(lambda: Agent(...))."
        )
    options = AgentOptions(effects, repeatable, stateful, guard, read_only, on_outage, atomic)
    factory = with_context(make_agent, "make_agent")
    make_state = options.state_factory(invocation_state, "invocation_state")

    async def run_agent(run: AgentRun) -> Any:
        ctx = run.ctx
        hooks = _Hooks(run, answers or {})
        agent = await user_threads.run(factory, ctx)
        try:
            with run.checking():
                hooks.attach(agent)
            agent.model = _voter_model(agent.model, ctx.voter)
            content = _content(await run.prepare_prompt(await maybe_await(prompt(ctx))))
            state = dict(make_state(ctx) or {})
            while True:
                result = await _invoke(agent, content, state, structured_output_model, limits)
                if result.stop_reason != "interrupt":
                    return _output(result, is_denied=hooks.is_denied)
                content = await asyncio.gather(*map(hooks.answer, result.interrupts))
        finally:
            await user_threads.run(hooks.close)

    return step_function(
        running_agent(run_agent, options, pauses=[InterruptException]),
        "a Strands agent",
        returns or structured_output_model or Any,
        settings=lambda: {"agent": make_agent, "prompt": prompt, "limits": limits},
    )


class _Hooks:
    """The hooks that pass the tool calls and interrupts of an execution's agents to `run`.

    Attributes:
        is_denied: Whether another hook has cancelled a request of the top-level agent.
    """

    def __init__(self, run: AgentRun, answer_types: Mapping[str, Any]) -> None:
        self.is_denied = False
        self._run = run
        self._answer_types = answer_types
        self._agents: list[Agent] = []
        self._batch: list[Any] = []  # The tool calls of the latest turn.
        self._agent_tools: set[str] = set()
        self._requested: dict[str, Any] = {}  # The unfinished tool calls, by `as_json`.
        self._answers: dict[str, list[str]] = {}  # The free answers about each approved call.

    def attach(self, leader: object) -> None:
        """Add the hooks to an agent and its `as_tool()` agents. May raise InvalidConfig."""
        if not isinstance(leader, Agent):
            raise InvalidConfig(
                f"make_agent must return an Agent, got {type(leader).__name__}. Make each node of "
                "a Graph a step, or run the Graph in a tool. Replace a Swarm with agent.as_tool()."
            )
        agents = [leader]
        tools = dict[str, object]()
        for agent in agents:
            tools |= agent.tool_registry.registry
            inner = map(_agent_of, agent.tool_registry.registry.values())
            agents += {other: None for other in inner if other and other not in agents}
            _check_agent(agent)
            self._agents.append(agent)
            agent.callback_handler = functools.partial(self._show, agent.callback_handler)
            agent.add_middleware(ExecuteToolStage, self._execute_tool)
            agent.add_middleware(InvokeModelStage.Output, _continued_after_masking)
            for event, hook in (
                (BeforeInvocationEvent, self._note_denial),
                (BeforeModelCallEvent, self._before_model),
                (AfterModelCallEvent, self._after_model),
                (BeforeToolCallEvent, self._note_call),
                (BeforeToolsEvent, self._note_calls),
            ):
                agent.hooks.add_callback(event, hook, order=HookOrder.SDK_LAST)
        advice = "In an agent that a tool creates, use @guard.effect."
        # A server may change its tools while runs are open, which must then wait instead of fail.
        is_complete = not any(map(_describe_mcp, tools.values()))
        self._run.options.check_tools(tools, is_complete=is_complete, advice=advice)
        self._run.note_names(tools)
        self._agent_tools = {name for name, tool in tools.items() if _agent_of(tool)}

    def close(self) -> None:
        """Release the agents' tool providers, such as MCP clients."""
        for agent in self._agents:
            # A broken session raises its error again, although the step has already handled it.
            with contextlib.suppress(ToolProviderException):
                agent.cleanup()

    async def answer(self, interrupt: Interrupt) -> dict[str, Any]:
        """Ask a human about an interrupt, and return the content block that resumes it."""
        calls = self._calls_of(interrupt)
        schema = self._answer_types.get(interrupt.name)
        response: Any
        if calls and interrupt.name == HumanInTheLoop.name and schema is None:
            is_approved = await self._run.approve(calls[0]["name"], calls[0]["input"])
            response = "yes" if is_approved else HumanAnswer("no")
            answers = []
        else:
            reason = interrupt.reason
            shown = reason if isinstance(reason, str) else as_json(reason)
            lines = [interrupt.name if reason is None else f"{interrupt.name}: {shown}"]
            lines += (f"Tool call: {call['name']} with {as_json(call['input'])}" for call in calls)
            response = await self._run.ctx.ask("\n".join(lines), schema=schema)
            answers = [str(response)]
        for call in calls:
            self._answers.setdefault(as_json(call), []).extend(answers)
        return {"interruptResponse": {"interruptId": interrupt.id, "response": response}}

    def _calls_of(self, interrupt: Interrupt) -> list[Any]:
        """Return the tool calls that wait for an interrupt. Its id names the hook and call."""
        if ":before_tools:" in interrupt.id:
            return self._batch
        calls = [
            call for call in self._requested.values() if f":{call['toolUseId']}:" in interrupt.id
        ]
        # The interrupt of a sub-agent also has the id of the call that runs that agent.
        calls = [call for call in calls if call["name"] not in self._agent_tools] or calls
        if len({call["toolUseId"] for call in calls}) < len(calls):
            self._run.reject(
                "The tool calls that wait for an interrupt must have distinct ids, got "
                f"{calls[0]['toolUseId']!r} twice. Strands would apply one answer to all of them."
            )
        return sorted(calls, key=lambda call: interrupt.id.find(call["toolUseId"]))[-1:]

    def _show(self, handler: Callable[..., object], /, **event: Any) -> None:
        with self._run.display.showing():
            handler(**event)

    def _note_denial(self, event: BeforeInvocationEvent | BeforeModelCallEvent) -> None:
        self.is_denied |= event.agent is self._agents[0] and bool(event.cancel)

    async def _before_model(self, event: BeforeModelCallEvent) -> None:
        self._note_denial(event)
        self._run.note_tools(event.agent.tool_names)
        self._run.note_turn(event.agent.name)
        registries = (agent.tool_registry.registry for agent in self._agents)
        await self._run.check_declared(
            {name: _describe_mcp(tool) for tools in registries for name, tool in tools.items()}
        )

    async def _after_model(self, event: AfterModelCallEvent) -> None:
        if event.exception is not None:  # `as_tool()` would show it to the calling model.
            await self._run.check_error(event.exception)

    def _note_call(self, event: BeforeToolCallEvent) -> None:
        self._requested[as_json(event.tool_use)] = event.tool_use

    def _note_calls(self, event: BeforeToolsEvent) -> None:
        self._batch = [block["toolUse"] for block in event.message["content"] if "toolUse" in block]

    async def _execute_tool(
        self, context: ExecuteToolContext, proceed: Callable[..., AsyncIterator[Any]]
    ) -> AsyncIterator[Any]:
        """Record a tool call. The events of a streaming tool follow when the tool has finished."""
        tool = context.tool
        use = context.tool_use
        events = list[Any]()
        if tool is None or tool.tool_type == "structured_output":
            async for event in proceed(context):
                yield event
            return
        key = as_json(use)
        arguments = use["input"]
        schema = tool.tool_spec["inputSchema"]
        schema = schema.get("json", schema)
        mcp = _describe_mcp(tool)
        options = self._run.options
        is_annotated = options.is_annotated_effect(use["name"], mcp)
        if self._answers.get(key) and options.other_tools({use["name"]: tool}) and not is_annotated:
            # Only the interrupt makes this tool an effect, whose action depends on the answers.
            arguments = {"input": arguments, "answers": self._answers[key]}
            schema = {}
        is_agent = _agent_of(tool) is not None
        is_approved = key in self._answers
        call = AgentToolCall(
            use["name"], arguments, schema, tool, _view, None, is_approved, is_agent, mcp=mcp
        )
        running = asyncio.Lock()

        async def work() -> Any:
            async with running:
                return await self._work(context, proceed, events)

        try:
            result = await self._run.run_tool(call, work)
            if not (isinstance(result, dict) and {"status", "content"} <= result.keys()):
                text = result if isinstance(result, str) else as_json(result)
                result = {"status": "success", "content": [{"text": text}]}
            events.append(ToolResultEvent({**result, "toolUseId": use["toolUseId"]}))
        except (ToolFailed, InjectedError) as error:
            failure = {
                "toolUseId": use["toolUseId"],
                "status": "error",
                "content": [{"text": str(error)}],
            }
            events.append(ToolResultEvent(failure, exception=error.__cause__))
        except asyncio.CancelledError:
            # An effect outlives its attempt, but Strands would now close the tool's generator.
            async with running:
                raise
        except ToolPaused as pause:
            if not events:
                raise InterruptException(Interrupt(**json.loads(str(pause)))) from None
        if isinstance(events[-1], ToolResultEvent):
            self._answers.pop(key, None)
            self._requested.pop(key, None)
        for event in events:
            yield event

    async def _work(
        self,
        context: ExecuteToolContext,
        proceed: Callable[..., AsyncIterator[Any]],
        events: list[Any],
    ) -> Any:
        """Run a tool and return its result. Its other events are added to `events`."""
        name = context.tool_use["name"]
        state = _state_of(context.agent)
        try:
            *events[:], last = [event async for event in proceed(context)]
        except InterruptException as stop:
            raise ToolPaused(json.dumps(asdict(stop.interrupt), default=str)) from None
        if not self._run.options.stateful and _state_of(context.agent) != state:
            self._run.reject(
                f"stateful must list the tools that change the agent, such as {name!r}. "
                "These tools run again in a replay."
            )
        if not isinstance(last, ToolResultEvent):
            events.append(last)
            raise ToolPaused(json.dumps(asdict(last.interrupts[0]), default=str))
        result = dict(last.tool_result)
        error = last.exception
        if error is not None or result["status"] == "error":
            if str(error).startswith("Validation failed for input parameters"):
                error = EffectNotPerformed()
            elif _has_lost_session(context.tool):
                error = unsent_failure()
            text = text_of(result["content"]) or as_json(result["content"])
            if error is None and _describe_mcp(context.tool) is None:
                raise self._run.report_error_status(name, text)
            raise ToolFailed(text) from error
        del result["toolUseId"]
        match result:
            case {"status": "success", "content": [{"text": text}]} if len(result) == 2:
                return str(text)
        return result


def _continued_after_masking(output: InvokeModelResult) -> InvokeModelResult:
    """Run the tools of a turn in which a guardrail masked text. Strands would end the agent."""
    reason, message, usage, metrics = output.result["stop"]
    if reason == "guardrail_intervened" and any("toolUse" in part for part in message["content"]):
        return InvokeModelResult(ModelStopReason("tool_use", message, usage, metrics))
    return output


def _check_agent(agent: Agent) -> None:
    if agent in _used_agents:
        raise InvalidConfig(
            f"make_agent must create its agents in each call, got the agent {agent.name!r} again. "
            "A Strands agent holds its conversation, so runs cannot share it."
        )
    _used_agents.add(agent)
    # No public attribute has the session manager or the background tasks.
    for option in ("_session_manager", "memory_manager", "_background_tasks", "_checkpointing"):
        if getattr(agent, option, None):
            raise InvalidConfig(
                f"an agent in a step must not have {option.lstrip('_')}=, which works outside the "
                "run's log and again in each replay. Pass the history as messages=, and use "
                "ordinary tools."
            )


def _describe_mcp(tool: Any) -> McpTool | None:
    """Return the description of a tool of an MCP server. No public attribute has its session."""
    if not hasattr(tool, "mcp_tool"):
        return None
    has_state = may_keep_state(getattr(tool.mcp_client, "_background_thread_session", None))
    return McpTool(tool.mcp_tool.annotations, tool.mcp_client if has_state else None)


def _has_lost_session(tool: Any) -> bool:
    """Return True for an MCP tool whose session has ended. No public method has this state."""
    is_active = getattr(getattr(tool, "mcp_client", None), "_is_session_active", None)
    return is_active is not None and not is_active()


def _state_of(agent: Any) -> object:
    return agent.state.get(), agent.system_prompt, agent.tool_names


def _agent_of(tool: Any) -> Agent | None:
    agent = getattr(tool, "agent", None)
    return agent if tool.tool_type == "agent" and isinstance(agent, Agent) else None


async def _invoke(
    agent: Agent,
    content: Any,
    state: dict[str, Any],
    output_model: type[BaseModel] | None,
    limits: Limits | None,
) -> AgentResult:
    try:
        return await agent.invoke_async(
            content, invocation_state=state, structured_output_model=output_model, limits=limits
        )
    except (EventLoopException, ContextWindowOverflowException) as raised:
        error = raised.original_exception if isinstance(raised, EventLoopException) else raised
    if isinstance(error, ContextWindowOverflowException):
        raise NonRetryableError(
            "The conversation does not fit the model's context window and cannot be reduced: "
            f"{error}",
            is_model_limit=True,
        ) from error
    raise error


def _output(result: AgentResult, *, is_denied: bool) -> Any:
    reason = result.stop_reason
    text = text_of(result.message.get("content", ()))
    if reason.startswith("limit_"):
        raise NonRetryableError(
            f"The agent reached its limit on {reason.removeprefix('limit_')}. Increase it with "
            "strands(limits=...)."
        )
    if is_denied or reason == "cancelled":
        raise NonRetryableError(f"A hook or tool cancelled the agent's request: {text}")
    return text if result.structured_output is None else result.structured_output


def _view(result: Any) -> Any:
    if isinstance(result, str):
        return result
    values = [block.get("text", block.get("json", block)) for block in result["content"]]
    return values[0] if len(values) == 1 else values


def _voter_model(model: Any, voter: str | None) -> Any:
    """Return the model, or a copy that calls the voter."""
    if voter is None:
        return model
    own = model.get_config().get("model_id", "")
    if name := new_name(model, own, voter, "Build it from ctx.voter in make_agent."):
        model = copy.copy(model)
        model.config = {**model.config, "model_id": name}
    return model


def _content(prompt: Any) -> Any:
    """Convert a list of strings and files to content blocks, and pass other prompts through."""
    if not isinstance(prompt, list) or not all(isinstance(part, str | File) for part in prompt):
        return prompt
    return [{"text": part} if isinstance(part, str) else _file_block(part) for part in prompt]


def _file_block(file: File) -> dict[str, Any]:
    block = {"format": EXTENSIONS[file.media_type], "source": {"bytes": file.read()}}
    return {file.media_type.partition("/")[0]: block}
