"""Matches the rows of two batches, and grades the outputs that differ.

A row that was marked wrong without a value needs a label if its output differs.

A row is compared at the first earlier step whose output a reviewer has changed:

- An entered value is the right answer of that step. Without one, outputs that differ need a label.
  That label changes no result.
- A side is right only if its result is right too. Results that differ, in their outputs or effects,
  need their own label, so the row can be shown twice. Until then, it is a possible loss.
- A result that equals the reviewed row's result counts as right, unless it contradicts the row's
  right answer.
- If both sides have the same output there, and the reviewer has corrected or rejected it, the row
  is a tie.
- The row is unknown if the new side has no result yet, or if a reviewer has changed another of its
  earlier steps.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry, Grade
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.right_answers import LAST_STEP, OwnOutput, RightAnswer
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable, key_of
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.protocol.data.plan import StepSpec
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.worker.journal.experiments import stop_in
from agentraft_ray._util.identity import digest_of_parts, is_experiment
from agentraft_ray._values.shapes import Shape
from agentraft_ray.batch._quality.answers import InvalidAnswer
from agentraft_ray.batch._quality.disk_list import DiskList
from agentraft_ray.batch._quality.grading import UNGRADABLE, Grader
from agentraft_ray.batch._quality.own_outputs import (
    OwnSteps,
    Questions,
    is_untouched,
    read_own_output,
)
from agentraft_ray.batch._reading.dropped_columns import encode_cells, read_stored_tasks
from agentraft_ray.batch._reading.input import is_content_id
from agentraft_ray.batch._rows.reruns import Reruns
from agentraft_ray.batch._rows.right_answers import digest_output, list_effects
from agentraft_ray.client import Client
from agentraft_ray.errors import FileUnavailable, RunExpired, RunNotFound

CANCELLED = "that were cancelled"
CHANGED = "whose input has changed"
NO_OUTCOME = "that wait before their last step, or whose log has expired"
SAME_VERSION = "that already have this version"

_EXPIRED = "whose log has expired"
_EDITED = "that a reviewer has changed at a step that cannot be compared"
_ASKED = "whose result depends on a human's answer or refusal"
_FAILED_OR_REVIEWED = "that fail in one version, and go to review in the other"
_NO_RECEIPT = "that fail without the result of a changed effect"
_UNSEEN = "that a reviewer has changed, and that have no result of the new version to label"
_GRADED = ("right", "wrong", "no_result")
# This many rows are sorted together. A larger window needs more temporary space, but reads the
# pages of batches with different orders less often.
_WINDOW_ROWS = 256 * 1_024


class Side(NamedTuple):
    """A row in one of the two batches.

    Attributes:
        own: The compared output.
        step: The name of the earlier step that has returned it, or `LAST_STEP`.
        spec: The description of that earlier step.
        entered: The value that a reviewer has entered for that step.
        final: The own output of the last step, if it is known and is not the compared output.
        result: The same, but also after a reviewer's change of the compared output. It is None if
            the later steps do not count.
    """

    entry: Entry
    own: OwnOutput
    step: str = LAST_STEP
    spec: StepSpec | None = None
    entered: RightAnswer | None = None
    final: OwnOutput | None = None
    result: OwnOutput | None = None

    @property
    def effects(self) -> list[str]:
        """The compared effects. Those after an earlier step depend on the reviewer's value."""
        return list_effects(self.entry) if self.step == LAST_STEP else []

    @property
    def mark(self) -> bytes | None:
        """The digest of the output, or None if the row has not shipped."""
        return None if self.own.data is None else digest_output(self.own.data, self.effects)


class Pair(NamedTuple):
    """A row in both batches. Both sides have the same `step`."""

    old: Side
    new: Side

    @property
    def differs(self) -> bool:
        """True if the outputs, effects or results differ, or only one side has shipped."""
        if (results := self.results) is not None and results.differs:
            return True
        if self.old.own.data == self.new.own.data and not self.has_other_effects:
            return False
        return self.old.mark != self.new.mark

    @property
    def results(self) -> Pair | None:
        """The row at its last step, or None unless both sides have a `result`."""
        if self.old.result is None or self.new.result is None:
            return None
        return Pair(
            _at_last_step(self.old, self.old.result), _at_last_step(self.new, self.new.result)
        )

    @property
    def has_other_effects(self) -> bool:
        return self.old.effects != self.new.effects

    @property
    def answer(self) -> RightAnswer | None:
        """The right answer of the compared step."""
        labels = [side.entry.right_answer(side.step) for side in self]
        return _newest([*labels, self.old.entered, self.new.entered])


def _at_last_step(side: Side, result: OwnOutput) -> Side:
    # The stored grades of an edited row say only that it has no own output.
    return Side(side.entry if side.final else replace(side.entry, grades=None), result)


def _newest(answers: Iterable[RightAnswer | None]) -> RightAnswer | None:
    """Return the newest label in either batch, or else the answer from a table."""
    found = [answer for answer in answers if answer is not None]
    if not found:
        return None
    latest = max(found, key=lambda answer: answer.at)
    from_table = next(
        (answer.value for answer in found if answer.value and not answer.is_exact), None
    )
    return latest if latest.value else replace(latest, value=from_table)


class _Digests(NamedTuple):
    """The digests of a task's goal and columns."""

    goal: bytes
    cells: dict[str, bytes]

    @classmethod
    def of(cls, task: TaskRecord) -> _Digests:
        cells = {name: digest_of_parts(cell) for name, cell in encode_cells(task).items()}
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
        unknown: The old and new positions of the rows that may be gains or losses. These are the
            `rerun` rows, and the skipped rows whose missing outcome may be the fault of a version.
        unknown_reasons: The number of those skipped rows, by reason.
        rerun: The number of common rows that either batch has run again selectively.
        unfinished: The number of common rows that have yet to end in either batch.
    """

    client: Client
    old: BatchTable
    new: BatchTable
    old_head: Head
    new_head: Head
    grader: Grader
    compiled: CompiledPipeline | None
    skipped: Counter[str] = field(default_factory=Counter)
    unknown: list[tuple[int, int]] = field(default_factory=list)
    unknown_reasons: Counter[str] = field(default_factory=Counter)
    rerun: int = 0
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
        new_head = await new_table.head()
        return cls(client, old_table, new_table, old_head, new_head, grader, compiled)

    async def chunks(self) -> AsyncIterator[list[Pair]]:
        """Yield the comparable rows. Each batch is read in its own order."""
        self.skipped.clear()
        self.unknown.clear()
        self.unknown_reasons.clear()
        self.rerun = 0
        self.unfinished = 0
        origin = self.new_head.origin
        async for window in self._windows():
            old_rows = DiskList(_Row, self.client.logs.cipher)
            places = dict[int, int]()  # The index in `old_rows`, by the new position.
            old_reruns = Reruns((origin.version, origin.code) if origin else None)
            new_reruns = Reruns()
            for chunk in _sort_into_chunks(window):
                entries = await self.old.entries(chunk)
                places.update(
                    (window[entry.position], at) for at, entry in enumerate(entries, len(old_rows))
                )
                old_rows.extend(await self._read_rows(self.old, entries))
                old_reruns.add(filter(_is_present, entries))
            for chunk in _sort_into_chunks(places):
                new_reruns.add(filter(_is_present, await self.new.entries(chunk)))
            for chunk in _sort_into_chunks(places):
                new_rows = await self._read_rows(self.new, await self.new.entries(chunk))
                matched = [(old_rows[places[new.entry.position]], new) for new in new_rows]
                yield await self._select_comparable(matched, old_reruns, new_reruns)

    async def _windows(self) -> AsyncIterator[dict[int, int]]:
        """Yield the new positions of the common rows by their old positions, in large parts."""
        window = dict[int, int]()
        is_old_smaller = self.old_head.size < self.new_head.size
        async for entries in (self.old if is_old_smaller else self.new).scan():
            if is_old_smaller:
                window |= await self._match_positions(self.new, self.new_head, entries)
            else:
                found = await self._match_positions(self.old, self.old_head, entries)
                window |= {old: new for new, old in found.items()}
            if len(window) >= _WINDOW_ROWS:
                yield window
                window = {}
        yield window

    async def _match_positions(
        self, other: BatchTable, head: Head, entries: Sequence[Entry]
    ) -> dict[int, int]:
        """Return the positions that some rows have in the other batch, by their own positions."""
        entries = [entry for entry in entries if _is_present(entry)]
        keys: Sequence[str] = [entry.key for entry in entries]
        if self.old_head.salt != self.new_head.salt:
            keys = await other.resolve_keys(
                head, [key_of(head.salt, entry.id or "") for entry in entries]
            )
        found = await other.find_positions(keys)
        return {
            entry.position: found[key]
            for entry, key in zip(entries, keys, strict=True)
            if key in found
        }

    async def find_position(self, row_id: str) -> int | None:
        """Return the position of a row in the old batch, or None."""
        keys = await self.old.resolve_keys(self.old_head, [key_of(self.old_head.salt, row_id)])
        return (await self.old.find_positions(keys)).get(keys[0])

    async def read_pairs(self, matched: Sequence[tuple[Entry, Entry]]) -> list[Pair]:
        """Return the comparable rows among some old and new entries, which `chunks` has yielded."""
        old_rows = await self._read_rows(self.old, [old for old, _ in matched])
        new_rows = await self._read_rows(self.new, [new for _, new in matched])
        return await self._select_comparable(
            zip(old_rows, new_rows, strict=True), Reruns(), Reruns()
        )

    async def _read_rows(self, table: BatchTable, entries: Sequence[Entry]) -> list[_Row]:
        doubtful = [entry for entry in entries if entry.has_ended and self._needs_task(entry)]
        tasks = await read_stored_tasks(self.client.logs, table, doubtful)
        rows = []
        for entry in entries:
            own = await read_own_output(self.client, table, entry) if entry.has_ended else None
            task = tasks.get(entry.position)
            rows.append(_Row(entry, own, None if task is None else _Digests.of(task)))
        await asyncio.sleep(0)
        return rows

    def _needs_task(self, entry: Entry) -> bool:
        """Return True if neither the id nor the content shows that a row has the same input."""
        has_columns = bool(self.old_head.settings.id_column or self.new_head.settings.id_column)
        has_same_salt = self.old_head.salt == self.new_head.salt
        return not has_same_salt and (has_columns or not is_content_id(entry.id))

    async def _select_comparable(
        self, matched: Iterable[tuple[_Row, _Row]], old_reruns: Reruns, new_reruns: Reruns
    ) -> list[Pair]:
        pairs = []
        for old, new in matched:
            if not (_is_present(old.entry) and _is_present(new.entry)):
                continue
            is_unknown = False
            if reason := self._input_problem(old, new):
                is_unknown = reason == CHANGED  # A user may have corrected the wrong rows.
            elif old_reruns.is_selected(old.entry) or new_reruns.is_selected(new.entry):
                self.rerun += 1
                is_unknown = True
            elif reason := self._reason_to_skip(old.entry, new.entry):
                is_unknown = _is_stopped(old.entry) != _is_stopped(new.entry)
            elif old.own is None or new.own is None:
                self.unfinished += 1
            else:
                sides = Pair(Side(old.entry, old.own), Side(new.entry, new.own))
                if isinstance(pair := await self._rewind_to_first_edit(sides), str):
                    reason = pair
                    is_unknown = True
                elif reason := self._find_outcome_problem(pair):
                    is_unknown = reason == _NO_RECEIPT or pair.old.own.status != pair.new.own.status
                else:
                    pairs.append(pair)
            if reason:
                self.skipped[reason] += 1
            if is_unknown:
                self.unknown.append((old.entry.position, new.entry.position))
                if reason:
                    self.unknown_reasons[reason] += 1
        return pairs

    async def _rewind_to_first_edit(self, pair: Pair) -> Pair | str:
        """Return a row at the first step that a reviewer has changed, or the reason to skip it.

        The result of such a row includes the reviewer's work, so it cannot make a side right. It
        can only show that a later step has erred.
        """
        may_be_edited = any(map(_may_be_edited, pair))
        # An entry does not show the answers in child runs, which an experiment lacks.
        is_touched = not all(is_untouched(side.entry) for side in pair)
        may_be_answered = is_touched or is_experiment(self.new.name)
        differs = pair.differs or pair.old.own.status != pair.new.own.status
        if not (may_be_edited or (may_be_answered and differs)):
            return pair
        try:
            runs = [
                await OwnSteps.read(self.client, table.run_id(side.entry))
                for table, side in zip((self.old, self.new), pair, strict=True)
            ]
        except RunExpired, RunNotFound:
            return _EDITED if may_be_edited else pair
        has_followed = any(map(_has_followed_answer, pair, runs, strict=False))
        if has_followed or _depends_on_answer(*(run.questions for run in runs)):
            return _ASKED
        changes = []
        for side, run in zip(pair, runs, strict=True):
            if _is_edited(side, run):
                if run.changed is None:  # The reviewer has changed a step of a child run.
                    return _EDITED
                changes.append((run.changed, run.state.plan.name(run.changed)))
        if not changes:
            return pair
        _, step = min(changes)
        old = await _read_side_at(step, pair.old, runs[0])
        new = await _read_side_at(step, pair.new, runs[1])
        if old is None or new is None or not _have_same_type(old, new):
            return _EDITED
        without_results = Pair(old._replace(result=None), new._replace(result=None))
        if not without_results.differs and await self._is_corrected(without_results):
            return without_results  # Both sides have made the same error.
        edited = {runs[1].state.plan.name(index) for index in runs[1].changed_steps}
        if edited - {step} or (new.result is not None and new.result.status == "unknown"):
            return _UNSEEN
        return Pair(_without_unshipped_output(old), _without_unshipped_output(new))

    async def _is_corrected(self, pair: Pair) -> bool:
        """Return True if a reviewer has found an output wrong, and may not just have reworded it.

        Labels do not count here, because they must not change which rows can be drawn.
        """
        if (entered := _newest(side.entered for side in pair)) is None:
            return True
        grade = await self._grade(self.get_grader(pair), pair.old, pair.new.entry, entered)
        return grade in ("wrong", "no_result")

    def _reason_to_skip(self, old: Entry, new: Entry) -> str:
        if "cancelled" in (old.status, new.status):
            return CANCELLED
        if FileUnavailable.__name__ in (old.cause_kind, new.cause_kind):
            return "whose file was unavailable"
        if not is_experiment(self.new.name):
            return ""
        if stop := stop_in(new.reason):
            return f"because {stop.rstrip('.')}"
        if new.has_ended and (old.version, old.code) == (new.version, new.code):
            return SAME_VERSION
        return ""

    def _input_problem(self, old: _Row, new: _Row) -> str:
        """Return why the two runs of a row may have had other inputs, or ""."""
        if self.old_head.salt == self.new_head.salt:
            return "" if old.entry.content == new.entry.content else CHANGED
        if old.entry.has_ended and new.entry.has_ended and self._needs_task(old.entry):
            return _problem(old.digests, new.digests)
        return ""

    def _find_outcome_problem(self, pair: Pair) -> str:
        """Return why the outcomes of a row cannot be compared, or ""."""
        statuses = {side.own.status for side in pair}
        if "unknown" in statuses:
            return NO_OUTCOME
        if statuses == {"failed", "in_review"}:  # Neither has shipped, but a review gives a result.
            return _FAILED_OR_REVIEWED
        if pair.new.own.status == "failed" and self.lacks_receipt(pair):
            return _NO_RECEIPT
        return ""

    def lacks_receipt(self, pair: Pair) -> bool:
        """Return True if the new output may contain the empty result of an imitated effect."""
        origin = self.new_head.origin
        has_new_effect = not set(pair.old.effects).issuperset(pair.new.effects)
        return origin is not None and origin.needs_receipts and has_new_effect

    def get_grader(self, pair: Pair) -> Grader:
        """Return the grader of the step at which a row is compared."""
        spec = pair.new.spec
        return self.grader if spec is None else self.grader.for_step(spec, self.compiled)

    async def grade_pair(self, pair: Pair) -> tuple[Grade, Grade]:
        """Return the grades of the old and the new side of a row that differs."""
        grades = await self.grade_outputs(pair)
        if (results := pair.results) is None:
            return grades
        later = list(await self.grade_outputs(results))
        marks = (results.answer or RightAnswer()).marks
        for at, side in enumerate(pair):
            # A result with a reviewer's wording may be right, although it is unlike the answer.
            is_reworded = side.final is None and results.differs
            if is_reworded and later[at] == "wrong" and results[at].mark not in marks:
                later[at] = "unmeasured"
        old, new = (
            _with_result(grades[at], later[at], side.own, is_shared=not results.differs)
            for at, side in enumerate(results)
        )
        return old, new

    async def find_deciding_outputs(self, pair: Pair) -> Pair:
        """Return a row's results if its grades now depend on them, and otherwise the row itself."""
        if (results := pair.results) is None or not results.differs:
            return pair
        grades = await self.grade_outputs(pair)
        return results if is_graded(grades) and "right" in grades else pair

    async def grade_outputs(self, pair: Pair) -> tuple[Grade, Grade]:
        """Return the grades of the compared outputs, whatever the later steps have made of them."""
        answer = pair.answer or RightAnswer()
        old = await self._grade_side(pair.old, pair)
        try:
            new = await self._grade_side(pair.new, pair)
        except InvalidAnswer:
            if old != "right":
                raise
            new = "wrong"  # The new version has lost a class.
        if new == "wrong" and self.lacks_receipt(pair) and pair.new.mark not in answer.marks:
            new = "unmeasured"  # Only a human can judge the row, by the arguments of its effects.
        if old == new == "right" and pair.has_other_effects:  # A value does not judge effects.
            old = old if pair.old.mark in answer.marks else "unmeasured"
            new = new if pair.new.mark in answer.marks else "unmeasured"
        return old, new

    async def _grade_side(self, side: Side, pair: Pair) -> Grade:
        return await self._grade(self.get_grader(pair), side, pair.new.entry, pair.answer)

    async def _grade(
        self, grader: Grader, side: Side, new: Entry, answer: RightAnswer | None
    ) -> Grade:
        entry = side.entry
        if side.own.data is None:
            return "no_result"
        if answer is None:
            return "unmeasured"
        if side.step == LAST_STEP and entry.grades is not None and entry.right_answer() == answer:
            return entry.grades.own
        try:
            return await grader.grade(
                side.own.data, side.effects, answer, await grader.read_task(new)
            )
        except UNGRADABLE:
            return "unmeasured"


def is_graded(grades: Sequence[Grade]) -> bool:
    """Return True if each side of a row is known to be right, wrong or not shipped."""
    return all(grade in _GRADED for grade in grades)


def _with_result(grade: Grade, later: Grade, result: OwnOutput, *, is_shared: bool) -> Grade:
    """Return a side's grade, given the grades of an earlier step's output and of its result."""
    if later == "wrong" and grade != "no_result":
        return "wrong"
    if grade != "right" or result.status == "unknown":
        return grade
    # A result that the reviewed row has too needs no label.
    return "right" if is_shared and result.has_passed else later


def _depends_on_answer(old: Questions, new: Questions) -> bool:
    """Return True if a difference may come from a human's answer, and not from the versions."""
    if old.is_unrepeatable or new.is_unrepeatable:
        return True
    return bool(old.asked & new.asked & (old.answered | new.answered))


def _has_followed_answer(side: Side, run: OwnSteps) -> bool:
    """Return True if a side has no own output because a human has answered its question.

    Its result may be right, and the other version may ignore that human by not asking.
    """
    is_answered = bool(run.questions.asked & run.questions.answered)
    return is_answered and run.needs_human and side.own.status == "in_review"


def _may_be_edited(side: Side) -> bool:
    return side.own.status == "in_review" and not is_untouched(side.entry)


def _is_edited(side: Side, run: OwnSteps) -> bool:
    """Return True if a row lacks an own output only because a reviewer has stepped in."""
    return _may_be_edited(side) and not run.needs_human


async def _read_side_at(step: str, side: Side, run: OwnSteps) -> Side | None:
    """Return a side with its output of a step, or None if that is unknown."""
    if (index := run.state.plan.index_of(step)) is None:
        return None
    is_known = side.own.status != "unknown" and not _is_edited(side, run)
    final = side.own if is_known else None
    if (data := await run.output(index)) is not None:
        own = OwnOutput("shipped", data)
    elif final is not None and not final.has_passed:
        own = final
    else:
        return None
    spec = run.state.plan.step(index)
    return Side(
        entry=side.entry,
        own=own,
        step=step,
        spec=spec,
        entered=await run.read_entered_value(index),
        final=final,
        result=final or run.result,
    )


def _have_same_type(old: Side, new: Side) -> bool:
    """Return False if the declared types of an earlier step differ in more than their classes."""
    shapes = [Shape.decode(side.spec.shape) for side in (old, new) if side.spec]
    return len({(shape.kind, frozenset(shape.parts)) for shape in shapes if shape.type}) < 2


def _without_unshipped_output(side: Side) -> Side:
    """Return a side without its earlier step's output if a later step has not shipped."""
    if side.final is None or side.final.has_passed:
        return side
    return side._replace(own=side.final)


def _is_present(entry: Entry) -> bool:
    return entry.id is not None and not (entry.is_gone or entry.is_invalid)


def _is_stopped(entry: Entry) -> bool:
    return entry.status == "cancelled" or bool(stop_in(entry.reason))


def _sort_into_chunks(positions: Iterable[int]) -> Iterator[list[int]]:
    ordered = sorted(positions)
    return (ordered[start : start + CHUNK_ROWS] for start in range(0, len(ordered), CHUNK_ROWS))


def _problem(old: _Digests | None, new: _Digests | None) -> str:
    """Compare the columns that both tasks have, because a version may read further columns."""
    if old is None or new is None:
        return _EXPIRED
    if not old.cells and not new.cells:
        return "" if old.goal == new.goal else CHANGED
    names = old.cells.keys() & new.cells.keys()
    is_same = all(old.cells[name] == new.cells[name] for name in names)
    return "" if names and is_same else CHANGED
