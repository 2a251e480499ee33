"""The hook in httpx and httpx2, which the SDKs of OpenAI, Anthropic and Google and LiteLLM use."""

import functools
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from datetime import timedelta
from types import ModuleType
from typing import Any

from agentraft_ray._patches.signatures import build_headers
from agentraft_ray._providers.hooks.event_streams import StreamTap
from agentraft_ray._providers.hooks.interception import HttpCall, intercept, is_of_interest
from agentraft_ray._providers.hooks.live_streams import LiveStream
from agentraft_ray._providers.reply_size import limit_httpx_response, limits_replies
from agentraft_ray._util.blocking import run_blocking


def hook(httpx: ModuleType) -> None:
    """Wrap the method to which the `send` of each client passes its request.

    A tracing library may hold a reference to the original `send`, which would bypass a wrapper.
    """
    blocking = httpx.Client._send_handling_auth
    asynchronous = httpx.AsyncClient._send_handling_auth

    @functools.wraps(blocking)
    def send(client: Any, request: Any, *args: Any, **options: Any) -> Any:
        if not is_of_interest(request.method, request.url.path):
            return blocking(client, request, *args, **options)
        call = _Call(httpx, request, lambda sent: blocking(client, sent, *args, **options))
        return run_blocking(call.run())

    @functools.wraps(asynchronous)
    async def async_send(client: Any, request: Any, *args: Any, **options: Any) -> Any:
        if not is_of_interest(request.method, request.url.path):
            return _limited(await asynchronous(client, request, *args, **options))
        call = _Call(httpx, request, lambda sent: asynchronous(client, sent, *args, **options))
        call.is_async = True
        return await call.run()

    httpx.Client._send_handling_auth = send
    httpx.AsyncClient._send_handling_auth = async_send


def _limited(response: Any) -> Any:
    if limits_replies.get():
        limit_httpx_response(response)
    return response


class _Call(HttpCall):
    def __init__(self, httpx: ModuleType, request: Any, original: Callable[[Any], Any]) -> None:
        content = request.read() if isinstance(request.stream, httpx.ByteStream) else None
        super().__init__(request.method, str(request.url), request.headers, content)
        self.timeout_s = request.extensions.get("timeout", {}).get("read")
        self._httpx = httpx
        self._request = request
        self._original = original

    async def run(self) -> Any:
        try:
            return await intercept(self)
        except self._httpx.RequestError as error:
            error.request = getattr(error, "_request", None) or self._request  # It was replayed.
            raise

    def change(self, url: str, content: bytes) -> None:
        headers = build_headers(url, self.headers, content)
        old = self._request
        self._request = self._httpx.Request(
            old.method, url, headers=headers, content=content, extensions=old.extensions
        )

    async def send(self) -> tuple[int, Mapping[str, str]]:
        result = self._original(self._request)
        self.response = _limited(await result if self.is_async else result)
        return self.response.status_code, self.response.headers

    async def read(self) -> bytes:
        response = self.response
        try:
            content: bytes = await response.aread() if self.is_async else response.read()
        except BaseException:
            await response.aclose() if self.is_async else response.close()
            raise
        return content

    def tap(self, tap: StreamTap) -> None:
        response = self.response
        if response.is_closed:  # A transport or an event hook has read the body.
            tap.feed(response.content, is_last=True)
        elif self.is_async:
            response.aiter_bytes = functools.partial(tap.async_chunks, response.aiter_bytes)
            response.aclose = functools.partial(tap.close, response.aclose)
        else:
            response.iter_bytes = functools.partial(tap.chunks, response.iter_bytes)
            response.close = functools.partial(tap.close, response.close)

    def supply(self, status: int, headers: dict[str, str], content: bytes) -> Any:
        response = self._httpx.Response(
            status, headers=headers, content=content, request=self._request
        )
        response.elapsed = timedelta()
        return response

    def supply_live(self, headers: dict[str, str], stream: LiveStream) -> Any:
        body = _define_body(
            self._httpx.AsyncByteStream if self.is_async else self._httpx.SyncByteStream
        )
        response = self._httpx.Response(
            200, headers=headers, stream=body(stream), request=self._request
        )
        response.elapsed = timedelta()
        return response


class _LiveBody:
    def __init__(self, stream: LiveStream) -> None:
        self._stream = stream

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._stream)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return aiter(self._stream)

    def close(self) -> None:
        self._stream.close()

    async def aclose(self) -> None:
        await self._stream.aclose()


@functools.cache
def _define_body(base: type) -> type[_LiveBody]:
    """Return a subclass of `base`, because httpx checks the class of a response's stream."""
    return type("LiveBody", (_LiveBody, base), {})
