"""ASGI middleware for authentication, host and origin checks, and the limits on requests.

A server that has generated its own token also accepts `localhost`.
"""

import asyncio
import weakref
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, MutableMapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import Any
from urllib.parse import urlsplit

from agentraft_ray.serve._auth import VISITOR, Principal, Tokens
from agentraft_ray.serve._schemas import PROBLEM_JSON, Refusal, encode_problem
from agentraft_ray.serve.settings import ServeSettings, is_loopback

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[MutableMapping[str, Any], Receive, Send], Awaitable[None]]

MAX_OPEN_REQUESTS = 20_000
"""Each open request holds its body in memory. One client may have half of them."""

_MAX_TOKEN_CHARS = 1_000
_API = "/v1/"
_HEALTH = "/healthz"  # Exempt from the host check, because probes connect by IP address.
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
    """Middleware that checks every request. Only requests to ``/v1/`` need a token."""

    def __init__(self, app: App, settings: ServeSettings, tokens: Tokens) -> None:
        self._app = app
        self._settings = settings
        self._tokens = tokens
        self._requests = Shares(MAX_OPEN_REQUESTS, "requests")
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
        if scope["type"] != "http":  # WebSockets are not supported.
            await send({"type": "websocket.close", "code": 1008})
            return
        is_api = _route(scope).startswith(_API)
        headers = {
            name.decode("latin-1").lower(): value.decode("latin-1")
            for name, value in scope["headers"]
        }
        with ExitStack() as slot:
            try:
                if self._settings.allowed_hosts and _route(scope) != _HEALTH:
                    self._check_host_and_origin(scope["method"], headers)
                principal = self._check_client(scope, headers) if is_api else VISITOR
                scope.setdefault("state", {})["principal"] = principal
                if (
                    is_api or scope["method"] not in _SAFE
                ):  # Probes and pages are never turned away.
                    slot.enter_context(self._requests.one(principal.name))
                if scope["method"] not in _SAFE:
                    receive = await self._read_body(headers, receive)
            except Refusal as refusal:
                await _send_problem(refusal, send)
                return
            await self._app(scope, receive, _with_headers(send, is_api=is_api))

    def _check_client(self, scope: MutableMapping[str, Any], headers: dict[str, str]) -> Principal:
        """Authenticate a request, and return its principal. Raises Refusal."""
        scheme, _, presented = headers.get("authorization", "").partition(" ")
        principal = None
        if scheme.lower() == "bearer" and 0 < len(presented) <= _MAX_TOKEN_CHARS:
            principal = self._tokens.find(presented.strip())
        if principal is None:
            raise Refusal(
                401,
                "no-token",
                "Send a valid token in the header Authorization: Bearer TOKEN.",
                {"www-authenticate": 'Bearer realm="agentraft"'},
            )
        if principal.name == self._settings.proxy_token:
            return self._proxy_user(scope, principal)
        return principal

    def _proxy_user(self, scope: MutableMapping[str, Any], proxy: Principal) -> Principal:
        """Return the user whom a proxy has authenticated.

        A request with several user headers is rejected, because the client may have added one.
        """
        header = self._settings.proxy_header
        names = [
            value.decode("latin-1")
            for name, value in scope["headers"]
            if name.lower() == header.lower().encode()
        ]
        user = proxy.with_name(names[0]) if len(names) == 1 else None
        if user is None:
            raise Refusal(
                401,
                "no-user",
                f"The proxy must send exactly one {header} header, with a user name of up to 128 "
                "characters from A-Z a-z 0-9 . _ @ + -",
            )
        return user

    def _check_host_and_origin(self, method: str, headers: dict[str, str]) -> None:
        """Reject requests for unknown host names, and cross-origin requests that change state."""
        host = headers.get("host", "")
        origin = headers.get("origin")
        if _parse_host(host) not in self._hosts:
            raise Refusal(
                403,
                "wrong-host",
                "The request's host name is not allowed. Add it with --allow-host NAME.",
            )
        if origin is None or method in _SAFE:
            return
        origin_parts = urlsplit(origin)
        is_known = origin_parts.hostname in self._settings.allowed_hosts and not is_loopback(
            origin_parts.hostname
        )
        if origin_parts.netloc != host and not is_known:
            raise Refusal(403, "wrong-origin", "Cross-origin requests must not change runs.")

    async def _read_body(self, headers: dict[str, str], receive: Receive) -> Receive:
        """Read the whole body within the size limit, and return a `receive` for it."""
        limit = self._settings.max_body_bytes
        declared = headers.get("content-length", "0")
        if not declared.isdecimal() or int(declared[:20]) > limit:
            raise _too_large(limit)
        body = bytearray()
        while True:
            message = await receive()
            if message["type"] != "http.request":
                raise Refusal(400, "gone", "The client disconnected.")
            body += message.get("body", b"")
            if len(body) > limit:
                raise _too_large(limit)
            if not message.get("more_body"):
                break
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
        413,
        "too-large",
        f"The request body must be at most {limit:,} bytes. Pass references to larger inputs.",
    )


def _route(scope: MutableMapping[str, Any]) -> str:
    """Return the request's path without the prefix under which the application is mounted."""
    path: str = scope["path"]
    prefix: str = scope.get("root_path", "")
    return path[len(prefix) :] if path.startswith(f"{prefix}/") else path


def _parse_host(header: str) -> str:
    name, bracket, _ = header.partition("]")
    return name.removeprefix("[") if bracket else header.partition(":")[0]


async def _send_problem(refusal: Refusal, send: Send) -> None:
    body = encode_problem(refusal.problem)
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
        await send(message)

    return sending


class Shares:
    """A pool of `total` slots that clients share fairly.

    A client gets another slot only while more slots are free than it holds, so one client cannot
    take them all.
    """

    def __init__(self, total: int, resource_name: str) -> None:
        self._total = total
        self._resource_name = resource_name
        self._taken: Counter[str] = Counter()

    @property
    def taken(self) -> int:
        """The number of slots in use."""
        return self._taken.total()

    @contextmanager
    def one(self, client: str) -> Iterator[None]:
        """Hold one slot during the context. Raises Refusal if the client cannot get one."""
        free = self._total - self.taken
        if free <= 0:
            detail = f"All {self._total:,} slots for {self._resource_name} are in use. Retry later."
            raise Refusal(503, "store-unavailable", detail, {"retry-after": "1"})
        if self._taken[client] >= free:
            detail = (
                f"You have {self._taken[client]:,} open {self._resource_name}, and the remaining "
                f"{free:,} slots are reserved for other clients. Close some of yours."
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
    """A concurrency limit for expensive requests: one per client, and `total` overall."""

    def __init__(self, total: int) -> None:
        self._all = asyncio.Semaphore(total)
        self._own: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()

    @asynccontextmanager
    async def one(self, client: str) -> AsyncIterator[None]:
        """Wait for a slot, and hold it during the context."""
        own = self._own.setdefault(client, asyncio.Lock())
        async with own, self._all:
            yield
