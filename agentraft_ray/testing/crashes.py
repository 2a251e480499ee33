"""Simulated crashes of the process that runs a pipeline."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable

from agentraft_ray import Coordinator, InMemoryCheckpointStore, RunResult, Task
from agentraft_ray.ledger import Ledger

__all__ = ["Answer", "CrashingHost", "run_answering"]

Answer = Callable[[str], str]
"""A function that returns a human's answer to the text of a question."""


async def run_answering(coordinator: Coordinator, ledger: Ledger, task: Task, answer: Answer) -> RunResult:
    """Run a task and answer its questions, until it finishes or waits for something else."""
    result = await coordinator.run(task)
    while result.is_parked and (questions := [wait for wait in (await ledger.view(task.id)).waits if wait.about == "question"]):
        for question in questions:
            await coordinator.answer(task.id, answer(question.question), question=question.digest)
        result = await coordinator.resume(task.id)
    return result


class CrashingHost:
    """A stand-in for a process that runs one task, can crash at any moment, and is then restarted.

    A crash copies the store and cancels the run. A new coordinator continues from the copy, so nothing that the old coordinator writes
    while it shuts down survives.
    """

    def __init__(self, make_coordinator: Callable[[InMemoryCheckpointStore], Coordinator]) -> None:
        self._make_coordinator = make_coordinator
        self._store = InMemoryCheckpointStore()
        self._process: asyncio.Task[RunResult] | None = None

    def crash(self) -> None:
        """Lose everything that is not in the store."""
        assert self._process is not None
        survivor = InMemoryCheckpointStore()
        survivor.table = copy.deepcopy(self._store.table)
        survivor.table.leases.clear()
        self._store = survivor
        self._process.cancel()

    async def run(self, task: Task, answer: Answer) -> RunResult:
        """Run a task through all crashes, and answer its questions."""
        while True:
            store = self._store
            self._process = asyncio.create_task(self._run_once(store, task, answer))
            try:
                await asyncio.wait([self._process])
            finally:
                self._process.cancel()
                await asyncio.wait([self._process])
            if store is self._store:
                return self._process.result()

    async def _run_once(self, store: InMemoryCheckpointStore, task: Task, answer: Answer) -> RunResult:
        async with self._make_coordinator(store) as coordinator:
            return await run_answering(coordinator, Ledger(store), task, answer)
