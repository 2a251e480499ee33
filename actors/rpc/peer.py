"""The interface through which one actor calls another."""

from typing import Any, Protocol

from agentraft_ray.errors import AgentRaftError


class PeerLost(AgentRaftError):
    """An error raised when an actor has died, was replaced, or is unreachable.

    The call may or may not have been executed. The field `peer` holds the actor's name.
    """


class Channel(Protocol):
    """One end of an ordered, two-way stream of messages.

    A closed channel never reconnects.
    """

    def send(self, message: bytes) -> None:
        """Send a message. Does nothing if the channel is closed."""

    def close(self) -> None:
        """Close the channel. The receiver at this end is not called again."""


class Receiver(Protocol):
    """The handler of the messages that arrive at one end of a channel."""

    def message_received(self, message: bytes) -> None:
        """Handle a message from the other end of the channel."""

    def channel_closed(self, error: PeerLost) -> None:
        """Handle the loss of the channel, which may have dropped messages in either direction."""


class Peer(Protocol):
    """A client for another actor, which finds the actor by name again after a restart."""

    name: str

    async def call(self, method: str, *args: Any) -> Any:
        """Call a method of the actor and return its result, or raise `PeerLost`."""

    async def open_channel(self, receiver: Receiver, *args: Any) -> Channel:
        """Open a channel to the actor, or raise `PeerLost`.

        The actor's method `open_channel(channel, *args)` returns the receiver for its end.
        `receiver` may be called before this method returns.
        """
