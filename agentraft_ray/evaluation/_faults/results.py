"""Combines the results of an evaluation's rows, and describes what they leave untested."""

from collections import Counter
from collections.abc import (
    Collection,
    Iterator,
    Sequence,
)

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._util.display import format_count
from agentraft_ray.batch._quality.disk_list import DiskList
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.evaluation._faults.rows import (
    Case,
    Coverage,
    Experiment,
    TaskResult,
)
from agentraft_ray.evaluation._faults.trials import (
    CleanRun,
    Evaluation,
    Forecast,
    RealError,
    Trial,
    TrialRun,
)

_MAX_LISTED = 25


class Results:
    """The results of the rows so far."""

    def __init__(self, experiment: Experiment, compiled: CompiledPipeline, cipher: Cipher) -> None:
        self._experiment = experiment
        self._compiled = compiled
        self._trials = DiskList(Trial, cipher)
        self._clean_runs = DiskList(CleanRun, cipher)
        self._real_errors = DiskList(RealError, cipher)
        self._coverage = Coverage()
        self._stale_reads = Counter[str]()
        self._planned_trials = self._planned_calls = 0

    def add_replay(self, result: TaskResult, case: Case) -> None:
        assert case.error is not None
        failure = TrialRun(
            outcome="inconclusive", detail=result.clean.skipped, spent=result.clean.spent
        )
        self._real_errors.extend([result.real_error or case.error.result(case.task_id, failure)])

    def add(self, result: TaskResult) -> None:
        self._real_errors.extend([result.real_error] if result.real_error else [])
        self._clean_runs.extend([result.clean])
        self._trials.extend(result.trials)
        self._coverage.update(result.coverage)
        self._stale_reads.update(filter(None, (one.verified.stale_read for one in result.trials)))
        self._planned_trials += result.planned_trials
        self._planned_calls += result.planned_calls

    def evaluation(self, tasks: int, incomplete: str, notes: Sequence[str]) -> Evaluation:
        """Return the records of an evaluation whose input has this many tasks."""
        experiment = self._experiment
        plan = self._compiled.plan
        forecast = None
        if experiment.dry_run and not incomplete:
            scale = tasks / (len(self._clean_runs) or 1)
            forecast = Forecast(
                tasks, round(scale * self._planned_trials), round(scale * self._planned_calls)
            )
        is_whole = bool(self._trials) and not incomplete and not experiment.trial
        return Evaluation(
            pipeline=self._compiled.pipeline.name,
            steps=tuple(map(plan.name, range(plan.size))),
            mode=experiment.mode,
            seed=experiment.seed,
            has_scorer=experiment.scorer is not None
            or any(run.is_correct is not None or run.unprotected for run in self._clean_runs),
            clean_runs=self._clean_runs,
            trials=self._trials,
            incomplete=incomplete,
            untested=tuple(sorted(self._coverage.untested)),
            warnings=(*self._warnings(), *notes, *(self._describe_unused() if is_whole else ())),
            forecast=forecast,
            real_errors=self._real_errors,
        )

    def _warnings(self) -> Iterator[str]:
        experiment = self._experiment
        coverage = self._coverage
        tasks = format_count(len(self._clean_runs), "task")
        differing = Counter(run.is_correct for run in self._clean_runs if run.controls_differing)
        if differing[True]:
            yield (
                f"{differing[True]} of {tasks} failed or went wrong in a repetition "
                "without a fault, so some stopped and silent trials have another cause."
            )
        if differing[None]:
            yield (
                f"{differing[None]} of {tasks} ended differently in a repetition "
                "without a fault, so a difference from the clean run proves nothing. Pass a "
                "scorer."
            )
        if self._experiment.mode == "full" and any(
            step.needs_approval or step.approve_before for step in self._compiled.pipeline.block
        ):
            yield (
                "Approvals that the clean run needed were granted without review, so faults that "
                "a reviewer would notice count as silent."
            )
        if reads := self._stale_reads:
            trials = format_count(reads.total(), "trial is", "trials are")
            yield (
                f"{trials} inconclusive because of a read after a stubbed effect. {min(reads)} If "
                "no effect changes a tool's results, list it in independent_reads= "
                "(--independent-read)."
            )
        if tools := coverage.tools.difference(experiment.safety.allowed or ()):
            yield (
                "These tools are declared neither as effects nor as read-only, and have run: "
                f"{_format_names(tools)}."
            )
        if coverage.stale_rules:
            yield (
                "These guard rules object to the stored runs' own effects, perhaps because the "
                f"effects have already happened: {_format_names(coverage.stale_rules)}. "
                "Trials in which they object are inconclusive. Test them with tasks that have not "
                "run."
            )
        if experiment.faults and coverage.uncovered:
            yield f"No faults were injected into {_format_names(coverage.uncovered, '; ')}."

    def _describe_unused(self) -> Iterator[str]:
        experiment = self._experiment
        coverage = self._coverage
        if arguments := coverage.arguments - coverage.tested:
            yield f"No trial changed these arguments: {_format_names(arguments)}."
        if nodes := coverage.nodes - coverage.tested - coverage.parts:
            yield f"No trial changed a value in {_format_names(nodes)}."
        wanted = {
            fault.name
            for fault in experiment.faults
            if any(experiment.injects(fault, kind) for kind in fault.sites)
        }
        if omitted := {fault.name for fault in experiment.faults} - wanted:
            names = _format_names(omitted)
            yield f"The mode {experiment.mode!r} cannot test these faults: {names}."
        if stubs := experiment.safety.stubs.keys() - coverage.stubs:
            yield f"These stubs were never called: {_format_names(stubs)}. Check their names."
        if unused := wanted - coverage.faults:
            reason = "found nothing to change"
            reason += " or were not sampled" if experiment.max_trials else ""
            yield f"These faults {reason}, and were not tested: {_format_names(unused)}."


def _format_names(names: Collection[str], separator: str = ", ") -> str:
    more = [f"and {len(names) - _MAX_LISTED} more"] if len(names) > _MAX_LISTED else []
    return separator.join([*sorted(names)[:_MAX_LISTED], *more])
