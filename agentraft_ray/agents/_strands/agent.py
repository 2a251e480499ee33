"""The adapter for Strands Agents.

Model and tool calls are journaled through Strands' middleware and hooks. Strands has no extension
point for the agents that a tool or hook starts, or for its own auxiliary model calls, so the first
call of `strands` also wraps these methods. The wrappers have no effect outside a step of this
adapter:

- `Agent.__init__`, to register each new agent and to reject a session manager before it writes
  anything;
- `Agent.stream_async`, through which every invocation passes;
- `Agent.__call__`, to reject a blocking call on the event loop that writes the journal;
- `ModelProxy.__init__`, which is private, to journal the model calls of context managers and other
  parts of Strands.
"""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextvars import ContextVar
from typing import Any

from pydantic import BaseModel
from strands import Agent
from strands.agent import AgentResult
from strands.agent.conversation_manager import SummarizingConversationManager
from strands.models.routing import ModelRouter
from strands.types.agent import Limits
from strands.types.exceptions import ContextWindowOverflowException, EventLoopException

from agentraft_ray._providers.responses.converse import text_of
from agentraft_ray._util.blocking import awaited, user_threads
from agentraft_ray._values.annotations import is_routine
from agentraft_ray.agents._hosted_tools import read_only_names
from agentraft_ray.agents._prompts import File, Prompt, prompt_parts
from agentraft_ray.agents._state import AgentState, takes_context
from agentraft_ray.agents._strands.conversation import Conversation, StrandsSettings, Team
from agentraft_ray.agents._strands.models import voter_model, was_blocked
from agentraft_ray.agents._strands.private import ModelProxy
from agentraft_ray.agents.adapter import running_step, step_function
from agentraft_ray.agents.agent_run import check_guard, check_tool_names
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.guard import Guard
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["strands"]

_UNSUPPORTED = {
    "session_manager": (
        "it writes every message outside the run's log, again in each replay. Pass the history as "
        "messages= instead"
    ),
    "memory_manager": (
        "it reads and writes memories outside the run's log. Give the agent tools that do so "
        "instead"
    ),
    "background_tasks": (
        "background tasks outlive the turn that starts them. Run those tools in the foreground"
    ),
    "checkpointing": "the step records every call already. Remove the argument",
}
_DOCUMENT_FORMATS = frozenset({"pdf", "docx", "xlsx"})

_team: ContextVar[Team | None] = ContextVar("agentraft_strands_team", default=None)
_installing = threading.Lock()


def strands(
    make_agent: Callable[[], Agent] | Callable[[StepContext], Agent],
    prompt: Prompt | None = None,
    *,
    invocation_state: dict[str, Any]
    | Callable[[], dict[str, Any]]
    | Callable[[StepContext], dict[str, Any]]
    | None = None,
    structured_output_model: type[BaseModel] | None = None,
    limits: Limits | None = None,
    effects: Collection[str] = (),
    repeatable: Collection[str] = (),
    guard: Guard | None = None,
    read_only: Collection[str] = (),
    answers: Mapping[str, Any] | None = None,
    returns: Any = None,
) -> StepFunction:
    """Return a step function that runs a Strands agent and replays it after an interruption.

    The model calls, tool calls and interrupts of the agent are journaled and charged. So are those
    of every agent that it starts, through `as_tool()` or by hand in a tool or hook, and the
    summaries of a context manager. Changes that tools make to `agent.state`, `invocation_state` and
    the system prompt are restored on replay. Hooks, middleware and callback handlers run again in
    each replay.

    The step fails with `NonRetryableError` for session and memory managers, background tasks,
    checkpointing, `ModelRouter`, `SummarizingConversationManager`, swarms, agents that were created
    outside the step, blocking `agent(...)` calls on the event loop, and tools that edit the
    conversation or the tool registry. An exhausted limit and a blocking guardrail are final too.

    Args:
        make_agent: A function that returns a new `Agent`. It takes the step context or no argument,
            and runs in a thread each time the step starts.
        prompt: A function that returns the agent's input. The default is the task's goal and inputs
            and the earlier outputs, with bytes as files.
        invocation_state: A function that returns a new invocation state, or a dict that tools only
            read.
        structured_output_model: The model of the output. It is also the step's declared output
            type.
        limits: Strands' limits on turns and tokens.
        effects: The names of the tools that must not run twice. They must belong to agents that the
            factory creates. A tool call that a human approved is always an effect.
        repeatable: The names of the effects that may run again when the model repeats a call with
            equal arguments.
        guard: A guard that lists remote tools by name, also those of sub-agents. Functions with
            `Guard.effect` are guarded without it.
        read_only: The names of the provider's hosted tools that change nothing, such as the label
            of a hosted MCP server. Any other hosted tool that may write fails the step.
        answers: The type of the answer to each interrupt, by the interrupt's name. Other answers
            are text; "no" and "false" are falsy.
        returns: The step's declared output type, if the factory sets `structured_output_model`.

    Returns:
        A step function whose output is the structured output, or else the text of the last message.

    Raises:
        InvalidConfig: `make_agent` is not a regular function, or `effects` or `repeatable` is not a
            collection of names.
    """
    if isinstance(make_agent, Agent) or not is_routine(getattr(make_agent, "func", make_agent)):
        raise InvalidConfig(
            "make_agent must be a function that returns a new Agent, got "
            f"{type(make_agent).__name__}. A Strands agent holds its conversation, so runs cannot "
            "share an agent. Write strands(lambda: Agent(...))."
        )
    if inspect.iscoroutinefunction(make_agent):
        raise InvalidConfig(
            "make_agent must be a regular function, got an async function. Remove 'async'; it "
            "runs in a thread."
        )
    check_tool_names(effects, repeatable, None)
    check_guard(guard, {}, is_complete=False)
    read_only = read_only_names(read_only)
    factory: Callable[..., Any] = make_agent
    needs_context = takes_context(factory, "make_agent")
    settings = StrandsSettings(
        frozenset(effects),
        frozenset(repeatable),
        dict(answers or {}),
        has_limits=bool(limits),
        guard=guard,
        read_only=read_only,
    )
    with _installing:
        _install()

    async def run(ctx: StepContext) -> Any:
        team = Team(ctx, settings)
        token = _team.set(team)
        try:
            team.appoint(await user_threads.run(factory, *[ctx] * needs_context))
            team.leader.model = voter_model(team.leader.model, ctx.voter)
            values = AgentState.create(
                dict if invocation_state is None else invocation_state, ctx, "invocation_state"
            )
            content = _default_prompt(ctx) if prompt is None else await awaited(prompt(ctx))
            return await _invoke(team, values, content, structured_output_model, limits)
        finally:
            _team.reset(token)
            await team.close()

    return step_function(
        run,
        "a Strands agent",
        returns or structured_output_model or Any,
        settings=lambda: {"agent": make_agent, "prompt": prompt, "limits": limits},
    )


async def _invoke(
    team: Team,
    values: AgentState,
    content: Any,
    output_model: type[BaseModel] | None,
    limits: Limits | None,
) -> Any:
    if not isinstance(values.value, dict):
        raise NonRetryableError(
            "invocation_state must be a dict or a function that returns one, got "
            f"{type(values.value).__name__}."
        )
    team.values = values
    try:
        result = await team.leader.invoke_async(
            content,
            invocation_state=dict(values.value),
            structured_output_model=output_model,
            limits=limits,
        )
    except (EventLoopException, ContextWindowOverflowException) as raised:
        error = raised.original_exception if isinstance(raised, EventLoopException) else raised
    else:
        assert team.main is not None
        return _output(result, team.main)
    if isinstance(error, ContextWindowOverflowException):
        raise NonRetryableError(
            "The conversation does not fit the model's context window and cannot be reduced: "
            f"{error}"
        ) from error
    raise error


def _output(result: AgentResult, conversation: Conversation) -> Any:
    reason, text = result.stop_reason, text_of(result.message.get("content", ()))
    if reason.startswith("limit_"):
        raise NonRetryableError(
            f"The agent reached its limit on {reason.removeprefix('limit_')}. Increase it with "
            "strands(limits=...)."
        )
    if conversation.was_denied or (
        reason == "guardrail_intervened" and was_blocked(conversation.last_response)
    ):
        raise NonRetryableError(f"A guardrail or hook blocked the request: {text}")
    if reason == "cancelled" and not any(
        cancel.get("message") for cancel in conversation.state.cancels
    ):
        raise NonRetryableError(
            "The agent was cancelled without an answer. To return an answer when cancelling, call "
            "agent.cancel(message=...)."
        )
    return text if result.structured_output is None else result.structured_output


def _default_prompt(ctx: StepContext) -> list[dict[str, Any]]:
    return [
        {"text": part} if isinstance(part, str) else _file_block(part, index // 2)
        for index, part in enumerate(prompt_parts(ctx))
    ]


def _file_block(file: File, number: int) -> dict[str, Any]:
    kind, block = (
        file.media_type.partition("/")[0],
        {"format": file.extension, "source": {"bytes": file.data}},
    )
    if kind in ("image", "video", "audio"):
        return {kind: block}
    if file.extension not in _DOCUMENT_FORMATS:
        raise NonRetryableError(
            f"{file.name!r} must be an image, video, audio, PDF, Word or Excel file for Strands, "
            f"got {file.extension}. Convert it, or pass prompt= to build the prompt yourself."
        )
    # Bedrock requires unique names and allows few characters in them.
    return {"document": {**block, "name": f"file {number}"}}


# --- the wrappers of Strands' methods ---


@functools.cache
def _install() -> None:
    for owner, name, wrapper in (
        (Agent, "__init__", _create_agent),
        (Agent, "__call__", _call_agent),
        (Agent, "stream_async", _stream_agent),
        (ModelProxy, "__init__", _create_proxy),
    ):
        setattr(owner, name, _wrapped(getattr(owner, name), wrapper))


def _wrapped(method: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def dispatch(*args: Any, **kwargs: Any) -> Any:
        team = _team.get()
        is_in_step = team is not None and team.ctx is running_step()
        return wrapper(team, method, *args, **kwargs) if is_in_step else method(*args, **kwargs)

    return dispatch


def _create_agent(
    team: Team, create: Callable[..., None], agent: Agent, /, *args: Any, **kwargs: Any
) -> None:
    given = inspect.signature(create).bind(agent, *args, **kwargs)
    _check_arguments(team, given.arguments)
    # The default handler would print the conversation again in each replay.
    given.arguments.setdefault("callback_handler", None)
    create(*given.args, **given.kwargs)
    if (
        agent.context_manager is not None
        and agent.model.model_info.capabilities.server_side_summary is True
    ):
        team.reject(
            "A context manager with server-side summaries is not supported in a step, because "
            "those requests cannot be journaled. Give the model "
            "model_info=ModelInfo(capabilities=ModelCapabilities(server_side_summary=False))."
        )
    team.register(agent)


def _check_arguments(team: Team, arguments: Mapping[str, Any]) -> None:
    for name, reason in _UNSUPPORTED.items():
        if arguments.get(name) not in (None, False):
            team.reject(f"Agent({name}=...) is not supported in a step, because {reason}.")
    if isinstance(arguments.get("model"), ModelRouter):
        team.reject(
            "ModelRouter is not supported in a step, because the step waits for a throttled "
            "model. Pass a single model."
        )
    if isinstance(arguments.get("conversation_manager"), SummarizingConversationManager):
        team.reject(
            "SummarizingConversationManager is not supported in a step, because it blocks the "
            "event loop while it calls the model. "
            'Pass its successor, context_manager="auto".'
        )


def _call_agent(team: Team, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if team.is_on_host_loop():
        team.reject(
            "agent(...) blocks the event loop when a hook or an async tool calls it. Write await "
            "agent.invoke_async(...)."
        )
    return call(*args, **kwargs)


def _stream_agent(
    team: Team,
    stream: Callable[..., AsyncIterator[Any]],
    agent: Agent,
    /,
    prompt: Any = None,
    **options: Any,
) -> AsyncIterator[Any]:
    return team.stream(agent, functools.partial(stream, agent), prompt, options)


def _create_proxy(
    team: Team,
    create: Callable[..., None],
    proxy: ModelProxy,
    /,
    model: Any,
    agent: Agent | None = None,
) -> None:
    # The middleware journals an agent's own calls.
    create(proxy, model if agent is not None else team.auxiliary_model(model), agent)
