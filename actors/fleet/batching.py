"""Batching and retries of the scoring requests that a process sends to one model."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier._engine_settings import Scores

__all__ = ["Batcher", "Result"]

Result = Scores | VerifierFault
_Request = tuple[Sequence[str], "asyncio.Future[Result]"]

_MAX_BATCH = 16
_LINGER_S = 0.02  # How long a request waits for others while the model is busy.
_LOSSES = (FaultKind.CONNECTION, FaultKind.SERVER_ERROR)
# The number of retries is limited, because the request itself may be crashing the servers.
_RETRY_DELAYS_S = (1.0, 2.0)


class Batcher:
    """A sender of batches, since a call through Ray Serve costs milliseconds of CPU.

    Scoring has no side effects, so a request is sent again if its replica is lost. Use an instance
    from one event loop only.

    Args:
        send: Returns one result for each request of a batch.
    """

    def __init__(self, send: Callable[[list[Sequence[str]]], Awaitable[list[Result]]]) -> None:
        self._depth = 0
        self._send = send
        self._waiting: list[_Request] = []
        self._timer: asyncio.TimerHandle | None = None
        self._batches: set[asyncio.Task[None]] = set()

    async def score(self, inputs: Sequence[str]) -> Result:
        """Score the inputs. A batch is aborted once all its requests are cancelled."""
        self._depth += 1
        try:
            result = await self._enqueue(inputs)
            for delay_s in _RETRY_DELAYS_S:
                if isinstance(result, VerifierFault) and result.kind in _LOSSES:
                    await asyncio.sleep(delay_s)
                    result = await self._enqueue(inputs)
            return result
        finally:
            self._depth -= 1

    def _enqueue(self, inputs: Sequence[str]) -> asyncio.Future[Result]:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Result] = loop.create_future()
        self._waiting.append((inputs, future))
        if len(self._waiting) >= _MAX_BATCH:
            self._flush()
        elif self._timer is None:
            self._timer = loop.call_later(_LINGER_S if self._depth > 1 else 0, self._flush)
        return future

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        batch = [request for request in self._waiting if not request[1].done()]
        self._waiting, self._timer = [], None
        if batch:
            task = asyncio.create_task(self._deliver(batch))
            self._batches.add(task)
            task.add_done_callback(self._batches.discard)
            ended = asyncio.gather(*(future for _, future in batch), return_exceptions=True)
            ended.add_done_callback(lambda _: task.cancel())

    async def _deliver(self, batch: list[_Request]) -> None:
        try:
            results = await self._send([inputs for inputs, _ in batch])
            for (_, future), result in zip(batch, results, strict=True):
                if not future.done():
                    future.set_result(result)
        except Exception as error:  # noqa: BLE001 - the callers receive it
            for _, future in batch:
                if not future.done():
                    future.set_exception(error)
