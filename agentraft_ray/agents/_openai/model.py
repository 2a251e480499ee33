"""Journaling, cost accounting and truncation checks for OpenAI Agents SDK model calls.

`ModelResponse` has no finish reason, service tier or model name, so they are read from the
provider's raw response.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any, Protocol

from agents import Model, ModelBehaviorError, ModelProvider, ModelResponse, ModelTracing, Usage
from agents.usage import deserialize_usage, serialize_usage
from openai.types.responses import Response, ResponseCompletedEvent

from agentraft_ray._providers.callers import adapter_call
from agentraft_ray._providers.limited_calls import limited, model_names
from agentraft_ray._providers.responses import ProviderTool, interpret
from agentraft_ray._util.running_step import assigned
from agentraft_ray.agents._model_call import CheckedModelCall
from agentraft_ray.agents._openai import private
from agentraft_ray.agents.adapter import AgentUnfinished
from agentraft_ray.agents.costs import ModelUsage, charge

__all__ = ["JournaledProvider", "JournaledSdkModel", "Request"]

Request = Callable[[Any, ModelTracing], Awaitable[dict[str, Any]]]
"""A function that sends input items to a model and returns the response as plain data."""

_FAILED_EVENTS = ("response.incomplete", "response.failed", "response.error", "error")
_PARAMETERS = (
    "system_instructions",
    "input",
    "model_settings",
    "tools",
    "output_schema",
    "handoffs",
    "tracing",
)


class _Journal(Protocol):
    async def respond(
        self, name: str, options: dict[str, Any], request: Request, tools: Sequence[ProviderTool]
    ) -> dict[str, Any]:
        """Return the response to a model call, from the journal or from `request`."""


@dataclass(slots=True)
class _Receipt:
    """The details of a model response that the SDK discards.

    `finish_reason` stays "stop" for APIs that do not report finish reasons.
    """

    call: CheckedModelCall
    model: str | None = None
    service_tier: str | None = None
    finish_reason: str | None = "stop"
    usage: Any = None

    def read(self, raw: Any) -> None:
        """Take the details from a response, a chat completion or a chunk of one."""
        self.model = getattr(raw, "model", None) or self.model
        self.service_tier = getattr(raw, "service_tier", None) or self.service_tier
        for choice in (getattr(raw, "choices", None) or ())[:1]:
            self.finish_reason = choice.finish_reason or self.finish_reason

    def check(self, output: list[Any]) -> None:
        """Raise AgentUnfinished if the response is incomplete."""
        body = {"status": "completed", "output": [_dump(item) for item in output]}
        described = interpret("openai_responses", body)
        # The SDK passes a refusal in the output to the run's error handlers.
        handled = ["refusal"] if described.reason == "refusal" else []
        if described.is_complete or (handled and self.finish_reason != "stop"):
            described = replace(described, reason=self.finish_reason)
        self.call.check(self.call.response(described), handled)


_receipt: ContextVar[_Receipt] = ContextVar("agentraft_openai_receipt")


class _ObservedStream:
    """A stream wrapper that copies the details of each chat completion chunk to a `_Receipt`."""

    def __init__(self, stream: Any, receipt: _Receipt) -> None:
        self._stream = stream
        self._chunks = aiter(stream)
        self._receipt = receipt

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def __aiter__(self) -> _ObservedStream:
        return self

    async def __anext__(self) -> Any:
        chunk = await anext(self._chunks)
        self._receipt.read(chunk)
        return chunk


def _observe(raw: Any) -> Any:
    """Copy the details of a provider's response into the current `_Receipt`."""
    receipt = _receipt.get()
    # This is a Chat Completions response. A streamed response arrives in a tuple.
    if isinstance(raw, tuple) or hasattr(raw, "choices"):
        receipt.finish_reason = None
    if isinstance(raw, tuple):
        return raw[0], _ObservedStream(raw[1], receipt)
    receipt.read(raw)
    return raw


class JournaledSdkModel(Model):  # type: ignore[misc]
    """A model whose responses pass through the journal of one agent run."""

    def __init__(self, model: Model, journal: _Journal) -> None:
        self._model: Model = model._model if isinstance(model, JournaledSdkModel) else model
        self._journal = journal
        self._name = str(getattr(self._model, "model", type(self._model).__name__))
        for name in ("get_default_model_settings", "get_retry_advice", *private.MODEL_METHODS):
            setattr(self, name, getattr(self._model, name))

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_model"), name)

    async def get_response(self, *args: Any, **kwargs: Any) -> ModelResponse:
        """Return the model's response, from the journal or from a live request."""
        options = dict(zip(_PARAMETERS, args, strict=False)) | kwargs

        async def send(receipt: _Receipt, items: Any, tracing: ModelTracing) -> dict[str, Any]:
            response = await private.observed(self._model, _observe).get_response(
                **options | {"input": items, "tracing": tracing}
            )
            receipt.usage = response.usage
            receipt.check(response.output)
            details = {
                "response_id": response.response_id,
                "request_id": response.request_id,
                "raw_usage": response.raw_usage,
            }
            return {
                "output": [_dump(item) for item in response.output],
                "usage": serialize_usage(response.usage),
                "details": details,
            }

        data = await self._respond(options, send)
        return ModelResponse(
            Response.model_construct(output=data["output"]).output,
            deserialize_usage(data["usage"]),
            **data["details"],
        )

    async def stream_response(self, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        """Stream a model response; see `Model.stream_response`.

        The final event is emitted once the response is journaled. A replayed response has only that
        event.
        """
        options = dict(zip(_PARAMETERS, args, strict=False)) | kwargs
        events: asyncio.Queue[Any] = asyncio.Queue()
        response = asyncio.ensure_future(
            self._respond(options, functools.partial(self._read_stream, options, events))
        )
        response.add_done_callback(lambda _: events.put_nowait(None))
        try:
            while (event := await events.get()) is not None:
                yield event
        finally:
            response.cancel()
        data = response.result()
        yield ResponseCompletedEvent.model_construct(
            type="response.completed", sequence_number=data.pop("sequence_number"), response=data
        )

    async def _read_stream(
        self,
        options: dict[str, Any],
        events: asyncio.Queue[Any],
        receipt: _Receipt,
        items: Any,
        tracing: ModelTracing,
    ) -> dict[str, Any]:
        options = options | {"input": items, "tracing": tracing}
        positional, output, last = [options.pop(name) for name in _PARAMETERS], [], None
        async for event in private.observed(self._model, _observe).stream_response(
            *positional, **options
        ):
            if event.type == "response.output_item.done":
                output.append(event.item)
            if event.type != "response.completed" and event.type not in _FAILED_EVENTS:
                events.put_nowait(event)
                continue
            last = event
            if hasattr(event, "response"):
                receipt.usage = event.response.usage
                receipt.model = receipt.model or event.response.model
                receipt.service_tier = receipt.service_tier or event.response.service_tier
        if last is None or last.type != "response.completed":
            raise AgentUnfinished(
                f"The stream of model {self._name!r} ended early (final event: "
                f"{getattr(last, 'type', None)!r})."
            )
        output = last.response.output or output
        receipt.check(output)
        # Omit the parts that echo the request, which would be recorded again in every turn.
        summary = _dump(last.response, exclude={"output", "instructions", "tools"})
        return summary | {
            "output": [_dump(item) for item in output],
            "tools": [],
            "sequence_number": last.sequence_number,
        }

    async def _respond(
        self, options: dict[str, Any], send: Callable[..., Awaitable[dict[str, Any]]]
    ) -> dict[str, Any]:
        call = CheckedModelCall(self._name, checks_arguments=False)

        async def request(items: Any, tracing: ModelTracing) -> dict[str, Any]:
            receipt = _Receipt(call)
            try:
                with assigned(_receipt, receipt), call.sending():
                    data = await send(receipt, items, tracing)
                receipt.usage = receipt.usage or Usage()  # Empty usage makes the cost unknown.
                return data
            except ModelBehaviorError as error:
                receipt.usage = receipt.usage or private.usage_of(error)
                raise
            finally:
                if receipt.usage is not None:
                    charge(self._usage(receipt, options["model_settings"]))

        async def limited_request(items: Any, tracing: ModelTracing) -> dict[str, Any]:
            provider, base_url = self._provider()
            async with limited(
                model_names(provider, self._name, base_url),
                prompt=(options.get("system_instructions"), items),
            ):
                with adapter_call((provider, self._name)):
                    return await request(items, tracing)

        return await self._journal.respond(
            self._name, options, limited_request, call.provider_tools
        )

    def _provider(self) -> tuple[str, object]:
        """Return the name of the provider, or "" if it is unknown, and its base URL."""
        client = private.client_of(self._model)
        return "" if client is None else "openai", getattr(client or self._model, "base_url", None)

    def _usage(self, receipt: _Receipt, settings: Any) -> ModelUsage:
        (provider, base_url), usage = self._provider(), receipt.usage
        requested = [
            extra.get("service_tier")
            for extra in (settings.extra_args, settings.extra_body)
            if isinstance(extra, dict)
        ]
        return ModelUsage(
            provider,
            receipt.model or self._name,
            usage.input_tokens or 0,
            usage.output_tokens or 0,
            getattr(usage.input_tokens_details, "cached_tokens", 0) or 0,
            getattr(usage.input_tokens_details, "cache_write_tokens", 0) or 0,
            receipt.service_tier or next(filter(None, requested), None),
            str(base_url) if base_url else None,
            self._name,
        )


class JournaledProvider(ModelProvider):  # type: ignore[misc]
    """A model provider that wraps another provider's models in the journal."""

    def __init__(self, provider: ModelProvider, journal: _Journal) -> None:
        self._provider = provider
        self._journal = journal

    def get_model(self, model_name: str | None) -> Model:
        """Return the named model, wrapped so that its calls are journaled."""
        return JournaledSdkModel(self._provider.get_model(model_name), self._journal)


def _dump(value: Any, exclude: set[str] | None = None) -> dict[str, Any]:
    """Return only the fields that the provider sent, under their wire names.

    Any other field would be sent back in the next request.
    """
    data: dict[str, Any] = value.model_dump(
        mode="json", by_alias=True, exclude_unset=True, exclude=exclude, warnings=False
    )
    return data
