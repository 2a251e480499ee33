"""The hook in aiohttp, which the async client of google-genai uses."""

import asyncio
import functools
import sys
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from types import ModuleType
from typing import Any

from agentraft_ray._patches.signatures import build_headers
from agentraft_ray._providers.hooks.event_streams import StreamTap
from agentraft_ray._providers.hooks.interception import HttpCall, intercept, is_of_interest
from agentraft_ray._providers.hooks.live_streams import LiveStream
from agentraft_ray._providers.reply_size import (
    ReplyTooLarge,
    check_reply_size,
    limits_replies,
    may_exceed_limit,
)

_READS = ("read", "readany", "readchunk", "readexactly", "readline", "readuntil")
_MAX_LIVE_BYTES = 2**30  # A reader pauses its connection at this size, and a live one has none.


def hook(aiohttp: ModuleType) -> None:
    """Wrap the method of `ClientSession` through which all its requests pass."""
    original = aiohttp.ClientSession._request

    @functools.wraps(original)
    async def request(session: Any, method: str, str_or_url: Any, **options: Any) -> Any:
        send = functools.partial(original, session, method)
        if not is_of_interest(method, str(str_or_url)):
            return _limited(await send(str_or_url, **options), options)
        url = session._build_url(str_or_url).extend_query(options.pop("params", None) or {})
        return await intercept(_Call(aiohttp, session, method, url, options, send))

    aiohttp.ClientSession._request = request


def _limited(response: Any, options: Mapping[str, Any]) -> Any:
    # A caller that decompresses the body itself is the transport of httpx, which counts the result.
    is_final = options.get("auto_decompress") is not False
    if limits_replies.get() and is_final and may_exceed_limit(response.headers):
        response.content = _LimitedReader(response)
    return response


class _Call(HttpCall):
    is_async = True

    def __init__(
        self,
        aiohttp: ModuleType,
        session: Any,
        method: str,
        url: Any,
        options: dict[str, Any],
        original: Callable[..., Awaitable[Any]],
    ) -> None:
        headers = session.headers.copy()
        headers.update(options.get("headers") or {})
        given = options.get("json")
        content = options.get("data") if given is None else session.json_serialize(given)
        super().__init__(method, str(url), headers, content)
        self._aiohttp = aiohttp
        self._url = url
        self._options = options
        self._original = original

    def change(self, url: str, content: bytes) -> None:
        headers = build_headers(url, self.headers, content)
        headers.setdefault("content-type", "application/json")
        self._url = type(self._url)(url, encoded=True)
        self._options = {**self._options, "json": None, "data": content, "headers": headers}

    async def send(self) -> tuple[int, Mapping[str, str]]:
        self.response = _limited(await self._original(self._url, **self._options), self._options)
        return self.response.status, self.response.headers

    async def read(self) -> bytes:
        response = self.response
        if isinstance(response.content, _TappedReader):  # `read` would report a single chunk.
            try:
                content = b"".join([chunk async for chunk in response.content.iter_any()])
            except BaseException:
                response.close()
                raise
        else:
            content = await response.read()
        response.content = self._create_reader(content)
        return content

    def tap(self, tap: StreamTap) -> None:
        response = self.response
        response.content = _TappedReader(response.content, tap)
        response.release = functools.partial(tap.close, response.release)
        response.close = functools.partial(tap.close, response.close)

    def supply(self, status: int, headers: dict[str, str], content: bytes) -> Any:
        # The constructor needs a connection, and its parameters change between releases.
        response = object.__new__(self._aiohttp.ClientResponse)
        multidict = sys.modules["multidict"]
        none = multidict.CIMultiDictProxy(multidict.CIMultiDict())
        vars(response).update(
            method=self.method,
            status=status,
            reason="Recorded",
            content=self._create_reader(content),
            _body=None,
            _cache={},
            _headers=multidict.CIMultiDictProxy(multidict.CIMultiDict(headers)),
            _loop=asyncio.get_running_loop(),
            _raw_headers=tuple((name.encode(), value.encode()) for name, value in headers.items()),
            _real_url=self._url,
            _request_info=self._aiohttp.RequestInfo(self._url, self.method, none, self._url),
            _traces=[],
            _url=self._url,
        )
        return response

    def supply_live(self, headers: dict[str, str], stream: LiveStream) -> Any:
        response = self.supply(200, headers, b"")
        response.content = _LiveReader(self._make_reader(_MAX_LIVE_BYTES), stream)
        response.wait_for_close = stream.aclose
        return response

    def _create_reader(self, content: bytes) -> Any:
        reader = self._make_reader(len(content) + 1)
        reader.feed_data(content)
        reader.feed_eof()
        return reader

    def _make_reader(self, limit: int) -> Any:
        loop = asyncio.get_running_loop()
        protocol = self._aiohttp.client_proto.ResponseHandler(loop)
        protocol.transport = asyncio.Transport()  # Without one, a reader does not wait for data.
        return self._aiohttp.StreamReader(protocol, limit, loop=loop)


class _ReaderProxy(ABC):
    """A proxy of a `StreamReader`, all of whose reads pass through `_read`."""

    _reader: Any

    def __getattr__(self, name: str) -> Any:
        if name.startswith("iter_"):  # These call the methods of `_READS`.
            return functools.partial(getattr(self._reader_class(), name), self)
        found = getattr(self._reader, name)
        return functools.partial(self._read, found) if name in _READS else found

    def __aiter__(self) -> Any:
        return self._reader_class().__aiter__(self)

    def _reader_class(self) -> Any:
        reader = self._reader
        return reader._reader_class() if isinstance(reader, _ReaderProxy) else type(reader)

    @abstractmethod
    async def _read(
        self, read: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any
    ) -> Any: ...


class _LiveReader(_ReaderProxy):
    """A reader that a `LiveStream` fills. Cancelling a read cancels the call."""

    def __init__(self, reader: Any, stream: LiveStream) -> None:
        self._reader = reader
        self._stream = stream
        self._filling = asyncio.create_task(self._fill())

    async def _fill(self) -> None:
        try:
            async for chunk in self._stream:
                self._reader.feed_data(chunk)
        except BaseException as error:  # noqa: BLE001 - the caller's next read raises it
            self._reader.set_exception(error)
        else:
            self._reader.feed_eof()

    async def _read(self, read: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        try:
            return await read(*args, **kwargs)
        except asyncio.CancelledError:
            await self._stream.cancel()
            raise


class _LimitedReader(_ReaderProxy):
    """A reader that closes its response at the size limit of a reply."""

    def __init__(self, response: Any) -> None:
        self._reader = response.content
        self._close = response.close
        self._size_bytes = 0

    async def read(self, n: int = -1) -> bytes:
        if n < 0:  # The original would collect the whole body before it returns.
            return b"".join([chunk async for chunk in self.iter_any()])
        chunk: bytes = await self._read(self._reader.read, n)
        return chunk

    async def _read(self, read: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        result = await read(*args, **kwargs)
        self._size_bytes += len(result[0] if isinstance(result, tuple) else result)
        try:
            check_reply_size(self._size_bytes)
        except ReplyTooLarge:
            self._close()
            raise
        return result


class _TappedReader(_ReaderProxy):
    """A reader that reports what it returns."""

    def __init__(self, reader: Any, tap: StreamTap) -> None:
        self._reader = reader
        self._tap = tap

    async def _read(self, read: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        try:
            result = await read(*args, **kwargs)
        except BaseException:
            self._tap.close(lambda: None)
            raise
        chunk = result[0] if isinstance(result, tuple) else result
        self._tap.feed(chunk, is_last=self._reader.at_eof())
        return result
