"""One call of `Batch.diagnose`, from its forecast to its confirmation.

Erasing rows or finishing further ones can change the draw, but the rows of a confirmation stay out
of it. Only another plan needs a new confirmation. The total cost and the budget then omit the
earlier one.
"""

import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from numbers import Real
from statistics import fmean

from msgspec import structs

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.settings import validate_settings
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._util.display import in_notebook
from agentraft_ray._util.identity import digest_of_parts, experiment_prefix, is_experiment
from agentraft_ray._util.terminal import stderr_is_terminal
from agentraft_ray.batch._context import BatchContext
from agentraft_ray.batch._diagnosis.choice import Plan, add_reviews, choose_votes
from agentraft_ray.batch._diagnosis.confirmation import grade_confirmation
from agentraft_ray.batch._diagnosis.diagnosis import Diagnosis
from agentraft_ray.batch._diagnosis.findings import StepFinding, examine
from agentraft_ray.batch._diagnosis.following import follow, needs_receipts
from agentraft_ray.batch._diagnosis.forecast import describe_forecast
from agentraft_ray.batch._diagnosis.judging import Judged, judge_steps, with_judge
from agentraft_ray.batch._diagnosis.probe_step import NO_CHECK, build_probe_pipeline
from agentraft_ray.batch._diagnosis.prober import Prober, ProbesPaused, explain_pause
from agentraft_ray.batch._diagnosis.ranking import with_plan
from agentraft_ray.batch._diagnosis.stored_rows import RowSample, draw_rows
from agentraft_ray.batch._diagnosis.subjects import (
    Models,
    Subject,
    find_subjects,
    protect,
)
from agentraft_ray.batch._quality.comparer import compare_batches
from agentraft_ray.batch._quality.experiment import BatchExperiment, Confirm
from agentraft_ray.batch._quality.grading import Grader
from agentraft_ray.batch._results import BatchStatus
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.outcomes import refresh_rows
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.batch._running.commands import wrap_pipeline
from agentraft_ray.batch._running.experiments import drive_experiment
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Step
from agentraft_ray.taxonomy import FREE, Cost
from agentraft_ray.verifier._base import Verifier


@dataclass(kw_only=True)
class BatchDiagnosis:
    """One call of `Batch.diagnose`, which describes the attributes."""

    context: BatchContext
    models: Models
    judge: Verifier | None
    target: float | None
    sample: int
    budget: Budget | None
    read_only: frozenset[str]
    confirm: bool | Confirm
    dry_run: bool
    progress: Callable[[BatchStatus], None] | None
    _table: BatchTable = field(init=False)
    _drawn: RowSample = field(init=False)
    _findings: list[StepFinding] = field(default_factory=list, init=False)
    _judged: list[Judged] = field(default_factory=list, init=False)
    _needs_receipts: bool = field(default=False, init=False)
    _probes: int = field(default=0, init=False)
    _spent: Cost = field(default=FREE, init=False)
    _has_estimates: bool = field(default=False, init=False)

    async def run(self, table: BatchTable) -> Diagnosis:
        """Start or continue the diagnosis of a batch."""
        coordinator = self.context.require_coordinator()
        self._table = table
        await refresh_rows(coordinator.client, table)
        await self._check_and_draw(coordinator)
        rows = self._drawn.rows
        subjects, judged, unmeasured = await find_subjects(
            coordinator.client,
            coordinator.compiled,
            rows,
            self.models,
            has_judge=self.judge is not None,
        )
        rules = self._build_experiment(coordinator)
        entries = [row.entry for row in rows]
        await rules.check_read_only(entries)
        rules.confirm_tools(await rules.list_known_tools(entries))
        self.read_only = rules.read_only
        forecast = describe_forecast(
            subjects,
            self._drawn,
            judged=len(judged),
            sample=self.sample,
            has_target=self.target is not None,
        )
        found = Diagnosis(forecast=forecast, unmeasured=unmeasured, target=self.target)
        if self.dry_run:
            return found
        if self.context.shows_progress and (in_notebook() or stderr_is_terminal()):
            print(forecast, file=sys.stderr)
        try:
            unmeasured = unmeasured | await self._measure(subjects, judged)
        except ProbesPaused as pause:
            found = replace(found, pause=str(pause))
        else:
            found = await self._choose(replace(found, unmeasured=unmeasured))
        return replace(
            found,
            probes=self._probes,
            cost=self._spent.view(),
            is_cost_estimated=self._has_estimates,
        )

    def _charge(self, head: Head) -> None:
        self._spent += head.cost.cost()
        self._has_estimates |= head.has_estimates

    async def _check_and_draw(self, coordinator: CoordinatorPort) -> None:
        table = self._table
        if is_experiment(table.name):
            raise InvalidConfig(f"A diagnosis needs a batch, got the experiment {table.name!r}.")
        if type(self.sample) is not int or self.sample < 0:
            raise InvalidConfig(f"sample must be a number of rows or 0, got {self.sample!r}.")
        for role, model in self.models._asdict().items():
            if not isinstance(model, str):
                raise InvalidConfig(f"{role} must be the name of one model, got {model!r}.")
        is_share = isinstance(self.target, Real) and 0 < self.target < 1
        if self.target is not None and not (is_share and self.sample):
            raise InvalidConfig(
                f"target must be between 0 and 1, and needs a confirmation, got {self.target!r} "
                f"with sample={self.sample}."
            )
        steps = coordinator.compiled.pipeline.block
        acting = [node for step in steps for node in step._acting_nodes]
        if acting and self.sample:
            raise InvalidConfig(
                f"A confirmation must have no Node(acts=True), got {', '.join(acting)}. Its "
                'actions would happen again. Make them effects and write acts="declared", or omit '
                "the confirmation with sample=0 (--sample 0)."
            )
        if self.judge is not None and (missing := self.judge.missing()):
            raise InvalidConfig(f"The judge must be able to run. {' '.join(missing)}")
        validate_settings(budget=self.budget)
        head = await table.head()
        stored = head.settings
        self.budget = self.budget or Budget(tokens=stored.budget_tokens, usd=stored.budget_usd)
        version = PipelineVersion.of(coordinator.compiled, head).id
        grader = Grader.of_pipeline(coordinator.client, table, coordinator.compiled)
        self._drawn = await draw_rows(grader, version, confirms=self.sample > 0)
        has_answers = all(row.entry.right_answer() for row in self._drawn.rows)
        if self.target is not None and not has_answers:
            raise InvalidConfig(
                "target needs a known answer for each row, because the models' shared errors are "
                "invisible without them. Run the batch with answer_column=, or omit target."
            )

    def _build_experiment(self, runner: CoordinatorPort) -> BatchExperiment:
        """Return an experiment on the rows that were not drawn, with the remaining budget."""
        budget = self.budget
        assert budget is not None
        if budget.tokens is not None:
            budget = replace(budget, tokens=max(0, budget.tokens - self._spent.tokens))
        if budget.usd is not None:
            budget = replace(budget, usd=max(0.0, budget.usd - self._spent.usd_at_least))
        return BatchExperiment(
            runner=runner,
            batch=self._table,
            drive=partial(drive_experiment, runner.client, runner, self.progress),
            sample=self.sample,
            budget=budget,
            read_only=self.read_only,
            confirm=self.confirm,
            excluded=self._drawn.keys,
            needs_receipts=self._needs_receipts,
        )

    async def _measure(self, subjects: Sequence[Subject], judged: Sequence[int]) -> dict[str, str]:
        """Run the probes, and return the reasons for the steps that they could not measure."""
        unmeasured = dict[str, str]()
        rows = self._drawn.rows
        confirms_effects = self.sample > 0 and any(row.entry.effects for row in rows)
        if subjects or confirms_effects:
            voting = [subject.protected("escalate") for subject in subjects]
            async with self._open_prober(voting) as prober:
                self._findings, unmeasured = await examine(prober, subjects)
                await follow(prober, self._findings)
                may_plan = judged or any(finding.is_harmful for finding in self._findings)
                if confirms_effects and (may_plan or self.target is not None):
                    self._needs_receipts = await needs_receipts(prober, self._findings, rows)
        if judged and self.judge is not None:
            steps = self.context.require_coordinator().compiled.pipeline.block
            checked = [with_judge(steps[position], self.judge) for position in judged]
            async with self._open_prober(checked, self.judge) as prober:
                self._judged, unjudged = await judge_steps(prober, judged, rows)
            unmeasured |= unjudged
        return unmeasured

    @contextlib.asynccontextmanager
    async def _open_prober(
        self, protected: Iterable[Step], judge: Verifier | None = None
    ) -> AsyncIterator[Prober]:
        """Yield the prober, with the stored probes of this version and these models or judge."""
        rules = self._build_experiment(self.context.require_coordinator())
        compiled = rules.runner.compiled
        with_models = protect(compiled.pipeline, protected)
        pipeline = build_probe_pipeline(compiled.pipeline, compiled.plan.spec, with_models, judge)
        runner = await wrap_pipeline(self.context, pipeline, NO_CHECK)
        settings = validate_settings(budget=rules.budget)

        def configure(own: Head) -> None:
            own.settings = structs.replace(own.settings, max_failure_rate=None, **settings)

        try:
            head = await self._table.head()
            version = PipelineVersion.of(compiled, head)
            names = self.models if judge is None else (judge.identity, runner.compiled.code)
            parts = version.id, version.code, runner.compiled.version, *names
            suffix = digest_of_parts(head.salt, *map(str.encode, parts)).hex()[:6]
            table = BatchTable(runner.client.logs, experiment_prefix(self._table.name) + suffix)
            await rules.create(table, head, has_probes=True)
            earlier = (await table.change_head(configure)).size
            drive = partial(drive_experiment, runner.client, runner, self.progress)
            try:
                yield Prober(rules, table, drive, earlier)
            finally:
                probes = await table.head()
                self._probes += probes.ended
                self._charge(probes)
                self.read_only = rules.read_only  # Further tools may have been confirmed.
        finally:
            await runner.close()

    async def _choose(self, found: Diagnosis) -> Diagnosis:
        """Choose and confirm the votes, and add reviews if they miss the target."""
        plan = choose_votes(self._findings, takes_all=self.target is not None)
        found = await self._confirm(found, plan)
        if self.target is None or (found.plan and found.confirmed is None):
            return found
        if found.confirmed is None:  # No vote helps, so the batch itself shows the wrong rows.
            wrong = fmean(row.is_right is False for row in self._drawn.rows)
        else:
            wrong = found.confirmed.wrong.rate or 0.0
        if 1 - wrong >= self.target:
            return found
        reviewed = add_reviews(self._findings, plan, 1 - (1 - self.target) / wrong)
        return found if reviewed == plan else await self._confirm(found, reviewed)

    async def _confirm(self, found: Diagnosis, plan: Plan) -> Diagnosis:
        """Return the diagnosis with a plan, and with its experiment unless `sample` is 0."""
        found = with_plan(found, self._findings, self._judged, plan, self._drawn.usd)
        if not found.plan:
            return found
        steps = [finding.subject.protected(protection) for finding, protection in plan.items()]
        if self.judge is not None:
            suspects = (verdicts.step for verdicts in self._judged if verdicts.is_suspect)
            steps += [with_judge(step, self.judge) for step in suspects]
        pipeline = protect(self.context.require_coordinator().compiled.pipeline, steps)
        found = replace(found, pipeline=pipeline)
        if not self.sample:
            return found
        runner = await wrap_pipeline(self.context, pipeline)
        client = runner.client
        try:
            experiment = self._build_experiment(runner)
            name = await experiment.run((await self._table.head()).settings, None)
            comparison = await compare_batches(client, self._table.name, name, runner.compiled)
            confirmed, changes = await grade_confirmation(
                client, comparison, runner.compiled, self._findings
            )
            head = await BatchTable(client.logs, name).head()
            self._charge(head)
        finally:
            await runner.close()
        # The plan keeps the prompts, so it loses a saving only if the batch has had one.
        if not any(row.entry.run_cost.cached_tokens for row in self._drawn.rows):
            comparison = replace(comparison, has_missed_cache=False)
        if comparison.pause and head.pause:
            comparison = replace(comparison, pause=explain_pause(head.pause[0], comparison.pause))
        return replace(
            found,
            comparison=comparison,
            confirmed=confirmed,
            changes={name: changes[name] for name in found.plan if name in changes},
            pause=comparison.pause,
        )
