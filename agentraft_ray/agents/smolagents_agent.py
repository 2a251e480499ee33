"""smolagents: an agent as a step, made anew for each attempt. Every answer of its model and every use of a tool is recorded."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

from smolagents import ChatMessage, MultiStepAgent, Tool
from smolagents.models import TokenUsage, get_dict_from_nested_dataclasses

from agentraft_ray.agents.adapter import (
    AgentUnfinished,
    Prompt,
    book,
    correction,
    prompt_of,
    recorded_here,
    step_function,
    tool_recorded_here,
)
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["smolagents"]


def smolagents(make: Callable[[], MultiStepAgent], prompt: Prompt = prompt_of, **options: Any) -> StepFunction:
    """A step that runs an agent: ``Step("research", smolagents(make_agent))``. Its output is the final answer.

    `make` makes the agent: one that is used twice remembers the first task. `prompt` makes the task of the step's context. `options` go to
    ``agent.run``, such as ``max_steps=``.
    """

    def run(ctx: StepContext) -> Any:
        agent = make()
        _record(agent)
        texts = [prompt(ctx), correction(ctx)]
        result = agent.run("\n\n".join(text for text in texts if text is not None), return_full_result=True, **options)
        if result.state != "success":
            raise AgentUnfinished(f"the agent has used up its {len(result.steps)} steps")
        return result.output

    return step_function(run, "an agent of smolagents")


def _record(agent: MultiStepAgent) -> None:
    """Make an agent, and those that it leads, use its model and its tools through the step."""
    agent.model = _recorded_model(agent.model)
    agent.tools = {name: tool if name == "final_answer" else _recorded_tool(tool) for name, tool in agent.tools.items()}
    for managed in agent.managed_agents.values():
        _record(managed)


def _recorded_model(model: Any) -> Any:
    made = copy.copy(model)
    if hasattr(getattr(model, "client", None), "with_options"):
        made.client = model.client.with_options(max_retries=0)  # the step is retried
    if hasattr(model, "retryer"):
        made.retryer = copy.copy(model.retryer)
        made.retryer.max_attempts = 1

    def generate(messages: list[Any], *more: Any, tools_to_call_from: list[Tool] | None = None, **named: Any) -> ChatMessage:
        def ask() -> dict[str, Any]:
            if tools_to_call_from is not None:
                named["tools_to_call_from"] = tools_to_call_from
            answer = type(made).generate(made, messages, *more, **named)
            used = answer.token_usage or TokenUsage(0, 0)
            book("", str(model.model_id), used.input_tokens, used.output_tokens)
            return _plain(answer) | {"used": [used.input_tokens, used.output_tokens]}

        known_by = [[_plain(one) for one in messages], [tool.name for tool in tools_to_call_from or ()]]
        answer = recorded_here(str(model.model_id), known_by, ask)
        return ChatMessage.from_dict(answer, token_usage=TokenUsage(*answer["used"]))

    vars(made)["generate"] = generate
    return made


def _plain(message: Any) -> dict[str, Any]:
    found: dict[str, Any] = message if isinstance(message, dict) else get_dict_from_nested_dataclasses(message, ignore_key="raw")
    return {name: found.get(name) for name in ("role", "content", "tool_calls")}


def _recorded_tool(tool: Tool) -> Tool:
    made = copy.copy(tool)

    def forward(*given: Any, **named: Any) -> Any:
        return tool_recorded_here(tool.name, [list(given), named], lambda: tool.forward(*given, **named))

    vars(made)["forward"] = forward
    return made
