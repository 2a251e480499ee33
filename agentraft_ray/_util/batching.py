"""Joins concurrent requests into batches, for calls whose cost is mostly fixed."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

MAX_BATCH = 16
_LINGER_S = 0.1  # The longest time that a request waits for others.


class Batcher[T, R]:
    """A sender of batches. Use an instance from one event loop only.

    A request waits only while an earlier batch is running, so batches grow with the load.

    Args:
        send: Returns one result for each request of a batch. All requests receive its exception.
        weigh: Returns the number of ordinary requests that a request counts as.
    """

    def __init__(
        self,
        send: Callable[[list[T]], Awaitable[Sequence[R]]],
        weigh: Callable[[T], float] = lambda _: 1,
    ) -> None:
        self._send = send
        self._weigh = weigh
        self._waiting: list[tuple[T, asyncio.Future[R]]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._batches: set[asyncio.Task[None]] = set()

    def submit(self, request: T) -> asyncio.Future[R]:
        """Add a request to the next batch, which is aborted once all its futures are cancelled."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[R] = loop.create_future()
        self._waiting.append((request, future))
        if sum(self._weigh(waiting) for waiting, _ in self._waiting) >= MAX_BATCH:
            self._flush()
        elif self._timer is None:
            self._timer = loop.call_later(_LINGER_S if self._batches else 0, self._flush)
        return future

    async def map(self, requests: Sequence[T]) -> list[R]:
        """Return the results of several requests, which may be sent in different batches."""
        futures = [self.submit(request) for request in requests]
        try:
            return await asyncio.gather(*futures)
        finally:
            for future in futures:
                future.cancel()

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        batch = [(request, future) for request, future in self._waiting if not future.done()]
        self._waiting = []
        self._timer = None
        if batch:
            task = asyncio.create_task(self._deliver(batch))
            self._batches.add(task)
            task.add_done_callback(self._end)
            ended = asyncio.gather(*(future for _, future in batch), return_exceptions=True)
            ended.add_done_callback(lambda _: task.cancel())

    def _end(self, batch: asyncio.Task[None]) -> None:
        self._batches.discard(batch)
        if not self._batches:
            self._flush()

    async def _deliver(self, batch: list[tuple[T, asyncio.Future[R]]]) -> None:
        try:
            results = await self._send([request for request, _ in batch])
            # The list is built first, so that no request receives a result of a short response.
            for (_, future), result in list(zip(batch, results, strict=True)):
                if not future.done():
                    future.set_result(result)
        except Exception as error:  # noqa: BLE001 - the callers receive it
            for _, future in batch:
                if not future.done():
                    future.set_exception(error)
