"""Subscriptions to runs through the store alone, wherever they run. One query per tick serves all
subscribers.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

from agentraft_ray._protocol.records import (
    CallRecorded,
    Certificate,
    CommandTaken,
    Record,
    RolledBack,
    StepCommitted,
    decode_record,
)
from agentraft_ray._protocol.state import RunState
from agentraft_ray._runtime.log_watcher import LogWatcher
from agentraft_ray._runtime.observers import events_behind, place_of, rewound_before
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray.checkpoint.base import RunMeta
from agentraft_ray.errors import LogRewound, RunExpired, RunNotFound
from agentraft_ray.events import Event
from agentraft_ray.taxonomy import Cost

__all__ = [
    "ENDORSE",
    "RECORDS_FIRST",
    "FoldCache",
    "RunFold",
    "follow",
    "records_next",
    "refuse_absent",
]

ENDORSE = "endorse"
"""The kind of a command without effect: one person approves, and more are needed."""

RECORDS_FIRST = 64
"""How many records of a log are read at first, when their size is unknown."""

_READ_RECORDS_MAX = 2_000
_READ_BYTES = 2 * 1024 * 1024
_COMMITS_MAX = 10_000  # steps of a run up to which the verdicts of all its commits are kept


def records_next(batch: Sequence[bytes]) -> int:
    """How many records to read behind `batch`: many small ones or a few large ones, so that none
    who reads slowly holds much memory.
    """
    return max(1, min(_READ_RECORDS_MAX, _READ_BYTES * len(batch) // max(1, sum(map(len, batch)))))


class CurrentCommit(NamedTuple):
    """A current commit."""

    certificate: Certificate
    cost: Cost
    at: float


class RunFold:
    """One run's state, and the verdicts of its present commits. For one reader at a time."""

    def __init__(self, logs: RunLogs, run_id: str) -> None:
        self.state = RunState(run_id)
        self.commits: dict[int, CurrentCommit] = {}
        # Step, lineage, output -> who would approve it.
        self.endorsed: defaultdict[tuple[int, int, bytes], set[str]] = defaultdict(set)
        # Step -> its latest attempt that recorded a call, until the step commits.
        self.calling: dict[int, int] = {}
        self.updated_at = 0.0
        self._logs = logs
        self._last = b""
        self._count = RECORDS_FIRST

    async def advance(self) -> AsyncIterator[tuple[RunState, Record]]:
        """Read on to the end of the log: each record with the state that it led to. Raises
        LogCorrupted, LogRewound, StoreError.
        """
        state = self.state
        while True:
            known = 1 if state.index else 0  # read again, to see that the log is still the same one
            count = self._count + known
            batch = await self._logs.store.read(state.run_id, state.index - known, count)
            if known and (not batch or batch[0] != self._last):
                raise LogRewound(
                    f"run {state.run_id}: the log of {state.index} records that was read here is "
                    "gone from the store or was replaced",
                    run_id=state.run_id,
                    acknowledged=state.index,
                )
            self._count = records_next(batch) if batch else RECORDS_FIRST
            for stored in batch[known:]:
                yield state, self._take(stored)
            if len(batch) < count:
                return

    async def catch_up(self) -> RunState:
        """`advance` for callers that only need the position of the log."""
        async for _ in self.advance():
            pass
        return self.state

    def _take(self, stored: bytes) -> Record:
        state = self.state
        record = decode_record(
            self._logs.cipher.decrypt(state.run_id, state.index, stored, state.head)
        )
        state.apply(record, stored)
        self._last = stored
        self.updated_at = getattr(record, "at", self.updated_at)
        if type(record) is CallRecorded:
            self.calling[record.step] = max(record.attempt, self.calling.get(record.step, 0))
        elif type(record) is StepCommitted:
            self.calling.pop(record.certificate.step, None)
        if type(record) is StepCommitted and state.plan.size <= _COMMITS_MAX:
            self.commits[record.certificate.step] = CurrentCommit(
                record.certificate, record.cost, record.at
            )
        elif type(record) is RolledBack:
            for step, _ in record.removed:
                self.commits.pop(step, None)
        elif type(record) is CommandTaken and record.kind == ENDORSE:
            self.endorsed[record.step, record.lineage, record.output].add(record.by)
        return record


class FoldCache:
    """The folds of the runs that were looked at last, at most `max_runs`."""

    def __init__(self, logs: RunLogs, max_runs: int) -> None:
        self._logs = logs
        self._max_runs = max_runs
        self._kept: OrderedDict[str, RunFold] = OrderedDict()

    async def current(self, run_id: str) -> RunFold:
        """The fold of a run up to the end of its log; empty for a run without one. Raises
        LogCorrupted, StoreError.
        """
        fold = self._kept.pop(run_id, None)  # so that no other caller uses it meanwhile
        try:
            if fold is not None:
                await fold.catch_up()
        except LogRewound:
            fold = None
        if fold is None:
            fold = RunFold(self._logs, run_id)
            await fold.catch_up()
        if fold.state.index:
            self._kept[run_id] = fold
            if len(self._kept) > self._max_runs:
                self._kept.popitem(last=False)
        return fold


async def follow(
    logs: RunLogs, watch: LogWatcher, run_id: str, after: str | None = None
) -> AsyncIterator[Event]:
    """The events of a run that derive from its log, behind the one with the id `after`, and further
    ones as they come, to its end.

    Each comes once and in order. Raises RunNotFound, RunExpired, InvalidConfig for an id of another
    run, LogRewound where the log ends before `after` or is replaced, StoreUnavailable; after that,
    follow again from the last event that came.
    """
    place = place_of(run_id, after)
    await refuse_absent(logs, run_id)
    fold = RunFold(logs, run_id)
    is_first = True
    while True:
        async for state, record in fold.advance():
            for event in events_behind(state, record, place):
                yield event
        state = fold.state
        if is_first and place[0] >= state.index:
            raise rewound_before(run_id, after, state.index)
        is_first = False
        if state.finished is not None:
            return
        await watch.beyond(run_id, state.index)
        await refuse_absent(logs, run_id)


async def refuse_absent(logs: RunLogs, run_id: str) -> RunMeta:
    """The run now. Raises RunNotFound, RunExpired."""
    meta = await logs.store.meta(run_id)
    if meta is None:
        raise RunNotFound(
            f"no run {run_id!r} in this store; `agentraft ls` lists those that there are",
            run_id=run_id,
        )
    if meta.expired:
        raise RunExpired(
            f"run {run_id!r} has expired; only its outcome is left: {meta.outcome}",
            run_id=run_id,
            outcome=meta.outcome,
        )
    return meta
