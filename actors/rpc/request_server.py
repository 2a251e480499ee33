"""The server side of a pool, which receives request batches and pushes replies.

A client's requests live as long as its channel. When the channel closes, they are cancelled here
and the client treats them as lost. Everything in this module must be used from one event loop.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any

from agentraft_ray.actors.rpc.messages import (
    MAX_UNACKNOWLEDGED,
    Reply,
    ReplyBatch,
    StepWaits,
    decode,
    encode,
)
from agentraft_ray.actors.rpc.peer import Channel, PeerLost
from agentraft_ray.actors.rpc.run_cache import RunCache

# The number of cancellations to remember for each client if they arrive before their requests.
MAX_EARLY_CANCELS = 1_024
HEARTBEAT_S = 2.0  # A client with open requests receives a message at least this often.


class ClientQueue[R]:
    """The server's end of one client's channel.

    Attributes:
        client: The client's name.
        open: The client's requests without a reply, by ticket.
        cache: The data that the client has sent on this channel.
    """

    def __init__(
        self,
        server: RequestServer[R],
        client: str,
        channel: Channel,
        opened_at: float,
        max_age_s: float,
    ) -> None:
        self.client = client
        self.open: dict[int, R] = {}
        self.cache = RunCache()
        self._server = server
        self._channel = channel
        self._max_age_s = max_age_s
        self._min_delay_s = time.monotonic() - opened_at
        self._early_cancels: dict[int, None] = {}
        self._replies: list[Reply | StepWaits] = []
        self._unacknowledged = 0
        self._next_flush: asyncio.Handle | None = None
        self._heartbeat: asyncio.TimerHandle | None = None

    def message_received(self, message: bytes) -> None:
        """Accept a batch of requests."""
        batch: tuple[float, list[Any]] = decode(message, self._server.batch_type)
        sent_at, requests = batch
        self._unacknowledged += 1
        self._server.accept(self, requests, self._is_stale(sent_at))
        if self._unacknowledged >= MAX_UNACKNOWLEDGED:
            self._flush_soon()
        if self._heartbeat is None:
            self._heartbeat = asyncio.get_running_loop().call_later(HEARTBEAT_S, self._beat)

    def channel_closed(self, error: PeerLost) -> None:
        """Cancel the client's requests."""
        self._server.drop(self)

    def put(self, reply: Reply | StepWaits) -> None:
        """Queue a reply, to be sent together with any others that are ready.

        The caller must already have removed the request from `open`.
        """
        self._replies.append(reply)
        self._flush_soon()

    def close(self) -> None:
        """Send the remaining replies and close the channel."""
        if self._replies:
            self._flush()
        self._channel.close()

    def was_cancelled(self, ticket: int) -> bool:
        """Return True if the cancellation of a request arrived before the request."""
        if ticket not in self._early_cancels:
            return False
        del self._early_cancels[ticket]
        return True

    def note_early(self, ticket: int) -> None:
        """Remember the cancellation of an unknown request in case the request arrives later.

        In most cases, the request is unknown because it has just completed.
        """
        self._early_cancels[ticket] = None
        if len(self._early_cancels) > MAX_EARLY_CANCELS:
            del self._early_cancels[next(iter(self._early_cancels))]

    def _is_stale(self, sent_at: float) -> bool:
        """Return True if a batch is too old, for example because the client was suspended.

        `sent_at` is from the client's monotonic clock. The fastest message so far gives the offset
        between the two clocks.
        """
        delay_s = time.monotonic() - sent_at
        self._min_delay_s = min(self._min_delay_s, delay_s)
        return 0 < self._max_age_s < delay_s - self._min_delay_s

    def _flush_soon(self) -> None:
        if self._next_flush is None:
            self._next_flush = asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        if self._next_flush is not None:
            self._next_flush.cancel()
        batch = ReplyBatch(self._unacknowledged, self._replies)
        self._replies = []
        self._unacknowledged = 0
        self._next_flush = None
        self._channel.send(encode(batch))

    def _beat(self) -> None:
        self._heartbeat = None
        if self.open:
            self._flush()
            self._heartbeat = asyncio.get_running_loop().call_later(HEARTBEAT_S, self._beat)


class RequestServer[R]:
    """The channels of all clients of one actor.

    Args:
        request_type: The message class of the requests.
        accept: Called with a client's queue, a batch of its requests, and whether the batch is too
            old to be executed.
        forget: Called with the open requests of a client that is gone.
    """

    def __init__(
        self,
        request_type: Any,
        accept: Callable[[ClientQueue[R], list[Any], bool], None],
        forget: Callable[[Iterable[R]], None],
    ) -> None:
        self.batch_type: Any = tuple[float, list[request_type]]
        self.accept = accept
        self._forget = forget
        self._queues: dict[str, ClientQueue[R]] = {}

    @property
    def clients(self) -> int:
        """The number of connected clients."""
        return len(self._queues)

    @property
    def cached_bytes(self) -> int:
        """The size of the caches of all clients. May be read from any thread."""
        return sum(queue.cache.size for queue in list(self._queues.values()))

    @property
    def open(self) -> Iterator[R]:
        """The requests that have not received a reply yet."""
        return chain.from_iterable(queue.open.values() for queue in self._queues.values())

    def connect(
        self, channel: Channel, client: str, opened_at: float, max_age_s: float
    ) -> ClientQueue[R]:
        """Register a client's channel, replacing any earlier one that still appears open."""
        if client in self._queues:
            self.drop(self._queues[client])
        queue = self._queues[client] = ClientQueue(self, client, channel, opened_at, max_age_s)
        return queue

    def find_queue(self, client: str) -> ClientQueue[R] | None:
        """Return the queue of a client, or None if it is not connected."""
        return self._queues.get(client)

    def disown(self, prefix: str, successor: str) -> None:
        """Disconnect the clients whose names start with `prefix`, except `successor`."""
        for queue in [
            queue
            for queue in self._queues.values()
            if queue.client.startswith(prefix) and queue.client != successor
        ]:
            self.drop(queue)

    def drop(self, queue: ClientQueue[R]) -> None:
        """Cancel a client's requests and close its channel."""
        del self._queues[queue.client]
        requests = queue.open
        queue.open = {}
        self._forget(requests.values())
        queue.close()
