"""The two encodings of streamed responses: server-sent events and AWS event streams."""

from __future__ import annotations

import base64
import json
import struct
import zlib
from collections.abc import Iterator

from agentraft_ray._providers.hooks.exchange import decoded
from agentraft_ray._providers.responses.values import Json


class ServerSentEvents:
    """A codec for server-sent events whose data is JSON.

    Attributes:
        is_done: Whether OpenAI's end marker has arrived, after which its SDK stops reading.
    """

    content_type = "text/event-stream"

    def __init__(self) -> None:
        self.is_done = False
        self._rest = b""
        self._data: list[bytes] = []

    def decode(self, chunk: bytes) -> Iterator[Json]:
        """Yield the events that a chunk completes."""
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        for line in lines:
            if line.startswith(b"data:"):
                self._data.append(line[5:].strip())
            elif self._data and not line.strip():
                data, self._data = b"\n".join(self._data), []
                if data.startswith(b"[DONE]"):
                    self.is_done = True
                else:
                    yield decoded(data)

    @staticmethod
    def encode(event: Json) -> bytes:
        """Return the bytes of an event."""
        name = f"event: {event['type']}\n" if "type" in event else ""
        return f"{name}data: {json.dumps(event)}\n\n".encode()


class AwsEvents:
    """A codec for the chunks of InvokeModelWithResponseStream, which `AnthropicBedrock` reads."""

    content_type = "application/vnd.amazon.eventstream"
    is_done = False

    def __init__(self) -> None:
        from botocore.eventstream import EventStreamBuffer  # noqa: PLC0415 - optional dependency

        self._buffer = EventStreamBuffer()

    def decode(self, chunk: bytes) -> Iterator[Json]:
        """Yield the events that a chunk completes."""
        self._buffer.add_data(chunk)
        for message in self._buffer:
            if data := decoded(message.payload).get("bytes"):
                yield decoded(base64.b64decode(data))

    @staticmethod
    def encode(event: Json) -> bytes:
        """Return the bytes of an event."""
        return aws_message(
            {"chunk": {"bytes": base64.b64encode(json.dumps(event).encode()).decode()}}
        )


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
