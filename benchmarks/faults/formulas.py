"""Closed-form predictions for the simulated scenarios, and tests of measurements against them.

The symbols are the error rate p of an attempt, a verifier's recall r and false alarm rate f, the
number of retries R, and the factor m by which each retry multiplies the error rate.

One step, with independent faults and m = 1: An attempt commits a right output with probability a =
(1-p)(1-f'), commits a wrong one with b = p(1-r'), and is rejected with c = 1-a-b, where r' and f'
are the rates of the verifier panel. Attempt k is reached with probability c^k. With A = 1 + c + ...
+ c^R = (1 - c^(R+1)) / (1 - c):

    P(right) = a A
    P(wrong) = b A
    P(given up) = c^(R+1)
    E[attempts] = A

A share b / (a+b) of commits is wrong for any R: retries turn failures into results, but do not
correct errors that the verifiers miss. With m < 1, attempt k has the error rate p m^k, and the sums
are computed term by term.

A deterministic step returns the same output on every attempt. If the verifier rejects it, every
retry repeats the output, and the run then waits for a human:

    P(right) = (1-p)(1-f')
    P(wrong) = p(1-r')
    P(waiting) = c = (1-p) f' + p r'
    E[attempts] = 1 + R c

This holds for any R of at least 1. If all 20 steps are right, one verifier with f = 0.03 lets
0.97^20 = 54.4 % of runs finish, compared with 99.998 % for independent attempts and three retries.
If a share h of steps is deterministic, the two distributions are mixed with weight h.

Correlated faults: A step's own error rate is drawn from Beta(p(1-rho)/rho, (1-p)(1-rho)/rho), whose
intraclass correlation is rho; its attempts are independent given the rate. P(right), P(wrong),
E[attempts] are polynomials of degree R+1 in the rate, so Gauss-Jacobi quadrature with R+2 nodes
gives their expectation exactly. Trials sample this distribution with a Polya urn: after j faults in
a attempts, the next attempt is faulty with probability (p(1-rho) + rho j) / (1 - rho + rho a).

A panel of n exchangeable verifiers with correlation rho uses the same urn: if y of i verifiers have
flagged the output, the next one flags it with probability (r(1-rho) + rho y) / (1 - rho + rho i).
Recursion over the number of flags gives r', f' and the expected number of verifier calls. With rho
= 0 and k = 1: r' = 1 - (1-r)^n; with correlation, P(all miss) = product of ((1-r)(1-rho) + j rho) /
(1 - rho + j rho) over j < n.

A pipeline: Steps are independent and each needs the ones before, so with g = P(right) + P(wrong) of
a step:

    success = P(right)^n
    silent = g^n - P(right)^n
    caught = 1 - g^n
    E[cost] = E[cost of a step] (1 - g^n) / (1 - g)

Without verification, the success rate is (1-p)^n. Rerunning the whole pipeline until it is right
costs n / (1-p)^n generations, assuming a free and perfect check of the result.

Rollback to an earlier step: A pass through a block of steps ends as right, wrong, failed, or rolled
back to its first step. The first step commits an output that is right, wrong, or has a flaw that
only the last step reveals. Each rejection of the last step blames the first with probability
`blame_accuracy` (if it is flawed) or `false_blame`. The first step then runs again, which uses one
of its retries. Without one, the run stops. The probabilities of a run follow by recursion over the
remaining blocks, retries and rollbacks (at most 8). There is no formula for m < 1, because attempt
numbers continue across a rollback.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Literal, NamedTuple

import scipy  # Submodules load on first use, which matters because `stats` takes seconds.

from agentraft_ray._util.intervals import Estimate, Proportion, critical_t
from benchmarks.faults.scenario import Scenario

__all__ = [
    "FAMILY_ALPHA",
    "Prediction",
    "disagreements",
    "interval_of",
    "mean_interval",
    "p_value",
    "panel_distribution",
    "predictions_of",
    "rates_of_steps",
    "step_distribution",
]


class Prediction(NamedTuple):
    """A predicted value for the count `name`, as a share of or a mean over the count `of`."""

    name: str
    kind: Literal["share", "mean"]
    value: float
    of: str = "trials"


class PanelDistribution(NamedTuple):
    """A verifier panel's rejection probability and the mean number of verifiers that it calls."""

    rejects: float
    asked: float


class StepDistribution(NamedTuple):
    """The outcome probabilities of one step, and its mean numbers of generations and verdicts.

    The four probabilities sum to 1. `parked` is the probability that the step waits for a human.
    """

    right: float
    wrong: float
    failed: float
    parked: float
    generations: float
    verdicts: float


def panel_distribution(scenario: Scenario, is_wrong: bool) -> PanelDistribution:
    """Return the rejection probability and mean cost of a panel of exchangeable verifiers.

    The verifiers are called in turn until `reject_at` of them flag the output or enough pass it.
    After y flags from i verifiers, the next flags with probability (mean (1-rho) + rho y) / (1 -
    rho + rho i), which is the beta-binomial model.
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
    return PanelDistribution(rejects, asked)


def rates_of_steps(scenario: Scenario) -> Iterator[tuple[float, float]]:
    """Yield (weight, error rate) pairs that represent the distribution of a step's error rate.

    With correlated faults, a step's rate is Beta(p (1-rho)/rho, (1-p) (1-rho)/rho). With R retries,
    every derived quantity is a polynomial of degree R+1 in the rate, so Gauss-Jacobi quadrature
    with that many nodes is exact.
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


def step_distribution(scenario: Scenario) -> StepDistribution:
    """Return the outcome distribution of one step that is never rolled back."""
    repeats = scenario.fault.repeats
    parts = [
        (weight * (1 - repeats), _distribution_at(scenario, rate))
        for weight, rate in rates_of_steps(scenario)
    ]
    if repeats:
        parts.append((repeats, _distribution_of_repeats(scenario)))
    return StepDistribution(
        *(
            sum(weight * distribution[index] for weight, distribution in parts)
            for index in range(len(StepDistribution._fields))
        )
    )


def _distribution_at(scenario: Scenario, rate: float) -> StepDistribution:
    on_wrong, on_right = panel_distribution(scenario, True), panel_distribution(scenario, False)
    left, right, wrong, generations, verdicts = 1.0, 0.0, 0.0, 0.0, 0.0
    for attempt in range(scenario.max_retries + 1):
        p = rate * scenario.fault.retry_improvement**attempt
        generations += left
        verdicts += left * (p * on_wrong.asked + (1 - p) * on_right.asked)
        right += left * (1 - p) * (1 - on_right.rejects)
        wrong += left * p * (1 - on_wrong.rejects)
        left *= p * on_wrong.rejects + (1 - p) * on_right.rejects
    return StepDistribution(right, wrong, left, 0.0, generations, verdicts)


def _distribution_of_repeats(scenario: Scenario) -> StepDistribution:
    """Return the outcome distribution of a step that returns the same output on every attempt.

    The output is verified once. If it is rejected, the last retry escalates to a human.
    """
    once = _distribution_at(replace(scenario, max_retries=0), scenario.fault.p_fail)
    if not scenario.max_retries:
        return once
    return once._replace(
        failed=0.0, parked=once.failed, generations=1 + scenario.max_retries * once.failed
    )


def predictions_of(scenario: Scenario) -> tuple[Prediction, ...]:
    """Return the predictions for a scenario, or () if it has upstream faults and hints help."""
    return (
        _block_predictions(scenario) if scenario.fault.upstream else _pipeline_predictions(scenario)
    )


def _pipeline_predictions(scenario: Scenario) -> tuple[Prediction, ...]:
    steps = scenario.n_steps
    distribution = step_distribution(scenario)
    continues = distribution.right + distribution.wrong
    started = steps if continues == 1 else (1 - continues**steps) / (1 - continues)
    found = [
        Prediction("baseline_success", "share", scenario.right_unprotected),
        Prediction("success", "share", distribution.right**steps),
        Prediction("silent_corruption", "share", continues**steps - distribution.right**steps),
        Prediction("caught_failure", "share", 1 - continues**steps),
        Prediction("generations", "mean", distribution.generations * started),
        Prediction("verdicts", "mean", distribution.verdicts * started),
    ]
    if scenario.fault.repeats:
        found.append(Prediction("parked", "share", distribution.parked * started))
    return tuple(found)


class _Pass(NamedTuple):
    """The outcome probabilities and mean cost of one pass through a block of steps.

    The remaining probability is that of failure.
    """

    clean: float
    corrupt: float
    back: float
    generations: float
    verdicts: float


class _Ahead(NamedTuple):
    """The probabilities of a clean and of a finished run from some point on, and the mean cost."""

    clean: float
    finished: float
    generations: float
    verdicts: float
    rollbacks: float


class _Source(NamedTuple):
    """A state of a block's first output (correct, flawed or wrong) and its probability."""

    chance: float
    is_flawed: bool
    is_wrong: bool


def _block_predictions(scenario: Scenario) -> tuple[Prediction, ...]:
    fault = scenario.fault
    if fault.retry_improvement != 1:
        return ()
    rest = scenario.n_steps % (fault.upstream_distance + 1)
    plain = step_distribution(scenario)
    first = step_distribution(replace(scenario, max_retries=0))
    this, rejected = _pass(scenario, first, plain), 1 - first.right - first.wrong

    @cache
    def ahead(blocks: int, rollbacks: int, retries: int) -> _Ahead:
        """Return the expectation from an attempt at a block's first step, given what is left."""
        if rollbacks < 0 or retries < 0:
            return _Ahead(*[0.0] * 5)
        if not blocks:
            return _tail(plain, rest)
        after = ahead(blocks - 1, rollbacks, scenario.max_retries)
        paths = (
            (this.clean, after),
            (this.corrupt, after._replace(clean=0.0)),
            (rejected, ahead(blocks, rollbacks, retries - 1)),
            (this.back, ahead(blocks, rollbacks - 1, retries - 1)),
        )
        now = (
            0.0,
            0.0,
            this.generations,
            this.verdicts,
            this.back if rollbacks and retries else 0.0,
        )
        return _Ahead(
            *(own + sum(chance * path[k] for chance, path in paths) for k, own in enumerate(now))
        )

    whole = ahead(scenario.blocks, scenario.max_rollbacks, scenario.max_retries)
    return (
        Prediction("baseline_success", "share", scenario.right_unprotected),
        Prediction("success", "share", whole.clean),
        Prediction("silent_corruption", "share", whole.finished - whole.clean),
        Prediction("caught_failure", "share", 1 - whole.finished),
        Prediction("generations", "mean", whole.generations),
        Prediction("verdicts", "mean", whole.verdicts),
        Prediction("rollbacks", "mean", whole.rollbacks),
    )


def _tail(plain: StepDistribution, steps: int) -> _Ahead:
    """Return the expectation for `steps` steps that have no upstream faults."""
    continues = plain.right + plain.wrong
    started = sum(continues**step for step in range(steps))
    return _Ahead(
        plain.right**steps,
        continues**steps,
        plain.generations * started,
        plain.verdicts * started,
        0.0,
    )


def _pass(scenario: Scenario, first: StepDistribution, plain: StepDistribution) -> _Pass:
    """Return the outcomes of one attempt at a block's first step, and of the steps after it."""
    fault, middle = scenario.fault, scenario.fault.upstream_distance - 1
    inner, started = _tail(plain, middle), first.right + first.wrong
    generations = first.generations + started * inner.generations
    verdicts = first.verdicts + started * inner.verdicts
    between, between_clean = (plain.right + plain.wrong) ** middle, plain.right**middle
    clean = corrupt = back = 0.0
    for source in (
        _Source(first.right * (1 - fault.upstream), False, False),
        _Source(first.right * fault.upstream, True, False),
        _Source(first.wrong, False, True),
    ):
        right, wrong, sent_back, tries, asked = _symptom(scenario, source)
        reached = source.chance * between
        is_clean = not source.is_flawed and not source.is_wrong
        stays_clean = source.chance * between_clean * right if is_clean else 0.0
        clean += stays_clean
        corrupt += reached * (right + wrong) - stays_clean
        back += reached * sent_back
        generations += reached * tries
        verdicts += reached * asked
    return _Pass(clean, corrupt, back, generations, verdicts)


def _symptom(scenario: Scenario, source: _Source) -> tuple[float, float, float, float, float]:
    """Return the outcome probabilities and mean cost of a block's last step.

    The values are: committed correct, committed wrong, blame, generations and verdicts.
    """
    p = 1.0 if source.is_flawed else scenario.fault.p_fail
    on_wrong, on_right = panel_distribution(scenario, True), panel_distribution(scenario, False)
    blamed = 0.0
    if scenario.rolls_back:
        blamed = scenario.blame_accuracy if source.is_flawed else scenario.false_blame
    passes, misses = (1 - p) * (1 - on_right.rejects), p * (1 - on_wrong.rejects)
    rejects = 1 - passes - misses
    asked = p * on_wrong.asked + (1 - p) * on_right.asked
    tries = sum((rejects * (1 - blamed)) ** attempt for attempt in range(scenario.max_retries + 1))
    return tries * passes, tries * misses, tries * rejects * blamed, tries, tries * asked


# Confidence intervals for the measurements, and tests of whether they agree with the predictions.
#
# Shares use exact binomial intervals and tests, and means use Student's t. One benchmark run
# makes hundreds of comparisons, so a disagreement counts only if it survives Holm's correction. A
# run then fails by chance with probability `FAMILY_ALPHA`.

Counts = Mapping[str, int]

FAMILY_ALPHA = 0.01
_MIN_EVENTS = 25  # A mean based on fewer expected events is not tested.


def mean_interval(counts: Counts, name: str, of: str = "trials") -> Estimate:
    """Return the mean of a count per trial, with its Student's t interval."""
    number = counts[of]
    if number < 2:
        return Estimate(counts[name] / number if number else None, -math.inf, math.inf)
    mean = counts[name] / number
    half = critical_t(number - 1) * _standard_error(counts, name, number)
    return Estimate(mean, mean - half, mean + half)


def interval_of(prediction: Prediction, counts: Counts) -> Estimate:
    """Return the measured value and confidence interval of a predicted quantity."""
    if prediction.kind == "share":
        return Proportion(counts[prediction.name], counts[prediction.of]).estimate
    return mean_interval(counts, prediction.name, prediction.of)


def p_value(prediction: Prediction, counts: Counts) -> float | None:
    """Return the p-value of a measurement under its prediction, or None with too little data."""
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
    if number * value < _MIN_EVENTS:
        return None
    if number < 2:
        return None
    return float(2 * scipy.stats.t.sf(difference / error, number - 1)) if error else 0.0


def disagreements(p_values: Sequence[float | None]) -> list[int]:
    """Return the indices that are significant by Holm's step-down procedure (1979).

    Entries that are None are ignored.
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
