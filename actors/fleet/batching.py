"""Batching and retries of the scoring requests that a process sends to one model."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from agentraft_ray._serving.settings import Input, Scores
from agentraft_ray._util.batching import Batcher
from agentraft_ray.taxonomy import FaultKind, VerifierFault

Result = Scores | VerifierFault

_LOSSES = (FaultKind.CONNECTION, FaultKind.SERVER_ERROR)
_RETRY_DELAYS_S = (1.0, 2.0)


class ScoreSender:
    """A sender of batches, since a call through Ray Serve costs milliseconds of CPU.

    Scoring has no side effects, so a request is sent again if its replica is lost. Use an instance
    from one event loop only.

    Args:
        send: Returns one result for each request of a batch.
    """

    def __init__(self, send: Callable[[list[Sequence[Input]]], Awaitable[list[Result]]]) -> None:
        self._batcher = Batcher(send)

    async def score(self, inputs: Sequence[Input]) -> Result:
        """Score the inputs. A batch is aborted once all its requests are cancelled."""
        result = await self._batcher.submit(inputs)
        for delay_s in _RETRY_DELAYS_S:
            if isinstance(result, VerifierFault) and result.kind in _LOSSES:
                await asyncio.sleep(delay_s)
                result = await self._batcher.submit(inputs)
        return result
