"""The watch for drift: a stage that is less sure, or differs more often, than at its baseline.

Both are tested whenever the rows double. All tests of a stage share a risk of 5 % of a false alarm.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from agentraft_ray._protocol.records import DOUBT_SCALE, StageCounts, StageUse
from agentraft_ray._util.intervals import excess_p_value, mean_excess_p_value, percent
from agentraft_ray.checkpoint._batches.counters import watch_key
from agentraft_ray.checkpoint._batches.table import Head, StageWatch

__all__ = ["watch_stages"]

_FIRST_ROWS = 400
_RISK_OF_TEST = 0.05 / 2 / 20  # Two tests at each of twenty sizes reach 200 million rows.


def watch_stages(head: Head, stages: Mapping[str, StageUse]) -> None:
    """Test the stages of a row that has ended, if their rows have doubled since the last test."""
    for name, use in stages.items():
        if use.watch is None:
            continue
        key = watch_key(name, use.watch)
        counts = head.stage_counts(key) + use.counts  # The head does not count this row yet.
        watch = head.watches.get(key, StageWatch())
        if watch.warning or counts.rows < max(_FIRST_ROWS, 2 * watch.tested_rows):
            continue
        watch = replace(watch, tested_rows=counts.rows)
        if use.watch.training is not None:
            warning = _warning(name, counts, use.watch.training, "in training")
            watch = replace(watch, warning=warning)
        elif watch.first is None:
            watch = replace(watch, first=counts, warning=_idle_warning(name, counts))
        else:
            origin = f"in the first {watch.first.rows:,} rows"
            warning = _warning(name, counts - watch.first, watch.first, origin)
            watch = replace(watch, warning=warning)
        head.watches = head.watches | {key: watch}


def _idle_warning(name: str, counts: StageCounts) -> str:
    """Return a warning if a stage has abstained on all of its rows."""
    if counts.abstained < counts.rows:
        return ""
    return (
        f"The stage {name!r} has answered none of its first {counts.rows:,} rows, and so saves "
        "nothing. Check the log for errors of its server, lower min_probability, or remove it."
    )


def _warning(name: str, now: StageCounts, before: StageCounts, origin: str) -> str:
    """Return the description of a drift, or ""."""
    findings = []
    # A retry replaces a row's counts, so a difference of counts may be inconsistent.
    if now.rows > 0 and mean_excess_p_value(_doubts(now), _doubts(before)) < _RISK_OF_TEST:
        findings.append(
            f"Its mean probability is {_mean_probability(now):.3f} on {now.rows:,} rows, against "
            f"{_mean_probability(before):.3f} {origin}, and it abstains on "
            f"{percent(now.abstained / now.rows)} %, against "
            f"{percent(before.abstained / before.rows)} %."
        )
    if 0 < now.differing <= now.spot_checks and before.spot_checks:
        sample = (now.differing, now.spot_checks)
        if excess_p_value(sample, (before.differing, before.spot_checks)) < _RISK_OF_TEST:
            findings.append(
                f"It differs from the next stage in {now.differing:,} of {now.spot_checks:,} spot "
                f"checks, against {percent(before.differing / before.spot_checks)} % {origin}."
            )
    if not findings:
        return ""
    return (
        f"The input of the stage {name!r} may have drifted. {' '.join(findings)} It may now answer "
        "wrongly with confidence. Audit the batch, and train on a new sample."
    )


def _doubts(counts: StageCounts) -> tuple[int, int, int]:
    return counts.rows, counts.doubt, counts.squared_doubt


def _mean_probability(counts: StageCounts) -> float:
    return 1 - counts.doubt / DOUBT_SCALE / counts.rows
