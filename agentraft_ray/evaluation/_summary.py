"""The statistics of an evaluation, and the pairwise comparison of two evaluations."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

from agentraft_ray._util.intervals import Estimate, clustered_change, clustered_rate
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._suggestions import Suggestion, suggestions_for
from agentraft_ray.evaluation._trials import (
    CleanRun,
    Evaluation,
    Mode,
    Trial,
    TrialOutcome,
    TrialRun,
)
from agentraft_ray.taxonomy import CostView

__all__ = [
    "OUTCOMES",
    "Cell",
    "CellChange",
    "Comparison",
    "EvaluationSummary",
    "Outcomes",
    "compare",
    "is_silent",
    "summarize",
]

K = TypeVar("K", bound=Hashable)
T = TypeVar("T")

OUTCOMES: Mapping[Mode, tuple[TrialOutcome, ...]] = {
    "full": ("recovered", "stopped", "harmless", "silent"),
    "detect": ("detected", "missed"),
}
_NATURAL = ("right", "wrong", "stopped")
_MAX_EXAMPLES = 10


@dataclass(frozen=True, slots=True)
class Outcomes:
    """The outcomes of a group of trials.

    Attributes:
        counts: The number of trials by outcome, including "inconclusive".
        rates: The share of each outcome among the conclusive trials.
    """

    counts: dict[str, int]
    rates: dict[str, Estimate]


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """The results of injecting one kind of fault, or all kinds, into one step.

    Attributes:
        step: The step.
        fault: The name of the fault, or "" for all faults.
        trials: The number of conclusive trials.
        inconclusive: The number of other trials.
        silent: The number of undetected faults (the outcome "silent", or "missed" in the mode
            "detect").
        silent_rate: `silent` as a share of `trials`.
        caught_by: The number of faults that each verifier or guard rule caught, highest first.
    """

    step: str
    fault: str
    trials: int
    inconclusive: int
    silent: int
    silent_rate: Estimate
    caught_by: dict[str, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationSummary:
    """The statistics of an evaluation. All intervals are clustered by task.

    Attributes:
        silent_rate: The share of conclusive trials whose fault went undetected (the outcome
            "silent", or "missed" in the mode "detect").
        verified: The outcomes with the pipeline's verifiers and guards.
        unverified: The outcomes without them, or None if those runs were skipped.
        steps: The results of each step.
        matrix: The results of each kind of fault in each step.
        weakest_step: The step whose silent rate has the highest lower bound, or None if no fault
            was silent.
        suggestions: Checks for the weakest step, most urgent first.
        false_alarm_rate: The share of fault-free (clean) runs in which a verifier or guard
            objected.
        false_alarms: The number of those objections by verifier or guard rule.
        natural: How the scorer rated the runs without a fault: "right", "wrong" or "stopped". None
            without a scorer.
        natural_unprotected: Like `natural`, but for the runs without verifiers and guards, or None
            if those runs were skipped.
        clean_cost: The mean cost of a clean run.
        verification_cost: The mean cost of verification in a clean run.
        recovery_cost: The mean extra cost of a recovered fault, or None if there was none.
        spent: The total cost of the work that the evaluation ran live.
        examples: Silent trials, from as many different steps and faults as possible.
    """

    silent_rate: Estimate
    verified: Outcomes
    unverified: Outcomes | None
    steps: tuple[Cell, ...]
    matrix: tuple[Cell, ...]
    weakest_step: str | None
    suggestions: tuple[Suggestion, ...]
    false_alarm_rate: Estimate
    false_alarms: dict[str, int]
    natural: Outcomes | None
    natural_unprotected: Outcomes | None
    clean_cost: CostView | None
    verification_cost: CostView | None
    recovery_cost: CostView | None
    spent: CostView
    examples: tuple[Trial, ...]


def is_silent(run: TrialRun) -> bool:
    """Return True if a trial's fault caused harm and was not detected."""
    return run.outcome in ("silent", "missed")


def summarize(evaluation: Evaluation) -> EvaluationSummary:
    """Return the statistics of an evaluation."""
    order = {step: position for position, step in enumerate(evaluation.steps)}
    trials = sorted(
        evaluation.trials,
        key=lambda trial: (order.get(trial.step, len(order)), trial.step, trial.fault, trial.id),
    )
    by_step = _grouped(trials, lambda trial: trial.step)
    steps = tuple(_cell(step, "", found) for step, found in by_step.items())
    weakest = max(
        (cell for cell in steps if cell.silent),
        key=lambda cell: (cell.silent_rate.low, cell.silent),
        default=None,
    )
    weak = (
        [trial for trial in by_step[weakest.step] if is_silent(trial.verified)] if weakest else []
    )
    names, clean = OUTCOMES[evaluation.mode], evaluation.clean_runs
    verified = _outcomes([(trial.task_id, trial.verified.outcome) for trial in trials], names)
    bare = [(trial.task_id, trial.unverified) for trial in trials if trial.unverified is not None]
    unprotected = [(run.task_id, run.unprotected) for run in clean if run.unprotected is not None]
    # Exclude the stored runs that could not be used.
    measured = [run for run in clean if run.verdicts or run.cost != CostView()]
    return EvaluationSummary(
        silent_rate=verified.rates[names[-1]],
        verified=verified,
        unverified=_outcomes([(task, run.outcome) for task, run in bare], names) if bare else None,
        steps=steps,
        matrix=tuple(
            _cell(*key, found)
            for key, found in _grouped(trials, lambda trial: (trial.step, trial.fault)).items()
        ),
        weakest_step=weakest.step if weakest else None,
        suggestions=suggestions_for(weak, weakest.caught_by) if weakest else (),
        false_alarm_rate=clustered_rate(
            (run.task_id, bool(run.alarms)) for run in clean if run.verdicts or run.alarms
        ),
        false_alarms=dict(Counter(alarm.by for run in clean for alarm in run.alarms).most_common()),
        natural=_outcomes([(run.task_id, _natural(run)) for run in clean], _NATURAL)
        if evaluation.has_scorer
        else None,
        natural_unprotected=_outcomes(unprotected, _NATURAL) if unprotected else None,
        clean_cost=_mean([run.cost for run in measured]),
        verification_cost=_mean([run.verification for run in measured]),
        recovery_cost=_mean(
            [trial.verified.extra for trial in trials if trial.verified.outcome == "recovered"]
        ),
        spent=_total(
            [
                *(run.spent for run in clean),
                *(trial.verified.spent for trial in trials),
                *(run.spent for _, run in bare),
            ]
        ),
        examples=_examples(trials, weakest.step if weakest else ""),
    )


def _grouped(items: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    groups = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return groups


def _outcomes(runs: Sequence[tuple[str, str]], names: Sequence[str]) -> Outcomes:
    counts = Counter(outcome for _, outcome in runs)
    conclusive = [(task, outcome) for task, outcome in runs if outcome != "inconclusive"]
    rates = {
        name: clustered_rate((task, outcome == name) for task, outcome in conclusive)
        for name in names
    }
    return Outcomes({name: counts[name] for name in (*names, "inconclusive")}, rates)


def _natural(run: CleanRun) -> str:
    if run.is_correct is None:
        return "inconclusive" if run.status == "succeeded" else "stopped"
    return "right" if run.is_correct else "wrong"


def _cell(step: str, fault: str, trials: Sequence[Trial]) -> Cell:
    runs = [
        (trial.task_id, trial.verified)
        for trial in trials
        if trial.verified.outcome != "inconclusive"
    ]
    return Cell(
        step=step,
        fault=fault,
        trials=len(runs),
        inconclusive=len(trials) - len(runs),
        silent=sum(is_silent(run) for _, run in runs),
        silent_rate=clustered_rate((task, is_silent(run)) for task, run in runs),
        caught_by=dict(
            Counter(
                run.caught.by for _, run in runs if run.caught and not is_silent(run)
            ).most_common()
        ),
    )


def _total(costs: Sequence[CostView]) -> CostView:
    return sum(costs, CostView())


def _mean(costs: Sequence[CostView]) -> CostView | None:
    if not costs:
        return None
    total, count = _total(costs), len(costs)
    return CostView(
        round(total.tokens / count),
        None if total.usd is None else total.usd / count,
        total.seconds / count,
        total.usd_at_least / count,
    )


def _examples(trials: Sequence[Trial], weakest: str) -> tuple[Trial, ...]:
    groups = _grouped(
        (trial for trial in trials if is_silent(trial.verified)),
        lambda trial: (trial.step, trial.fault),
    ).values()
    ranked = sorted(
        groups,
        key=lambda group: (
            group[0].site != "effect_arguments",
            group[0].step != weakest,
            -len(group),
        ),
    )
    return tuple(group[0] for group in ranked[:_MAX_EXAMPLES])


@dataclass(frozen=True, slots=True)
class CellChange:
    """The change between two evaluations, for one kind of fault in one step.

    Attributes:
        step: The step.
        fault: The name of the fault.
        pairs: The number of trials that are conclusive in both evaluations.
        before: The number of these trials whose fault went undetected in the baseline.
        after: The number of these trials whose fault goes undetected now.
    """

    step: str
    fault: str
    pairs: int
    before: int
    after: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The difference between two evaluations, on the trials that are conclusive in both.

    Attributes:
        pairs: The number of trials with the same task, place, fault and seed in both evaluations.
        unpaired: The number of trials of either evaluation that are left out.
        before: The share of the pairs whose fault was undetected (silent) in the baseline.
        after: The same share in the current evaluation.
        change: `after` minus `before`. A negative change is an improvement.
        fixed: The number of pairs that are no longer silent.
        regressed: The number of pairs that have become silent.
        cells: The steps and faults with a fixed or regressed pair, worst first.
        false_alarm_change: The change in the share of clean runs with an objection.
        cost_change: The mean change in the cost of a clean run, or None without common tasks.
    """

    pairs: int
    unpaired: int
    before: Estimate
    after: Estimate
    change: Estimate
    fixed: int
    regressed: int
    cells: tuple[CellChange, ...]
    false_alarm_change: Estimate
    cost_change: CostView | None

    @property
    def verdict(self) -> str:
        """The conclusion: "better", "worse" or "no significant change".

        A change is significant if its confidence interval excludes zero.
        """
        return (
            "better"
            if self.change.high < 0
            else "worse"
            if self.change.low > 0
            else "no significant change"
        )


def compare(baseline: Evaluation, current: Evaluation) -> Comparison:
    """Compare two evaluations pairwise, or raise InvalidConfig if they cannot be paired."""
    if baseline.mode != current.mode:
        raise InvalidConfig(
            f"compared evaluations must have the same mode, got {baseline.mode!r} and "
            f"{current.mode!r}."
        )
    if baseline.has_scorer != current.has_scorer and current.mode == "full":
        raise InvalidConfig(
            "compared evaluations must both have a scorer or both have none, because the scorer "
            "decides which faults count as silent."
        )
    earlier = {
        trial.id: is_silent(trial.verified)
        for trial in baseline.trials
        if trial.verified.outcome != "inconclusive"
    }
    paired = [
        trial
        for trial in current.trials
        if trial.id in earlier and trial.verified.outcome != "inconclusive"
    ]
    if not paired:
        raise InvalidConfig(
            "the compared evaluations have no conclusive trials in common. Use the same "
            "tasks, faults and seed."
        )
    changes = {trial.id: is_silent(trial.verified) - earlier[trial.id] for trial in paired}
    cells = [
        CellChange(
            *key,
            len(found),
            sum(earlier[trial.id] for trial in found),
            sum(is_silent(trial.verified) for trial in found),
        )
        for key, found in _grouped(paired, lambda trial: (trial.step, trial.fault)).items()
        if any(changes[trial.id] for trial in found)
    ]
    clean = list(_paired_clean_runs(baseline, current))
    return Comparison(
        pairs=len(paired),
        unpaired=len(baseline.trials) + len(current.trials) - 2 * len(paired),
        before=clustered_rate((trial.task_id, earlier[trial.id]) for trial in paired),
        after=clustered_rate((trial.task_id, is_silent(trial.verified)) for trial in paired),
        change=clustered_change((trial.task_id, changes[trial.id]) for trial in paired),
        fixed=sum(change < 0 for change in changes.values()),
        regressed=sum(change > 0 for change in changes.values()),
        cells=tuple(
            sorted(
                cells,
                key=lambda cell: (
                    cell.after <= cell.before,
                    -abs(cell.after - cell.before),
                    cell.step,
                    cell.fault,
                ),
            )
        ),
        false_alarm_change=clustered_change(
            (new.task_id, bool(new.alarms) - bool(old.alarms)) for old, new in clean
        ),
        cost_change=_mean(
            [new.cost.to_cost().less(old.cost.to_cost()).view() for old, new in clean]
        ),
    )


def _paired_clean_runs(
    baseline: Evaluation, current: Evaluation
) -> Iterable[tuple[CleanRun, CleanRun]]:
    earlier = {run.task_id: run for run in baseline.clean_runs}
    return ((earlier[run.task_id], run) for run in current.clean_runs if run.task_id in earlier)
