"""The reading and writing of streamed responses: server-sent events, JSON lines and AWS events."""

import base64
import json
import struct
import zlib
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import AbstractContextManager, aclosing, contextmanager
from itertools import chain
from typing import Any

from agentraft_ray._providers.hooks.exchange import Exchange, ModelRequest, decode_json_object
from agentraft_ray._providers.responses.converse import error_of
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.lines import LineBuffer

_RAW_LINE = "agentraft_raw_line"


class ServerSentEvents:
    """A codec for server-sent events whose data is JSON.

    Attributes:
        is_done: Whether OpenAI's end marker has arrived, after which its SDK stops reading.
    """

    content_type = "text/event-stream"

    def __init__(self, end: bytes = b"") -> None:
        self.is_done = False
        self._end = end
        self._lines = LineBuffer()
        self._data: list[bytes] = []

    def decode(self, chunk: bytes) -> Iterator[Json]:
        """Yield the events that a chunk completes."""
        for line in self._lines.feed(chunk):
            if line.startswith(b"data:"):
                self._data.append(line[5:].strip())
            elif self._data and not line.strip():
                data = b"\n".join(self._data)
                self._data = []
                if data.startswith(b"[DONE]"):
                    self.is_done = True
                else:
                    yield decode_json_object(data)

    @staticmethod
    def encode(event: Json) -> bytes:
        """Return the bytes of an event."""
        name = f"event: {event['type']}\n" if "type" in event else ""
        return f"{name}data: {json.dumps(event)}\n\n".encode()

    def encode_all(self, events: list[Json]) -> bytes:
        """Return the bytes of a whole stream."""
        return b"".join(map(self.encode, events)) + self._end


class JsonLines:
    """A codec for Ollama's streams, which have one JSON object on each line.

    Another service may answer at the same path, so any other line becomes an event that is encoded
    as the same bytes again.
    """

    content_type = "application/x-ndjson"
    is_done = False

    def __init__(self) -> None:
        self._lines = LineBuffer()

    def decode(self, chunk: bytes) -> Iterator[Json]:
        """Yield the events that a chunk completes."""
        for line in self._lines.feed(chunk):
            yield self._decode_line(line + b"\n")

    def flush(self) -> Iterator[Json]:
        """Yield the event of a last line that has no line feed."""
        if line := bytes(self._lines.rest):
            self._lines.rest.clear()
            yield self._decode_line(line)

    @staticmethod
    def _decode_line(line: bytes) -> Json:
        return decode_json_object(line) or {_RAW_LINE: line.decode("latin-1")}

    @staticmethod
    def encode(event: Json) -> bytes:
        """Return the bytes of an event."""
        if _RAW_LINE in event:
            return str(event[_RAW_LINE]).encode("latin-1")
        return f"{json.dumps(event)}\n".encode()

    def encode_all(self, events: list[Json]) -> bytes:
        """Return the bytes of a whole stream."""
        return b"".join(map(self.encode, events))


class AwsEvents:
    """A codec for the streams of Bedrock. InvokeModel wraps each event in a chunk."""

    content_type = "application/vnd.amazon.eventstream"
    is_done = False

    def __init__(self, *, has_chunks: bool) -> None:
        from botocore.eventstream import EventStreamBuffer  # noqa: PLC0415 - optional dependency

        self._buffer = EventStreamBuffer()
        self._has_chunks = has_chunks

    def decode(self, chunk: bytes) -> Iterator[Json]:
        """Yield the events that a chunk completes."""
        self._buffer.add_data(chunk)
        for message in self._buffer:
            headers = message.headers
            payload = decode_json_object(message.payload)
            name = headers.get(":event-type") or headers.get(":exception-type", "unknownException")
            if name == "chunk":
                yield decode_json_object(base64.b64decode(payload.get("bytes", "")))
            else:
                yield {name: payload}

    def encode(self, event: Json) -> bytes:
        """Return the bytes of an event."""
        if self._has_chunks:
            event = {"chunk": {"bytes": base64.b64encode(json.dumps(event).encode()).decode()}}
        return aws_message(event)

    def encode_all(self, events: list[Json]) -> bytes:
        """Return the bytes of a whole stream."""
        return b"".join(map(self.encode, events))


def is_error(event: Json) -> bool:
    """Return True if an SDK raises its own exception for an event."""
    return bool(event.get("error") or error_of(event))


def create_codec(request: ModelRequest) -> AwsEvents | JsonLines | ServerSentEvents:
    """Return a new codec for the response to a request."""
    if request.wire in ("converse", "invoke_model"):
        return AwsEvents(has_chunks=request.wire == "invoke_model")
    if request.wire == "ollama":
        return JsonLines()
    has_marker = request.wire in ("openai_chat", "interactions")
    return ServerSentEvents(b"data: [DONE]\n\n" if has_marker else b"")


class StreamTap:
    """The reporter of a streamed response, which passes on each chunk as it arrives.

    Args:
        exchange: The call, whose stream this opens.
        raising: Returns the context manager in which an incomplete response is rejected.
    """

    def __init__(
        self, exchange: Exchange, raising: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self._exchange = exchange
        self._raising = raising
        self._codec = create_codec(exchange.request)
        self._is_reading = False  # httpx closes a response itself before the last chunk is decoded.
        exchange.open_stream()

    def feed(self, chunk: bytes, *, is_last: bool = False) -> None:
        """Report a chunk, and raise an exception if it ends an incomplete response."""
        self._is_reading = False
        # A server may omit the blank line after its last event.
        end = b"\n\n" if is_last and isinstance(self._codec, ServerSentEvents) else b""
        events = self._codec.decode(chunk + end)
        if is_last and isinstance(self._codec, JsonLines):
            events = chain(events, self._codec.flush())
        for event in events:
            self._exchange.feed(event)
            if is_error(event):
                self._exchange.abandon()
        if is_last or self._codec.is_done:
            with self._raising():
                self._exchange.finish()

    def chunks(self, read: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Iterator[bytes]:
        """Yield and report the chunks that a method of the response yields."""
        with self._reading():
            for chunk in read(*args, **kwargs):
                self.feed(chunk)
                yield chunk
                self._is_reading = True

    async def async_chunks(
        self, read: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> AsyncGenerator[bytes]:
        """Yield and report the chunks that an async method of the response yields."""
        with self._reading():
            async with aclosing(read(*args, **kwargs)) as chunks:
                async for chunk in chunks:
                    self.feed(chunk)
                    yield chunk
                    self._is_reading = True

    def close(self, close: Callable[[], Any]) -> Any:
        """Call a method that closes the response, and end the call."""
        if not self._is_reading:
            self._exchange.abandon()
        return close()

    @contextmanager
    def _reading(self) -> Iterator[None]:
        self._is_reading = True
        try:
            yield
            self.feed(b"", is_last=True)
        finally:
            self._exchange.abandon()


def aws_message(event: Json) -> bytes:
    """Encode an event in the binary format `application/vnd.amazon.eventstream`."""
    [(name, payload)] = event.items()
    kind = "exception" if name.endswith("Exception") else "event"
    headers = b""
    for key, value in ((":message-type", kind), (f":{kind}-type", name)):
        layout = f"!B{len(key)}sBH{len(value)}s"  # The value type 7 is a string.
        headers += struct.pack(layout, len(key), key.encode(), 7, len(value), value.encode())
    content = headers + json.dumps(payload).encode()
    prelude = _with_checksum(struct.pack("!II", len(content) + 16, len(headers)))
    return _with_checksum(prelude + content)


def _with_checksum(data: bytes) -> bytes:
    return data + zlib.crc32(data).to_bytes(4)
