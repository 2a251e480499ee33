"""The predictions for one step and for a pipeline, and whether measurements agree with them.
`benchmarks/README.md` derives them.

The simplest case (independent faults, no help of hints) is the geometric series of one step: with a
= (1-p)(1-f), b = p(1-r), c = 1-a-b and A = (1-c^(R+1))/(1-c), a step ends right with probability
aA, wrong with bA, given up with c^(R+1), after A attempts. Blocks with hidden causes are a small
Markov chain, solved exactly for every number of rollbacks that are left: a pass through a block
ends clean, corrupt, given up, or back at its first step with one rollback less. Only faults that
hints do not make rarer have such a law, since attempt numbers go on over a rollback.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Literal, NamedTuple

import scipy  # loads its parts when they are first used; `stats` takes seconds

from benchmarks.faults.scenario import Scenario
from benchmarks.terminal import Interval, wilson

__all__ = [
    "FAMILY_ALPHA",
    "Prediction",
    "disagreements",
    "interval_of",
    "mean_interval",
    "p_value",
    "panel_law",
    "predictions_of",
    "rates_of_steps",
    "step_law",
]


class Prediction(NamedTuple):
    """A quantity of `Counts`: its share of another one, or its mean over that many."""

    name: str
    kind: Literal["share", "mean"]
    value: float
    of: str = "trials"


class PanelLaw(NamedTuple):
    """P(reject) of a panel, and how many of it are asked on average."""

    rejects: float
    asked: float


class StepLaw(NamedTuple):
    """How a step ends, and what it takes on average. `right + wrong + failed + parked` = 1; parked
    = waits for a person.
    """

    right: float
    wrong: float
    failed: float
    parked: float
    generations: float
    verdicts: float


def panel_law(scenario: Scenario, is_wrong: bool) -> PanelLaw:
    """Of `verifiers` exchangeable verifiers, asked in turn until `reject_at` flags or enough passes
    settle it.

    Given y flags of i verifiers the next flags with probability (mean (1-rho) + rho y) / (1 - rho +
    rho i): the beta-binomial.
    """
    mean = scenario.recall if is_wrong else scenario.fpr
    rho, count, reject_at = scenario.verifier_correlation, scenario.verifiers, scenario.reject_at
    undecided, rejects, asked = {0: 1.0}, 0.0, 0.0
    for before in range(count):
        after: dict[int, float] = {}
        for flags, chance in undecided.items():
            asked += chance
            flag = (mean * (1 - rho) + rho * flags) / (1 - rho + rho * before)
            if flags + 1 == reject_at:
                rejects += chance * flag
            else:
                after[flags + 1] = after.get(flags + 1, 0.0) + chance * flag
            if before + 1 - flags <= count - reject_at:
                after[flags] = after.get(flags, 0.0) + chance * (1 - flag)
        undecided = after
    return PanelLaw(rejects, asked)


def rates_of_steps(scenario: Scenario) -> Iterator[tuple[float, float]]:
    """(weight, error rate): the rates that single steps have, as a sum that is exact for all that R
    retries can ask.

    With correlated faults a step's rate is Beta(p (1-rho)/rho, (1-p) (1-rho)/rho); whatever follows
    from it is a polynomial of degree R+1 in the rate, so Gauss-Jacobi quadrature with as many nodes
    is exact.
    """
    p, rho = scenario.fault.p_fail, scenario.fault.retry_correlation
    if not rho or not 0 < p < 1:
        yield 1.0, p
        return
    heavy = (1 - rho) / rho
    nodes, weights = scipy.special.roots_jacobi(
        scenario.max_retries + 2, (1 - p) * heavy - 1, p * heavy - 1
    )
    for node, weight in zip(nodes, weights / weights.sum(), strict=True):
        yield float(weight), float(1 + node) / 2


def step_law(scenario: Scenario) -> StepLaw:
    """How one step ends that nothing goes back over."""
    repeats = scenario.fault.repeats
    parts = [
        (weight * (1 - repeats), _law_at(scenario, rate))
        for weight, rate in rates_of_steps(scenario)
    ]
    if repeats:
        parts.append((repeats, _law_of_repeats(scenario)))
    return StepLaw(
        *(
            sum(weight * law[index] for weight, law in parts)
            for index in range(len(StepLaw._fields))
        )
    )


def _law_at(scenario: Scenario, rate: float) -> StepLaw:
    wrong_law, right_law = panel_law(scenario, True), panel_law(scenario, False)
    left, right, wrong, generations, verdicts = 1.0, 0.0, 0.0, 0.0, 0.0
    for attempt in range(scenario.max_retries + 1):
        p = rate * scenario.fault.retry_improvement**attempt
        generations += left
        verdicts += left * (p * wrong_law.asked + (1 - p) * right_law.asked)
        right += left * (1 - p) * (1 - right_law.rejects)
        wrong += left * p * (1 - wrong_law.rejects)
        left *= p * wrong_law.rejects + (1 - p) * right_law.rejects
    return StepLaw(right, wrong, left, 0.0, generations, verdicts)


def _law_of_repeats(scenario: Scenario) -> StepLaw:
    """The same output at every attempt: judged once. If that rejects it, rightly or falsely, the
    first retry brings it to a person.
    """
    once = _law_at(replace(scenario, max_retries=0), scenario.fault.p_fail)
    if not scenario.max_retries:
        return once
    return once._replace(failed=0.0, parked=once.failed, generations=1 + once.failed)


def predictions_of(scenario: Scenario) -> tuple[Prediction, ...]:
    """What trials of a scenario come to; empty for upstream faults whose retries get better."""
    return (
        _block_predictions(scenario) if scenario.fault.upstream else _pipeline_predictions(scenario)
    )


def _pipeline_predictions(scenario: Scenario) -> tuple[Prediction, ...]:
    steps = scenario.n_steps
    law = step_law(scenario)
    goes_on = law.right + law.wrong
    begun = steps if goes_on == 1 else (1 - goes_on**steps) / (1 - goes_on)
    found = [
        Prediction("baseline_success", "share", scenario.right_unprotected),
        Prediction("success", "share", law.right**steps),
        Prediction("silent_corruption", "share", goes_on**steps - law.right**steps),
        Prediction("caught_failure", "share", 1 - goes_on**steps),
        Prediction("generations", "mean", law.generations * begun),
        Prediction("verdicts", "mean", law.verdicts * begun),
    ]
    if scenario.fault.repeats:
        found.append(Prediction("parked", "share", law.parked * begun))
    return tuple(found)


class _Pass(NamedTuple):
    """One pass through a block: how it ends (given up otherwise), and what it takes on average."""

    clean: float
    corrupt: float
    back: float
    generations: float
    verdicts: float


class _Ahead(NamedTuple):
    """From some place on: the probabilities that all is clean and that the run finishes, and what
    it takes on average.
    """

    clean: float
    finished: float
    generations: float
    verdicts: float
    rollbacks: float


class _Source(NamedTuple):
    """A kind of committed first step: how likely, whether it hides a flaw, whether it is plainly
    wrong.
    """

    chance: float
    is_flawed: bool
    is_wrong: bool


def _block_predictions(scenario: Scenario) -> tuple[Prediction, ...]:
    fault = scenario.fault
    if fault.retry_improvement != 1:
        return ()
    rest = scenario.n_steps % (fault.upstream_distance + 1)
    plain = step_law(scenario)
    passes = {can_go_back: _pass(scenario, plain, can_go_back) for can_go_back in (False, True)}

    @cache
    def ahead(left_blocks: int, left_rollbacks: int) -> _Ahead:
        """From the beginning of a block on."""
        if not left_blocks:
            return _tail(plain, rest)
        this = passes[left_rollbacks > 0]
        after = ahead(left_blocks - 1, left_rollbacks)
        again = ahead(left_blocks, left_rollbacks - 1) if this.back else _Ahead(*[0.0] * 5)
        done = this.clean + this.corrupt
        return _Ahead(
            this.clean * after.clean + this.back * again.clean,
            done * after.finished + this.back * again.finished,
            this.generations + done * after.generations + this.back * again.generations,
            this.verdicts + done * after.verdicts + this.back * again.verdicts,
            this.back + done * after.rollbacks + this.back * again.rollbacks,
        )

    whole = ahead(scenario.blocks, scenario.max_rollbacks)
    return (
        Prediction("baseline_success", "share", scenario.right_unprotected),
        Prediction("success", "share", whole.clean),
        Prediction("silent_corruption", "share", whole.finished - whole.clean),
        Prediction("caught_failure", "share", 1 - whole.finished),
        Prediction("generations", "mean", whole.generations),
        Prediction("verdicts", "mean", whole.verdicts),
        Prediction("rollbacks", "mean", whole.rollbacks),
    )


def _tail(plain: StepLaw, steps: int) -> _Ahead:
    """The steps after the last whole block."""
    goes_on = plain.right + plain.wrong
    begun = sum(goes_on**step for step in range(steps))
    return _Ahead(
        plain.right**steps, goes_on**steps, plain.generations * begun, plain.verdicts * begun, 0.0
    )


def _pass(scenario: Scenario, plain: StepLaw, can_go_back: bool) -> _Pass:
    fault, middle = scenario.fault, scenario.fault.upstream_distance - 1
    before = _tail(plain, middle + 1)  # the source and what lies between
    generations, verdicts = before.generations, before.verdicts
    between, between_clean = (plain.right + plain.wrong) ** middle, plain.right**middle
    clean = corrupt = back = 0.0
    for source in (
        _Source(plain.right * (1 - fault.upstream), False, False),
        _Source(plain.right * fault.upstream, True, False),
        _Source(plain.wrong, False, True),
    ):
        right, wrong, sent_back, tries, asked = _symptom(scenario, source, can_go_back)
        reached = source.chance * between
        is_clean = not source.is_flawed and not source.is_wrong
        clean += source.chance * between_clean * right * is_clean
        corrupt += reached * (right + wrong) - source.chance * between_clean * right * is_clean
        back += reached * sent_back
        generations += reached * tries
        verdicts += reached * asked
    return _Pass(clean, corrupt, back, generations, verdicts)


def _symptom(
    scenario: Scenario, source: _Source, can_go_back: bool
) -> tuple[float, float, float, float, float]:
    """(committed right, committed wrong, sent back, generations, verdicts) of a block's last step."""
    p = 1.0 if source.is_flawed else scenario.fault.p_fail
    wrong_law, right_law = panel_law(scenario, True), panel_law(scenario, False)
    blamed = (scenario.blame_accuracy if source.is_flawed else scenario.false_blame) * can_go_back
    falls = scenario.recheck_recall if source.is_flawed or source.is_wrong else scenario.fpr
    passes, misses = (1 - p) * (1 - right_law.rejects), p * (1 - wrong_law.rejects)
    rejects = 1 - passes - misses
    asked = p * wrong_law.asked + (1 - p) * right_law.asked
    # That this accuser may still blame the source, or that it stood when it did.
    open_, cleared = 1.0, 0.0
    right = wrong = back = tries = verdicts = 0.0
    for _ in range(scenario.max_retries + 1):
        left = open_ + cleared
        right += left * passes
        wrong += left * misses
        tries += left
        accused = open_ * rejects * blamed
        verdicts += left * asked + accused
        back += accused * falls
        open_, cleared = open_ * rejects * (1 - blamed), cleared * rejects + accused * (1 - falls)
    return right, wrong, back, tries, verdicts


# Statistics of what was measured: intervals for it, and whether it agrees with what was predicted.
#
# Shares have Wilson intervals and exact binomial tests, means have Student's. A run makes hundreds
# of comparisons, so a disagreement counts only if it survives Holm's correction for all of them at
# once: by chance alone a whole run fails one time in 1 / `FAMILY_ALPHA`.

Counts = Mapping[str, int]

FAMILY_ALPHA = 0.01
LEVEL = 0.95
_EVENTS_MIN = 25  # of which a mean is made, before its test means anything


def mean_interval(counts: Counts, name: str, of: str = "trials", level: float = LEVEL) -> Interval:
    """The mean of a number per trial (Student's t)."""
    number = counts[of]
    if number < 2:
        return Interval(counts[name] / number if number else math.nan, -math.inf, math.inf)
    mean = counts[name] / number
    half = float(scipy.stats.t.ppf((1 + level) / 2, number - 1)) * _standard_error(
        counts, name, number
    )
    return Interval(mean, mean - half, mean + half)


def interval_of(prediction: Prediction, counts: Counts) -> Interval:
    """What was measured of what is predicted."""
    if prediction.kind == "share":
        return wilson(counts[prediction.name], counts[prediction.of])
    return mean_interval(counts, prediction.name, prediction.of)


def p_value(prediction: Prediction, counts: Counts) -> float | None:
    """How likely so large a difference is if the prediction is right; None where there is too
    little to tell.
    """
    number, value = counts[prediction.of], prediction.value
    if not number:
        return None
    if prediction.kind == "share":
        return float(
            scipy.stats.binomtest(counts[prediction.name], number, min(1.0, max(0.0, value))).pvalue
        )
    difference = abs(counts[prediction.name] / number - value)
    error = _standard_error(counts, prediction.name, number)
    if difference <= 1e-9 * max(1.0, abs(value)):
        return 1.0
    if number * value < _EVENTS_MIN:
        return None
    if number < 2:
        return None
    return float(2 * scipy.stats.t.sf(difference / error, number - 1)) if error else 0.0


def disagreements(p_values: Sequence[float | None]) -> list[int]:
    """Which of the comparisons disagree, by Holm's step-down procedure (1979); None is no
    comparison.
    """
    ranked = sorted((value, index) for index, value in enumerate(p_values) if value is not None)
    found = []
    for rank, (value, index) in enumerate(ranked):
        if value > FAMILY_ALPHA / (len(ranked) - rank):
            break
        found.append(index)
    return sorted(found)


def _standard_error(counts: Counts, name: str, number: int) -> float:
    mean = counts[name] / number
    variance = (counts[f"{name}_sq"] - mean * counts[name]) / max(1, number - 1)
    return math.sqrt(max(0.0, variance) / number)
