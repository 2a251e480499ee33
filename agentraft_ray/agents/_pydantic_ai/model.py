"""Journaling, cost accounting and truncation checks for PydanticAI model calls."""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from pydantic_ai.exceptions import FallbackExceptionGroup
from pydantic_ai.messages import (
    ModelMessage,
    ModelMessagesTypeAdapter,
    ModelRequestAttempt,
    ModelResponse,
    ModelResponseStreamEvent,
)
from pydantic_ai.models import (
    CompletedStreamedResponse,
    Model,
    ModelRequestParameters,
    StreamedResponse,
)
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.settings import ModelSettings
from pydantic_ai.tools import RunContext
from pydantic_ai.usage import RequestUsage

from agentraft_ray._providers import responses
from agentraft_ray._providers.callers import adapter_call
from agentraft_ray._providers.limited_calls import limited, limits_for, model_names
from agentraft_ray.agents._model_call import CheckedModelCall
from agentraft_ray.agents.agent_run import AgentRun, Turn
from agentraft_ray.agents.costs import ModelUsage, charge
from agentraft_ray.agents.transcript import Message, ModelView, Response, text_of

__all__ = ["JournaledModel"]

# The model classes whose protocol ends every response with a finish reason. Snowflake's uses
# OpenAI's protocol, but omits the reason.
_HAS_FINISH_REASON = frozenset(
    {
        "AnthropicModel",
        "BedrockConverseModel",
        "GoogleModel",
        "GroqModel",
        "HuggingFaceModel",
        "MistralModel",
        "OpenAIChatModel",
        "OpenAIResponsesModel",
    }
)


class JournaledModel(WrapperModel):  # type: ignore[misc]
    """A model whose responses go through one turn's journal.

    Args:
        wrapped: The model that sends the requests.
        run: The journal of the agent's run.
        turn: The current turn.
        waits_for_outage: Whether to wait for an unavailable provider. If not, the error is raised
            so that the agent can fall back.
    """

    def __init__(
        self, wrapped: Model, run: AgentRun, turn: Turn, *, waits_for_outage: bool
    ) -> None:
        super().__init__(wrapped)
        self._run = run
        self._turn = turn
        self._waits_for_outage = waits_for_outage

    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        """Return the recorded response, or request and record it."""
        self._check_hosted_tools(model_settings, model_request_parameters)
        return await self._journaled(
            messages,
            lambda: _with_limits(self.wrapped).request(
                messages, model_settings, model_request_parameters
            ),
        )

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: RunContext[Any] | None = None,
    ) -> AsyncIterator[StreamedResponse]:
        """Read the whole stream and record the response before delivering any event.

        A replayed response has no delta events.
        """
        self._check_hosted_tools(model_settings, model_request_parameters)
        events: list[ModelResponseStreamEvent] = []

        async def read() -> ModelResponse:
            async with _with_limits(self.wrapped).request_stream(
                messages, model_settings, model_request_parameters, run_context
            ) as stream:
                try:
                    events[:] = [event async for event in stream]
                except BaseException:
                    if stream.usage.total_tokens:
                        self._charge(stream.get())
                    raise
            return stream.get()

        response = await self._journaled(messages, read)
        yield CompletedStreamedResponse(
            response,
            model_request_parameters=model_request_parameters,
            replay_events=events or True,
        )

    def _check_hosted_tools(
        self, settings: ModelSettings | None, parameters: ModelRequestParameters
    ) -> None:
        tools = [
            {"type": tool.kind, "server_label": getattr(tool, "id", None)}
            for tool in parameters.native_tools
        ]
        defaults = (model.settings for model in _leaves(self.wrapped))
        self._run.check_hosted_tools({"tools": tools}, settings, *defaults)

    async def _journaled(
        self, messages: list[ModelMessage], send: Callable[[], Awaitable[ModelResponse]]
    ) -> ModelResponse:
        call = CheckedModelCall(self.model_name, checks_arguments=False)

        async def request() -> Any:
            try:
                with call.sending():
                    response = await send()
            except FallbackExceptionGroup as error:
                self._charge_attempts(error.attempts)
                raise
            self._charge(response)
            _check_finished(call, response, self._served_by(response))
            return ModelMessagesTypeAdapter.dump_python([response], mode="json")[0]

        async def metered_request() -> Any:
            with adapter_call(*((leaf.system, leaf.model_name) for leaf in _leaves(self.wrapped))):
                return await request()

        view = ModelView(
            [getattr(message, "instructions", None) for message in messages[-1:]],
            _latest_first(messages),
            _response_of,
            call.provider_tools,
        )
        data = await self._turn.model(
            self.model_name, metered_request, view, waits_for_outage=self._waits_for_outage
        )
        return ModelMessagesTypeAdapter.validate_python([data])[0]

    def _charge(self, response: ModelResponse) -> None:
        self._charge_attempts(response.failed_attempts or ())
        # Polling a background job is free.
        if response.state != "suspended" or response.usage.total_tokens:
            tier = (response.provider_details or {}).get("service_tier")
            _charge(self._served_by(response), response.model_name, response.usage, tier)

    def _charge_attempts(self, attempts: Sequence[ModelRequestAttempt]) -> None:
        """Charge the responses that a `FallbackModel` has discarded."""
        for attempt in attempts:
            if attempt.usage is not None:
                _charge(self._served_by(attempt), attempt.model_name, attempt.usage, None)

    def _served_by(self, response: ModelResponse | ModelRequestAttempt) -> Model:
        """Return the member of a `FallbackModel` that best matches a response.

        The match is inexact because providers append versions to model names.
        """
        name, url = response.model_name or "", getattr(response, "provider_url", None)

        def match(model: Model) -> tuple[bool, bool, int]:
            prefix = len(model.model_name) if name.startswith(model.model_name) else 0
            return (
                url is not None and model.base_url == url,
                model.system == response.provider_name,
                prefix,
            )

        return max(_leaves(self.wrapped), key=match)


class _LimitedModel(WrapperModel):  # type: ignore[misc]
    """A single model whose requests wait for its rate limits."""

    async def request(self, *args: Any, **kwargs: Any) -> ModelResponse:
        async with limited(_limit_names(self.wrapped), prompt=args[:1]) as call:
            response = await self.wrapped.request(*args, **kwargs)
            call.tokens = response.usage.total_tokens
        return response

    @asynccontextmanager
    async def request_stream(self, *args: Any, **kwargs: Any) -> AsyncIterator[StreamedResponse]:
        async with (
            limited(_limit_names(self.wrapped), prompt=args[:1]) as call,
            self.wrapped.request_stream(*args, **kwargs) as stream,
        ):
            yield stream
            call.tokens = stream.usage.total_tokens


def _with_limits(model: Model) -> Model:
    """Return a copy of a model in which each fallback member has its own rate limits."""
    if not any(limits_for(_limit_names(leaf)) for leaf in _leaves(model)):
        return model
    if not isinstance(model, (WrapperModel, FallbackModel)):
        return _LimitedModel(model)
    changed = copy.copy(model)
    if isinstance(model, WrapperModel):
        changed.wrapped = _with_limits(model.wrapped)
    else:
        changed.models = [_with_limits(member) for member in model.models]
    return changed


def _limit_names(model: Model) -> Iterator[str]:
    yield from model_names(model.system, model.model_name, model.base_url)


def _latest_first(messages: list[ModelMessage]) -> Iterator[Message]:
    for message in reversed(messages):
        if isinstance(message, ModelResponse):
            yield "assistant", ""
            continue
        for part in reversed(message.parts):
            if part.part_kind == "system-prompt":
                yield "system", part.content
            elif part.part_kind == "user-prompt":
                yield (
                    "user",
                    part.content
                    if isinstance(part.content, str)
                    else text_of([_text_in(item) for item in part.content]),
                )
            elif part.part_kind == "retry-prompt" and part.tool_name is None:
                yield "user", part.model_response()


def _text_in(item: Any) -> Any:
    return item.content if getattr(item, "kind", None) == "text-content" else item


def _response_of(data: dict[str, Any]) -> Response:
    parts = data["parts"]
    text = "".join(part["content"] for part in parts if part["part_kind"] == "text")
    return text, [
        (part["tool_name"], part["args"]) for part in parts if part["part_kind"] == "tool-call"
    ]


def _leaves(model: Model) -> Iterator[Model]:
    if isinstance(model, WrapperModel):
        yield from _leaves(model.wrapped)
    elif isinstance(model, FallbackModel):
        for member in model.models:
            yield from _leaves(member)
    else:
        yield model


def _charge(model: Model, name: str | None, usage: RequestUsage, tier: str | None) -> None:
    charge(
        ModelUsage(
            provider=model.system,
            model=name or model.model_name,
            input_tokens=usage.input_tokens,
            output_tokens=usage.output_tokens,
            cache_read_tokens=usage.cache_read_tokens,
            cache_write_tokens=usage.cache_write_tokens,
            service_tier=tier,
            base_url=model.base_url,
            requested_model=model.model_name,
        )
    )


def _check_finished(call: CheckedModelCall, response: ModelResponse, model: Model) -> None:
    """Raise AgentUnfinished if a response is incomplete."""
    classes = {kind.__name__ for kind in type(model).__mro__}
    needs_reason = "SnowflakeModel" not in classes and not classes.isdisjoint(_HAS_FINISH_REASON)
    received = call.response(
        _described(response), model.model_name if response.failed_attempts else None
    )
    if response.state == "suspended":  # PydanticAI requests the rest.
        call.check(received, [received.reason])
    else:
        call.check(received, [] if needs_reason else [None])


def _described(response: ModelResponse) -> responses.ModelResponse:
    reason = response.finish_reason or (response.provider_details or {}).get("finish_reason")
    return responses.ModelResponse(
        reason if response.state == "complete" else response.state,
        tool_calls=tuple(
            responses.ToolCall(part.tool_name, part.args) for part in response.tool_calls
        ),
        provider_tools=tuple(
            responses.ProviderTool(part.tool_name, part.args, result.content)
            for part, result in response.native_tool_calls
        ),
    )
