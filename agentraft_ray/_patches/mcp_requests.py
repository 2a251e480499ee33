"""The hook in the MCP SDK that gives a failed request the cause that an HTTP client would report.

The SDK replaces an HTTP status with a generic error, and ends a whole session after one network
error. Agent frameworks then pass that error to their model as text. The hook sets the cause of the
SDK's error, so that the ordinary rules for outages and effects apply, and reports the failure to
`on_mcp_failure`. Outside a step, the wrappers change no request or result.
"""

import asyncio
import contextlib
import functools
import json
import sys
import weakref
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from types import ModuleType
from typing import Any

from wrapt import register_post_import_hook

from agentraft_ray._patches.write_requests import count_writes, is_refusal, suspend_counting
from agentraft_ray._util.outages import Disconnected, KnownOutage, Outage, outage_of
from agentraft_ray._util.running_step import assigned, running_step
from agentraft_ray.taxonomy import FaultKind

on_mcp_failure: ContextVar[Callable[[Exception], None] | None] = ContextVar(
    "agentraft_on_mcp_failure", default=None
)
"""Receives the cause of each failed request, in the context of its caller."""

before_mcp_call: ContextVar[Callable[[McpRequest], None] | None] = ContextVar(
    "agentraft_before_mcp_call", default=None
)
"""Runs before each call of a tool, and may raise an exception to prevent the call."""

# The SDK's codes of JSON-RPC errors.
_CONNECTION_CLOSED = -32000
_REQUEST_TIMEOUT = -32001
_INVALID_REQUEST = -32600
_CREDENTIAL_STATUSES = (401, 403)
# Servers send these statuses for an unknown session, and also with the errors of their tools.
_AMBIGUOUS_STATUSES = (400, 404)
_SESSION_HEADER = "mcp-session-id"
_ACCEPTED_TYPES = "application/json, text/event-stream"

# The SDK sends each message in the context of its sender.
_current_request: ContextVar[McpRequest | None] = ContextVar("agentraft_mcp_request", default=None)
_lost_sessions: weakref.WeakSet[Any] = weakref.WeakSet()
_annotations: weakref.WeakKeyDictionary[Any, dict[str, Any]] = weakref.WeakKeyDictionary()
_stateless_sessions: weakref.WeakSet[Any] = weakref.WeakSet()


def is_session_usable(session: Any) -> bool:
    """Return True unless a `ClientSession` is closed, or its server has forgotten it."""
    return not (_is_closed(session) or session in _lost_sessions)


def may_keep_state(session: Any) -> bool:
    """Return True unless a `ClientSession` is known to send HTTP requests without a session id."""
    return session not in _stateless_sessions


def unsent_failure() -> Disconnected:
    """Return the failure of a request whose session had ended before the request was sent."""
    return _disconnected_error(ConnectionRefusedError("the session with the MCP server has ended"))


def broken_failure() -> Disconnected:
    """Return the failure of a request whose session has ended before its reply was delivered."""
    return _disconnected_error(ConnectionResetError("the connection closed before the reply"))


def _disconnected_error(cause: Exception) -> Disconnected:
    error = Disconnected(f"the MCP server is unavailable: {str(cause) or type(cause).__name__}")
    error.__cause__ = cause
    return error


def _is_closed(session: Any) -> bool:
    # No public attribute has this state.
    return bool(getattr(getattr(session, "_dispatcher", None), "_closed", False))


class McpRequest:
    """One request of a session, with the outcome of its HTTP request if it has one.

    Attributes:
        session: The `ClientSession`.
        tool: The name of the tool that the request calls, or "".
        response: The HTTP response, or None.
        error: The exception of the SDK, or None.
        has_own_error: Whether the server or its tool has answered with an error.
        is_write: Whether the request may have run a tool.
    """

    def __init__(self, session: Any, method: str, tool: str = "") -> None:
        self.session = session
        self.tool = tool
        self.response: Any = None
        self.error: BaseException | None = None
        self.has_own_error = False
        self.is_write = method == "tools/call"
        self._network_error: Exception | None = None
        self._method = method
        self._was_closed = _is_closed(session)

    @property
    def annotations(self) -> Any:
        """The annotations of the called tool, or None unless the session has listed any."""
        return _annotations.get(self.session, {}).get(self.tool)

    @property
    def misread_answer(self) -> str | None:
        """The server's own error, if its code is one that the SDK uses for outages, or None."""
        code = getattr(self.error, "code", None)
        is_misread = self.has_own_error and code in (_CONNECTION_CLOSED, _REQUEST_TIMEOUT)
        return str(self.error) if is_misread else None

    async def run(self, send: Callable[[], Awaitable[Any]]) -> Any:
        """Send the request, and count it as a write if it may have run a tool."""
        if self.is_write and (check := before_mcp_call.get()):
            check(self)
        count_writes(int(self.is_write))
        try:
            with assigned(_current_request, self):
                result = await send()
        except (Exception, asyncio.CancelledError) as error:
            self.error = error
            failure = self._explain(error)
            self.has_own_error = failure is None and isinstance(error, Exception)
            if failure is not None:
                if self._was_refused(failure):
                    self.mark_refused()
                self._report(error, failure)
            raise
        self.has_own_error = bool(getattr(result, "is_error", False))
        is_after_handshake = self.response is not None and self._method.startswith("tools/")
        if is_after_handshake and _SESSION_HEADER not in self.response.request.headers:
            _stateless_sessions.add(self.session)
        return result

    def mark_refused(self) -> None:
        """Stop counting the request as a write, because it has changed nothing."""
        count_writes(-int(self.is_write))
        self.is_write = False

    def note_network_error(self, error: Exception) -> None:
        """Note an error of the HTTP client, after which the SDK ends the session."""
        self._network_error = error
        _lost_sessions.add(self.session)

    def _report(self, error: BaseException, failure: Exception) -> None:
        if isinstance(failure, Disconnected):
            _lost_sessions.add(self.session)
        # After other failures of this probe, the SDK tries the older handshake.
        if self._method == "server/discover" and self._network_error is None:
            return
        if isinstance(error, Exception):
            error.__cause__ = failure
        if notify := on_mcp_failure.get():
            notify(failure)

    def _was_refused(self, failure: Exception) -> bool:
        if self.response is not None:
            return is_refusal(self.response.status_code)
        outage = outage_of(failure)
        return outage is not None and outage.is_harmless

    def _explain(self, error: BaseException) -> Exception | None:
        """Return the cause of an error, or None if it is the server's answer or a cancellation."""
        if self._was_closed:
            return unsent_failure()
        if self._network_error is not None:
            return _disconnected_error(self._network_error)
        if self.response is not None and self.response.is_error:
            return None if self._carries_own_error(error) else self._explain_status()
        if isinstance(error, asyncio.CancelledError):
            # A network error of one request cancels the other requests of its session.
            is_cut_off = not is_session_usable(self.session)
            return broken_failure() if is_cut_off else None
        code = getattr(error, "code", None)
        # Servers also use this code for their own errors, such as "Not found".
        if code == _REQUEST_TIMEOUT and "timed out" in str(error).lower():
            return TimeoutError(f"the MCP server did not answer {self._method} in time")
        if code == _CONNECTION_CLOSED and self._is_local(error):
            return broken_failure()
        return None

    def _carries_own_error(self, error: BaseException) -> bool:
        """Return True if a response with an error status has the JSON-RPC error of a handler."""
        response = self.response
        if response.status_code not in _AMBIGUOUS_STATUSES:
            return False
        body = None
        with contextlib.suppress(ValueError, RuntimeError):  # The SDK reads only JSON bodies.
            body = response.json()
        if not isinstance(body, dict) or "jsonrpc" not in body or "error" not in body:
            return False
        if _SESSION_HEADER not in response.request.headers:
            return True
        # A transport rejects an unknown session without the request's id, or in these words.
        code = getattr(error, "code", None)
        is_general = code in (_CONNECTION_CLOSED, _REQUEST_TIMEOUT, _INVALID_REQUEST)
        if is_general and "session" in str(error).lower():
            return False
        return bool(body.get("id") == json.loads(response.request.content).get("id"))

    def _explain_status(self) -> Exception:
        response = self.response
        status = response.status_code
        if status in _AMBIGUOUS_STATUSES and _SESSION_HEADER in response.request.headers:
            return unsent_failure()  # The server has restarted.
        error: Exception = sys.modules["httpx2"].HTTPStatusError(
            f"the MCP server answered {self._method} with HTTP {status}",
            request=response.request,
            response=response,
        )
        if status not in _CREDENTIAL_STATUSES:
            return error
        # A model cannot repair the credentials, and would answer without its tools.
        rejection = KnownOutage(
            f"the MCP server {response.request.url.host} has rejected the credentials with HTTP "
            f"{status}. Renew them or grant the permission, and resume the run.",
            outage=Outage(FaultKind.AUTH, is_harmless=True),
        )
        rejection.__cause__ = error
        return rejection

    def _is_local(self, error: BaseException) -> bool:
        """Return True if the SDK has raised an error, because servers use the same code."""
        closed = getattr(sys.modules["mcp.shared.exceptions"], "ConnectionClosedError", None)
        if closed is not None:  # since mcp 2.4
            return isinstance(error, closed)
        headers = {} if self.response is None else self.response.headers
        is_streamed = headers.get("content-type", "").startswith("text/event-stream")
        return is_streamed or _is_closed(self.session)


def hook(module: ModuleType) -> None:
    """Wrap the session in `mcp.client.session`, and the HTTP client of its transports."""
    session = module.ClientSession
    if not hasattr(session, "send_discover"):
        _reject_requests(session)
        return
    send_request = session.send_request
    send_discover = session.send_discover

    @functools.wraps(send_request)
    async def observed_request(self: Any, request: Any, *args: Any, **options: Any) -> Any:
        send = functools.partial(send_request, self, request, *args, **options)
        tool = request.params.name if request.method == "tools/call" else ""
        result = await _observe(self, request.method, send, tool)
        if request.method == "tools/list":  # The user may list the tools before any step runs.
            listed = {it.name: it.annotations for it in getattr(result, "tools", ())}
            _annotations.setdefault(self, {}).update(listed)
        return result

    @functools.wraps(send_discover)
    async def observed_discover(self: Any, *args: Any, **options: Any) -> Any:
        send = functools.partial(send_discover, self, *args, **options)
        return await _observe(self, "server/discover", send)

    session.send_request = observed_request
    session.send_discover = observed_discover
    register_post_import_hook(_hook_http, "httpx2")


def _reject_requests(session: Any) -> None:
    """Stop the steps that use an SDK in which an outage looks like the answer of a tool."""
    send_request = session.send_request

    @functools.wraps(send_request)
    async def rejected_request(*args: Any, **options: Any) -> Any:
        if running_step.get() is None:
            return await send_request(*args, **options)
        rejection = KnownOutage(
            "the package mcp must be release 2 or newer. Older releases hide whether a request "
            "has reached its tool. Run: pip install --upgrade mcp",
            outage=Outage(FaultKind.UNAVAILABLE, is_harmless=True),
        )
        if notify := on_mcp_failure.get():
            notify(rejection)
        raise rejection

    session.send_request = rejected_request


async def _observe(
    session: Any, method: str, send: Callable[[], Awaitable[Any]], tool: str = ""
) -> Any:
    if running_step.get() is None:
        return await send()
    return await McpRequest(session, method, tool).run(send)


def _hook_http(httpx: ModuleType) -> None:
    send = httpx.AsyncClient.send

    @functools.wraps(send)
    async def observed_send(client: Any, request: Any, *args: Any, **options: Any) -> Any:
        if running_step.get() is None or request.headers.get("accept") != _ACCEPTED_TYPES:
            return await send(client, request, *args, **options)
        current = _current_request.get()
        if current is None and not any(name.startswith("mcp-") for name in request.headers):
            return await send(client, request, *args, **options)
        # A handshake or a list of tools is a POST too, but changes nothing.
        with suspend_counting():
            if current is None or request.method != "POST" or _is_notification(request):
                return await send(client, request, *args, **options)
            try:
                current.response = await send(client, request, *args, **options)
            except httpx.TransportError as error:
                current.note_network_error(error)
                raise
            return current.response

    httpx.AsyncClient.send = observed_send


def _is_notification(request: Any) -> bool:
    """Return True for a message without an id, such as the cancellation after a timeout."""
    return "id" not in json.loads(request.content)
