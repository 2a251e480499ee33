"""The adapter that runs an agent of the OpenAI Agents SDK as a step.

The SDK has no hook that reaches the tools of `as_tool` agents and MCP servers. So the first call of
`openai_agents` wraps `Agent.get_all_tools`, which changes nothing outside a step of this adapter.
"""

import asyncio
import base64
import contextlib
import copy
import functools
import operator
from collections.abc import Callable, Collection, Iterator
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, NoReturn

import agents
from agents import (
    Agent,
    AgentOutputSchema,
    AgentOutputSchemaBase,
    FunctionTool,
    RunConfig,
    RunErrorHandlers,
    RunHooks,
    Runner,
    StreamEvent,
)
from agents.mcp import MCPServerSse, MCPServerStdio, MCPServerStreamableHttp
from agents.run import DEFAULT_MAX_TURNS
from agents.tool import (
    invoke_function_tool,
    maybe_invoke_function_tool_failure_error_function,
    set_function_tool_failure_error_function,
)
from agents.tool_context import ToolContext
from pydantic_core import to_jsonable_python

from agentraft_ray._core.worker.journal.interception import InjectedError
from agentraft_ray._core.worker.journal.scopes import Scope, current_scope
from agentraft_ray._files.file import File
from agentraft_ray._files.media_types import EXTENSIONS
from agentraft_ray._patches.mcp_requests import is_session_usable, may_keep_state
from agentraft_ray._prompts.inputs import Prompt, prompt_parts
from agentraft_ray._util.blocking import maybe_await
from agentraft_ray._util.running_step import assigned
from agentraft_ray.agents._adapter import model_settings_of, step_function
from agentraft_ray.agents._agent_run import (
    AgentRun,
    AgentToolCall,
    ToolFailed,
    ToolPaused,
    running_agent,
)
from agentraft_ray.agents._arguments import by_name
from agentraft_ray.agents._mcp import McpTool
from agentraft_ray.agents._options import AgentOptions, OnOutage
from agentraft_ray.agents._patches import openai_agents as patches
from agentraft_ray.agents._recorded.recorder import agent_of_step
from agentraft_ray.agents._results import plain_or
from agentraft_ray.agents._voters import new_name
from agentraft_ray.errors import EffectNotPerformed, InvalidConfig, NonRetryableError
from agentraft_ray.guard import Guard
from agentraft_ray.guard._tools import is_local
from agentraft_ray.pipeline import StepContext, StepFunction

_HOSTED_TOOLS = (
    agents.CodeInterpreterTool,
    agents.FileSearchTool,
    agents.ImageGenerationTool,
    agents.ProgrammaticToolCallingTool,
    agents.ToolSearchTool,
    agents.WebSearchTool,
)
_mcp_results: ContextVar[list[Any]] = ContextVar("agentraft_mcp_results")


def openai_agents(
    agent: Agent[Any],
    prompt: Prompt = prompt_parts,
    *,
    context: Any = None,
    stateful: Collection[str] | None = None,
    effects: Collection[str] = (),
    repeatable: Collection[str] = (),
    atomic: Collection[str] | None = None,
    guard: Guard | None = None,
    read_only: Collection[str] = (),
    on_outage: OnOutage = "wait",
    returns: Any = None,
    max_turns: int | None = DEFAULT_MAX_TURNS,
    hooks: RunHooks[Any] | None = None,
    run_config: RunConfig | None = None,
    error_handlers: RunErrorHandlers[Any] | None = None,
    previous_response_id: str | Callable[[StepContext], str | None] | None = None,
    auto_previous_response_id: bool = False,
    on_stream: Callable[[StreamEvent], object] | None = None,
    session: None = None,
    conversation_id: None = None,
) -> StepFunction:
    """Return a step function that runs an OpenAI Agents SDK agent and returns its final output.

    Model calls, function tools and MCP tools are replayed after an interruption, also those of
    handoff targets and sub-agents. A tool call that needs approval waits for a human. A tripped
    input guardrail and an exceeded `max_turns` fail the step without a retry. Each execution
    connects the MCP servers that are not connected, and closes them when it ends.

    `ctx.usage` omits the sub-agents of replayed tools, and tracing reports replayed calls again. An
    MCP server's `max_retry_attempts` never repeats an effect that may have happened.

    Args:
        agent: The starting agent. It is not modified.
        prompt: Builds the input from the step's context: a string, a list of strings and `File`
            objects, or a list of input items.
        context: The SDK's context object, or a function that creates it from the step context or no
            argument. If tools or hooks change it, it must be a function.
        stateful: The names of the tools that change `context`. They run again in each replay, so
            they cannot be effects or need approval. It is required with `context`, and may be
            empty.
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
        on_outage: Whether a model call waits for an unavailable provider, or raises so that the
            agent's own fallback can run.
        returns: The type of the output. The default is the union of the output types of the agent
            and its handoff targets.
        max_turns: The maximum number of model calls of the top-level run, or None for no limit.
        hooks: The SDK's run hooks. They run again in a replay.
        run_config: The SDK's run configuration. Without one, tracing is disabled.
        error_handlers: The SDK's error handlers.
        previous_response_id: The response to continue from, or a function that takes the step's
            context and returns it.
        auto_previous_response_id: Whether each request refers to the previous response instead of
            repeating the conversation.
        on_stream: If set, the agent runs in streaming mode, and this sync or async function
            receives each event while it arrives. Streamed text is unverified, and a retry or a
            replay streams it again. An error of the function is only logged.
        session: Not supported.
        conversation_id: Not supported.

    Raises:
        InvalidConfig: A tool name is unknown, `context` is given without `stateful`, or the agent
            uses a session, a sandbox, a tool with a local executor, or a hosted MCP tool that
            needs approval.
    """
    if not isinstance(agent, Agent):
        raise InvalidConfig(f"agent must be an agents.Agent, got {type(agent).__name__}.")
    config = RunConfig(**run_config) if isinstance(run_config, dict) else run_config
    config = config or RunConfig(tracing_disabled=True)
    if session is not None or conversation_id is not None or config.sandbox is not None:
        raise InvalidConfig(
            "session, conversation_id and RunConfig.sandbox must be None, because they would store "
            "replayed and rejected turns. Load the history in an earlier step, return it from "
            "prompt= together with the new message, and save the answer in a later step."
        )
    options = AgentOptions(effects, repeatable, stateful, guard, read_only, on_outage, atomic)
    reachable = _reachable(agent, through_tools=True)
    tools = _function_tools([tool for member in reachable for tool in member.tools])
    options.check_tools(
        tools,
        is_complete=not any(member.mcp_servers for member in reachable),
        advice="In an agent that a tool starts with Runner, use @guard.effect.",
    )
    make_context = options.state_factory(context, "context")
    patches.install(_list_recorded_tools)

    async def run_agent(run: _Run) -> Any:
        ctx = run.ctx
        run.note_names(tools)
        run.unlisted_agents = [member for member in reachable if member.mcp_servers]
        # A fixed group id keeps the prompt cache key the same in a replay.
        own_config = replace(
            config,
            group_id=config.group_id or ctx.run_id,
            input_guardrails=run.isolate_guardrails(config.input_guardrails or ()),
            model=_voter(config.model or agent.model, ctx.voter) if ctx.voter else config.model,
        )
        start = agent
        if agent.input_guardrails:
            start = agent.clone(input_guardrails=run.isolate_guardrails(agent.input_guardrails))
        run_once = functools.partial(
            _run_once,
            run,
            on_stream,
            start,
            run_config=own_config,
            max_turns=max_turns,
            hooks=hooks,
            error_handlers=error_handlers,
            auto_previous_response_id=auto_previous_response_id,
            previous_response_id=previous_response_id(ctx)
            if callable(previous_response_id)
            else previous_response_id,
        )
        with _final_errors(run):
            async with contextlib.aclosing(run.servers):
                items = _input(await run.prepare_prompt(await maybe_await(prompt(ctx))))
                result = await run_once(items, context=make_context(ctx))
                while result.interruptions:
                    result = await run_once(await run.decide_approvals(result))
        return result.final_output

    def settings() -> dict[str, object]:
        return {
            "agents": [(one.instructions, one.prompt, *_model_of(one)) for one in reachable],
            "run": (prompt, max_turns, *_model_of(config)),
            "tools": sorted(
                tool.name for one in reachable for tool in (*one.tools, *one.mcp_servers)
            ),
        }

    return step_function(
        running_agent(run_agent, options, kind=_Run),
        f"the agent {agent.name!r}",
        _output_type(agent) if returns is None else returns,
        options.other_tools(tools),
        settings,
    )


class _Run(AgentRun):
    """An execution of an agent.

    Attributes:
        approved: The tool name and id of each approved call.
        unlisted_agents: The reachable agents whose MCP tools may be unknown so far.
    """

    def __init__(self, ctx: StepContext, options: AgentOptions) -> None:
        super().__init__(ctx, options)
        self.approved: set[tuple[str, str]] = set()
        self.servers = _Servers()
        self.unlisted_agents: list[Agent[Any]] = []

    async def with_connected_servers(self, agent: Agent[Any]) -> Agent[Any]:
        """Return an agent, or a copy whose MCP servers are connected and watched."""
        if not agent.mcp_servers:
            return agent
        servers = [await self.servers.connect(server) for server in agent.mcp_servers]
        agent = copy.copy(agent)
        agent.mcp_servers = list(map(_WatchedServer, servers))
        return agent

    async def _note_later_tools(self, context: ToolContext[Any]) -> None:
        """List the MCP tools of other agents, to which the name of an effect may refer."""
        for agent in self.unlisted_agents:
            if self.has_unmatched_effects:
                connected = await self.with_connected_servers(agent)
                self.note_names(_function_tools(await connected.get_mcp_tools(context)))
        self.unlisted_agents = []

    async def decide_approvals(self, result: Any) -> Any:
        """Ask a human about a result's interruptions, and return the state that resumes it."""
        calls = result.interruptions
        state = result.to_state()
        asked = (self.approve(call.qualified_name, call.arguments) for call in calls)
        for call, is_approved in zip(calls, await asyncio.gather(*asked), strict=True):
            (state.approve if is_approved else state.reject)(call)
            if is_approved:
                self.approved.add((call.qualified_name, call.call_id))
        return state

    def isolate_guardrails(self, guardrails: Collection[Any]) -> list[Any]:
        """Return copies of input guardrails whose model calls are not the agent's own."""

        def copy_of(guardrail: Any) -> Any:
            async def check(*arguments: Any) -> Any:
                scope = self.auxiliary_scope(b"guardrail", guardrail.get_name().encode())
                with assigned(current_scope, scope):
                    return await maybe_await(guardrail.guardrail_function(*arguments))

            return replace(guardrail, guardrail_function=check, name=guardrail.get_name())

        return list(map(copy_of, guardrails))

    def recorded_tool(self, tool: FunctionTool) -> FunctionTool:
        """Return a copy of a tool whose calls are recorded."""

        async def report(context: ToolContext[Any], error: Exception) -> None:
            text = await maybe_invoke_function_tool_failure_error_function(
                function_tool=tool, context=context, error=error
            )
            # An agent inside the tool may raise this class too, after the tool has acted.
            is_invalid = isinstance(error, agents.ModelBehaviorError) and str(error).startswith(
                f"Invalid JSON input for tool {tool.name}"
            )
            if is_invalid:
                error.__cause__ = EffectNotPerformed()
            if text is not None:  # The SDK would return the text as if it were a result.
                raise ToolFailed(text) from error

        async def report_timeout(context: ToolContext[Any], error: Exception) -> NoReturn:
            error.__cause__ = TimeoutError()  # The SDK's own class is not one.
            describe = tool.timeout_error_function or (lambda *_: error)
            raise ToolFailed(str(await maybe_await(describe(context, error)))) from error

        raising = set_function_tool_failure_error_function(copy.copy(tool), report)
        raising.timeout_error_function = report_timeout
        name = tool.qualified_name
        is_agent = _agent_of(tool) is not None

        async def work(context: ToolContext[Any], arguments: str) -> Any:
            mcp_results: list[Any] = []
            with assigned(_mcp_results, mcp_results), self.servers.in_use(self.journal.scope):
                result = await invoke_function_tool(
                    function_tool=raising, context=context, arguments=arguments
                )
            if is_agent and result is None:  # The sub-agent waits for an approval.
                raise ToolPaused
            if self.journal.scope.is_effect and any(found.is_error for found in mcp_results):
                raise ToolFailed(str(result.get("text") if isinstance(result, dict) else result))
            return result

        async def invoke(context: ToolContext[Any], arguments: str) -> Any:
            await self._note_later_tools(context)
            call = AgentToolCall(
                name,
                dict(by_name(arguments)),
                tool.params_json_schema,
                tool,
                _view,
                is_approved=(name, context.tool_call_id) in self.approved,
                is_agent=is_agent,
                mcp=_describe_mcp(tool),
            )
            try:
                return await self.run_tool(call, lambda: work(context, arguments))
            except ToolPaused:
                return None
            except (ToolFailed, InjectedError) as error:
                # After its default handler, the SDK does not apply the tool's output schema.
                await maybe_invoke_function_tool_failure_error_function(
                    function_tool=set_function_tool_failure_error_function(copy.copy(tool)),
                    context=context,
                    error=error,
                )
                return str(error)

        async def needs_approval(context: Any, arguments: dict[str, Any], call_id: str) -> bool:
            # Like the SDK, do not trust a decision on arguments that validation will change.
            received = AgentToolCall(
                name, arguments, tool.params_json_schema, tool, _view
            ).received_arguments()
            is_changed = is_local(tool) and received != arguments
            return is_changed or await maybe_await(tool.needs_approval(context, arguments, call_id))

        recorded = copy.copy(tool)
        recorded.needs_approval = (
            needs_approval if callable(tool.needs_approval) else tool.needs_approval
        )
        # The timeout applies inside the recorded call, where it also ends an effect.
        recorded.on_invoke_tool = invoke
        recorded.timeout_seconds = None
        return recorded


class _Servers:
    """The connections of one execution to the MCP servers that the user has not connected."""

    def __init__(self) -> None:
        self._copies: dict[int, tuple[Any, Any]] = {}  # The server and its copy, by its `id`.
        self._connecting = asyncio.Lock()
        self._effects: set[asyncio.Future[None]] = set()

    async def connect(self, server: Any) -> Any:
        """Return a server if it is connected, or else a connected copy that no other run shares."""
        async with self._connecting:
            if id(server) not in self._copies:
                if not _needs_connection(server):
                    return server
                own = _copy_server(server)
                await own.connect()
                self._copies[id(server)] = server, own
            return self._copies[id(server)][1]

    @contextlib.contextmanager
    def in_use(self, scope: Scope) -> Iterator[None]:
        """Keep the connections open for an effect, which may outlive its attempt."""
        done = asyncio.get_running_loop().create_future()
        if scope.is_effect:
            self._effects.add(done)
        try:
            yield
        finally:
            self._effects.discard(done)
            done.set_result(None)

    async def aclose(self) -> None:
        """Close the connections once the effects in flight have ended."""
        if self._copies:
            await asyncio.shield(self._close())

    async def _close(self) -> None:
        if self._effects:
            await asyncio.wait(self._effects)
        closing = (own.cleanup() for _, own in self._copies.values())
        # A broken connection raises its error again, although the step has already handled it.
        await asyncio.gather(*closing, return_exceptions=True)


def _needs_connection(server: Any) -> bool:
    if not isinstance(server, MCPServerStdio | MCPServerSse | MCPServerStreamableHttp):
        return False  # Only its author knows how to copy it.
    return server.session is None or not is_session_usable(server.session)


def _copy_server(server: Any) -> Any:
    """Return an unconnected server with the same settings. The SDK has no method for this."""
    own = copy.copy(server)
    for name, value in vars(server).items():
        if isinstance(value, asyncio.Lock | contextlib.AsyncExitStack):
            setattr(own, name, type(value)())
    own.session = None
    own.invalidate_tools_cache()
    return own


class _WatchedServer:
    """A proxy for an MCP server. The SDK returns the server's errors as ordinary results."""

    def __init__(self, server: Any) -> None:
        self.watched = server

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self.watched)  # The SDK calls `isinstance` on servers.

    def __getattr__(self, name: str) -> Any:
        return getattr(self.watched, name)

    async def call_tool(self, *args: Any, **kwargs: Any) -> Any:
        """Call a tool, and add its result to `_mcp_results`."""
        result = await self.watched.call_tool(*args, **kwargs)
        _mcp_results.get([]).append(result)
        return result


def _describe_mcp(tool: FunctionTool) -> McpTool | None:
    """Return the description of a tool of an MCP server. No public attribute has its server."""
    reference = getattr(tool, "_mcp_server_ref", None)
    if reference is None:
        return None
    server = reference()
    if type(server) is _WatchedServer:  # Each turn has its own proxy.
        server = server.watched
    has_state = may_keep_state(getattr(server, "session", None))
    return McpTool(tool.mcp_annotations, server if has_state else None)


async def _list_recorded_tools(agent: Agent[Any], list_tools: patches.ListTools) -> list[Any]:
    """Return the tools of an agent. Inside an agent step, their calls are recorded."""
    run = agent_of_step()
    if not isinstance(run, _Run):
        return await list_tools(agent)
    run.note_turn(agent.name)
    tools = await list_tools(await run.with_connected_servers(agent))
    with run.checking():
        functions = _function_tools(tools)
    run.note_tools(functions)
    await run.check_declared(
        {name: _describe_mcp(tool) for name, tool in functions.items()},
        approved=[name for name, tool in functions.items() if tool.needs_approval is True],
    )
    return [run.recorded_tool(item) if isinstance(item, FunctionTool) else item for item in tools]


async def _run_once(
    run: AgentRun, on_stream: Callable[..., object] | None, *args: Any, **options: Any
) -> Any:
    if on_stream is None:
        return await Runner.run(*args, **options)
    result = Runner.run_streamed(*args, **options)
    try:
        async for event in result.stream_events():
            with run.display.showing():
                await maybe_await(on_stream(event))
    except BaseException:
        result.cancel()
        raise
    return result


@contextlib.contextmanager
def _final_errors(run: AgentRun) -> Iterator[None]:
    """Keep a retry from replaying the agent into the same error."""
    try:
        yield
    except agents.OutputGuardrailTripwireTriggered:
        run.discard_answer()
        raise
    except agents.MaxTurnsExceeded as error:
        raise NonRetryableError(
            f"The agent did not finish: {error}. Raise max_turns= if it needs more turns."
        ) from error
    except agents.InputGuardrailTripwireTriggered as error:
        name = error.guardrail_result.guardrail.get_name()
        raise NonRetryableError(f"The guardrail {name!r} rejected the agent's input.") from error
    except agents.ToolInputGuardrailTripwireTriggered as error:
        name = error.guardrail.get_name()
        raise NonRetryableError(f"The guardrail {name!r} rejected the input of a tool.") from error


def _function_tools(tools: Collection[Any]) -> dict[str, FunctionTool]:
    """Return the function tools by name. Raise InvalidConfig for other tools that run locally."""
    for tool in tools:
        if isinstance(tool, agents.HostedMCPTool):
            if tool.tool_config.get("require_approval") != "never":
                raise InvalidConfig(
                    "a HostedMCPTool must be read-only and have require_approval='never', because "
                    "an approved call would run inside a model request, which may be repeated. "
                    "Use mcp_servers= for tools that write."
                )
        elif not isinstance(tool, (FunctionTool, *_HOSTED_TOOLS)) and (
            not isinstance(tool, agents.ShellTool) or tool.executor is not None
        ):
            raise InvalidConfig(
                f"the tools of an agent must be function tools or hosted tools, got "
                f"{type(tool).__name__}, whose calls would run again in a replay. Wrap its "
                "executor in a function tool."
            )
    return {tool.qualified_name: tool for tool in tools if isinstance(tool, FunctionTool)}


def _view(result: Any) -> Any:
    """Return a result as data. The SDK shows the model the `str` of an object that has none."""
    return plain_or(result, lambda value: to_jsonable_python(value, fallback=str))


def _agent_of(item: Any) -> Agent[Any] | None:
    """Return the agent behind a handoff or the result of `as_tool`. No public attribute has it."""
    if isinstance(item, Agent):
        return item
    target = getattr(item, "_agent_ref", None)
    return getattr(item, "_agent_instance", None) if target is None else target()


def _reachable(agent: Agent[Any], *, through_tools: bool) -> list[Agent[Any]]:
    """Return an agent and all agents reachable through handoffs and, optionally, `as_tool`."""
    found = [agent]
    for current in found:
        for other in map(_agent_of, (*current.handoffs, *(current.tools if through_tools else ()))):
            if other is not None and not any(other is known for known in found):
                found.append(other)
    return found


def _output_type(agent: Agent[Any]) -> Any:
    declared = [member.output_type or str for member in _reachable(agent, through_tools=False)]
    kinds = [kind.output_type if isinstance(kind, AgentOutputSchema) else kind for kind in declared]
    is_custom = any(isinstance(kind, AgentOutputSchemaBase) for kind in kinds)
    return Any if is_custom else functools.reduce(operator.or_, (kind or str for kind in kinds))


def _model_of(owner: Agent[Any] | RunConfig) -> tuple[object, object]:
    """Return the name and the settings of a model."""
    name = getattr(owner.model, "model", owner.model)
    return name if isinstance(name, str) else None, model_settings_of(owner.model_settings)


def _voter(own: Any, voter: str) -> Any:
    """Return the voter on the client of the agent's model, or its name for the model provider."""
    if own is None or isinstance(own, str):
        return voter.removeprefix("openai:")
    model = copy.copy(own)
    model.model = new_name(own, "", voter, "Name the model, and set RunConfig.model_provider.")
    return model


def _input(prompt: Any) -> Any:
    """Convert a list of strings and files to one user message, and pass other prompts through."""
    is_parts = isinstance(prompt, list) and all(isinstance(part, str | File) for part in prompt)
    if not prompt or not is_parts:
        return prompt
    if len(prompt) == 1 and isinstance(prompt[0], str):
        return prompt[0]
    return [{"role": "user", "content": list(map(_content, prompt))}]


def _content(part: str | File) -> dict[str, Any]:
    if isinstance(part, str):
        return {"type": "input_text", "text": part}
    data = base64.b64encode(part.read()).decode()
    extension = EXTENSIONS[part.media_type]
    url = f"data:{part.media_type};base64,{data}"
    if part.media_type.startswith("image/"):
        return {"type": "input_image", "image_url": url, "detail": "auto"}
    if extension in ("mp3", "wav"):
        return {"type": "input_audio", "input_audio": {"data": data, "format": extension}}
    raise NonRetryableError(
        f"{part!r} must be an image, a PDF, or MP3 or WAV audio, got {part.media_type}. "
        "Pass prompt= to omit it."
    )
