"""Draws a uniform sample of a batch's rows, and extends it."""

import asyncio
import itertools
import random
import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._core.compiler.versions import changed_parts
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._audit.grading import RowGrader
from agentraft_ray.evaluation._audit.policies import Candidates
from agentraft_ray.evaluation._audit.replayer import Replayer
from agentraft_ray.evaluation._audit.rows import AuditReader
from agentraft_ray.evaluation._audit.sample import AuditRow, Sample, SampleStore

MAX_SIZE = 10_000
_SIZE = 500
ROWS_PER_WRITE = 50
_REDRAW = "Draw a new sample with --redraw (again=True)."


def _progress_of(head: Head) -> tuple[int, ...]:
    """Return the value of `Sample.progress`."""
    return head.size, head.counts["succeeded"], head.ended, head.outcomes["accepted_by_human"]


def is_outdated(sample: Sample, head: Head) -> bool:
    """Return True if the batch has changed since the draw, other than by the audit itself."""
    *old, was_decided = sample.progress
    *new, decided = _progress_of(head)
    return old != new or not 0 <= decided - was_decided <= sample.corrected


@dataclass(frozen=True)
class Drawing:
    """One call of `Audit.draw`, which describes the attributes and arguments."""

    reader: AuditReader
    store: SampleStore
    grader: RowGrader
    max_concurrency: int = 1
    progress: Callable[[int, int], object] | None = None

    async def start(self, old: Sample, step: str) -> Sample:
        """Replace the sample by an empty sample with an independent order."""
        table = self.reader.table
        positions = list[int]()
        status = await AsyncBatch(self.reader.client, table.name).status()
        head = await table.head()
        async for entries in table.scan():
            positions += [entry.position for entry in entries if has_outcome(entry)]
        if not positions:
            raise InvalidConfig(f"batch {table.name!r} has no rows to audit. Run the batch first.")
        order = random.SystemRandom().sample(positions, min(len(positions), MAX_SIZE))
        if step:
            await self.reader.check_step(step, order[0])

        async def replace(sample: Sample, _: object) -> Sample:
            # The user may discard a sample because of its labels, even without a test.
            sample.ledger.tries += sample.has_labels
            sample.ledger.tested = None
            sample.has_labels = False
            sample.id = secrets.token_hex(8)
            sample.step = step
            sample.order = order
            sample.size = 0
            sample.version = head.version
            sample.progress = _progress_of(head)
            sample.is_whole = head.is_read and not (status.pending or status.running)
            sample.digests = {}
            sample.candidates = None
            sample.corrected = len(head.unchecked)
            sample.ledger.measure(version=head.version)
            return sample

        return await self.store.change(old, replace)

    async def attach(
        self, known: Sample, replayer: Replayer, thresholds: Sequence[float] | None
    ) -> None:
        """Fix the step and thresholds that the sample tests, or check that they are unchanged."""
        name = self.reader.table.name
        tested = replayer.thresholds(thresholds)
        if not known.is_whole:
            raise InvalidConfig(
                f"For an error bound, batch {name!r} must have run all rows before it is sampled. "
                f"Continue the batch. {_REDRAW}"
            )

        async def fix(sample: Sample, _: object) -> None:
            if not sample.digests:
                sample.digests = replayer.digests
                sample.thresholds = tested
                sample.ledger.measure(**replayer.subject(tested))
            is_other = thresholds is not None and tested != sample.thresholds
            changed = changed_parts(sample.digests, replayer.digests)
            if changed := changed or ("thresholds" if is_other else ""):
                raise InvalidConfig(
                    f"These parts have changed since batch {name!r} was sampled: {changed}. "
                    f"{_REDRAW}"
                )

        await self.store.change(known, fix)

    async def extend(self, known: Sample, size: int | None) -> None:
        """Draw the missing rows, and compare all rows with their current known answers."""
        table = self.reader.table
        head = await self.reader.table.head()
        size = min(max(size or known.size or _SIZE, known.size), len(known.order))
        if size > known.size and head.version != known.version:
            raise InvalidConfig(f"The pipeline has changed since the sample was drawn. {_REDRAW}")

        async def add(sample: Sample, rows: dict[int, AuditRow]) -> None:
            sample.has_compare |= self.grader.compare is not None
            for entry in await table.entries(positions):
                if not entry.is_erased:
                    if (row := rows.get(entry.position)) is None or row.sample != sample.id:
                        row = rows[entry.position] = await self.reader.read_drawn_row(
                            entry, sample, row
                        )
                    await self.grader.grade(row, entry, sample)
            sample.size = max(sample.size, start + len(positions))
            sample.see([at for at, row in rows.items() if row.grades], head)

        for start in range(0, size, ROWS_PER_WRITE):
            positions = known.order[start : min(start + ROWS_PER_WRITE, size)]
            await self.store.change(known, add, positions)

    async def replay(self, replayer: Replayer) -> None:
        """Complete the samples of each row that may certify, and replay the policies on them."""
        sample = await self.store.sample()
        head = await self.reader.table.head()
        fresh = [at for at in sample.positions if at not in sample.ledger.spent]
        rows = [row for row in (await self.store.rows(fresh)).values() if row.results is None]
        new = [row for row in rows if changed_parts(row.digests, sample.digests)]
        finished = itertools.count(1)
        has_answers = head.settings.answer_column is not None

        async def record(row: AuditRow, entry: Entry) -> None:
            await replayer.record(row, entry, has_answers=has_answers)
            await self._save(sample, row, entry)
            if self.progress is not None:
                self.progress(next(finished), len(new))

        await self._for_each(new, record)
        if not (rows := [row for row in rows if row.results is None]):
            return

        async def fix(stored: Sample, _: object) -> Candidates:
            stored.candidates = stored.candidates or replayer.candidates(rows, stored.thresholds)
            return stored.candidates

        policies = (await self.store.change(sample, fix)).policies

        async def replay(row: AuditRow, entry: Entry) -> None:
            await replayer.replay(row, entry, policies)
            await self._save(sample, row, entry)

        await self._for_each(rows, replay)

    async def _for_each(
        self, rows: Sequence[AuditRow], work: Callable[[AuditRow, Entry], Awaitable[None]]
    ) -> None:
        pending = iter(rows)

        async def drain() -> None:
            for row in pending:
                [entry] = await self.reader.table.entries([row.position])
                await work(row, entry)

        try:
            async with asyncio.TaskGroup() as workers:
                for _ in range(self.max_concurrency):
                    workers.create_task(drain())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _save(self, known: Sample, row: AuditRow, entry: Entry) -> None:
        """Store a row with any label that it has received meanwhile. Its first results stay."""

        async def save(sample: Sample, rows: dict[int, AuditRow]) -> None:
            if (stored := rows.get(row.position)) is not None and stored.results is None:
                row.answer = stored.answer
                row.is_unsure = stored.is_unsure
                row.labeller = stored.labeller
                row.is_corrected = stored.is_corrected
                rows[row.position] = row
                if row.results:
                    await self.grader.grade(row, entry, sample)

        await self.store.change(known, save, [row.position])


async def note_answers(store: SampleStore, grader: RowGrader, entries: Sequence[Entry]) -> None:
    """Record that the user knows the right answers of some rows, and grade those in the sample."""
    positions = [entry.position for entry in entries]
    head = await grader.table.head()

    async def note(sample: Sample, rows: dict[int, AuditRow]) -> None:
        if head.version != sample.version:
            sample.ledger.measure(version=head.version)
        for entry in entries:
            if entry.position in rows:
                await grader.grade(rows[entry.position], entry, sample)
        sample.see(positions, head)

    await store.change(await store.sample(), note, positions)


def has_outcome(entry: Entry) -> bool:
    """Return True if a row of the present input has a result, has failed or is waiting."""
    has_ended = entry.has_run and entry.status not in ("pending", "running")
    return not (entry.is_erased or entry.is_gone) and (has_ended or entry.result is not None)
