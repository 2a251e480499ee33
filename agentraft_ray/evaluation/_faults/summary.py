"""The statistics of an evaluation, and the pairwise comparison of two evaluations."""

import itertools
import json
import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, get_args

from agentraft_ray._util.intervals import (
    Estimate,
    clustered_change,
    clustered_rate,
    rate_of_clusters,
)
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._faults.trials import (
    Category,
    CleanRun,
    Evaluation,
    Mode,
    Trial,
    TrialOutcome,
    TrialRun,
    owner_name,
    place_name,
)
from agentraft_ray.taxonomy import CostView

OUTCOMES: Mapping[Mode, tuple[TrialOutcome, ...]] = {
    "full": ("recovered", "stopped", "harmless", "silent"),
    "detect": ("detected", "missed"),
}
CATEGORIES: tuple[Category, ...] = get_args(Category)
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
class FaultCell:
    """The results of injecting one kind of fault into one step.

    Attributes:
        step: The step.
        fault: The name of the fault.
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
class Place:
    """The results at one argument of an effect, or at one kind of site in a step.

    Attributes:
        category: The category of the faults.
        step: The step.
        node: The node of the step's graph, or "".
        name: A description such as "refund(amount)" or "step output".
        trials: The number of conclusive trials.
        inconclusive: The number of inconclusive trials.
        silent: The number of undetected faults.
        silent_rate: `silent` as a share of the conclusive trials.
        worst_case: The rate that a limit applies to. Inconclusive trials count as silent, and so
            does the share of the tasks whose clean run was unusable.
    """

    category: Category
    step: str
    node: str = ""
    name: str
    trials: int
    inconclusive: int
    silent: int
    silent_rate: Estimate
    worst_case: float

    @property
    def description(self) -> str:
        """The name with its step or node, such as "step output in step reply"."""
        return f"{self.name} in {owner_name(self.step, '', self.node)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeResult:
    """The results of changing the replies, tool results or updates in all visits of one node.

    Wrong actions are not included, because a guard must stop them before the node has ended.

    Attributes:
        step: The step that runs the graph, followed by "/" and a child run's step if that has it.
        node: The name of the node in ``checks=``.
        has_check: Whether the node has a check or a vote of its own.
        acts: Whether the node has performed an effect.
        trials: The number of conclusive trials.
        inconclusive: The number of other trials.
        silent: The number of undetected faults.
        silent_rate: `silent` as a share of `trials`.
        unnoticed: The number of inconclusive trials in which nothing has objected.
        caught_by: The number of faults that each check has caught, also in a later node.
    """

    step: str
    node: str
    has_check: bool
    acts: bool
    trials: int
    inconclusive: int
    silent: int
    silent_rate: Estimate
    unnoticed: int
    caught_by: dict[str, int]

    @property
    def is_blind(self) -> bool:
        """Whether faults of this node have shipped, or may have."""
        return bool(self.silent or self.unnoticed)


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationSummary:
    """The statistics of an evaluation. All intervals are clustered by task.

    Attributes:
        silent_rates: For "actions", "outputs" and "infrastructure", the share of conclusive trials
            whose fault went undetected (the outcome "silent", or "missed" in the mode "detect").
            Faults in "all voters" have their own rate, if any were injected.
        wrong_actions: The number of faults of any category that led to a changed or extra effect.
        verified: The outcomes with verifiers and guards, for each category that has trials.
        unverified: The outcomes without them, unless those runs were skipped.
        real_errors: The outcomes of labelled wrong outputs, by their population.
        blame: The number of trials with each value of `TrialRun.blame`.
        places: The results at each place, by category and then worst first.
        nodes: The results in each node of a graph, with the highest silent rate first.
        missing_checks: For each step with a graph, the ``checks=`` argument that lists the nodes
            which have no check, and whose faults have shipped or may have.
        matrix: The results of each kind of fault in each step.
        false_alarm_rate: The share of fault-free (clean) runs in which a verifier or guard
            objected, among the runs that are not known to contain an error.
        false_alarms: The number of those objections by verifier or guard rule.
        natural: How the scorer rated the runs without a fault: "right", "wrong" or "stopped". None
            without a scorer.
        natural_unprotected: Like `natural`, but for the runs without verifiers and guards, or None
            if those runs were skipped.
        pass_k: For each k from 1 to ``1 + controls``, the probability that k runs of a graded task
            are all right: the mean of C(right, k) / C(runs, k), as in tau-bench (arXiv 2406.12045).
        clean_cost: The mean cost of a clean run.
        verification_cost: The mean cost of verification in a clean run.
        recovery_cost: The mean extra cost of a recovered fault, or None if there was none.
        spent: The total cost of the work that the evaluation ran live.
        examples: Silent trials of different steps and faults, wrong actions first.
    """

    silent_rates: dict[Category, Estimate]
    wrong_actions: int
    verified: dict[Category, Outcomes]
    unverified: dict[Category, Outcomes]
    real_errors: dict[str, Outcomes]
    blame: dict[str, int]
    places: tuple[Place, ...]
    nodes: tuple[NodeResult, ...]
    missing_checks: dict[str, str]
    matrix: tuple[FaultCell, ...]
    false_alarm_rate: Estimate
    false_alarms: dict[str, int]
    natural: Outcomes | None
    natural_unprotected: Outcomes | None
    pass_k: dict[int, float]
    clean_cost: CostView | None
    verification_cost: CostView | None
    recovery_cost: CostView | None
    spent: CostView
    examples: tuple[Trial, ...]


def is_silent(run: TrialRun) -> bool:
    """Return True if a trial's fault caused harm and was not detected."""
    return run.outcome in ("silent", "missed")


class _Tally:
    """The outcomes of a group of runs. Those of one task must be added consecutively."""

    def __init__(self, runs: Iterable[tuple[str, str]] = ()) -> None:
        self.counts = Counter[str]()
        self.caught_by = Counter[str]()
        self._tasks = Counter[tuple[str, ...]]()  # The number of tasks with each list of outcomes.
        self._task = ""
        self._open = list[str]()
        for task, outcome in runs:
            self.add(task, outcome)

    def add(self, task: str, outcome: str) -> None:
        if task != self._task:
            self._tasks[tuple(sorted(self._open))] += 1
            self._task = task
            self._open = []
        self.counts[outcome] += 1
        if outcome != "inconclusive":
            self._open.append(outcome)

    def rate(self, outcome: str) -> Estimate:
        tasks = itertools.chain(self._tasks.elements(), [tuple(self._open)])
        return rate_of_clusters([(found.count(outcome), len(found)) for found in tasks if found])

    def outcomes(self, names: Sequence[str]) -> Outcomes:
        counts = {name: self.counts[name] for name in (*names, "inconclusive")}
        return Outcomes(counts, {name: self.rate(name) for name in names})

    def figures(self, silent: str) -> dict[str, Any]:
        """Return the fields that `FaultCell` and `Place` share."""
        return {
            "trials": self.counts.total() - self.counts["inconclusive"],
            "inconclusive": self.counts["inconclusive"],
            "silent": self.counts[silent],
            "silent_rate": self.rate(silent),
        }


class _NodeTally(_Tally):
    """The outcomes of the faults that a node's check could catch."""

    def __init__(self) -> None:
        super().__init__()
        self.has_check = self.acts = False
        self.unnoticed = 0

    def note(self, trial: Trial) -> None:
        run = trial.verified
        self.has_check |= trial.has_check
        self.acts |= trial.category == "actions"
        if trial.category != "outputs":
            return
        self.add(trial.task_id, run.outcome)
        if run.outcome == "inconclusive":
            self.unnoticed += run.caught is None
        elif run.caught and not is_silent(run):
            self.caught_by[run.caught.by] += 1


class _Tallies:
    """The counts of all trials, from one pass that keeps only a few examples."""

    def __init__(self, trials: Iterable[Trial]) -> None:
        self.verified = defaultdict[Category, _Tally](_Tally)
        self.unverified = defaultdict[Category, _Tally](_Tally)
        self.places = defaultdict[tuple[Category, str, str, str], _Tally](_Tally)
        self.nodes = defaultdict[tuple[str, str], _NodeTally](_NodeTally)
        self.cells = defaultdict[tuple[str, str], _Tally](_Tally)
        self.examples: dict[tuple[str, str, str], Trial] = {}
        self.spent = self.recovery = CostView()
        self.wrong_actions = 0
        self.blame = Counter[str]()
        for trial in trials:
            self._add(trial)

    def _add(self, trial: Trial) -> None:
        run = trial.verified
        category = trial.category
        place = place_name(
            trial.site,
            trial.call,
            trial.argument,
            child=trial.child,
            caller=trial.caller,
            node=trial.node,
            is_disruption=trial.is_disruption,
        )
        step = f"{trial.step}/{trial.child}" if trial.node and trial.child else trial.step
        cell = self.cells[trial.step, trial.fault]
        at_place = self.places[category, step, trial.node, place]
        for tally in (self.verified[category], at_place, cell):
            tally.add(trial.task_id, run.outcome)
        if trial.node:
            self.nodes[step, trial.node].note(trial)
        self.spent += run.spent
        if trial.unverified:
            self.unverified[category].add(trial.task_id, trial.unverified.outcome)
            self.spent += trial.unverified.spent
        if run.blame and run.outcome != "inconclusive":
            self.blame[run.blame] += 1
        if run.outcome == "recovered":
            self.recovery += run.extra
        if is_silent(run):
            self.wrong_actions += trial.is_wrong_action
            key = trial.step, trial.fault, place if trial.argument else trial.node
            if trial.is_wrong_action > self.examples.setdefault(key, trial).is_wrong_action:
                self.examples[key] = trial
        elif run.caught and run.outcome != "inconclusive":
            cell.caught_by[run.caught.by] += 1


def summarize(evaluation: Evaluation) -> EvaluationSummary:
    """Return the statistics of an evaluation, without holding its records in memory."""
    order = {step: position for position, step in enumerate(evaluation.steps)}
    names = OUTCOMES[evaluation.mode]
    clean = evaluation.clean_runs
    found = _Tallies(evaluation.trials)
    silent = names[-1]
    verified, unverified = (
        {name: arm[name].outcomes(names) for name in CATEGORIES if name in arm}
        for arm in (found.verified, found.unverified)
    )
    unprotected = _Tally((run.task_id, run.unprotected) for run in clean if run.unprotected)
    alarms = _Tally(
        (run.task_id, "alarm" if run.alarms else "") for run in filter(_may_be_right, clean)
    )
    cells = sorted(found.cells.items(), key=lambda cell: (order.get(cell[0][0], 0), cell[0]))
    # Exclude the stored runs that could not be used.
    measured = sum(bool(run.verdicts) or run.cost != CostView() for run in clean)

    real = defaultdict[str, _Tally](_Tally)
    for error in evaluation.real_errors:
        real[error.population].add(error.task_id, error.run.outcome)
        found.spent += error.run.spent

    def urgency(trial: Trial) -> tuple[bool, bool, int]:
        count = found.cells[trial.step, trial.fault].counts[silent]
        return trial.category != "actions", not trial.is_wrong_action, -count

    nodes = _nodes(found, silent)
    return EvaluationSummary(
        silent_rates={
            name: verified[name].rates[silent] if name in verified else clustered_rate(())
            for name in CATEGORIES
            if name in verified or name != "all voters"
        },
        wrong_actions=found.wrong_actions,
        verified=verified,
        unverified=unverified,
        real_errors={name: it.outcomes(OUTCOMES["detect"]) for name, it in real.items()},
        blame=dict(found.blame),
        places=_places(found, clean, silent),
        nodes=nodes,
        missing_checks=_missing_checks(nodes),
        matrix=tuple(
            FaultCell(
                step=step,
                fault=fault,
                caught_by=dict(it.caught_by.most_common()),
                **it.figures(silent),
            )
            for (step, fault), it in cells
        ),
        false_alarm_rate=alarms.rate("alarm"),
        false_alarms=dict(
            Counter(
                it.by for run in filter(_may_be_right, clean) for it in run.alarms
            ).most_common()
        ),
        natural=_Tally((run.task_id, _natural(run)) for run in clean).outcomes(_NATURAL)
        if evaluation.has_scorer
        else None,
        natural_unprotected=unprotected.outcomes(_NATURAL) if unprotected.counts else None,
        pass_k=_pass_k(clean),
        clean_cost=_mean((run.cost for run in clean), measured),
        verification_cost=_mean((run.verification for run in clean), measured),
        recovery_cost=_mean([found.recovery], sum(it.counts["recovered"] for _, it in cells)),
        spent=sum((run.spent for run in clean), found.spent),
        examples=tuple(sorted(found.examples.values(), key=urgency)[:_MAX_EXAMPLES]),
    )


def _may_be_right(run: CleanRun) -> bool:
    """Return True if a run was checked, and is not known to contain an error."""
    return (
        bool(run.verdicts or run.alarms) and run.unprotected != "wrong" and not run.has_real_error
    )


def _pass_k(clean: Iterable[CleanRun]) -> dict[int, float]:
    tasks = Counter((run.passes, 1 + run.controls) for run in clean if run.passes is not None)
    return {
        k: sum(math.comb(right, k) / math.comb(runs, k) for right, runs in tasks.elements())
        / tasks.total()
        for k in range(1, 1 + min((runs for _, runs in tasks), default=0))
    }


def _group_by[T, K: Hashable](items: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    groups = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return groups


def _natural(run: CleanRun) -> str:
    if run.is_correct is None:
        return "inconclusive" if run.status in ("succeeded", "error") else "stopped"
    return "right" if run.is_correct else "wrong"


def _places(found: _Tallies, clean: Sequence[CleanRun], silent: str) -> tuple[Place, ...]:
    tasks = len(clean) or 1
    places = []
    used = tasks - sum(bool(run.skipped) for run in clean)
    for (category, step, node, name), tally in sorted(found.places.items()):
        figures = tally.figures(silent)
        total = tally.counts.total() * tasks
        worst = (total - (figures["trials"] - figures["silent"]) * used) / total
        places.append(
            Place(category=category, step=step, node=node, name=name, worst_case=worst, **figures)
        )
    return tuple(sorted(places, key=lambda at: (CATEGORIES.index(at.category), -at.worst_case)))


def _nodes(found: _Tallies, silent: str) -> tuple[NodeResult, ...]:
    nodes = [
        NodeResult(
            step=step,
            node=node,
            has_check=tally.has_check,
            acts=tally.acts,
            unnoticed=tally.unnoticed,
            caught_by=dict(tally.caught_by.most_common()),
            **tally.figures(silent),
        )
        for (step, node), tally in found.nodes.items()
        if tally.counts.total()
    ]
    return tuple(sorted(nodes, key=_weakest_first))


def _missing_checks(nodes: Sequence[NodeResult]) -> dict[str, str]:
    unchecked = (node for node in nodes if node.is_blind and not node.has_check)
    return {
        step: "checks={" + ", ".join(map(_entry_of_checks, found)) + "}"
        for step, found in _group_by(unchecked, lambda node: node.step).items()
    }


def _entry_of_checks(node: NodeResult) -> str:
    function = "check_" + re.sub(r"\W+", "_", node.node)
    value = f'Node({function}, acts="declared")' if node.acts else function
    return f"{json.dumps(node.node, ensure_ascii=False)}: {value}"


def _mean(costs: Iterable[CostView], count: int) -> CostView | None:
    if not count:
        return None
    total = sum(costs, CostView())
    return CostView(
        round(total.tokens / count),
        None if total.usd is None else total.usd / count,
        total.seconds / count,
        total.usd_at_least / count,
    )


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


@dataclass(frozen=True, slots=True)
class RateChange:
    """The change of one category's silent rate between two evaluations.

    Attributes:
        before: The share of the paired faults that went undetected in the baseline.
        after: The same share in the current evaluation.
        change: `after` minus `before`. A negative change is an improvement.
    """

    before: Estimate
    after: Estimate
    change: Estimate


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The difference between two evaluations, on the trials that are conclusive in both.

    Attributes:
        pairs: The number of trials with the same task, place, fault and seed in both evaluations.
        unpaired: The number of trials of either evaluation that are left out.
        rates: The change in each category that has pairs.
        fixed: The number of pairs that are no longer silent.
        regressed: The number of pairs that have become silent.
        cells: The steps and faults with a fixed or regressed pair, worst first.
        worse_places: The places with a higher `Place.worst_case`, and the newly untested parts.
            Unlike the other attributes, this also covers the unpaired trials.
        false_alarm_change: The change in the share of clean runs with an objection.
        cost_change: The mean change in the cost of a clean run, or None without common tasks.
    """

    pairs: int
    unpaired: int
    rates: dict[Category, RateChange]
    fixed: int
    regressed: int
    cells: tuple[CellChange, ...]
    worse_places: tuple[str, ...]
    false_alarm_change: Estimate
    cost_change: CostView | None

    @property
    def verdict(self) -> str:
        """The conclusion: "worse", "better", "mixed" or "no significant change".

        A change is significant if its confidence interval excludes zero. An improvement in one
        category or place never outweighs an increase in another.
        """
        changes = [rate.change for rate in self.rates.values()]
        if any(change.low > 0 for change in changes):
            return "worse"
        if not any(change.high < 0 for change in changes):
            return "no significant change"
        is_mixed = self.worse_places or any((change.value or 0) > 0 for change in changes)
        return "mixed" if is_mixed else "better"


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
        for key, found in _group_by(paired, lambda trial: (trial.step, trial.fault)).items()
        if any(changes[trial.id] for trial in found)
    ]
    clean = list(_paired_clean_runs(baseline, current))
    return Comparison(
        pairs=len(paired),
        unpaired=len(baseline.trials) + len(current.trials) - 2 * len(paired),
        rates={
            category: RateChange(
                clustered_rate((trial.task_id, earlier[trial.id]) for trial in found),
                clustered_rate((trial.task_id, is_silent(trial.verified)) for trial in found),
                clustered_change((trial.task_id, changes[trial.id]) for trial in found),
            )
            for category in CATEGORIES
            if (found := [trial for trial in paired if trial.category == category])
        },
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
        worse_places=tuple(_worse_places(baseline, current)),
        false_alarm_change=clustered_change(
            (new.task_id, bool(new.alarms) - bool(old.alarms)) for old, new in clean
        ),
        cost_change=_mean(
            [new.cost.to_cost().less(old.cost.to_cost()).view() for old, new in clean], len(clean)
        ),
    )


def _worse_places(baseline: Evaluation, current: Evaluation) -> Iterable[str]:
    before, after = (
        {at.description: at.worst_case for at in summarize(one).places}
        for one in (baseline, current)
    )
    yield from (name for name, rate in after.items() if rate > before.get(name, 0))
    yield from (name for name in current.untested if name not in baseline.untested)


def _paired_clean_runs(
    baseline: Evaluation, current: Evaluation
) -> Iterable[tuple[CleanRun, CleanRun]]:
    earlier = {run.task_id: run for run in baseline.clean_runs}
    return ((earlier[run.task_id], run) for run in current.clean_runs if run.task_id in earlier)


def _weakest_first(node: NodeResult) -> tuple[float, int, int, str, str]:
    share = node.silent / max(node.trials, 1)
    return -share, -node.silent, -node.unnoticed, node.step, node.node
