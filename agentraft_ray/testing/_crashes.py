"""Simulated crashes of the process that runs a pipeline."""

import asyncio
import copy
from collections.abc import Callable, Sequence

from agentraft_ray import Coordinator, InMemoryCheckpointStore, RunResult, Task
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.state.waits import open_waits
from agentraft_ray.checkpoint._encryption import NoCipher
from agentraft_ray.checkpoint._run_store import AnswerKind, AppendAnswer, AppendEntry
from agentraft_ray.errors import InvalidConfig, StoreError

MakeCoordinator = Callable[[InMemoryCheckpointStore], Coordinator]
"""A function that builds the pipeline and returns `wrap(pipeline, store=store, ...)`."""

Reviewer = Callable[[str], str]
"""A function that returns a human's answer to the text of a question."""


async def run_answering(
    coordinator: Coordinator, logs: RunLogs, task: Task, answer: Reviewer | None
) -> RunResult:
    """Run a task, grant its steps' approvals and answer its questions, also in child runs.

    Return when the run finishes, or when it waits for anything else.
    """
    result = await coordinator.run(task)
    while result.is_parked and await _decide(coordinator, logs, task.id, answer):
        result = await coordinator.resume(task.id)
    return result


async def _decide(
    coordinator: Coordinator, logs: RunLogs, run_id: str, answer: Reviewer | None
) -> bool:
    """Act as the reviewer of a run and its children. Return whether anything was decided."""
    state = await logs.fold(run_id)
    if state.finished is not None:
        return False
    has_decided = False
    for wait in open_waits(state):
        if wait.about == "question" and answer is not None:
            await coordinator.answer(run_id, answer(wait.question.text), question=wait.id)
            has_decided = True
        elif wait.about != "question" and wait.cause == "approval":
            await coordinator.accept(run_id, state.plan.name(wait.step), by="replay test")
            has_decided = True
    for child in state.children:
        has_decided |= await _decide(coordinator, logs, child, answer)
    return has_decided


class CrashingHost:
    """A stand-in for a process that runs one task, can crash at any moment, and is then restarted.

    A crash copies the store, rejects further writes to the original and cancels the run. A new
    coordinator continues from the copy, so neither objects in memory nor a graceful shutdown can
    help it.

    Attributes:
        before_append: Called before each write to a log. It may call `crash`, which loses the
            write.
        after_append: Called after each write. It may call `crash`, which loses the acknowledgement.
    """

    def __init__(self, make_coordinator: MakeCoordinator) -> None:
        self.before_append: Callable[[AppendEntry], None] = lambda entry: None
        self.after_append: Callable[[AppendEntry], None] = lambda entry: None
        self.store = _Store(self)
        self._make_coordinator = make_coordinator
        self._process: asyncio.Task[RunResult] | None = None

    def crash(self) -> None:
        """Simulate a crash, which discards all state that is not in the store."""
        assert self._process is not None
        survivor = _Store(self)
        survivor.table = copy.deepcopy(self.store.table)
        survivor.table.leases.clear()
        self.store = survivor
        self._process.cancel()

    async def run(self, task: Task, answer: Reviewer | None) -> RunResult:
        """Run a task, restart it after each simulated crash, and answer its questions."""
        while True:
            store = self.store
            self._process = asyncio.create_task(self._run_once(store, task, answer))
            try:
                await asyncio.wait([self._process])
            finally:
                self._process.cancel()
                await asyncio.gather(self._process, return_exceptions=True)
            if store is self.store:
                return self._process.result()

    async def _run_once(self, store: _Store, task: Task, answer: Reviewer | None) -> RunResult:
        store.use_cipher(NoCipher())
        async with self._make_coordinator(store) as coordinator:
            if coordinator.client.store is not store:
                raise InvalidConfig(
                    "the coordinator must use the given store, unencrypted. Call wrap(..., "
                    "store=store) without encryption_key."
                )
            return await run_answering(coordinator, RunLogs(store, NoCipher()), task, answer)


class _Store(InMemoryCheckpointStore):
    """An in-memory store that rejects writes once the simulated process has crashed."""

    def __init__(self, host: CrashingHost) -> None:
        super().__init__()
        self._host = host

    def append_now(self, entries: Sequence[AppendEntry]) -> None:
        return None

    async def append_many(self, entries: Sequence[AppendEntry]) -> list[AppendAnswer | StoreError]:
        return [self._append(entry) for entry in entries]

    def _append(self, entry: AppendEntry) -> AppendAnswer | StoreError:
        try:
            self._check_alive()
            self._host.before_append(entry)
            self._check_alive()
            with self._lock:
                answer = self.table.append(entry)
            if answer.kind is AnswerKind.APPENDED:
                self._host.after_append(entry)
            self._check_alive()
        except StoreError as error:
            return error
        return answer

    def _check_alive(self) -> None:
        if self._host.store is not self:
            raise StoreError("the process has crashed (simulated)")
