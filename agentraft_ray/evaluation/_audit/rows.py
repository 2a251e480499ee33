"""Reads a row of a batch for an audit: its result, its item to label and its training cases."""

import json
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import msgspec
from msgspec import structs

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.right_answers import PROTECTS_VALUE, RightAnswer
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.tasks import restore_task_if_possible, task_copy
from agentraft_ray._core.protocol.data.values import HumanDecision, Payload
from agentraft_ray._files.file import File
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.instances import json_value
from agentraft_ray.batch._quality.own_outputs import (
    is_untouched,
    read_first_result,
    read_own_output,
)
from agentraft_ray.batch._rows.right_answers import digest_output, list_effects
from agentraft_ray.client._client import Client
from agentraft_ray.errors import ErrorType, FileUnavailable, InvalidConfig, RunExpired, RunNotFound
from agentraft_ray.evaluation._audit.grading import RowGrader
from agentraft_ray.evaluation._audit.sample import AuditRow, Sample
from agentraft_ray.evaluation._audit.step_log import StepLog, read_step
from agentraft_ray.verifier._base import VerifyInput
from agentraft_ray.verifier._prompt import JudgeSources, compact
from agentraft_ray.verifier.calibration._cases import AUDIT, LabelledCase

_MAX_GIVEN_CHARS = 100_000
_KINDS: dict[bool | None, Literal["accept", "reject", "discarded"]] = {
    True: "accept",
    False: "reject",
    None: "discarded",
}
_OF_COMPARISON = "log:compared"  # Like a review, the label is not from a random row.


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditItem:
    """A row to label. It omits the voters and verdicts, which would influence the labeller.

    Attributes:
        run_id: The row's run.
        row_id: The id of the row.
        step: The name of the audited step.
        inputs: The inputs of the row, or an empty dict if its log has expired.
        given: The goal, the inputs, the earlier outputs and the tool results, as text.
        effects: One line for each effect of the run.
        output: The row's result as plain data, or a model's output if it has no result.
        encoded: The stored form of the output, which has the names of its classes.
        shape: The stored form of the types that the step declares.
    """

    run_id: str
    row_id: str | None
    step: str
    inputs: dict[str, Any]
    given: str
    effects: tuple[str, ...]
    output: Any
    encoded: bytes = field(repr=False)
    shape: bytes = field(repr=False)


@dataclass(frozen=True)
class AuditReader:
    """A reader of the rows of one batch."""

    client: Client
    table: BatchTable

    async def _log(self, row: AuditRow) -> StepLog | None:
        with suppress(RunExpired, RunNotFound):
            return await read_step(self.client, row.run_id, row.step)
        return None

    async def check_step(self, name: str, position: int) -> None:
        """Raise InvalidConfig if the pipeline of a row lacks a step."""
        [entry] = await self.table.entries([position])
        if (await self.client.logs.fold(self.table.run_id(entry))).plan.index_of(name) is None:
            raise InvalidConfig(f"step must be a step of batch {self.table.name!r}, got {name!r}.")

    async def read_drawn_row(self, entry: Entry, sample: Sample, old: AuditRow | None) -> AuditRow:
        """Return a row as it is now, with the label and samples of `old` that still apply."""
        result = entry.result
        own = await self._own_result(entry, old)
        run_id = self.table.run_id(entry, result.generation if result and not own else None)
        row = AuditRow(entry.position, entry.content, sample.id, run_id, sample.step)
        output = result.output if result else None
        replies = []
        if (log := await self._log(row)) is not None:
            plan = log.state.plan
            replies = log.replies
            row.step = row.step or plan.name(plan.size - 1)
            row.shape = b"" if log.index is None else plan.step(log.index).shape
            row.is_last_step = log.index == plan.size - 1
            output = (output if row.is_last_step else None) or log.committed
        elif sample.step:  # The table holds only the output of the last step.
            output = None
        if own is not None and row.is_last_step:
            output = own
        row.is_result = output is not None
        if shown := output or next((one.data for one in reversed(replies) if one.data), None):
            row.add(shown)
            row.mark = digest_output(shown, list_effects(entry) if row.is_last_step else [])
        if entry.effects and row.is_last_step:
            actions = [effect.action(run_id) for effect in entry.effects]
            inputs = task_copy(entry.relocate_files(log.state.task)).inputs if log else {}
            row.effects = tuple(
                f"{action.name} {_arguments_text(action.arguments, inputs)}: {action.status}"
                for action in ((await self.client.result(run_id)).effects if log else actions)
            )
        if old is not None:
            _inherit(row, old)
        row.answer = entry.right_answer(row.answered_step)
        return row

    async def _own_result(self, entry: Entry, old: AuditRow | None) -> bytes | None:
        """Return the output that has passed, if a label has replaced it or a value holds it.

        Repairing the errors that labels have found must not lower the estimate. In contrast,
        the reviews of the row's present version are a part of the measured process.
        """
        if is_untouched(entry) or not entry.has_ended:
            return None
        own = await read_own_output(self.client, self.table, entry)
        answer = entry.right_answer()
        is_labelled = answer is not None and answer.is_exact
        if answer is not None and (answer.source, answer.version) == ("review", entry.version):
            is_labelled = False
        is_repaired = entry.status == "succeeded" and (is_labelled or (old and old.is_corrected))
        if is_repaired and own.status == "in_review":  # A human has helped to reach the result.
            return await read_first_result(self.client, self.table.run_id(entry))
        return own.data if is_repaired or own.status == PROTECTS_VALUE else None

    async def decision(self, row: AuditRow, by: str, *, is_right: bool | None) -> HumanDecision:
        """Return the decision of a row's label, or for None the withdrawal of its label."""
        data = row.outputs[row.shown]
        inputs = b""
        if (log := await self._log(row)) is not None and log.index is not None:
            inputs = log.state.context_digest(log.index)
        return HumanDecision(
            id=digest_of_parts(row.step.encode(), row.content, row.shown).hex()[:32],
            kind=_KINDS[is_right],
            step=-1,  # The row's current run may have another plan.
            name=row.step,
            inputs=inputs,
            output=Payload(row.shown, len(data), data),
            by=by,
            at=time.time(),
            run=row.run_id,
            about="label",
        )

    async def item(self, row: AuditRow) -> AuditItem:
        """Return the item of a row that has an output."""
        [entry] = await self.table.entries([row.position])
        data = row.outputs[row.shown]
        log = await self._log(row)
        given = f"The run has expired. The id of its row is {entry.id}."
        if log:
            request = _located_request(log, entry, data)
            try:
                given = JudgeSources(request).document(max_chars=_MAX_GIVEN_CHARS).text
            except FileUnavailable as error:  # One deleted file must not block the later items.
                given = str(error)
        return AuditItem(
            run_id=row.run_id,
            row_id=entry.id,
            step=row.step,
            inputs=task_copy(entry.relocate_files(log.state.task)).inputs if log else {},
            given=given,
            effects=row.effects,
            output=decode_output(data),
            encoded=data,
            shape=row.shape,
        )

    async def read_task(self, entry: Entry) -> tuple[dict[str, Any], str]:
        """Return a row's inputs, and its task as text. Neither shows the work of any version."""
        run_id = self.table.run_id(entry)
        stored = (await self.client.logs.tasks([run_id])).get(run_id)
        if stored is None:
            return {}, f"The run has expired. The id of its row is {entry.id}."
        task = task_copy(entry.relocate_files(stored))
        lines = [f"{name}: {_cell_text(cell)}" for name, cell in task.inputs.items()]
        return task.inputs, "\n".join([task.goal, *lines])[:_MAX_GIVEN_CHARS]

    async def labelled_cases(
        self, entry: Entry, row: AuditRow | None, grader: RowGrader, sample: Sample
    ) -> list[LabelledCase]:
        """Return the `cases` of a row that has a label or a known answer, or else none."""
        if row is None or row.labeller is None:
            answer = entry.right_answer()
            # The log has the decision of a reviewer, with the outputs that it is about.
            if not entry.has_run or answer is None or origin_of(answer, row) is None:
                return []
            row = await self.read_drawn_row(entry, Sample(id=row.sample if row else ""), row)
        return await self.cases(row, entry, grader, sample)

    async def cases(
        self,
        row: AuditRow,
        entry: Entry,
        grader: RowGrader,
        sample: Sample,
        *,
        only_shown: bool = False,
    ) -> list[LabelledCase]:
        """Return the models' distinct outputs for a row, as far as its label decides them."""
        if row.judgment == "unsure" or (log := await self._log(row)) is None:
            return []
        own = dict.fromkeys(reply.data for reply in log.replies if reply.data)
        # A judgment says nothing about other outputs, unless it confirms a value of a vote.
        is_value = row.judgment == "right" and any(reply.sample_key for reply in log.replies)
        only_shown |= row.judgment is not None and not is_value
        outputs = [data for data in own if not only_shown or data == row.outputs[row.shown]]
        await grader.grade(row, entry, sample)
        stored = row.verdicts()  # They may come from a process that had the pipeline.
        for data in outputs:
            row.add(data)
        await grader.grade(row, entry, sample)
        verdicts = row.verdicts() | stored
        verdicts = verdicts if sample.has_compare else _by_key(verdicts, log) | verdicts
        return [
            # A label does not name the type of an error, so use the type of a reviewer's rejection.
            LabelledCase(
                _located_request(log, entry, data),
                ErrorType.NONE if verdicts[data] else ErrorType.GOAL_DRIFT,
                row.content.hex(),
                log.state.plan.spec.name,
                origin_of(row.answer, row) or _OF_COMPARISON,
                decode_output(row.correct) if row.correct else ...,
            )
            for data in outputs
            if data in verdicts
        ]


def entered_value(value: Any, shown: Any) -> bytes:
    """Return a labeller's encoded value for an output. A record or list may be JSON text."""
    if isinstance(value, str) and isinstance(shown, dict | list):
        try:
            value = json.loads(value)
        except (ValueError, RecursionError) as error:
            raise InvalidConfig(f"The value of a record or list must be JSON. {error}.") from None
    return encode_output(value)


def origin_of(answer: RightAnswer | None, row: AuditRow | None) -> str | None:
    """Return the `LabelledCase.origin` of an answer, or None for a review that was not drawn."""
    is_drawn = row is not None and bool(row.sample)
    if answer is None or is_drawn or answer.source in ("table", "audit"):
        return AUDIT
    return _OF_COMPARISON if answer.source == "comparison" else None


def _located_request(log: StepLog, entry: Entry, output: bytes) -> VerifyInput:
    """Return a verifier's request with the latest locations of its files. It keeps the run's id."""
    request = log.request(output)
    task = msgspec.structs.replace(entry.relocate_files(log.state.task), id=request.task.id)
    return replace(request, task=restore_task_if_possible(task))


def _arguments_text(arguments: Mapping[str, Any], inputs: Mapping[str, Any]) -> str:
    """Return an effect's arguments as text, reading input files at their latest locations."""
    files = {one: one for one in inputs.values() if isinstance(one, File)}
    located = {
        name: files.get(one, one) if isinstance(one, File) else one
        for name, one in arguments.items()
    }
    try:
        return compact(located)
    except FileUnavailable:  # One deleted file must not block the audit.
        return compact(json_value(located))


def _cell_text(cell: Any) -> str:
    try:
        return compact(cell)
    except FileUnavailable as error:
        return str(error)


def _by_key(verdicts: dict[bytes, bool], log: StepLog) -> dict[bytes, bool]:
    """Return whether each sample agreed with a right output, if its logged key decides that."""
    keys = {reply.data: reply.key for reply in log.replies if reply.data and reply.key}
    right = {key for data, key in keys.items() if verdicts.get(data)}
    wrong = {key for data, key in keys.items() if verdicts.get(data) is False}
    return {data: key in right for data, key in keys.items()} if right and not right & wrong else {}


def _inherit(row: AuditRow, old: AuditRow) -> None:
    row.is_corrected = old.is_corrected
    is_same_step = row.step == old.step or (row.is_last_step and old.is_last_step)
    if row.content != old.content or not is_same_step:
        return
    if (row.shown, row.effects) == (old.shown, old.effects):
        row.is_unsure = old.is_unsure
        row.labeller = old.labeller
        # Keep the grades for a process without the pipeline. Its key may have changed.
        row.outputs = old.outputs
        row.graded = old.graded
        row.grades = old.grades and structs.replace(old.grades, is_final=False)
    if row.run_id == old.run_id and old.results and not any(draw.failure for draw in old.draws):
        row.draws = old.draws
        row.digests = old.digests
        row.fleet = old.fleet
        row.is_older = old.is_older
        for data in old.outputs.values():
            row.add(data)
