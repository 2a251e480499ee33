"""The audit that runs every voter on a uniform sample of a batch, and certifies an error bound.

The samples and labels are stored with the batch, so they are encrypted and deleted with it.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import secrets
import statistics
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import TypeVar

import msgspec

from agentraft_ray._util.calibration_files import version_of
from agentraft_ray._values.agreement import FieldKeys
from agentraft_ray._values.codec import decode_output
from agentraft_ray._worker.compiled_pipeline import CompiledPipeline
from agentraft_ray._worker.versions import changed_parts
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.batch._answers import Compare, matches_answer
from agentraft_ray.checkpoint._batches.table import BatchTable, Entry, Transaction
from agentraft_ray.checkpoint._log.outputs import task_copy
from agentraft_ray.client._client import Client
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._audit.certification import (
    REVIEW_COST,
    LabelledResult,
    PolicyOutcomes,
)
from agentraft_ray.evaluation._audit.error_rate import AuditItem, check_label, given_text
from agentraft_ray.evaluation._audit.policies import (
    THRESHOLDS,
    Draw,
    Merge,
    MergeNeededError,
    Merges,
    Policy,
    Replayed,
    Round,
    baselines,
    candidates,
    replay,
)
from agentraft_ray.evaluation._audit.recorder import VoteRecorder
from agentraft_ray.evaluation._audit.report import BoundReport
from agentraft_ray.evaluation._audit.sampling import Judgment
from agentraft_ray.pipeline import Task
from agentraft_ray.verifier._prompt import compact
from agentraft_ray.verifier.base import VerifyInput

__all__ = ["VoteAudit"]

T = TypeVar("T")

_SAMPLE = "audit.votes"
_SIZE = 500


class _Sample(msgspec.Struct):
    """The rows and candidates, which are fixed before any label, and the batch's earlier tries.

    Attributes:
        positions: The sampled rows.
        labels: The reviewers' labels, by output id.
        used: The rows of all samples whose labels may have influenced the pipeline.
        tries: A digest of each test on this batch.
    """

    id: str
    step: str
    digests: dict[str, str]
    margin: int | None
    sequences: list[list[tuple[Policy, float]]]
    names: dict[str, Policy]
    positions: list[int]
    size: int
    thresholds: list[float]
    labels: dict[str, Judgment] = {}
    used: set[int] = set()
    tries: list[str] = []
    uncovered: tuple[str, ...] = ()

    def field(self, index: int) -> str:
        return f"{_SAMPLE}.{self.id}.{index}"

    def replays(self, draws: Sequence[Draw], merges: Merges) -> dict[Policy, Replayed]:
        policies = [*self.names.values(), *(item for item, _ in itertools.chain(*self.sequences))]
        return {
            policy: replay(policy, self.margin, draws, merges) for policy in dict.fromkeys(policies)
        }


class _Row(msgspec.Struct):
    """A recorded row, with the outputs that a policy ships and whether they match its answer."""

    run_id: str
    given: str
    draws: list[Draw]
    outputs: dict[bytes, bytes]
    matches: dict[bytes, bool | None] = {}
    merges: dict[tuple[Round, ...], Merge] = {}

    def id_of(self, output: bytes) -> str:
        return f"{self.run_id}:{output.hex()[:16]}"

    def is_right(self, output: bytes, sample: _Sample) -> bool | None:
        label = sample.labels.get(self.id_of(output))
        return self.matches.get(output) if label is None else label == "right"


class VoteAudit:
    """The certification of an error bound for one voting step of a batch.

    Call `draw`, `label` the outputs that `unlabelled` returns, and then call `calibrate`. Decisions
    from the review inbox are never used. Methods raise `BatchNotFound` if the batch does not exist,
    and `InvalidConfig` if the sample or its labels are incomplete.

    Args:
        client: The client of the batch's store, such as ``coordinator.client``.
        name: The name of the batch.
    """

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._table = BatchTable(client.logs, name)

    async def draw(
        self,
        coordinator: Coordinator,
        *,
        step: str | None = None,
        size: int | None = None,
        thresholds: Sequence[float] | None = None,
        compare: Compare | None = None,
        again: bool = False,
        max_concurrency: int = 8,
        progress: Callable[[int, int], object] | None = None,
    ) -> None:
        """Sample the rows that reached a step, and run every voter and retry in this process.

        Earlier steps do not run again. A repeated call continues the same sample. For the
        pipeline's last step, the batch's `answer_column` labels the outputs.

        Args:
            coordinator: The pipeline, verifier and settings to certify.
            step: The step. Defaults to the only step with `Vote(voters=)`.
            size: The maximum number of rows. Defaults to 500.
            thresholds: The verifier scores to try as limits. Defaults to nine values from 0.001 to
                0.4, or to no values if the step is verified only by rules.
            compare: A function of an output and a known answer. Defaults to the vote's key.
            again: Whether to replace the sample. Rows of earlier labelled samples are excluded.
            max_concurrency: The number of rows in progress.
            progress: Called as ``progress(finished, total)`` after each row.

        Raises:
            InvalidConfig: The batch is unfinished, the step cannot be certified, or the step or an
                argument differs from the existing sample.
            RunExpired: The log of a row has expired.
        """
        if max_concurrency < 1:
            raise InvalidConfig(f"max_concurrency must be at least 1, got {max_concurrency}.")
        compiled, sample = coordinator.compiled, await self._stored()
        recorder = VoteRecorder(compiled, step or (sample.step if sample and not again else None))
        if sample is None or again:
            sample = await self._new(compiled, recorder, sample, size, thresholds)
        given = {
            "step": step,
            "size": size,
            "thresholds": None if thresholds is None else list(thresholds),
        }
        if changed := changed_parts(
            sample.digests, compiled.bound_digests(recorder.step)
        ) or ", ".join(
            name for name, value in given.items() if value not in (None, getattr(sample, name))
        ):
            raise InvalidConfig(
                f"These parts have changed since batch {self._table.name!r} was sampled: "
                f"{changed}. Draw a new sample with --redraw (again=True)."
            )
        pending, finished = iter(range(len(sample.positions))), itertools.count(1)

        async def work() -> None:
            for index in pending:
                await self._record(compiled, recorder, sample, index, compare)
                if progress is not None:
                    progress(next(finished), len(sample.positions))

        try:
            async with asyncio.TaskGroup() as workers:
                for _ in range(max_concurrency):
                    workers.create_task(work())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        await self._read()

    async def _new(
        self,
        compiled: CompiledPipeline,
        recorder: VoteRecorder,
        old: _Sample | None,
        size: int | None,
        thresholds: Sequence[float] | None,
    ) -> _Sample:
        if thresholds is None:
            verifier = compiled.verifier_of(recorder.position)
            thresholds = THRESHOLDS if verifier.uses_model(recorder.step.criticality) else ()
        if not all(0 <= threshold < 1 for threshold in thresholds):
            raise InvalidConfig(f"thresholds must be at least 0 and below 1, got {thresholds}.")
        if (size := _SIZE if size is None else size) < 1:
            raise InvalidConfig(f"size must be at least 1, got {size}.")
        key = recorder.vote.key
        sample = _Sample(
            secrets.token_hex(8),
            recorder.step.name,
            compiled.bound_digests(recorder.step),
            recorder.vote.margin,
            candidates(recorder.seats, thresholds),
            baselines(recorder.seats),
            await self._positions(recorder, size, old.used if old else set()),
            size,
            list(map(float, thresholds)),
            uncovered=tuple(key.uncompared()) if isinstance(key, FieldKeys) else (),
        )

        async def store(transaction: Transaction) -> _Sample:
            if (stored := await self._stored()) is not None:
                if old is None or stored.id != old.id:  # Another process has drawn a sample.
                    return stored
                sample.used, sample.tries = stored.used, stored.tries
            transaction.writes[_SAMPLE] = msgspec.msgpack.encode(sample)
            return sample

        return await self._table.transact(store)

    async def _positions(self, recorder: VoteRecorder, size: int, used: set[int]) -> list[int]:
        """Return a uniform sample of `size` unused rows that reached the step."""
        status = await AsyncBatch(self._client, self._table.name).status()
        if status.pending or status.running or not (await self._table.head()).is_read:
            raise InvalidConfig(
                f"batch {self._table.name!r} must have run all rows before it is sampled, got the "
                f"state {status.state!r}. Continue the batch first."
            )
        fresh, found = list[int](), list[int]()
        async for entries in self._table.scan():
            fresh += [row.position for row in entries if row.has_run and row.position not in used]
        random.SystemRandom().shuffle(fresh)
        for position in fresh:
            [entry] = await self._table.entries([position])
            found += [entry.position] if await self._inputs(recorder, entry) else []
            if len(found) == size:
                break
        if not found:
            raise InvalidConfig(
                f"batch {self._table.name!r} must have rows that reached step "
                f"{recorder.step.name!r} and were in no labelled sample, got none. Add new rows."
            )
        return sorted(found)

    async def _inputs(
        self, recorder: VoteRecorder, entry: Entry
    ) -> tuple[Task, dict[str, bytes]] | None:
        """Return a row's task and earlier outputs, or None if it ended before the step."""
        state = await self._client.logs.fold(self._table.run_id(entry))
        steps = {
            index: step.name
            for step in recorder.earlier
            if (index := state.plan.index_of(step.name)) is not None and state.is_committed(index)
        }
        if len(steps) == len(recorder.earlier):
            outputs = await self._client.outputs_of(state, None).fetch(steps)
            task = task_copy(entry.located(state.task))
            return task, {name: outputs[at] for at, name in steps.items()}
        if entry.status in ("failed", "cancelled"):
            return None
        raise InvalidConfig(
            f"Row {entry.id!r} must have finished the steps before {recorder.step.name!r}. Decide, "
            "retry or cancel the row first."
        )

    async def _record(
        self,
        compiled: CompiledPipeline,
        recorder: VoteRecorder,
        sample: _Sample,
        index: int,
        compare: Compare | None,
    ) -> None:
        """Record a row unless it is stored, and compare its outputs with its current answer."""
        [entry], field = await self._table.entries([sample.positions[index]]), sample.field(index)
        if entry.is_erased or (inputs := await self._inputs(recorder, entry)) is None:
            raise InvalidConfig(f"Row {entry.id!r} has changed. Draw a new sample with --redraw.")
        task, earlier = inputs

        async def store(row: _Row, *, replaces: bool) -> _Row:
            async def write(transaction: Transaction) -> _Row:
                if not replaces and (stored := await self._rows([field])):
                    return stored[0]
                if (await self._table.entries([entry.position]))[0].is_erased:
                    raise InvalidConfig("A row was erased. Draw a new sample with --redraw.")
                transaction.writes[field] = msgspec.msgpack.encode(row)
                return row

            return await self._table.transact(write)

        if (row := next(iter(await self._rows([field])), None)) is None:
            row = await _new_row(recorder, sample, self._table.run_id(entry), task, earlier)
            row = await store(row, replaces=False)
        if recorder.position == len(compiled.pipeline) - 1:
            step = compiled.functions[-1]
            answer = None if entry.answer is None else decode_output(entry.answer)
            matches = {
                at: await matches_answer(step.output_type.decode(data), answer, step, task, compare)
                for at, data in row.outputs.items()
                if answer is not None
            }
            if matches != row.matches:
                await store(msgspec.structs.replace(row, matches=matches), replaces=True)

    async def _stored(self) -> _Sample | None:
        await self._table.head()
        data = (await self._table.read([_SAMPLE]))[1].get(_SAMPLE)
        return None if data is None else msgspec.msgpack.decode(data, type=_Sample)

    async def _rows(self, fields: list[str]) -> list[_Row]:
        _, values = await self._table.read(fields)
        return [msgspec.msgpack.decode(data, type=_Row) for data in values.values() if data]

    async def _read(self) -> tuple[_Sample, list[_Row]]:
        rows = []
        if sample := await self._stored():
            rows = await self._rows(list(map(sample.field, range(len(sample.positions)))))
        if sample is None or len(rows) < len(sample.positions):
            raise InvalidConfig(
                "An error bound requires a complete sample on which every voter has run. Run "
                f"`agentraft batch audit {self._table.name} --all-voters`."
            )
        for seat in itertools.chain(*sample.names["as declared"].stages):
            if all(errors := [row.draws[seat.number].failure for row in rows]):
                raise InvalidConfig(
                    f"The voter {seat.voter!r} failed on every sampled row: {errors[0]}. Fix the "
                    "cause, and draw a new sample with --redraw (again=True)."
                )
        return sample, rows

    async def _use(self, sample: _Sample, change: Callable[[_Sample], T]) -> T:
        """Change the stored sample, and exclude its rows from later samples."""

        async def store(transaction: Transaction) -> T:
            if (stored := await self._stored()) is None or stored.id != sample.id:
                raise InvalidConfig("Another process has replaced the sample. Repeat the command.")
            stored.used |= {*stored.positions}
            result = change(stored)
            transaction.writes[_SAMPLE] = msgspec.msgpack.encode(stored)
            return result

        return await self._table.transact(store)

    async def unlabelled(self, count: int | None = 1) -> list[AuditItem]:
        """Return the next `count` outputs without a label, or all of them for None.

        Each distinct output that a policy would ship needs a label. `AuditItem.run_id` is the id
        of the row's run, followed by a colon and the output's digest.
        """
        return _unlabelled(*await self._read(), count)

    async def label(self, run_id: str, label: Judgment) -> None:
        """Durably record a reviewer's label, which overrides an earlier label or a known answer.

        Args:
            run_id: The `AuditItem.run_id` of the output.
            label: "right", "wrong" or "unsure", which counts as wrong.
        """
        check_label(label)
        sample, rows = await self._read()
        if not any(run_id == row.id_of(output) for row in rows for output in row.outputs):
            raise InvalidConfig(f"run_id must be an output of the sample, got {run_id!r:.150}.")
        await self._use(sample, lambda stored: stored.labels.update({run_id: label}))

    async def outcomes(self) -> PolicyOutcomes:
        """Return the labelled result of every candidate policy on every sampled row."""
        sample, rows = await self._read()
        found = _outcomes(sample, rows)
        return await self._use(sample, lambda _: found)

    async def calibrate(
        self, max_error_rate: float, *, review_cost: float = REVIEW_COST
    ) -> BoundReport:
        """Select the certified policy with the lowest cost of model calls and reviews.

        All tries on a batch share a risk of 10 %. Another sample, limit or label is another try.

        Args:
            max_error_rate: The bound on the wrong share of the results that ship automatically.
            review_cost: The cost of one review, in calls of the strongest model.

        Returns:
            The report, whose `bound` is None if no policy can be certified.
        """
        sample, rows = await self._read()
        found = _outcomes(sample, rows)
        test = version_of((sample.id, float(max_error_rate), list(found.outcomes.values())))

        def certify(stored: _Sample) -> BoundReport:
            stored.tries += [] if test in stored.tries else [test]
            tries = stored.tries.index(test) + 1
            return found.certify(max_error_rate, review_cost=review_cost, tries=tries)

        return await self._use(sample, certify)


async def _new_row(
    recorder: VoteRecorder, sample: _Sample, run_id: str, task: Task, earlier: dict[str, bytes]
) -> _Row:
    """Run every voter on a row, and merge the samples as each policy would."""
    draws, outputs = await recorder.record(task, earlier)
    merges: dict[tuple[Round, ...], Merge] = {}
    verdicts: dict[bytes, Draw] = {}
    while True:
        try:
            results = sample.replays(draws, merges)
            break
        except MergeNeededError as needed:
            rounds = needed.args
        merges[rounds] = await recorder.merge(rounds, task, earlier, draws, outputs, verdicts)
    history = [(name, decode_output(data)) for name, data in earlier.items()]
    # Sorting by digest hides the voter from the reviewer.
    shipped = sorted({one.output for one in results.values() if one.output})
    given = given_text(VerifyInput(task, recorder.step, "", history))
    return _Row(run_id, given, draws, {at: outputs[at] for at in shipped}, merges=merges)


def _unlabelled(sample: _Sample, rows: list[_Row], count: int | None) -> list[AuditItem]:
    items = (
        AuditItem(
            run_id=row.id_of(at), given=row.given, effects=(), output=compact(decode_output(data))
        )
        for row in rows
        for at, data in row.outputs.items()
        if row.is_right(at, sample) is None
    )
    return list(itertools.islice(items, count))


def _outcomes(sample: _Sample, rows: list[_Row]) -> PolicyOutcomes:
    if missing := len(_unlabelled(sample, rows, None)):
        raise InvalidConfig(
            f"Every output of the sample must have a label, got {missing} without one. Label them "
            "with `agentraft batch audit NAME --all-voters`."
        )
    [[strongest]] = sample.names["strongest model alone"].stages
    unit = statistics.fmean(row.draws[strongest.number].usd or 0 for row in rows)
    is_priced = unit > 0 and not any(
        None in (draw.usd, draw.verdict_usd) for row in rows for draw in row.draws
    )
    outcomes = defaultdict(list)
    for row in rows:
        for policy, (output, is_known, calls, usd) in sample.replays(row.draws, row.merges).items():
            # An unknown result counts as the worst case, which keeps the bound valid.
            is_wrong = not is_known or (output is not None and not row.is_right(output, sample))
            cost = usd / unit if is_priced else calls
            outcomes[policy].append(LabelledResult(is_wrong or output is not None, is_wrong, cost))
    return PolicyOutcomes(
        step=sample.step,
        digests=sample.digests,
        sequences=sample.sequences,
        names=sample.names,
        outcomes=dict(outcomes),
        is_priced=is_priced,
        uncovered=sample.uncovered,
    )
