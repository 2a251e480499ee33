"""The runs of a store, page by page, one line each, without reading long logs."""

from __future__ import annotations

import asyncio
import re
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, get_args

from agentraft_ray._protocol.records import ErrorInfo, Record, RunAdmitted, RunFinished, RunParked, abbreviated, decode_record
from agentraft_ray._protocol.state import fold
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray.checkpoint.base import RunMeta, RunPart, RunPlace
from agentraft_ray.client._views import RunPage, RunSummary
from agentraft_ray.errors import AgentRaftError, InvalidConfig, LogCorrupted, StoreUnavailable
from agentraft_ray.result import RunStatusName

__all__ = ["PAGE_RUNS_MAX", "STATUSES", "RunFilter", "Summaries", "list_page", "status_of", "statuses_of"]

_FOLDED_RECORDS_MAX = 300  # a log up to this is read whole, which costs about as much as reading its ends
_TAIL_RECORDS = 20
_KEPT_MAX = 20_000
_READS_AT_A_TIME = 32
_GOAL_CHARS_MAX = 300
_ERROR_CHARS_MAX = 500


def status_of(meta: RunMeta) -> RunStatusName:
    """A run's status by its store entry."""
    if meta.status == "finished":
        return _outcome(meta.outcome)
    return "waiting" if meta.status == "parked" else "running"


def _outcome(name: str) -> RunStatusName:
    return "succeeded" if name == "succeeded" else "cancelled" if name == "cancelled" else "failed"


class Summaries:
    """Makes summaries, and keeps the last ones: a run whose log has not moved is not read again."""

    def __init__(self, logs: RunLogs) -> None:
        self._logs = logs
        self._heads: OrderedDict[str, RunAdmitted] = OrderedDict()
        self._kept: OrderedDict[str, tuple[bytes, RunSummary]] = OrderedDict()
        self._reads = asyncio.Semaphore(_READS_AT_A_TIME)

    async def of(self, runs: Sequence[tuple[str, RunMeta]]) -> list[RunSummary]:
        """One summary each, in order; what is wrong with a log is said in its summary. Raises StoreUnavailable."""
        return list(await asyncio.gather(*(self._one(run_id, meta) for run_id, meta in runs)))

    async def head(self, run_id: str) -> RunAdmitted:
        """The first record of a run. Raises LogCorrupted, StoreError."""
        known = self._heads.get(run_id)
        if known is None:
            async with self._reads:
                stored = await self._logs.store.read(run_id, 0, 1)
            record = self._opened(run_id, 0, stored[0]) if stored else None
            if not isinstance(record, RunAdmitted):
                raise LogCorrupted(f"run {run_id}: its log does not start with its admission", run_id=run_id, index=0)
            known = record
            _keep(self._heads, run_id, known)
        return known

    async def _one(self, run_id: str, meta: RunMeta) -> RunSummary:
        kept = self._kept.get(run_id)
        if kept is not None and kept[0] == meta.head:
            return kept[1]
        try:
            if meta.index <= _FOLDED_RECORDS_MAX:
                async with self._reads:
                    stored = await self._logs.store.read(run_id, 0, meta.index)
                summary = self._folded(run_id, meta, stored)
            else:
                head = await self.head(run_id)
                async with self._reads:
                    stored = await self._logs.store.read(run_id, meta.index - _TAIL_RECORDS, _TAIL_RECORDS)
                first = meta.index - _TAIL_RECORDS
                summary = _of_ends(run_id, meta, head, [self._opened(run_id, first + n, one) for n, one in enumerate(stored)])
        except StoreUnavailable:
            raise
        except AgentRaftError as error:
            return _unreadable(run_id, meta, error)
        _keep(self._kept, run_id, (meta.head, summary))
        return summary

    def _folded(self, run_id: str, meta: RunMeta, stored: Sequence[bytes]) -> RunSummary:
        records = [self._opened(run_id, index, one) for index, one in enumerate(stored)]
        state = fold(run_id, zip(records, stored, strict=True))
        if not state.index:
            raise LogCorrupted(f"run {run_id}: its log is gone from the store", run_id=run_id, index=0)
        head = records[0]
        assert isinstance(head, RunAdmitted)
        committed = state.committed
        return _of_ends(run_id, meta, head, records, committed, tuple(map(str, state.parked or ())))

    def _opened(self, run_id: str, index: int, stored: bytes) -> Record:
        return decode_record(self._logs.cipher.decrypt(run_id, index, stored))


def _of_ends(
    run_id: str,
    meta: RunMeta,
    head: RunAdmitted,
    tail: Sequence[Record],
    committed: int | None = None,
    parked: tuple[str, ...] | None = None,
) -> RunSummary:
    status = status_of(meta)
    steps = len(head.plan.block) * head.plan.repeats
    last = next((record for record in reversed(tail) if getattr(record, "at", None) is not None), head)
    ends = (record for record in reversed(tail) if isinstance(record, RunFinished))
    finished = next(ends, None) if meta.status == "finished" else None  # one that was tried again has ended before
    if parked is None:
        parked = next((record.reasons for record in reversed(tail) if isinstance(record, RunParked)), ())
    return RunSummary(
        run_id=run_id,
        pipeline=head.plan.name,
        goal=head.task.goal[:_GOAL_CHARS_MAX],
        status=status,
        steps=steps,
        committed=steps if status == "succeeded" else committed,
        waiting_for=tuple(map(abbreviated, parked)) if status == "waiting" else (),
        error=None if finished is None else _error_text(finished.error),
        records=meta.index,
        size_bytes=meta.size_bytes,
        started_at=head.at,
        updated_at=getattr(last, "at", head.at),
        forked_from=None if head.forked_from is None else head.forked_from[0],
    )


def _error_text(error: ErrorInfo | None) -> str | None:
    return None if error is None else f"{error.kind}: {error.message}"[:_ERROR_CHARS_MAX]


def _unreadable(run_id: str, meta: RunMeta, error: AgentRaftError) -> RunSummary:
    return RunSummary(
        run_id=run_id,
        pipeline="",
        goal="",
        status=status_of(meta),
        steps=0,
        committed=None,
        error=f"{type(error).__name__}: {error}"[:_ERROR_CHARS_MAX],
        records=meta.index,
        size_bytes=meta.size_bytes,
    )


def _keep(kept: OrderedDict[str, Any], run_id: str, value: Any) -> None:
    kept[run_id] = value
    kept.move_to_end(run_id)
    if len(kept) > _KEPT_MAX:
        kept.popitem(last=False)


PAGE_RUNS_MAX = 500
STATUSES: tuple[RunStatusName, ...] = get_args(RunStatusName)

_SCANNED_RUNS_MAX = 2_000  # read for one page at the most
_CHUNK = 200
_PARTS: tuple[RunPart, ...] = ("unfinished", "finished")
_ENDED = frozenset({"succeeded", "failed", "cancelled"})
_CURSOR = re.compile(r"([uf])\.(\d{1,20})\.([A-Za-z0-9._-]{1,128})")


@dataclass(frozen=True, slots=True)
class RunFilter:
    """Which runs are wanted: of these statuses (none given: all), of this pipeline, with this text in their id or goal."""

    statuses: frozenset[RunStatusName] = frozenset()
    pipeline: str = ""
    text: str = ""

    def wants_part(self, part: RunPart) -> bool:
        """Whether a part of the index can hold what is wanted."""
        return not self.statuses or bool(self.statuses & _ENDED if part == "finished" else self.statuses - _ENDED)

    def wants(self, run_id: str, head: RunAdmitted | None) -> bool:
        """Whether a run is one that is wanted, by what its admission says."""
        if self.pipeline and (head is None or head.plan.name != self.pipeline):
            return False
        text = self.text.casefold()
        return not text or text in run_id.casefold() or (head is not None and text in head.task.goal.casefold())


def statuses_of(names: Iterable[str]) -> frozenset[RunStatusName]:
    """Statuses by their names. Raises InvalidConfig for one that there is not."""
    wanted = set(names)
    unknown = sorted(wanted - set(STATUSES))
    if unknown:
        raise InvalidConfig(f"there is no status {unknown[0]!r}; there are: {', '.join(STATUSES)}")
    return frozenset(status for status in STATUSES if status in wanted)


async def list_page(logs: RunLogs, summaries: Summaries, wanted: RunFilter, limit: int, after: str | None) -> RunPage:
    """Up to `limit` runs behind the place `after`. Raises InvalidConfig for a place that is none, StoreError."""
    if not 1 <= limit <= PAGE_RUNS_MAX:
        raise InvalidConfig(f"a page has 1 to {PAGE_RUNS_MAX} runs, not {limit}")
    first, before = _place_of(after)
    found: list[tuple[str, RunMeta]] = []
    room, next_page = _SCANNED_RUNS_MAX, None
    for part in _PARTS[_PARTS.index(first) :]:
        if part != first:
            before = None
        while wanted.wants_part(part) and next_page is None:
            places = await logs.store.list_runs(part, min(_CHUNK, room), before)
            if not places:
                break
            metas = await logs.store.metas([place.run_id for place in places])
            for place, meta in zip(places, metas, strict=True):
                before, room = place, room - 1
                if isinstance(meta, StoreUnavailable):
                    raise meta
                if isinstance(meta, RunMeta) and await _is_wanted(summaries, wanted, part, place.run_id, meta):
                    found.append((place.run_id, meta))
                if len(found) == limit or not room:
                    next_page = f"{part[0]}.{place.number}.{place.run_id}"
                    break
        if next_page is not None:
            break
    runs = await summaries.of(found)
    return RunPage(tuple(runs), next_page)


async def _is_wanted(summaries: Summaries, wanted: RunFilter, part: RunPart, run_id: str, meta: RunMeta) -> bool:
    if meta.expired or (part == "unfinished") == (meta.status == "finished"):  # it is about to be listed in the other part
        return False
    if wanted.statuses and status_of(meta) not in wanted.statuses:
        return False
    if not wanted.pipeline and not wanted.text:
        return True
    try:
        head = await summaries.head(run_id)
    except StoreUnavailable:
        raise
    except AgentRaftError:
        return wanted.wants(run_id, None)
    return wanted.wants(run_id, head)


def _place_of(after: str | None) -> tuple[RunPart, RunPlace | None]:
    if after is None:
        return "unfinished", None
    match = _CURSOR.fullmatch(after)
    if match is None:
        raise InvalidConfig(f"{after!r:.200} is not a valid cursor; pass `next` of a page unchanged")
    return "unfinished" if match[1] == "u" else "finished", RunPlace(int(match[2]), match[3])
