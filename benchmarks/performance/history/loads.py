"""The runs that fill the store: chains of ten steps."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable

from agentraft_ray import Coordinator, Pipeline, Step, StepContext, Task
from benchmarks.performance.loads import LOADS, STEPS

__all__ = ["chain", "run_all", "run_id_of", "task_of"]

_CONCURRENCY = 64
_DOCUMENT_CHARS = 20_000


def chain(load: str) -> Pipeline:
    """Return a pipeline whose steps return the outputs of a load of the performance benchmark."""

    def step(index: int) -> Callable[[StepContext], Awaitable[str]]:
        async def work(ctx: StepContext) -> str:
            return str(LOADS[load].output(ctx.task.id, index))

        return work

    return Pipeline([Step(f"step{index}", step(index)) for index in range(STEPS)], name=load)


def run_id_of(number: int) -> str:
    """Return an id that is as long as a generated one."""
    return f"{random.Random(number).getrandbits(128):032x}"


def task_of(load: str, number: int) -> Task:
    """Return a task, with a document of 20 KB if the load has one."""
    run_id = run_id_of(number)
    return Task(
        f"Summarize case file {number}.",
        {"document": LOADS[load].document(run_id)[:_DOCUMENT_CHARS]},
        id=run_id,
    )


async def run_all(coordinator: Coordinator, tasks: Iterable[Task]) -> int:
    """Execute the tasks, 64 at a time. Return the number of runs that did not succeed."""
    remaining = iter(tasks)

    async def work() -> int:
        return sum([not (await coordinator.run(task)).success for task in remaining])

    return sum(await asyncio.gather(*(work() for _ in range(_CONCURRENCY))))
