"""Keeps a value that fails its step's type from being a row's right answer.

An audit that has the pipeline checks a value before it stores the label. Otherwise the row is
listed in `Head.unchecked`, and the next run of the batch withdraws an invalid value.
"""

import contextlib
from functools import partial

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.right_answers import LAST_STEP
from agentraft_ray._batch_table.table import BatchTable, Transaction
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.log.edits import edit_json, typed_edit
from agentraft_ray._core.protocol.data.command_types import Edit
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._quality.grading import Grader
from agentraft_ray.batch._quality.own_outputs import OwnSteps
from agentraft_ray.batch._rows.right_answers import without_value
from agentraft_ray.client import Client
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.errors import RunExpired, RunNotFound


def find_value_problem(value: bytes, shown: bytes, step: str, compiled: CompiledPipeline) -> str:
    """Return why an encoded value cannot replace the `shown` output of a step, or ""."""
    plan = compiled.plan
    index = plan.index_of(step) if step else plan.size - 1
    # A value of another kind, such as the number in a text, is compared by the step's key.
    if index is None or type(decode_output(value)) is not type(decode_output(shown)):
        return ""
    declared = compiled.output_types[index % plan.width]

    def find_problem(data: bytes) -> str:
        edit = Edit("", "", text=edit_json(decode_output(data)), shown=shown)
        return typed_edit(edit, declared, compiled.limits.max_payload_bytes).problem

    # If the shown output fails too, the step may have had another type when the row ran.
    problem = find_problem(value)
    return problem if problem and not find_problem(shown) else ""


async def list_unchecked(table: BatchTable, position: int) -> None:
    """Have the next run of a batch check the values that were entered for a row."""

    async def add(transaction: Transaction) -> None:
        transaction.head.unchecked |= {position}

    await table.transact(add)


async def withdraw_invalid_values(
    client: Client, table: BatchTable, position: int, compiled: CompiledPipeline
) -> None:
    """Remove the right answers that humans have entered for a row and that fail their type."""
    [entry] = await table.entries([position])
    for step, supplied in entry.supplied.items():
        value = supplied.human.value if supplied.human else None
        shown = await _read_shown(client, table, entry, step) if value else None
        if value and shown and find_value_problem(value, shown, step, compiled):
            changed = await table.update(position, partial(without_values, [value], step))
            await (await Grader.of(client, table, compiled)).grade_row(changed)


def without_values(invalid: list[bytes], step: str, _: Head, entry: Entry) -> Entry:
    """Return a row whose right answer is none of the values. Its outputs keep their labels."""
    answer = entry.right_answer(step)
    return without_value(entry, step) if answer is not None and answer.value in invalid else entry


async def _read_shown(client: Client, table: BatchTable, entry: Entry, step: str) -> bytes | None:
    """Return the output of a row's step, which may still wait for a review."""
    with contextlib.suppress(RunExpired, RunNotFound):
        run = await OwnSteps.read(client, table.run_id(entry))
        state = run.state
        index = state.plan.index_of(step) if step else state.plan.size - 1
        if index is not None and index in state.proposed:
            waiting = state.waiting_outputs(index)[0]
            return await payload_data(client.logs, state.run_id, waiting, state.index)
        if index is not None and (output := await run.output(index)):
            return output
    return (entry.own.data if entry.own else entry.output) if step == LAST_STEP else None
