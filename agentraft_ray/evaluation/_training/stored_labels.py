"""Collects the labels in a store: audits, known answers, reviews and the verdicts of checks.

Training never uses a first stage's answers, unless a human has confirmed them. A classifier also
skips the rows in which a parent step, or a later step without a recorded model call, may have
passed one on.

A review or a comparison measures a row only if the audit has drawn that row, and all rows before it
have labels. Imported answers follow the same rule if they favour the rows that differ in an
experiment (Fisher's exact test, p < 0.01).
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from msgspec import structs

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.right_answers import LAST_STEP
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.wait_index import batch_of
from agentraft_ray._core.protocol.data.plan import Plan, StepSpec
from agentraft_ray._core.protocol.state.impact import AGREED, AT_ONCE
from agentraft_ray._util.display import format_count
from agentraft_ray._util.terminal import ProgressLine, with_progress
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.comparison import canonical_bytes
from agentraft_ray.batch._quality.own_outputs import is_untouched
from agentraft_ray.batch._quality.trained_rows import add_rows
from agentraft_ray.batch._rows.right_answers import digest_output, list_effects
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.client._client import Client
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.errors import BatchNotFound, ErrorType, InvalidConfig, RunExpired, RunNotFound
from agentraft_ray.evaluation._audit.audit import Audit
from agentraft_ray.evaluation._audit.drawing import has_outcome
from agentraft_ray.evaluation._audit.grading import RowGrader
from agentraft_ray.evaluation._audit.rows import AuditReader, origin_of
from agentraft_ray.evaluation._audit.sample import AuditRow, SampleStore
from agentraft_ray.evaluation._audit.step_log import StepLog, read_step
from agentraft_ray.evaluation._training.dataset import LabelledOutput, row_keys
from agentraft_ray.evaluation._training.sampling import RowSampler
from agentraft_ray.evaluation._training.settings import MAX_ROWS
from agentraft_ray.verifier._prompt import compact
from agentraft_ray.verifier.calibration._cases import AUDIT, UNLABELLED, LabelledCase

_DENIED = "log:denied"
_AFTER_ALL_KEYS = "g"  # Keys are hexadecimal.
_WRONG = ErrorType.GOAL_DRIFT  # A human names no type of error.


@dataclass(frozen=True)
class _Row:
    """A row of a batch, and its record in the audit."""

    entry: Entry
    audited: AuditRow | None

    @property
    def is_labelled(self) -> bool:
        answers = map(self.entry.right_answer, {LAST_STEP, *self.entry.supplied})
        return any(answer and origin_of(answer, self.audited) for answer in answers)

    @property
    def is_reviewed(self) -> bool:
        return not is_untouched(self.entry)


@dataclass(frozen=True)
class BatchSample:
    """The rows of one batch that training reads. Create it with `draw`.

    The rows with keys below `random_end` are a uniform sample of the whole input, and have run
    without a first stage.
    """

    client: Client
    table: BatchTable
    rows: list[tuple[_Row, bool]]
    id_column: str | None
    random_end: str

    @classmethod
    async def draw(cls, client: Client, name: str, max_rows: int = MAX_ROWS) -> BatchSample:
        """Sample the rows that have run, without reading their logs. Raises BatchNotFound."""
        table = BatchTable(client.logs, name)
        sampler = RowSampler[_Row](max_rows)
        head = await table.head()
        random_end = _end_of_read_keys(head)
        audit = SampleStore(table)
        uncounted = await audit.uncounted_positions()
        bar = ProgressLine()
        try:
            async for entries in table.scan():
                audited = await audit.training_rows([it.position for it in entries], uncounted)
                for entry in entries:
                    if not entry.is_gone and not _is_of_pilot(entry):
                        random_end = min(random_end, entry.key)
                    row = _Row(entry, audited.get(entry.position))
                    # A label still holds after its row has left the input.
                    has_label = entry.has_run and (row.is_labelled or row.is_reviewed)
                    if has_outcome(entry) or (has_label and not entry.is_erased):
                        sampler.add(row, is_labelled=row.is_labelled, is_reviewed=row.is_reviewed)
                bar.update(
                    f"Sampling {name}: {format_count(sampler.count, 'row')}",
                    sampler.count,
                    head.size,
                )
        finally:
            bar.erase()
        rows = sampler.rows(f"batch {name!r}")
        return cls(client, table, rows, head.settings.id_column, random_end)

    def seen_by_humans(self) -> BatchSample:
        """Return the sample without the unlabelled rows whose first output has simply passed."""
        rows = [
            (row, is_sampled)
            for row, is_sampled in self.rows
            if row.is_labelled or row.is_reviewed or row.entry.accepted not in (AT_ONCE, AGREED)
        ]
        return replace(self, rows=rows)

    async def step(self, name: str | None) -> StepSpec:
        """Return the named step, or else the audited or last step, as its latest rows ran it."""
        plan = await self.plan()
        audited = (await SampleStore(self.table).sample()).step
        at = plan.index_of(name or audited)
        if at is None and name is not None:
            names = ", ".join(step.name for step in plan.spec.block)
            raise InvalidConfig(f"--step must be one of {names}, got {name!r}.")
        at = plan.size - 1 if at is None else at
        return structs.replace(plan.step(at), name=plan.name(at))

    async def plan(self) -> Plan:
        """Return the plan of the latest rows, or raise InvalidConfig if no row has a log."""
        version = (await self.table.head()).version
        for row, _ in sorted(self.rows, key=lambda item: item[0].entry.is_stale(version)):
            with suppress(RunExpired, RunNotFound):
                return (await self.client.logs.fold(self.table.run_id(row.entry))).plan
        raise InvalidConfig(
            f"batch {self.table.name!r} must have finished rows whose logs have not expired, got "
            "none. Run the batch first."
        )

    async def labelled_outputs(self, pipeline: Coordinator | None = None) -> list[LabelledOutput]:
        """Return every output of any step that is labelled as right or wrong.

        An audit's label or a known answer replaces the label that a log gives the same output,
        unless a reviewer has rejected or corrected it. The key of the `pipeline` decides the labels
        of further outputs.
        """
        grader = RowGrader(self.client, self.table, pipeline.compiled if pipeline else None)
        reader = AuditReader(self.client, self.table)
        sample = await SampleStore(self.table).sample()
        distinct: dict[tuple[str, str, str], LabelledCase] = {}
        for row, _ in with_progress("Reading rows", self.rows):
            cases = await self._logged_cases(row.entry)
            cases += await reader.labelled_cases(row.entry, row.audited, grader, sample)
            for case in _without_overruled(cases):
                key = case.request.task.id, case.request.step.name, compact(case.request.output)
                is_denied = key in distinct and distinct[key].origin == _DENIED
                if not (is_denied and case.origin == AUDIT and case.is_right):
                    distinct[key] = case
        return list(map(self._output, distinct.values()))

    async def class_outputs(self, step: str) -> list[LabelledOutput]:
        """Return the model's own output of a step for each row, with any correct value."""
        outputs = []
        for row, is_sampled in with_progress("Reading rows", self.rows):
            with suppress(RunExpired, RunNotFound):
                log = await read_step(self.client, self.table.run_id(row.entry), step)
                if output := await self._class_output(row, log, step):
                    is_random = is_sampled and has_outcome(row.entry)
                    is_random = is_random and row.entry.key < self.random_end
                    outputs.append(output._replace(is_sampled=is_sampled, is_random=is_random))
        if skipped := len(self.rows) - len(outputs):
            print(
                f"Skipped {format_count(skipped, 'row')} without a stored output of the step "
                f"{step!r}."
            )
        return outputs

    async def _class_output(self, row: _Row, log: StepLog, step: str) -> LabelledOutput | None:
        replies = [reply for reply in log.replies if reply.data]
        own = replies[-1].data if replies else None
        data = (own or log.committed) if row.is_reviewed else (log.committed or own)
        if data is None:
            return None
        request = replace(log.request(data), calls=())
        case = LabelledCase(request, pipeline=log.state.plan.spec.name, origin=UNLABELLED)
        logged = await self._logged_cases(row.entry) if row.is_reviewed else ()
        reviews = [one for one in logged if one.is_reviewed and _question(one) == _question(case)]
        # A later decision about an output replaces an earlier one.
        decided = {canonical_bytes(one.request.output): one for one in reviews}
        denied = {output for output, one in decided.items() if not one.is_right}
        accepted = [
            one
            for one in reviews
            if decided[canonical_bytes(one.request.output)].is_right
            and not _is_marked_wrong(row.entry, log, step, encode_output(one.request.output))
        ]
        entered = accepted[-1].request.output if accepted else ...
        answer, is_right, origin = _right_answer(row, log, step, data)
        if answer is not ... and canonical_bytes(answer) in denied and accepted:
            answer = entered
            is_right = None
        if is_right is False and answer is ...:
            answer = entered
        if answer is not ... or is_right is not None:
            case = replace(case, origin=origin, answer=answer)
        elif accepted:
            case = replace(case, origin="log:approved", answer=entered)
        elif canonical_bytes(request.output) in denied:
            case = replace(case, origin=_DENIED)
            is_right = False
        case = replace(case, expected=_WRONG if is_right is False else ErrorType.NONE)
        return self._output(case)._replace(
            is_graded=is_right is not None, is_from_stage=_is_from_stage(log, data)
        )

    async def _logged_cases(self, entry: Entry) -> list[LabelledCase]:
        run_ids = [self.table.run_id(entry, number) for number in range(entry.generation + 1)]
        metas = zip(run_ids, await self.client.store.metas(run_ids), strict=True)
        kept = [run_id for run_id, meta in metas if isinstance(meta, RunMeta) and not meta.expired]
        return await self.client.labelled_cases(kept, trust_verifiers=True)

    def _output(self, case: LabelledCase) -> LabelledOutput:
        return LabelledOutput(case, place=f"run {case.request.task.id}", id_column=self.id_column)


def _is_from_stage(log: StepLog, data: bytes) -> bool:
    """Return True if an output is a first stage's answer, or if code may have passed one on."""
    state = log.state
    index = log.index or 0
    authors = [reply for reply in log.replies if reply.data == data]
    if authors and all(reply.is_from_stage for reply in authors):
        return True
    answered = {at for at, (_, share) in state.answers.commits.items() if share is not None}
    if state.plan.step(index).prompt_id:
        return index in answered and data == log.committed
    for key, child in state.started_children.items():
        if child.answers and child.answers.probability is not None and key in state.holders:
            answered.add(state.holders[key])
    has_own_model = any(call.is_generated for reply in authors for call in reply.calls)
    sources = [index] if has_own_model else [index, *state.plan.ancestors(index)]
    return not answered.isdisjoint(sources)


def _end_of_read_keys(head: Head) -> str:
    """Return a key below which the batch has every row of its input."""
    if head.is_read and not (head.sample_size or head.is_source_partial):
        return _AFTER_ALL_KEYS
    is_interrupted = head.sample_size and not head.is_read
    return "" if is_interrupted or not head.sample_end else f"{head.sample_end}{_AFTER_ALL_KEYS}"


def _is_of_pilot(entry: Entry) -> bool:
    """Return False if a row has not ended, or has reached a stage that may abstain."""
    stages = entry.answers.stages.values() if entry.answers else ()
    has_ended = entry.status not in ("pending", "running", "cancelled") or entry.is_erased
    return has_ended and not any(use.watch for use in stages)


def _without_overruled(cases: Sequence[LabelledCase]) -> list[LabelledCase]:
    """Omit a row's verdicts on the outputs that a human has labelled in any of its runs."""

    def subject(case: LabelledCase) -> tuple[bytes, str]:
        return _question(case), compact(case.request.output)

    labelled = {subject(case) for case in cases if case.is_reviewed}
    return [case for case in cases if case.is_reviewed or subject(case) not in labelled]


def _question(case: LabelledCase) -> bytes:
    """Return a key of the step and its inputs. A decision about other inputs does not apply."""
    request = case.request
    return canonical_bytes([request.step.name, request.task.inputs, dict(request.history)])


def _right_answer(
    row: _Row, log: StepLog, step: str, output: bytes
) -> tuple[Any, bool | None, str]:
    """Return a row's right answer or ``...``, whether `output` is right or None, and the origin."""
    is_last = log.index == log.state.plan.size - 1
    key = LAST_STEP if is_last else step
    audited = row.audited
    if audited and (audited.answered_step, audited.content) != (key, row.entry.content):
        audited = None
    answer = row.entry.right_answer(key)
    origin = origin_of(answer, audited)
    if answer is None or origin is None or (audited and audited.is_unsure):
        return ..., None, AUDIT
    is_withdrawn = answer.value and _is_marked_wrong(row.entry, log, step, answer.value)
    if not is_withdrawn and (answer.is_exact or False not in answer.marks.values()):
        return decode_output(answer.value) if answer.value else ..., None, origin
    mark = digest_output(output, list_effects(row.entry) if is_last else [])
    return ..., answer.marks.get(mark), origin


def _is_marked_wrong(entry: Entry, log: StepLog, step: str, output: bytes) -> bool:
    """Return True if a human has marked a step's output as wrong, even a reviewer's own value."""
    is_last = log.index == log.state.plan.size - 1
    answer = entry.right_answer(LAST_STEP if is_last else step)
    mark = digest_output(output, list_effects(entry) if is_last else [])
    return answer is not None and answer.marks.get(mark) is False


async def reviewed_outputs(client: Client) -> list[LabelledOutput]:
    """Return the outputs of all finished runs that a reviewer or a verifier has labelled."""
    cases = await client.labelled_cases(trust_verifiers=True)
    ids: dict[str | None, str | None] = {}
    for name in filter(None, {batch_of(case.request.task.id) for case in cases}):
        with suppress(BatchNotFound):
            ids[name] = (await BatchTable(client.logs, name).head()).settings.id_column
    runs = [case.request.task.id for case in cases]
    return [
        LabelledOutput(case, place=f"run {run_id}", id_column=ids.get(batch_of(run_id)))
        for case, run_id in zip(cases, runs, strict=True)
    ]


async def mark_trained(client: Client, outputs: Sequence[LabelledOutput]) -> None:
    """Keep the rows of these outputs from certifying an error bound."""
    await add_rows(client.logs, row_keys(outputs))
    # Rows without labels are a uniform sample, so the other rows of their batch remain one too.
    labelled = [output.case for output in outputs if output.case.origin != UNLABELLED]
    for name in batches_of(outputs):
        with suppress(BatchNotFound):  # A file may come from another store.
            await Audit(client, name).mark_trained(labelled)


def batches_of(outputs: Sequence[LabelledOutput]) -> set[str]:
    """Return the names of the batches that the outputs come from."""
    return {name for output in outputs if (name := batch_of(output.case.request.task.id))}
