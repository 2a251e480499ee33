"""Subscriptions to the events of runs, read from the store wherever the runs execute.

One periodic query serves all subscribers.
"""

from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

from agentraft_ray._core.engine.observers import events_after, parse_event_id, rewound_before
from agentraft_ray._core.log.log_watcher import LogWatcher
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.command_types import Endorse, ReviewCommand
from agentraft_ray._core.protocol.data.records import (
    CallRecorded,
    CommandTaken,
    Record,
    RolledBack,
    StepCommitted,
    decode_record,
)
from agentraft_ray._core.protocol.data.values import Certificate
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.main_guard import check_main_guard
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.errors import AgentRaftError, LogRewound, RunExpired, RunNotFound
from agentraft_ray.events import Event
from agentraft_ray.taxonomy import Cost

FIRST_READ_RECORDS = 64
"""The number of records in the first read of a log, when their size is still unknown."""

_MAX_READ_RECORDS = 2_000
_READ_BYTES = 2 * 1024 * 1024
_MAX_COMMITS = 10_000  # Verdicts of commits are kept only for runs with up to this many steps.


def next_read_size(batch: Sequence[bytes]) -> int:
    """Return how many records to read after `batch`, so that each read has a bounded size."""
    return max(1, min(_MAX_READ_RECORDS, _READ_BYTES * len(batch) // max(1, sum(map(len, batch)))))


class CurrentCommit(NamedTuple):
    """A commit that has not been rolled back, with its cost and time."""

    certificate: Certificate
    cost: Cost
    at: float


class RunFold:
    """The state of one run and the verdicts of its commits, rebuilt from its log.

    Only one reader may use an instance at a time.
    """

    def __init__(self, logs: RunLogs, run_id: str) -> None:
        self.state = RunState(run_id)
        self.commits: dict[int, CurrentCommit] = {}
        # The applied decisions, by the id of their wait.
        self.decisions: dict[str, list[ReviewCommand]] = {}
        self.endorsements: list[Endorse] = []
        # The wait that each decision without effect has named, by the id of its command.
        self.unapplied: dict[str, str] = {}
        # The latest attempt that recorded a call, for each step that has not committed.
        self.calling: dict[int, int] = {}
        # The number of rollbacks, by the positions of the blamed step and the accuser in the block.
        self.rollbacks = Counter[tuple[int, int]]()
        # The latest run of each child, by the id of its call.
        self.children: dict[bytes, str] = {}
        self.updated_at = 0.0
        self._logs = logs
        self._last = b""
        self._count = FIRST_READ_RECORDS

    async def advance(self) -> AsyncIterator[tuple[RunState, Record]]:
        """Read to the end of the log, and yield the state after each record with that record.

        Raises LogCorrupted, LogRewound or StoreError.
        """
        state = self.state
        while True:
            known = 1 if state.index else 0  # Reread the last record to detect a replaced log.
            count = self._count + known
            batch = await self._logs.store.read(state.run_id, state.index - known, count)
            if known and (not batch or batch[0] != self._last):
                raise LogRewound(
                    f"run {state.run_id}: the log was deleted or replaced after {state.index} of "
                    "its records had been read",
                    run_id=state.run_id,
                    acknowledged=state.index,
                )
            self._count = next_read_size(batch) if batch else FIRST_READ_RECORDS
            for stored in batch[known:]:
                data = self._logs.cipher.decrypt(state.run_id, state.index, stored, state.head)
                record = await self._logs.with_node_inputs(decode_record(data))
                yield state, self._take(record, stored)
            if len(batch) < count:
                return

    async def catch_up(self) -> RunState:
        """Read to the end of the log, and return the resulting state."""
        async for _ in self.advance():
            pass
        return self.state

    def _take(self, record: Record, stored: bytes) -> Record:
        state = self.state
        apply_record(state, record, stored)
        self._last = stored
        self.updated_at = getattr(record, "at", self.updated_at)
        if type(record) is CallRecorded:
            self.calling[record.step] = max(record.attempt, self.calling.get(record.step, 0))
            if record.kind == "run" and record.stage != "reused":
                self.children[record.id] = record.name
        elif type(record) is StepCommitted:
            self.calling.pop(record.certificate.step, None)
        if type(record) is StepCommitted and state.plan.size <= _MAX_COMMITS:
            self.commits[record.certificate.step] = CurrentCommit(
                record.certificate, record.cost, record.at
            )
        elif type(record) is RolledBack:
            if record.accuser >= 0:
                self.rollbacks[
                    record.suspect % state.plan.width, record.accuser % state.plan.width
                ] += 1
            for step, _ in record.removed:
                self.commits.pop(step, None)
        elif type(record) is CommandTaken:
            self._note_command(record)
        return record

    def _note_command(self, record: CommandTaken) -> None:
        command = record.command
        if isinstance(command, Endorse):
            self.endorsements.append(command)
        elif isinstance(command, ReviewCommand) and command.wait:
            if record.applied:
                self.decisions.setdefault(command.wait, []).append(command)
            else:
                self.unapplied[command.id] = command.wait


class FoldCache:
    """A cache of the rebuilt states of the `max_runs` most recently read runs."""

    def __init__(self, logs: RunLogs, max_runs: int) -> None:
        self._logs = logs
        self._max_runs = max_runs
        self._kept: OrderedDict[str, RunFold] = OrderedDict()

    async def current(self, run_id: str) -> RunFold:
        """Return a run's up-to-date `RunFold`.

        Raises RunNotFound, RunExpired, LogCorrupted or StoreError.
        """
        # Remove the entry from the cache, so that no other caller uses it meanwhile.
        fold = self._kept.pop(run_id, None)
        try:
            if fold is not None:
                await fold.catch_up()
        except LogRewound:
            fold = None
        if fold is None:
            fold = RunFold(self._logs, run_id)
            await fold.catch_up()
        if not fold.state.index:
            await require_run(self._logs, run_id)
            await fold.catch_up()  # The run may have been created after the first read.
        if not fold.state.index:
            raise AgentRaftError(f"run {run_id}: its log is missing from the store", run_id=run_id)
        self._kept[run_id] = fold
        if len(self._kept) > self._max_runs:
            self._kept.popitem(last=False)
        return fold


async def follow(
    logs: RunLogs, watch: LogWatcher, run_id: str, after: str | None = None
) -> AsyncIterator[Event]:
    """Yield a run's logged events after the event id `after`, in order, until the run ends.

    Raises:
        RunNotFound: There is no such run.
        RunExpired: The run's log has expired.
        InvalidConfig: `after` belongs to another run.
        LogRewound: The log ends before `after`, or was replaced.
        StoreUnavailable: The store does not respond. Follow again from the last event received.
    """
    check_main_guard()
    location = parse_event_id(run_id, after)
    await require_run(logs, run_id)
    fold = RunFold(logs, run_id)
    is_first = True
    while True:
        async for state, record in fold.advance():
            for event in events_after(state, record, location):
                yield event
        state = fold.state
        if is_first and location[0] >= state.index:
            raise rewound_before(run_id, after, state.index)
        is_first = False
        if state.finished is not None:
            return
        await watch.beyond(run_id, state.index)
        await require_run(logs, run_id)


async def require_run(logs: RunLogs, run_id: str) -> RunMeta:
    """Return a run's metadata, or raise RunNotFound or RunExpired."""
    meta = await logs.store.meta(run_id)
    if meta is None:
        raise RunNotFound(
            f"no run {run_id!r} in this store. Use `agentraft show` to list the runs.",
            run_id=run_id,
        )
    if meta.expired:
        raise RunExpired(
            f"run {run_id!r} has expired, and only its outcome remains: {meta.outcome}",
            run_id=run_id,
            outcome=meta.outcome,
        )
    return meta
