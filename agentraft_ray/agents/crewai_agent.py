"""CrewAI: a crew as a step, copied for each attempt. Every answer of a model and every use of a tool is recorded."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Mapping
from typing import Any

from crewai import Crew
from crewai.core.providers.human_input import SyncHumanInputProvider, reset_provider, set_provider
from crewai.llms.base_llm import BaseLLM
from crewai.tools import BaseTool
from crewai.types.usage_metrics import UsageMetrics
from crewai.utilities.i18n import I18N_DEFAULT
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from agentraft_ray.agents.adapter import (
    AgentUnfinished,
    Prompt,
    book,
    correction,
    current_step,
    prompt_of,
    recorded_here,
    step_function,
    tool_recorded_here,
)
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["crewai"]

_SHOWN_CHARS = 1_900
_LAST_WORD = I18N_DEFAULT.errors("force_final_answer")


def crewai(crew: Crew, message: str = "task", prompt: Prompt = prompt_of) -> StepFunction:
    """A step that runs `crew`: ``Step("research", crewai(crew))``. Its output is that of the last task: its pydantic model, else the text.

    `message` = the placeholder in the descriptions of tasks that gets what `prompt` makes of the step's context: ``"{task}"``. `prompt` can
    also return all inputs of the crew by name. The answer of a task with `human_input` waits for what a person says to it.
    """
    recorded_crew = crew.copy()
    _record(recorded_crew)

    def run(ctx: StepContext) -> Any:
        return asyncio.run(kick_off(ctx))  # a crew blocks a thread of its event loop for each call, and a loop has few

    async def kick_off(ctx: StepContext) -> Any:
        request, more = prompt(ctx), correction(ctx)
        inputs = dict(request) if isinstance(request, Mapping) else {message: request}
        runs = recorded_crew.copy()  # one crew in two runs mixes them up
        if more is not None:
            inputs["correction"] = more
            for task in runs.tasks:
                task.description += "\n\n{correction}"
        token = set_provider(_People())
        try:
            result = await runs.akickoff(inputs)
        finally:
            reset_provider(token)
        return result.raw if result.pydantic is None else result.pydantic

    return step_function(run, f"the crew {crew.name!r}", crew.tasks[-1].output_pydantic or str)


class _People(SyncHumanInputProvider):  # type: ignore[misc]
    """Asks through the step, where CrewAI would read from a terminal."""

    async def handle_feedback_async(self, formatted_answer: Any, context: Any) -> Any:
        answer = formatted_answer
        while context.ask_for_human_input:
            shown = self._get_output_string(answer)[:_SHOWN_CHARS]
            said = await current_step().ask(f"Answer yes if this is good, or else what to change: {shown}")
            if said.strip().lower() == "yes":
                context.ask_for_human_input = False
            else:
                context.messages.append(context._format_feedback_message(said))
                answer = await context._ainvoke_loop()
        return answer


def _record(owner: Any) -> None:
    """Make a crew, its agents and its tasks use models and tools through the step. CrewAI retries nothing."""
    has = vars(owner)
    for name, value in has.items():
        if isinstance(value, BaseLLM):
            has[name] = _recorded_model(value)
        elif name == "tools":
            has[name] = [_recorded_tool(one) for one in value or ()]
        elif name == "max_retry_limit":
            has[name] = 0
    for one in (*has.get("agents", ()), *has.get("tasks", ()), has.get("manager_agent")):
        if one is not None:
            _record(one)


def _recorded_model(model: BaseLLM) -> BaseLLM:
    made = model.model_copy(update={"max_retries": 0} if hasattr(model, "max_retries") else None)
    if getattr(made, "_client", None) is not None:
        made._client = None  # which it makes anew, with these settings

    def call(messages: Any, tools: Any = None, *more: Any, response_model: type[BaseModel] | None = None, **named: Any) -> Any:
        if _LAST_WORD in str(messages[-1]):
            raise AgentUnfinished("the agent has used up its iterations")

        def ask() -> Any:
            return to_jsonable_python(type(made).call(made, messages, tools, *more, response_model=response_model, **named))

        answer = recorded_here(made.model, [to_jsonable_python(messages, fallback=str), to_jsonable_python(tools, fallback=str)], ask)
        if response_model is not None and isinstance(answer, dict):
            return response_model.model_validate(answer)
        return answer

    def track(usage: dict[str, Any]) -> None:
        used = UsageMetrics.from_provider_dict(usage)
        if used is not None:
            book(made.provider, made.model, used.prompt_tokens, used.completion_tokens, used.cached_prompt_tokens, made.base_url)

    vars(made).update(call=call, _track_token_usage_internal=track)
    return made


def _recorded_tool(tool: BaseTool) -> BaseTool:
    made = tool.model_copy()
    works = "func" if "func" in vars(tool) else "_run"  # a decorated function, or a class

    def use(*given: Any, **named: Any) -> Any:
        def work() -> Any:
            result = getattr(tool, works)(*given, **named)
            return to_jsonable_python(asyncio.run(result) if inspect.iscoroutine(result) else result, fallback=str)

        return tool_recorded_here(tool.name, [list(given), named], work)

    vars(made)[works] = use
    return made
