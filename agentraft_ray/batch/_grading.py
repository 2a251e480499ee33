"""Grades the first reply and the result of a row against its known answer.

The grades are stored with the row, so that a report needs neither the pipeline nor the logs.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

from msgspec.structs import replace

from agentraft_ray._protocol.impact import NO_REPLY
from agentraft_ray._protocol.records import TaskRecord
from agentraft_ray._protocol.totals import MAX_OUTPUT_BYTES
from agentraft_ray._util.identity import digest
from agentraft_ray._values.codec import decode_output
from agentraft_ray._worker.compiled_pipeline import StepFunction
from agentraft_ray.batch._answers import Compare, matches_answer
from agentraft_ray.batch._outcomes import read_output
from agentraft_ray.checkpoint._batches.table import BatchTable, Entry, Grade, Head
from agentraft_ray.checkpoint._log.outputs import PastType
from agentraft_ray.checkpoint._log.run_log import payloads_of
from agentraft_ray.client import Client
from agentraft_ray.errors import (
    LogCorrupted,
    NonRetryableError,
    OutputNotEncodable,
    RunExpired,
    RunNotFound,
)
from agentraft_ray.pipeline import Task

__all__ = ["Grader"]

_UNREADABLE = (RunNotFound, RunExpired, LogCorrupted)
_GRADES: dict[bool | None, Grade] = {True: "right", False: "wrong", None: "unmeasured"}


@dataclass(frozen=True)
class Grader:
    """A grader of rows whose last step is `step`. Grades from `compare` are not stored."""

    client: Client
    table: BatchTable
    step: StepFunction
    compare: Compare | None = None

    async def graded(self, entry: Entry, stored: TaskRecord | None = None) -> Entry:
        """Return a row with its grades, or without any if they cannot be determined here."""
        if not entry.is_gradable or (entry.grades is not None and self.compare is None):
            return entry
        try:
            task = await self._task(entry, stored)
            output = entry.output
            if output is None and entry.status == "succeeded":
                state = await self.client.logs.fold(self.table.run_id(entry))
                output = await read_output(self.client, state)
            before = after = await self._grade(output, entry, task)
            first = None
            if output is None or digest(output) != entry.first_reply.digest:
                first = entry.first_output or await self._first_output(entry)
                is_known = first is not None or entry.first_reply == NO_REPLY
                before = await self._grade(first, entry, task) if is_known else "unmeasured"
        except (*_UNREADABLE, NonRetryableError, OutputNotEncodable):
            return replace(entry, grades=None)
        kept = first if len(first or b"") <= MAX_OUTPUT_BYTES else None
        new = replace(entry, grades=(before, after), first_output=kept)

        def store(_: Head, now: Entry) -> Entry | None:
            return new if now == entry else None

        if self.compare is None:
            await self.table.update(entry.position, store)
        return new

    async def _grade(self, data: bytes | None, entry: Entry, task: Task) -> Grade:
        assert entry.answer is not None
        if data is None:
            return "no_result"
        output = PastType(self.step.output_type).decode(data)
        answer = decode_output(entry.answer)
        return _GRADES[await matches_answer(output, answer, self.step, task, self.compare)]

    async def _task(self, entry: Entry, stored: TaskRecord | None) -> Task:
        if self.step.key is None or self.compare is not None:  # Only a key reads the task.
            return Task("")
        stored = stored or (await self.client.logs.first_record(self.table.run_id(entry))).task
        return Task(stored.goal, decode_output(stored.inputs), stored.id)

    async def _first_output(self, entry: Entry) -> bytes | None:
        logs = self.client.logs
        run_id = self.table.run_id(entry)
        reply = entry.first_reply
        with contextlib.suppress(*_UNREADABLE):
            if reply.digest and (record := await logs.record(run_id, reply.position)) is not None:
                inline = next((payload.data for payload in payloads_of(record)), None)
                return inline or await logs.blob(run_id, reply.digest)
        return None
