"""The watch for drift: a stage that abstains or differs more often than at its baseline.

The counts are compared whenever the rows double. Test k has the risk 0.05 / (k (k + 1)), so that
all tests of a stage together raise a false alarm in at most 5 % of batches.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from agentraft_ray._protocol.records import StageCounts, StageUse
from agentraft_ray._util.intervals import excess_p_value, percent
from agentraft_ray.checkpoint._batches.counters import watch_key
from agentraft_ray.checkpoint._batches.table import Head, StageWatch

__all__ = ["watch_stages"]

_FIRST_ROWS = 400
_RISK = 0.05


def watch_stages(head: Head, stages: Mapping[str, StageUse]) -> None:
    """Test the stages of a row that has ended, if their rows have doubled since the last test."""
    for name, use in stages.items():
        if use.watch is None:
            continue
        key = watch_key(name, use.watch)
        counts = head.stage_counts(key)
        watch = head.watches.get(key, StageWatch())
        if watch.warning or counts.rows < max(_FIRST_ROWS, 2 * watch.tested_rows):
            continue
        watch = replace(watch, tested_rows=counts.rows)
        if use.watch.training is not None:
            watch = _tested(watch, name, counts, use.watch.training, "in training")
        elif watch.first is None:
            watch = replace(watch, first=counts)
        else:
            origin = f"in the first {watch.first.rows:,} rows"
            watch = _tested(watch, name, counts - watch.first, watch.first, origin)
        head.watches = head.watches | {key: watch}


def _tested(
    watch: StageWatch, name: str, counts: StageCounts, baseline: StageCounts, origin: str
) -> StageWatch:
    tests = watch.tests + 1
    risk = _RISK / (tests * (tests + 1)) / 2  # Each test compares two shares.
    findings = [
        f"{subject} {percent(now[0] / now[1])} % of {now[1]:,} {unit}, against "
        f"{percent(before[0] / before[1])} % {origin}"
        for subject, unit, now, before in _shares(counts, baseline)
        # A retry replaces a row's counts, so a difference may be inconsistent.
        if 0 < now[0] <= now[1] and before[1] and excess_p_value(now, before) < risk
    ]
    warning = (
        f"The input of the stage {name!r} may have drifted: it {' and '.join(findings)}. It may "
        "now answer wrongly with confidence. Audit the batch, and train on a new sample."
    )
    return replace(watch, tests=tests, warning=warning if findings else "")


_Share = tuple[int, int]


def _shares(now: StageCounts, before: StageCounts) -> Iterator[tuple[str, str, _Share, _Share]]:
    yield "abstains on", "rows", (now.abstained, now.rows), (before.abstained, before.rows)
    yield (
        "differs from the next stage in",
        "spot checks",
        (now.differing, now.spot_checks),
        (before.differing, before.spot_checks),
    )
