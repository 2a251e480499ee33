"""A scripted PydanticAI model, and helpers that run agents as steps."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from typing import Any

from pydantic_ai.messages import (
    ModelMessage,
    ModelRequest,
    ModelResponse,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
)
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, FunctionModel
from pydantic_ai.usage import RequestUsage

from agentraft_ray import Coordinator, Pipeline, RunResult, Step, Task, wrap
from agentraft_ray.pipeline import StepFunction
from agentraft_ray.testing._crashes import CrashingHost, Reviewer
from agentraft_ray.verifier import CallableVerifier

TASK = Task("Go", id="run")
TOKENS = 11  # The tokens of each response that is not streamed.
Reply = str | list[tuple[str, dict[str, Any]]]
"""A final text, or tool calls."""


def transcript(messages: list[ModelMessage]) -> list[str]:
    """Return the prompts and tool results in a conversation, as a provider would receive them."""
    lines = []
    for part in (
        part for message in messages if isinstance(message, ModelRequest) for part in message.parts
    ):
        if isinstance(part, ToolReturnPart):
            lines.append(
                part.model_response_str()
                + "".join(f" <{file.media_type} {file.identifier}>" for file in part.files)
            )
        else:
            lines.append(str(getattr(part, "content", type(part).__name__)))
    return lines


def model_of(reply: Callable[[list[ModelMessage]], Reply], log: list[Any]) -> FunctionModel:
    """Return a model that appends the transcript of each request to `log`."""

    async def respond(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        log.append([*([info.instructions] if info.instructions else []), *transcript(messages)])
        answer = reply(messages)
        parts = (
            [TextPart(answer)]
            if isinstance(answer, str)
            else [ToolCallPart(*call, f"id{at}") for at, call in enumerate(answer)]
        )
        return ModelResponse(parts, usage=RequestUsage(input_tokens=TOKENS - 1, output_tokens=1))

    async def stream(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[Any]:
        for at, part in enumerate((await respond(messages, info)).parts):
            if isinstance(part, TextPart):
                for letter in part.content:
                    yield letter
            else:
                yield {
                    at: DeltaToolCall(
                        part.tool_name, json.dumps(part.args), tool_call_id=part.tool_call_id
                    )
                }

    return FunctionModel(respond, stream_function=stream)


def scripted(log: list[Any], *replies: Reply) -> FunctionModel:
    """Return a model that gives `replies` in order, and then the text "done"."""
    return model_of(
        lambda messages: (*replies, "done")[
            sum(isinstance(message, ModelResponse) for message in messages)
        ],
        log,
    )


def coordinator_of(
    step: StepFunction,
    store: Any = "memory",
    verify: Callable[[Any], Any] = lambda _: True,
    **options: Any,
) -> Coordinator:
    pipeline = Pipeline([Step("agent", step)])
    return wrap(pipeline, store=store, verifier=CallableVerifier(verify), **options)


async def run_step(
    step: StepFunction, answer: Reviewer | None = None, task: Task = TASK, **options: Any
) -> RunResult:
    return await CrashingHost(lambda store: coordinator_of(step, store, **options)).run(
        task, answer
    )
