"""Matches the rows of two batches, and grades the outputs that differ."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._protocol.records import TaskRecord
from agentraft_ray._util.identity import digest_of_parts, is_experiment
from agentraft_ray._worker.compiled_pipeline import CompiledPipeline
from agentraft_ray._worker.journal.experiments import stop_in
from agentraft_ray.batch._dropped_columns import cells_of, stored_tasks
from agentraft_ray.batch._grading import UNGRADABLE, Grader
from agentraft_ray.batch._input import is_content_id
from agentraft_ray.batch._own_outputs import own_output
from agentraft_ray.batch._right_answers import effects_of, mark_of
from agentraft_ray.batch._spooled import Spooled
from agentraft_ray.checkpoint._batches.right_answers import OwnOutput, RightAnswer
from agentraft_ray.checkpoint._batches.table import (
    CHUNK_ROWS,
    BatchTable,
    Entry,
    Grade,
    Head,
    key_of,
)
from agentraft_ray.client import Client
from agentraft_ray.errors import FileUnavailable

__all__ = ["NO_OUTCOME", "Pair", "PairReader", "Side"]

NO_OUTCOME = "that wait before their last step, or whose log has expired"

_CHANGED = "whose input has changed"
_EXPIRED = "whose log has expired"
# This many rows are sorted together. A larger window needs more temporary space, but reads the
# pages of batches with different orders less often.
_WINDOW_ROWS = 256 * 1_024


class Side(NamedTuple):
    """A row in one of the two batches."""

    entry: Entry
    own: OwnOutput

    @property
    def mark(self) -> bytes | None:
        """The `mark_of` the output, or None if the row has not shipped."""
        return None if self.own.data is None else mark_of(self.own.data, effects_of(self.entry))


class Pair(NamedTuple):
    """A row in both batches."""

    old: Side
    new: Side

    @property
    def differs(self) -> bool:
        """True if the outputs or effects differ, or only one side has shipped."""
        if self.old.own.data == self.new.own.data and not self.has_other_effects:
            return False
        return self.old.mark != self.new.mark

    @property
    def has_other_effects(self) -> bool:
        return effects_of(self.old.entry) != effects_of(self.new.entry)

    @property
    def answer(self) -> RightAnswer | None:
        """The newest label in either batch, or else the answer from a table."""
        found = [it for side in self if (it := side.entry.right_answer()) is not None]
        if not found:
            return None
        latest = max(found, key=lambda answer: answer.at)
        from_table = next((it.value for it in found if it.value and not it.is_exact), None)
        return latest if latest.value else replace(latest, value=from_table)


class _Digests(NamedTuple):
    """The digests of a task's goal and columns."""

    goal: bytes
    cells: dict[str, bytes]

    @classmethod
    def of(cls, task: TaskRecord) -> _Digests:
        cells = {name: digest_of_parts(cell) for name, cell in cells_of(task).items()}
        return cls(digest_of_parts(task.goal.encode()), cells)


class _Row(NamedTuple):
    """A row with the parts of its log that a comparison needs. They are None until it has ended."""

    entry: Entry
    own: OwnOutput | None
    digests: _Digests | None


@dataclass
class PairReader:
    """A reader of the common rows of two batches. Create it with `open`.

    Attributes:
        skipped: The number of common rows that cannot be compared, by reason.
        unknown: The number of those that lack an outcome on one side only, which may be the fault
            of that version.
        unfinished: The number of common rows that have yet to end in either batch.
    """

    client: Client
    old: BatchTable
    new: BatchTable
    old_head: Head
    new_head: Head
    grader: Grader
    skipped: Counter[str] = field(default_factory=Counter)
    unknown: int = 0
    unfinished: int = 0

    @classmethod
    async def open(
        cls, client: Client, old: str, new: str, compiled: CompiledPipeline | None
    ) -> PairReader:
        """Return the reader for the batches with these names. Raises BatchNotFound."""
        old_table = BatchTable(client.logs, old)
        new_table = BatchTable(client.logs, new)
        old_head = await old_table.head()
        grader = await Grader.of(client, new_table, compiled)
        return cls(client, old_table, new_table, old_head, await new_table.head(), grader)

    async def chunks(self) -> AsyncIterator[list[Pair]]:
        """Yield the comparable rows. Each batch is read in its own order."""
        self.skipped.clear()
        self.unknown = 0
        self.unfinished = 0
        async for window in self._windows():
            old_rows = Spooled(_Row, self.client.logs.cipher)
            places = dict[int, int]()  # The index in `old_rows`, by the new position.
            for chunk in _sorted_chunks(window):
                entries = await self.old.entries(chunk)
                places.update(
                    (window[it.position], at) for at, it in enumerate(entries, len(old_rows))
                )
                old_rows.extend(await self._rows(self.old, entries))
            for chunk in _sorted_chunks(places):
                new_rows = await self._rows(self.new, await self.new.entries(chunk))
                matched = [(old_rows[places[new.entry.position]], new) for new in new_rows]
                yield self._comparable(matched)

    async def _windows(self) -> AsyncIterator[dict[int, int]]:
        """Yield the new positions of the common rows by their old positions, in large parts."""
        window = dict[int, int]()
        is_old_smaller = self.old_head.size < self.new_head.size
        async for entries in (self.old if is_old_smaller else self.new).scan():
            if is_old_smaller:
                window |= await self._positions_in(self.new, self.new_head, entries)
            else:
                found = await self._positions_in(self.old, self.old_head, entries)
                window |= {old: new for new, old in found.items()}
            if len(window) >= _WINDOW_ROWS:
                yield window
                window = {}
        yield window

    async def _positions_in(
        self, other: BatchTable, head: Head, entries: Sequence[Entry]
    ) -> dict[int, int]:
        """Return the positions that some rows have in the other batch, by their own positions."""
        entries = [entry for entry in entries if _is_present(entry)]
        keys: Sequence[str] = [entry.key for entry in entries]
        if self.old_head.salt != self.new_head.salt:
            keys = await other.current_keys(
                head, [key_of(head.salt, it.id or "") for it in entries]
            )
        found = await other.positions_of(keys)
        return {
            it.position: found[key] for it, key in zip(entries, keys, strict=True) if key in found
        }

    async def position_of(self, row_id: str) -> int | None:
        """Return the position of a row in the old batch, or None."""
        keys = await self.old.current_keys(self.old_head, [key_of(self.old_head.salt, row_id)])
        return (await self.old.positions_of(keys)).get(keys[0])

    async def pairs(self, matched: Sequence[tuple[Entry, Entry]]) -> list[Pair]:
        """Return the comparable rows among some old and new entries, and count the others."""
        old_rows = await self._rows(self.old, [old for old, _ in matched])
        new_rows = await self._rows(self.new, [new for _, new in matched])
        return self._comparable(zip(old_rows, new_rows, strict=True))

    async def _rows(self, table: BatchTable, entries: Sequence[Entry]) -> list[_Row]:
        doubtful = [it for it in entries if it.has_ended and self._needs_task(it)]
        tasks = await stored_tasks(self.client.logs, table, doubtful)
        rows = []
        for entry in entries:
            own = await own_output(self.client, table, entry) if entry.has_ended else None
            task = tasks.get(entry.position)
            rows.append(_Row(entry, own, None if task is None else _Digests.of(task)))
        await asyncio.sleep(0)
        return rows

    def _needs_task(self, entry: Entry) -> bool:
        """Return True if neither the id nor the content shows that a row has the same input."""
        has_columns = bool(self.old_head.settings.id_column or self.new_head.settings.id_column)
        has_same_salt = self.old_head.salt == self.new_head.salt
        return not has_same_salt and (has_columns or not is_content_id(entry.id))

    def _comparable(self, matched: Iterable[tuple[_Row, _Row]]) -> list[Pair]:
        pairs = []
        for old, new in matched:
            if not (_is_present(old.entry) and _is_present(new.entry)):
                continue
            problem = self._input_problem(old, new)
            if reason := problem or self._reason_to_skip(old.entry, new.entry):
                self.skipped[reason] += 1
                self.unknown += not problem and _is_stopped(old.entry) != _is_stopped(new.entry)
            elif old.own is None or new.own is None:
                self.unfinished += 1
            elif "unknown" in (old.own.status, new.own.status):
                self.skipped[NO_OUTCOME] += 1
                self.unknown += old.own.status != new.own.status
            else:
                pairs.append(Pair(Side(old.entry, old.own), Side(new.entry, new.own)))
        return pairs

    def _reason_to_skip(self, old: Entry, new: Entry) -> str:
        if "cancelled" in (old.status, new.status):
            return "that were cancelled"
        if FileUnavailable.__name__ in (old.cause_kind, new.cause_kind):
            return "whose file was unavailable"
        if not is_experiment(self.new.name):
            return ""
        if stop := stop_in(new.reason):
            return f"because {stop.rstrip('.')}"
        if new.has_ended and (old.version, old.code) == (new.version, new.code):
            return "that already have this version"
        return ""

    def _input_problem(self, old: _Row, new: _Row) -> str:
        """Return why the two runs of a row may have had other inputs, or ""."""
        if self.old_head.salt == self.new_head.salt:
            return "" if old.entry.content == new.entry.content else _CHANGED
        if old.entry.has_ended and new.entry.has_ended and self._needs_task(old.entry):
            return _problem(old.digests, new.digests)
        return ""

    async def grades(self, pair: Pair) -> tuple[Grade, Grade]:
        """Return the grades of the old and the new side of a row that differs."""
        answer = pair.answer or RightAnswer()
        old = await self._grade(pair.old, pair.new.entry, answer)
        new = await self._grade(pair.new, pair.new.entry, answer)
        if old == new == "right" and pair.has_other_effects:  # A value does not judge effects.
            old = old if pair.old.mark in answer.marks else "unmeasured"
            new = new if pair.new.mark in answer.marks else "unmeasured"
        return old, new

    async def _grade(self, side: Side, new: Entry, answer: RightAnswer) -> Grade:
        entry = side.entry
        if side.own.data is None:
            return "no_result"
        if entry.grades is not None and entry.right_answer() == answer:
            return entry.grades.own
        try:
            task = await self.grader.task(new)
            return await self.grader.grade(side.own.data, effects_of(entry), answer, task)
        except UNGRADABLE:
            return "unmeasured"


def _is_present(entry: Entry) -> bool:
    return entry.id is not None and not (entry.is_gone or entry.is_invalid)


def _is_stopped(entry: Entry) -> bool:
    return entry.status == "cancelled" or bool(stop_in(entry.reason))


def _sorted_chunks(positions: Iterable[int]) -> Iterator[list[int]]:
    ordered = sorted(positions)
    return (ordered[start : start + CHUNK_ROWS] for start in range(0, len(ordered), CHUNK_ROWS))


def _problem(old: _Digests | None, new: _Digests | None) -> str:
    """Compare the columns that both tasks have, because a version may read further columns."""
    if old is None or new is None:
        return _EXPIRED
    if not old.cells and not new.cells:
        return "" if old.goal == new.goal else _CHANGED
    names = old.cells.keys() & new.cells.keys()
    is_same = all(old.cells[name] == new.cells[name] for name in names)
    return "" if names and is_same else _CHANGED
