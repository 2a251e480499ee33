"""A model request, and the interfaces through which a step meters, limits and records it."""

import functools
import json
import logging
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, replace
from typing import Protocol

import msgspec

from agentraft_ray._providers.deadline import pause_deadline, restart_deadline
from agentraft_ray._providers.reply_size import ReplyTooLarge
from agentraft_ray._providers.responses import (
    ModelResponse,
    ModelUsage,
    StreamReader,
    Wire,
    interpret,
)
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._providers.silence import SilenceWatch
from agentraft_ray._util.load import LoadNotice, is_near_timeout
from agentraft_ray._util.model_errors import kind_of_response
from agentraft_ray._util.outages import OVERLOADS, http_response_of, outage_of
from agentraft_ray._util.running_step import blocked_submitter, has_event_loop, thread_origin

WireData = Json | list[Json]
"""A response's body, or the events of its stream, as `interpret` and `StreamReader` take them.

It has no headers.
"""


class Send(Protocol):
    """The function that makes a recorded call. `on_event` receives each event as it arrives."""

    def __call__(
        self, body: Json, on_event: Callable[[Json], None] | None = None, /
    ) -> Awaitable[WireData]: ...


@dataclass(frozen=True, slots=True)
class ModelRequest:
    """A paid HTTP request to a model API. Each retry of an SDK is a request of its own.

    Attributes:
        provider: The name of a provider, such as "openai".
        operation: The end of the request's path, or the name of the Bedrock operation.
        wire: The response's format, or None if only its usage is read, as for embeddings.
        model: The requested model.
        base_url: The URL of the server.
        body: The JSON body, which is empty for an upload. Do not change it in place.
        is_streamed: Whether the response is a stream of events.
        is_async: Whether the caller awaits the call. Otherwise it blocks its thread.
        service_tier: The requested tier, such as "priority".
        is_readable: False if the response has no usage in a known format, so the cost is unknown.
    """

    provider: str
    operation: str
    wire: Wire | None
    model: str
    base_url: str
    body: Json
    is_streamed: bool
    is_async: bool
    service_tier: str | None = None
    is_readable: bool = True

    @property
    def is_conversation(self) -> bool:
        """Whether the model continues a list of messages."""
        return self.wire not in (None, "decisions")


class LiveResponse(Protocol):
    """A response that is still arriving. `LiveStream` implements it."""

    relayed: int


class ModelRecorder(Protocol):
    """A function that decides the response to each request. Set it in `current_recorder`."""

    async def __call__(
        self, request: ModelRequest, send: Send, /
    ) -> WireData | LiveResponse | None:
        """Return the data of the response, or None to leave the request alone.

        `await send(body)` makes the call with `request.body` or a changed copy, and returns the
        whole response. The field "model" selects another model, in any format.
        The call is signed and metered as usual. It raises the HTTP client's errors,
        `ErrorResponse` for an error status, and `OutputRejected` for an incomplete response. Data
        that is returned without `send` costs nothing. Besides conversations, only embeddings and
        decisions can be supplied. A `LiveStream` lets the caller read before `send` has returned.

        The recorder runs in the caller's task or thread, and its exceptions reach the caller. An
        `ErrorResponse` reaches it as a response. Unless `request.is_async`, the recorder must block
        instead of suspending, as `send` then does; see `run_blocking`.
        """


class RequestCounter(Protocol):
    """The rate-limited call to which the current code's HTTP requests are charged."""

    def http_request(self, *, is_async: bool) -> AbstractContextManager[Awaitable[None] | None]:
        """Return a context manager around one request. Await its value, if any, before sending."""


class CallPermit(Protocol):
    """The permission for one paid request."""

    def sending(self) -> AbstractContextManager[None]:
        """Return a context manager in which HTTP requests belong to this call."""

    def note_streaming(self) -> None:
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
        has_reported: Whether step code has reported tokens itself, or that it has used none.
        is_budgeted: Whether a budget limits the step's tokens or dollars.
    """

    has_finished: bool
    has_reported: bool
    is_budgeted: bool

    async def admit(self, exchange: Exchange) -> CallPermit | None:
        """Wait until the limits allow a call. This suspends only if the request is async."""

    def note_load(self, notice: LoadNotice) -> None:
        """Note a request that was slow, refused or timed out, even if its SDK will retry it."""

    def note_replay(self, request: ModelRequest, response: ModelResponse) -> None:
        """Note a response that a recorder has supplied without a call."""

    def note_unmetered(self, body: Json) -> None:
        """Note the body of a successful model call through an API that the hook cannot read."""

    def note_raised(self, error: Exception) -> None:
        """Note an error that the hook raises, which a library may hide from step code."""

    def raise_hidden(self) -> None:
        """Raise such a hidden error again, because the library is about to retry its request."""


current_meter: ContextVar[CallMeter | None] = ContextVar("agentraft_meter", default=None)
current_recorder: ContextVar[ModelRecorder | None] = ContextVar("agentraft_recorder", default=None)
request_counter: ContextVar[RequestCounter | None] = ContextVar("agentraft_counter", default=None)


def get_inherited[T](variable: ContextVar[T | None]) -> T | None:
    """Return a variable's value, also in a step's thread that does not run in its context."""
    if variable in (own := copy_context()) or current_meter in own:
        return variable.get()
    if (submitter := blocked_submitter()) is not None:
        return submitter.get(variable)
    if (origin := thread_origin.get()) is None or (
        meter := origin.context.get(current_meter)
    ) is None:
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
    """Return True if the calling code has a meter or a recorder."""
    return get_inherited(current_meter) is not None or get_inherited(current_recorder) is not None


def decode_json_object(data: bytes | str) -> Json:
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
    """A live call, to which the hook reports what the server sends.

    Attributes:
        data: The latest body, or the events so far if `is_recorded` is set.
        stream: The reader of the stream, while that is open.
        events: The number of events so far.
        on_event: A function that receives each event, or None.
    """

    def __init__(
        self, request: ModelRequest, timeout_s: float | None = None, *, is_recorded: bool = False
    ) -> None:
        self.request = request
        self._timeout_s = timeout_s
        self._sent_at = 0.0
        self._silence: SilenceWatch | None = None
        self.data: WireData = {}
        self.stream: StreamReader | None = None
        self.is_recorded = is_recorded
        self._permit: CallPermit | None = None
        self._response: ModelResponse | None = None
        self.events = 0
        self.on_event: Callable[[Json], None] | None = None
        self._is_closed = False
        self._closing = threading.RLock()

    @property
    def response(self) -> ModelResponse | None:
        """The response so far, or None if the server has sent none."""
        return self._response if (stream := self.stream) is None else stream.response()

    async def acquire_permit(self) -> AbstractContextManager[None]:
        """Wait for a permit, and return the context manager in which to send the request."""
        if (meter := get_inherited(current_meter)) is not None:
            pause_deadline()
            self._permit = await meter.admit(self)
            if self.request.is_async and has_event_loop():
                self._silence = SilenceWatch(self.request.base_url, meter.note_load)
        restart_deadline()
        self._sent_at = time.monotonic()
        return self._permit.sending() if self._permit else nullcontext()

    def report_response(self, body: Json, usage: ModelUsage | None = None) -> None:
        """Report a successful response. `usage` applies if the body has none."""
        usage_format: Wire = "ollama" if self.request.provider == "ollama" else "openai_chat"
        response = interpret(self.request.wire or usage_format, body)
        if response.usage is None:
            response = replace(response, usage=usage)
        self.data = body
        self._note_latency()
        self._charge(response)

    def report_error_status(self, status: int) -> None:
        """Report an error status, which ends the call without a charge."""
        if kind_of_response(status) in OVERLOADS and (meter := get_inherited(current_meter)):
            meter.note_load("overload")
        self.abandon()

    def report_failure(self, error: BaseException) -> None:
        """End a call without a whole response. It is charged unless it never reached the server."""
        if self._is_closed:
            return
        outage = outage_of(error)
        if (
            outage
            and outage.kind in OVERLOADS
            and (meter := get_inherited(current_meter)) is not None
        ):
            meter.note_load("overload")
        # A client with `raise_for_status` reports an error status as an exception.
        is_lost = outage is not None and not outage.is_harmless and not http_response_of(error)
        is_cut_off = any(isinstance(cause, ReplyTooLarge) for cause in (error, error.__context__))
        if is_lost or is_cut_off or not isinstance(error, Exception):
            self.give_up()
        self.abandon()

    def open_stream(self) -> None:
        """Report the start of a stream, which `finish` or `abandon` must end."""
        self.stream = StreamReader(self.request.wire or "openai_chat")
        if self._permit is not None:
            self._permit.note_streaming()
        if self.is_recorded:
            self.data = []

    def feed(self, event: Json) -> None:
        """Report an event of the stream."""
        if (stream := self.stream) is not None:
            stream.feed(event)
            self.events += 1
            if self.events == 1:
                self._note_latency()
            if isinstance(self.data, list):
                self.data.append(event)
            if self.on_event is not None:
                self.on_event(event)

    def finish(self) -> None:
        """End the call, and raise an exception if its response is incomplete."""
        self._close(is_abandoned=False)

    def abandon(self) -> None:
        """End the call, if it is still open, because the caller has stopped reading."""
        self._close(is_abandoned=True)

    def give_up(self) -> None:
        """End the call without waiting for its response. A request in flight counts as lost."""
        with self._closing:
            if self.stream is None and self._response is None:
                self._charge(None)
            self.abandon()

    def _note_latency(self) -> None:
        """Report the call as slow if its first data has arrived near its timeout."""
        if self._silence is not None:
            self._silence.note_reply()
        is_slow = is_near_timeout(time.monotonic() - self._sent_at, self._timeout_s)
        if is_slow and (meter := get_inherited(current_meter)) is not None:
            meter.note_load("slow")

    def _close(self, *, is_abandoned: bool) -> None:
        if self._silence is not None:
            self._silence.stop()
        with self._closing:
            if self._is_closed:
                return
            if self.stream is not None:
                self._charge(self.stream.response())
            self._is_closed = True
            self.stream = None
            permit = self._permit
            self._permit = None
        if permit is not None:
            permit.release()
            if self._response is not None:
                permit.check(self._response, is_abandoned=is_abandoned)

    def _charge(self, response: ModelResponse | None) -> None:
        self._response = response
        with self._closing:
            if self._permit is not None:
                self._permit.charge(response)
