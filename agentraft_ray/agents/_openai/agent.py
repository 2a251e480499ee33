"""The adapter for the OpenAI Agents SDK."""

from __future__ import annotations

import base64
import copy
import functools
import operator
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

import agents
from agents import (
    Agent,
    AgentOutputSchema,
    AgentOutputSchemaBase,
    FunctionTool,
    RunConfig,
    RunErrorHandlers,
    RunHooks,
    StreamEvent,
)
from agents.run import DEFAULT_MAX_TURNS

from agentraft_ray._util.blocking import awaited
from agentraft_ray.agents._hosted_tools import read_only_names
from agentraft_ray.agents._openai import private
from agentraft_ray.agents._openai.run import (
    SdkRun,
    StepSettings,
    check_agent,
    check_options,
    handoff_target,
    install_runner,
)
from agentraft_ray.agents._prompts import File, Prompt, prompt_parts
from agentraft_ray.agents._state import AgentState
from agentraft_ray.agents._voters import new_name
from agentraft_ray.agents.adapter import as_final_error, model_settings_of, step_function
from agentraft_ray.agents.agent_run import AgentRun, check_guard, check_tool_names, other_tools
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.guard import Guard
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["openai_agents"]


def openai_agents(
    agent: Agent[Any],
    prompt: Prompt = prompt_parts,
    *,
    context: Any = None,
    max_turns: int | None = DEFAULT_MAX_TURNS,
    hooks: RunHooks[Any] | None = None,
    run_config: RunConfig | None = None,
    error_handlers: RunErrorHandlers[Any] | None = None,
    previous_response_id: str | Callable[[StepContext], str | None] | None = None,
    auto_previous_response_id: bool = False,
    on_stream: Callable[[StreamEvent], object] | None = None,
    effects: Collection[str] = (),
    repeatable: Collection[str] = (),
    guard: Guard | None = None,
    read_only: Collection[str] = (),
    returns: Any = None,
    session: None = None,
    conversation_id: None = None,
) -> StepFunction:
    """Return a step function that runs an OpenAI Agents SDK agent and returns its final output.

    Model calls, function tools, MCP tools, handoffs, guardrails, hooks, `is_enabled` and
    `needs_approval` are journaled, so they do not run again when the step resumes. The same holds
    for agents that run inside them, through `as_tool` or `Runner`. A tool call that needs approval
    waits for a human. A tripped input guardrail and an exceeded `max_turns` fail the step without a
    retry.

    Sessions, `conversation_id`, sandboxes, tools with a local executor (shell, computer, patch and
    custom tools), hosted MCP tools that need approval, and handoffs without a fixed target are
    rejected.

    Args:
        agent: The starting agent. It is not modified.
        prompt: Builds the input from the step's context: a string, a list of strings and `File`
            objects, or a list of input items.
        context: A factory for the SDK's context object, which takes the step's context or no
            argument. Changes to the object are restored on replay. An object that is passed
            directly is shared by all runs and must not change.
        max_turns: The maximum number of model calls of the top-level run, or None for no limit.
        hooks: The SDK's run hooks.
        run_config: The SDK's run configuration. Without one, tracing is disabled. Replayed calls
            are never traced again.
        error_handlers: The SDK's error handlers.
        previous_response_id: The response to continue from, or a function that takes the step's
            context and returns it.
        auto_previous_response_id: Whether each request refers to the previous response instead of
            repeating the conversation.
        on_stream: If set, the agent runs in streaming mode, and this sync or async function
            receives each event. A replayed response has no delta events.
        effects: The names of the tools that must not run twice. An approved tool call is always an
            effect.
        repeatable: The names of the effects that may run again when the model repeats a call with
            equal arguments.
        guard: A guard that lists remote tools by name, also those of sub-agents. Functions with
            `Guard.effect` are guarded without it.
        read_only: The names of the provider's hosted tools that change nothing, such as the label
            of a hosted MCP server. Any other hosted tool that may write fails the step.
        returns: The type of the output. The default is the union of the output types of the agent
            and its handoff targets.
        session: Not supported.
        conversation_id: Not supported.

    Returns:
        The function for a `Step`.

    Raises:
        InvalidConfig: The agent or an option is not supported, or `effects` or `repeatable` names
            an unknown tool.
    """
    if not isinstance(agent, Agent):
        raise InvalidConfig(f"agent must be an agents.Agent, got {type(agent).__name__}.")
    read_only = read_only_names(read_only)
    default_config = RunConfig()
    config = (
        RunConfig(**run_config)
        if isinstance(run_config, dict)
        else run_config or replace(default_config, tracing_disabled=True)
    )
    check_options(config, session, conversation_id)
    reachable = _reachable(agent, through_tools=True)
    _check_agents(reachable, effects, repeatable, guard)
    options = {"max_turns": max_turns, "hooks": hooks, "error_handlers": error_handlers}

    async def run_agent(ctx: StepContext) -> Any:
        state = AgentState.create(context, ctx, "context")
        journal = AgentRun(
            ctx,
            agent.name,
            state=None if state.value is None else state,
            effects=effects,
            repeatable=repeatable,
            guard=guard,
            read_only=read_only,
        )
        if guard is not None:
            journal.note_tools(await _known_tools(reachable, guard, state.value))
        # A fixed group id also keeps the prompt cache key stable on replay.
        own_config = replace(config, group_id=config.group_id or ctx.run_id)
        if ctx.voter:
            own_config.model = _voter(config.model or agent.model, ctx.voter)
        live_trace = (
            own_config if not config.tracing_disabled and await _is_replay(journal) else None
        )
        run = SdkRun(journal, state.value, StepSettings(default_config, live_trace))
        response_id = (
            previous_response_id(ctx) if callable(previous_response_id) else previous_response_id
        )
        chaining = {
            "previous_response_id": response_id,
            "auto_previous_response_id": auto_previous_response_id,
        }
        items = _input(await awaited(prompt(ctx)))
        return await _final_output(
            run, agent, items, {**options, **chaining, "run_config": own_config}, on_stream
        )

    def settings() -> dict[str, object]:
        return {
            "agents": [(one.instructions, one.prompt, *_model_of(one)) for one in reachable],
            "run": (prompt, max_turns, *_model_of(config)),
            "tools": sorted(
                tool.name for one in reachable for tool in (*one.tools, *one.mcp_servers)
            ),
        }

    undeclared = other_tools(_function_tools(reachable), effects, guard)
    return step_function(
        run_agent,
        f"the agent {agent.name!r}",
        _output_type(agent) if returns is None else returns,
        undeclared,
        settings,
    )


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


async def _final_output(
    run: SdkRun,
    agent: Agent[Any],
    items: Any,
    options: dict[str, Any],
    on_stream: Callable[..., object] | None,
) -> Any:
    """Run an agent to its end, resuming it after each round of approvals."""
    runner = install_runner()

    async def run_once(start: Agent[Any], items: Any, **options: Any) -> Any:
        if on_stream is None:
            return await runner.run(start, items, **options)
        result = runner.run_streamed(start, items, **options)
        try:
            async for event in result.stream_events():
                await awaited(on_stream(event))
        except BaseException:
            result.cancel()
            raise
        return result

    try:
        with run.entered(agent, options) as (start, copies):
            result = await run_once(start, items, context=run.context, **copies)
            while result.interruptions:
                state = result.to_state()
                await run.decide(result.interruptions, state.approve, state.reject)
                result = await run_once(start, state, **copies)
            return result.final_output
    except agents.OutputGuardrailTripwireTriggered:
        run.journal.discard_answer()
        raise
    except agents.MaxTurnsExceeded as error:
        raise NonRetryableError(
            f"Agent {agent.name!r} did not finish: {error}. Raise max_turns= if it needs more "
            "turns."
        ) from error
    except agents.InputGuardrailTripwireTriggered as error:
        raise NonRetryableError(
            f"The guardrail {error.guardrail_result.guardrail.get_name()!r} rejected the agent's "
            "input."
        ) from error
    except agents.ToolInputGuardrailTripwireTriggered as error:
        raise NonRetryableError(
            f"The guardrail {error.guardrail.get_name()!r} rejected the input of a tool."
        ) from error


async def _is_replay(journal: AgentRun) -> bool:
    """Return True if an earlier execution has started this run, and its calls are replayed."""
    is_replay = True

    async def start() -> None:
        nonlocal is_replay
        is_replay = False

    await journal.call("start trace", start)
    return is_replay


def _reachable(agent: Agent[Any], *, through_tools: bool) -> list[Agent[Any]]:
    """Return an agent and all agents reachable through handoffs and, optionally, `as_tool`."""
    found = [agent]
    for current in found:
        sub_agents = [private.agent_of(tool) for tool in current.tools] if through_tools else []
        for other in (*map(handoff_target, current.handoffs), *sub_agents):
            if other is not None and not any(other is known for known in found):
                found.append(other)
    return found


def _check_agents(
    reachable: list[Agent[Any]],
    effects: Collection[str],
    repeatable: Collection[str],
    guard: Guard | None,
) -> None:
    known: set[str] = set()
    for agent in reachable:
        check_agent(agent)
        known |= {tool.qualified_name for tool in agent.tools if isinstance(tool, FunctionTool)}
        known |= {handoff.tool_name for handoff in agent.handoffs if not isinstance(handoff, Agent)}
    advice = "In an agent that a tool starts with Runner, use current_step().once()."
    is_complete = not any(agent.mcp_servers for agent in reachable)
    check_tool_names(effects, repeatable, known if is_complete else None, advice)
    check_guard(guard, _function_tools(reachable), is_complete=is_complete, advice=advice)


def _function_tools(reachable: list[Agent[Any]]) -> dict[str, object]:
    return {
        tool.qualified_name: tool
        for agent in reachable
        for tool in agent.tools
        if isinstance(tool, FunctionTool)
    }


async def _known_tools(reachable: list[Agent[Any]], guard: Guard, context: Any) -> Collection[str]:
    """Return the names of the agents' tools, and fail the step if the guard names another.

    An MCP server with a dynamic filter may offer more tools later.
    """
    tools, servers = (
        _function_tools(reachable),
        [server for agent in reachable for server in agent.mcp_servers],
    )
    if guard.remote_effects <= tools.keys() or any(
        callable(getattr(server, "tool_filter", None)) for server in servers
    ):
        return tools
    for agent in reachable:
        tools |= {
            tool.qualified_name: tool
            for tool in await agent.get_mcp_tools(agents.RunContextWrapper(context))
        }
    with as_final_error():
        check_guard(guard, tools, is_complete=True)
    return tools


def _output_type(agent: Agent[Any]) -> Any:
    declared = [reachable.output_type for reachable in _reachable(agent, through_tools=False)]
    types = [
        (reachable.output_type if isinstance(reachable, AgentOutputSchema) else reachable) or str
        for reachable in declared
    ]
    return (
        Any
        if any(isinstance(output_type, AgentOutputSchemaBase) for output_type in types)
        else functools.reduce(operator.or_, types)
    )


def _input(prompt: Any) -> Any:
    """Convert a list of strings and files to one user message, and pass other prompts through."""
    if (
        not isinstance(prompt, list)
        or not prompt
        or not all(isinstance(part, (str, File)) for part in prompt)
    ):
        return prompt
    if len(prompt) == 1 and isinstance(prompt[0], str):
        return prompt[0]
    return [{"role": "user", "content": [_content(part) for part in prompt]}]


def _content(part: str | File) -> dict[str, Any]:
    if isinstance(part, str):
        return {"type": "input_text", "text": part}
    data = base64.b64encode(part.data).decode()
    url = f"data:{part.media_type};base64,{data}"
    if part.media_type.startswith("image/"):
        return {"type": "input_image", "image_url": url, "detail": "auto"}
    if part.media_type.startswith("application/"):
        return {"type": "input_file", "file_data": url, "filename": f"{part.name}.{part.extension}"}
    if part.extension in ("mp3", "wav"):
        return {"type": "input_audio", "input_audio": {"data": data, "format": part.extension}}
    raise NonRetryableError(
        f"{part.name!r} must be an image, a document, or MP3 or WAV audio, got {part.media_type}. "
        "Pass prompt= to omit it."
    )
