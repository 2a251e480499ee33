"""The adapter that runs a PydanticAI agent as a step."""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, TypeVar

from pydantic_ai.agent import AbstractAgent, EventStreamHandler
from pydantic_ai.capabilities import AbstractCapability, WrapperCapability
from pydantic_ai.exceptions import (
    RunCancelled,
    RunTimedOut,
    UnexpectedModelBehavior,
    UsageLimitExceeded,
)
from pydantic_ai.messages import BinaryContent, ModelMessage, ModelMessagesTypeAdapter, UserContent
from pydantic_ai.models import Model
from pydantic_ai.output import OutputSpec, PendingModelResponse
from pydantic_ai.settings import ModelSettings
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset, PrefixedToolset, RenamedToolset
from pydantic_ai.usage import UsageLimits

from agentraft_ray._util.blocking import awaited
from agentraft_ray.agents._hosted_tools import read_only_names
from agentraft_ray.agents._prompts import File, Prompt, prompt_parts
from agentraft_ray.agents._pydantic_ai.capability import (
    Journaled,
    check_capability,
    install_sub_agent_hook,
)
from agentraft_ray.agents._pydantic_ai.outputs import annotation_of, possible_outputs
from agentraft_ray.agents._pydantic_ai.private import instructions_of
from agentraft_ray.agents._state import AgentState
from agentraft_ray.agents._voters import can_call, split_voter
from agentraft_ray.agents.adapter import as_final_error, model_settings_of, step_function
from agentraft_ray.agents.agent_run import AgentRun, check_guard, check_tool_names, other_tools
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.guard import Guard
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["pydantic_ai"]

DepsT = TypeVar("DepsT")
_Messages = Sequence[ModelMessage]
_History = _Messages | Callable[[StepContext], _Messages | Awaitable[_Messages]]


def pydantic_ai(
    agent: AbstractAgent[DepsT, Any],
    prompt: Prompt | None = None,
    *,
    deps: DepsT | Callable[[StepContext], DepsT] | Callable[[], DepsT] | None = None,
    effects: Collection[str] = (),
    repeatable: Collection[str] = (),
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

    Use it as ``Step("research", pydantic_ai(agent))``.

    Model calls, tool calls (including those of toolsets and MCP servers), output functions and
    output validators are journaled, so an interrupted step repeats none of them. So are the calls
    of any agent that a tool or a hook starts. A human is asked for approvals and for the results of
    external tools. A response that was cut off is requested again.

    The step fails without a retry if a usage limit is exceeded, a tool changes `deps` in a way that
    cannot be restored, or a tool calls ``ctx.submit_output()`` or ``ctx.load_capability()``.

    Args:
        agent: The agent. It is not modified.
        prompt: A function that builds the user prompt. The default has the task's goal, inputs and
            earlier outputs, with bytes as files.
        deps: The dependencies. If tools change them, pass a factory that takes the step context or
            no argument. Tools then run one at a time, and a replay restores their changes.
        effects: The names of the tools that must not run twice. A tool call that a human approved
            is always an effect.
        repeatable: The names of the effects that may run again when the model repeats a call with
            equal arguments.
        guard: A guard that lists remote tools by name, also those of sub-agents. Functions with
            `Guard.effect` are guarded without it.
        read_only: The names of the provider's hosted tools that change nothing, such as the label
            of a hosted MCP server. Any other hosted tool that may write fails the step.
        sub_agents: The other agents whose tools appear in `effects` or `repeatable`. They are used
            only to check those names.
        returns: The type of the step's output. The default is derived from the agent's output type.
        message_history: The earlier conversation, or a sync or async function that loads it. Its
            result is journaled.
        output_type: Passed to ``agent.run``, like all the following arguments.
        instructions: Additional instructions.
        model: The model, if not the agent's own.
        model_settings: Additional model settings.
        usage_limits: The limits for one attempt, including its replayed calls. PydanticAI's default
            is 50 requests.
        retries: How often the model may correct a tool call or an output.
        metadata: The metadata of the run.
        toolsets: Additional toolsets.
        capabilities: Additional capabilities.
        event_stream_handler: A handler for events. It receives a response's events when that
            response is recorded, and again in a replay.

    Raises:
        InvalidConfig: `agent` is not an agent, a name in `effects` or `repeatable` is unknown, the
            output may be a `PendingModelResponse`, or the agent uses stateless `OpenAICompaction`.
    """
    if not isinstance(agent, AbstractAgent):
        raise InvalidConfig(f"agent must be a PydanticAI Agent, got {type(agent).__name__}.")
    output_spec = agent.output_type if output_type is None else output_type
    if PendingModelResponse in possible_outputs(output_spec):
        raise InvalidConfig(
            "output_type must not include PendingModelResponse, because a step commits only "
            "finished outputs. Remove it."
        )
    for capability in (agent.root_capability, *capabilities):
        capability.apply(check_capability)
    advice = "For a tool of an agent that another tool starts, list that agent in sub_agents=."
    names = _tool_names([agent, *sub_agents], toolsets, capabilities)
    check_tool_names(effects, repeatable, names, advice)
    tools = _function_tools(
        [*toolsets, *(toolset for member in (agent, *sub_agents) for toolset in member.toolsets)]
    )
    check_guard(guard, tools, is_complete=names is not None, advice=advice)
    has_fixed_tools = (
        all(map(_is_fixed, (*toolsets, *agent.toolsets)))
        and _tool_names(sub_agents, (), ()) is not None
    )
    lists_all_tools = has_fixed_tools and not _may_change_any_tools([agent], capabilities)

    def check_listed(listed: Collection[str]) -> None:
        with as_final_error():
            check_guard(guard, {**dict.fromkeys(listed), **tools}, is_complete=True, advice=advice)

    read_only = read_only_names(read_only)
    install_sub_agent_hook()

    async def run(ctx: StepContext) -> Any:
        state = AgentState.create(deps, ctx, "deps")
        journal = AgentRun(
            ctx,
            "pydantic_ai",
            state=state,
            effects=effects,
            repeatable=repeatable,
            guard=guard,
            read_only=read_only,
        )
        journal.note_tools(tools)
        journaled = Journaled(
            journal,
            state,
            output_spec,
            check_tools=check_listed if lists_all_tools and names is None else None,
        )
        try:
            with journaled.covering_sub_agents():
                history = await _load_history(message_history, ctx)
                result = await agent.run(
                    _user_prompt(
                        prompt_parts(ctx) if prompt is None else await awaited(prompt(ctx))
                    ),
                    deps=state.value,
                    message_history=history,
                    conversation_id=None if history else ctx.attempt_key,
                    output_type=output_type,
                    instructions=instructions,
                    model=_voter(model or agent.model, ctx.voter) if ctx.voter else model,
                    model_settings=model_settings,
                    usage_limits=usage_limits,
                    retries=retries,
                    metadata=copy.copy(metadata),
                    toolsets=toolsets or None,
                    capabilities=[*capabilities, journaled],
                    event_stream_handler=event_stream_handler,
                    infer_name=False,
                )
        except UnexpectedModelBehavior as error:
            if error.message.startswith("Exceeded maximum output retries"):
                journal.discard_answer()
            raise
        except RunTimedOut:
            raise
        except (UsageLimitExceeded, RunCancelled) as error:
            raise NonRetryableError(f"{type(error).__name__}: {error}") from error
        return result.output

    def settings() -> dict[str, object]:
        return {
            "agents": [
                (instructions_of(one), *_model_of(one.model, getattr(one, "model_settings", None)))
                for one in (agent, *sub_agents)
            ],
            "run": (prompt, instructions, *_model_of(model, model_settings)),
            "tools": sorted([*tools, *(toolset.label for toolset in agent.toolsets)]),
        }

    returns = annotation_of(output_spec) if returns is None else returns
    return step_function(
        run,
        f"the PydanticAI agent {agent.name or ''!r}",
        returns,
        other_tools(tools, effects, guard),
        settings,
    )


def _user_prompt(prompt: Any) -> str | Sequence[UserContent] | None:
    if not isinstance(prompt, (list, tuple)):
        return prompt  # type: ignore[no-any-return]
    parts = [
        BinaryContent(part.data, media_type=part.media_type) if isinstance(part, File) else part
        for part in prompt
    ]
    return parts[0] if len(parts) == 1 and isinstance(parts[0], str) else parts


def _model_of(model: Model | str | None, settings: object) -> tuple[object, ...]:
    """Return the name of a model, its own settings and the given ones."""
    own = getattr(model, "settings", None)
    name = getattr(model, "model_name", model)
    return name, model_settings_of(own), model_settings_of(settings)


def _voter(own: Any, voter: str) -> Model | str:
    """Return the voter on the client of the agent's model, or else its name."""
    if not can_call(own, voter):
        return voter
    model: Model = type(own)(split_voter(voter)[1], provider=own.provider, settings=own.settings)
    return model


async def _load_history(source: _History | None, ctx: StepContext) -> _Messages | None:
    """Return a copy of the history that this run may change."""
    if not callable(source):
        return copy.deepcopy(source)

    async def load() -> Any:
        return ModelMessagesTypeAdapter.dump_python(list(await awaited(source(ctx))), mode="json")

    history: _Messages = ModelMessagesTypeAdapter.validate_python(
        await ctx.call(load, name="message history")
    )
    return history


def _tool_names(
    agents: Sequence[AbstractAgent[Any, Any]],
    toolsets: Sequence[AbstractToolset[Any]],
    capabilities: Sequence[AbstractCapability[Any]],
) -> set[str] | None:
    """Return the names of all tools, or None if some are known only at run time."""
    toolsets = [*toolsets, *(toolset for agent in agents for toolset in agent.toolsets)]
    if not all(
        isinstance(toolset, FunctionToolset) for toolset in toolsets
    ) or _may_change_any_tools(agents, capabilities):
        return None
    return set(_function_tools(toolsets))


def _function_tools(toolsets: Sequence[AbstractToolset[Any]]) -> dict[str, object]:
    return {
        name: tool
        for toolset in toolsets
        if isinstance(toolset, FunctionToolset)
        for name, tool in toolset.tools.items()
    }


def _is_fixed(toolset: AbstractToolset[Any]) -> bool:
    """Return True if all tool names of a toolset are known by the run's first model request."""
    if isinstance(toolset, (PrefixedToolset, RenamedToolset)):
        return type(toolset.wrapped).__name__ == "MCPToolset"
    # Compare by name, because importing the class requires an optional package.
    return isinstance(toolset, FunctionToolset) or type(toolset).__name__ == "MCPToolset"


def _may_change_any_tools(
    agents: Sequence[AbstractAgent[Any, Any]], capabilities: Sequence[AbstractCapability[Any]]
) -> bool:
    leaves: list[AbstractCapability[Any]] = []
    for capability in (*capabilities, *(agent.root_capability for agent in agents)):
        capability.apply(leaves.append)
    return any(map(_may_change_tools, leaves))


def _may_change_tools(capability: AbstractCapability[Any]) -> bool:
    kind = type(capability)
    if kind.__name__ == "ToolSearch":  # Every agent has this capability.
        return False
    hooks = ("for_run", "get_toolset", "get_wrapper_toolset")
    return isinstance(capability, WrapperCapability) or any(
        getattr(kind, hook) is not getattr(AbstractCapability, hook) for hook in hooks
    )
