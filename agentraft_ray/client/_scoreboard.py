"""Figures about verifiers, counted from all logs of a store. Only counts: no log says whether a
verdict was right.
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
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray.checkpoint.base import RunPlace
from agentraft_ray.client._views import CostView
from agentraft_ray.errors import ArchiveFileMissing, LogCorrupted
from agentraft_ray.taxonomy import FREE, Cost

__all__ = ["Scoreboard", "StoreScores", "VerifierScore"]

_VERIFIERS_MAX = 200  # their names are users' text
_RUNS_AT_A_TIME = 100
_RECORDS_AT_A_TIME = 2_000
_AGAIN_S = 2.0
_MAX_SCANNED_RUNS = 100_000  # finished runs in one scan: an archive may hold millions


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifierScore:
    """One verifier, under one calibration. `by_class` = its rejections; `cost` = of its verdicts,
    `cost.seconds` the time they took.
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
    """The tally of the verdicts in the records that were counted."""

    def __init__(self) -> None:
        self._rows: dict[tuple[str, str], _Row] = {}

    def note(self, record: Record, run_id: str = "") -> None:
        """Count the verdict in a record, if there is one. A pass of an output that waits for a
        person counts when that is over; another verdict counts at once, and not again when a person
        approves the output. With `run_id`, what a fork has copied from another run does not count:
        it is counted there.
        """
        certificate = getattr(record, "certificate", None)
        if certificate is None or not isinstance(
            record, StepCommitted | AttemptRejected | OutputProposed | RolledBack | SuspectCleared
        ):
            return
        if isinstance(record, OutputProposed if certificate.passed else StepCommitted):
            return
        # It is earlier in the log.
        if (
            isinstance(record, OutputProposed)
            and certificate.kind == "reject"
            and certificate.cached
        ):
            return
        if run_id and certificate.run != run_id:
            return
        key = (certificate.verifier, certificate.calibration)
        row = self._rows.get(key)
        if row is None:
            if len(self._rows) >= _VERIFIERS_MAX:
                return
            row = self._rows[key] = _Row()
        row.kinds[certificate.kind] += 1
        row.confidence += certificate.confidence
        row.cost = row.cost + (certificate.cost or FREE)
        if certificate.kind == "reject":
            row.by_class[certificate.error_type] += 1

    def scores(self) -> list[VerifierScore]:
        """Those who judged most first."""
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
        cost=CostView(row.cost.tokens, row.cost.usd, row.cost.seconds),
    )


class StoreScores:
    """The tally over the newest 100,000 runs of a store and all later ones. It reads each record
    once. For one event loop.
    """

    def __init__(self, logs: RunLogs) -> None:
        self._logs = logs
        self._board = Scoreboard()
        # How many records of a run are counted, for those that may get more.
        self._counted: dict[str, int] = {}
        self._succeeded: set[str] = set()  # of those, the ones that get none
        self._finished_until: RunPlace | None = None  # all finished runs up to here are counted
        self._newest: RunPlace | None = None  # the last finished one when the present scan began,
        self._before: RunPlace | None = None  # and how far down from there it has got
        self._look: asyncio.Task[None] | None = None
        self._looked_at = float("-inf")

    async def current(self, wait_s: float) -> tuple[list[VerifierScore], bool]:
        """The scores, and whether all logs are in them. If reading them takes longer than `wait_s`,
        it continues in the background.

        Raises StoreError.
        """
        if self._look is None and time.monotonic() - self._looked_at >= _AGAIN_S:
            self._look = asyncio.create_task(self._read_on(), name="scores of verifiers")
        if self._look is not None:
            await asyncio.wait([self._look], timeout=wait_s)
            if self._look is not None and self._look.done():
                look, self._look = self._look, None
                look.result()
                self._looked_at = time.monotonic()
        return self._board.scores(), self._look is None

    async def close(self) -> None:
        """Stop reading."""
        look, self._look = self._look, None
        if look is not None:
            look.cancel()
            await asyncio.wait([look])

    async def _read_on(self) -> None:
        """Read what is new. The unfinished runs come first, so that none is missed that ends
        meanwhile.
        """
        store, before = self._logs.store, None
        while places := await store.list_runs("unfinished", _RUNS_AT_A_TIME, before):
            before = places[-1]
            await self._count_all([place.run_id for place in places])
        for _ in range(_MAX_SCANNED_RUNS // _RUNS_AT_A_TIME):
            if not (places := await store.list_runs("finished", _RUNS_AT_A_TIME, self._before)):
                break
            self._newest = self._newest or places[0]
            new = [
                place
                for place in places
                if self._finished_until is None or place > self._finished_until
            ]
            await self._count_all([place.run_id for place in new])
            for run_id in self._succeeded.intersection(place.run_id for place in new):
                self._counted.pop(run_id, None)
                self._succeeded.discard(run_id)
            self._before = places[-1]
            if len(new) < len(places):
                break
        self._finished_until, self._newest, self._before = (
            self._newest or self._finished_until,
            None,
            None,
        )

    async def _count_all(self, run_ids: Iterable[str]) -> None:
        found = await asyncio.gather(*map(self._count, run_ids), return_exceptions=True)
        for problem in found:  # after all have ended: none may count during the next scan
            if isinstance(problem, BaseException):
                raise problem

    async def _count(self, run_id: str) -> None:
        while True:
            start = self._counted.get(run_id, 0)
            try:
                stored = await self._logs.store.read(run_id, start, _RECORDS_AT_A_TIME)
                records = [
                    decode_record(self._logs.cipher.decrypt(run_id, index, one))
                    for index, one in enumerate(stored, start)
                ]
            except (LogCorrupted, ArchiveFileMissing):  # a log that cannot be read has no scores
                return
            for record in records:
                self._board.note(record, run_id)
                if isinstance(record, RunFinished) and record.outcome == "succeeded":
                    self._succeeded.add(run_id)
            self._counted[run_id] = start + len(stored)
            if len(stored) < _RECORDS_AT_A_TIME:
                return
