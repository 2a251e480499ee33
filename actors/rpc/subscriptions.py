"""Notifications that a coordinator pushes to client programs, over one channel each.

Notifications are lost with their channel. The program then opens another channel and submits its
unfinished runs again. Everything in this module must be used from one event loop.
"""

import asyncio
import time
from collections.abc import Callable

from agentraft_ray.actors.rpc.messages import MAX_UNACKNOWLEDGED, Notification, encode
from agentraft_ray.actors.rpc.peer import Channel, PeerLost, Receiver

_MAX_BATCH = 1_000  # Notifications per message.


class _Outbox:
    """The queue of notifications for one client.

    Each message from the client acknowledges all batches sent so far.
    """

    def __init__(
        self, channel: Channel, clock: Callable[[], float], on_closed: Callable[[], None]
    ) -> None:
        self.channel = channel
        self.notifications: list[Notification] = []
        self.unacknowledged = 0
        self.sent_at = 0.0
        self._clock = clock
        self._on_closed = on_closed
        self._is_flush_due = False

    def message_received(self, message: bytes) -> None:
        self.unacknowledged = 0
        self.flush_soon()

    def channel_closed(self, error: PeerLost) -> None:
        self._on_closed()

    def flush_soon(self) -> None:
        if (
            self.notifications
            and not self._is_flush_due
            and self.unacknowledged < MAX_UNACKNOWLEDGED
        ):
            self._is_flush_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self.channel.send(encode(self.notifications[:_MAX_BATCH]))
        del self.notifications[:_MAX_BATCH]
        self.unacknowledged += 1
        self.sent_at = self._clock()
        self._is_flush_due = False
        self.flush_soon()


class Subscriptions:
    """The channels of a coordinator's clients.

    Args:
        max_silent_s: A client that acknowledges nothing for this many seconds is disconnected, so
            that its notifications do not pile up.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self, *, max_silent_s: float = 60.0, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._max_silent_s = max_silent_s
        self._clock = clock
        self._outboxes: dict[str, _Outbox] = {}

    def __len__(self) -> int:
        """Return the number of connected clients."""
        return len(self._outboxes)

    @property
    def waiting(self) -> int:
        """The number of notifications that have not been sent."""
        return sum(len(outbox.notifications) for outbox in self._outboxes.values())

    def connect(self, channel: Channel, client: str) -> Receiver:
        """Register a client's channel, replacing any earlier one that still appears open."""
        self._drop(client)
        outbox = self._outboxes[client] = _Outbox(channel, self._clock, lambda: self._drop(client))
        return outbox

    def put(self, client: str, notification: Notification) -> None:
        """Notify a client. Does nothing if the client is not connected."""
        outbox = self._outboxes.get(client)
        if outbox is not None:
            outbox.notifications.append(notification)
            outbox.flush_soon()

    def forget_silent(self) -> None:
        """Disconnect the clients that have stopped reading."""
        cutoff = self._clock() - self._max_silent_s
        for client in [
            client
            for client, outbox in self._outboxes.items()
            if outbox.unacknowledged and outbox.sent_at < cutoff
        ]:
            self._drop(client)

    def _drop(self, client: str) -> None:
        outbox = self._outboxes.pop(client, None)
        if outbox is not None:
            outbox.channel.close()
