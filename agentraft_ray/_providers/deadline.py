"""The deadline of a request to a model.

The timeouts of the HTTP libraries apply to each read, so a server that trickles never reaches them.

The deadline covers the whole reply, streamed or not, and has one second of grace. It excludes waits
for a rate limit or the store.
"""

import asyncio
import math
import time
from contextvars import ContextVar
from types import TracebackType

# An SDK's own timeout expires first if the server is silent. Its error is more exact, because it
# tells whether the request was sent.
_GRACE_S = 1.0

_current: ContextVar[Deadline | None] = ContextVar("agentraft_deadline", default=None)


class ReplyTimeout(TimeoutError):
    """A request has not ended in time. `url` identifies the server for its breaker."""

    url = ""


class Deadline:
    """An async context manager that cancels its block after `timeout_s`, and raises `ReplyTimeout`.

    Only the server's time counts: code that waits for a rate limit, a thread or the store calls
    `pause_deadline`, and `restart_deadline` when it sends. Both are safe in any thread.
    """

    __slots__ = ("_timeout", "_timer", "_token", "_url", "ends_at", "timeout_s")

    def __init__(self, timeout_s: float, url: str = "") -> None:
        self.timeout_s = timeout_s
        self.ends_at = time.monotonic() + timeout_s + _GRACE_S
        self._url = url
        self._timeout = asyncio.timeout(None)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        # A timer whose context has this deadline would keep the step's data in a reference cycle.
        self._timer = asyncio.get_running_loop().call_later(self.timeout_s, self._expire)
        self._token = _current.set(self)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._timer.cancel()
        _current.reset(self._token)
        try:
            await self._timeout.__aexit__(kind, error, traceback)
        except TimeoutError:
            raise self.error() from None

    def error(self) -> ReplyTimeout:
        """Return the exception that reports the expiry."""
        error = ReplyTimeout(f"The reply did not end within {self.timeout_s:g} s.")
        error.url = self._url
        return error

    def _expire(self) -> None:
        loop = asyncio.get_running_loop()
        left_s = self.ends_at - time.monotonic()
        if left_s > 0:
            self._timer = loop.call_later(min(left_s, self.timeout_s), self._expire)
        else:
            self._timeout.reschedule(loop.time())


def has_deadline() -> bool:
    """Return whether the current code sends a request that has a deadline."""
    return _current.get() is not None


def pause_deadline() -> None:
    """Stop the clock of the current request, if there is one."""
    if (deadline := _current.get()) is not None:
        deadline.ends_at = math.inf


def restart_deadline() -> None:
    """Give the current request its whole time, starting now."""
    if (deadline := _current.get()) is not None:
        deadline.ends_at = time.monotonic() + deadline.timeout_s + _GRACE_S


def check_deadline() -> None:
    """Raise `ReplyTimeout` if the current request is over, because a thread cannot be cancelled."""
    deadline = _current.get()
    if deadline is not None and time.monotonic() > deadline.ends_at:
        raise deadline.error()
