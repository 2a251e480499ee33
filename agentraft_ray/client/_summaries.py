"""Paginated lists of runs, built from each run's label and last records, not its whole log."""

import asyncio
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import get_args

from agentraft_ray._core.log.labels import RunLabel, decode_label, label_of
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.records import (
    Record,
    RunAdmitted,
    RunFinished,
    RunParked,
    RunReopened,
    decode_record,
)
from agentraft_ray._core.protocol.data.values import ErrorInfo
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.folding.apply import fold
from agentraft_ray._core.protocol.state.run_state import REOPENED, RunState
from agentraft_ray._result import RunStatusName
from agentraft_ray._util.in_evaluation import JOBS_PIPELINE
from agentraft_ray.checkpoint._run_store import RunBrief, RunMeta, RunPart, RunPlace, RunStore
from agentraft_ray.client._batch_rows import row_ids, with_rows
from agentraft_ray.client._views import RunPage, RunSummary
from agentraft_ray.errors import (
    AgentRaftError,
    ForeignKey,
    InvalidConfig,
    LogCorrupted,
    StoreUnavailable,
)

_TAIL_RECORDS = (8, 300)  # How many records to read if the last one is not enough.
_MAX_CONCURRENT_READS = 32
_MAX_GOAL_CHARS = 300
_MAX_ERROR_CHARS = 500


def status_of(meta: RunMeta) -> RunStatusName:
    """Return a run's public status, given its metadata in the store."""
    if meta.status == "finished":
        return _outcome(meta.outcome)
    return "waiting" if meta.status == "parked" else "running"


def _outcome(name: str) -> RunStatusName:
    if name == "succeeded":
        return "succeeded"
    if name == "cancelled":
        return "cancelled"
    return "failed"


async def live_metas(store: RunStore, run_ids: Sequence[str]) -> list[tuple[str, RunMeta]]:
    """Return the runs that exist and have not expired, in order. Raises StoreUnavailable."""
    found = []
    for run_id, meta in zip(run_ids, await store.metas(run_ids), strict=True):
        if isinstance(meta, StoreUnavailable):
            raise meta
        if isinstance(meta, RunMeta) and not meta.expired:
            found.append((run_id, meta))
    return found


async def read_summaries(logs: RunLogs, runs: Sequence[tuple[str, RunMeta]]) -> list[RunSummary]:
    """Return one summary for each run, in order.

    The summary of an unreadable run contains the error. Raises StoreUnavailable.
    """
    pairs = list(zip(runs, await logs.store.briefs(runs), strict=True))
    found: list[RunSummary] = []
    for start in range(0, len(pairs), _MAX_CONCURRENT_READS):
        found += await asyncio.gather(
            *(
                _summary(logs, *run, brief)
                for run, brief in pairs[start : start + _MAX_CONCURRENT_READS]
            )
        )
    return await with_rows(logs, found)


async def _summary(logs: RunLogs, run_id: str, meta: RunMeta, brief: RunBrief) -> RunSummary:
    try:
        label = decode_label(logs.cipher, run_id, brief.label) or label_of(
            await _read_initial_state(logs, run_id)
        )
        return _summary_of(
            run_id, meta, label, brief.committed, await _tail(logs, run_id, meta, brief.last)
        )
    except StoreUnavailable:
        raise
    except AgentRaftError as error:
        return _unreadable(run_id, meta, error)


async def _read_initial_state(logs: RunLogs, run_id: str) -> RunState:
    """Return the state of a run after its first record."""
    stored = await logs.store.read(run_id, 0, 1)
    record = _decode_stored(logs, run_id, 0, stored[0]) if stored else None
    if not isinstance(record, RunAdmitted):
        raise LogCorrupted(
            f"run {run_id}: the log is corrupted, because it does not start with a RunAdmitted "
            "record",
            run_id=run_id,
            index=0,
        )
    return fold(run_id, [(record, stored[0])])


async def _tail(logs: RunLogs, run_id: str, meta: RunMeta, last: bytes) -> list[Record]:
    """Return enough of a run's last records to summarize it, newest first.

    A summary needs the time of the last update, the error and the reasons for waiting.
    """
    tail = [_decode_stored(logs, run_id, meta.index - 1, last)] if last else []
    for count in _TAIL_RECORDS:
        if len(tail) >= meta.index - 1 or (
            any(hasattr(encoded, "at") for encoded in tail)
            and (meta.status != "parked" or _reasons(tail))
        ):
            break
        start = max(1, meta.index - count)
        stored = await logs.store.read(run_id, start, meta.index - start)
        tail = [
            _decode_stored(logs, run_id, index, encoded)
            for index, encoded in enumerate(stored, start)
        ][::-1]
    return tail


def _decode_stored(logs: RunLogs, run_id: str, index: int, stored: bytes) -> Record:
    return decode_record(logs.cipher.decrypt(run_id, index, stored))


def _summary_of(
    run_id: str, meta: RunMeta, label: RunLabel, committed: int | None, tail: Sequence[Record]
) -> RunSummary:
    status = status_of(meta)
    error = tail[0].error if tail and isinstance(tail[0], RunFinished) else None
    steps = max(label.steps, committed or 0)  # A later release may have added steps.
    return RunSummary(
        run_id=run_id,
        pipeline=label.pipeline,
        goal=label.goal[:_MAX_GOAL_CHARS],
        status=status,
        steps=steps,
        committed=steps if status == "succeeded" else committed,
        waiting_for=tuple(map(abbreviate, _reasons(tail))) if status == "waiting" else (),
        error=_error_text(error),
        records=meta.index,
        size_bytes=meta.size_bytes,
        started_at=label.started_at,
        updated_at=next(
            (at for record in tail if (at := getattr(record, "at", None)) is not None),
            label.started_at,
        ),
        forked_from=label.forked_from,
    )


def _reasons(tail: Sequence[Record]) -> Sequence[str]:
    for record in tail:
        if isinstance(record, RunParked):
            return record.texts
        if isinstance(record, RunReopened):
            return tuple(map(str, REOPENED))
    return ()


def _error_text(error: ErrorInfo | None) -> str | None:
    return None if error is None else f"{error.kind}: {error.message}"[:_MAX_ERROR_CHARS]


def _unreadable(run_id: str, meta: RunMeta, error: AgentRaftError) -> RunSummary:
    return RunSummary(
        run_id=run_id,
        pipeline="",
        goal="",
        status=status_of(meta),
        steps=0,
        committed=None,
        error=f"{type(error).__name__}: {error}"[:_MAX_ERROR_CHARS],
        records=meta.index,
        size_bytes=meta.size_bytes,
    )


MAX_PAGE_RUNS = 500
STATUSES: tuple[RunStatusName, ...] = get_args(RunStatusName)

_MAX_SCANNED_RUNS = 20_000  # The maximum number of runs to scan for one page.
_MAX_CHUNK = 2_000
_ENDED = frozenset({"succeeded", "failed", "cancelled"})
_CURSOR = re.compile(r"([uf])\.(\d{1,20})\.([A-Za-z0-9._-]{1,128})")


@dataclass(frozen=True, slots=True)
class RunFilter:
    """A filter for lists of runs. A run must match every field that is set.

    Attributes:
        statuses: The allowed statuses. An empty set allows all.
        pipeline: The name of the pipeline.
        text: Text that must occur in the run's id, its row's id, its goal or its error, ignoring
            case.
        has_evaluations: Whether to include the runs that execute the trials of an evaluation.
    """

    statuses: frozenset[RunStatusName] = frozenset()
    pipeline: str = ""
    text: str = ""
    has_evaluations: bool = True

    def parts(self, *, finished: bool) -> tuple[RunPart, ...]:
        """Return the parts of the run index to search for finished or for unfinished runs."""
        statuses = self.statuses or frozenset(STATUSES)
        if not finished:
            return ("unfinished",) if statuses - _ENDED else ()
        outcomes: tuple[RunPart, ...] = ("failed", "cancelled")
        return (
            ("finished",)
            if "succeeded" in statuses
            else tuple(part for part in outcomes if part in statuses)
        )

    def matches(self, run_id: str, pipeline: str, goal: str) -> bool:
        """Return True if a run matches the filter's pipeline and text.

        Args:
            run_id: The id of the run.
            pipeline: The name of the run's pipeline.
            goal: The goal of the run's task.
        """
        if self.pipeline and pipeline != self.pipeline:
            return False
        if not self.has_evaluations and pipeline.startswith(JOBS_PIPELINE):
            return False
        text = self.text.casefold()
        return text in run_id.casefold() or text in goal.casefold()


def parse_statuses(names: Iterable[str]) -> frozenset[RunStatusName]:
    """Validate status names and return them as a set. Raises InvalidConfig for unknown names."""
    wanted = set(names)
    unknown = sorted(wanted - set(STATUSES))
    if unknown:
        raise InvalidConfig(f"status must be one of {', '.join(STATUSES)}, got {unknown[0]!r}.")
    return frozenset(status for status in STATUSES if status in wanted)


async def list_page(logs: RunLogs, wanted: RunFilter, limit: int, after: str | None) -> RunPage:
    """Return up to `limit` matching runs after the cursor `after`.

    Raises InvalidConfig for an invalid cursor or limit, and StoreError if the store fails.
    """
    if not 1 <= limit <= MAX_PAGE_RUNS:
        raise InvalidConfig(f"limit must be 1 to {MAX_PAGE_RUNS}, got {limit}.")
    is_finished, before = _parse_cursor(after)
    found: list[tuple[str, RunMeta]] = []
    scanned = 0
    count = limit
    while len(found) < limit and scanned < _MAX_SCANNED_RUNS:
        parts = wanted.parts(finished=is_finished)
        listed = await _list_labels(logs, parts, count, before)
        if not listed:
            if is_finished:
                return RunPage(tuple(await read_summaries(logs, found)))
            is_finished = True
            before = None
            continue
        before = listed[-1][0]
        scanned = scanned + len(listed)
        count = min(_MAX_CHUNK, 4 * count)
        entries = {entry.run_id: entry for entry in await _matching(logs, wanted, parts, listed)}
        for run_id, meta in await live_metas(logs.store, list(entries)):
            if _has_status(wanted, meta, is_finished=is_finished):
                found.append((run_id, meta))
                if len(found) == limit:
                    before = entries[run_id]
                    break
    assert before is not None
    return RunPage(
        tuple(await read_summaries(logs, found)),
        f"{'f' if is_finished else 'u'}.{before.number}.{before.run_id}",
    )


async def listed_runs(
    logs: RunLogs, wanted: RunFilter, limit: int | None = None, after: str | None = None
) -> RunPage:
    """Read pages until there are `limit` runs or no more runs, and join them."""
    runs: list[RunSummary] = []
    while True:
        count = MAX_PAGE_RUNS if limit is None else min(MAX_PAGE_RUNS, limit - len(runs))
        page = await list_page(logs, wanted, count, after)
        runs += page.runs
        if (after := page.next) is None or len(runs) == limit:
            return RunPage(tuple(runs), after)


async def _list_labels(
    logs: RunLogs, parts: Sequence[RunPart], count: int, before: RunPlace | None
) -> list[tuple[RunPlace, bytes]]:
    found = [entry for part in parts for entry in await logs.store.list_labels(part, count, before)]
    return sorted(found, reverse=True)[:count]


async def _matching(
    logs: RunLogs,
    wanted: RunFilter,
    parts: Sequence[RunPart],
    listed: Sequence[tuple[RunPlace, bytes]],
) -> list[RunPlace]:
    """Return the listed runs that match the filter's pipeline and text.

    Each run is listed with a label that holds its pipeline name and the start of its goal. The
    run's log is consulted only if the label is missing or holds a truncated goal, or for the error
    of a failed run.
    """
    if not wanted.pipeline and not wanted.text and wanted.has_evaluations:
        return [entry for entry, _ in listed]
    found = []
    # Only the runs that may have failed can match by their error.
    searches_errors = bool(wanted.text) and bool({"finished", "failed"} & {*parts})
    suspects = {}
    rows = await row_ids(logs, [entry.run_id for entry, _ in listed]) if wanted.text else {}
    for entry, stored in listed:
        # The list shows the id of a run's row in place of its own.
        searched_ids = f"{entry.run_id}\n{rows.get(entry.run_id) or ''}"
        label = decode_label(logs.cipher, entry.run_id, stored)
        is_match = wanted.matches(
            searched_ids, *(("", "") if label is None else (label.pipeline, label.goal))
        )
        if label is None:
            is_incomplete = not stored
        else:
            is_incomplete = label.is_cut and wanted.pipeline in {"", label.pipeline}
        if not is_match and is_incomplete:
            is_match = await _log_matches(logs, wanted, entry.run_id, searched_ids)
        if is_match:
            found.append(entry)
        elif searches_errors:
            suspects[entry.run_id] = entry
    metas = await live_metas(logs.store, list(suspects)) if suspects else []
    failed = [(run_id, meta) for run_id, meta in metas if status_of(meta) == "failed"]
    found += (
        suspects[run.run_id]
        for run in (await read_summaries(logs, failed) if failed else ())
        if wanted.matches(run.run_id, run.pipeline, run.error or "")
    )
    return sorted(found, reverse=True)


async def _log_matches(logs: RunLogs, wanted: RunFilter, run_id: str, searched_ids: str) -> bool:
    try:
        state = await _read_initial_state(logs, run_id)
    except LogCorrupted, ForeignKey:
        return False
    return wanted.matches(searched_ids, state.plan.spec.name, state.task.goal)


def _has_status(wanted: RunFilter, meta: RunMeta, *, is_finished: bool) -> bool:
    if (meta.status == "finished") != is_finished:  # The run has moved to the other partition.
        return False
    return not wanted.statuses or status_of(meta) in wanted.statuses


def _parse_cursor(after: str | None) -> tuple[bool, RunPlace | None]:
    """Parse a cursor into whether it points to finished runs, and its position among them."""
    if after is None:
        return False, None
    match = _CURSOR.fullmatch(after)
    if match is None:
        raise InvalidConfig(
            f"{after!r:.200} is not a valid cursor. Pass the `next` value of the previous page "
            "unchanged."
        )
    return match[1] == "f", RunPlace(int(match[2]), match[3])
