"""The concurrency limit that the drivers of one batch share on one event loop."""

import asyncio
from collections import deque

from agentraft_ray.batch._running.concurrency import AdaptiveConcurrency

_QUEUED_BLOCKS = 2  # One block is read while the previous block takes its slots.


class RowSlots:
    """A first-in, first-out semaphore whose size is the current limit of `rule`.

    Attributes:
        turn: Held while a block of rows takes its slots. Otherwise concurrent blocks would end
            together and leave the slots empty.
        queued_blocks: Held from the reading of a block until all its rows have started. Further
            blocks stay unread, so they take no memory as Python objects.
    """

    def __init__(self, rule: AdaptiveConcurrency) -> None:
        self.rule = rule
        self.turn = asyncio.Lock()
        self.queued_blocks = asyncio.Semaphore(_QUEUED_BLOCKS)
        self._taken = 0
        self._queue: deque[asyncio.Future[None]] = deque()

    async def acquire(self) -> None:
        """Wait for a free slot, and take it."""
        self._queue.append(granted := asyncio.get_running_loop().create_future())
        self._grant()
        try:
            await granted
        except asyncio.CancelledError:
            # The slot may have been granted just before the cancellation.
            if not granted.cancelled():
                self.release()
            raise

    def release(self) -> None:
        """Return a slot."""
        self._taken -= 1
        self._grant()

    def _grant(self) -> None:
        while self._queue and self._taken < self.rule.limit:
            if not (granted := self._queue.popleft()).cancelled():
                self._taken += 1
                granted.set_result(None)
