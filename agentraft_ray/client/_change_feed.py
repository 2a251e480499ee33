"""A feed of changes to the runs in a store, shared by any number of subscribers.

One polling task serves all subscribers, and stops when there are none. It reads the lengths of
logs, not their records. Runs that a coordinator in this process reports as changed are read in the
next poll. Other changes are found by periodically scanning the unfinished runs.
"""

import asyncio
import itertools
import logging
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._result import RunStatusName
from agentraft_ray.checkpoint._run_store import RunMeta, RunPart, RunPlace
from agentraft_ray.client._summaries import live_metas, status_of
from agentraft_ray.errors import StoreError

_log = logging.getLogger("agentraft_ray")

_UNFINISHED = frozenset({"running", "waiting"})
_CHUNK = 500
# The maximum number of changes in one update. With more, the subscriber must list the runs again.
_MAX_CHANGES = 2_000
_MAX_QUEUED_UPDATES = 30
_SCAN_SHARE = 0.1  # The share of the time that full scans may take.
_MAX_SCAN_INTERVAL_S = 10.0  # The longest interval between two scans.
_MAX_REMEMBERED_RUNS = 20_000  # The number of finished runs to remember.


class Change(NamedTuple):
    """A run that has changed, with its current status and its number of records."""

    run_id: str
    status: RunStatusName
    records: int


@dataclass(frozen=True, slots=True, kw_only=True)
class FeedUpdate:
    """One update from the change feed.

    Attributes:
        number: The sequence number of the update.
        at: The time of the update, in seconds since the epoch.
        running: The number of running runs in the store.
        waiting: The number of waiting runs in the store.
        succeeded: The number of successful runs in the store.
        failed: The number of failed runs in the store.
        cancelled: The number of cancelled runs in the store.
        records_per_s: The rate at which records were appended since the previous update.
        ended_per_s: The rate at which runs finished since the previous update.
        changed: The runs that have changed since the previous update.
        is_partial: Whether `changed` is incomplete, so that the subscriber must list runs again.
    """

    number: int
    at: float
    running: int = 0
    waiting: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    records_per_s: float = 0.0
    ended_per_s: float = 0.0
    changed: tuple[Change, ...] = ()
    is_partial: bool = False


class ChangeFeed:
    """A feed that sends an update to its subscribers every `update_s` seconds.

    It scans all unfinished runs every `scan_s` seconds, or less often if a scan is slow.
    """

    def __init__(self, logs: RunLogs, *, update_s: float = 0.5, scan_s: float = 2.0) -> None:
        self._logs = logs
        self._update_s = update_s
        self._scan_s = scan_s
        self._known: dict[str, tuple[RunStatusName, int]] = {}  # The unfinished runs.
        self._ended: dict[str, int] = {}  # The record counts of finished runs already reported.
        self._ended_until: RunPlace | None = None
        self._moved: set[str] = set()
        self._subscribers: set[asyncio.Queue[FeedUpdate]] = set()
        self._numbers = itertools.count(1)
        self._last = FeedUpdate(number=0, at=0.0)
        self._task: asyncio.Task[None] | None = None
        self._counts: dict[RunPart, int] = {}

    def mark_changed(self, run_id: str) -> None:
        """Mark a run in this process as changed, so that the next poll reads it."""
        if self._subscribers:
            self._moved.add(run_id)

    async def updates(self) -> AsyncIterator[FeedUpdate]:
        """Yield every update from now on.

        The first update has the current state. It arrives immediately if the feed is already
        running.
        """
        queue: asyncio.Queue[FeedUpdate] = asyncio.Queue(_MAX_QUEUED_UPDATES)
        if self._subscribers:
            queue.put_nowait(replace(self._last, changed=(), is_partial=True))
        self._subscribers.add(queue)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="change feed")
        try:
            while True:
                yield await queue.get()
        finally:
            self._subscribers.discard(queue)

    async def close(self) -> None:
        """Stop polling."""
        task = self._task
        self._task = None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _run(self) -> None:
        self._known.clear()
        self._ended_until = None
        scan_at = 0.0
        sent_at = time.monotonic()
        is_lost = False
        is_first = True
        while self._subscribers:
            started = time.monotonic()
            try:
                changed, records = await (
                    self._scan(is_first) if started >= scan_at else self._read_moved()
                )
                if started >= scan_at or any(
                    change.status not in _UNFINISHED for change in changed.values()
                ):
                    self._counts = await self._logs.store.count_finished()
                is_lost = False
            except StoreError as error:
                if not is_lost:
                    _log.warning("Could not read the store's changes; retrying: %s", error)
                is_lost = True
                changed = {}
                records = 0
            else:
                now = time.monotonic()
                if started >= scan_at:
                    scan_at = now + max(
                        self._scan_s, min(_MAX_SCAN_INTERVAL_S, (now - started) / _SCAN_SHARE)
                    )
                self._publish(changed, records, now - sent_at, is_first)
                sent_at = now
                is_first = False
            await asyncio.sleep(max(0.0, started + self._update_s - time.monotonic()))

    async def _scan(self, is_first: bool) -> tuple[dict[str, Change], int]:
        """Scan all unfinished runs, and those that have finished since the last scan."""
        self._moved.clear()
        known = self._known
        seen = {}
        before = None
        changed: dict[str, Change] = {}
        records = 0
        while entries := await self._logs.store.list_runs("unfinished", _CHUNK, before):
            before = entries[-1]
            for run_id, meta in await live_metas(
                self._logs.store, [entry.run_id for entry in entries]
            ):
                if meta.status == "finished":
                    continue
                seen[run_id] = current = (status_of(meta), meta.index)
                self._ended.pop(run_id, None)  # A finished run may have been retried.
                if known.get(run_id) != current and not is_first:
                    changed[run_id] = Change(run_id, *current)
                    records += meta.index - known.get(run_id, ("", 0))[1]
        gone = [run_id for run_id in known if run_id not in seen]
        self._known = seen
        for run_id, meta in await live_metas(
            self._logs.store, [*gone, *await self._newly_ended(is_first)]
        ):
            if meta.status == "finished" and self._ended.get(run_id) != meta.index:
                changed[run_id] = Change(run_id, status_of(meta), meta.index)
                records += max(0, meta.index - known.get(run_id, ("", 0))[1])
                self._note_end(run_id, meta)
        return changed, records

    async def _read_moved(self) -> tuple[dict[str, Change], int]:
        """Read the runs that were marked as changed."""
        run_ids = list(self._moved)
        self._moved = set()
        changed: dict[str, Change] = {}
        records = 0
        before = {run_id: self._known[run_id] for run_id in run_ids if run_id in self._known}
        for run_id, meta in await live_metas(self._logs.store, run_ids):
            current = (status_of(meta), meta.index)
            if before.get(run_id) == current or self._ended.get(run_id) == meta.index:
                continue
            changed[run_id] = Change(run_id, *current)
            records += max(0, meta.index - before.get(run_id, ("", 0))[1])
            if meta.status == "finished":
                self._known.pop(run_id, None)
                self._note_end(run_id, meta)
            else:
                self._known[run_id] = current
        return changed, records

    async def _newly_ended(self, is_first: bool) -> list[str]:
        """Return the ids of the runs that have finished since the last scan."""
        until = self._ended_until
        # Start small, because older runs may be in the archive.
        for count in (1, _CHUNK // 10 + 1, _CHUNK):
            newest = await self._logs.store.list_runs("finished", count)
            if is_first or len(newest) < count or (until is not None and newest[-1] <= until):
                break
        self._ended_until = newest[0] if newest else until
        if is_first:
            return []
        # A run that was reported before is listed too, because it may have been retried since.
        return [entry.run_id for entry in newest if until is None or entry > until]

    def _note_end(self, run_id: str, meta: RunMeta) -> None:
        """Store a run's record count, evicting the oldest entry if there are too many."""
        self._ended.pop(run_id, None)
        self._ended[run_id] = meta.index
        if len(self._ended) > _MAX_REMEMBERED_RUNS:
            del self._ended[next(iter(self._ended))]

    def _publish(
        self, changed: dict[str, Change], records: int, elapsed_s: float, is_first: bool
    ) -> None:
        ended = sum(change.status not in _UNFINISHED for change in changed.values())
        counts = self._counts
        waiting = sum(status == "waiting" for status, _ in self._known.values())
        elapsed_s = max(elapsed_s, 1e-3)
        self._last = update = FeedUpdate(
            number=next(self._numbers),
            at=time.time(),
            running=len(self._known) - waiting,
            waiting=waiting,
            succeeded=counts["finished"] - counts["failed"] - counts["cancelled"],
            failed=counts["failed"],
            cancelled=counts["cancelled"],
            records_per_s=records / elapsed_s,
            ended_per_s=ended / elapsed_s,
            changed=tuple(itertools.islice(changed.values(), _MAX_CHANGES)),
            is_partial=is_first or len(changed) > _MAX_CHANGES,
        )
        for queue in self._subscribers:
            if queue.full():  # A subscriber that falls this far behind must list the runs again.
                while not queue.empty():
                    queue.get_nowait()
                queue.put_nowait(replace(update, is_partial=True))
            else:
                queue.put_nowait(update)
