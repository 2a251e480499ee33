"""The sample of an audit and the coverage of its interval."""

from __future__ import annotations

import functools
import itertools
from random import Random
from statistics import fmean

import pytest

from agentraft_ray._util.intervals import Estimate, StratumCounts, stratified_rate
from agentraft_ray.evaluation._audit.sampling import (
    MAX_LABELS,
    Judgment,
    Sampler,
    Stratum,
    estimate,
    in_order,
    proportional,
)


def draw(scores: list[float], seed: int = 0) -> tuple[Stratum, ...]:
    sampler = Sampler(seed)
    sampler.add((str(row), score) for row, score in enumerate(scores))
    return sampler.strata()


@functools.cache
def large() -> tuple[Stratum, ...]:
    return draw([row % 100 / 100 for row in range(100_000)])


def first(strata: tuple[Stratum, ...], count: int, wrong_every: int = 0) -> dict[str, Judgment]:
    run_ids = enumerate(itertools.islice(in_order(strata), count), 1)
    return {
        run_id: "wrong" if wrong_every and number % wrong_every == 0 else "right"
        for number, run_id in run_ids
    }


@pytest.mark.slow
def test_outputs_are_stratified_by_score() -> None:
    assert [(stratum.min_score, stratum.size) for stratum in large()] == [
        (0.95, 5_000),
        (0.75, 20_000),
        (0, 75_000),
    ]
    assert len(set(in_order(large()))) == MAX_LABELS
    assert all(int(run_id) % 100 >= 95 for run_id in large()[0].run_ids)
    assert [stratum.size for stratum in draw([0.0] * 50)] == [50]
    assert [stratum.size for stratum in draw([0.0] * 70 + [1.0] * 30)] == [30, 70]
    assert draw([]) == ()


@pytest.mark.parametrize(
    ("wrong", "labels"),
    [
        ((120, 50, 30), 1_000),
        ((0, 0, 200), 1_000),
        ((200, 0, 0), 300),
        ((10, 40, 150), 4_000),
        ((2_000, 2_000, 1_000), 200),
    ],
    ids=[
        "0.2% informative scores",
        "0.2% misleading scores",
        "0.2% perfect scores",
        "0.2% useless scores",
        "5%",
    ],
)
def test_interval_covers_true_rate_in_1000_audits(wrong: tuple[int, ...], labels: int) -> None:
    strata, random, truth = large(), Random(0), sum(wrong) / 100_000
    sampled = [len(first(strata, labels).keys() & item.run_ids) for item in strata]

    @functools.cache
    def audit(hits: tuple[int, ...]) -> Estimate:
        return stratified_rate(
            [
                StratumCounts(item.size, size, count)
                for item, size, count in zip(strata, sampled, hits, strict=True)
            ]
        )

    def found(stratum: Stratum, size: int, errors: int) -> int:
        # The hypergeometric distribution is symmetric in these.
        fewer, more = sorted((size, errors))
        return sum(row < more for row in random.sample(range(stratum.size), fewer))

    rates = [audit(tuple(map(found, strata, sampled, wrong))) for _ in range(1_000)]
    assert sum(rate.low <= truth <= rate.high for rate in rates) >= 940
    assert fmean(rate.value or 0 for rate in rates) == pytest.approx(truth, rel=0.1)


def test_lower_bound_equals_known_errors_in_mostly_labelled_batch() -> None:
    rate = stratified_rate([StratumCounts(1_500, 1_000, 3)])
    assert rate.low == 3 / 1_500
    assert 7 / 1_500 <= rate.high <= 10 / 1_500


def test_stopping_labelling_early_is_unbiased() -> None:
    # Rows 0 to 14 are wrong, so the plain share of wrong labels would be 30 %.
    scores = [1.0] * 5 + [0.5] * 20 + [0.0] * 75
    rates = []
    for seed in range(400):
        strata = draw(scores, seed)
        labelled = set(itertools.islice(in_order(strata), 10))
        samples = [labelled.intersection(stratum.run_ids) for stratum in strata]
        rates.append(
            sum(
                stratum.size * fmean(int(row) < 15 for row in rows)
                for stratum, rows in zip(strata, samples, strict=True)
            )
            / 100
        )
    assert fmean(rates) == pytest.approx(0.15, abs=0.01)
    assert estimate(
        strata, {row: "wrong" if int(row) < 15 else "right" for row in labelled}
    ).rate.value == pytest.approx(rates[-1])


def test_labels_after_a_skipped_output_do_not_count() -> None:
    strata = draw([0.0] * 100)
    labels = first(strata, 30, wrong_every=5)
    easy = {run_id: label for run_id, label in labels.items() if label == "right"}
    assert (estimate(strata, easy).labels, estimate(strata, easy).waiting) == (4, 20)
    assert estimate(strata, labels).rate.value == 0.2


def test_no_estimate_before_every_stratum_has_a_label() -> None:
    assert estimate(large(), {}).rate == Estimate(None, 0, 1)
    assert str(estimate(large(), first(large(), 2))).startswith("No estimate yet")
    assert estimate(large(), first(large(), 3)).rate.value == 0


def test_unsure_labels_widen_the_interval() -> None:
    strata = draw([0.0] * 10)
    labels = first(strata, 10, wrong_every=5) | dict.fromkeys(first(strata, 2), "unsure")
    assert estimate(strata, labels).rate == Estimate(0.25, 0.2, 0.4)


@pytest.mark.parametrize("wrong_every", [0, 23])
def test_estimate_reports_labels_needed_to_halve_interval(wrong_every: int) -> None:
    now = estimate(large(), first(large(), 500, wrong_every))
    assert now.labels_to_halve is not None
    later = estimate(large(), first(large(), 500 + now.labels_to_halve, wrong_every)).rate
    assert later.high - later.low == pytest.approx((now.rate.high - now.rate.low) / 2, rel=0.15)


def test_proportional_subset_matches_the_strata_shares_of_the_batch() -> None:
    rows = [int(run_id) % 100 for run_id in proportional(large(), first(large(), 1_350))]
    assert (
        len(rows),
        sum(row >= 95 for row in rows),
        sum(row < 75 for row in rows),
    ) == pytest.approx((1_000, 50, 750), abs=2)
