"""The interface through which one actor calls another."""

from __future__ import annotations

from typing import Any, Protocol

from agentraft_ray.errors import AgentRaftError

__all__ = ["Channel", "ClientReceiver", "Peer", "PeerLost", "Receiver"]


class PeerLost(AgentRaftError):
    """The actor died, was replaced, or is unreachable. The call may or may not have been executed.
    Fields: peer.
    """


class Channel(Protocol):
    """One end of a two-way stream of messages, which arrive in order. Neither end reconnects: a
    closed channel stays closed.
    """

    def send(self, message: bytes) -> None:
        """Send a message. Does nothing if the channel is closed."""

    def close(self) -> None:
        """Close the channel. The receiver at this end is not called again."""


class Receiver(Protocol):
    """The handler of the messages that arrive at one end of a channel."""

    def message_received(self, message: bytes) -> None:
        """Handle a message."""

    def channel_closed(self, error: PeerLost) -> None:
        """Handle the loss of the channel. Messages in either direction may have been lost with it."""


class ClientReceiver(Receiver, Protocol):
    """The receiver at the end that opened the channel."""

    @property
    def is_waiting(self) -> bool:
        """Whether the actor owes this end a message. Only then is a silent peer checked."""


class Peer(Protocol):
    """Another actor, identified by name. A restarted actor is found again automatically."""

    name: str

    async def call(self, method: str, *args: Any) -> Any:
        """Call a method of the actor and return its result. Raises PeerLost."""

    async def open_channel(self, receiver: ClientReceiver, *args: Any) -> Channel:
        """Open a channel to the actor, whose method `open_channel(channel, *args)` returns the
        receiver of its end. Raises PeerLost.

        `receiver` may be called before this method returns.
        """
