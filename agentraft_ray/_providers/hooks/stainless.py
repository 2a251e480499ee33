"""Hooks for the openai and anthropic SDKs, which share the design of their generator, Stainless.

A call is intercepted in the client's `request`, above signing and retries. Its responses are read
or supplied in the `send` method of httpx, where they are still wire data.
"""

from __future__ import annotations

import copy
import functools
import inspect
import json
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from contextvars import ContextVar
from datetime import timedelta
from types import ModuleType
from typing import Any

from agentraft_ray._providers.hooks.event_streams import AwsEvents, ServerSentEvents
from agentraft_ray._providers.hooks.exchange import (
    Exchange,
    ModelRequest,
    WireData,
    current_recorder,
    decoded,
    inherited,
    is_observed,
    perform,
)
from agentraft_ray._providers.responses import Wire
from agentraft_ray._util.blocking import run_blocking
from agentraft_ray._util.running_step import assigned

_PAID: dict[str, Wire | None] = {
    "/chat/completions": "openai_chat",
    "/responses": "openai_responses",
    "/v1/messages": "anthropic",
    "/audio/speech": None,
    "/audio/transcriptions": None,
    "/audio/translations": None,
    "/batches": None,
    "/completions": None,
    "/embeddings": None,
    "/images/edits": None,
    "/images/generations": None,
    "/images/variations": None,
    "/responses/compact": None,
    "/v1/complete": None,
    "/v1/messages/batches": None,
    "/videos": None,
}
_AWS_STREAM = "/invoke-with-response-stream"
# The clients for Bedrock and Vertex AI rewrite the path. Any other request fetches credentials.
_SENT_PATHS = (*_PAID, "/invoke", _AWS_STREAM, ":rawPredict", ":streamRawPredict")
_CONVERSATION_PATHS = (
    *(path for path, wire in _PAID.items() if wire),
    *("/api/chat", "/converse", "/converse-stream", "/invoke", _AWS_STREAM),
    *(":generateContent", ":streamGenerateContent"),
)

_target: ContextVar[Exchange | WireData | None] = ContextVar("agentraft_httpx", default=None)
"""The exchange that receives the response of the running call, or the response to supply."""


def hook_sdk(module: ModuleType) -> None:
    """Wrap the `request` methods in an SDK's `_base_client` module."""
    sdk = module.__name__.partition(".")[0]
    blocking, asynchronous = module.SyncAPIClient.request, module.AsyncAPIClient.request

    @functools.wraps(blocking)
    def request(client: Any, cast_to: Any, options: Any, *args: Any, **kwargs: Any) -> Any:
        def original(options: Any) -> Any:
            return blocking(client, cast_to, options, *args, **kwargs)

        if not _is_paid(options):
            return original(options)
        if _needs_preparing(client):
            options = client._copy_and_prepare(options)
        call = _Call(sdk, client, options, original, is_async=False)
        return run_blocking(perform(call.request, call))

    @functools.wraps(asynchronous)
    async def async_request(client: Any, cast_to: Any, options: Any, **kwargs: Any) -> Any:
        original = functools.partial(asynchronous, client, cast_to, **kwargs)
        if not _is_paid(options):
            return await original(options)
        if _needs_preparing(client):
            options = await client._copy_and_prepare(options)
        call = _Call(sdk, client, options, original, is_async=True)
        return await perform(call.request, call)

    module.SyncAPIClient.request, module.AsyncAPIClient.request = request, async_request


def _is_paid(options: Any) -> bool:
    return (
        is_observed()
        and options.method.lower() == "post"
        and options.url.partition("?")[0] in _PAID
    )


def _needs_preparing(client: Any) -> bool:
    """Return True if a recorder would otherwise see the SDK's objects instead of JSON data."""
    return inherited(current_recorder) is not None and hasattr(client, "_copy_and_prepare")


class _Call:
    def __init__(
        self, sdk: str, client: Any, options: Any, original: Callable[[Any], Any], *, is_async: bool
    ) -> None:
        given = options.json_data if isinstance(options.json_data, Mapping) else {}
        body, path = {**given, **(options.extra_json or {})}, options.url.partition("?")[0]
        self._options, self._original = options, original
        self.request = ModelRequest(
            "bedrock" if "Bedrock" in type(client).__name__ else sdk,
            path,
            _PAID[path],
            str(body.get("model") or ""),
            str(client.base_url),
            body,
            bool(body.get("stream")),
            is_async,
        )

    async def send(self, exchange: Exchange) -> Any:
        options = self._options
        if exchange.is_recorded:
            options = copy.copy(options)
            options.json_data, options.extra_json = dict(exchange.request.body), None
            options.post_parser = lambda result: result  # `supply` parses structured output.
        return await self._call(options, exchange)

    async def drain(self, result: Any) -> None:
        stream = result.parse() if hasattr(result, "http_response") else result
        if self.request.is_async:
            async for _ in await stream if inspect.isawaitable(stream) else stream:
                pass
        else:
            for _ in stream:
                pass

    async def supply(self, data: WireData) -> Any:
        return await self._call(self._options, data)

    async def _call(self, options: Any, target: Exchange | WireData) -> Any:
        with assigned(_target, target):
            result = self._original(options)
            return await result if self.request.is_async else result


def hook_httpx(httpx: ModuleType) -> None:
    """Wrap the `send` methods of httpx or httpx2."""
    blocking, asynchronous = httpx.Client.send, httpx.AsyncClient.send

    @functools.wraps(blocking)
    def send(client: Any, request: Any, **options: Any) -> Any:
        if (target := _target_of(request)) is None:
            return blocking(client, request, **options)
        if not isinstance(target, Exchange):
            return _supplied(httpx, request, target)
        with _attempt(target):
            response = blocking(client, request, **options)
            if _needs_body(target.request):
                response.read()
        return _reported(response, target)

    @functools.wraps(asynchronous)
    async def async_send(client: Any, request: Any, **options: Any) -> Any:
        if (target := _target_of(request)) is None:
            return await asynchronous(client, request, **options)
        if not isinstance(target, Exchange):
            return _supplied(httpx, request, target)
        with _attempt(target):
            response = await asynchronous(client, request, **options)
            if _needs_body(target.request):
                await response.aread()
        return _reported(response, target)

    httpx.Client.send, httpx.AsyncClient.send = send, async_send


def _target_of(request: Any) -> Exchange | WireData | None:
    target = _target.get()
    if target is None and (recorder := inherited(current_recorder)) and _is_for_model(request):
        recorder.bypassed(request.url.path)
    return target if target is not None and request.url.path.endswith(_SENT_PATHS) else None


def _is_for_model(request: Any) -> bool:
    if request.method != "POST" or not request.url.path.endswith(_CONVERSATION_PATHS):
        return False
    # Other services have such paths too. A streamed upload has no content yet.
    body = decoded(getattr(request, "_content", b""))
    return "contents" in body or "model" in body or request.url.path.startswith("/model/")


@contextmanager
def _attempt(exchange: Exchange) -> Iterator[None]:
    try:
        with assigned(_target, None):  # A transport may pass the request to another client.
            yield
    except BaseException as error:
        exchange.failed(error)
        raise


def _needs_body(request: ModelRequest) -> bool:
    return request.wire is not None and not request.is_streamed


def _codec(request: Any) -> AwsEvents | ServerSentEvents:
    return AwsEvents() if request.url.path.endswith(_AWS_STREAM) else ServerSentEvents()


def _supplied(httpx: ModuleType, request: Any, data: WireData) -> Any:
    if isinstance(data, list):
        codec = _codec(request)
        kind, content = codec.content_type, b"".join(map(codec.encode, data))
    else:
        kind, content = "application/json", json.dumps(data).encode()
    response = httpx.Response(200, headers={"content-type": kind}, content=content, request=request)
    response.elapsed = timedelta()
    return response


def _reported(response: Any, exchange: Exchange) -> Any:
    exchange.responded(response.status_code)
    if response.is_success and exchange.request.is_streamed:
        exchange.open_stream()
        _Tap(response, exchange)
    elif response.is_success:
        exchange.received(decoded(response.content) if response.is_closed else {})
    return response


class _Tap:
    """The replacement for the methods with which an SDK reads and closes a streamed response."""

    def __init__(self, response: Any, exchange: Exchange) -> None:
        self._exchange, self._codec = exchange, _codec(response.request)
        self._is_reading = False  # httpx closes a response itself before the last chunk is decoded.
        for name in ("iter_bytes", "aiter_bytes"):
            setattr(response, name, functools.partial(getattr(self, name), getattr(response, name)))
        for name in ("close", "aclose"):
            setattr(response, name, functools.partial(self.close, getattr(response, name)))

    def iter_bytes(self, read: Callable[..., Any], *args: Any, **kwargs: Any) -> Iterator[bytes]:
        with self._reading():
            for chunk in read(*args, **kwargs):
                self._feed(chunk)
                yield chunk
                self._is_reading = True

    async def aiter_bytes(
        self, read: Callable[..., Any], *args: Any, **kwargs: Any
    ) -> AsyncIterator[bytes]:
        with self._reading():
            async with aclosing(read(*args, **kwargs)) as chunks:
                async for chunk in chunks:
                    self._feed(chunk)
                    yield chunk
                    self._is_reading = True

    def close(self, close: Callable[[], Any]) -> Any:
        if not self._is_reading:
            self._exchange.abandon()
        return close()

    @contextmanager
    def _reading(self) -> Iterator[None]:
        self._is_reading = True
        try:
            yield
            self._exchange.finish()
        finally:
            self._exchange.abandon()

    def _feed(self, chunk: bytes) -> None:
        self._is_reading = False
        for event in self._codec.decode(chunk):
            self._exchange.feed(event)
            if event.get("error"):  # The SDK raises its own exception for this event.
                self._exchange.abandon()
        if self._codec.is_done:
            self._exchange.finish()
