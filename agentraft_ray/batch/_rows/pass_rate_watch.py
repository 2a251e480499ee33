"""Warns about consecutive rows that pass less than half as often as the rows before them.

Rows are compared by position, because those that do not pass often end later. A row without an
outcome counts against a warning. So do retries, which would select the rows that are hard.

Only each row's first outcome counts, and a row that needs a routine approval has passed. The
warning ends when half of the rows that caused it have passed or were cancelled.
"""

from msgspec.structs import replace

from agentraft_ray._batch_table.first_ends import FirstEnds
from agentraft_ray._batch_table.head import Head, PassRateDrop
from agentraft_ray._util.intervals import excess_p_value
from agentraft_ray.breaker._start_order import Mark

_WINDOW_ROWS = 100
_MIN_ROWS = 50  # The smallest window, and the fewest rows before it.
_STRIDE_ROWS = 10
_DROPPED_SHARE = 0.5  # Of the earlier share of rows that pass.
_RECOVERED_SHARE = 0.75
_RISK_OF_TEST = 1e-7  # A million rows have 100,000 windows, and so a risk below 1 %.


def watch_pass_rate(head: Head, position: int) -> None:
    """Test the latest rows, after the row at this position has ended for the first time."""
    is_last = head.counts["running"] <= 1
    if position % _STRIDE_ROWS and not is_last:
        return
    ends = head.first_ends
    size = min(_WINDOW_ROWS, ends.end // 2)
    if size < _MIN_ROWS:
        return
    lowest = max(_MIN_ROWS, ends.start, head.pass_rate_drop.watched_from)
    for start in reversed(range(ends.end - size, lowest - 1, -_STRIDE_ROWS)):
        window = range(start, start + size)
        if _has_dropped(ends, window) and (
            not head.pass_rate_drop.warning or _has_recovered(ends, start)
        ):
            head.pass_rate_drop = _describe_drop(ends, window)
            return


def note_repair(head: Head, position: int) -> None:
    """Note that a row has passed or was cancelled. A warning ends when half of its rows have."""
    drop = head.pass_rate_drop
    if position not in drop.open_rows:
        return
    head.pass_rate_drop = replace(drop, open_rows=drop.open_rows - {position})
    if 2 * len(head.pass_rate_drop.open_rows) <= drop.rows:
        head.pass_rate_drop = PassRateDrop(watched_from=head.first_ends.end)


def _count_passed_before(ends: FirstEnds, position: int) -> int:
    return ends.passed_before + ends.count(Mark.PASSED, range(ends.start, position))


def _has_dropped(ends: FirstEnds, window: range) -> bool:
    size = len(window)
    failed = ends.count(Mark.FAILED, window)
    passed_before = _count_passed_before(ends, window.start)
    if (size - failed) / size >= _DROPPED_SHARE * passed_before / window.start:
        return False
    failed_before = window.start - passed_before
    return excess_p_value((failed, size), (failed_before, window.start)) < _RISK_OF_TEST


def _has_recovered(ends: FirstEnds, position: int) -> bool:
    """Return True if the rows just before a position have passed at about the usual rate."""
    recent = range(max(ends.start, position - _WINDOW_ROWS), position)
    usual = _count_passed_before(ends, position) / position
    return ends.count(Mark.PASSED, recent) >= _RECOVERED_SHARE * usual * _WINDOW_ROWS


def _describe_drop(ends: FirstEnds, window: range) -> PassRateDrop:
    failed = frozenset(at for at in window if ends.marks[at - ends.start] == Mark.FAILED)
    earlier = 100 * _count_passed_before(ends, window.start) / window.start
    warning = (
        f"The share of rows that pass has fallen. {len(failed)} of the {len(window)} rows from "
        f"position {window.start:,} did not pass, although {earlier:.0f} % of the earlier rows "
        "did. Look at the causes: a model or the input may have changed."
    )
    return PassRateDrop(warning, len(failed), failed, watched_from=window.stop + _WINDOW_ROWS)
