"""The forecast of the cost of the rows that a plan starts.

It extrapolates from finished rows, because the tokens of prompts would omit replies, retries,
judges and caches. The costs come from the logs, because an entry cannot separate kept steps from
discarded work.
"""

import asyncio
import heapq
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from agentraft_ray._batch_table.counters import NOTHING, Amount
from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._util.display import format_count
from agentraft_ray.batch._jobs.steps import job_sources
from agentraft_ray.batch._planning.cache_misses import MISSED_CACHE, has_missed_cache
from agentraft_ray.batch._planning.extrapolation import MIN_POINTS, Point, Total, extrapolate
from agentraft_ray.batch._planning.row_costs import RowCost, RowCosts
from agentraft_ray.batch._reading.input import Inputs

# The number of logs to read lies between these limits, and follows the number of new rows. A
# nightly run that adds a few rows would otherwise spend most of its time in the archive.
_MIN_ROWS = 32
_MAX_ROWS = 256
_MAX_READS = 32
_SAMPLE_ADVICE = "Run a sample first, with sample=100 (--sample 100)"
_STALE_ADVICE = (
    "Run any stale rows again with retry(stale=True) (batch retry {name} --stale), or else another "
    "sample with sample=100 (--sample 100)"
)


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
        usd_with_jobs: The expected US dollars with `provider_jobs`, including any replies that were
            already ordered. It is None if `usd` is, or if the pipeline cannot use jobs.
        usd_with_jobs_interval: The lower and upper bound of `usd_with_jobs`, or None.
        missing: The reason why `usd` is None and the remedy, or "".
        has_missed_cache: Whether the finished rows have long prompts, and have read little of them
            from a prompt cache. Rows that share a document may then cost much less.
        shortfall: A warning if the rest of the batch's budget may not suffice, or "".
    """

    rows: int | None
    based_on: int = 0
    tokens: int | None = None
    tokens_interval: tuple[int, int] | None = None
    usd: float | None = None
    usd_interval: tuple[float, float] | None = None
    usd_with_jobs: float | None = None
    usd_with_jobs_interval: tuple[float, float] | None = None
    missing: str = ""
    has_missed_cache: bool = False
    shortfall: str = ""

    def __str__(self) -> str:
        if self.usd is None and self.tokens is None:
            return f"No forecast: {self.missing}"
        new = format_count(self.rows or 0, "new row")
        lines = [f"Forecast for {new}, from {format_count(self.based_on, 'finished row')}:"]
        amounts = (
            ("Live", _dollars, self.usd, self.usd_interval),
            ("With provider jobs", _dollars, self.usd_with_jobs, self.usd_with_jobs_interval),
            ("Tokens", _count, self.tokens, self.tokens_interval),
        )
        for label, text_of, value, interval in amounts:
            if value is not None and interval is not None:
                low, high = map(text_of, interval)
                lines.append(f"  {label}: {text_of(value)} ({low} to {high})")
        lines.append("  It uses the prices of the finished rows, and excludes rows that run again.")
        if self.has_missed_cache:
            lines.append(f"  {MISSED_CACHE}")
        if self.missing:
            lines.append(f"  {self.missing}")
        return "\n".join(lines)


class Forecaster:
    """The maker of one forecast. Call `note` with all rows of the batch, and then `forecast`."""

    def __init__(self, logs: RunLogs, table: BatchTable, version: str) -> None:
        self._logs = logs
        self._table = table
        self._version = version
        self._chosen: list[Entry] = []
        self._has_other_versions = False
        self._bought: dict[bytes, Amount] = {}  # The replies of new rows, by their source.

    def note(self, entries: Sequence[Entry]) -> None:
        """Keep the finished rows with the lowest keys, which are a random sample."""
        new = (entry for entry in entries if entry.status == "pending" and not entry.has_run)
        for reply in (reply for entry in new for reply in entry.replies if not reply.job):
            known = self._bought.get(reply.source, NOTHING)
            self._bought[reply.source] = known + Amount.of(reply.cost)
        finished = [entry for entry in entries if _is_finished(entry)]
        # Rows that ran before a first stage was added are not stale, but have cost more.
        current = [entry for entry in finished if entry.version == self._version]
        self._has_other_versions |= len(current) < len(finished)
        self._chosen = heapq.nsmallest(_MAX_ROWS, self._chosen + current, key=lambda it: it.key)

    async def forecast(
        self, compiled: CompiledPipeline, inputs: Inputs, settings: BatchSettings, head: Head
    ) -> CostForecast:
        """Return the forecast for at least one row."""
        if len(self._chosen) < MIN_POINTS:
            return self.without_rows(inputs.rows)
        costs = RowCosts(self._logs, compiled)
        rows = _since_prices(await self._read(costs, max(_MIN_ROWS, inputs.rows)))
        if len(rows) < MIN_POINTS:
            return self.without_rows(inputs.rows)
        tokens = extrapolate([Point(row.size, row.tokens) for row in rows], inputs)
        unpriced = sum(not row.is_priced for row in rows)
        usd = None
        with_jobs = None
        if not unpriced:
            usd = extrapolate([Point(row.size, row.usd) for row in rows], inputs)
        if not unpriced and costs.may_use_jobs:
            sizes = [row.size for row in rows]
            with_jobs = extrapolate(
                list(map(Point, sizes, costs.price_with_jobs(rows), strict=False)), inputs
            )
        chosen = with_jobs if settings.provider_jobs else usd
        spent = self._compute_budget_use(head, job_sources(compiled))
        shortfalls = (
            _shortfall(_dollars, chosen, settings.budget_usd, spent.usd_at_least),
            _shortfall(_tokens, tokens, settings.budget_tokens, spent.tokens),
        )
        return CostForecast(
            rows=inputs.rows,
            based_on=len(rows),
            tokens=None if tokens is None else math.ceil(tokens.value),
            tokens_interval=None if tokens is None else _whole_interval(tokens),
            usd=None if usd is None else usd.value,
            usd_interval=None if usd is None else (usd.low, usd.high),
            usd_with_jobs=None if with_jobs is None else with_jobs.value,
            usd_with_jobs_interval=None if with_jobs is None else (with_jobs.low, with_jobs.high),
            missing="" if usd else _missing_price(unpriced, has_tokens=tokens is not None),
            has_missed_cache=has_missed_cache(
                sum((entry.run_cost for entry in self._chosen), NOTHING), len(self._chosen)
            ),
            shortfall=" ".join(filter(None, shortfalls)),
        )

    def _compute_budget_use(self, head: Head, sources: set[bytes]) -> Amount:
        """Return the budget's use, without the orders and replies that the forecast includes."""
        ordered = (job.reserved for job in head.jobs.values() if job.is_open)
        usable = (amount for source, amount in self._bought.items() if source in sources)
        return head.charged - sum(itertools.chain(ordered, usable), NOTHING)

    def without_rows(self, rows: int | None) -> CostForecast:
        """Return the forecast for a batch that has too few finished rows."""
        count = len(self._chosen)
        advice = _SAMPLE_ADVICE
        if count >= MIN_POINTS:
            problem = (
                "The logs of the finished rows are unavailable, or show only part of their cost"
            )
        elif count:
            problem = f"It needs {MIN_POINTS} finished rows of this version, and has {count}"
        elif self._has_other_versions:
            problem = "No row has finished with this version of the pipeline"
            advice = _STALE_ADVICE.format(name=self._table.name)
        else:
            problem = "No row has finished"
        return CostForecast(rows=rows, missing=f"{problem}. {advice}.")

    async def _read(self, costs: RowCosts, limit: int) -> list[RowCost]:
        """Return the chosen rows that show their whole cost, in their order of starting."""
        reads = asyncio.Semaphore(_MAX_READS)

        async def read(entry: Entry) -> RowCost | None:
            async with reads:
                return await costs.read(self._table.run_id(entry))

        entries = sorted(self._chosen[:limit], key=lambda entry: entry.position)
        return [row for row in await asyncio.gather(*map(read, entries)) if row is not None]


def _is_finished(entry: Entry) -> bool:
    has_stopped = entry.status in ("succeeded", "failed") or entry.is_in_review
    return has_stopped and entry.log_index > 0 and not entry.is_erased


def _since_prices(rows: list[RowCost]) -> list[RowCost]:
    """Omit the rows that ran before the user set the prices, if enough rows have run since."""
    later = list(itertools.dropwhile(lambda row: not row.is_priced, rows))
    return later if len(later) >= MIN_POINTS else rows


def _missing_price(unpriced: int, *, has_tokens: bool) -> str:
    if unpriced:
        return (
            f"The price of {format_count(unpriced, 'finished row')} is unknown. Set prices= "
            "(--price), and run another sample."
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


def _dollars(amount: float) -> str:
    """Return an amount with at least three significant digits, so that it never reads as zero.

    >>> [_dollars(amount) for amount in (1234.5, 0.5, 0.00001234)]
    ['$1,234.50', '$0.500', '$0.0000123']
    """
    digits = 2 - math.floor(math.log10(amount)) if amount else 2
    return f"${amount:,.{max(2, digits)}f}"


def _tokens(amount: float) -> str:
    return f"{_count(amount)} tokens"


def _count(amount: float) -> str:
    return f"{math.ceil(amount):,}"
