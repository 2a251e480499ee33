"""A blocking form of `Coordinator.map`, for programs that use threads."""

import asyncio
from collections.abc import Iterable, Iterator

from agentraft_ray import Coordinator, RunResult, Task


def map_blocking(
    coordinator: Coordinator, tasks: Iterable[Task], max_concurrency: int | None = None
) -> Iterator[RunResult]:
    """Yield the results of runs on a cluster. No task is submitted while the caller has one."""
    results = coordinator.map(tasks, max_concurrency=max_concurrency)

    async def take() -> RunResult | None:
        return await anext(results, None)

    with asyncio.Runner() as runner:
        while (result := runner.run(take())) is not None:
            yield result
