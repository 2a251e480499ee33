"""The path of one HTTP request through the recorder, the meter and the rate limits."""

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, NamedTuple

from agentraft_ray._providers.deadline import pause_deadline
from agentraft_ray._providers.hooks.bodies import decode_body
from agentraft_ray._providers.hooks.errors import ErrorResponse, mark_for_sdk, remove_query
from agentraft_ray._providers.hooks.event_streams import StreamTap, create_codec
from agentraft_ray._providers.hooks.exchange import (
    Exchange,
    ModelRequest,
    WireData,
    current_meter,
    current_recorder,
    decode_json_object,
    get_inherited,
    is_observed,
    request_counter,
)
from agentraft_ray._providers.hooks.live_streams import LiveStream
from agentraft_ray._providers.hooks.model_apis import (
    PATH_ENDINGS,
    find_provider,
    is_api_path,
    is_unmetered_call,
    model_request,
    with_body,
)
from agentraft_ray._providers.reply_size import limits_replies
from agentraft_ray._providers.responses import ModelUsage
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.echoed_keys import remember_keys
from agentraft_ray._util.running_step import assigned
from agentraft_ray.errors import AgentRaftError

_BODY_HEADERS = ("content-", "transfer-", "x-amz-crc", "x-amz-checksum")


class PlainCall(ABC):
    """One request of a particular HTTP library. The methods suspend only if it `is_async`.

    Attributes:
        headers: The request's headers, whose names are not case-sensitive.
        content: The request's body, or b"" if it is a stream or a file.
        response: The library's response, once `send` has returned.
        response_headers: The headers of a model's response, except those that describe its body.
        timeout_s: How long the client waits for data, or None if that is unlimited or unknown.
    """

    is_async = False
    timeout_s: float | None = None
    response: Any

    def __init__(self, method: str, url: str, headers: Mapping[str, str], content: object) -> None:
        self.method = method.upper()
        self.url = url
        self.headers = headers
        self.response_headers: dict[str, str] = {}
        content = content.encode(errors="replace") if isinstance(content, str) else content
        self.content = bytes(content) if isinstance(content, bytes | bytearray) else b""

    @abstractmethod
    async def send(self) -> tuple[int, Mapping[str, str]]:
        """Send the request, set `response`, and return its status and headers."""

    @abstractmethod
    async def read(self) -> bytes:
        """Return the decompressed body of `response`, which the caller can still read."""


class HttpCall(PlainCall):
    """A request that a hook has caught. It may be streamed, changed or replayed."""

    def model_request(self) -> ModelRequest | None:
        """Return the description of the request, or None unless it is a paid call of a model."""
        if not _may_be_observed(self.method, self.url):
            return None
        is_known = self.url.partition("?")[0].endswith(PATH_ENDINGS)
        if not is_known and find_provider(self.url, self.headers) is None:
            return None
        body = decode_body(self.content, get_inherited(current_recorder))
        return model_request(self.url, self.headers, body, is_async=self.is_async)

    @abstractmethod
    def change(self, url: str, content: bytes) -> None:
        """Change the path and body that `send` sends. The caller's request stays as it is."""

    @abstractmethod
    def tap(self, tap: StreamTap) -> None:
        """Report the decompressed chunks of `response` as the caller reads them."""

    @abstractmethod
    def supply(self, status: int, headers: dict[str, str], content: bytes) -> Any:
        """Return a response of the library, without sending the request."""

    @abstractmethod
    def supply_live(self, headers: dict[str, str], stream: LiveStream) -> Any:
        """Return a successful response of the library, whose body is `stream`."""


class _Sending(NamedTuple):
    library: type[PlainCall]
    is_for_model: bool


# One library may be the transport of another, as aiohttp is for LiteLLM's httpx.
_sending: ContextVar[_Sending | None] = ContextVar("agentraft_sending", default=None)


def is_of_interest(method: str, url: str) -> bool:
    """Return False if a request needs no `intercept`. `url` may be only the path."""
    if (outer := _sending.get()) is not None and not issubclass(outer.library, HttpCall):
        return False  # `send_own` has already counted and metered the request.
    return request_counter.get() is not None or _may_be_observed(method, url)


def _may_be_observed(method: str, url: str) -> bool:
    is_candidate = method.upper() == "POST" and is_api_path(url)
    return is_candidate and not _is_covered() and is_observed()


def _is_covered() -> bool:
    """Return whether the caller is the transport of a model call that is already observed."""
    return (outer := _sending.get()) is not None and outer.is_for_model


async def intercept(call: HttpCall) -> Any:
    """Return the library's response to a request."""
    if (request := call.model_request()) is None:
        status, _ = await _send(call, is_for_model=_is_covered())
        if 200 <= status < 300:
            _note_if_unmetered(call)
        return call.response

    async def send(body: Json, on_event: Callable[[Json], None] | None = None) -> WireData:
        sent = request
        if body is not request.body:
            sent, url = with_body(request, call.url, body)
            call.change(url, json.dumps(sent.body).encode())
        exchange = Exchange(sent, call.timeout_s, is_recorded=True)
        exchange.on_event = on_event
        try:
            await _exchange(call, exchange)
        finally:
            pause_deadline()  # The recorder may wait for the store.
        if exchange.response is not None and exchange.response.error is not None:
            raise exchange.response.error
        return exchange.data

    with _raising(request):
        if (meter := get_inherited(current_meter)) is not None:
            meter.raise_hidden()
        recorder = get_inherited(current_recorder)
        pause_deadline()
        try:
            data = None if recorder is None else await recorder(request, send)
        except ErrorResponse as error:
            return call.supply(*error.response())
        if data is None:
            await _exchange(call, Exchange(request, call.timeout_s))
            return call.response
    if isinstance(data, list | LiveStream):
        codec = create_codec(request)
        headers = {**call.response_headers, "content-type": codec.content_type}
        if isinstance(data, LiveStream):
            return call.supply_live(headers, data)
        return call.supply(200, headers, codec.encode_all(data))
    return call.supply(
        200,
        {**call.response_headers, "content-type": "application/json"},
        json.dumps(data).encode(),
    )


async def send_own(call: PlainCall, body: Json) -> None:
    """Make a call of AgentRaft's own clients as `intercept` would, without decoding its body.

    The caller must have no recorder, and the response must not be a stream.
    """
    meter = None if _is_covered() else get_inherited(current_meter)
    request = None if meter is None else model_request(call.url, call.headers, body, is_async=True)
    if meter is None or request is None:
        await _send(call, is_for_model=_is_covered())
        return
    with _raising(request):
        meter.raise_hidden()
        await _exchange(call, Exchange(request, call.timeout_s))


def _note_if_unmetered(call: HttpCall) -> None:
    """Tell the meter about a call of a model through an unknown API, which is not free."""
    is_transport = _sending.get() is not None  # The outer library notes the call.
    if is_transport or b'"model"' not in call.content:
        return
    meter = get_inherited(current_meter)
    if meter is not None and _may_be_observed(call.method, call.url):
        body = decode_json_object(call.content)
        if is_unmetered_call(call.url, body):
            meter.note_unmetered(body)


async def _send(call: PlainCall, *, is_for_model: bool) -> tuple[int, Mapping[str, str]]:
    """Send a request, and count it against the rate limits of the enclosing call."""
    outer = _sending.get()
    counter = request_counter.get()
    # urllib3 retries a request by calling itself.
    is_new = outer is None or outer.library is type(call)
    counted = counter.http_request(is_async=call.is_async) if counter and is_new else nullcontext()
    with counted as permit, assigned(_sending, _Sending(type(call), is_for_model)):
        if permit is not None:
            await permit
        return await call.send()


async def _exchange(call: PlainCall, exchange: Exchange) -> None:
    """Make a live call. Unless it is recorded, a stream stays open until its caller has read it."""
    request = exchange.request
    with await exchange.acquire_permit():
        try:
            # Embeddings, images and audio may be larger than any conversation's reply.
            with assigned(limits_replies, request.wire is not None):
                status, headers = await _send(call, is_for_model=True)
            if exchange.is_recorded:
                call.response_headers = {
                    name: value
                    for name, value in headers.items()
                    if not name.lower().startswith(_BODY_HEADERS)
                }
            if not 200 <= status < 300:
                exchange.report_error_status(status)
                remember_keys(call.headers)
                if exchange.is_recorded:
                    raise ErrorResponse(request, status, headers, await call.read())  # noqa: TRY301
            elif request.is_streamed and isinstance(call, HttpCall):
                call.tap(StreamTap(exchange, lambda: _raising(request)))
                if exchange.is_recorded:
                    await call.read()
                    exchange.finish()
                return
            elif request.wire is not None or "json" in headers.get("content-type", ""):
                usage = _usage_in(headers) if request.wire == "invoke_model" else None
                exchange.report_response(decode_json_object(await call.read()), usage)
            else:  # Audio may be played while it arrives.
                exchange.report_response({})
        except BaseException as error:
            remove_query(error, call.url)
            exchange.report_failure(error)
            raise
    exchange.finish()


@contextmanager
def _raising(request: ModelRequest) -> Iterator[None]:
    """Keep the library that sent a request from retrying or swallowing the block's own errors."""
    try:
        yield
    except AgentRaftError as error:
        error.__suppress_context__ = True  # The library may be handling an earlier outage.
        mark_for_sdk(error, request)
        if (meter := get_inherited(current_meter)) is not None:
            meter.note_raised(error)
        raise


def _usage_in(headers: Mapping[str, str]) -> ModelUsage | None:
    read, written = (
        int(headers.get(f"x-amzn-bedrock-{kind}-token-count", 0)) for kind in ("input", "output")
    )
    return ModelUsage("bedrock", "", read, written) if read + written else None
