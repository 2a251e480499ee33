"""The watch for a fall: consecutive rows that pass less than half as often as the rows before them.

Rows are compared by position, because those that do not pass often end later. A row without an
outcome counts against a warning. So do retries, which would select the rows that are hard.
"""

from __future__ import annotations

from msgspec.structs import replace

from agentraft_ray._util.intervals import excess_p_value
from agentraft_ray.breaker._start_order import Mark
from agentraft_ray.checkpoint._batches.first_ends import FirstEnds
from agentraft_ray.checkpoint._batches.table import Fall, Head

__all__ = ["note_repair", "watch_for_fall"]

_WINDOW_ROWS = 100
_MIN_ROWS = 50  # The smallest window, and the fewest rows before it.
_STRIDE_ROWS = 10
_FALLEN_SHARE = 0.5  # Of the earlier share of rows that pass.
_RECOVERED_SHARE = 0.75
_RISK_OF_TEST = 1e-7  # A million rows have 100,000 windows, and so a risk below 1 %.


def watch_for_fall(head: Head, position: int) -> None:
    """Test the latest rows, after the row at this position has ended for the first time."""
    is_last = head.counts["running"] <= 1
    if position % _STRIDE_ROWS and not is_last:
        return
    ends = head.first_ends
    size = min(_WINDOW_ROWS, ends.end // 2)
    if size < _MIN_ROWS:
        return
    lowest = max(_MIN_ROWS, ends.start, head.fall.watched_from)
    for start in reversed(range(ends.end - size, lowest - 1, -_STRIDE_ROWS)):
        window = range(start, start + size)
        if _has_fallen(ends, window) and (not head.fall.warning or _has_recovered(ends, start)):
            head.fall = _fall(ends, window)
            return


def note_repair(head: Head, position: int) -> None:
    """Note that a row has passed or was cancelled. A warning ends when half of its rows have."""
    fall = head.fall
    if position not in fall.open_rows:
        return
    head.fall = replace(fall, open_rows=fall.open_rows - {position})
    if 2 * len(head.fall.open_rows) <= fall.rows:
        head.fall = Fall(watched_from=head.first_ends.end)


def _passed_before(ends: FirstEnds, position: int) -> int:
    return ends.passed_before + ends.count(Mark.PASSED, range(ends.start, position))


def _has_fallen(ends: FirstEnds, window: range) -> bool:
    size = len(window)
    failed = ends.count(Mark.FAILED, window)
    passed_before = _passed_before(ends, window.start)
    if (size - failed) / size >= _FALLEN_SHARE * passed_before / window.start:
        return False
    failed_before = window.start - passed_before
    return excess_p_value((failed, size), (failed_before, window.start)) < _RISK_OF_TEST


def _has_recovered(ends: FirstEnds, position: int) -> bool:
    """Return True if the rows just before a position have passed at about the usual rate."""
    recent = range(max(ends.start, position - _WINDOW_ROWS), position)
    usual = _passed_before(ends, position) / position
    return ends.count(Mark.PASSED, recent) >= _RECOVERED_SHARE * usual * _WINDOW_ROWS


def _fall(ends: FirstEnds, window: range) -> Fall:
    failed = frozenset(at for at in window if ends.marks[at - ends.start] == Mark.FAILED)
    earlier = 100 * _passed_before(ends, window.start) / window.start
    warning = (
        f"The share of rows that pass has fallen. {len(failed)} of the {len(window)} rows from "
        f"position {window.start:,} did not pass, although {earlier:.0f} % of the earlier rows "
        "did. Look at the causes: a model or the input may have changed."
    )
    return Fall(warning, len(failed), failed, watched_from=window.stop + _WINDOW_ROWS)
