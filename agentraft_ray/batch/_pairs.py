"""Matches the rows of two batches, and grades the outputs that differ."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._protocol.records import TaskRecord
from agentraft_ray._util.identity import is_experiment
from agentraft_ray._values.codec import decode_output
from agentraft_ray._worker.compiled_pipeline import CompiledPipeline
from agentraft_ray._worker.journal.experiments import stop_in
from agentraft_ray.batch._grading import UNGRADABLE, Grader
from agentraft_ray.batch._input import comparable, is_content_id
from agentraft_ray.batch._own_outputs import own_output
from agentraft_ray.batch._right_answers import effects_of, mark_of
from agentraft_ray.checkpoint._batches.right_answers import OwnOutput, RightAnswer
from agentraft_ray.checkpoint._batches.table import BatchTable, Entry, Grade, Head, key_of
from agentraft_ray.client import Client
from agentraft_ray.errors import FileUnavailable

__all__ = ["NO_OUTCOME", "Pair", "PairReader", "Side"]

NO_OUTCOME = "that wait before their last step, or whose log has expired"

_CHANGED = "whose input has changed"
_EXPIRED = "whose log has expired"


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
        """Yield the comparable rows, in the order of the smaller batch."""
        self.skipped.clear()
        self.unknown = 0
        self.unfinished = 0
        is_old_smaller = self.old_head.size < self.new_head.size
        async for entries in (self.old if is_old_smaller else self.new).scan():
            if is_old_smaller:
                matched = await self._matched(entries, self.new, self.new_head)
            else:
                found = await self._matched(entries, self.old, self.old_head)
                matched = [(old, new) for new, old in found]
            yield await self.pairs(matched)

    async def _matched(
        self, entries: Sequence[Entry], other: BatchTable, head: Head
    ) -> list[tuple[Entry, Entry]]:
        entries = [entry for entry in entries if _is_present(entry)]
        keys: Sequence[str] = [entry.key for entry in entries]
        if self.old_head.salt != self.new_head.salt:
            keys = await other.current_keys(
                head, [key_of(head.salt, it.id or "") for it in entries]
            )
        positions = await other.positions_of(keys)
        found = {it.key: it for it in await other.entries([*positions.values()]) if _is_present(it)}
        return [
            (entry, found[key]) for entry, key in zip(entries, keys, strict=True) if key in found
        ]

    async def position_of(self, row_id: str) -> int | None:
        """Return the position of a row in the old batch, or None."""
        keys = await self.old.current_keys(self.old_head, [key_of(self.old_head.salt, row_id)])
        return (await self.old.positions_of(keys)).get(keys[0])

    async def pairs(self, matched: Sequence[tuple[Entry, Entry]]) -> list[Pair]:
        """Return the comparable rows among some old and new entries, and count the others."""
        reasons = await self._input_problems(matched)
        pairs = []
        for (old, new), problem in zip(matched, reasons, strict=True):
            if reason := problem or self._reason_to_skip(old, new):
                self.skipped[reason] += 1
                self.unknown += not problem and _is_stopped(old) != _is_stopped(new)
            elif not (old.has_ended and new.has_ended):
                self.unfinished += 1
            else:
                pair = Pair(await self._side(self.old, old), await self._side(self.new, new))
                if "unknown" in (pair.old.own.status, pair.new.own.status):
                    self.skipped[NO_OUTCOME] += 1
                    self.unknown += pair.old.own.status != pair.new.own.status
                else:
                    pairs.append(pair)
        await asyncio.sleep(0)
        return pairs

    async def _side(self, table: BatchTable, entry: Entry) -> Side:
        return Side(entry, await own_output(self.client, table, entry))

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

    async def _input_problems(self, matched: Sequence[tuple[Entry, Entry]]) -> list[str]:
        """Return for each row why its two runs may have had other inputs, or ""."""
        if self.old_head.salt == self.new_head.salt:
            return ["" if old.content == new.content else _CHANGED for old, new in matched]
        has_columns = bool(self.old_head.settings.id_column or self.new_head.settings.id_column)
        doubtful = {
            old.position: (self.old.run_id(old), self.new.run_id(new))
            for old, new in matched
            if old.has_ended and new.has_ended and (has_columns or not is_content_id(old.id))
        }
        tasks = await self.client.logs.tasks([it for runs in doubtful.values() for it in runs])
        problems = {at: _problem(*map(tasks.get, runs)) for at, runs in doubtful.items()}
        return [problems.get(old.position, "") for old, _ in matched]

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


def _problem(old: TaskRecord | None, new: TaskRecord | None) -> str:
    """Compare the columns that both tasks have, because a version may read further columns."""
    if old is None or new is None:
        return _EXPIRED
    if old.inputs == new.inputs:
        has_inputs = old.goal == new.goal or decode_output(old.inputs)
        return "" if has_inputs else _CHANGED
    first = decode_output(old.inputs)
    second = decode_output(new.inputs)
    names = first.keys() & second.keys()
    is_same = comparable({it: first[it] for it in names}) == comparable(
        {it: second[it] for it in names}
    )
    return "" if names and is_same else _CHANGED
