"""One call of `Batch.diagnose`, from its forecast to its confirmation."""

import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from msgspec import structs

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.settings import validate_settings
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._util.display import format_count, in_notebook, price_text
from agentraft_ray._util.identity import digest_of_parts, experiment_prefix, is_experiment
from agentraft_ray._util.terminal import stderr_is_terminal
from agentraft_ray.batch._context import BatchContext
from agentraft_ray.batch._diagnosis.choice import (
    Plan,
    add_reviews,
    choose_votes,
    list_plans,
    score_plan,
    score_step,
)
from agentraft_ray.batch._diagnosis.confirmation import grade_confirmation
from agentraft_ray.batch._diagnosis.diagnosis import Diagnosis, StepDiagnosis
from agentraft_ray.batch._diagnosis.findings import FIRST_SPOT_CHECKS, QUIET_ROWS, Finding, examine
from agentraft_ray.batch._diagnosis.following import follow
from agentraft_ray.batch._diagnosis.probe_step import NO_CHECK, build_probe_pipeline
from agentraft_ray.batch._diagnosis.prober import Prober, ProbesPaused
from agentraft_ray.batch._diagnosis.stored_rows import RowSample, draw_rows
from agentraft_ray.batch._diagnosis.subjects import Models, Subject, find_subjects, protect
from agentraft_ray.batch._quality.comparer import compare_batches
from agentraft_ray.batch._quality.experiment import BatchExperiment, Confirm
from agentraft_ray.batch._results import BatchStatus
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.outcomes import refresh_rows
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.batch._running.commands import wrap_pipeline
from agentraft_ray.batch._running.experiments import drive_experiment
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import Budget
from agentraft_ray.taxonomy import FREE, Cost, CostView

__all__ = ["BatchDiagnosis"]


@dataclass(kw_only=True)
class BatchDiagnosis:
    """One call of `Batch.diagnose`, which describes the attributes."""

    context: BatchContext
    models: Models
    target: float | None
    sample: int
    budget: Budget | None
    read_only: frozenset[str]
    confirm: bool | Confirm
    dry_run: bool
    progress: Callable[[BatchStatus], None] | None
    _spent: Cost = field(default=FREE, init=False)

    async def run(self, table: BatchTable) -> Diagnosis:
        """Start or continue the diagnosis of a batch."""
        coordinator = self.context.require_coordinator()
        await refresh_rows(coordinator.client, table)
        head = await table.head()
        self._check(table, head)
        version = PipelineVersion.of(coordinator.compiled, head)
        drawn = await draw_rows(coordinator.client, table, version.id, confirms=self.sample > 0)
        subjects, unmeasured = find_subjects(coordinator.compiled, drawn.rows, self.models)
        if self.target is not None and not all(row.entry.right_answer() for row in drawn.rows):
            raise InvalidConfig(
                "target needs a known answer for each row, because the models' shared errors are "
                "invisible without them. Run the batch with answer_column=, or omit target."
            )
        rules = self._build_experiment(coordinator, table, drawn)
        rules.confirm_tools(await rules.list_known_tools([row.entry for row in drawn.rows]))
        found = Diagnosis(
            forecast=self._forecast(subjects, drawn), unmeasured=unmeasured, target=self.target
        )
        if self.dry_run:
            return found
        if self.context.shows_progress and (in_notebook() or stderr_is_terminal()):
            print(found.forecast, file=sys.stderr)
        async with self._open_prober(rules, subjects, version.code) as prober:
            try:
                findings, unmeasured = await examine(prober, subjects)
                await follow(prober, findings)
                found = replace(found, unmeasured=found.unmeasured | unmeasured)
            except ProbesPaused as pause:
                findings = []
                found = replace(found, pause=str(pause))
            probes = await prober.table.head()
        self.read_only = rules.read_only  # It includes the tools that were confirmed meanwhile.
        self._spent = probes.cost.cost()
        found = replace(found, probes=probes.ended)
        return await self._choose(found, findings, table, drawn)

    def _check(self, table: BatchTable, head: Head) -> None:
        if is_experiment(table.name):
            raise InvalidConfig(f"A diagnosis needs a batch, got the experiment {table.name!r}.")
        if type(self.sample) is not int or self.sample < 0:
            raise InvalidConfig(f"sample must be a number of rows or 0, got {self.sample!r}.")
        if self.target is not None and not (0 < self.target < 1 and self.sample):
            raise InvalidConfig(
                f"target must be between 0 and 1, and needs a confirmation, got {self.target!r} "
                f"with sample={self.sample}."
            )
        validate_settings(budget=self.budget)
        stored = head.settings
        self.budget = self.budget or Budget(tokens=stored.budget_tokens, usd=stored.budget_usd)

    def _forecast(self, subjects: Sequence[Subject], drawn: RowSample) -> str:
        least = most = own = protected = 0.0
        for subject in subjects:
            prices = subject.prices
            rows = len(subject.rows)
            least += min(rows, QUIET_ROWS) * prices.second + FIRST_SPOT_CHECKS * prices.strong
            most += rows * (prices.second + prices.strong)
            own += prices.own
            protected += sum(prices)
        text = (
            f"Forecast: probing {format_count(len(subjects), 'step')} on up to {len(drawn.rows)} "
            f"rows costs about {_usd_text(least)} if no step errs, and {_usd_text(most)} if all do."
        )
        if rows := min(self.sample, drawn.others):
            cost = sum(row.entry.run_cost.usd_at_least for row in drawn.rows) / len(drawn.rows)
            highest = rows * (cost + protected - own) * (1 if self.target is None else 2)
            text += (
                f" Confirming a plan on {rows:,} other rows adds {_usd_text(rows * cost)} to "
                f"{_usd_text(highest)}."
            )
        return text

    def _build_experiment(
        self, runner: CoordinatorPort, table: BatchTable, drawn: RowSample
    ) -> BatchExperiment:
        """Return an experiment on the rows that were not drawn, with the remaining budget."""
        budget = self.budget
        assert budget is not None
        if budget.tokens is not None:
            budget = replace(budget, tokens=max(0, budget.tokens - self._spent.tokens))
        if budget.usd is not None:
            budget = replace(budget, usd=max(0.0, budget.usd - self._spent.usd_at_least))
        drive = partial(drive_experiment, runner.client, runner, self.progress)
        return BatchExperiment(
            runner, table, drive, self.sample, budget, self.read_only, self.confirm, drawn.keys
        )

    @contextlib.asynccontextmanager
    async def _open_prober(
        self, rules: BatchExperiment, subjects: Sequence[Subject], code: str
    ) -> AsyncIterator[Prober]:
        """Yield the prober, with the stored probes of this version and these models."""
        compiled = rules.runner.compiled
        protected = protect(compiled.pipeline, dict.fromkeys(subjects, "escalate"))
        pipeline = build_probe_pipeline(compiled.pipeline, compiled.plan.spec, protected)
        with_probes = await wrap_pipeline(self.context, pipeline, NO_CHECK)
        try:
            head = await rules.batch.head()
            parts = compiled.version, code, with_probes.compiled.version, *self.models
            suffix = digest_of_parts(head.salt, *map(str.encode, parts)).hex()[:6]
            table = BatchTable(
                with_probes.client.logs, experiment_prefix(rules.batch.name) + suffix
            )
            await rules.create(table, head, has_probes=True)
            settings = validate_settings(budget=self.budget)

            def configure(own: Head) -> None:
                own.settings = structs.replace(own.settings, max_failure_rate=None, **settings)

            await table.change_head(configure)
            drive = partial(drive_experiment, with_probes.client, with_probes, self.progress)
            yield Prober(rules, table, drive)
        finally:
            await with_probes.close()

    async def _choose(
        self, found: Diagnosis, findings: Sequence[Finding], table: BatchTable, drawn: RowSample
    ) -> Diagnosis:
        """Choose and confirm the votes, and add reviews if they miss the target."""
        plan = choose_votes(findings, takes_all=self.target is not None)
        found = await self._confirm(found, findings, plan, table, drawn)
        if self.target is None or found.confirmed is None:
            return found
        wrong = found.confirmed.wrong.rate or 0.0
        if 1 - wrong >= self.target:
            return found
        reviewed = add_reviews(findings, plan, 1 - (1 - self.target) / wrong)
        return await self._confirm(found, findings, reviewed, table, drawn)

    async def _confirm(
        self,
        found: Diagnosis,
        findings: Sequence[Finding],
        plan: Plan,
        table: BatchTable,
        drawn: RowSample,
    ) -> Diagnosis:
        """Return the diagnosis with a plan, and with its experiment unless `sample` is 0."""
        found = _with_plan(replace(found, cost=self._spent.view()), findings, plan)
        if not plan:
            return found
        by_subject = {finding.subject: protection for finding, protection in plan.items()}
        pipeline = protect(self.context.require_coordinator().compiled.pipeline, by_subject)
        found = replace(found, pipeline=pipeline)
        if not self.sample:
            return found
        runner = await wrap_pipeline(self.context, pipeline)
        try:
            experiment = self._build_experiment(runner, table, drawn)
            name = await experiment.run((await table.head()).settings, None)
            client = runner.client
            comparison = await compare_batches(client, table.name, name, runner.compiled)
            confirmed = await grade_confirmation(client, comparison, runner.compiled)
            self._spent += (await BatchTable(client.logs, name).head()).cost.cost()
        finally:
            await runner.close()
        return replace(
            found,
            comparison=comparison,
            confirmed=confirmed,
            cost=self._spent.view(),
            pause=comparison.pause,
        )


def _with_plan(found: Diagnosis, findings: Sequence[Finding], plan: Plan) -> Diagnosis:
    """Return the diagnosis with its ranked steps and the lines to paste."""
    if not findings:
        return found
    usd = score_plan(findings, {}).usd

    def rank(finding: Finding) -> tuple[bool, float]:
        return finding.is_harmful, score_step(finding, None).overruled

    steps = [
        StepDiagnosis(
            name=finding.subject.step.name,
            rows=finding.rows,
            disputed=finding.disputes / finding.rows,
            overruled=finding.overruled_rate,
            followed=len(finding.followed),
            harmful=sum(finding.followed),
            fields=tuple(name for name, _ in finding.fields.most_common()),
            advice=plan.get(finding),
            added_cost=(score_step(finding, plan.get(finding)).usd - score_step(finding, None).usd)
            / usd,
        )
        for finding in sorted(findings, key=rank, reverse=True)
    ]
    lines = {
        finding.subject.step.name: finding.subject.line(plan[finding])
        for finding in findings
        if finding in plan
    }
    scores = [score_plan(findings, each) for each in list_plans(findings)]
    curve = tuple((score.usd / usd, score.overruled) for score in scores)
    return replace(found, steps=tuple(steps), plan=lines, _curve=curve)


def _usd_text(usd: float) -> str:
    return price_text(CostView(usd=usd))
