"""The path of one SDK call through the recorder and the meter, for all SDKs."""

from __future__ import annotations

import functools
import json
import logging
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, replace
from typing import Any, Protocol, TypeVar

import msgspec

from agentraft_ray._providers.responses import (
    ModelResponse,
    ModelUsage,
    StreamReader,
    Wire,
    interpret,
)
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.outages import OVERLOADS, is_overload_status, outage_of
from agentraft_ray._util.running_step import blocked_submitter, thread_origin

T = TypeVar("T")

WireData = Json | list[Json]
"""A response's body, or the events of its stream, as `interpret` and `StreamReader` take them.

It has no headers. It is JSON data, except that boto3's values may include `bytes`.
"""
Send = Callable[[Json], Awaitable[WireData]]


@dataclass(frozen=True, slots=True)
class ModelRequest:
    """A paid request of an SDK.

    Attributes:
        provider: "openai", "anthropic", "bedrock" or "gemini".
        operation: The request's path, or the name of the boto3 operation.
        wire: The response's format, or None if it is not a conversation, as for embeddings.
        model: The requested model.
        base_url: The URL of the server.
        body: The JSON body, or the parameters of the boto3 call. Do not change it in place.
        is_streamed: Whether the response is a stream of events.
        is_async: Whether the caller awaits the call. Otherwise it blocks its thread.
    """

    provider: str
    operation: str
    wire: Wire | None
    model: str
    base_url: str
    body: Json
    is_streamed: bool
    is_async: bool


class ModelRecorder(Protocol):
    """A function that decides the response to each SDK call. Set it in `current_recorder`."""

    async def __call__(self, request: ModelRequest, send: Send, /) -> WireData | None:
        """Return the data from which the SDK builds its result, or None to leave the call alone.

        `await send(body)` makes the call with `request.body` or a changed copy, and returns the
        whole response. The call is signed, retried and metered as usual. It raises the SDK's
        errors, and `OutputRejected` for an incomplete response. Data that is returned without
        `send` costs nothing. If `request.wire` is None, only embeddings can be supplied.

        The recorder runs in the caller's task or thread, and its exceptions reach the caller.
        Unless `request.is_async`, it must block instead of suspending, as `send` then does; see
        `run_blocking`.
        """

    def bypassed(self, path: str, /) -> None:
        """Handle a model request that httpx is about to send. It may not come from an SDK."""


class CallPermit(Protocol):
    """The permission for one paid call, including the retries inside its SDK."""

    def sending(self) -> AbstractContextManager[None]:
        """Return a context manager in which HTTP requests belong to this call."""

    def streaming(self) -> None:
        """Note that the call continues as a stream."""

    def charge(self, response: ModelResponse | None) -> None:
        """Charge a request that the server accepted. None means that its response was lost."""

    def release(self) -> None:
        """End the call."""

    def check(self, response: ModelResponse, *, is_abandoned: bool) -> None:
        """Reject an incomplete response. This never raises for an abandoned stream."""


class CallMeter(Protocol):
    """The account of a running step.

    Attributes:
        has_finished: Whether the step has returned or raised, as opposed to running or stopped.
    """

    has_finished: bool

    async def admit(self, exchange: Exchange) -> CallPermit | None:
        """Wait until the limits allow a call. This suspends only if the request is async."""

    def note_overload(self) -> None:
        """Note a request that was refused or timed out, even if its SDK will retry it."""

    def replayed(self, request: ModelRequest, response: ModelResponse) -> None:
        """Note a response that a recorder has supplied without a call."""


current_meter: ContextVar[CallMeter | None] = ContextVar("agentraft_meter", default=None)
current_recorder: ContextVar[ModelRecorder | None] = ContextVar("agentraft_recorder", default=None)
current_exchanges: ContextVar[list[Exchange] | None] = ContextVar(
    "agentraft_exchanges", default=None
)
"""The list to which each live call is appended, so that an adapter can read its response."""


def inherited(variable: ContextVar[T | None]) -> T | None:
    """Return a variable's value, also in a step's thread that does not run in its context."""
    if variable in (own := copy_context()) or current_meter in own:
        return variable.get()
    if (submitter := blocked_submitter()) is not None:
        return submitter.get(variable)
    if (origin := thread_origin()) is None or (meter := origin.context.get(current_meter)) is None:
        return None
    if meter.has_finished:
        _warn_outlived()
        return None
    return origin.context.get(variable)


@functools.cache
def _warn_outlived() -> None:
    logging.getLogger("agentraft_ray").warning(
        "The thread %r has outlived the step that started it, so its model calls are not metered. "
        "To share threads between steps, use a ThreadPoolExecutor.",
        threading.current_thread().name,
    )


def is_observed() -> bool:
    """Return True if the calling code has a meter, a recorder or a list of exchanges."""
    return (
        inherited(current_meter) is not None
        or inherited(current_recorder) is not None
        or inherited(current_exchanges) is not None
    )


def decoded(data: bytes | str) -> Json:
    """Return a JSON object, or an empty mapping for any other data."""
    try:
        value = msgspec.json.decode(data)
    except ValueError:
        try:
            value = json.loads(data)  # Like the SDKs, accept NaN and lone surrogates.
        except ValueError:
            return {}
    return value if isinstance(value, dict) else {}


class Exchange:
    """A live call, to which an SDK's hook reports what the server sends.

    Attributes:
        data: The latest body, or the events so far if `is_recorded` is set.
        stream: The reader of the stream, while that is open.
        events: The number of events so far.
    """

    def __init__(self, request: ModelRequest, *, is_recorded: bool = False) -> None:
        self.request = request
        self.data: WireData = {}
        self.stream: StreamReader | None = None
        self.is_recorded = is_recorded
        self._permit: CallPermit | None = None
        self._response: ModelResponse | None = None
        self.events = 0
        self._is_closed = False
        self._closing = threading.RLock()

    @property
    def response(self) -> ModelResponse | None:
        """The response so far, or None if the server has sent none."""
        return self._response if (stream := self.stream) is None else stream.response()

    async def run(self, call: SdkCall) -> Any:
        """Make the call under a permit, and return the SDK's result."""
        if (exchanges := inherited(current_exchanges)) is not None:
            exchanges.append(self)
        if (meter := inherited(current_meter)) is not None:
            self._permit = await meter.admit(self)
        try:
            with self._permit.sending() if self._permit else nullcontext():
                result = await call.send(self)
        except Exception:
            self.finish()  # The SDK may have failed to parse a response that was cut off.
            raise
        except BaseException:
            self.abandon()
            raise
        if self.stream is None:
            self.finish()
        return result

    def received(self, body: Json, usage: ModelUsage | None = None) -> None:
        """Report a successful response. `usage` applies if the body has none."""
        response = interpret(self.request.wire or "openai_chat", body)
        if response.usage is None:
            response = replace(response, usage=usage)
        self.data = body
        self._charge(response)

    def responded(self, status: int) -> None:
        """Report the HTTP status of one of the SDK's attempts."""
        if is_overload_status(status) and (meter := inherited(current_meter)) is not None:
            meter.note_overload()

    def failed(self, error: BaseException) -> None:
        """Report a request without a response. It is charged unless it never reached the server."""
        outage = outage_of(error)
        if outage and outage.kind in OVERLOADS and (meter := inherited(current_meter)) is not None:
            meter.note_overload()
        if not isinstance(error, Exception) or (outage is not None and not outage.is_harmless):
            self._charge(None)

    def open_stream(self) -> None:
        """Report the start of a stream, which `finish` or `abandon` must end."""
        self.stream = StreamReader(self.request.wire or "openai_chat")
        if self._permit is not None:
            self._permit.streaming()
        if self.is_recorded:
            self.data = []

    def feed(self, event: Json) -> None:
        """Report an event of the stream."""
        if (stream := self.stream) is not None:
            stream.feed(event)
            self.events += 1
            if isinstance(self.data, list):
                self.data.append(event)

    def tapped(self, events: Iterable[Json]) -> Iterator[Json]:
        """Yield and report the events of the stream, and then end it."""
        try:
            for event in events:
                self.feed(event)
                yield event
            self.finish()
        finally:
            self.abandon()

    def finish(self) -> None:
        """End the call, and raise an exception if its response is incomplete."""
        self._close(is_abandoned=False)

    def abandon(self) -> None:
        """End the call, if it is still open, because the caller has stopped reading."""
        self._close(is_abandoned=True)

    def give_up(self) -> None:
        """End the call because its step has ended. A request in flight counts as lost."""
        with self._closing:
            if self.stream is None and self._response is None:
                self._charge(None)
            self.abandon()

    def _close(self, *, is_abandoned: bool) -> None:
        with self._closing:
            if self._is_closed:
                return
            if self.stream is not None:
                self._charge(self.stream.response())
            self._is_closed, self.stream = True, None
            permit, self._permit = self._permit, None
        if permit is not None:
            permit.release()
            if self._response is not None:
                permit.check(self._response, is_abandoned=is_abandoned)

    def _charge(self, response: ModelResponse | None) -> None:
        self._response = response
        with self._closing:
            if self._permit is not None:
                self._permit.charge(response)


class SdkCall(Protocol):
    """One call of a particular SDK. The methods suspend only if the request is async."""

    async def send(self, exchange: Exchange) -> Any:
        """Send `exchange.request`, report the outcome, and return the SDK's result."""

    async def drain(self, result: Any) -> None:
        """Read the stream in a result of `send` to its end."""

    async def supply(self, data: WireData) -> Any:
        """Return the SDK's result for a response, without sending a request."""


async def perform(request: ModelRequest, call: SdkCall) -> Any:
    """Return the SDK's result for a request."""

    async def send(body: Json) -> WireData:
        exchange = Exchange(replace(request, body=body), is_recorded=True)
        result = await exchange.run(call)
        try:
            if request.is_streamed:
                await call.drain(result)
        finally:
            exchange.abandon()
        return exchange.data

    recorder = inherited(current_recorder)
    if recorder is not None and (data := await recorder(request, send)) is not None:
        return await call.supply(data)
    return await Exchange(request).run(call)
