"""Tables of a verifier's accuracy on each labelled set, with thresholds from the tuning split."""

import math
import random
import statistics
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from agentraft_ray._util.intervals import Estimate, clustered_rate
from agentraft_ray.evaluation._measurement.report import auroc
from agentraft_ray.taxonomy import MAX_SCORE
from agentraft_ray.verifier import VerdictKind
from benchmarks.harness.terminal import heading, table
from benchmarks.verifiers.outputs import Verdict, grouped, is_tuning
from benchmarks.verifiers.thresholds import conformal_threshold

__all__ = ["Thresholds", "bootstrap", "metrics", "tables", "thresholds_of"]

_TAIL = 0.025
_FALSE_ALARM_RATE = 0.1
_RESAMPLES = 400
_Decision = Callable[[Verdict], bool]


class Thresholds(NamedTuple):
    """The scores above which the outputs of one set are stopped.

    A threshold is None if the tuning split does not yield one.

    Attributes:
        by_document: The conformal threshold if the outputs about one document are one group. This
            keeps the guarantee.
        by_output: The conformal threshold if every output counts as an independent example.
        best_f1: The threshold with the highest F1.
    """

    by_document: float | None
    by_output: float | None
    best_f1: float | None


def thresholds_of(verdicts: Iterable[Verdict]) -> Thresholds:
    """Return the thresholds of one set, from its tuning part."""
    tuning = [
        verdict
        for verdict in verdicts
        if is_tuning(verdict.group) and verdict.kind is not VerdictKind.FAULT
    ]
    documents = list(
        grouped((verdict.group, verdict.score) for verdict in tuning if not verdict.wrong).values()
    )
    conformal = (
        conformal_threshold(groups, _FALSE_ALARM_RATE)
        for groups in (documents, [[x] for some in documents for x in some])
    )
    by_document, by_output = (
        threshold if threshold < MAX_SCORE else None for threshold in conformal
    )
    candidates = (
        sorted({-1.0, *(verdict.score for verdict in tuning)})
        if any(verdict.wrong for verdict in tuning)
        else []
    )
    best_f1 = max(
        candidates,
        key=lambda limit: _f1([[(verdict.wrong, verdict.score > limit) for verdict in tuning]]),
        default=None,
    )
    return Thresholds(by_document, by_output, best_f1)


def tables(verdicts: Mapping[str, Sequence[Verdict]], part: str) -> Iterator[str]:
    """Yield a table for each set, each family of sets (`name-*`) and all sets together.

    Each table has one column per verifier.
    """
    by_set = {
        name: grouped((verdict.set, verdict) for verdict in some) for name, some in verdicts.items()
    }
    thresholds = {
        name: {key: thresholds_of(some) for key, some in sets.items()}
        for name, sets in by_set.items()
    }
    names = list(next(iter(by_set.values())))
    families = grouped((f"{name.partition('-')[0]}-*", name) for name in names)
    pools = {title: sets for title, sets in families.items() if 1 < len(sets) < len(names)} | (
        {"all sets": names} if names[1:] else {}
    )
    for title, sets in ({name: [name] for name in names} | pools).items():
        shown = {
            name: [
                verdict
                for verdict in some
                if verdict.set in sets
                and (part == "all" or is_tuning(verdict.group) == (part == "tune"))
            ]
            for name, some in verdicts.items()
        }
        rows = next(iter(shown.values()))
        wrong = sum(verdict.wrong for verdict in rows)
        yield heading(
            f"{title}: {len(rows) - wrong} right, {wrong} wrong, "
            f"{len({verdict.group for verdict in rows})} documents"
        )
        columns = [metrics(some, thresholds[name]) for name, some in shown.items()]
        for column, some in zip(columns, verdicts.values(), strict=True):
            pooled = [verdict for verdict in some if verdict.set in sets]
            column["F1, one threshold"] = (
                _shared_f1(pooled) if len(sets) > 1 and part != "tune" else "-"
            )
        lines = [[label, *(column[label] for column in columns)] for label in columns[0]]
        yield table(["", *shown], [line for line in lines if set(line[1:]) != {"-"}])


def metrics(verdicts: Sequence[Verdict], thresholds: Mapping[str, Thresholds]) -> dict[str, str]:
    """Return the cells of one verifier's column, by row label."""
    right, wrong = (
        [verdict for verdict in verdicts if verdict.wrong is is_wrong] for is_wrong in (False, True)
    )
    spoiled = [verdict for verdict in verdicts if verdict.spoiled_kind is not None]
    sets = grouped((verdict.set, verdict) for verdict in verdicts)

    def above(field: str, some: Sequence[Verdict]) -> tuple[list[Verdict], _Decision]:
        limits = {name: getattr(found, field) for name, found in thresholds.items()}
        # A set without a threshold keeps the verifier's own verdicts.
        reported = (
            [verdict for verdict in some if not is_tuning(verdict.group)]
            if any(limits[name] is not None for name in sets)
            else []
        )
        return (
            reported,
            lambda verdict: (
                _is_stopped(verdict)
                if limits[verdict.set] is None
                else verdict.score > limits[verdict.set]
            ),
        )

    uncalibrated = sum(thresholds[name].by_document is None for name in sets)
    faults = sum(verdict.kind is VerdictKind.FAULT for verdict in verdicts)
    return {
        "right rejected": _share(right, lambda verdict: verdict.kind is VerdictKind.REJECT),
        "right stopped": _share(right, _is_stopped),
        "wrong stopped": _share(wrong, _is_stopped),
        "mean AUROC" if len(sets) > 1 else "AUROC": _cell(
            _bootstrap(_mean_auroc, ((verdict.group, verdict) for verdict in verdicts))
        ),
        "F1": _f1_cell(verdicts, _is_stopped),
        "F1, tuned": _f1_cell(*above("best_f1", verdicts)),
        "at 10%: right": _share(*above("by_document", right)),
        "at 10%: wrong": _share(*above("by_document", wrong)),
        "no threshold": f"{uncalibrated} of {len(sets)} sets" if uncalibrated else "-",
        "ungrouped: right": _share(*above("by_output", right)),
        "ungrouped: wrong": _share(*above("by_output", wrong)),
        "spoiled rejected": _share(
            spoiled, lambda verdict: verdict.spoiled_kind is VerdictKind.REJECT
        ),
        "spoiled outputs": str(len(spoiled) or "-"),
        "faults": str(faults or "-"),
        "CPU ms": f"{1_000 * statistics.fmean(verdict.cpu_s for verdict in verdicts):,.2f}"
        if verdicts
        else "-",
    }


def _shared_f1(verdicts: Sequence[Verdict]) -> str:
    """Return the F1 on the reporting part with one threshold for all sets."""
    limit = thresholds_of(verdicts).best_f1
    return (
        "-"
        if limit is None
        else _f1_cell(
            [verdict for verdict in verdicts if not is_tuning(verdict.group)],
            lambda judged: judged.score > limit,
        )
    )


def _is_stopped(verdict: Verdict) -> bool:
    return verdict.kind is not VerdictKind.PASS


def _share(verdicts: Sequence[Verdict], is_hit: _Decision) -> str:
    return _cell(clustered_rate((verdict.group, is_hit(verdict)) for verdict in verdicts))


def _cell(interval: Estimate) -> str:
    return (
        "-"
        if interval.value is None
        else f"{100 * interval.value:.1f} [{100 * interval.low:.0f},{100 * interval.high:.0f}]"
    )


def bootstrap[T](
    statistic: Callable[[Sequence[T]], float], clusters: Sequence[T], resamples: int
) -> Estimate:
    """Return a statistic from 0 to 1, such as F1, with its percentile bootstrap interval.

    Resamples for which the statistic is NaN are skipped. For rates, use `clustered_rate`, because
    this interval collapses to a point if the sample has no errors.
    """
    if not clusters or math.isnan(estimate := statistic(clusters)):
        return Estimate(None, 0.0, 1.0)
    generator = random.Random(0)
    samples = (statistic(generator.choices(clusters, k=len(clusters))) for _ in range(resamples))
    values = sorted(value for value in samples if not math.isnan(value))
    tail = int(len(values) * _TAIL)
    return Estimate(estimate, values[tail], values[-tail - 1])


def _bootstrap[T](
    statistic: Callable[[Sequence[list[T]]], float], cases: Iterable[tuple[str, T]]
) -> Estimate:
    return bootstrap(statistic, list(grouped(cases).values()), _RESAMPLES)


def _mean_auroc(documents: Sequence[list[Verdict]]) -> float:
    sets = grouped((entry.set, entry) for document in documents for entry in document).values()
    values = [
        auroc(
            (verdict.rank for verdict in some if not verdict.wrong),
            [verdict.rank for verdict in some if verdict.wrong],
        )
        for some in sets
    ]
    defined = [value for value in values if not math.isnan(value)]
    return statistics.fmean(defined) if defined else math.nan


def _f1_cell(verdicts: Sequence[Verdict], is_stopped: _Decision) -> str:
    return _cell(
        _bootstrap(
            _f1, ((verdict.group, (verdict.wrong, is_stopped(verdict))) for verdict in verdicts)
        )
    )


def _f1(documents: Sequence[list[tuple[bool, bool]]]) -> float:
    """Return the F1 of finding wrong outputs, from ``(is_wrong, is_stopped)`` pairs."""
    found, missed, false_alarms = (
        sum(some.count(pair) for some in documents)
        for pair in ((True, True), (True, False), (False, True))
    )
    return 2 * found / (2 * found + missed + false_alarms) if found + missed else math.nan
