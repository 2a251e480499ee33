"""Waves, in which the rows of a batch pass each stage of their work together.

Rows that end together share their writes to the store. These functions only change when a row's
task runs, never what it does.
"""

import asyncio
import types
from collections.abc import Awaitable, Generator
from contextvars import Context, ContextVar

WAVE_ROWS = 32
# A reply waits for other replies for at most this share of its own latency, and this many seconds.
_MAX_WAIT_SHARE = 0.1
_MAX_WAIT_S = 0.25

in_wave: ContextVar[bool] = ContextVar("agentraft_in_wave", default=False)
"""Whether the current task belongs to a batch row that can be grouped into a wave."""


@types.coroutine
def next_stage() -> Generator[None]:
    """Let the other rows of the wave finish the present stage."""
    if in_wave.get():
        yield


class Gathering:
    """The rows of one event loop whose model has yet to reply, or that wait to form a wave."""

    def __init__(self) -> None:
        self._in_flight = 0
        self._waiting: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._due = 0.0  # This time is on the event loop's clock.

    async def run[T](self, request: Awaitable[T]) -> T:
        """Return a request's result when a wave is full or overdue, or no other row can join it."""
        if not in_wave.get():
            return await request
        loop = asyncio.get_running_loop()
        began = loop.time()
        self._in_flight += 1
        try:
            reply = await request
        finally:
            self._in_flight -= 1
            is_complete = not self._in_flight or len(self._waiting) + 1 >= WAVE_ROWS
            if is_complete:
                self._release()
        if not is_complete:
            now = loop.time()
            self._release_by(loop, now + min(_MAX_WAIT_S, _MAX_WAIT_SHARE * (now - began)))
            self._waiting.append(turn := loop.create_future())
            await turn
        return reply

    def _release_by(self, loop: asyncio.AbstractEventLoop, due: float) -> None:
        if self._timer is not None:
            if self._due <= due:
                return
            self._timer.cancel()
        self._due = due
        self._timer = loop.call_at(due, self._release, context=Context())

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for turn in self._waiting:
            if not turn.cancelled():
                turn.set_result(None)
        self._waiting.clear()
