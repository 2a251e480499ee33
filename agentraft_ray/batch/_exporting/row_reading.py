"""Builds the public rows of a batch from its entries, a chunk at a time."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self

from agentraft_ray._batch_table.entry import Entry, Result
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.folder_bases import RunBlobs
from agentraft_ray._core.log.outputs import PastType
from agentraft_ray._core.protocol.data.values import Answers, TaskRecord
from agentraft_ray._folders.bases import current_keeper
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.instances import TypeMismatch
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.batch._context import BatchContext
from agentraft_ray.batch._exporting.included import read_row_tasks, result_run
from agentraft_ray.batch._results import BatchRow
from agentraft_ray.batch._rows.outcomes import read_output
from agentraft_ray.batch._rows.right_answers import get_right_value
from agentraft_ray.client import Client
from agentraft_ray.errors import RunExpired, RunNotFound


class RowChunk(NamedTuple):
    """Some entries with their encoded outputs, which are decoded only as far as they are needed."""

    client: Client
    table: BatchTable
    output_type: OutputType | None
    entries: Sequence[Entry]
    outputs: Sequence[bytes | None]

    @classmethod
    async def read(cls, context: BatchContext, table: BatchTable, entries: Sequence[Entry]) -> Self:
        """Read the outputs of some entries. Raises RunExpired if a large output has expired."""
        results = [entry.result for entry in entries]
        reads = [
            _read_large_output(context.client, table, entry, result)
            for entry, result in zip(entries, results, strict=True)
            if result and not result.output
        ]
        large = iter(await asyncio.gather(*reads))
        outputs = [(result.output or next(large)) if result else None for result in results]
        output_type = context.compiled.output_types[-1] if context.compiled else None
        return cls(context.client, table, output_type, entries, outputs)

    def describe(self, tasks: Mapping[int, TaskRecord]) -> list[BatchRow]:
        """Return the public rows, given the tasks to show by position."""
        rows = []
        for entry, data in zip(self.entries, self.outputs, strict=True):
            blobs = RunBlobs(
                self.client.store, self.client.logs.cipher, result_run(self.table, entry)
            )
            with assigned(current_keeper, blobs.keeper()):
                output = data and PastType(self.output_type).decode(data)
                rows.append(build_row(self.table, entry, output, tasks.get(entry.position)))
        return rows

    def decode_data(self) -> list[Any] | None:
        """Return the outputs without building their classes, or None if a class has changed."""
        decode = self.output_type.data_codec.decode if self.output_type else decode_output
        try:
            return [data and decode(data) for data in self.outputs]
        except TypeMismatch:
            return None


async def read_rows(
    context: BatchContext, table: BatchTable, entries: Sequence[Entry], *, with_inputs: bool = False
) -> list[BatchRow]:
    """Return the rows of some entries. Raises RunExpired if a large output has expired."""
    tasks = await read_row_tasks(context.client.logs, table, entries) if with_inputs else {}
    return (await RowChunk.read(context, table, entries)).describe(tasks)


def build_row(table: BatchTable, entry: Entry, output: Any, task: TaskRecord | None) -> BatchRow:
    """Return the public form of an entry, with its decoded output and the task of its run."""
    run_id = table.run_id(entry) if entry.has_run else None
    result = entry.result
    right_value = get_right_value(entry)
    answers = (result and result.answers) or Answers()
    return BatchRow(
        id=entry.id,
        position=entry.position,
        status=entry.status,
        cause=entry.cause,
        reason=entry.reason,
        attempts=entry.attempts,
        cost=entry.cost.cost().view(),
        effects=tuple(effect.action(table.run_id(entry)) for effect in entry.effects),
        output=output,
        run_id=run_id,
        input_changed=entry.input_changed,
        outdated=entry.is_outdated,
        accepted=(result.accepted or None) if result else None,
        edited_by=(result.edited_by or None) if result else None,
        pipeline_version=((result or entry).version or None) if run_id else None,
        code_digest=entry.code or None,
        score=entry.score,
        finding=entry.finding or None,
        model="; ".join(answers.models) or None,
        probability=answers.probability,
        inputs=None if task is None else decode_output(task.inputs),
        answer=decode_output(right_value) if right_value else None,
    )


async def _read_large_output(
    client: Client, table: BatchTable, entry: Entry, result: Result
) -> bytes:
    run_id = table.run_id(entry, result.generation)
    try:
        return await read_output(client, await client.logs.fold(run_id))
    except (RunNotFound, RunExpired) as error:
        message = (
            f"The output of row {entry.id!r} of batch {table.name!r} was too large to keep in "
            "the batch, and its run has expired. Export a batch within the retention of its "
            "runs, or configure an archive."
        )
        raise RunExpired(message, run_id=run_id, outcome="succeeded") from error
