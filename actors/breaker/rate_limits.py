"""The cluster-wide rate limiter, hosted by the breaker actor, and its client.

Each client has one channel, which batches its requests and releases. Its permits are released when
that channel closes or expires. While the actor is unavailable, rate-limited calls wait.
"""

import asyncio
import itertools
import logging
from collections.abc import Callable
from functools import partial

import msgspec

from agentraft_ray._providers.permits import Permits, Ticket
from agentraft_ray._providers.rate_limiter import LimitDemand, Priority, RateLimiter, Reservation
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import Channel, Peer, PeerLost
from agentraft_ray.errors import AgentRaftError

_log = logging.getLogger("agentraft_ray")

_RECONNECT_DELAY_S = 0.2
RECONNECT_GRACE_S = 2.0
"""How long a restarted actor waits for all clients to report their requests in flight."""


class _Request(msgspec.Struct, frozen=True, array_like=True, tag=1):
    number: int
    demand: LimitDemand


class _Release(msgspec.Struct, frozen=True, array_like=True, tag=2):
    number: int
    tokens: int | None


class LimiterSession:
    """The breaker actor's end of one client's rate limit channel.

    The session grants a request by sending its number back to the client.
    """

    def __init__(self, limiter: RateLimiter, channel: Channel) -> None:
        self._limiter = limiter
        self._channel = channel
        self._reservations: dict[int, Reservation] = {}

    def message_received(self, message: bytes) -> None:
        """Handle a permit request or release from the client."""
        match decode(message, _Request | _Release):
            case _Request(number, demand):
                self._reservations[number] = self._limiter.request(
                    demand, partial(self._channel.send, encode(number))
                )
            case _Release(number, tokens):
                self._limiter.release(self._reservations.pop(number), tokens)

    def channel_closed(self, error: PeerLost) -> None:
        """Withdraw the client's waiting requests, and then free its slots."""
        reservations = self._reservations
        self._reservations = {}
        for reservation in sorted(
            reservations.values(), key=lambda queue: (bool(queue.entries), -queue.number)
        ):
            self._limiter.release(reservation)


class ClusterPermits(Permits):
    """A source of rate limit permits backed by the breaker actor.

    The channel is opened on the first request.

    Args:
        peer: Returns the breaker actor.
        loop: The event loop for the channel.
    """

    def __init__(self, peer: Callable[[], Peer], loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._peer = peer
        self._loop = loop
        self._counter = itertools.count()
        self._numbers: dict[Ticket, int] = {}  # Only tickets that have not been released.
        self._waiting: dict[int, Ticket] = {}
        self._channel: Channel | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._was_connected = False

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop on which permits are requested and granted."""
        return self._loop

    def message_received(self, message: bytes) -> None:
        """Grant the waiting permit request whose number the breaker actor has sent."""
        if (ticket := self._waiting.pop(decode(message, int), None)) is not None:
            ticket.grant()

    def channel_closed(self, error: PeerLost) -> None:
        """Reconnect if any request is waiting or in flight."""
        self._channel = None
        self._ensure_channel()

    def _request(self, ticket: Ticket) -> None:
        number = self._numbers[ticket] = next(self._counter)
        self._waiting[number] = ticket
        if self._channel is not None:
            self._channel.send(encode(_Request(number, ticket.demand)))
        self._ensure_channel()

    def _release(self, ticket: Ticket, tokens: int | None) -> None:
        number = self._numbers.pop(ticket)
        self._waiting.pop(number, None)
        if self._channel is not None:
            self._channel.send(encode(_Release(number, tokens)))

    def _ensure_channel(self) -> None:
        if (
            self._channel is None
            and self._numbers
            and (self._connecting is None or self._connecting.done())
        ):
            self._connecting = self._loop.create_task(self._connect())

    async def _connect(self) -> None:
        peer = self._peer()
        has_warned = False
        while self._numbers and self._channel is None:
            try:
                self._channel = await peer.open_channel(self, self._was_connected)
            except AgentRaftError as error:
                if not has_warned:
                    _log.warning(
                        "Calls with a rate limit are waiting, because the breaker actor is "
                        "unavailable: %s",
                        error,
                    )
                has_warned = True
                await asyncio.sleep(_RECONNECT_DELAY_S)
        if self._channel is not None:
            self._was_connected = True
            self._send_open_tickets(self._channel)

    def _send_open_tickets(self, channel: Channel) -> None:
        for ticket, number in self._numbers.items():
            demand = (
                ticket.demand
                if number in self._waiting
                else ticket.demand._replace(priority=Priority.IMMEDIATE)
            )
            channel.send(encode(_Request(number, demand)))
