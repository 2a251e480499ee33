"""A row of one call, for AgentRaft and for plain Ray Data. Workers import this module."""

import asyncio
import time
from collections.abc import Mapping
from typing import Any

from agentraft_ray import Pipeline, Step, StepContext
from benchmarks.performance.rate_limits.work import complete


async def _call(row: Mapping[str, Any]) -> list[float]:
    """Call the row's server, or else sleep, and return the start and end times."""
    started = time.monotonic()
    await (complete(row["url"], "Answer") if row["url"] else asyncio.sleep(row["call_s"]))
    return [started, time.monotonic()]


async def _step(ctx: StepContext) -> list[float]:
    return await _call(ctx.task.inputs)


pipeline = Pipeline([Step("call", _step)], name="adaptive")


class PlainStage:
    """The same call in a Ray Data actor, with up to `concurrency` rows in progress."""

    def __init__(self, concurrency: int) -> None:
        self._slots = asyncio.Semaphore(concurrency)

    async def __call__(self, block: Any) -> Any:
        """Return a `pyarrow.Table` with the output of each row."""
        return block.append_column(
            "output", [await asyncio.gather(*map(self._row, block.to_pylist()))]
        )

    async def _row(self, row: Mapping[str, Any]) -> list[float]:
        async with self._slots:
            return await _call(row)
