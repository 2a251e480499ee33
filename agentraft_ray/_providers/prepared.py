"""Requests whose address and headers an SDK builds once, and which aiohttp then sends.

The SDK still builds the exception for each error status, so a failure looks the same either way.
Only its public interface is used.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from types import ModuleType
from typing import Any

import aiohttp
import msgspec

from agentraft_ray._providers.hooks.interception import PlainCall, send_own
from agentraft_ray._providers.reply_size import may_exceed_limit, read_limited
from agentraft_ray._util.open_files import raise_open_file_limit
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.waves import next_stage

# aiohttp sets these for each request. The others describe the SDK's own timeout and retries.
_OMITTED_HEADERS = (
    "accept-encoding",
    "connection",
    "content-length",
    "host",
    "x-stainless-read-timeout",
    "x-stainless-timeout",
)
_BODY_HEADERS = (b"content-encoding", b"content-length", b"transfer-encoding")
_KEEPALIVE_S = 5.0  # As in the SDKs. A server may close a connection that is idle for longer.

_respond: ContextVar[Callable[[Any], Any] | None] = ContextVar("agentraft_respond", default=None)


class _Call(PlainCall):
    is_async = True

    def __init__(
        self,
        session: aiohttp.ClientSession,
        url: str,
        content: bytes,
        timeout_s: float,
        connect_s: float,
    ) -> None:
        super().__init__("POST", url, session.headers, content)
        self.timeout_s = timeout_s
        self.response = None
        self._session = session
        self._timeout = aiohttp.ClientTimeout(sock_connect=connect_s, sock_read=timeout_s)
        self._reply: bytes | None = None

    async def send(self) -> tuple[int, Mapping[str, str]]:
        await next_stage()
        self.response = await self._session.post(self.url, data=self.content, timeout=self._timeout)
        return self.response.status, self.response.headers

    async def read(self) -> bytes:
        if self._reply is None:
            response = self.response
            may_be_long = may_exceed_limit(response.headers)
            reading = read_limited(response.content.iter_any()) if may_be_long else response.read()
            self._reply = await reading
        return self._reply

    def close(self) -> None:
        """Close the connection if the response is unread. Otherwise it is back in its pool."""
        if self.response is not None and self._reply is None:
            self.response.close()


class PreparedPost:
    """The POST requests of one SDK client to one path.

    Args:
        package: The SDK.
        httpx: The SDK's HTTP library.
        http_client: The SDK's client of that library.
        post: Sends an empty body through the SDK.
    """

    def __init__(
        self,
        package: ModuleType,
        httpx: ModuleType,
        http_client: Any,
        post: Callable[[], Awaitable[Any]],
    ) -> None:
        async def send(request: Any, **options: Any) -> Any:
            if (respond := _respond.get()) is not None:
                return respond(request)
            return await type(http_client).send(http_client, request, **options)

        http_client.send = send
        self._package = package
        self._httpx = httpx
        self._post = post
        self._request: Any = None
        self._url = ""
        self._session: aiohttp.ClientSession | None = None

    async def send(self, body: dict[str, Any], timeout_s: float, connect_s: float) -> bytes:
        """Return the body of a successful response, or raise the SDK's exception."""
        session = self._session or await self._prepare()
        call = _Call(session, self._url, msgspec.json.encode(body), timeout_s, connect_s)
        try:
            await send_own(call, body)
            content = await call.read()
        except TimeoutError as error:
            raise self._package.APITimeoutError(request=self._request) from error
        except (aiohttp.ClientError, OSError) as error:
            raise self._package.APIConnectionError(request=self._request) from error
        finally:
            call.close()
        response = call.response
        if response.status >= 300:
            headers = [
                pair for pair in response.raw_headers if pair[0].lower() not in _BODY_HEADERS
            ]
            await self._pass_to_sdk(response.status, headers, content)
        return content

    async def _pass_to_sdk(
        self, status: int, headers: list[tuple[bytes, bytes]], content: bytes
    ) -> Any:
        """Return the SDK's request after answering it, or raise its exception for the answer."""

        def respond(request: Any) -> Any:
            return self._httpx.Response(status, headers=headers, content=content, request=request)

        with assigned(_respond, respond):
            return (await self._post()).request

    async def _prepare(self) -> aiohttp.ClientSession:
        request = await self._pass_to_sdk(200, [], b"{}")
        if self._session is None:  # Several first requests may arrive together.
            self._request = request
            self._url = str(request.url)
            self._session = aiohttp.ClientSession(
                # The batch's concurrency and the rate limits are the real limits.
                connector=aiohttp.TCPConnector(
                    limit=raise_open_file_limit() // 2,
                    keepalive_timeout=_KEEPALIVE_S,
                    ssl=self._httpx.create_ssl_context(),
                ),
                cookie_jar=aiohttp.CookieJar(unsafe=True),  # A server's address may be numeric.
                headers={
                    name: value
                    for name, value in request.headers.items()
                    if name not in _OMITTED_HEADERS
                },
            )
        return self._session

    async def close(self) -> None:
        """Close the connections."""
        if self._session is not None:
            await self._session.close()
