"""The wire format of actor connections: addresses and length-prefixed frames.

Frames never contain pickles.
"""

from __future__ import annotations

import asyncio
import struct
from pathlib import Path
from typing import Any

import msgspec

__all__ = ["OPEN_CHANNEL", "VERSION", "Address", "FrameProtocol"]

VERSION = 6
"""The version of the wire format. Peers with different versions do not connect."""

OPEN_CHANNEL = "open_channel"
"""The name of the call that turns a connection into a channel.

After its result, every frame in either direction is a message of the channel.
"""

MAX_FRAME_BYTES = 1024 * 1024 * 1024
_HEADER = struct.Struct("!I")


class Address(msgspec.Struct, frozen=True, array_like=True):
    """The address of an actor's process.

    Attributes:
        version: The actor's `VERSION`.
        path: The Unix socket, for callers on the actor's machine.
        host: The IP address, for callers on other machines.
        port: The TCP port, for callers on other machines.
        incarnation: The random id of the actor's process. Its TLS certificate has this name.
        trusted: The certificate of the deployment's certificate authority, in PEM format.
        certificate: The client certificate that was issued to the caller, in PEM format.
    """

    version: int
    path: str = ""
    host: str = ""
    port: int = 0
    incarnation: str = ""
    trusted: bytes = b""
    certificate: bytes = b""

    @property
    def is_local(self) -> bool:
        """Whether the Unix socket exists on this machine."""
        return Path(self.path).exists()


class FrameProtocol(asyncio.Protocol):
    """A protocol that sends and receives length-prefixed frames."""

    def __init__(self) -> None:
        self.transport: Any = None
        self._buffer = bytearray()

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def send(self, frame: bytes) -> None:
        """Send one frame. Does nothing if the connection is closing."""
        # `connection_lost` follows; until then uvloop would raise RuntimeError.
        if not self.transport.is_closing():
            self.transport.write(_HEADER.pack(len(frame)) + frame)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        offset = 0
        while len(buffer) - offset >= _HEADER.size and not self.transport.is_closing():
            size = _HEADER.unpack_from(buffer, offset)[0]
            if size > MAX_FRAME_BYTES:
                self.abort(f"a frame of {size} bytes is too large")
                return
            start = offset + _HEADER.size
            if len(buffer) < start + size:
                break
            offset = start + size
            self.frame_received(bytes(memoryview(buffer)[start:offset]))
        del buffer[:offset]

    def frame_received(self, frame: bytes) -> None:
        """Handle one complete frame."""
        raise NotImplementedError

    def abort(self, reason: str) -> None:
        """Close the connection immediately."""
        raise NotImplementedError
