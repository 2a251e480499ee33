"""The server side of long polling: replies of workers and verifiers to coordinators, and notifications of coordinators to programs.

One poll of a client waits at a time; it takes everything that is ready. A notification is kept until the client has confirmed it, so that
none is lost with a reply. All that a client gets since it was first seen is one *session*; in another session, the client knows that its
earlier requests are forgotten here. Everything here belongs to one event loop.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Generic, TypeVar

from agentraft_ray.actors.rpc.messages import Notification, NotificationPage, Reply, StepWaits

__all__ = ["ClientQueue", "LongPollServer", "Subscriptions", "hold", "process_of"]


EARLY_CANCELS_MAX = 1_024  # of one client: cancellations that came before what they cancel


R = TypeVar("R")  # what the host keeps of a request


class ClientQueue(Generic[R]):
    """What is here for one client: `open` = its requests without a reply, by ticket, and the replies that it has not fetched.

    `session` is random: a message with another one was meant for a queue that no longer exists.
    """

    __slots__ = ("_early", "_quickest_s", "_replies", "_waiting", "client", "open", "polled_at", "session")

    def __init__(self, client: str) -> None:
        self.client = client
        self.session = secrets.token_hex(4)
        self.open: dict[int, R] = {}
        self.polled_at = 0.0
        self._replies: list[Reply | StepWaits] = []
        self._waiting: asyncio.Future[None] | None = None
        self._early: dict[int, None] = {}
        self._quickest_s = math.inf

    def is_old(self, session: str, sent_at: float, good_for_s: float) -> bool:
        """Whether a message is older than it is good for (0: no limit), for instance because its sender was suspended.

        So is one of a session that is over ("": its sender knew of none): what it asks for, others may have done since.

        `sent_at` is of the sender's monotonic clock. What the two clocks differ by shows in the quickest message so far; so the
        first one of a client is never old.
        """
        away_s = time.monotonic() - sent_at
        self._quickest_s = min(self._quickest_s, away_s)
        return 0 < good_for_s < away_s - self._quickest_s or session not in {"", self.session}

    @property
    def is_polled(self) -> bool:
        """Whether the client waits for replies right now."""
        return self._waiting is not None

    def put(self, reply: Reply | StepWaits) -> None:
        """A reply is ready. Its request leaves `open`; callers drop a second reply to the same request."""
        self._replies.append(reply)
        waiting = self._waiting
        if waiting is not None and not waiting.done():
            waiting.set_result(None)

    def release(self) -> None:
        """Let the waiting poll return at once."""
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)

    async def take(self, hold_s: float) -> list[Reply | StepWaits]:
        """All replies that are ready, as soon as there is one; none after `hold_s` or when another call is made meanwhile."""
        self.release()
        if not self._replies:
            waiting = self._waiting = asyncio.get_running_loop().create_future()
            try:
                await hold(waiting, hold_s)
            finally:
                if self._waiting is waiting:
                    self._waiting = None
        return self.ready()

    def ready(self) -> list[Reply | StepWaits]:
        """All replies that are ready now."""
        replies, self._replies = self._replies, []
        return replies

    def was_cancelled(self, ticket: int) -> bool:
        """Whether the cancellation of a request came before the request itself."""
        if ticket not in self._early:
            return False
        del self._early[ticket]
        return True

    def note_early(self, ticket: int) -> None:
        """Remember the cancellation of a request that is not here; most are of requests that were just answered."""
        self._early[ticket] = None
        if len(self._early) > EARLY_CANCELS_MAX:
            del self._early[next(iter(self._early))]


class LongPollServer(Generic[R]):
    """One queue per client. A client that has not polled for `client_ttl_s` is gone: `forget` gets what was open for it."""

    def __init__(
        self,
        forget: Callable[[Iterable[R]], None],
        *,
        hold_s: float = 2.0,
        client_ttl_s: float = 60.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.hold_s = hold_s
        self._forget = forget
        self._client_ttl_s = client_ttl_s
        self._clock = clock
        self._queues: dict[str, ClientQueue[R]] = {}
        self._sweeping = False

    @property
    def clients(self) -> int:
        """How many clients are known."""
        return len(self._queues)

    @property
    def open(self) -> Iterator[R]:
        """The requests without a reply."""
        return chain.from_iterable(client_queue.open.values() for client_queue in self._queues.values())

    def of(self, client: str) -> ClientQueue[R]:
        """The reply queue of a client that polls now. An earlier poll that still waits returns with what there is."""
        client_queue = self._queues.get(client)
        if client_queue is None:
            client_queue = self._queues[client] = ClientQueue(client)
            self._sweep_later()
        client_queue.polled_at = self._clock()
        client_queue.release()
        return client_queue

    def known(self, client: str) -> ClientQueue[R] | None:
        """The reply queue of a client, None if it is unknown or was forgotten."""
        return self._queues.get(client)

    def disown(self, stem: str, heir: str) -> None:
        """Forget the clients whose names begin with `stem`, except `heir`: others resume their runs."""
        for client_queue in [one for one in self._queues.values() if one.client.startswith(stem) and one.client != heir]:
            self._drop(client_queue)

    async def take(self, client_queue: ClientQueue[R]) -> list[Reply | StepWaits]:
        """The replies that are ready for a client, within `hold_s`."""
        try:
            return await client_queue.take(self.hold_s)
        finally:
            client_queue.polled_at = self._clock()

    def sweep(self) -> None:
        """Forget the clients that are gone."""
        before = self._clock() - self._client_ttl_s
        for client_queue in [one for one in self._queues.values() if one.polled_at < before and not one.is_polled]:
            self._drop(client_queue)

    def _drop(self, client_queue: ClientQueue[R]) -> None:
        del self._queues[client_queue.client]
        left, client_queue.open = client_queue.open, {}
        self._forget(left.values())

    def _sweep_later(self) -> None:
        if not self._sweeping:
            self._sweeping = True
            asyncio.get_running_loop().call_later(self._client_ttl_s / 4, self._sweep_and_repeat)

    def _sweep_and_repeat(self) -> None:
        self._sweeping = False
        self.sweep()
        if self._queues:
            self._sweep_later()


async def hold(waiting: asyncio.Future[None], hold_s: float) -> None:
    """Hold a poll until `waiting` is done, for `hold_s` at most."""
    timer = waiting.get_loop().call_later(hold_s, _release, waiting)
    try:
        await waiting
    finally:
        timer.cancel()


def _release(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)


_NOTIFICATIONS_MAX = 1_000  # in one reply


def process_of(session: str) -> str:
    """Which process of a coordinator a session is of. It begins another one, too, with a client that had left, and is well."""
    return session.rpartition(".")[0]


class _Client:
    __slots__ = ("asked_at", "notifications", "session", "start", "waiting")

    def __init__(self, session: str, asked_at: float) -> None:
        self.session = session
        self.start = 0  # the number of the first notification that is kept
        self.notifications: list[Notification] = []
        self.waiting: asyncio.Future[None] | None = None
        self.asked_at = asked_at

    def release(self) -> None:
        if self.waiting is not None and not self.waiting.done():
            self.waiting.set_result(None)


class Subscriptions:
    """The queues of all clients. A client that does not ask for long is forgotten, with its queue. `name` is unique to this process."""

    def __init__(self, name: str, *, hold_s: float = 2.0, max_silent_s: float = 60.0, clock: Callable[[], float] = time.monotonic) -> None:
        self._name = name
        self._hold_s = hold_s
        self._max_silent_s = max_silent_s
        self._clock = clock
        self._sessions = 0
        self._clients: dict[str, _Client] = {}

    def __len__(self) -> int:
        """How many clients are known."""
        return len(self._clients)

    @property
    def waiting(self) -> int:
        """How many notifications are kept."""
        return sum(len(found.notifications) for found in self._clients.values())

    def welcome(self, client: str) -> str:
        """This client will ask for its notifications; its session."""
        return self._of(client).session

    def _of(self, client: str) -> _Client:
        found = self._clients.get(client)
        if found is None:
            self._sessions += 1
            found = self._clients[client] = _Client(f"{self._name}.{self._sessions}", self._clock())
        return found

    def put(self, client: str, notification: Notification) -> None:
        """Notify a client; does nothing if the client is gone."""
        found = self._clients.get(client)
        if found is not None:
            found.notifications.append(notification)
            found.release()

    async def collect(self, client: str, session: str, seen: int, *, waits: bool = True) -> NotificationPage:
        """The notifications that this client has not had yet; waits a while for the first one. `seen` = notifications it has of `session`.

        Without `waits` it leaves: by the time that it asks again, what is said now may not be true any more.
        """
        found = self._of(client)
        found.asked_at = self._clock()
        if session == found.session and seen > found.start:
            del found.notifications[: seen - found.start]
            found.start = seen
        found.release()  # an older call, whose caller has given it up
        if waits and not found.notifications:
            found.waiting = asyncio.get_running_loop().create_future()
            await hold(found.waiting, self._hold_s)
            found.asked_at = self._clock()
        if not waits:
            self._clients.pop(client, None)
        return NotificationPage(found.session, found.start, found.notifications[:_NOTIFICATIONS_MAX])

    def release(self) -> None:
        """Answer everybody who waits."""
        for found in self._clients.values():
            found.release()

    def forget_silent(self) -> None:
        """Remove the clients that are gone."""
        since = self._clock() - self._max_silent_s
        for name in [name for name, found in self._clients.items() if found.asked_at < since]:
            del self._clients[name]
