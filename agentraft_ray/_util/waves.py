"""Waves, in which the rows of a batch pass each stage of their work together.

Code that has just run for another row takes less CPU, and rows that end together share their writes
to the store. A wave only changes when a row's task runs, so the row's work follows the same rules.
"""

import asyncio
import os
import types
from collections.abc import Awaitable, Generator
from contextvars import Context, ContextVar

WAVE_ROWS = int(os.environ.get("WR", 32))
# A reply waits for others for at most this share of its own latency.
_MAX_WAIT_SHARE = float(os.environ.get("WS", 0.1))
_MAX_WAIT_S = 0.25

in_wave: ContextVar[bool] = ContextVar("agentraft_in_wave", default=False)
"""Whether the current task works for a row that may wait for other rows."""


@types.coroutine
def next_stage() -> Generator[None]:
    """Let the other rows of the wave finish the present stage."""
    if in_wave.get():
        yield


class Gathering:
    """The rows whose requests to one server are in flight, or that wait for a wave to form."""

    def __init__(self) -> None:
        self._in_flight = 0
        self._waiting: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._due = 0.0

    async def run[T](self, request: Awaitable[T]) -> T:
        if not in_wave.get():
            return await request
        loop = asyncio.get_running_loop()
        began = loop.time()
        self._in_flight += 1
        try:
            reply = await request
        finally:
            self._in_flight -= 1
            if not self._in_flight or len(self._waiting) + 1 >= WAVE_ROWS:
                self._release()
        if self._in_flight:
            now = loop.time()
            due = now + min(_MAX_WAIT_S, _MAX_WAIT_SHARE * (now - began))
            if self._timer is None or due < self._due:
                if self._timer is not None:
                    self._timer.cancel()
                self._due = due
                self._timer = loop.call_at(due, self._release, context=Context())
            self._waiting.append(turn := loop.create_future())
            await turn
        return reply

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        waiting, self._waiting = self._waiting, []
        for turn in waiting:
            if not turn.done():
                turn.set_result(None)
