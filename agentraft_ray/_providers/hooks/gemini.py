"""Hooks for the google-genai SDK, above its three HTTP libraries. Each retry is a call."""

from __future__ import annotations

import dataclasses
import functools
import json
import re
from collections.abc import AsyncIterator, Callable
from types import ModuleType
from typing import Any

from agentraft_ray._providers.hooks.exchange import (
    Exchange,
    ModelRequest,
    WireData,
    decoded,
    is_observed,
    perform,
)
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.blocking import run_blocking

_PAID = re.compile(
    r"(?P<server>\w+://[^/]+).*/(?P<model>[^/]+):(?P<operation>generateContent|"
    r"streamGenerateContent|batchGenerateContent|embedContent|batchEmbedContents|predict\w*)(\?|$)"
)


def hook_sdk(module: ModuleType) -> None:
    """Wrap the methods of `google.genai._api_client` that send one request."""
    owner = module.BaseApiClient
    blocking, asynchronous = owner._request_once, owner._async_request_once

    @functools.wraps(blocking)
    def send(client: Any, http_request: Any, *args: Any, **kwargs: Any) -> Any:
        def original(given: Any) -> Any:
            return blocking(client, given, *args, **kwargs)

        if (request := _described(http_request, is_async=False)) is None:
            return original(http_request)
        return run_blocking(perform(request, _Call(module, request, http_request, original)))

    @functools.wraps(asynchronous)
    async def async_send(client: Any, http_request: Any, *args: Any, **kwargs: Any) -> Any:
        def original(given: Any) -> Any:
            return asynchronous(client, given, *args, **kwargs)

        if (request := _described(http_request, is_async=True)) is None:
            return await original(http_request)
        return await perform(request, _Call(module, request, http_request, original))

    owner._request_once, owner._async_request_once = send, async_send


def _described(http_request: Any, *, is_async: bool) -> ModelRequest | None:
    if not is_observed() or (found := _PAID.match(http_request.url)) is None:
        return None
    is_streamed = found["operation"] == "streamGenerateContent"
    return ModelRequest(
        "gemini",
        found["operation"],
        "gemini" if is_streamed or found["operation"] == "generateContent" else None,
        found["model"],
        found["server"],
        http_request.data,
        is_streamed,
        is_async,
    )


@dataclasses.dataclass
class _Call:
    module: ModuleType
    request: ModelRequest
    http_request: Any
    original: Callable[[Any], Any]

    async def send(self, exchange: Exchange) -> Any:
        given = dataclasses.replace(self.http_request, data=exchange.request.body)
        try:
            result = await self.original(given) if self.request.is_async else self.original(given)
        except BaseException as error:
            if not isinstance(error, self.module.errors.APIError):
                exchange.failed(error)
            raise
        if not self.request.is_streamed:
            exchange.received(decoded(result.response_stream[0]))
            return result
        exchange.open_stream()
        segments, async_segments = result.segments, result.async_segments
        result.segments = lambda: exchange.tapped(segments())
        result.async_segments = lambda: _tapped(async_segments(), exchange)
        return result

    async def drain(self, result: Any) -> None:
        if self.request.is_async:
            async for _ in result:
                pass
        else:
            for _ in result.segments():
                pass

    async def supply(self, data: WireData) -> Any:
        bodies = data if isinstance(data, list) else [data]
        return self.module.HttpResponse({}, [json.dumps(body) for body in bodies])


async def _tapped(events: AsyncIterator[Json], exchange: Exchange) -> AsyncIterator[Json]:
    try:
        async for event in events:
            exchange.feed(event)
            yield event
        exchange.finish()
    finally:
        exchange.abandon()
