"""Verdict counts for each verifier, collected from the logs of a store.

These are counts, not accuracy, because a log does not record whether a verdict was correct.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from agentraft_ray._protocol.records import (
    AttemptRejected,
    OutputProposed,
    Record,
    RolledBack,
    RunFinished,
    StepCommitted,
    SuspectCleared,
    decode_record,
)
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.checkpoint._run_store import RunPlace
from agentraft_ray.errors import ArchiveFileMissing, LogCorrupted
from agentraft_ray.taxonomy import FREE, Cost, CostView

__all__ = ["Scoreboard", "StoreScores", "VerifierScore"]

# The number of verifiers is limited, because users can choose any number of names.
_MAX_VERIFIERS = 200
_RUNS_PER_READ = 100
_RECORDS_PER_READ = 2_000
_MIN_SCAN_INTERVAL_S = 2.0
# The maximum number of finished runs in one scan. An archive may hold millions.
_MAX_SCANNED_RUNS = 100_000


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifierScore:
    """The verdict counts of one verifier under one calibration.

    Attributes:
        verifier: The name of the verifier.
        calibration: The version of its calibration, or "".
        judged: The total number of verdicts.
        passed: The number of passing verdicts.
        rejected: The number of rejections.
        abstained: The number of abstentions.
        confidence: The mean confidence of the verdicts.
        by_class: The number of rejections for each error type.
        cost: The total cost and duration of the verdicts.
    """

    verifier: str
    calibration: str
    judged: int
    passed: int
    rejected: int
    abstained: int
    confidence: float
    by_class: dict[str, int]
    cost: CostView


class _Row:
    __slots__ = ("by_class", "confidence", "cost", "kinds")

    def __init__(self) -> None:
        self.kinds: Counter[str] = Counter()
        self.by_class: Counter[str] = Counter()
        self.confidence = 0.0
        self.cost: Cost = FREE


class Scoreboard:
    """A tally of the verdicts in a sequence of records."""

    def __init__(self) -> None:
        self._rows: dict[tuple[str, str], _Row] = {}

    def note(self, record: Record, run_id: str = "") -> None:
        """Count the verdict in a record, if there is one.

        Each verdict is counted once. If an output waits for human review, a passing verdict is
        counted when the output is committed, and any other verdict when the wait starts. If
        `run_id` is given, verdicts that a fork copied from another run are skipped.
        """
        certificate = getattr(record, "certificate", None)
        if certificate is None or not isinstance(
            record, StepCommitted | AttemptRejected | OutputProposed | RolledBack | SuspectCleared
        ):
            return
        if isinstance(record, OutputProposed if certificate.passed else StepCommitted):
            return
        # A cached rejection was already counted earlier in the log.
        if (
            isinstance(record, OutputProposed)
            and certificate.kind == "reject"
            and certificate.cached
        ):
            return
        if certificate.is_disagreement or (run_id and certificate.run != run_id):
            return
        key = (certificate.verifier, certificate.calibration)
        row = self._rows.get(key)
        if row is None:
            if len(self._rows) >= _MAX_VERIFIERS:
                return
            row = self._rows[key] = _Row()
        row.kinds[certificate.kind] += 1
        row.confidence += certificate.confidence
        row.cost = row.cost + (certificate.cost or FREE)
        if certificate.kind == "reject":
            row.by_class[certificate.error_type] += 1

    def scores(self) -> list[VerifierScore]:
        """Return the score of each verifier, ordered by its number of verdicts, highest first."""
        found = [
            _score(verifier, calibration, row)
            for (verifier, calibration), row in self._rows.items()
        ]
        return sorted(found, key=lambda score: (-score.judged, score.verifier))


def _score(verifier: str, calibration: str, row: _Row) -> VerifierScore:
    judged = row.kinds.total()
    return VerifierScore(
        verifier=verifier,
        calibration=calibration,
        judged=judged,
        passed=row.kinds["pass"],
        rejected=row.kinds["reject"],
        abstained=row.kinds["abstain"],
        confidence=row.confidence / judged,
        by_class=dict(row.by_class),
        cost=row.cost.view(),
    )


class StoreScores:
    """The verdict counts for a store's newest 100,000 runs and all later runs.

    Each record is read only once. Use an instance from one event loop only.
    """

    def __init__(self, logs: RunLogs) -> None:
        self._logs = logs
        self._board = Scoreboard()
        # The number of records already counted, for each run that may get more.
        self._counted: dict[str, int] = {}
        self._succeeded: set[str] = set()  # The counted runs that can get no more records.
        self._finished_until: RunPlace | None = None  # All finished runs up to here are counted.
        self._newest: RunPlace | None = None  # The newest finished run at the start of this scan.
        self._before: RunPlace | None = None  # The position that this scan has reached.
        self._scan_task: asyncio.Task[None] | None = None
        self._scanned_at = float("-inf")

    async def current(self, wait_s: float) -> tuple[list[VerifierScore], bool]:
        """Return the scores, and whether they include all logs.

        If reading the logs takes longer than `wait_s` seconds, it continues in the background.
        Raises StoreError if the store fails.
        """
        if self._scan_task is None and time.monotonic() - self._scanned_at >= _MIN_SCAN_INTERVAL_S:
            self._scan_task = asyncio.create_task(self._scan(), name="counting verdicts")
        if self._scan_task is not None:
            await asyncio.wait([self._scan_task], timeout=wait_s)
            if self._scan_task is not None and self._scan_task.done():
                task, self._scan_task = self._scan_task, None
                task.result()
                self._scanned_at = time.monotonic()
        return self._board.scores(), self._scan_task is None

    async def close(self) -> None:
        """Cancel the scan in progress."""
        task, self._scan_task = self._scan_task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    async def _scan(self) -> None:
        """Count the records that are new since the last scan.

        Unfinished runs come first, so that a run that finishes during the scan is not missed.
        """
        store, before = self._logs.store, None
        while entries := await store.list_runs("unfinished", _RUNS_PER_READ, before):
            before = entries[-1]
            await self._count_all([entry.run_id for entry in entries])
        for _ in range(_MAX_SCANNED_RUNS // _RUNS_PER_READ):
            if not (entries := await store.list_runs("finished", _RUNS_PER_READ, self._before)):
                break
            self._newest = self._newest or entries[0]
            new = [
                entry
                for entry in entries
                if self._finished_until is None or entry > self._finished_until
            ]
            await self._count_all([entry.run_id for entry in new])
            for run_id in self._succeeded.intersection(entry.run_id for entry in new):
                self._counted.pop(run_id, None)
                self._succeeded.discard(run_id)
            self._before = entries[-1]
            if len(new) < len(entries):
                break
        self._finished_until, self._newest, self._before = (
            self._newest or self._finished_until,
            None,
            None,
        )

    async def _count_all(self, run_ids: Iterable[str]) -> None:
        found = await asyncio.gather(*map(self._count, run_ids), return_exceptions=True)
        # Raise only after all reads have ended, so that none overlaps the next scan.
        for problem in found:
            if isinstance(problem, BaseException):
                raise problem

    async def _count(self, run_id: str) -> None:
        while True:
            start = self._counted.get(run_id, 0)
            try:
                stored = await self._logs.store.read(run_id, start, _RECORDS_PER_READ)
                records = [
                    decode_record(self._logs.cipher.decrypt(run_id, index, encoded))
                    for index, encoded in enumerate(stored, start)
                ]
            except (LogCorrupted, ArchiveFileMissing):  # Skip a log that cannot be read.
                return
            for record in records:
                self._board.note(record, run_id)
                if isinstance(record, RunFinished) and record.outcome == "succeeded":
                    self._succeeded.add(run_id)
            self._counted[run_id] = start + len(stored)
            if len(stored) < _RECORDS_PER_READ:
                return
