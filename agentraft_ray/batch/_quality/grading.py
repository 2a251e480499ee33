"""Grades the first reply, the own output and the result of a row against its right answer.

The grades are stored with the row, so that a report needs neither the pipeline nor the logs.

An output that contradicts a human's value waits for review, but is graded as if it had shipped.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry, Grade, RowGrades
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.right_answers import PROTECTS_VALUE, OwnOutput, RightAnswer
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, StepFunction
from agentraft_ray._core.log.outputs import PastType
from agentraft_ray._core.log.run_log import payloads_of
from agentraft_ray._core.log.tasks import restore_task
from agentraft_ray._core.protocol.data.plan import StepSpec
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.state.impact import NO_REPLY
from agentraft_ray._core.protocol.state.totals import MAX_OUTPUT_BYTES
from agentraft_ray._util.identity import digest
from agentraft_ray._values.cells import Notation, column_notation
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.shapes import Shape
from agentraft_ray.batch._quality.answers import (
    UNKNOWN_STEP,
    AmbiguousAnswer,
    Compare,
    InvalidAnswer,
    differs_in_text,
    matches_answer,
)
from agentraft_ray.batch._quality.own_outputs import is_untouched, read_own_output
from agentraft_ray.batch._rows.outcomes import read_output
from agentraft_ray.batch._rows.right_answers import digest_output, list_effects
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.client import Client
from agentraft_ray.errors import (
    LogCorrupted,
    NonRetryableError,
    OutputNotEncodable,
    RunExpired,
    RunNotFound,
)
from agentraft_ray.pipeline import Task

_MAX_COLUMN_CELLS = 100_000
_UNREADABLE = (RunNotFound, RunExpired, LogCorrupted)
UNGRADABLE = (*_UNREADABLE, NonRetryableError, OutputNotEncodable)
"""The errors with which a comparison cannot be made in this process."""


class _AnswerColumn:
    """The notation of a batch's known answers, which is read once if an answer is ambiguous."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._notation: Notation | None = None

    async def read_notation(self, table: BatchTable) -> Notation:
        async with self._lock:
            if self._notation is None:
                cells = list[object]()
                async for entries in table.scan(skips_missing=True):
                    answers = filter(None, (entry.right_answer() for entry in entries))
                    cells += [
                        decode_output(answer.value)
                        for answer in answers
                        if answer.value and not answer.is_exact
                    ]
                    if len(cells) >= _MAX_COLUMN_CELLS:
                        break
                self._notation = column_notation(cells)
            return self._notation


@dataclass(frozen=True)
class Grader:
    """A grader of the rows of a batch. Only grades by the pipeline itself are stored.

    Attributes:
        step: The last step, or `UNKNOWN_STEP` in a process without the pipeline.
        shape: The shape of the step's output.
        lacks_key: Whether the step has a `Vote.key` that this process does not know.
    """

    client: Client
    table: BatchTable
    step: StepFunction
    shape: Shape
    compare: Compare | None = None
    lacks_key: bool = False
    _column: _AnswerColumn = field(default_factory=_AnswerColumn, compare=False)

    @classmethod
    def of_pipeline(
        cls,
        client: Client,
        table: BatchTable,
        compiled: CompiledPipeline,
        compare: Compare | None = None,
    ) -> Grader:
        """Return the grader that compares by a pipeline's output type and key, or by `compare`."""
        step = compiled.functions[-1]
        return cls(client, table, step, step.output_type.shape, compare)

    @classmethod
    async def of(
        cls,
        client: Client,
        table: BatchTable,
        compiled: CompiledPipeline | None,
        compare: Compare | None = None,
    ) -> Grader:
        """Return `of_pipeline`, or without a pipeline a grader that compares plain values."""
        if compiled is not None:
            return cls.of_pipeline(client, table, compiled, compare)
        head = await table.head()
        version = await PipelineVersion.read(table, head.version)
        shape = Shape.decode(version.plan.spec.block[-1].shape if version else b"")
        return cls(
            client=client,
            table=table,
            step=UNKNOWN_STEP,
            shape=shape,
            compare=compare,
            lacks_key=head.has_key,
        )

    def for_step(self, spec: StepSpec, compiled: CompiledPipeline | None) -> Grader:
        """Return the grader of an earlier step."""
        names = [step.name for step in compiled.pipeline.block] if compiled else []
        shape = Shape.decode(spec.shape)
        if compiled is None or spec.name not in names:  # Only a vote can have a key.
            return Grader(self.client, self.table, UNKNOWN_STEP, shape, lacks_key=spec.votes)
        return Grader(self.client, self.table, compiled.functions[names.index(spec.name)], shape)

    async def grade_row(self, entry: Entry, stored: TaskRecord | None = None) -> Entry:
        """Return a row with its grades, or without any if they cannot be determined here."""
        answer = entry.right_answer()
        if answer is None or not entry.has_ended:
            return entry
        if entry.grades is not None and self.compare is None:
            return entry
        has_pipeline = self.step is not UNKNOWN_STEP
        if not has_pipeline and answer.value is not None and not answer.is_exact:
            return entry  # The pipeline's parsers may read the cell differently.
        try:
            new = await self._with_grades(entry, answer, await self.read_task(entry, stored))
        except UNGRADABLE:
            return replace(entry, grades=None)
        except InvalidAnswer as error:
            raise InvalidAnswer(f"Row {entry.id!r} of batch {self.table.name!r}: {error}") from None

        def store(_: Head, now: Entry) -> Entry | None:
            if now != entry:
                return None
            return new if has_pipeline else replace(entry, own=new.own)

        if self.compare is None and (has_pipeline or new.own != entry.own):
            await self.table.update(entry.position, store)
        return new

    async def grade_rows(self, entries: Sequence[Entry]) -> list[Entry]:
        """Call `grade_row` for a chunk of rows, whose new grades share their writes."""
        await self.table.sealer.keep_up()
        pending = [entry for entry in entries if entry.right_answer() is not None]
        graded = {
            entry.position: entry for entry in await asyncio.gather(*map(self.grade_row, pending))
        }
        return [graded.get(entry.position, entry) for entry in entries]

    async def is_wrong(self, entry: Entry) -> bool:
        """Return True if a row's own output or result is known to be wrong."""
        await self.table.sealer.keep_up()
        grades = (await self.grade_row(entry)).grades
        return grades is not None and "wrong" in (grades.own, grades.result)

    async def _with_grades(self, entry: Entry, answer: RightAnswer, task: Task) -> Entry:
        effects = list_effects(entry)
        own = await read_own_output(self.client, self.table, entry)
        output = own.data if own.status == PROTECTS_VALUE else entry.output
        if output is None and entry.status == "succeeded":
            state = await self.client.logs.fold(self.table.run_id(entry))
            output = await read_output(self.client, state)
        result = await self.grade(output, effects, answer, task)
        if own.status == "unknown":
            own_grade: Grade = "unmeasured"
        elif own.data == output:
            own_grade = result
        else:
            own_grade = await self.grade(own.data, effects, answer, task)
        first = None
        first_grade = result
        if output is None or digest(output) != entry.first_reply.digest:
            first = entry.first_output or await self._read_first_output(entry)
            first_grade = "unmeasured"
            if first is not None or entry.first_reply == NO_REPLY:
                first_grade = await self.grade(first, effects, answer, task)
        return replace(
            entry,
            grades=RowGrades(first_grade, result, own_grade),
            first_output=first if _is_small(first) else None,
            own=_own_output_to_store(entry, own),
        )

    async def grade(
        self, data: bytes | None, effects: list[str], answer: RightAnswer, task: Task
    ) -> Grade:
        """Return the grade of an encoded output with its effects. May raise `UNGRADABLE`."""
        if data is None:
            return "no_result"
        if (
            answer.marks
            and (is_right := answer.marks.get(digest_output(data, effects))) is not None
        ):
            return "right" if is_right else "wrong"
        if answer.value is None:
            return "unmeasured"
        output = PastType(self.step.output_type).decode(data)
        value = decode_output(answer.value)
        match = partial(matches_answer, output, value, self.step, task, self.compare)
        try:
            matches = await match(is_exact=answer.is_exact, shape=self.shape)
        except AmbiguousAnswer:
            matches = await match(shape=self.shape, notation=await self.read_notation())
        if matches:
            return "right"
        if matches is None or self.lacks_key:
            return "unmeasured"
        is_by_value = self.compare is None and self.step.key is None
        if answer.is_exact and is_by_value and differs_in_text(output, value, self.shape):
            return "differs"
        return "wrong"

    async def read_notation(self) -> Notation:
        """Return the notation that the batch's unambiguous known answers agree on."""
        return await self._column.read_notation(self.table)

    async def read_task(self, entry: Entry, stored: TaskRecord | None = None) -> Task:
        """Return the task that `grade` needs for a row. May raise `UNGRADABLE`."""
        if self.step.key is None or self.compare is not None:  # Only a key reads the task.
            return Task("")
        stored = stored or (await self.client.logs.first_record(self.table.run_id(entry))).task
        return restore_task(stored, self.step.key)

    async def _read_first_output(self, entry: Entry) -> bytes | None:
        logs = self.client.logs
        run_id = self.table.run_id(entry)
        reply = entry.first_reply
        with contextlib.suppress(*_UNREADABLE):
            if reply.digest and (record := await logs.record(run_id, reply.position)) is not None:
                inline = next((payload.data for payload in payloads_of(record)), None)
                return inline or await logs.blob(run_id, reply.digest)
        return None


def _is_small(data: bytes | None) -> bool:
    return len(data or b"") <= MAX_OUTPUT_BYTES


def _own_output_to_store(entry: Entry, own: OwnOutput) -> OwnOutput | None:
    """Return the `Entry.own` of a row, which saves reading its log again."""
    return own if _is_small(own.data) and not is_untouched(entry) else None
