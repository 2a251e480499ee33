"""A coordinator's notifications for programs, which fetch them by long polling.

A notification is kept until the client has confirmed it, so that none is lost with a response. Everything that a client receives after it
is first seen belongs to one *session*. A new session tells the client that its earlier subscriptions are forgotten here. Everything in
this module belongs to one event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from agentraft_ray.actors.rpc.messages import Notification, NotificationPage

__all__ = ["Subscriptions", "hold", "process_of"]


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
