"""Google ADK: an agent as a step. Every answer of a model and every use of a tool is recorded, with what the tool does to the session."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator
from typing import Any

from google.adk.agents import BaseAgent, LlmAgent, RunConfig
from google.adk.events.event_actions import EventActions
from google.adk.flows.llm_flows.functions import REQUEST_CONFIRMATION_FUNCTION_CALL_NAME
from google.adk.models import BaseLlm, LlmResponse
from google.adk.runners import InMemoryRunner
from google.adk.tools import BaseTool, FunctionTool
from google.genai import types
from pydantic_core import to_jsonable_python

from agentraft_ray.agents.adapter import Prompt, book, correction, may_call, prompt_of, recorded, step_function
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["AgentFailed", "adk"]

_USER = "agentraft"
_CONFIG = RunConfig(max_llm_calls=50)


class AgentFailed(Exception):
    """A model has answered with an error."""


def adk(agent: BaseAgent, prompt: Prompt = prompt_of, config: RunConfig = _CONFIG) -> StepFunction:
    """A step that runs `agent`: ``Step("research", adk(agent))``. Its output is the text of the last answer.

    `prompt` makes the user's message of the step's context. `config` is ADK's; without it an attempt may ask models 50 times. A tool that
    requires confirmation waits for a person. Tools of toolsets are used, and not recorded.
    """
    copied = agent.clone()
    _record(copied)

    async def run(ctx: StepContext) -> str:
        runner = InMemoryRunner(copied, app_name=_USER)
        session = await runner.session_service.create_session(app_name=_USER, user_id=_USER, session_id=ctx.attempt_key)
        message = types.UserContent([text for text in (prompt(ctx), correction(ctx)) if text is not None])
        while True:
            text, asked = "", []
            async for event in runner.run_async(user_id=_USER, session_id=session.id, new_message=message, run_config=config):
                if event.error_code:
                    raise AgentFailed(f"{event.error_code}: {event.error_message}")
                asked += [call for call in event.get_function_calls() if call.name == REQUEST_CONFIRMATION_FUNCTION_CALL_NAME]
                if event.is_final_response() and event.content is not None:
                    text = "".join(part.text for part in event.content.parts or () if part.text and not part.thought) or text
            if not asked:
                return text
            answers = await asyncio.gather(*(_confirmed(ctx, call) for call in asked))
            message = types.Content(role="user", parts=[types.Part(function_response=one) for one in answers])

    returns = agent.output_schema if isinstance(agent, LlmAgent) and isinstance(agent.output_schema, type) else str
    return step_function(run, f"the agent {agent.name!r}", returns)


async def _confirmed(ctx: StepContext, call: types.FunctionCall) -> types.FunctionResponse:
    asked = (call.args or {})["originalFunctionCall"]
    response = {"confirmed": await may_call(ctx, asked["name"], asked.get("args", {}))}
    return types.FunctionResponse(id=call.id, name=call.name, response=response)


def _record(agent: BaseAgent) -> None:
    """Make a copied agent, and those below it, use models and tools through the step."""
    if isinstance(agent, LlmAgent):
        if agent.model:
            agent.model = _recorded_model(agent.canonical_model)
        tools = [FunctionTool(one) if callable(one) and not isinstance(one, BaseTool) else one for one in agent.tools]
        agent.tools = [_recorded_tool(one) if isinstance(one, BaseTool) else one for one in tools]
    for one in agent.sub_agents:
        _record(one)


def _recorded_model(model: BaseLlm) -> BaseLlm:
    made = model.model_copy()

    async def generate(request: Any, *_: Any, **__: Any) -> AsyncIterator[LlmResponse]:
        async def ask() -> list[Any]:
            answers = [answer async for answer in model.generate_content_async(request, False)]
            for used in (answer.usage_metadata for answer in answers if answer.usage_metadata is not None):
                tokens_out = (used.candidates_token_count or 0) + (used.thoughts_token_count or 0)
                book("google", model.model, used.prompt_token_count or 0, tokens_out, used.cached_content_token_count or 0)
            return [answer.model_dump(mode="json", exclude_none=True) for answer in answers]

        contents = [_without_ids(content.model_dump(mode="json", exclude_none=True)) for content in request.contents]
        known_by = [contents, str(request.config.system_instruction or ""), sorted(request.tools_dict)]
        for answer in await recorded(model.model, known_by, ask):
            yield LlmResponse.model_validate(answer)

    object.__setattr__(made, "generate_content_async", generate)
    return made


def _without_ids(content: dict[str, Any]) -> dict[str, Any]:
    """ADK gives calls new ids each time where the model gives them none."""
    for part in content.get("parts", ()):
        for kind in ("function_call", "function_response"):
            part.get(kind, {}).pop("id", None)
    return content


def _recorded_tool(tool: BaseTool) -> BaseTool:
    made = copy.copy(tool)

    async def run_async(*, args: dict[str, Any], tool_context: Any) -> Any:
        async def use() -> list[Any]:
            result = await tool.run_async(args=args, tool_context=tool_context)
            return [to_jsonable_python(result), tool_context.actions.model_dump(mode="json", exclude_defaults=True)]

        result, did = await recorded(tool.name, args, use)
        actions = EventActions.model_validate(did)
        tool_context.state.update(actions.state_delta)
        for name in actions.model_fields_set - {"state_delta"}:
            setattr(tool_context.actions, name, getattr(actions, name))
        return result

    vars(made)["run_async"] = run_async
    return made
