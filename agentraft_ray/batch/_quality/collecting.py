"""Fills a read-only batch with copies of a random sample of a pipeline's single runs.

All rows are added before the first run is copied, so that an erasure of an original finds its row
at any moment, and fences the copy.

A row is a copy of a log, so audits, experiments and training need no second path. Runs are selected
by their start, because a retry moves the end. A copy ends at the first success, because a later
correction would hide a shipped error.
"""

import asyncio
import datetime as dt
import heapq
import logging
import secrets
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Collected, Head
from agentraft_ray._batch_table.table import BatchTable, Transaction, key_of
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.forking import copy_finished_run
from agentraft_ray._core.log.labels import decode_label
from agentraft_ray._core.log.tasks import task_copy
from agentraft_ray._core.protocol.data.plan import UNNAMED
from agentraft_ray._core.protocol.data.records import OwnerClaimed, Record
from agentraft_ray._util.display import format_count
from agentraft_ray._util.identity import is_single_run
from agentraft_ray._util.retries import retry
from agentraft_ray._values.shapes import Shape
from agentraft_ray.batch._columns.column_types import type_of_shape
from agentraft_ray.batch._columns.schema import split_into_columns, union
from agentraft_ray.batch._display import counting
from agentraft_ray.batch._reading.input import digest_content
from agentraft_ray.batch._reading.layout import Layout, infer_layout
from agentraft_ray.batch._results import error_cause
from agentraft_ray.batch._rows.outcomes import build_outcome, entry_with
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.checkpoint._run_store import RunPart
from agentraft_ray.client import Client
from agentraft_ray.errors import (
    BatchNotFound,
    InvalidConfig,
    RunExpired,
    RunIdConflict,
    RunNotFound,
    StoreError,
)

_log = logging.getLogger("agentraft_ray")

MAX_SAMPLE = 10_000  # The rows are added in one transaction.
_LISTED_RUNS = 2_000  # The number of labels in one read.
_MAX_COPIES = 8  # The number of concurrent copies.
_COPY_TRIES = 20
_COPY_RETRY_S = 0.1
_RETENTION_SLACK = 0.01  # A period that is as long as the retention is not drawn twice.
_UNDRAWN = "undrawn"  # The value of `Head.unread` until the rows are added.
_UNKNOWN_VERSION = "unknown"  # Release 0.7 has recorded no version for a single run.


def parse_period(since: dt.datetime, until: dt.datetime | None) -> Collected:
    """Return the period of a collection. Raises InvalidConfig."""
    now = time.time()
    for name, value in {"since": since, "until": until or since}.items():
        if not isinstance(value, dt.datetime):
            raise InvalidConfig(
                f"{name} must be a datetime, got {value!r:.100}. For the last week, pass "
                "since=datetime.now() - timedelta(days=7)."
            )
    end = now if until is None else min(_to_seconds(until), now)
    period = Collected(_to_seconds(since), end)
    if period.since >= period.until:
        raise InvalidConfig(
            f"since must be in the past and before until, got {period.describe_period()}. A time "
            "without a zone is local time."
        )
    return period


def _to_seconds(moment: dt.datetime) -> float:
    """Return a time since the epoch. The limits of `datetime` have no timestamp in local time."""
    return moment.replace(year=min(max(moment.year, 1972), 9996)).timestamp()


def check_may_run(name: str, head: Head) -> None:
    """Raise InvalidConfig if a batch was collected."""
    if head.collected is not None:
        raise InvalidConfig(
            f"Batch {name!r} was collected from single runs, so its rows never run or change. To "
            f"try a version on them, use experiment() (batch experiment {name})."
        )


class _Draw(NamedTuple):
    """The key and the run id of each drawn run, and the period with its counts."""

    runs: list[tuple[str, str]]
    period: Collected


class _Copy(NamedTuple):
    """A row with the outcome of its run, and the output columns that only its release has."""

    entry: Entry
    columns: dict[str, str]

    def fill_row(self, head: Head, now: Entry) -> Entry | None:
        if now.status != "pending":
            return None
        head.has_effects |= bool(self.entry.effects)
        head.columns = union(head.columns, self.columns)
        head.ended += 1
        return self.entry


@dataclass(frozen=True)
class Collector:
    """One call of `Coordinator.collect`, which describes the attributes.

    Attributes:
        configure: Stores the pipeline's name, version and definition in the head.
    """

    client: Client
    table: BatchTable
    compiled: CompiledPipeline
    configure: Callable[[Head], None]
    sample: int

    async def collect(self, period: Collected, *, is_open_ended: bool) -> None:
        """Create or complete the batch. `is_open_ended` means that the period ends now."""
        if type(self.sample) is not int or not 1 <= self.sample <= MAX_SAMPLE:
            raise InvalidConfig(
                f"sample must be from 1 to {MAX_SAMPLE:,} runs, got {self.sample!r}."
            )
        draw = None
        salt = secrets.token_bytes(16)
        try:
            head = await self.table.head()
        except BatchNotFound:
            await self.table.check_retired()
            draw = await self._draw(salt, period)
            await self.table.create(unread=(_UNDRAWN,), salt=salt, collected=draw.period)
            head = await self.table.head()
        if head.salt != salt:
            self._check_is_repeated(head, period, is_open_ended=is_open_ended)
            draw = None
        if not head.is_read:
            assert head.collected is not None
            draw = draw or await self._draw(head.salt, head.collected)
            version = PipelineVersion.of(self.compiled, head)
            await version.store(self.table, self.compiled, code="")
            await self.table.transact(partial(self._add_rows, draw))
        await self._copy_runs()

    def _check_is_repeated(self, head: Head, period: Collected, *, is_open_ended: bool) -> None:
        """Raise InvalidConfig unless the call repeats the one that created the batch."""
        stored = head.collected
        name = self.table.name
        if stored is None or head.pipeline not in ("", self._pipeline):
            raise InvalidConfig(
                f"The name of a collection must be unused, got {name!r}, which is a batch with "
                "other rows. Use another name."
            )
        is_same = (
            (period.since <= stored.since if stored.is_shortened else period.since == stored.since)
            and (is_open_ended or period.until == stored.until)
            and min(self.sample, stored.finished) == head.size
        )
        # An interrupted command such as `--since 7d` has another period when it is repeated.
        if head.is_finished and not is_same:
            raise InvalidConfig(
                f"The name of a collection must be unused, got {name!r}, which has "
                f"{format_count(head.size, 'run')} {stored.describe_period()}. Use another name."
            )
        message = "Batch %s already exists, and keeps its sample of the runs %s."
        _log.warning(message, name, stored.describe_period())

    @property
    def _pipeline(self) -> str:
        return self.compiled.plan.spec.name

    async def _draw(self, salt: bytes, period: Collected) -> _Draw:
        """Select the finished runs with the lowest keys, which are random."""
        store = self.client.store
        unfinished = set[str]()
        drawn = list[tuple[str, str]]()
        finished = 0
        async for run_ids in self._list_runs("unfinished", period):
            unfinished.update(run_ids)
        with counting("Listing", None, "runs", is_enabled=True) as advance:
            async for run_ids in self._list_runs("finished", period):
                unfinished.difference_update(run_ids)
                finished += len(run_ids)
                keyed = [(key_of(salt, run_id), run_id) for run_id in run_ids]
                drawn = heapq.nsmallest(self.sample, {*drawn, *keyed})
                advance(len(run_ids))
        if unlisted := await store.count_unlisted(with_pages=False):
            runs = format_count(unlisted, "run is", "runs are")
            raise StoreError(
                f"A random sample needs all runs, but {runs} in archive files that this process "
                "cannot find. Restore them, or pass the archive that has them."
            )
        if not drawn:
            raise InvalidConfig(
                f"A collection needs finished single runs of pipeline {self._pipeline!r} that "
                f"started {period.describe_period()}, got none ({len(unfinished):,} unfinished). "
                "Check the period, the pipeline's name, the store and its retention."
            )
        if (shorter := await self._shorten(period, [run_id for _, run_id in drawn])) is not None:
            return await self._draw(salt, shorter)
        return _Draw(drawn, replace(period, finished=finished, unfinished=len(unfinished)))

    async def _shorten(self, period: Collected, run_ids: Sequence[str]) -> Collected | None:
        """Return the part of a period whose logs have not expired, or None if that is all of it.

        The older runs that remain are no random sample, because a correction renews a log.
        """
        lifetimes = await self.client.store.lifetimes(run_ids)
        if period.is_shortened or not lifetimes:
            return None
        log_s = min(lifetime.retention.log_s for lifetime in lifetimes.values())
        since = time.time() - log_s
        if period.since >= since - _RETENTION_SLACK * log_s:
            return None
        if since >= period.until:
            raise InvalidConfig(
                f"The period must end within the retention of {log_s / 86_400:g} days, got one "
                f"{period.describe_period()}. Most of its logs have expired. Collect sooner, or "
                "configure an archive."
            )
        return replace(period, since=since, is_shortened=True)

    async def _list_runs(self, part: RunPart, period: Collected) -> AsyncIterator[list[str]]:
        """Yield the pipeline's single runs that started in the period, without forks."""
        store = self.client.store
        before = None
        while listed := await store.list_labels(part, _LISTED_RUNS, before):
            before = listed[-1][0]
            labels = {place.run_id: label for place, label in listed}
            yield [
                position
                for position in labels
                if await self._is_eligible(position, labels[position], period)
            ]
            oldest = (await store.lifetimes([before.run_id])).get(before.run_id)
            if part == "finished" and oldest and (oldest.age_s or 0) > time.time() - period.since:
                return  # The remaining runs ended before the period.

    async def _is_eligible(self, run_id: str, stored: bytes, period: Collected) -> bool:
        if not is_single_run(run_id):
            return False
        logs = self.client.logs
        if label := decode_label(logs.cipher, run_id, stored):
            pipeline = label.pipeline
            started_at = label.started_at
            is_fork = label.forked_from is not None
        else:
            first = await logs.first_record(run_id)
            pipeline = first.plan.name
            started_at = first.at
            is_fork = first.forked_from is not None
        is_in_period = period.since <= started_at < period.until
        if pipeline != self._pipeline or is_fork or not is_in_period:
            return False
        return pipeline != UNNAMED or await self._has_same_steps(run_id)

    async def _has_same_steps(self, run_id: str) -> bool:
        """Return True if a run has this pipeline's step names, which identify it without a name."""
        try:
            submitted = (await self.client.logs.first_record(run_id)).plan
        except RunExpired, RunNotFound:
            return False
        own = self.compiled.plan.spec
        return [step.name for step in submitted.block] == [step.name for step in own.block]

    async def _add_rows(self, draw: _Draw, transaction: Transaction) -> None:
        head = transaction.head
        if head.is_read:  # Another process has added its draw.
            return
        self.configure(head)
        head.collected = draw.period
        head.mark_read(_UNDRAWN)
        for key, run_id in draw.runs:
            transaction.add(Entry(head.size, run_id, key, b""))

    async def _copy_runs(self) -> None:
        head = await self.table.head()
        pending = head.counts["pending"]
        with counting("Copying", pending, "runs", is_enabled=True) as advance:
            async for entries in self.table.scan(["pending"]):
                for start in range(0, len(entries), _MAX_COPIES):
                    await self._copy_rows(head.salt, entries[start : start + _MAX_COPIES])
                    advance(min(_MAX_COPIES, len(entries) - start))

    async def _copy_rows(self, salt: bytes, entries: Sequence[Entry]) -> None:
        copies = await asyncio.gather(*(self._copy_run(salt, entry) for entry in entries))
        if not (await Layout.read(self.table)).kinds:
            tasks = await self.client.logs.tasks([*map(self.table.run_id, entries)])
            await infer_layout(None, None, [*map(task_copy, tasks.values())], bool).store(
                self.table
            )
        await self.table.update_many([(copy.entry.position, copy.fill_row) for copy in copies])

    async def _copy_run(self, salt: bytes, entry: Entry) -> _Copy:
        assert entry.id is not None
        logs = self.client.logs
        copy_id = self.table.run_id(entry)
        try:
            state, records = await retry(
                partial(copy_finished_run, logs, entry.id, copy_id),
                retry_on=RunIdConflict,
                delays_s=[_COPY_RETRY_S],
                max_attempts=_COPY_TRIES,
            )
            outcome = await build_outcome(self.client, state)
        except (RunExpired, RunNotFound) as error:
            if await logs.store.meta(copy_id) is not None:  # Nothing can complete this copy.
                await logs.store.erase_runs([copy_id])
            return _Copy(replace(entry, status="cancelled", **error_cause(error)), {})
        task = state.task
        entry = replace(
            entry_with(entry, outcome),
            content=digest_content(salt, task),
            locations=task.locations,
            version=_join_versions(records),
        )
        shape = state.plan.spec.block[-1].shape
        if entry.status != "succeeded" or shape == self.compiled.plan.spec.block[-1].shape:
            return _Copy(entry, {})
        return _Copy(entry, split_into_columns(type_of_shape(Shape.decode(shape))))


def _join_versions(records: Sequence[Record]) -> str:
    """Return the ids of the versions that have executed a run, as in `Entry.version`."""
    first, *others = [record.code for record in records if isinstance(record, OwnerClaimed)] or [
        None
    ]
    versions = [first.version if first else _UNKNOWN_VERSION]
    versions += [code.version for code in others if code is not None]
    return "+".join(dict.fromkeys(versions))
