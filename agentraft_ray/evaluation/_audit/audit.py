"""The audit of a batch: a uniform sample of its rows, with one label for each row."""

import asyncio
import itertools
import statistics
import time
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import replace
from functools import partial
from typing import Any, get_args

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.experiments import read_experiments
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.right_answers import AnswerSource
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.compiler.versions import short_digest
from agentraft_ray._core.log.commands import MAX_BY_CHARS
from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.protocol.state.impact import BY_HUMAN
from agentraft_ray._util.identity import is_experiment
from agentraft_ray._util.intervals import Proportion, excess_p_value
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.disputes import Draft
from agentraft_ray._values.shapes import Shape
from agentraft_ray.batch._quality.answers import Compare
from agentraft_ray.batch._quality.corrections import send_label
from agentraft_ray.batch._quality.grading import Grader
from agentraft_ray.batch._quality.label_values import find_value_problem, list_unchecked
from agentraft_ray.batch._quality.pairs import PairReader
from agentraft_ray.batch._quality.trained_rows import (
    TrainedRows,
    add_batch,
    find_self_hosted_models,
)
from agentraft_ray.batch._reading.input import encode_answer, text_of_id
from agentraft_ray.batch._rows.right_answers import add_label, with_added
from agentraft_ray.client._client import Client
from agentraft_ray.client._review_inbox import claim_item
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.errors import InvalidConfig, WaitEnded
from agentraft_ray.evaluation._audit.certification import (
    REVIEW_COST,
    LabelledResult,
    PolicyOutcomes,
)
from agentraft_ray.evaluation._audit.drawing import (
    MAX_SIZE,
    ROWS_PER_WRITE,
    Drawing,
    is_outdated,
    note_answers,
)
from agentraft_ray.evaluation._audit.estimate import AuditEstimate, count_errors
from agentraft_ray.evaluation._audit.grading import RowGrader
from agentraft_ray.evaluation._audit.policies import STRONGEST, Policy
from agentraft_ray.evaluation._audit.replayer import Replayer
from agentraft_ray.evaluation._audit.report import BoundReport
from agentraft_ray.evaluation._audit.rows import AuditItem, AuditReader, entered_value
from agentraft_ray.evaluation._audit.sample import AuditRow, Judgment, Sample, SampleStore
from agentraft_ray.evaluation._measurement.measure import measure_verifier
from agentraft_ray.evaluation._measurement.report import VerifierReport
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier.calibration import LabelledCase
from agentraft_ray.verifier.composite import as_verifier

_SELECTION_RISK = 0.01  # The chance that a random sample of answers counts as selected.
_NO_FRESH_ROWS = (
    "The sample must have labelled rows that trained no verifier and were not labelled before the "
    "pipeline changed, got none. Rows that were only checked again do not count. Label more rows, "
    "or run new rows."
)


class Audit:
    """A measurement of how many results of a batch are wrong, from a random sample of its rows.

    Call `draw` to take the sample, `label` for each row that `unlabelled` returns, and `estimate`
    for the error rate. Label the rows in that order. The estimate ends at the first row without a
    label, because skipping the hard rows would bias it.

    Several processes can work on one audit. Methods raise `BatchNotFound` if the batch does not
    exist, and `InvalidConfig` if they need a sample that has not been drawn.

    Examples:
        Here the model misreads one amount. The dict `correct` stands in for a human auditor.

        >>> import asyncio
        >>> from agentraft_ray import Step, llm, wrap
        >>> from agentraft_ray.evaluation import Audit
        >>> read = llm("Write as a number: {text}", output=int, model="openai:gpt-6-luna")
        >>> correct = {"eighty": 80, "a dozen": 12, "a score": 20, "1.2k": 1200}
        >>> async def measure():
        ...     async with wrap(Step("read", read), store="memory") as coordinator:
        ...         rows = [{"text": text} for text in correct]
        ...         await coordinator.batch(rows, name="amounts").aio.run()
        ...         audit = Audit(coordinator, "amounts")
        ...         await audit.draw(size=300)
        ...         for item in await audit.unlabelled(None):
        ...             await audit.label(item.run_id, value=correct[item.inputs["text"]])
        ...         return await audit.estimate()
        >>> print(asyncio.run(measure()).rate)  # with its 95 % interval
        25.0 % (0.6 to 80.6)

    Args:
        client: The client of the batch's store. Pass a coordinator instead to compare labels by
            its step's output type and `Vote.key`, and to apply corrections immediately.
        name: The name of the batch.
    """

    def __init__(self, client: Client | Coordinator, name: str) -> None:
        compiled = None if isinstance(client, Client) else client.compiled
        self._client = client if isinstance(client, Client) else client.client
        self._table = BatchTable(self._client.logs, name)
        self._store = SampleStore(self._table)
        self._reader = AuditReader(self._client, self._table)
        self._grader = RowGrader(self._client, self._table, compiled)

    async def is_drawn(self) -> bool:
        """Return True if the batch has a sample."""
        return bool((await self._store.sample()).id)

    async def draw(
        self,
        coordinator: Coordinator | None = None,
        *,
        step: str | None = None,
        size: int | None = None,
        thresholds: Sequence[float] | None = None,
        compare: Compare | None = None,
        again: bool = False,
        max_concurrency: int = 8,
        progress: Callable[[int, int], object] | None = None,
    ) -> None:
        """Draw a sample, or continue and extend the existing sample.

        Error rates use only the sampled rows, regardless of who labelled them. Labels of other
        rows, from reviews or comparisons, are not used.

        Args:
            coordinator: The pipeline to certify with `calibrate`. Its verifier runs in this process
                on every sample of a vote, as does each voter whose sample is not stored. The audit
                also compares later labels by this pipeline's key.
            step: The step. Defaults to the earlier step that the sample has, or else to the last
                step, whose bound covers the results that ship.
            size: The number of rows, at most 10,000. Defaults to 500. A sample never shrinks.
            thresholds: The verifier scores to try as limits. Defaults to nine values from 0.001 to
                0.4, or to no values if the step is verified only by rules.
            compare: A function of an output and a known answer. Defaults to the vote's key. Once
                it was given, the batch's audit compares known answers only by such a function.
            again: Whether to draw an independent sample of the batch as it is now. The label of an
                unchanged row counts again when the new sample reaches it.
            max_concurrency: The number of rows whose voters are running.
            progress: Called as ``progress(finished, total)`` after the voters of each row.

        Raises:
            InvalidConfig: No row has run, the step cannot be certified, or it differs from the step
                of the existing sample.
            RunExpired: A coordinator was given, and the log of a row has expired.
        """
        if max_concurrency < 1:
            raise InvalidConfig(f"max_concurrency must be at least 1, got {max_concurrency}.")
        if size is not None and not 1 <= size <= MAX_SIZE:
            raise InvalidConfig(f"size must be from 1 to {MAX_SIZE:,}, got {size}.")
        if thresholds is not None and coordinator is None:
            raise InvalidConfig("thresholds require the coordinator (--all-voters).")
        if is_experiment(self._table.name):
            raise InvalidConfig(
                f"An audit must be of a batch, got the experiment {self._table.name!r}. Label the "
                "rows that differ with `agentraft batch compare --draw`, or ComparisonAudit."
            )
        if coordinator is not None and (await self._table.head()).collected is not None:
            raise InvalidConfig(
                "An error bound must be measured on a batch that has run, got the collected batch "
                f"{self._table.name!r}, whose logs do not identify their code. Export its inputs "
                "and run them as a batch, or omit the coordinator (--all-voters)."
            )
        sample = await self._store.sample()
        replayer = None
        is_new = again or not sample.size
        step = await self._step(sample, step, is_new=is_new)
        if coordinator is not None:
            replayer = Replayer(self._client, self._table, coordinator.compiled, step)
            step = replayer.step.name
            self._grader = replace(self._grader, compiled=coordinator.compiled)
        self._grader = replace(self._grader, compare=compare or self._grader.compare)
        drawing = Drawing(self._reader, self._store, self._grader, max_concurrency, progress)
        if is_new:
            sample = await drawing.start(sample, step or "")
        if replayer is not None:
            await drawing.attach(sample, replayer, thresholds)
        await drawing.extend(sample, size)
        if replayer is not None:
            await drawing.replay(replayer)

    async def _step(self, sample: Sample, step: str | None, *, is_new: bool) -> str | None:
        rows = (await self._store.rows(sample.positions)).values()
        if is_new:  # Another step would discard the labels.
            return step or (None if all(row.is_last_step for row in rows) else sample.step)
        drawn = next((row.step for row in rows if row.step), sample.step)
        if step not in (None, drawn):
            raise InvalidConfig(
                f"step must be {drawn!r}, as in the existing sample, got {step!r}. Draw a new "
                "sample with --redraw (again=True)."
            )
        return drawn

    async def _read(self) -> tuple[Sample, list[AuditRow]]:
        if not (sample := await self._store.sample()).id:
            raise InvalidConfig(
                f"batch {self._table.name!r} has no audit sample yet. Draw a sample first, with "
                f"`agentraft batch audit {self._table.name}` (and --all-voters for an error bound)."
            )
        return sample, [*(await self._store.rows(sample.positions)).values()]

    async def _positions(self, run_ids: Iterable[str]) -> list[int]:
        """Return the rows of those runs that belong to the batch."""
        prefix = f"{self._table.name}."
        keys = {run_id.split(".")[1] for run_id in run_ids if run_id.startswith(prefix)}
        return [*(await self._table.find_positions([*keys])).values()] if keys else []

    async def unlabelled(self, count: int | None = 1) -> list[AuditItem]:
        """Return the next `count` rows without a label or known answer, or all of them for None."""
        _, rows = await self._read()
        wanted = itertools.islice((row for row in rows if row.needs_label), count)
        return [await self._reader.item(row) for row in wanted]

    async def item(self, run_id: str) -> AuditItem:
        """Return a row of the sample as it was drawn, for example to revise its label.

        Args:
            run_id: The `AuditItem.run_id` of the row.
        """
        _, row = await self._sampled_row(run_id)
        return await self._reader.item(row)

    async def claim_next(self, by: str, session: str = "") -> AuditItem | None:
        """Return the next row to label that no other auditor holds, and hold it for five minutes.

        Args:
            by: The auditor's name.
            session: A text that distinguishes auditors who share a name.
        """
        sample, rows = await self._read()
        for row in rows:
            item = f"{sample.id}:{row.position}"
            if row.needs_label and await claim_item(self._client.logs, item, f"{by} {session}"):
                return await self._reader.item(row)
        return None

    async def label(
        self,
        run_id: str,
        label: Judgment | None = None,
        *,
        value: Any = ...,
        fields: Mapping[str, Any] | None = None,
        by: str = "",
        session: str = "",
    ) -> None:
        """Durably record a row's label, which overrides its author's last label or a known answer.

        A confirmed or entered value becomes the row's right answer. It grades every later version,
        whose output waits for review if it differs.

        A changed value of the last step corrects the row's result. Without a coordinator, that
        happens when the batch next runs. Any other wrong output is marked in the row's reason, or
        in the inbox if it is waiting. The step's later outputs then wait for review. Estimates use
        the uncorrected result. In a collected batch, a label changes no result.

        A value that fails the validators of the step's type is rejected, and no label is stored. An
        audit without the pipeline runs no validators, so the batch's next run checks the value. An
        invalid value is then no longer the row's right answer and corrects no result, and the row's
        reason names the problem.

        Args:
            run_id: The `AuditItem.run_id` of the row.
            label: "right" if the item's output and effects are correct. After "wrong" or "unsure",
                all outputs of the row count as wrong.
            value: The correct output, instead of `label`. The item's output is wrong if it differs.
            fields: The correct values of the wrong fields, by paths such as ``lines[2].price``.
            by: The auditor's name, for the log.
            session: See `claim_next`.

        Raises:
            WaitEnded: Another auditor has labelled the row, or the row is being run again.
            InvalidConfig: The label is invalid, the run is not in the sample, or a value was given
                for a run with effects.
        """
        if (label is not None) + (value is not ...) + bool(fields) != 1:
            raise InvalidConfig("Exactly one of label, value and fields must be given.")
        if label not in (None, *get_args(Judgment)):
            raise InvalidConfig(
                f"a label must be one of right, wrong and unsure, got {label!r:.50}. Pass a "
                "correct output as value=."
            )
        logs = self._client.logs
        labeller = (plain_text(by, MAX_BY_CHARS), session)
        # The label is written to the run and to the sample, so two authors must not overlap.
        if not await claim_item(logs, f"label {run_id}", repr(labeller)):
            raise WaitEnded(f"Another auditor is labelling run {run_id}.", run_id=run_id)
        try:
            sample, row = await self._row_to_label(run_id, labeller)
            entered = None if label else _encoded_value(value, fields, row)
            compiled = self._grader.compiled
            if entered and compiled:
                shown = row.outputs[row.shown]
                if problem := find_value_problem(entered, shown, row.step, compiled):
                    raise InvalidConfig(f"run {row.run_id} was not labelled: {problem}")
            await self._label(sample, row, label, entered, labeller)
            if entered and not compiled:
                await list_unchecked(self._table, row.position)
        finally:
            await claim_item(logs, f"label {run_id}", repr(labeller), release=True)

    async def _sampled_row(self, run_id: str) -> tuple[Sample, AuditRow]:
        sample = await self._store.sample()
        rows = await self._store.rows(await self._positions([run_id]))
        row = next((row for row in rows.values() if row.shown and row.run_id == run_id), None)
        if row is None or not sample.id or row.sample != sample.id:
            raise InvalidConfig(f"run_id must be in the audit sample, got {run_id!r:.150}.")
        return sample, row

    async def _row_to_label(
        self, run_id: str, labeller: tuple[str, str]
    ) -> tuple[Sample, AuditRow]:
        sample, row = await self._sampled_row(run_id)
        if row.labeller is not None and labeller not in (row.labeller, (row.labeller[0], "")):
            raise WaitEnded(
                f"{row.labeller[0] or 'Another auditor'} has already labelled run {run_id}. Only "
                "the author can revise a label, in the same browser or with Audit.label.",
                run_id=run_id,
            )
        return sample, row

    async def _label(
        self,
        known: Sample,
        row: AuditRow,
        judgment: Judgment | None,
        value: bytes | None,
        labeller: tuple[str, str],
    ) -> None:
        """Send a label's decision, and then store the label, so that a crash loses no decision."""
        table = self._table
        positions = [row.position]
        [before] = await table.entries(positions)
        is_revision = row.labeller is not None
        with_label = partial(
            add_label,
            source="audit",
            at=time.time(),
            step=row.answered_step,
            content=row.content,
            is_revision=is_revision,
        )
        right = row.outputs[row.shown] if judgment == "right" else value
        marks = {row.mark: judgment == "right"} if judgment in ("right", "wrong") else {}
        row.labeller = labeller
        row.is_unsure = judgment == "unsure"
        await self._grader.grade(row, with_label(before, right, marks), known)
        is_wrong = row.is_labelled_wrong and not row.is_unsure
        marks |= {row.mark: False} if is_wrong else {}
        corrected = value if is_wrong and row.is_last_step else None
        if is_revision or not row.is_unsure:
            is_right = None if row.is_unsure else not is_wrong
            made = await self._reader.decision(row, labeller[0], is_right=is_right)
            await send_label(self._client, table, before, made, corrected, self._grader.compiled)
        entry = await table.update(row.position, lambda _, now: with_label(now, right, marks))

        async def store(sample: Sample, rows: dict[int, AuditRow]) -> None:
            for stored in rows.values():
                stored.is_unsure = row.is_unsure
                stored.labeller = labeller
                if corrected and row.is_result and not stored.is_corrected:
                    sample.corrected += before.accepted != BY_HUMAN
                    stored.is_corrected = True
                await self._grader.grade(stored, entry, sample)
            sample.see(positions, await table.head())

        await self._store.change(known, store, positions)
        await (await Grader.of(self._client, table, self._grader.compiled)).grade_row(entry)

    async def add_answers(self, answers: Mapping[Any, Any]) -> None:
        """Store known answers for the last step, as if they had been in the `answer_column`.

        If the answers favour the rows that differ in an experiment, they count as the labels of a
        comparison. They then train a verifier, but do not measure it.

        An answer from a table never changes a row. For a record with one field, it may be that
        field's value. A class may differ from the declared one in case and spacing. An answer that
        no output could equal, such as an unknown class, stops reports and comparisons with an error
        that quotes it.

        Args:
            answers: The correct outputs, by the id of their row. Blank answers are skipped.

        Raises:
            InvalidConfig: An id is not in the batch, or the audit has no coordinator. No answer is
                stored.
        """
        if self._grader.compiled is None:
            raise InvalidConfig(
                "Known answers must be compared by the pipeline. Pass --pipeline MODULE:NAME, or "
                "the coordinator to Audit."
            )
        given = {text_of_id(key): encode_answer(answer) for key, answer in answers.items()}
        found = list[Entry]()
        async for entries in self._table.scan():
            found += [entry for entry in entries if entry.id is not None and entry.id in given]
        if unknown := given.keys() - {entry.id for entry in found}:
            raise InvalidConfig(
                f"The ids of answers must be rows of batch {self._table.name!r}, got "
                f"{min(map(str, unknown))!r:.100}. If the batch has run only a sample, pass only "
                "its rows, or put the answers in the input's answer_column (--answer-column)."
            )

        grader = Grader.of_pipeline(self._client, self._table, self._grader.compiled)
        values = {one.position: value for one in found if (value := given[one.id])}
        selected = await self._find_selected_rows(values.keys())
        added = []
        for position, value in values.items():
            source: AnswerSource = "comparison" if position in selected else "table"
            added.append((position, partial(_with_added, value, source)))
        for start in range(0, len(added), ROWS_PER_WRITE):
            entries = await self._table.update_many(added[start : start + ROWS_PER_WRITE])
            await note_answers(self._store, self._grader, entries)
            await asyncio.gather(*map(grader.grade_row, entries))

    async def _find_selected_rows(self, answered: Set[int]) -> set[int]:
        """Return the rows of each experiment whose differing rows are answered too often."""
        selected = set[int]()
        name = self._table.name
        for experiment in await read_experiments(self._client.logs, name, await self._table.head()):
            reader = await PairReader.open(self._client, name, experiment, None)
            differing = set[int]()
            equal = set[int]()
            async for pairs in reader.chunks():
                for pair in pairs:
                    (differing if pair.differs else equal).add(pair.old.entry.position)
            p_value = excess_p_value(
                (len(differing & answered), len(differing)), (len(equal & answered), len(equal))
            )
            if p_value < _SELECTION_RISK:
                selected |= differing | equal
        return selected

    async def estimate(self, *, shadow: VerifierLike | None = None) -> AuditEstimate:
        """Return the errors of the sampled results, as they were when they were drawn.

        Args:
            shadow: A verifier to run on the labelled results that may certify a bound. A trained
                classifier also runs on the rows that have trained it.

        Raises:
            VerifierUnavailable: The shadow verifier has failed.
        """
        sample, rows = await self._read()
        # A row without a result cannot change the rate, so its answer need not be compared.
        ordered = [row for row in rows if row.is_result or not row.known_answer]
        results = [row for row in _labelled_prefix(ordered) if row.is_result]
        graded = [(row.grades, row.shown) for row in results if row.grades]
        wrong = sum(shown in grades.wrong for grades, shown in graded)
        head = await self._table.head()
        return AuditEstimate(
            rate=Proportion(wrong, len(graded)).estimate,
            size=sample.size,
            labels=len(graded),
            wrong=wrong,
            unlabelled=sum(row.needs_label for row in rows),
            waiting=sum(
                row.grades is not None for row in ordered[len(_labelled_prefix(ordered)) :]
            ),
            errors=count_errors(graded),
            uncompared=sum(row.needs_label for row in rows if row.known_answer),
            can_grow=sample.size < len(sample.order),
            is_outdated=is_outdated(sample, head),
            collection=head.describe_collection(),
            shadow=None
            if shadow is None
            else await self._shadow(as_verifier(shadow, "shadow"), sample, results),
        )

    async def _shadow(
        self, verifier: Verifier, sample: Sample, rows: list[AuditRow]
    ) -> VerifierReport:
        # A classifier scores every row with weights that have not seen it.
        models = find_self_hosted_models(verifier)
        may_be_seen = bool(models) and all(model.is_classifier for model in models)
        cases = []
        trained = await TrainedRows.read(self._client.logs, models)
        for row in rows:
            if may_be_seen or row.position not in sample.ledger.spent:
                [entry] = await self._table.entries([row.position])
                cases += await self._reader.cases(row, entry, self._grader, sample, only_shown=True)
        if not may_be_seen:
            cases = [case for case in cases if not await trained.includes(case.request.task)]
        if not cases:
            raise InvalidConfig(_NO_FRESH_ROWS)
        class_fields = Shape.decode(rows[0].shape).class_fields()
        return await measure_verifier(verifier, cases, class_fields=class_fields)

    async def cases(self) -> list[LabelledCase]:
        """Return the models' own outputs for all rows with a label or known answer, for training.

        This needs no sample. Rows that are labelled "unsure" or whose logs have expired are
        omitted. Without a coordinator, so are the outputs that only its key could judge.
        Call `mark_trained` if a verifier learns from the cases.
        """
        sample = await self._store.sample()
        uncounted = await self._store.uncounted_positions()
        cases = []
        async for entries in self._table.scan():
            rows = await self._store.training_rows([it.position for it in entries], uncounted)
            for entry in entries:
                row = rows.get(entry.position)
                cases += await self._reader.labelled_cases(entry, row, self._grader, sample)
        return cases

    async def mark_trained(self, cases: Iterable[LabelledCase]) -> None:
        """Record that a verifier has learned from cases, so that their rows never certify a bound.

        This excludes all rows that have a label now. If a case is not from a sample, it excludes
        all present rows, because the others are no longer a random selection. Cases of other
        batches are ignored. Copies of the excluded rows are excluded in every batch of the store.
        """

        async def store(sample: Sample, _: object) -> None:
            sample.see(positions, await self._table.head())
            sample.ledger.spend()

        if positions := await self._positions(case.request.task.id for case in cases):
            await self._store.change(await self._store.sample(), store)
            spent = (await self._store.sample()).ledger.spent
            await add_batch(self._client.logs, self._table, spent)

    async def _certifying(self) -> tuple[Sample, list[AuditRow]]:
        sample, rows = await self._read()
        fresh = [row for row in rows if row.position not in sample.ledger.spent]
        if any(row.is_rechecked for row in rows):
            # The outcome of a row decides whether it is checked, so the rest is no fair sample.
            fresh = [row for row in fresh if not row.is_older]
        rows = _labelled_prefix([row for row in fresh if row.results != []])
        if any(row.results is None or (row.grades and not row.grades.is_final) for row in rows):
            raise InvalidConfig(
                "An error bound requires a complete sample, whose labels were compared by the "
                f"pipeline. Run `agentraft batch audit {self._table.name} --all-voters`, or call "
                "draw(coordinator)."
            )
        if not rows:
            raise InvalidConfig(_NO_FRESH_ROWS)
        return sample, rows

    async def outcomes(self) -> PolicyOutcomes:
        """Return the labelled result of every candidate policy on the rows that may certify."""
        return _outcomes(*await self._certifying())

    async def calibrate(
        self, max_error_rate: float, *, review_cost: float = REVIEW_COST
    ) -> BoundReport:
        """Select the certified policy with the lowest cost of model calls and reviews.

        All tries on a batch share a risk of 10 %. One try covers every limit and any number of
        further labels. A new sample, or a change of a tested label, starts another try.

        A row that stops at an earlier step has not shipped. Certification assumes independent rows,
        and sees only the undeclared children that the sampled rows have started.

        By default, a review is assumed to cost ten calls of the strongest model.

        Args:
            max_error_rate: The bound on the wrong share of the results that ship automatically.
            review_cost: The cost of one review, in calls of the strongest model.

        Returns:
            The report, whose `bound` is None if no policy can be certified.
        """
        known, rows = await self._certifying()
        found = _outcomes(known, rows)

        def digest_results(count: int) -> tuple[int, str]:
            results = [
                [(row.is_shipped, row.is_wrong) for row in outcomes[:count]]
                for outcomes in found.outcomes.values()
            ]
            return count, short_digest(results)

        async def certify(sample: Sample, _: object) -> BoundReport:
            ledger = sample.ledger
            ledger.tries += ledger.tested is not None and ledger.tested != digest_results(
                ledger.tested[0]
            )
            ledger.tested = digest_results(len(rows))
            sample.see([rows[-1].position], await self._table.head())
            return found.certify(max_error_rate, review_cost=review_cost, tries=ledger.tries)

        report = await self._store.change(known, certify)
        if report.selected is None:
            return report
        at = report.policies.index(report.selected)
        shipped = [
            (row.grades, row.results[at].output) for row in rows if row.grades and row.results
        ]
        return replace(report, errors=count_errors(shipped))


def _with_added(value: bytes, source: AnswerSource, _: Head, entry: Entry) -> Entry:
    return with_added(entry, value, source)


def _encoded_value(value: Any, fields: Mapping[str, Any] | None, row: AuditRow) -> bytes:
    """Return a labeller's correct value. A record or list may be given as JSON text."""
    if row.effects:
        raise InvalidConfig("A run with effects must be labelled right, wrong or unsure.")
    shown = decode_output(row.outputs[row.shown])
    if fields:
        return encode_output(Draft(shown, (), Shape.decode(row.shape)).with_answers(fields))
    return entered_value(value, shown)


def _labelled_prefix(rows: list[AuditRow]) -> list[AuditRow]:
    """Return the rows before the first unlabelled row, because skipping hard rows is a bias."""
    return list(itertools.takewhile(lambda row: not row.needs_label, rows))


def _outcomes(sample: Sample, rows: list[AuditRow]) -> PolicyOutcomes:
    assert sample.candidates is not None
    policies, names, uncovered = sample.candidates
    strongest = names[STRONGEST].stages[0][0].number if STRONGEST in names else 0
    unit = statistics.fmean([row.draws[strongest].usd or 0 for row in rows if row.draws] or [0])
    is_priced = unit > 0 and not any(
        None in (draw.usd, draw.verdict_usd) for row in rows for draw in row.draws
    )
    fleet = sorted({version for row in rows for version in row.fleet})
    if len(fleet) > len({version.rpartition(":")[0] for version in fleet}):
        raise InvalidConfig(
            f"One version of a deployed verifier must have verified all rows, got {fleet}. Run a "
            "new batch."
        )
    outcomes: dict[Policy, list[LabelledResult]] = {policy: [] for policy in policies}
    for row in rows:
        for policy, (output, is_known, calls, usd) in zip(policies, row.results or (), strict=True):
            # An unknown result counts as the worst case, which keeps the bound valid.
            is_wrong = not is_known or (row.grades is not None and output in row.grades.wrong)
            cost = usd / unit if is_priced else calls
            outcomes[policy].append(LabelledResult(is_wrong or output is not None, is_wrong, cost))
    return PolicyOutcomes(
        step=rows[0].step,
        digests=sample.digests,
        names=names,
        outcomes=outcomes,
        is_priced=is_priced,
        uncovered=uncovered,
        fleet=tuple(fleet),
    )
