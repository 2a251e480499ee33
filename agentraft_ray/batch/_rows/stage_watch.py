"""The watch for drift: a stage that is less sure, or differs more often, than at its baseline.

A stage with a warning answers no further row.

Each test covers the rows since the previous test. Short commands would make those samples too small
for a slight drift, so every window of 2,000 rows is also tested as a whole. The risk of a false
alarm is spent in proportion to the rows, and is 5 % for 100,000 rows.

The test uses the mean probability instead of the share of abstentions, because that uses more of
each prediction, at any threshold.

Spot checks are chosen by a hash of the row, and only in batches. A batch compares two figures with
their baseline: the stage's mean probability, by a z-test with Bennett's correction, and its
differing spot checks, by Fisher's exact test. A row without a probability counts as 0.

When a command ends, the rows since the last test are tested if there are at least 100. Fewer rows
carry over to the next command. A row counts again after its input has changed, but not after a
retry. The risk of 5 % assumes a random order, so a table that is sorted by topic can warn for that
reason alone.
"""

from collections import Counter
from collections.abc import Mapping

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head, StageWatch
from agentraft_ray._core.protocol.data.values import (
    DOUBT_SCALE,
    Answers,
    StageCounts,
    StageUse,
    Watch,
)
from agentraft_ray._core.protocol.state.answers import watch_key
from agentraft_ray._util.intervals import excess_p_value, mean_excess_p_value, percent

_FIRST_ROWS = 400  # The baseline of a stage without training rows.
_WINDOW_ROWS = 2_000
_MIN_TESTED_ROWS = 100  # At the end of a command, fewer rows carry over to the next command.
_RISK_PER_ROW = 0.05 / 100_000 / 2 / 2  # A row is in two samples, and each has two statistics.


def watch_stages(head: Head, old: Entry, new: Entry) -> None:
    """Count a row's new predictions, and test each stage whose window they complete.

    The counts never shrink, so a row whose input has changed counts again.
    """
    for name, use in _list_stages(new.answers).items():
        if use.watch is None or _is_repeated(old, name, use.watch):
            continue
        known = _list_stages(old.answers).get(name)
        added = use.counts - known.counts if known and known.watch == use.watch else use.counts
        head.count_watched(watch_key(name, use.watch), added)
        _update_watch(head, name, use.watch, is_command_end=False)


def _list_stages(answers: Answers | None) -> Mapping[str, StageUse]:
    return {} if answers is None else answers.stages


def _is_repeated(entry: Entry, name: str, stage: Watch) -> bool:
    """Return True if a user has had a row run again on the same input, with the same stage.

    Such rows are often the hard ones, which would look like a drift.
    """
    if not any(entry.earlier_versions):
        return False
    if entry.kept is None:
        return True
    earlier = _list_stages(entry.kept.answers).get(name)
    return earlier is not None and earlier.watch == stage


def check_stages_at_end(stages: set[tuple[str, Watch]], head: Head) -> None:
    """Test the remaining rows of the stages that a command has used."""
    for name, stage in stages:
        _update_watch(head, name, stage, is_command_end=True)


def _update_watch(head: Head, name: str, stage: Watch, *, is_command_end: bool) -> None:
    key = watch_key(name, stage)
    old = head.watches.get(key, StageWatch())
    counts = head.watched_counts(key)
    new = advance_watch(old, name, counts, stage.training, is_command_end=is_command_end)
    if new is not old:
        head.watches = head.watches | {key: new}


def advance_watch(
    watch: StageWatch,
    name: str,
    counts: StageCounts,
    training: StageCounts | None,
    *,
    is_command_end: bool,
) -> StageWatch:
    """Return a stage's watch after the tests that are due, or `watch` itself if none is.

    Args:
        watch: The state of the watch.
        name: The name of the stage.
        counts: The stage's `Counters.watched_counts`.
        training: The counts of its training rows, or None if its first rows are the baseline.
        is_command_end: Whether a command has run its last row.
    """
    if watch.warning:
        return watch
    baseline = training or watch.first
    if baseline is None:
        if counts.rows < _FIRST_ROWS:
            return watch
        warning = _idle_warning(name, counts)
        return StageWatch(first=counts, warning=warning, tested=counts, window_start=counts)

    tested = watch.tested
    window_start = watch.window_start
    is_window_full = counts.rows - window_start.rows >= _WINDOW_ROWS
    has_enough_rows = counts.rows - tested.rows >= _MIN_TESTED_ROWS
    if not (is_window_full or (is_command_end and has_enough_rows)):
        return watch

    samples = Counter([counts - tested])  # Two equal samples are one test with the risk of both.
    if is_window_full:
        samples[counts - window_start] += 1
        window_start = counts
    origin = "in training" if training else f"in the first {baseline.rows:,} rows"
    warning = ""
    for sample, copies in samples.items():
        risk = copies * _RISK_PER_ROW * sample.rows
        warning = warning or _describe_drift(name, sample, baseline, origin, risk)
    return replace(watch, warning=warning, tested=counts, window_start=window_start)


def _idle_warning(name: str, counts: StageCounts) -> str:
    """Return a warning if a stage has abstained on all of its rows."""
    if counts.abstained < counts.rows:
        return ""
    return (
        f"The stage {name!r} has answered none of its first {counts.rows:,} rows, and is no "
        "longer called in this batch. Check the log for errors of its server, lower "
        "min_probability, or remove it."
    )


def _describe_drift(
    name: str, now: StageCounts, before: StageCounts, origin: str, risk: float
) -> str:
    """Return the description of a drift, or "". Each of its two tests has the level `risk`."""
    findings = []
    # A row's counts may grow after a test, so the counts of a sample can be inconsistent.
    if now.rows > 0 and mean_excess_p_value(_doubts(now), _doubts(before), DOUBT_SCALE) < risk:
        findings.append(
            f"Its mean probability is {_mean_probability(now):.3f} on {now.rows:,} rows, against "
            f"{_mean_probability(before):.3f} {origin}, and it abstains on "
            f"{percent(now.abstained / now.rows)} %, against "
            f"{percent(before.abstained / before.rows)} %."
        )
    if 0 < now.differing <= now.spot_checks and before.spot_checks:
        sample = (now.differing, now.spot_checks)
        if excess_p_value(sample, (before.differing, before.spot_checks)) < risk:
            findings.append(
                f"It differs from the next stage in {now.differing:,} of {now.spot_checks:,} spot "
                f"checks, against {percent(before.differing / before.spot_checks)} % {origin}."
            )
    if not findings:
        return ""
    return (
        f"The input of the stage {name!r} may have drifted. {' '.join(findings)} It answers no "
        "further row of this batch. Audit the rows that it has answered, and train on a new sample."
    )


def _doubts(counts: StageCounts) -> tuple[int, int, int]:
    return counts.rows, counts.doubt, counts.squared_doubt


def _mean_probability(counts: StageCounts) -> float:
    return 1 - counts.doubt / DOUBT_SCALE / counts.rows
