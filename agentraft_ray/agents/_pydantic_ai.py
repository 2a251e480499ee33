"""The adapter that runs a PydanticAI agent as a step."""

import asyncio
import contextlib
import copy
import functools
import json
import sys
import types
import typing
from collections.abc import AsyncIterable, Awaitable, Callable, Collection, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NoReturn

from pydantic import ValidationError
from pydantic_ai import RunContext, exceptions
from pydantic_ai.agent import AbstractAgent, EventStreamHandler
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering, ModelFallback
from pydantic_ai.messages import (
    BinaryContent,
    ModelMessage,
    ModelMessagesTypeAdapter,
    ToolCallPart,
    ToolReturn,
)
from pydantic_ai.models import Model
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.output import (
    NativeOutput,
    OutputSpec,
    PendingModelResponse,
    PromptedOutput,
    TextOutput,
    ToolOutput,
)
from pydantic_ai.settings import ModelSettings
from pydantic_ai.tools import DeferredToolRequests, DeferredToolResults
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset, ToolsetTool, WrapperToolset
from pydantic_ai.usage import UsageLimits
from pydantic_core import to_jsonable_python

from agentraft_ray._files.file import File
from agentraft_ray._patches.mcp_requests import (
    is_session_usable,
    may_keep_state,
    unsent_failure,
)
from agentraft_ray._prompts.inputs import Prompt, prompt_parts
from agentraft_ray._providers.registry import split_model
from agentraft_ray._util.blocking import maybe_await
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.annotations import is_routine, return_type
from agentraft_ray._values.readable import as_json
from agentraft_ray.agents._adapter import model_settings_of, step_function
from agentraft_ray.agents._agent_run import (
    AgentRun,
    AgentToolCall,
    ToolFailed,
    ToolPaused,
    ToolRefused,
    running_agent,
)
from agentraft_ray.agents._mcp import McpTool
from agentraft_ray.agents._options import AgentOptions, OnOutage
from agentraft_ray.agents._recorded.calls import suspend_for
from agentraft_ray.agents._results import plain_or
from agentraft_ray.agents._voters import can_call
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.guard import Guard
from agentraft_ray.pipeline import StepContext, StepFunction

_Messages = Sequence[ModelMessage]
_History = _Messages | Callable[[StepContext], _Messages | Awaitable[_Messages]]

_model_arguments: ContextVar[Any] = ContextVar("agentraft_tool_arguments")
_CHANGES_OF_THE_RUN = ("enqueue", "load_capability", "submit_output")  # Methods of `RunContext`.


def pydantic_ai[DepsT](
    agent: AbstractAgent[DepsT, Any],
    prompt: Prompt = prompt_parts,
    *,
    deps: DepsT | Callable[[StepContext], DepsT] | Callable[[], DepsT] | None = None,
    stateful: Collection[str] | None = None,
    effects: Collection[str] = (),
    repeatable: Collection[str] = (),
    atomic: Collection[str] | None = None,
    guard: Guard | None = None,
    read_only: Collection[str] = (),
    sub_agents: Sequence[AbstractAgent[Any, Any]] = (),
    returns: Any = None,
    message_history: _History | None = None,
    output_type: OutputSpec[Any] | None = None,
    instructions: str
    | Callable[..., str | Awaitable[str]]
    | Sequence[str | Callable[..., str | Awaitable[str]]]
    | None = None,
    model: Model | str | None = None,
    model_settings: ModelSettings | Callable[..., ModelSettings] | None = None,
    usage_limits: UsageLimits | None = None,
    retries: int | None = None,
    metadata: dict[str, Any] | None = None,
    toolsets: Sequence[AbstractToolset[DepsT]] = (),
    capabilities: Sequence[AbstractCapability[DepsT]] = (),
    event_stream_handler: EventStreamHandler[DepsT] | None = None,
) -> StepFunction:
    """Return a step function that runs a PydanticAI agent.

    Model calls and tool calls are replayed after an interruption. A human is asked for approvals
    and for the results of external tools. An exceeded usage limit fails the step without a retry.

    These rules are specific to PydanticAI:

    - The agent's own `HandleDeferredToolCalls` decides first. A human decides the remaining
      approvals, and supplies the results of external tools.
    - A tool that calls `ctx.enqueue`, `ctx.load_capability` or `ctx.submit_output` fails the step
      unless it is stateful.
    - `ctx.usage` and `usage_limits` omit the sub-agents of replayed tools. The run's cost includes
      them.
    - Without `sub_agents`, a sub-agent's effect that is declared only by name fails the step.
    - In a vote, the voter may belong to another provider than the agent's model.

    With Anthropic's structured output, PydanticAI and LangChain turn a `dict[str, int]` field into
    a schema that allows only an empty object. AgentRaft does not detect this.

    Args:
        agent: The agent. It is not modified.
        prompt: A function that builds the user prompt. The default has the task's goal, inputs and
            earlier outputs, with bytes as files.
        deps: The dependencies, or a function that creates them from the step context or no
            argument. If tools change them, it must be a function.
        stateful: The names of the tools that change `deps` or the agent's run. They run again in
            each replay, so they cannot be effects or need approval. It is required with `deps`,
            and may be empty.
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
        sub_agents: The agents that tools run. Their tool calls are then recorded, and a human is
            asked for their approvals.
        returns: The type of the step's output. The default is derived from the agent's output type.
        message_history: The earlier conversation, or a sync or async function that loads it. Its
            result is recorded.
        output_type: Passed to ``agent.run``, like all the following arguments.
        instructions: Additional instructions.
        model: The model, if not the agent's own.
        model_settings: Additional model settings.
        usage_limits: The limits for one attempt, including its replayed model calls.
        retries: How often the model may correct a tool call or an output.
        metadata: The metadata of the run.
        toolsets: Additional toolsets.
        capabilities: Additional capabilities.
        event_stream_handler: A handler that receives events while they arrive. Streamed text is
            unverified, and a retry or a replay streams it again. Its errors are only logged.

    Raises:
        InvalidConfig: `agent` is not an agent, a tool name is unknown, `deps` is given without
            `stateful`, or the output may be a `PendingModelResponse`.
    """
    if not isinstance(agent, AbstractAgent):
        raise InvalidConfig(f"agent must be a PydanticAI Agent, got {type(agent).__name__}.")
    outputs = list(_possible_outputs(agent.output_type if output_type is None else output_type))
    if PendingModelResponse in outputs:
        raise InvalidConfig(
            "output_type must not include PendingModelResponse, because a step commits only "
            "finished outputs. Remove it."
        )
    agents = [agent, *sub_agents]
    all_toolsets = [*toolsets, *(toolset for member in agents for toolset in member.toolsets)]
    leaves: list[AbstractCapability[Any]] = []
    for capability in (*capabilities, *(member.root_capability for member in agents)):
        capability.apply(leaves.append)
    has_fallback = isinstance(model or agent.model, FallbackModel) or any(
        isinstance(leaf, ModelFallback) for leaf in leaves
    )
    on_outage: OnOutage = "raise" if has_fallback else "wait"
    options = AgentOptions(effects, repeatable, stateful, guard, read_only, on_outage, atomic)
    tools = _function_tools(all_toolsets)
    options.check_tools(
        tools,
        is_complete=all(isinstance(toolset, FunctionToolset) for toolset in all_toolsets)
        and not any(map(_may_add_tools, leaves)),
        advice="For a tool of an agent that another tool runs, list that agent in sub_agents=.",
    )
    make_deps = options.state_factory(deps, "deps")
    handler = event_stream_handler or agent.event_stream_handler
    expected = _function_tools([leaf for one in all_toolsets for leaf in _list_leaves(one)]).keys()
    later = [one for member in sub_agents for one in member.toolsets if _list_mcp_toolsets(one)]

    async def run_agent(run: AgentRun) -> Any:
        ctx = run.ctx
        run.expected_tools = expected
        history = await _load_history(message_history, run.ctx)
        with _final_errors(run), contextlib.ExitStack() as overrides:
            for other in sub_agents:
                # The tool that runs such an agent handles its deferred calls.
                asks = DeferredToolRequests not in _possible_outputs(other.output_type)
                hooks = [other.root_capability, _Hooks(run, later, asks_human=asks)]
                overrides.enter_context(other.override(capabilities=hooks))
            result = await agent.run(
                _user_prompt(await run.prepare_prompt(await maybe_await(prompt(ctx)))),
                deps=make_deps(ctx),
                message_history=history,
                conversation_id=None if history else _conversation_id(ctx),
                output_type=output_type,
                instructions=instructions,
                model=_voter(model or agent.model, ctx.voter) if ctx.voter else model,
                model_settings=model_settings,
                usage_limits=usage_limits,
                retries=retries,
                metadata=copy.copy(metadata),
                toolsets=toolsets or None,
                capabilities=[
                    *capabilities,
                    *([] if agent in sub_agents else [_Hooks(run, later)]),
                ],
                event_stream_handler=handler and functools.partial(_show, run, handler),
                infer_name=False,
            )
        return result.output

    def settings() -> dict[str, object]:
        return {
            "agents": [
                (_instructions_of(one), *_model_of(one.model, getattr(one, "model_settings", None)))
                for one in agents
            ],
            "run": (prompt, instructions, *_model_of(model, model_settings)),
            "tools": sorted([*tools, *(toolset.label for toolset in agent.toolsets)]),
        }

    finished = tuple(kind for kind in outputs if kind is not DeferredToolRequests)
    declared = Any if not finished or Any in finished else typing.Union[finished]  # noqa: UP007 - the members are known only at run time
    return step_function(
        running_agent(run_agent, options, pauses=[exceptions.ApprovalRequired]),
        f"the PydanticAI agent {agent.name or ''!r}",
        declared if returns is None else returns,
        options.other_tools(tools),
        settings,
    )


class _Retry(ToolFailed):
    """A tool has raised `ModelRetry`."""


@dataclass
class _Deferred:
    """The result of a tool that has raised `CallDeferred`. It may have started a job."""

    metadata: Any
    kind: str


def _get_name(ctx: RunContext[Any]) -> str:
    return (ctx.agent and ctx.agent.name) or ""


@dataclass
class _Hooks(AbstractCapability[Any]):  # type: ignore[misc]
    """The capability that passes an agent's tool calls and approvals to `run`."""

    run: AgentRun
    later_toolsets: Sequence[AbstractToolset[Any]]
    asks_human: bool = True

    def get_ordering(self) -> CapabilityOrdering:
        """Run last, so that the agent's own handlers decide on deferred calls first."""
        return CapabilityOrdering(position="innermost")

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        """Wrap the agent's tools."""
        if _contains_lost_session(toolset):
            toolset = toolset.visit_and_replace(_replace_lost_session)
        return _RecordedTools(toolset, self.run, self.later_toolsets)

    async def wrap_model_request(
        self, ctx: RunContext[Any], *, request_context: Any, handler: Any
    ) -> Any:
        """Note which agent calls its model."""
        self.run.note_turn(_get_name(ctx))
        return await handler(request_context)

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: ToolCallPart, args: Any, handler: Any, **_: Any
    ) -> Any:
        """Pass the model's own arguments on to the wrapped tools."""
        with assigned(_model_arguments, call.args_as_dict()):
            return await handler(args)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Ask a human for the approvals, and for the results of external tools."""
        if not self.asks_human:
            return None
        approvals = [
            self.run.approve(call.tool_name, call.args_as_dict()) for call in requests.approvals
        ]
        questions = [
            self.run.ctx.ask(
                f"What does {call.tool_name} return for {as_json(call.args_as_dict())}?"
            )
            for call in requests.calls
        ]
        answers = iter(await asyncio.gather(*approvals, *questions))
        return requests.build_results(
            approvals={call.tool_call_id: next(answers) for call in requests.approvals},
            calls={call.tool_call_id: str(next(answers)) for call in requests.calls},
        )


@dataclass
class _RecordedTools(WrapperToolset[Any]):  # type: ignore[misc]
    """The tools of an agent, inside all hooks that may change their arguments.

    `later_toolsets` has the MCP toolsets of the sub-agents.
    """

    run: AgentRun
    later_toolsets: Sequence[AbstractToolset[Any]]

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        """Return the tools of the next model request."""
        if _contains_lost_session(self.wrapped):
            # An exception would be replaced by the error that the session raises as it closes.
            await suspend_for(self.run.journal, unsent_failure())
        tools: dict[str, ToolsetTool[Any]] = await super().get_tools(ctx)
        self.run.note_tools(tools)
        await self.run.check_declared(
            {name: _describe_mcp(tool) for name, tool in tools.items()},
            approved=[name for name, tool in tools.items() if tool.tool_def.kind == "unapproved"],
        )
        return tools

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        """Return the recorded result of a tool call, or run the tool."""
        self.run.note_turn(_get_name(ctx))
        if self.run.has_unmatched_effects:
            await self._note_later_tools(ctx)
        call = AgentToolCall(
            name,
            _as_json_data(_model_arguments.get(tool_args)),
            tool.tool_def.parameters_json_schema,
            _function_tools(_list_leaves(self.wrapped)).get(name),
            _view,
            tool_args,
            ctx.tool_call_approved,
            mcp=_describe_mcp(tool),
        )
        if name not in (self.run.options.stateful or ()):
            ctx = copy.copy(ctx)
            for method in _CHANGES_OF_THE_RUN:
                setattr(ctx, method, functools.partial(self._reject_change, name, method))

        work = functools.partial(self._work, call, tool_args, ctx, tool)
        try:
            result = await self.run.run_tool(call, work)
        except _Retry as error:
            raise exceptions.ModelRetry(str(error)) from None
        except ToolFailed as error:
            raise exceptions.ToolFailed(str(error)) from None
        except ToolPaused as error:
            raise exceptions.ApprovalRequired(json.loads(str(error))) from None
        if isinstance(result, _Deferred):
            raise exceptions.CallDeferred(result.metadata, kind=result.kind)
        return result

    async def _work(
        self,
        call: AgentToolCall,
        tool_args: dict[str, Any],
        ctx: RunContext[Any],
        tool: ToolsetTool[Any],
    ) -> Any:
        """Run a tool, and convert the framework's exceptions to the adapter's."""
        if _contains_lost_session(self.wrapped):
            raise unsent_failure()
        try:
            return await self.wrapped.call_tool(call.name, tool_args, ctx, tool)
        except (exceptions.ModelRetry, exceptions.ToolFailed, ValidationError) as error:
            if _contains_lost_session(self.wrapped) and call.tool is None:
                raise ToolFailed(
                    str(error)
                ) from unsent_failure()  # Another call has ended the session.
            # Even `from None` must not hide an outage, such as the framework's own timeout.
            error.__cause__ = error.__cause__ or error.__context__
            kind = ToolRefused if isinstance(error, exceptions.ToolFailed) else _Retry
            raise kind(getattr(error, "message", str(error))) from error
        except exceptions.ApprovalRequired as error:
            raise ToolPaused(json.dumps(_as_json_data(error.metadata))) from None
        except exceptions.CallDeferred as error:
            return _Deferred(_as_json_data(error.metadata), error.kind)

    async def _note_later_tools(self, ctx: RunContext[Any]) -> None:
        """List the MCP tools of the sub-agents, to which the name of an effect may refer."""
        for toolset in self.later_toolsets:
            with contextlib.suppress(AttributeError, TypeError):  # A filter may need other deps.
                async with toolset:
                    self.run.note_names(await toolset.get_tools(ctx))

    def _reject_change(self, tool: str, method: str, /, *_: object, **__: object) -> NoReturn:
        self.run.reject(f"stateful must list the tool {tool!r}, because it calls ctx.{method}().")


def _list_leaves(toolset: AbstractToolset[Any]) -> list[AbstractToolset[Any]]:
    leaves: list[AbstractToolset[Any]] = []
    toolset.apply(leaves.append)
    return leaves


def _is_mcp_toolset(toolset: object) -> bool:
    module = sys.modules.get("pydantic_ai.mcp")  # It needs an extra.
    return module is not None and isinstance(toolset, module.MCPToolset)


def _list_mcp_toolsets(toolset: AbstractToolset[Any]) -> list[Any]:
    return list(filter(_is_mcp_toolset, _list_leaves(toolset)))


def _describe_mcp(tool: ToolsetTool[Any]) -> McpTool | None:
    """Return the description of a tool of an MCP server, or None for another tool."""
    # Only the validator survives all wrappers, and tells these tools from a wrapper's own.
    module = sys.modules.get("pydantic_ai.mcp")
    if module is None or tool.args_validator is not module.TOOL_SCHEMA_VALIDATOR:
        return None
    while hasattr(tool, "source_tool"):
        tool = tool.source_tool
    annotations = (tool.tool_def.metadata or {}).get("annotations")
    for toolset in _list_mcp_toolsets(tool.toolset):
        if not toolset.client.is_connected():  # It connects when it is first used.
            return McpTool(annotations, toolset)
        session = toolset.client.session
        return McpTool(annotations, session if may_keep_state(session) else None)
    return McpTool(annotations)


def _contains_lost_session(toolset: AbstractToolset[Any]) -> bool:
    return any(map(_has_lost_session, _list_leaves(toolset)))


def _has_lost_session(toolset: Any) -> bool:
    """Return True for an MCP toolset whose session has ended while a run or the user holds it."""
    if not _is_mcp_toolset(toolset):
        return False
    if not toolset.is_running or getattr(toolset, "_exit_stack", None) is None:
        return False  # It connects when it is first used.
    return not (toolset.client.is_connected() and is_session_usable(toolset.client.session))


def _replace_lost_session(toolset: Any) -> Any:
    """Return an unconnected copy of a toolset that has lost its session, and others unchanged."""
    if not _has_lost_session(toolset):
        return toolset
    own = copy.copy(toolset)
    own.client = toolset.client.new()
    vars(own).pop("_enter_lock", None)
    vars(own).update(_running_count=0, _exit_stack=None)
    return own


class _Events:
    """The events of a stream. `error` is the stream's own exception, which passes its handler."""

    def __init__(self, events: AsyncIterable[Any]) -> None:
        self.error: Exception | None = None
        self._events = aiter(events)

    def __aiter__(self) -> _Events:
        return self

    async def __anext__(self) -> Any:
        try:
            return await anext(self._events)
        except StopAsyncIteration:
            raise
        except Exception as error:
            self.error = error
            raise


async def _show(
    run: AgentRun,
    handler: EventStreamHandler[Any],
    ctx: RunContext[Any],
    stream: AsyncIterable[Any],
) -> None:
    """Pass a stream to its handler. The framework reads the events that the handler leaves."""
    events = _Events(stream)
    with run.display.showing():
        try:
            await handler(ctx, events)
        except Exception:
            if events.error is None:
                raise
    if events.error is not None:
        raise events.error


@contextlib.contextmanager
def _final_errors(run: AgentRun) -> Iterator[None]:
    """Keep a retry from replaying the agent into the same error."""
    try:
        yield
    except exceptions.UnexpectedModelBehavior as error:
        if error.message.startswith("Exceeded maximum output retries"):
            run.discard_answer()
        raise
    except exceptions.RunTimedOut:
        raise
    except (exceptions.UsageLimitExceeded, exceptions.RunCancelled) as error:
        raise NonRetryableError(f"{type(error).__name__}: {error}") from error


def _as_json_data(value: Any) -> Any:
    return to_jsonable_python(value, bytes_mode="base64", fallback=str)


def _view(result: Any) -> Any:
    if isinstance(result, ToolReturn):
        value = result.return_value
        return _as_json_data(value if result.content is None else [value, result.content])
    return plain_or(result, _as_json_data)


def _conversation_id(ctx: StepContext) -> str:
    """Return an id that a replay of the attempt finds again, unlike the framework's random one."""
    attempt = (ctx.run_id, ctx.step_name, ctx.lineage, ctx.attempt)
    return digest_of_parts(ascii(attempt).encode()).hex()[:32]


def _user_prompt(prompt: Any) -> Any:
    if not isinstance(prompt, list | tuple):
        return prompt
    parts = [
        BinaryContent(part.read(), media_type=part.media_type) if isinstance(part, File) else part
        for part in prompt
    ]
    return parts[0] if len(parts) == 1 and isinstance(parts[0], str) else parts


async def _load_history(source: _History | None, ctx: StepContext) -> _Messages | None:
    """Return a copy of the history that this run may change."""
    if not callable(source):
        return copy.deepcopy(source)

    async def load() -> Any:
        return ModelMessagesTypeAdapter.dump_python(
            list(await maybe_await(source(ctx))), mode="json"
        )

    history: _Messages = ModelMessagesTypeAdapter.validate_python(
        await ctx.call(load, name="message history")
    )
    return history


def _voter(own: Any, voter: str) -> Model | str:
    """Return the voter on the client of the agent's model, or else its name."""
    if not can_call(own, voter):
        return voter
    model: Model = type(own)(split_model(voter)[1], provider=own.provider, settings=own.settings)
    return model


def _model_of(model: Model | str | None, settings: object) -> tuple[object, ...]:
    """Return the name of a model, its own settings and the given ones."""
    own = getattr(model, "settings", None)
    return getattr(model, "model_name", model), model_settings_of(own), model_settings_of(settings)


def _instructions_of(agent: Any) -> list[object]:
    """Return an agent's instructions for the step's version. No public attribute has them."""
    while hasattr(agent, "wrapped"):
        agent = agent.wrapped
    given = (*getattr(agent, "_instructions", ()), *getattr(agent, "_system_prompts", ()))
    return [getattr(item, "instruction", item) for item in given]


def _function_tools(toolsets: Sequence[AbstractToolset[Any]]) -> dict[str, object]:
    return {
        name: tool
        for toolset in toolsets
        if isinstance(toolset, FunctionToolset)
        for name, tool in toolset.tools.items()
    }


def _may_add_tools(capability: AbstractCapability[Any]) -> bool:
    kind = type(capability)
    hooks = ("for_run", "get_toolset", "get_wrapper_toolset")
    return kind.__name__ != "ToolSearch" and any(  # Every agent has a `ToolSearch`.
        getattr(kind, hook) is not getattr(AbstractCapability, hook) for hook in hooks
    )


def _possible_outputs(spec: Any) -> Iterator[Any]:
    """Yield the types in an `output_type`, with the return type of each output function."""
    if isinstance(spec, list | tuple):
        for member in spec:
            yield from _possible_outputs(member)
    elif typing.get_origin(spec) in (typing.Union, types.UnionType):
        yield from _possible_outputs(typing.get_args(spec))
    elif isinstance(spec, NativeOutput | PromptedOutput):
        yield from _possible_outputs(spec.outputs)
    elif isinstance(spec, ToolOutput):
        yield from _possible_outputs(spec.output)
    elif isinstance(spec, TextOutput):
        yield from _possible_outputs(spec.output_function)
    elif isinstance(spec, functools.partial):
        yield from _possible_outputs(spec.func)
    elif is_routine(spec):
        yield from _possible_outputs(return_type(spec)[0])
    elif spec is not PendingModelResponse and (
        isinstance(spec, type) and spec.__module__ == "pydantic_ai.output"
    ):
        yield Any  # `StructuredDict` and `Choices` describe a schema and have no instances.
    else:
        yield spec
