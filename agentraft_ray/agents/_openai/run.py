"""Runs of OpenAI Agents SDK agents inside a step, including runs that their tools start.

Nested runs inherit no hooks, so they are intercepted with the SDK's experimental
`set_default_agent_runner`. Outside an agent step, that runner delegates to the previous one.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any

import agents
from agents import (
    Agent,
    FunctionTool,
    GuardrailFunctionOutput,
    Handoff,
    Model,
    ModelTracing,
    RunConfig,
    RunState,
    ToolApprovalItem,
)
from agents.lifecycle import AgentHooksBase, RunHooksBase
from agents.run import AgentRunner, get_default_agent_runner, set_default_agent_runner
from agents.tool_context import ToolContext

from agentraft_ray._providers.responses import ProviderTool, interpret
from agentraft_ray._util.blocking import awaited
from agentraft_ray._util.running_step import assigned
from agentraft_ray._worker.journal.failures import explicit_causes, is_final
from agentraft_ray.agents._openai import private
from agentraft_ray.agents._openai.model import JournaledProvider, JournaledSdkModel, Request
from agentraft_ray.agents._openai.tools import (
    JournaledTool,
    PendingToolCall,
    WatchedMcpServer,
    dump_value,
    load_value,
)
from agentraft_ray.agents._state import AgentState
from agentraft_ray.agents.adapter import AgentUnfinished, as_final_error, running_step
from agentraft_ray.agents.agent_run import AgentRun, Turn
from agentraft_ray.agents.transcript import Message, ModelView, Response, text_of
from agentraft_ray.errors import InvalidConfig, NonRetryableError

__all__ = [
    "SdkRun",
    "StepSettings",
    "check_agent",
    "check_options",
    "handoff_target",
    "install_runner",
]

_HOSTED_TOOLS = (
    agents.CodeInterpreterTool,
    agents.FileSearchTool,
    agents.ImageGenerationTool,
    agents.ProgrammaticToolCallingTool,
    agents.ToolSearchTool,
    agents.WebSearchTool,
)
# The names of the attributes that are set on journaled copies.
_ORIGINAL, _OWNER = "_agentraft_original", "_agentraft_run"
# The attribute of a copied agent that has the schemas of its current tools, by name.
_SCHEMAS = "_agentraft_schemas"

_current: ContextVar[SdkRun | None] = ContextVar("agentraft_openai_run", default=None)
_installing = threading.Lock()


# --- unsupported features ---


def check_options(config: RunConfig, session: object, conversation_id: object) -> None:
    """Raise InvalidConfig for options of `Runner.run` that keep state outside the journal."""
    for name, value in (("session", session), ("conversation_id", conversation_id)):
        if value is not None:
            raise InvalidConfig(
                f"{name}= is not supported in a step, because replayed and rejected turns would "
                "be added to the conversation. Load the history in an earlier step, return it "
                "from prompt= together with the new message, and save the question and the answer "
                "in a later step with ctx.once(). The documentation of the OpenAI Agents SDK "
                "adapter has an example."
            )
    if config.sandbox is not None:
        raise InvalidConfig(
            "RunConfig.sandbox is not supported in a step, because a sandbox cannot be replayed. "
            "Use function tools."
        )


def check_agent(agent: Agent[Any]) -> None:
    """Raise InvalidConfig if an agent has a tool or a handoff that cannot be journaled."""
    _check_tools(agent, agent.tools)
    for handoff in agent.handoffs:
        handoff_target(handoff)


def _check_tools(agent: Agent[Any], tools: list[Any]) -> None:
    for tool in tools:
        if not isinstance(tool, (FunctionTool, *_HOSTED_TOOLS)):
            _check_other_tool(agent, tool)


def _check_other_tool(agent: Agent[Any], tool: Any) -> None:
    if isinstance(tool, agents.HostedMCPTool):
        if tool.tool_config.get("require_approval") != "never":
            raise InvalidConfig(
                f"The HostedMCPTool of agent {agent.name!r} must be read-only and have "
                "require_approval='never', because an approved call would run inside a model "
                "request, which may be repeated. Use mcp_servers= for tools that write."
            )
    elif not isinstance(tool, agents.ShellTool) or tool.executor is not None:
        raise InvalidConfig(
            f"The tools of agent {agent.name!r} must be function tools or hosted tools, got "
            f"{type(tool).__name__}, whose calls would run again on replay. Wrap its executor in "
            "a function tool."
        )


def _hosted_config(tool: Any) -> Any:
    """Return the provider's description of a tool that has one, or else None."""
    if isinstance(tool, agents.ShellTool):
        return {"type": "shell", "environment": tool.environment}
    return getattr(tool, "tool_config", None)


def handoff_target(handoff: Agent[Any] | Handoff[Any, Any]) -> Agent[Any]:
    """Return the target agent of a handoff, or raise InvalidConfig if it is not fixed."""
    target = handoff if isinstance(handoff, Agent) else private.target_of(handoff)
    if target is None:
        raise InvalidConfig(
            f"The handoff {handoff.tool_name!r} must have a fixed target. Create it with "
            "agents.handoff(agent, ...)."
        )
    return target


# --- runs ---


@dataclass(slots=True)
class StepSettings:
    """The settings and state that all runs in one execution of a step share.

    Attributes:
        default_config: The configuration of nested runs that have none.
        live_trace: In a replaying execution of a traced step, the configuration for the traces of
            its live calls. Otherwise None.
        model_errors: The errors of model calls that must end the attempt, even if they occur inside
            a tool.
    """

    default_config: RunConfig
    live_trace: RunConfig | None = None
    model_errors: list[Exception] = field(default_factory=list)


@dataclass(slots=True)
class _Hint:
    """A feedback message (hint) inserted into the conversation, and the item that precedes it."""

    message: dict[str, str]
    position: int
    previous: Any

    def locate(self, items: list[Any]) -> int:
        """Return the hint's position, even if a filter moved or removed the preceding item."""
        if items[self.position - 1 : self.position] != [self.previous]:
            self.position = items.index(self.previous) + 1 if self.previous in items else len(items)
            self.previous = items[self.position - 1] if items else None
        return self.position


def _latest_first(items: list[Any]) -> Iterator[Message]:
    for item in reversed(items):
        fields = item if isinstance(item, dict) else vars(item)
        role = fields.get("role")
        if role in ("user", "system", "developer"):
            yield "user" if role == "user" else "system", text_of(fields.get("content"))
        elif not str(fields.get("type")).endswith("_output"):
            yield "assistant", ""


def _response_of(data: dict[str, Any]) -> Response:
    response = interpret("openai_responses", {"output": data["output"]})
    return response.text, response.tool_calls


class SdkRun:
    """One run of the SDK's runner, across its handoffs and approvals.

    It works on journaled copies of the user's objects.

    Attributes:
        journal: The journal of the run.
        context: The user's context object.
        calls: The function calls of the latest response, by call id.
    """

    def __init__(self, journal: AgentRun, context: Any, settings: StepSettings) -> None:
        self.journal = journal
        self.context = context
        self.calls: dict[str, PendingToolCall] = {}
        self._settings = settings
        self._copies: dict[int, Agent[Any]] = {}
        self._turn: Turn | None = None
        # The latest model call has failed, so the next one belongs to the same turn.
        self._is_retrying = False
        self._hints: list[_Hint] = []

    def nested(self, agent: Agent[Any], context: Any) -> SdkRun:
        """Return the run of an agent that a tool, guardrail or hook of this run starts."""
        value = context.context if isinstance(context, agents.RunContextWrapper) else context
        if value is None or value is self.context:
            return SdkRun(self.journal.nested(agent.name), self.context, self._settings)
        return SdkRun(
            self.journal.nested(agent.name, AgentState(value, "context", lambda: value)),
            value,
            self._settings,
        )

    @contextlib.contextmanager
    def entered(
        self, agent: Agent[Any], options: dict[str, Any]
    ) -> Iterator[tuple[Agent[Any], dict[str, Any]]]:
        """Make this the current run, and yield journaled copies of the runner's arguments.

        Raises:
            InvalidConfig: The agent or an option is not supported.
        """
        config = options.get("run_config") or self._settings.default_config
        config = RunConfig(**config) if isinstance(config, dict) else _original(config)
        check_options(config, options.get("session"), options.get("conversation_id"))
        copies = {
            "run_config": self._config(config),
            "hooks": self._hooks(options.get("hooks"), RunHooksBase),
        }
        with assigned(_current, self):
            yield self._agent(_original(agent)), options | copies

    async def decide(
        self,
        items: Sequence[ToolApprovalItem],
        approve: Callable[..., None],
        reject: Callable[..., None],
    ) -> None:
        """Ask a human about pending tool calls, including sub-agents', and apply the answers."""
        calls = [getattr(item.agent, _OWNER).calls[item.call_id] for item in items]
        asked = [
            call.turn.approve(
                call.index,
                item.qualified_name,
                call.arguments,
                getattr(item.agent, _SCHEMAS).get(item.qualified_name),
            )
            for call, item in zip(calls, items, strict=True)
        ]
        for item, is_approved in zip(items, await asyncio.gather(*asked), strict=True):
            (approve if is_approved else reject)(item)

    # --- model calls ---

    async def respond(
        self, name: str, options: dict[str, Any], request: Request, tools: Sequence[ProviderTool]
    ) -> dict[str, Any]:
        """Return the response to a model call, from the journal or from `request`."""
        self.journal.check_hosted_tools(
            vars(options["model_settings"]),
            {"tools": list(map(_hosted_config, options["tools"])), "prompt": options.get("prompt")},
        )
        items = (
            [{"role": "user", "content": options["input"]}]
            if isinstance(options["input"], str)
            else options["input"]
        )
        if self._turn is None or not self._is_retrying:
            self._turn, self._is_retrying = self.journal.next_turn(), True
            # The server already has the earlier hints.
            if options.get("previous_response_id") is not None:
                self._hints.clear()
            if (hint := await self._turn.hint()) is not None:
                self._hints.append(
                    _Hint(
                        {"role": "user", "content": hint}, len(items), items[-1] if items else None
                    )
                )
        turn, items = self._turn, self._with_hints(items)

        async def send() -> dict[str, Any]:
            with self._live_trace() as tracing:
                return await request(items, tracing or options["tracing"])

        try:
            data = await turn.model(
                name,
                send,
                ModelView(
                    [options.get("system_instructions")], _latest_first(items), _response_of, tools
                ),
            )
        except Exception as error:
            is_cut_off = isinstance(error, (AgentUnfinished, agents.ModelBehaviorError))
            if is_cut_off or (
                self.journal.journal.execution.outage_in(error) is not None and not is_final(error)
            ):
                self._settings.model_errors.append(error)
            raise
        self._is_retrying, self.calls = False, {}
        for index, item in enumerate(data["output"]):
            if item.get("type") == "function_call":
                self.calls.setdefault(
                    item.get("call_id"),
                    PendingToolCall(turn, index, item.get("name"), item.get("arguments")),
                )
        return data

    def _with_hints(self, items: list[Any]) -> list[Any]:
        if not self._hints:
            return items
        merged = list(items)
        for inserted, hint in enumerate(sorted(self._hints, key=lambda hint: hint.locate(items))):
            merged.insert(hint.position + inserted, hint.message)
        return merged

    @contextlib.contextmanager
    def _live_trace(self) -> Iterator[ModelTracing | None]:
        """Open an SDK trace for a new call in a resumed run, whose own tracing is disabled.

        Yield the tracing setting for the model, or None if no separate trace is needed.
        """
        config = self._settings.live_trace
        if config is None:
            yield None
            return
        token = private.TraceScope.set_current_span(None)
        try:
            with agents.trace(
                config.workflow_name,
                group_id=config.group_id,
                metadata=config.trace_metadata,
                tracing=config.tracing,
            ):
                yield (
                    ModelTracing.ENABLED
                    if config.trace_include_sensitive_data
                    else ModelTracing.ENABLED_WITHOUT_DATA
                )
        finally:
            private.TraceScope.reset_current_span(token)

    # --- tools and callbacks ---

    @contextlib.contextmanager
    def in_tool(self, context: ToolContext[Any]) -> Iterator[bool]:
        """Expose the user's original agent and configuration to a tool.

        Yield whether the tool call needs its own tracing span.
        """
        context.agent, context.run_config = _original(context.agent), _original(context.run_config)
        with self._live_trace() as tracing:
            yield tracing is not None

    async def check_tool_error(self, error: Exception) -> None:
        """End the attempt if a tool failed because a sub-agent's model was unavailable or cut off.

        The retry repeats only that model call.
        """
        if any(
            cause is known
            for cause in explicit_causes(error)
            for known in self._settings.model_errors
        ):
            await self.journal.fail(error)

    def callback(
        self, name: str, fn: Callable[..., Any], dump: Any = None, load: Any = None
    ) -> Callable[..., Awaitable[Any]]:
        """Return a function that calls `fn` through the journal.

        `dump` and `load` convert its result. Without them, the result is discarded.
        """
        fn = self._with_originals(fn)

        async def journaled(*args: Any, **kwargs: Any) -> Any:
            context = (
                getattr(args[0], "context", None)
                if args and not isinstance(args[0], ToolContext)
                else next(iter(args), None)
            )
            call = (
                self.calls.get(context.tool_call_id) if isinstance(context, ToolContext) else None
            )

            async def invoke() -> Any:
                result = await awaited(fn(*args, **kwargs))
                return dump and dump(result)

            data = await (self._turn or self.journal).call(
                name, invoke, key="" if call is None else str(call.index)
            )
            return load and load(data)

        return journaled

    @staticmethod
    def _with_originals(fn: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *args, **kwargs: fn(
            *map(_original, args), **{name: _original(value) for name, value in kwargs.items()}
        )

    # --- journaled copies ---

    def _agent(self, agent: Agent[Any]) -> Agent[Any]:
        if id(agent) in self._copies:
            return self._copies[id(agent)]
        check_agent(agent)
        wrapper = self._copies[id(agent)] = copy.copy(agent)
        vars(wrapper).update(
            {_ORIGINAL: agent, _OWNER: self, "get_system_prompt": agent.get_system_prompt}
        )
        wrapper.tools = [self._tool(tool) for tool in agent.tools]
        wrapper.mcp_servers = list(map(WatchedMcpServer, agent.mcp_servers))
        wrapper.handoffs = [
            self._agent(handoff) if isinstance(handoff, Agent) else self._handoff(handoff)
            for handoff in agent.handoffs
        ]
        wrapper.model = (
            JournaledSdkModel(agent.model, self) if isinstance(agent.model, Model) else agent.model
        )
        wrapper.hooks = self._hooks(agent.hooks, AgentHooksBase)
        wrapper.input_guardrails = [
            self._guardrail(guardrail) for guardrail in agent.input_guardrails
        ]
        wrapper.output_guardrails = [
            self._guardrail(guardrail) for guardrail in agent.output_guardrails
        ]

        async def get_all_tools(context: Any) -> list[Any]:
            # Adds the tools of MCP servers.
            tools = await type(agent).get_all_tools(wrapper, context)
            with as_final_error():
                _check_tools(agent, tools)
            schemas = {
                tool.qualified_name: tool.params_json_schema
                for tool in tools
                if isinstance(tool, FunctionTool)
            }
            vars(wrapper)[_SCHEMAS] = schemas
            self.journal.note_tools(schemas)
            for tool in tools:
                if isinstance(tool, FunctionTool):
                    self.journal.inspect_tool(tool.qualified_name, _original(tool))
            return [self._tool(tool) for tool in tools]

        wrapper.get_all_tools = get_all_tools
        return wrapper

    def _tool(self, tool: Any) -> Any:
        if not isinstance(tool, FunctionTool) or getattr(tool, _OWNER, None) is self:
            return tool
        wrapper = JournaledTool.copy_of(_original(tool), self)
        vars(wrapper).update({_ORIGINAL: _original(tool), _OWNER: self})
        return wrapper

    def _handoff(self, handoff: Handoff[Any, Any]) -> Handoff[Any, Any]:
        target, wrapper = self._agent(handoff_target(handoff)), copy.copy(handoff)

        async def on_invoke_handoff(context: Any, arguments: str) -> Agent[Any]:
            async def invoke() -> None:
                if await handoff.on_invoke_handoff(context, arguments) is not _original(target):
                    raise NonRetryableError(
                        f"The handoff {handoff.tool_name!r} must return the agent that it was "
                        "created for."
                    )

            call = next(
                tool_call
                for tool_call in self.calls.values()
                if tool_call.name == handoff.tool_name
            )
            await call.turn.tool(call.index, handoff.tool_name, call.arguments, invoke)
            return target

        wrapper.on_invoke_handoff = on_invoke_handoff
        private.set_target(wrapper, target)
        if callable(handoff.is_enabled):
            wrapper.is_enabled = self.callback(
                f"is_enabled of {handoff.tool_name}", handoff.is_enabled, bool, bool
            )
        if handoff.failure_error_function is not None:
            wrapper.failure_error_function = self.callback(
                f"error of {handoff.tool_name}", handoff.failure_error_function, str, str
            )
        return wrapper

    def _guardrail(self, guardrail: Any) -> Any:
        name, function = guardrail.get_name(), self._with_originals(guardrail.guardrail_function)

        async def verdict(*args: Any) -> GuardrailFunctionOutput:
            async def invoke() -> tuple[bytes | None, bool]:
                output = await awaited(function(*args))
                return dump_value(output.output_info), bool(output.tripwire_triggered)

            # An input guardrail may run in parallel with the first turn, so it does not belong to
            # any turn.
            scope = (
                self.journal
                if isinstance(guardrail, agents.InputGuardrail)
                else self._turn or self.journal
            )
            info, is_tripped = await scope.call(f"{type(guardrail).__name__} {name}", invoke)
            return GuardrailFunctionOutput(load_value(info, None), is_tripped)

        wrapper = copy.copy(guardrail)
        wrapper.name, wrapper.guardrail_function = name, verdict
        return wrapper

    def _hooks(self, hooks: Any, base: Any) -> Any:
        if not isinstance(hooks, base):
            return hooks
        wrapper = base()
        for name in vars(base):
            method = getattr(hooks, name) if name.startswith("on_") else None
            if method is not None and getattr(method, "__func__", None) is not getattr(base, name):
                setattr(
                    wrapper,
                    name,
                    self.callback(f"{base.__name__.removesuffix('Base')}.{name}", method),
                )
        return wrapper

    def _config(self, config: RunConfig) -> RunConfig:
        wrapper = replace(
            config,
            model=JournaledSdkModel(config.model, self)
            if isinstance(config.model, Model)
            else config.model,
            model_provider=JournaledProvider(config.model_provider, self),
            input_guardrails=[
                self._guardrail(guardrail) for guardrail in config.input_guardrails or ()
            ],
            output_guardrails=[
                self._guardrail(guardrail) for guardrail in config.output_guardrails or ()
            ],
            tracing_disabled=config.tracing_disabled or self._settings.live_trace is not None,
        )
        setattr(wrapper, _ORIGINAL, config)
        return wrapper


def _original(value: Any) -> Any:
    """Return the user's object for a journaled copy, and any other value unchanged."""
    return (
        getattr(value, _ORIGINAL, value)
        if isinstance(value, (Agent, FunctionTool, RunConfig))
        else value
    )


# --- the runner ---


class _Runner(AgentRunner):  # type: ignore[misc]
    """A runner that journals runs inside an agent step and delegates to the previous runner."""

    def __init__(self, previous: AgentRunner) -> None:
        self.previous = previous

    async def run(self, starting_agent: Agent[Any], input: Any, **options: Any) -> Any:  # noqa: A002 - the SDK's name
        with contextlib.ExitStack() as stack:
            agent, options = _enter_nested(stack, starting_agent, input, options)
            return await self.previous.run(agent, input, **options)

    def run_streamed(self, starting_agent: Agent[Any], input: Any, **options: Any) -> Any:  # noqa: A002
        with contextlib.ExitStack() as stack:
            agent, options = _enter_nested(stack, starting_agent, input, options)
            # The streaming task inherits the current run.
            return self.previous.run_streamed(agent, input, **options)

    def run_sync(self, starting_agent: Agent[Any], input: Any, **options: Any) -> Any:  # noqa: A002
        if _enclosing() is None:
            return self.previous.run_sync(starting_agent, input, **options)
        # The base class calls `self.run`, which journals the run.
        return super().run_sync(starting_agent, input, **options)


def _enclosing() -> SdkRun | None:
    run = _current.get()
    # A child run inherits its parent's context.
    return run if run is not None and run.journal.ctx is running_step() else None


def _enter_nested(
    stack: contextlib.ExitStack, agent: Agent[Any], items: Any, options: dict[str, Any]
) -> tuple[Agent[Any], dict[str, Any]]:
    """Attach a nested agent run to the enclosing step until `stack` is closed.

    Return the agent and options to pass to the SDK's runner. Outside a step, they are unchanged.
    """
    parent = _enclosing()
    if parent is None:
        return agent, options
    run: SdkRun | None = (
        getattr(private.starting_agent(items), _OWNER, None)
        if isinstance(items, RunState)
        else parent.nested(agent, options.get("context"))
    )
    if run is None or run.journal.ctx is not parent.journal.ctx:
        raise NonRetryableError(
            "A RunState must come from a run in the same step. Pass the conversation as input "
            "items instead."
        )
    with as_final_error():
        return stack.enter_context(run.entered(agent, options))


def install_runner() -> AgentRunner:
    """Make sure that nested runs are intercepted, and return the runner that executes them."""
    with _installing:
        runner = get_default_agent_runner()
        if not isinstance(runner, _Runner):
            runner = _Runner(runner)
            set_default_agent_runner(runner)
        return runner.previous
