"""PydanticAI: an `Agent` as a step. Every request to its model and every use of a tool is recorded."""

from __future__ import annotations

import asyncio
from typing import Any

from pydantic import TypeAdapter
from pydantic_ai import Agent
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import (
    ApprovalRequired,
    CallDeferred,
    ModelRetry,
    SkipToolExecution,
    ToolFailed,
    ToolFailedError,
    ToolRetryError,
)
from pydantic_ai.messages import ModelMessagesTypeAdapter, ModelResponse, ToolCallPart, ToolReturn, ToolReturnContent
from pydantic_ai.models import ModelRequestContext
from pydantic_ai.tools import DeferredToolRequests, DeferredToolResults, RunContext, ToolDefinition

from agentraft_ray.agents.adapter import Prompt, book, correction, may_call, prompt_of, recorded, running_step, step_function
from agentraft_ray.pipeline import StepContext, StepFunction
from agentraft_ray.verifier.prompt import compact

__all__ = ["pydantic_ai"]

_RESPONSE: TypeAdapter[ModelResponse] = TypeAdapter(ModelResponse)
_RETURNED: dict[str, TypeAdapter[Any]] = {"content": TypeAdapter(ToolReturnContent), "return": TypeAdapter(ToolReturn)}


def pydantic_ai(agent: Agent[Any, Any], prompt: Prompt = prompt_of, **options: Any) -> StepFunction:
    """A step that runs `agent`: ``Step("research", pydantic_ai(agent))``. Its output is that of the agent, in the type that it declares.

    `prompt` makes the user's message of the step's context. `options` go to ``agent.run``, such as ``deps=`` or ``usage_limits=``. A tool
    that requires approval waits for a person.
    """

    async def run(ctx: StepContext) -> Any:
        given = {"instructions": correction(ctx), "conversation_id": ctx.attempt_key} | options
        settings = {"max_retries": 0} | options.get("model_settings", {})
        capabilities = [*options.get("capabilities", ()), _Recorded()]
        result = await agent.run(prompt(ctx), **given | {"model_settings": settings, "capabilities": capabilities})
        return result.output

    output_type = agent.output_type
    return step_function(run, f"the PydanticAI agent {agent.name or ''!r}", output_type if isinstance(output_type, type) else Any)


class _Recorded(AbstractCapability[Any]):  # type: ignore[misc]
    """Sends what the agent does through the step that runs it."""

    async def wrap_model_request(self, ctx: RunContext[Any], *, request_context: ModelRequestContext, handler: Any) -> ModelResponse:
        async def ask() -> Any:
            response: ModelResponse = await handler(request_context)
            used = response.usage
            where = response.provider_name or "", response.model_name or ""
            book(*where, used.input_tokens, used.output_tokens, used.cache_read_tokens, response.provider_url)
            return _RESPONSE.dump_python(response, mode="json")

        asked = request_context.model_request_parameters
        instructions = [part.content for part in asked.instruction_parts or ()]
        known_by = [_known_messages(request_context.messages), instructions, [tool.name for tool in asked.function_tools]]
        return _RESPONSE.validate_python(await recorded(request_context.model.model_name, known_by, ask))

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: ToolDefinition, args: Any, handler: Any
    ) -> Any:
        async def use() -> list[Any]:
            try:
                result = await handler(args)
            except (ModelRetry, ToolRetryError) as error:
                return ["retry", str(error)]
            except (ToolFailed, ToolFailedError) as error:
                return ["failed", str(error)]
            kind = "return" if isinstance(result, ToolReturn) else "content"
            return [kind, _RETURNED[kind].dump_python(result, mode="json")]

        kind, value = await recorded(call.tool_name, call.args_as_dict(), use, (ApprovalRequired, CallDeferred, SkipToolExecution))
        if kind in _RETURNED:
            return _RETURNED[kind].validate_python(value)
        raise ModelRetry(value) if kind == "retry" else ToolFailed(value)

    async def handle_deferred_tool_calls(self, ctx: RunContext[Any], *, requests: DeferredToolRequests) -> DeferredToolResults | None:
        step = running_step()
        if step is None:
            return None
        approved = [may_call(step, call.tool_name, call.args_as_dict()) for call in requests.approvals]
        returned = [step.ask(f"What does {call.tool_name} return for {compact(call.args_as_dict())}?") for call in requests.calls]
        answers = iter(await asyncio.gather(*approved, *returned))
        approvals = {call.tool_call_id: next(answers) for call in requests.approvals}
        return requests.build_results(approvals=approvals, calls={call.tool_call_id: next(answers) for call in requests.calls})


def _known_messages(messages: Any) -> list[Any]:
    """What the messages say, without times and the ids of this run."""
    plain = ModelMessagesTypeAdapter.dump_python(messages, mode="json")
    return [[{name: value for name, value in part.items() if name != "timestamp"} for part in message["parts"]] for message in plain]
