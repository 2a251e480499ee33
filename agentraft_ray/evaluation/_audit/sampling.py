"""A stratified random sample of a batch's outputs, and the error rate that its labels imply.

The sample is a sequence. Within a stratum its order is random, so every prefix is a valid sample
and a reviewer can stop at any point. Labels after a gap do not count until the gap is filled,
because a reviewer who skips the hard cases would otherwise bias the estimate.
"""

from __future__ import annotations

import bisect
import hashlib
import heapq
import itertools
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from agentraft_ray._util.intervals import Estimate, StratumCounts, percent, stratified_rate

__all__ = [
    "AuditEstimate",
    "Judgment",
    "Sampler",
    "Stratum",
    "estimate",
    "in_order",
    "is_replaced",
    "proportional",
]

Judgment = Literal["right", "wrong", "unsure"]

MAX_LABELS = 10_000
# The stratum with the highest scores is sampled at about three times the average rate.
_POOL = 3 * MAX_LABELS
# The minimum share of outputs in a stratum, so that the pool contains some of them.
_MIN_SHARE = 0.005
# The share of the outputs with the highest scores, and the sampling rate relative to the rest.
# Higher rates would find more errors if the verifier is good, but leave too few labels for the
# errors that it cannot see.
_TIERS = ((0.05, 4), (0.25, 2))


@dataclass(frozen=True, slots=True)
class Stratum:
    """A group of outputs with similar error scores, which is sampled at its own rate.

    Attributes:
        min_score: The lowest score in the range.
        size: The number of outputs.
        boost: The sampling rate relative to the least suspect stratum.
        run_ids: The sampled outputs, in random order.
    """

    min_score: float
    size: int
    boost: int
    run_ids: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditEstimate:
    """The error rate of a batch.

    Attributes:
        rate: The share of outputs that are wrong. It has no value until every stratum has a label.
        outputs: The number of outputs that the sample was drawn from.
        labels: The number of labels that count.
        wrong: The number of counted labels that are "wrong".
        unsure: The number of counted labels that are "unsure". They count as right for the lower
            bound, and as wrong for the upper bound.
        waiting: The number of labels that do not count yet, because an earlier output has no label.
        labels_to_halve: About how many more labels would halve the width of the interval, or None
            if the sample is too small for that.
        is_outdated: Whether rows of the batch have run since the sample was drawn. The estimate
            does not cover their new outputs, and no label counts if sampled outputs were replaced.
    """

    rate: Estimate
    outputs: int
    labels: int
    wrong: int
    unsure: int
    waiting: int
    labels_to_halve: int | None
    is_outdated: bool = False

    def __str__(self) -> str:
        if self.rate.value is None and self.is_outdated:
            return "No estimate: rows have changed since the sample was drawn. Draw it again."
        if self.rate.value is None:
            return f"No estimate yet: {self.labels:,} of {self.outputs:,} outputs are labelled."
        interval = f"{percent(self.rate.low)} to {percent(self.rate.high)}"
        unsure = f", {self.unsure:,} unsure" if self.unsure else ""
        lines = [
            f"{percent(self.rate.value)} % ({interval}) of {self.outputs:,} outputs are wrong.",
            (
                f"This 95 % interval is based on {self.labels:,} labels ({self.wrong:,} "
                f"wrong{unsure})."
            ),
        ]
        if self.labels_to_halve is not None:
            lines.append(
                f"About {round(self.labels_to_halve, 2 - len(str(self.labels_to_halve))):,} more "
                "labels would halve it."
            )
        if self.waiting:
            lines.append(
                f"{self.waiting:,} labels do not count until the outputs before them are labelled."
            )
        if self.is_outdated:
            lines.append("Rows have run since the sample was drawn. Draw it again to include them.")
        return "\n".join(lines)


class Sampler:
    """A builder of a random sample of outputs, stratified by error score, in constant memory.

    The order of two outputs depends only on the seed and on the number of samples that were
    discarded; see `is_replaced`.
    """

    def __init__(self, seed: int, discarded: int = 0) -> None:
        self._seed = f"{seed}/{discarded}" if discarded else str(seed)
        self._counts: Counter[float] = Counter()
        self._pool: list[tuple[bytes, str, float]] = []

    def add(self, outputs: Iterable[tuple[str, float]]) -> None:
        """Add ``(run id, score)`` pairs."""
        for run_id, score in outputs:
            self._counts[round(score, 3)] += 1
            self._pool.append(
                (
                    hashlib.blake2b(f"{self._seed} {run_id}".encode(), digest_size=8).digest(),
                    run_id,
                    round(score, 3),
                )
            )
            if len(self._pool) > 2 * _POOL:
                self._pool = sorted(self._pool)[:_POOL]

    def strata(self) -> tuple[Stratum, ...]:
        """Return the sample by stratum, starting with the highest error scores."""
        pool, strata, above = sorted(self._pool)[:_POOL], [], float("inf")
        for lowest, boost in _boundaries(self._counts):
            size = sum(count for score, count in self._counts.items() if lowest <= score < above)
            strata.append(
                Stratum(
                    lowest,
                    size,
                    boost,
                    tuple(run_id for _, run_id, score in pool if lowest <= score < above),
                )
            )
            above = lowest
        kept = Counter(itertools.islice(_sequence(strata), MAX_LABELS))
        return tuple(
            replace(stratum, run_ids=stratum.run_ids[: kept[index]])
            for index, stratum in enumerate(strata)
        )


def is_replaced(strata: Sequence[Stratum], current: Container[str]) -> bool:
    """Return True if a sampled run is no longer among the runs of the `current` outputs.

    Labels influence which rows are repaired. In the same order, the next sample would start with
    the outputs that were labelled right, so it needs an independent order.
    """
    return any(run_id not in current for stratum in strata for run_id in stratum.run_ids)


def _boundaries(counts: Counter[float]) -> Iterator[tuple[float, int]]:
    """Yield the lowest score and the relative sampling rate of each stratum.

    Equal scores are never separated.
    """
    scores, total, taken = sorted(counts, reverse=True), counts.total(), 0.0
    shares = [count / total for count in itertools.accumulate(counts[score] for score in scores)]
    for target, boost in _TIERS:
        cuts = [
            (abs(share - target), share, score) for share, score in zip(shares, scores, strict=True)
        ]
        if cuts := [cut for cut in cuts if taken + _MIN_SHARE <= cut[1] <= 2 * target]:
            _, taken, lowest = min(cuts)
            yield lowest, boost
    if scores:
        yield scores[-1], 1


def _sequence(strata: Sequence[Stratum]) -> Iterator[int]:
    """Yield the index of the stratum from which each successive output is sampled.

    Every stratum appears once before any stratum repeats.
    """

    def times(index: int, stratum: Stratum) -> Iterator[tuple[float, int]]:
        return (
            (rank / (stratum.size * stratum.boost), index) for rank in range(len(stratum.run_ids))
        )

    return (index for _, index in heapq.merge(*itertools.starmap(times, enumerate(strata))))


def in_order(strata: Sequence[Stratum]) -> Iterator[str]:
    """Yield the run ids of the sample in the order in which they are to be labelled."""
    remaining = [iter(stratum.run_ids) for stratum in strata]
    return (next(remaining[index]) for index in _sequence(strata))


def _prefix(stratum: Stratum, labels: Mapping[str, object]) -> list[str]:
    return list(itertools.takewhile(labels.__contains__, stratum.run_ids))


def proportional(strata: Sequence[Stratum], labels: Mapping[str, object]) -> list[str]:
    """Return the run ids of as many labelled outputs as possible, in proportion to stratum size.

    These outputs are representative of the batch, so statistics on them need no weighting.
    """
    prefixes = [_prefix(stratum, labels) for stratum in strata]
    share = min(
        (len(prefix) / stratum.size for prefix, stratum in zip(prefixes, strata, strict=True)),
        default=0,
    )
    return [
        run_id
        for prefix, stratum in zip(prefixes, strata, strict=True)
        for run_id in prefix[: round(share * stratum.size)]
    ]


class _Tally(NamedTuple):
    size: int
    labels: float
    wrong: float
    unsure: float

    def extended(self, labels: int) -> _Tally:
        """Return the expected counts once the stratum has `labels` labels, at the current rates."""
        factor = max(1, labels / self.labels)
        return _Tally(
            self.size, max(self.labels, labels), factor * self.wrong, factor * self.unsure
        )


def estimate(strata: Sequence[Stratum], labels: Mapping[str, Judgment]) -> AuditEstimate:
    """Return the error rate that the labels imply."""
    found = [Counter(labels[run_id] for run_id in _prefix(stratum, labels)) for stratum in strata]
    tallies = [
        _Tally(stratum.size, tally.total(), tally["wrong"], tally["unsure"])
        for stratum, tally in zip(strata, found, strict=True)
    ]
    rate, total = _rate(tallies), sum(found, Counter[Judgment]())
    return AuditEstimate(
        rate=rate,
        outputs=sum(stratum.size for stratum in strata),
        labels=total.total(),
        wrong=total["wrong"],
        unsure=total["unsure"],
        waiting=sum(run_id in labels for stratum in strata for run_id in stratum.run_ids)
        - total.total(),
        labels_to_halve=None
        if rate.value is None
        else _labels_to_reach(strata, tallies, (rate.high - rate.low) / 2),
    )


def _rate(tallies: Sequence[_Tally]) -> Estimate:
    best = stratified_rate(
        [StratumCounts(tally.size, tally.labels, tally.wrong) for tally in tallies]
    )
    if not any(tally.unsure for tally in tallies):
        return best
    worst = stratified_rate(
        [StratumCounts(tally.size, tally.labels, tally.wrong + tally.unsure) for tally in tallies]
    )
    decided = stratified_rate(
        [StratumCounts(tally.size, tally.labels - tally.unsure, tally.wrong) for tally in tallies]
    )
    return Estimate(decided.value, best.low, worst.high)


def _labels_to_reach(
    strata: Sequence[Stratum], tallies: Sequence[_Tally], width: float
) -> int | None:
    """Return how many more labels would narrow the interval to `width` at the current rates."""
    sequence, now = list(_sequence(strata)), round(sum(tally.labels for tally in tallies))

    def is_enough(labels: int) -> bool:
        counts = Counter(sequence[:labels])
        rate = _rate([entry.extended(counts[index]) for index, entry in enumerate(tallies)])
        return rate.high - rate.low <= width

    needed = bisect.bisect_left(range(len(sequence) + 1), True, lo=now, key=is_enough)
    return needed - now if now < needed <= len(sequence) else None
