"""The decisions on rows that do not wait: corrections, entered outputs and the labels of audits."""

import contextlib
import uuid
from collections.abc import AsyncIterator
from functools import partial

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.right_answers import LAST_STEP, OwnOutput
from agentraft_ray._batch_table.table import BatchTable, Transaction
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.log.edits import edit_json
from agentraft_ray._core.protocol.data.command_types import Edit
from agentraft_ray._core.protocol.data.messages import Amend
from agentraft_ray._core.protocol.data.values import HumanDecision
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import OpenWait, correctable
from agentraft_ray._util.identity import is_batch_run
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.comparison import equality_digest
from agentraft_ray.batch._quality.grading import Grader
from agentraft_ray.batch._quality.label_values import (
    list_unchecked,
    withdraw_invalid_values,
    without_values,
)
from agentraft_ray.batch._quality.own_outputs import is_untouched
from agentraft_ray.batch._rows.outcomes import (
    CORRECTION_PENDING,
    is_unchecked_correction,
    objection_cause,
    read_output,
    refresh,
)
from agentraft_ray.client import Client, Decision
from agentraft_ray.client._corrections import correction
from agentraft_ray.client._decisions import RunDecisions, deliver, send_decision
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.client._subscriptions import FoldCache
from agentraft_ray.errors import InvalidConfig, RunExpired, RunNotFound, WaitEnded


async def correct(client: Client, decision: Decision, compiled: CompiledPipeline | None) -> None:
    """Send a value for `RunDecisions.to_correct`, and update the run's row if it has one."""
    async with _updating_row(client, decision.run_id):
        await send_decision(client.logs, FoldCache(client.logs, 0), decision, compiled=compiled)


async def send_label(
    client: Client,
    table: BatchTable,
    entry: Entry,
    label: HumanDecision,
    value: bytes | None,
    compiled: CompiledPipeline | None,
) -> None:
    """Record an auditor's label in the current run of a row, and update the row.

    Args:
        client: The client of the batch's store.
        table: The batch.
        entry: The row.
        label: The rejection or confirmation of the audited output, or with the kind "discarded"
            the withdrawal of a label.
        value: The encoded correct output of the last step, if the auditor has entered one.
        compiled: The pipeline. Without it, a value replaces the result in `apply_unchecked`.

    Raises:
        InvalidConfig: The value does not fit the step's type.
        AgentRaftError: The row is being run again.
    """
    if (await table.head()).collected is not None:  # The result has shipped, so it stays.
        return
    async with _updating_row(client, table.run_id(entry)):
        try:
            run = await RunDecisions.read(client.logs, table.run_id(entry))
        except RunExpired, RunNotFound:
            await table.update(entry.position, partial(_label_without_log, label))
            return
        made = await _build_label_decisions(client, run.state, label, value, compiled)
        if _changes_nothing(run, made):
            return
        await _amend(client, run, made)
    if is_unchecked_correction(made[-1]):
        await list_unchecked(table, entry.position)


def _changes_nothing(run: RunDecisions, made: list[HumanDecision]) -> bool:
    """Return True for a first label that protects nothing, or only until a reviewer's decision."""
    label = made[-1]
    if any(known.id == label.id for known in run.state.decisions.all()):
        return False
    return label.kind == "discarded" or (label.confirms(label.output.digest) and run.is_reviewed)


async def _build_label_decisions(
    client: Client,
    state: RunState,
    label: HumanDecision,
    value: bytes | None,
    compiled: CompiledPipeline | None,
) -> list[HumanDecision]:
    step = state.plan.index_of(label.name)
    label = replace(label, step=state.plan.size - 1 if step is None else step)
    entered = value and replace(
        label, kind="accept", output=state.create_payload(value), edited_by=label.by
    )
    result = correctable(state)
    if label.kind == "accept" and not _may_confirm(state, label):
        label = replace(label, kind="discarded")
    if not (result and result.subject and state.subject(result.step) == (label.name, label.inputs)):
        # The auditor has seen no finding, so the inbox only offers the value to the next reviewer.
        return [replace(entered, needs_approval=True) if entered else label]
    chosen = state.decisions.choice(result.step, result.subject)
    is_revision = chosen is not None and chosen.id == label.id
    if not entered:
        is_corrected = is_revision and result.subject != label.output.digest
        return [replace(label, kind="accept", is_settled=True), label] if is_corrected else [label]
    if is_revision or result.subject == label.output.digest:
        return [
            await _build_correction(client, state, result, entered, compiled)
            if compiled
            else entered
        ]
    # The auditor has not seen the present result, which may be another human's.
    present = decode_output(await read_output(client, state))
    is_equal = equality_digest(decode_output(value or b"")) == equality_digest(present)
    return [label if is_equal else replace(entered, needs_approval=True)]


def _may_confirm(state: RunState, label: HumanDecision) -> bool:
    """Return False if a confirmation would repeat a review, or contradict a later output."""
    step = label.step
    others = [decision for decision in state.decisions.of(step) if decision.id != label.id]
    if others and others[-1].accepts(label.output.digest) and not others[-1].is_bulk:
        return False
    if not state.has_commit(step):
        return True
    chosen = state.decisions.choice(step, state.output_digest(step))
    return state.output_digest(step) == label.output.digest or bool(
        chosen and chosen.id == label.id
    )


async def _build_correction(
    client: Client,
    state: RunState,
    result: OpenWait,
    entered: HumanDecision,
    compiled: CompiledPipeline,
) -> HumanDecision:
    """Return the correction that an auditor's value makes, or raise InvalidConfig."""
    data = await payload_data(client.logs, state.run_id, entered.output, result.position)
    value = edit_json(decode_output(data))
    old = await read_output(client, state)
    edit = Edit(entered.id, entered.by, text=value, shown=old)
    return replace(correction(state, result, edit, compiled), about="label")


async def _amend(client: Client, run: RunDecisions, made: list[HumanDecision]) -> None:
    command = Amend(uuid.uuid4().hex, made[0].by, decisions=tuple(made))
    await deliver(client.logs, FoldCache(client.logs, 0), run, command)


def _label_without_log(label: HumanDecision, _: Head, entry: Entry) -> Entry:
    """Mark a row whose log has expired. Its next run treats the decision as lost, and waits."""
    cause = objection_cause(replace(label, note="Its log has expired, so it cannot be corrected."))
    if label.kind != "discarded":
        own = entry.own
        if is_untouched(entry) and entry.output is not None:  # No log can provide it later.
            own = OwnOutput("shipped", entry.output)
        decided = tuple(dict.fromkeys((*entry.decided, label.name)))
        entry = replace(entry, decided=decided, own=own)
    if label.kind != "reject":
        is_marked = entry.cause == cause["cause"]
        return replace(entry, cause_kind="", cause="", reason="") if is_marked else entry
    return replace(entry, **cause) if entry.status == "succeeded" else entry


async def apply_unchecked(client: Client, table: BatchTable, compiled: CompiledPipeline) -> None:
    """Check and apply the values that auditors have entered in a process without the pipeline."""

    async def unlist(position: int, transaction: Transaction) -> None:
        if (await table.entries([position]))[0].cause_kind != CORRECTION_PENDING:
            transaction.head.unchecked -= {position}

    for position in sorted((await table.head()).unchecked):
        [entry] = await table.entries([position])
        with contextlib.suppress(RunExpired, RunNotFound, WaitEnded):
            async with _updating_row(client, table.run_id(entry)):
                run = await RunDecisions.read(client.logs, table.run_id(entry))
                made, invalid = await _check_corrections(client, run, compiled)
                # The values go first, because only a pending correction is checked after a kill.
                if invalid:
                    await table.update(position, partial(without_values, invalid, LAST_STEP))
                for decision in made:
                    await _amend(client, run, [decision])
            if invalid:
                [entry] = await table.entries([position])
                await (await Grader.of(client, table, compiled)).grade_row(entry)
        await withdraw_invalid_values(client, table, position, compiled)
        await table.transact(partial(unlist, position))


async def _check_corrections(
    client: Client, run: RunDecisions, compiled: CompiledPipeline
) -> tuple[list[HumanDecision], list[bytes]]:
    """Return the decisions for a run's unchecked corrections, and the values that are invalid."""
    state = run.state
    made = []
    invalid = []
    for entered in filter(is_unchecked_correction, state.objections()):
        result = run.to_correct()
        try:
            made.append(await _build_correction(client, state, result, entered, compiled))
        except InvalidConfig as error:
            made.append(
                replace(entered, needs_approval=True, note=f"The value is invalid: {error}")
            )
            invalid.append(
                await payload_data(client.logs, state.run_id, entered.output, result.position)
            )
    return made, invalid


@contextlib.asynccontextmanager
async def _updating_row(client: Client, run_id: str) -> AsyncIterator[None]:
    """Copy a run's result to its row after the block, if the run belongs to a batch.

    Raises:
        WaitEnded: The row is being run again, before or after the block.
    """
    if not is_batch_run(run_id):
        yield
        return
    table = BatchTable(client.logs, run_id.partition(".")[0])
    entries = await _read_current_row(table, run_id)
    yield
    await refresh(client, table, entries)
    await _read_current_row(table, run_id)


async def _read_current_row(table: BatchTable, run_id: str) -> list[Entry]:
    positions = await table.find_positions([run_id.split(".")[1]])
    entries = await table.entries(list(positions.values()))
    if any(entry.redo is not None or table.run_id(entry) != run_id for entry in entries):
        raise WaitEnded(
            f"run {run_id} is not the final run of its row. Let the row finish, and correct its "
            "current run.",
            run_id=run_id,
        )
    return entries
