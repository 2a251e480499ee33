"""The history of a batch: its outcomes, duration and cost, in the order in which rows have ended.

The history consists of periods with equally many rows. When there are too many, each two become
one. Periods of equal duration would lose all detail when a batch continues on the next day.

There are at most 64 periods. A row that runs again counts again.
"""

import operator
from collections.abc import Sequence
from typing import Literal, get_args

import msgspec
from msgspec.structs import replace

Ending = Literal["passed", "waiting", "failed"]
"""The outcome of a row that has stopped. A wait for a routine approval counts as "passed"."""
ENDINGS: tuple[Ending, ...] = get_args(Ending)
MAX_PERIODS = 64


class Period(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consecutive ends of rows.

    Attributes:
        rows: The number of rows with each of the `ENDINGS`.
        ended_at: When the last row ended, in seconds since the epoch.
        seconds: The duration, without the time in which no process ran the batch.
        tokens: The tokens that were added to the batch's cost. See also `nano_usd`.
    """

    rows: tuple[int, ...] = (0,) * len(ENDINGS)
    ended_at: float = 0.0
    seconds: float = 0.0
    tokens: int = 0
    nano_usd: int = 0

    def __add__(self, later: Period) -> Period:
        return Period(
            tuple(map(operator.add, self.rows, later.rows, strict=False)),
            max(self.ended_at, later.ended_at),
            self.seconds + later.seconds,
            self.tokens + later.tokens,
            self.nano_usd + later.nano_usd,
        )


class BatchHistory(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """At most `MAX_PERIODS` periods. Each has `period_rows` rows, or fewer if it is the last."""

    periods: tuple[Period, ...] = ()
    period_rows: int = 1

    def after(self, endings: Sequence[Ending], write: Period, started_at: float) -> BatchHistory:
        """Return the history after one write to the batch.

        Args:
            endings: The rows that have ended. They share the write's cost and duration.
            write: The time and the cost of the write.
            started_at: When the batch was last started, in seconds since the epoch.
        """
        if not endings:
            return self._with_cost(write)
        previous_at = self.periods[-1].ended_at if self.periods else 0.0
        seconds = max(0.0, write.ended_at - max(previous_at, started_at))
        history = self
        for number, ending in enumerate(endings):
            row = Period(
                tuple(int(ending == other) for other in ENDINGS),
                max(previous_at, write.ended_at),  # The clocks of drivers may differ.
                seconds / len(endings),
                _share(write.tokens, number, len(endings)),
                _share(write.nano_usd, number, len(endings)),
            )
            history = history._with_row(row)
        return history

    def _with_cost(self, write: Period) -> BatchHistory:
        """Add the cost of rows that are still running, or that continue after a decision."""
        if not write.tokens and not write.nano_usd:
            return self
        *earlier, last = self.periods or [Period()]
        cost = Period(tokens=write.tokens, nano_usd=write.nano_usd)
        return replace(self, periods=(*earlier, last + cost))

    def _with_row(self, row: Period) -> BatchHistory:
        periods = self.periods
        if periods and sum(periods[-1].rows) < self.period_rows:
            return replace(self, periods=(*periods[:-1], periods[-1] + row))
        if len(periods) < MAX_PERIODS:
            return replace(self, periods=(*periods, row))
        pairs = map(operator.add, periods[::2], periods[1::2], strict=False)
        return BatchHistory((*pairs, row), 2 * self.period_rows)


def _share(total: int, number: int, parts: int) -> int:
    """Return one of nearly equal integers whose sum is `total`."""
    return (total + number) // parts
