"""OpenAI Agents SDK: an `Agent` as a step. Every answer of a model and every use of a function tool is recorded."""

from __future__ import annotations

import asyncio
import copy
import inspect
from dataclasses import replace
from typing import Any

from agents import Agent, FunctionTool, Handoff, Model, ModelProvider, ModelResponse, ModelSettings, MultiProvider, RunConfig, Runner
from agents.retry import ModelRetrySettings
from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

from agentraft_ray.agents.adapter import Prompt, book, correction, may_call, prompt_of, recorded, step_function
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["openai_agents"]

_RESPONSE: TypeAdapter[ModelResponse] = TypeAdapter(ModelResponse)
_ASKED = inspect.signature(Model.get_response)


def openai_agents(agent: Agent[Any], prompt: Prompt = prompt_of, **options: Any) -> StepFunction:
    """A step that runs `agent`: ``Step("research", openai_agents(agent))``. Its output is the final output of the agent.

    `prompt` makes the user's message of the step's context. `options` go to ``Runner.run``, such as ``max_turns=`` or ``run_config=``. A
    tool that needs approval waits for a person. Traces are not sent to OpenAI, unless a `run_config` of yours says so.
    """
    config = options.pop("run_config", None) or RunConfig(tracing_disabled=True)
    settings = (config.model_settings or ModelSettings()).resolve(ModelSettings(retry=ModelRetrySettings(max_retries=0)))
    config = replace(config, model_settings=settings, model_provider=_RecordedProvider(config.model_provider))
    if isinstance(config.model, Model):
        config = replace(config, model=_recorded_model(config.model))
    starts = _recorded_agent(agent, {})

    async def run(ctx: StepContext) -> Any:
        texts = [prompt(ctx), correction(ctx)]
        asked: Any = [{"role": "user", "content": text} for text in texts if text is not None]
        result = await Runner.run(starts, asked, run_config=config, **options)
        while result.interruptions:
            state, pending = result.to_state(), result.interruptions
            answers = await asyncio.gather(*(may_call(ctx, str(one.tool_name), one.arguments or "") for one in pending))
            for one, is_approved in zip(pending, answers, strict=True):
                (state.approve if is_approved else state.reject)(one)
            result = await Runner.run(starts, state, run_config=config, **options)
        return result.final_output

    return step_function(run, f"the agent {agent.name!r}", agent.output_type if isinstance(agent.output_type, type) else Any)


class _RecordedProvider(ModelProvider):  # type: ignore[misc]
    """Finds models by name, as `provider` does."""

    def __init__(self, provider: ModelProvider | None) -> None:
        self._provider = provider or MultiProvider()

    def get_model(self, model_name: str | None) -> Model:
        return _recorded_model(self._provider.get_model(model_name))


def _recorded_agent(agent: Agent[Any], known: dict[int, Agent[Any]]) -> Agent[Any]:
    """A copy of an agent, and of all to which it can hand over, whose models and tools are recorded."""
    if id(agent) not in known:
        made = known[id(agent)] = agent.clone(
            tools=[_recorded_tool(one) if isinstance(one, FunctionTool) else one for one in agent.tools], handoffs=[]
        )
        if isinstance(agent.model, Model):
            made.model = _recorded_model(agent.model)
        made.handoffs = [
            _recorded_handoff(one, known) if isinstance(one, Handoff) else _recorded_agent(one, known) for one in agent.handoffs
        ]
    return known[id(agent)]


def _recorded_handoff(handoff: Handoff[Any, Any], known: dict[int, Agent[Any]]) -> Handoff[Any, Any]:
    async def hand_over(context: Any, arguments: str) -> Any:
        return _recorded_agent(await handoff.on_invoke_handoff(context, arguments), known)

    return replace(handoff, on_invoke_handoff=hand_over)


def _recorded_model(model: Model) -> Model:
    """A copy of a model that answers through the step that runs."""
    if "get_response" in vars(model):
        return model
    made = copy.copy(model)

    async def get_response(*given: Any, **named: Any) -> Any:
        async def ask() -> Any:
            response = await model.get_response(*given, **named)
            used = response.usage
            book("openai", name, used.input_tokens, used.output_tokens, used.input_tokens_details.cached_tokens)
            return _RESPONSE.dump_python(response, mode="json")

        asked = _ASKED.bind(model, *given, **named).arguments
        name = str(getattr(model, "model", type(model).__name__))
        offered = [tool.name for tool in asked["tools"]], [handoff.tool_name for handoff in asked["handoffs"]]
        known_by = [asked["system_instructions"], to_jsonable_python(asked["input"]), *offered]
        return _RESPONSE.validate_python(await recorded(name, known_by, ask))

    vars(made)["get_response"] = get_response
    return made


def _recorded_tool(tool: FunctionTool) -> FunctionTool:
    nested = getattr(tool, "_agent_instance", None)  # an agent as a tool, which holds on to the agent itself
    if nested is not None and isinstance(nested.model, Model):
        nested.model = _recorded_model(nested.model)

    async def use(context: Any, arguments: str) -> Any:
        async def call() -> Any:
            return to_jsonable_python(await tool.on_invoke_tool(context, arguments))

        return await recorded(tool.name, arguments, call)

    return replace(tool, on_invoke_tool=use)
