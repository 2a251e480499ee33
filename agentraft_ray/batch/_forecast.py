"""The forecast of the cost of the rows that a plan starts. See decision 0177."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from agentraft_ray._protocol.records import CallRecorded, Record, SampleKept, TaskRecord
from agentraft_ray._protocol.state import RunState
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import files_in
from agentraft_ray._values.file import File
from agentraft_ray.batch._extrapolation import MIN_POINTS, Inputs, Point, Total, extrapolate
from agentraft_ray.checkpoint._batches.counters import Amount
from agentraft_ray.checkpoint._batches.table import BatchSettings, BatchTable, Entry
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.errors import LogCorrupted, RunExpired, RunNotFound, StoreError
from agentraft_ray.taxonomy import Cost

__all__ = ["CostForecast", "Forecaster", "input_size"]

_MAX_ROWS = 256  # The number of finished rows whose logs are read.
_MAX_READS = 32
_SAMPLE_ADVICE = "Run a sample first, with sample=100 (--sample 100)"


@dataclass(frozen=True, slots=True, kw_only=True)
class CostForecast:
    """The expected cost of the new rows that a command starts, until each ends or waits.

    It extrapolates from finished rows of the same version, by the sizes of the inputs. The
    intervals are approximate 95 % prediction intervals. They assume that the finished rows are
    typical for their size, as the rows of a `sample` are.

    Attributes:
        rows: The number of new rows, or None if a first run streams its input.
        based_on: The number of finished rows that were used, at most 256.
        tokens: The expected model tokens, or None if they are unknown.
        tokens_interval: The lower and upper bound of `tokens`, or None.
        usd: The expected US dollars with live requests, or None if they are unknown.
        usd_interval: The lower and upper bound of `usd`, or None.
        missing: The reason why `usd` is None and the remedy, or "".
        shortfall: A warning if the rest of the batch's budget may not suffice, or "".
    """

    rows: int | None
    based_on: int = 0
    tokens: int | None = None
    tokens_interval: tuple[int, int] | None = None
    usd: float | None = None
    usd_interval: tuple[float, float] | None = None
    missing: str = ""
    shortfall: str = ""

    def __str__(self) -> str:
        amounts = []
        if self.usd is not None and self.usd_interval is not None:
            amounts.append(_amount_text(_dollars, self.usd, self.usd_interval))
        if self.tokens is not None and self.tokens_interval is not None:
            amounts.append(_amount_text(_tokens, self.tokens, self.tokens_interval))
        if not amounts:
            return f"No forecast: {self.missing}"
        text = (
            f"Forecast for {self.rows:,} new rows, from {self.based_on:,} finished rows: "
            f"{', '.join(amounts)}."
        )
        return f"{text} {self.missing}".rstrip()


class _Finished(NamedTuple):
    """A finished row, and the cost of the work in its latest run, including any kept steps."""

    size: int
    cost: Cost


def input_size(task: TaskRecord) -> int:
    """Return the bytes of a row's goal, inputs and files."""
    size = len(task.goal) + len(task.inputs)
    if task.locations:
        files = files_in(decode_output(task.inputs), (File,))
        size += sum(file.size_bytes for file in files if file.location)
    return size


class Forecaster:
    """The maker of one forecast. Call `note` with all rows of the batch, and then `forecast`."""

    def __init__(self, logs: RunLogs, table: BatchTable, version: str) -> None:
        self._logs = logs
        self._table = table
        self._version = version
        self._chosen: list[Entry] = []
        self._has_other_versions = False

    def note(self, entries: Sequence[Entry]) -> None:
        """Keep the finished rows with the lowest keys, which are a random sample."""
        finished = [entry for entry in entries if _is_finished(entry)]
        # Rows that ran before a first stage was added are not stale, but have cost more.
        current = [entry for entry in finished if entry.version == self._version]
        self._has_other_versions |= len(current) < len(finished)
        self._chosen = heapq.nsmallest(_MAX_ROWS, self._chosen + current, key=lambda it: it.key)

    async def forecast(
        self, inputs: Inputs, settings: BatchSettings, charged: Amount
    ) -> CostForecast:
        """Return the forecast for at least one row. `charged` is the spent part of the budget."""
        rows = await self._read()
        if len(rows) < MIN_POINTS:
            return self.without_rows(inputs.rows, len(rows))
        rows = _since_prices(rows)
        tokens = extrapolate([Point(row.size, row.cost.tokens) for row in rows], inputs)
        unpriced = sum(row.cost.usd is None for row in rows)
        usd = None
        if not unpriced:
            usd = extrapolate([Point(row.size, row.cost.usd_at_least) for row in rows], inputs)
        shortfalls = (
            _shortfall(_dollars, usd, settings.budget_usd, charged.usd_at_least),
            _shortfall(_tokens, tokens, settings.budget_tokens, charged.tokens),
        )
        return CostForecast(
            rows=inputs.rows,
            based_on=len(rows),
            tokens=None if tokens is None else math.ceil(tokens.value),
            tokens_interval=None if tokens is None else _whole_interval(tokens),
            usd=None if usd is None else usd.value,
            usd_interval=None if usd is None else (usd.low, usd.high),
            missing="" if usd else _missing_price(unpriced, has_tokens=tokens is not None),
            shortfall=" ".join(filter(None, shortfalls)),
        )

    def without_rows(self, rows: int | None, usable: int = 0) -> CostForecast:
        """Return the forecast for a batch that has too few finished rows."""
        if len(self._chosen) >= MIN_POINTS:
            problem = (
                "The logs of the finished rows are unavailable, or show only part of their cost"
            )
        elif usable:
            problem = f"It needs {MIN_POINTS} finished rows of this version, and has {usable}"
        elif self._has_other_versions:
            problem = "No row has finished with this version of the pipeline"
        else:
            problem = "No row has finished"
        return CostForecast(rows=rows, missing=f"{problem}. {_SAMPLE_ADVICE}.")

    async def _read(self) -> list[_Finished]:
        """Return the chosen rows that show their whole cost, in their order of starting."""
        reads = asyncio.Semaphore(_MAX_READS)

        async def read(entry: Entry) -> _Finished | None:
            async with reads:
                return await _read_finished(self._logs, self._table.run_id(entry))

        entries = sorted(self._chosen, key=lambda entry: entry.position)
        return [row for row in await asyncio.gather(*map(read, entries)) if row is not None]


def _is_finished(entry: Entry) -> bool:
    has_stopped = entry.status in ("succeeded", "failed") or entry.is_in_review
    return has_stopped and entry.log_index > 0 and not entry.is_erased


async def _read_finished(logs: RunLogs, run_id: str) -> _Finished | None:
    """Return a row from its log, or None if the log is gone or lacks the cost of reused work."""
    records: list[Record] = []

    def note(_: RunState, record: Record) -> None:
        records.append(record)

    try:
        state = await logs.fold(run_id, note)
    except (RunExpired, RunNotFound, LogCorrupted, StoreError):
        return None  # An unavailable archive must not keep new rows from starting.
    if any(map(_is_reused, records)):
        return None
    return _Finished(input_size(state.task), state.cost)


def _is_reused(record: Record) -> bool:
    if isinstance(record, CallRecorded):
        return record.is_inherited and (record.is_generated or record.kind == "run")
    return isinstance(record, SampleKept)


def _since_prices(rows: list[_Finished]) -> list[_Finished]:
    """Omit the rows that ran before the user set the prices, if enough rows have run since."""
    later = list(itertools.dropwhile(lambda row: row.cost.usd is None, rows))
    return later if len(later) >= MIN_POINTS else rows


def _missing_price(unpriced: int, *, has_tokens: bool) -> str:
    if unpriced:
        return (
            f"The price of {unpriced:,} finished rows is unknown. Set prices= (--price), and run "
            "another sample."
        )
    if has_tokens:
        return "The models of the finished rows are free at their prices."
    return (
        "The finished rows have reported no usage. If they have failed, fix the cause. If their "
        "calls are not metered, report the usage with ctx.spend."
    )


def _shortfall(
    text_of: Callable[[float], str], total: Total | None, limit: float | None, spent: float
) -> str:
    if total is None or limit is None or total.high <= limit - spent:
        return ""
    verb = "will" if total.low > limit - spent else "may"
    return (
        f"The budget of {text_of(limit)} {verb} not suffice, and the batch then pauses. With the "
        f"new rows, it needs {text_of(spent + total.low)} to {text_of(spent + total.high)}."
    )


def _whole_interval(total: Total) -> tuple[int, int]:
    return math.ceil(total.low), math.ceil(total.high)


def _amount_text(
    text_of: Callable[[float], str], value: float, interval: tuple[float, float]
) -> str:
    low, high = (text_of(bound).removesuffix(" tokens") for bound in interval)
    return f"{text_of(value)} ({low} to {high})"


def _dollars(amount: float) -> str:
    """Return an amount with at least three significant digits, so that it never reads as zero.

    >>> [_dollars(amount) for amount in (1234.5, 0.5, 0.00001234)]
    ['$1,234.50', '$0.500', '$0.0000123']
    """
    digits = 2 - math.floor(math.log10(amount)) if amount else 2
    return f"${amount:,.{max(2, digits)}f}"


def _tokens(amount: float) -> str:
    return f"{math.ceil(amount):,} tokens"
