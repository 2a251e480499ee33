"""Compares all outputs of a row with its one label or known answer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any

from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.comparison import canonical_bytes
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.disputes import path_text
from agentraft_ray._values.shapes import Shape
from agentraft_ray._worker.compiled_pipeline import CompiledPipeline, StepFunction
from agentraft_ray._worker.versions import short_digest
from agentraft_ray.batch._answers import (
    UNKNOWN_STEP,
    Compare,
    differing_fields,
    differs_in_text,
    matches_answer,
    readings_of,
)
from agentraft_ray.checkpoint._batches.table import BatchTable, Entry
from agentraft_ray.checkpoint._log.outputs import PastType, task_copy
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.evaluation._audit.sample import AuditRow, Grades, Sample
from agentraft_ray.pipeline import Task

__all__ = ["RowGrader"]

_MAX_CLASS_CHARS = 80


@dataclass(frozen=True)
class RowGrader:
    """A grader of rows. Without the pipeline, it grades only where no key is needed."""

    logs: RunLogs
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
            row.grades = await (await self._comparison(row, step, label)).with_label(row)
        elif answer and (has_key or self.compare):
            row.grades = await (await self._comparison(row, step, answer)).with_answer(self.compare)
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

    async def _comparison(self, row: AuditRow, step: StepFunction, correct: bytes) -> _Comparison:
        # Only a key reads the task.
        task = task_copy((await self.logs.first_record(row.run_id)).task) if step.key else Task("")
        decode = PastType(step.output_type).decode
        outputs = {digest: decode(data) for digest, data in row.outputs.items()}
        value = outputs[row.shown] if row.judgment else decode_output(correct)
        return _Comparison(step, task, outputs, row.shown, value, bool(row.judgment or row.value))


@dataclass(frozen=True)
class _Comparison:
    """The outputs of a row by digest, and its correct value."""

    step: StepFunction
    task: Task
    outputs: dict[bytes, Any]
    shown: bytes
    correct: Any
    is_label: bool

    async def with_label(self, row: AuditRow) -> Grades | None:
        """Return the grades, or None if the shown output is free text that nobody has judged."""
        forms = {*map(canonical_bytes, self._forms())}
        equal = {at for at, output in self.outputs.items() if canonical_bytes(output) in forms}
        agreeing = {at for at, matches in (await self._matches(None)).items() if matches}
        # A key cannot judge a row in which the labeller has changed something that it ignores.
        is_judged = row.labeller is not None or row.is_marked_right is not None
        is_changed = is_judged and self.shown in agreeing - equal
        right = equal if is_changed or self.step is UNKNOWN_STEP else equal | agreeing
        if row.is_marked_right is False:
            right -= {self.shown}
        elif self.shown not in right and not is_judged and self._is_other_text(row):
            return None
        return self.grades(right)

    def _is_other_text(self, row: AuditRow) -> bool:
        shape = Shape.decode(row.shape)
        output = self.outputs[self.shown]
        return self.step.key is None and differs_in_text(output, self.correct, shape)

    async def with_answer(self, compare: Compare | None) -> Grades | None:
        matches = await self._matches(compare)
        right = {at for at in matches if matches[at]}
        return None if matches[self.shown] is None else self.grades(right)

    async def _matches(self, compare: Compare | None) -> dict[bytes, bool | None]:
        return {
            at: await matches_answer(
                output, self.correct, self.step, self.task, compare, is_exact=self.is_label
            )
            for at, output in self.outputs.items()
        }

    def _forms(self) -> list[Any]:
        typed, plain = readings_of(
            self.correct, self.outputs[self.shown], self.step, is_exact=self.is_label
        )
        return typed + plain

    def grades(self, right: set[bytes]) -> Grades:
        expected = self._forms()[0]
        wrong = {
            at: sorted({"", *differing_fields(output, expected, self.step.key, self.task)})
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
