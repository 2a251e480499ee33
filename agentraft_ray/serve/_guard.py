"""The guard in front of every route: authentication, allowed hosts and origins, and the limits of
each client. Plain ASGI.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import time
import weakref
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, MutableMapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import Any
from urllib.parse import urlsplit

from agentraft_ray.serve._auth import VISITOR, Principal, Tokens
from agentraft_ray.serve._schemas import PROBLEM_JSON, Refusal, encoded
from agentraft_ray.serve.settings import ServeSettings, is_loopback

__all__ = ["SPARING", "Rates", "RequestGuard", "RequestSlots", "Shares", "room_for"]

_BODY_TIMEOUT_S = 30.0
_BURST_S = 2.0  # a client may send the requests of this many seconds together

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[MutableMapping[str, Any], Receive, Send], Awaitable[None]]

_TOKEN_CHARS_MAX = 1_000
_PIECE_BYTES = 65_536
_API = "/v1/"
_HEALTH = "/healthz"  # which probes ask for by address
_SAFE = frozenset({"GET", "HEAD", "OPTIONS"})
_CONTENT = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src "
    "'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_HEADERS = (
    (b"content-security-policy", _CONTENT.encode()),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"cross-origin-opener-policy", b"same-origin"),
)


class RequestGuard:
    """Wraps the application. Requests to ``/v1/`` need a token; the monitor's files do not."""

    def __init__(self, app: App, settings: ServeSettings, tokens: Tokens) -> None:
        self._app = app
        self._settings = settings
        self._tokens = tokens
        self._rates = Rates(
            settings.requests_per_s, max(1, int(_BURST_S * settings.requests_per_s))
        )
        self._in_flight = Shares(room_for(settings.max_connections), "requests")
        self._hosts = {
            "localhost",
            "127.0.0.1",
            "::1",
            settings.host.strip("[]"),
            *settings.allowed_hosts,
        }

    async def __call__(self, scope: MutableMapping[str, Any], receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        if scope["type"] != "http":  # there are no web sockets here
            await send({"type": "websocket.close", "code": 1008})
            return
        with ExitStack() as taken:
            await self._answer(scope, receive, send, taken)

    async def _answer(
        self, scope: MutableMapping[str, Any], receive: Receive, send: Send, taken: ExitStack
    ) -> None:
        is_api = _route(scope).startswith(_API)
        headers = {
            name.decode("latin-1").lower(): value.decode("latin-1")
            for name, value in scope["headers"]
        }
        try:
            if self._settings.allowed_hosts and _route(scope) != _HEALTH:
                self._check_place(scope["method"], headers)
            principal = self._check_client(scope, headers) if is_api else VISITOR
            scope.setdefault("state", {})["principal"] = principal
            if is_api:
                taken.enter_context(self._in_flight.one(principal.name))
            if scope["method"] not in _SAFE:
                receive = await self._arrived(headers, receive)
        except Refusal as refusal:
            await _refuse(refusal, send)
            return
        await self._app(scope, receive, _with_headers(send, is_api=is_api))

    def _check_client(self, scope: MutableMapping[str, Any], headers: dict[str, str]) -> Principal:
        """Who asks. Raises Refusal."""
        scheme, _, presented = headers.get("authorization", "").partition(" ")
        principal = None
        if scheme.lower() == "bearer" and 0 < len(presented) <= _TOKEN_CHARS_MAX:
            principal = self._tokens.find(presented.strip())
        # However often: no token can be guessed, and others may ask from the same address.
        if principal is None:
            raise Refusal(
                401,
                "no-token",
                "send Authorization: Bearer TOKEN",
                {"www-authenticate": 'Bearer realm="agentraft"'},
            )
        if principal.name == self._settings.proxy_token:
            principal = self._person(scope, principal)
        wait_s = self._rates.wait_s(principal.name)
        if wait_s:
            detail = f"more than {self._settings.requests_per_s:g} requests/s; go slower"
            raise Refusal(
                429, "too-many", detail, {"retry-after": str(max(1, round(wait_s + 0.5)))}
            )
        return principal

    def _person(self, scope: MutableMapping[str, Any], proxy: Principal) -> Principal:
        """Who has signed in at a proxy. A second name beside the proxy's was added by the client."""
        header = self._settings.proxy_header
        names = [
            value.decode("latin-1")
            for name, value in scope["headers"]
            if name.lower() == header.lower().encode()
        ]
        person = proxy.named(names[0]) if len(names) == 1 else None
        if person is None:
            raise Refusal(
                401,
                "no-user",
                f"the proxy must say in one header {header} who has signed in, in up to 128 of "
                "A-Z a-z 0-9 . _ @ + -",
            )
        return person

    def _check_place(self, method: str, headers: dict[str, str]) -> None:
        """Refuse requests from pages of other sites, and for host names that are not ours."""
        host, origin = headers.get("host", ""), headers.get("origin")
        if _host_of(host) not in self._hosts:
            raise Refusal(
                403,
                "wrong-host",
                "this server does not answer to that host name; allow it: --allow-host NAME",
            )
        if origin is None or method in _SAFE:
            return
        place = urlsplit(origin)
        is_known = place.hostname in self._settings.allowed_hosts and not is_loopback(
            place.hostname
        )
        if place.netloc != host and not is_known:
            raise Refusal(403, "wrong-origin", "a page of another site may not decide about runs")

    async def _arrived(self, headers: dict[str, str], receive: Receive) -> Receive:
        """The whole body, within its limits of bytes and time; what the application receives
        instead.
        """
        limit = self._settings.max_body_bytes
        declared = headers.get("content-length", "0")
        if not declared.isdecimal() or int(declared[:20]) > limit:
            raise _too_large(limit)
        body = bytearray()
        try:
            async with asyncio.timeout(_BODY_TIMEOUT_S):
                while True:
                    message = await receive()
                    if message["type"] != "http.request":
                        raise Refusal(400, "gone", "the client has gone")
                    body += message.get("body", b"")
                    if len(body) > limit:
                        raise _too_large(limit)
                    if not message.get("more_body"):
                        break
        except TimeoutError:
            raise Refusal(
                408, "too-slow", f"the request did not arrive within {_BODY_TIMEOUT_S:g} s"
            ) from None
        is_delivered = False

        async def replay() -> Message:
            nonlocal is_delivered
            if is_delivered:
                return await receive()
            is_delivered = True
            return {"type": "http.request", "body": bytes(body), "more_body": False}

        return replay


def _too_large(limit: int) -> Refusal:
    return Refusal(
        413, "too-large", f"a request may have {limit:,} bytes; pass references to larger inputs"
    )


def _route(scope: MutableMapping[str, Any]) -> str:
    """The path as the application routes it: without the prefix under which it is mounted."""
    path: str = scope["path"]
    prefix: str = scope.get("root_path", "")
    return path[len(prefix) :] if path.startswith(f"{prefix}/") else path


def _host_of(header: str) -> str:
    name, bracket, _ = header.partition("]")
    return name.removeprefix("[") if bracket else header.partition(":")[0]


async def _refuse(refusal: Refusal, send: Send) -> None:
    body = encoded(refusal.problem)
    headers = [
        (b"content-type", PROBLEM_JSON.encode()),
        (b"content-length", str(len(body)).encode()),
    ]
    headers += [(name.encode(), value.encode("latin-1")) for name, value in refusal.headers.items()]
    send_with_headers = _with_headers(send, is_api=True)
    await send_with_headers(
        {"type": "http.response.start", "status": refusal.problem.status, "headers": headers}
    )
    await send_with_headers({"type": "http.response.body", "body": body})


def _with_headers(send: Send, *, is_api: bool) -> Send:
    async def sending(message: Message) -> None:
        if message["type"] == "http.response.start":
            headers = [*message.get("headers", ()), *_HEADERS]
            if is_api and not any(name == b"cache-control" for name, _ in headers):
                headers.append((b"cache-control", b"no-store"))
            message = {**message, "headers": headers}
        elif len(body := message.get("body", b"")) > _PIECE_BYTES:
            # A request is in progress until its client has read the answer.
            for start in range(0, len(body) - _PIECE_BYTES, _PIECE_BYTES):
                await send(
                    {**message, "body": body[start : start + _PIECE_BYTES], "more_body": True}
                )
            message = {**message, "body": body[start + _PIECE_BYTES :]}
        await send(message)

    return sending


_CLIENTS_MAX = 10_000


def room_for(max_connections: int) -> int:
    """How many connections there may be: at most half of the files that this process may open, for
    runs need files as well.
    """
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return (
        max_connections
        if files == resource.RLIM_INFINITY
        else max(1, min(max_connections, files // 2))
    )


class Rates:
    """A token bucket for every client: `burst` at once, `per_s` in the long run. The clients seen
    last are remembered.
    """

    def __init__(
        self, per_s: float, burst: int, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._per_s = per_s
        self._burst = burst
        self._clock = clock
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()  # (what is left, when)

    def wait_s(self, client: str) -> float:
        """Take one; 0, or how long until there is one (then nothing was taken)."""
        now = self._clock()
        left, at = self._buckets.pop(client, (float(self._burst), now))
        left = min(self._burst, left + (now - at) * self._per_s)
        wait_s = 0.0 if left >= 1 else (1 - left) / self._per_s
        self._buckets[client] = (left if wait_s else left - 1, now)
        if len(self._buckets) > _CLIENTS_MAX:
            self._buckets.popitem(last=False)
        return wait_s


class Shares:
    """`total` places. A client gets a further one only while more are free than it has, so there is
    always one for others.
    """

    def __init__(self, total: int, what: str) -> None:
        self._total = total
        self._what = what
        self._taken: Counter[str] = Counter()

    @property
    def taken(self) -> int:
        """How many are taken now."""
        return self._taken.total()

    @contextmanager
    def one(self, client: str) -> Iterator[None]:
        """Holds one slot during the context. Raises Refusal."""
        free = self._total - self.taken
        if free <= 0:
            detail = f"all {self._total:,} {self._what} are taken; try again when some have ended"
            raise Refusal(503, "store-unavailable", detail, {"retry-after": "1"})
        if self._taken[client] >= free:
            detail = (
                f"you have {self._taken[client]:,} {self._what}, and the {free:,} that are free "
                "are kept for others; end some of yours"
            )
            raise Refusal(429, "too-many", detail, {"retry-after": "1"})
        self._taken[client] += 1
        try:
            yield
        finally:
            self._taken[client] -= 1
            if not self._taken[client]:
                del self._taken[client]


class RequestSlots:
    """For requests that take much memory or time: one of a client at a time, and `total` in all.
    The others wait.
    """

    def __init__(self, total: int) -> None:
        self._all = asyncio.Semaphore(total)
        self._own: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()

    @asynccontextmanager
    async def one(self, client: str) -> AsyncIterator[None]:
        """Wait for a slot, and hold it during the context."""
        own = self._own.setdefault(client, asyncio.Lock())
        async with own, self._all:
            yield


class _Sparing(logging.Filter):
    """Lets through ten lines of a kind at once, and then one every six seconds: clients decide how
    often these things happen.
    """

    def __init__(self) -> None:
        super().__init__()
        self._rates = Rates(1 / 6, 10)

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether the line is written."""
        return not self._rates.wait_s(f"{record.name} {record.msg}")


SPARING = _Sparing()
