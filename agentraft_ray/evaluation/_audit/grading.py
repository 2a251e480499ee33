"""Compares all outputs of a row with its one label or known answer."""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any

from agentraft_ray._batch_table.entry import Entry, Grade
from agentraft_ray._batch_table.right_answers import RightAnswer
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, StepFunction
from agentraft_ray._core.compiler.versions import short_digest
from agentraft_ray._core.log.outputs import PastType
from agentraft_ray._core.log.tasks import restore_task
from agentraft_ray._values.cells import UNDECIDED, Notation
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.comparison import canonical_bytes
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.disputes import path_text
from agentraft_ray._values.shapes import Shape
from agentraft_ray.batch._quality.answers import (
    UNKNOWN_STEP,
    Compare,
    differing_fields,
    interpret_answer,
)
from agentraft_ray.batch._quality.grading import Grader
from agentraft_ray.client import Client
from agentraft_ray.evaluation._audit.sample import AuditRow, Grades, Sample
from agentraft_ray.pipeline import Task

_MAX_CLASS_CHARS = 80


@dataclass(frozen=True)
class RowGrader:
    """A grader of rows. Without the pipeline, it grades only where no key is needed."""

    client: Client
    table: BatchTable
    compiled: CompiledPipeline | None = None
    compare: Compare | None = None

    async def grade(self, row: AuditRow, entry: Entry, sample: Sample) -> None:
        """Update the grades of a row, unless they are current."""
        found = entry.right_answer(row.answered_step, row.content)
        row.answer = found if found or entry.content == row.content else row.answer
        answer = row.known_answer
        source = row.judgment or row.value or (answer, sample.has_compare)
        basis = short_digest((source, row.is_marked_right, sorted(row.outputs)))
        step = self._step(row.step, sample)
        is_labelled = row.judgment or row.value
        has_key = step is not UNKNOWN_STEP and (is_labelled or not sample.has_compare)
        is_improvable = self.compare or (has_key and not (row.grades and row.grades.is_final))
        if not row.shown or (row.grades and basis == row.graded and not is_improvable):
            return
        row.graded = basis
        if row.judgment in ("wrong", "unsure"):
            row.grades = Grades({output: [""] for output in row.outputs})
        elif label := row.outputs[row.shown] if row.judgment else row.value:
            row.grades = (await self._comparison(row, step, label)).with_label(row)
        elif answer and (has_key or self.compare):
            row.grades = (await self._comparison(row, step, answer, self.compare)).with_answer()
        elif answer and not sample.has_compare and (grade := self._batch_grade(row, entry)):
            comparison = await self._comparison(row, step, answer)
            row.grades = comparison.grades({row.shown} if grade == "right" else set())
        else:
            row.grades = None

    def _batch_grade(self, row: AuditRow, entry: Entry) -> str:
        """Return "right" or "wrong" if the batch has compared this output and answer by the key."""
        is_same = (
            (row.run_id, row.answer) == (self.table.run_id(entry), entry.right_answer())
            and row.is_result
            and entry.output in (None, row.outputs[row.shown])  # The table omits large outputs.
        )
        grade = entry.grades.result if entry.grades and is_same else ""
        return grade if grade in ("right", "wrong") else ""

    def _step(self, name: str, sample: Sample) -> StepFunction:
        if self.compiled is None or (at := self.compiled.plan.index_of(name)) is None:
            return UNKNOWN_STEP
        at %= self.compiled.plan.width
        present = self.compiled.bound_digests(self.compiled.pipeline.block[at])
        # An edited key must not grade the outputs that certify the earlier key.
        is_edited = any(
            sample.digests.get(part) not in (None, present[part]) for part in ("key", "code")
        )
        return UNKNOWN_STEP if is_edited else self.compiled.functions[at]

    async def _comparison(
        self, row: AuditRow, step: StepFunction, correct: bytes, compare: Compare | None = None
    ) -> _Comparison:
        logs = self.client.logs
        # Only a key reads the task.
        task = Task("")
        if step.key:
            task = restore_task((await logs.first_record(row.run_id)).task, step.key)
        grader = Grader(self.client, self.table, step, Shape.decode(row.shape), compare)
        answer = RightAnswer(correct, is_exact=bool(row.judgment or row.value))
        found = {at: await grader.grade(data, [], answer, task) for at, data in row.outputs.items()}
        decode = PastType(step.output_type).decode
        outputs = {digest: decode(data) for digest, data in row.outputs.items()}
        value = outputs[row.shown] if row.judgment else decode_output(correct)
        return _Comparison(
            step,
            grader.shape,
            task,
            outputs,
            found,
            row.shown,
            value,
            answer.is_exact,
            UNDECIDED if answer.is_exact else await grader.read_notation(),
        )


@dataclass(frozen=True)
class _Comparison:
    """The outputs of a row and their grades by digest, and the row's correct value."""

    step: StepFunction
    shape: Shape
    task: Task
    outputs: dict[bytes, Any]
    found: dict[bytes, Grade]
    shown: bytes
    correct: Any
    is_label: bool
    notation: Notation

    def with_label(self, row: AuditRow) -> Grades | None:
        """Return the grades, or None if the shown output is free text that nobody has judged."""
        forms = {*map(canonical_bytes, self._forms())}
        equal = {at for at, output in self.outputs.items() if canonical_bytes(output) in forms}
        agreeing = {at for at, grade in self.found.items() if grade == "right"}
        # A key cannot judge a row in which the labeller has changed something that it ignores.
        is_judged = row.labeller is not None or row.is_marked_right is not None
        is_changed = is_judged and self.shown in agreeing - equal
        right = equal if is_changed or self.step is UNKNOWN_STEP else equal | agreeing
        if row.is_marked_right is False:
            right -= {self.shown}
        elif self.shown not in right and not is_judged and self.found[self.shown] == "differs":
            return None
        return self.grades(right)

    def with_answer(self) -> Grades | None:
        right = {at for at, grade in self.found.items() if grade == "right"}
        return None if self.found[self.shown] == "unmeasured" else self.grades(right)

    def _forms(self) -> list[Any]:
        typed, plain = interpret_answer(
            self.correct,
            self.outputs[self.shown],
            self.step,
            is_exact=self.is_label,
            notation=self.notation,
        )
        return typed + plain

    def grades(self, right: set[bytes]) -> Grades:
        expected = self._forms()[0]
        key = self.step.key
        wrong = {
            at: sorted({"", *differing_fields(output, expected, key, self.task, self.shape)})
            for at, output in self.outputs.items()
            if at not in right
        }
        is_final = len(self.outputs) == 1 or self.step is not UNKNOWN_STEP
        return Grades(wrong, dict(_classes(expected, ())), has_value=True, is_final=is_final)


def _classes(value: Any, path: tuple[Any, ...]) -> Iterator[tuple[str, str]]:
    """Yield the path and text of each short value outside lists."""
    value = value.value if isinstance(value, Enum) else value
    if isinstance(value, str | int) and 0 < len(str(value)) <= _MAX_CLASS_CHARS:
        yield path_text(path), str(value)
    for name, part in (fields_of(value) or {}).items():
        yield from _classes(part, (*path, name))
