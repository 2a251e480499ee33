"""One round of purchases, which takes as many rows as the budget covers.

With a budget, a job reserves each prompt and its output limit, which is twice the output of the
longest recent row. A tight budget can therefore take several jobs in a row. After the first job, a
remainder of fewer than 100 requests runs live.
"""

import asyncio
import logging
from collections.abc import Collection, Sequence
from typing import NamedTuple

from agentraft_ray._batch_table.counters import Amount
from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._core.engine.budgets.account import larger
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.rules.budget import shortfall
from agentraft_ray._providers.prompt_request import PromptRequest
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.batch._jobs.buyer import Buyer
from agentraft_ray.batch._jobs.draft import Order
from agentraft_ray.batch._jobs.quoting import JobQuote
from agentraft_ray.batch._jobs.steps import FirstRequest
from agentraft_ray.taxonomy import FREE, Cost

_log = logging.getLogger("agentraft_ray")

_Requests = Collection[tuple[int, FirstRequest]]  # Each request with its row's position.

_MIN_REQUESTS = 100  # A smaller remainder is not worth another day.


class Need(NamedTuple):
    """A request that a row is certain to make, and has not ordered yet."""

    buyer: Buyer
    prompt: PromptRequest
    digest: bytes


class RowNeeds(NamedTuple):
    """A pending row and its needs."""

    entry: Entry
    needs: list[Need]


class PurchaseRound:
    """The orders that are placed before the next rows start.

    Args:
        head: The batch's counters while no row of this process is running.
        row_budget: The budget of a row's run, or None.

    Attributes:
        is_full: Whether the round takes no further rows.
    """

    def __init__(
        self, name: str, head: Head, buyers: Sequence[Buyer], row_budget: BudgetSpec | None
    ) -> None:
        self.is_full = False
        self._name = name
        self._buyers = buyers
        self._row_budget = row_budget
        self._limits = BudgetSpec(tokens=head.settings.budget_tokens, usd=head.settings.budget_usd)
        self._reserved = Cost(head.charged.tokens, head.charged.usd_at_least)
        self._largest = Cost(head.largest.tokens, head.largest.usd_at_least)
        self._rows = 0
        self._ordered = 0
        self._live = 0
        self._has_submitted = False
        self._is_out_of_budget = False
        for buyer in buyers:
            buyer.draft.has_queued = False

    @property
    def has_orders(self) -> bool:
        """True if a row of this round may have to wait for a job."""
        return self._ordered > 0

    def reserve_live_rows(self, count: int) -> bool:
        """Reserve the cost of rows that start at once, or return False if the budget lacks it."""
        reserved = sum([self._largest] * count, self._reserved)
        if shortfall(self._limits, FREE, reserved):
            return False
        self._reserved = reserved
        return True

    async def take(self, rows: Sequence[RowNeeds], cached: _Requests) -> int:
        """Order the replies of consecutive rows, and return the number of rows that were taken.

        The requests in `cached` stay live.
        """
        for taken, row in enumerate(rows):
            if not await self._take_row(row, cached):
                self.is_full = self._is_out_of_budget = True
                # The usual limits decide on a first row that no job can cover.
                return taken if self._rows else 1
            self._rows += 1
            await asyncio.sleep(0)  # The lease must be renewed, and the progress shown.
        self.is_full = any(buyer.draft.has_queued for buyer in self._buyers)
        return len(rows)

    async def _take_row(self, row: RowNeeds, cached: _Requests) -> bool:
        quoted: list[tuple[Need, JobQuote]] = []
        for need in row.needs:
            if (row.entry.position, need.buyer.request) in cached:
                continue
            quote = await need.buyer.quote(need.prompt)
            if quote is not None and self._is_allowed(quote):
                quoted.append((need, quote))
        reserved = self._reserved + self._estimate_reserve(
            row.entry, [quote for _, quote in quoted]
        )
        if quoted and shortfall(self._limits, FREE, reserved):
            return False
        self._reserved = reserved
        self._ordered += len(quoted)
        self._live += len(row.needs) - len(quoted)
        for need, quote in quoted:
            amount = Amount.of(Cost(quote.in_job.tokens, quote.in_job.usd_at_least))
            order = Order(row.entry.position, need.digest, amount)
            self._has_submitted |= await need.buyer.buy(order, need.prompt, quote.body)
        return True

    def _is_allowed(self, quote: JobQuote) -> bool:
        """Return False if only a live request can be kept within the budgets."""
        if self._limits.usd is not None and quote.in_job.usd is None:
            warn_once("Requests stay live, because the price of a job is unknown. Set prices=.")
            return False
        prompt = Cost(quote.live.input_tokens, 0.0)
        return self._row_budget is None or shortfall(self._row_budget, FREE, prompt) is None

    def _estimate_reserve(self, entry: Entry, quotes: Sequence[JobQuote]) -> Cost:
        """Return the cost of a row's orders, plus whatever else the largest row has needed."""
        paid = sum((reply.cost for reply in entry.replies), FREE)
        live = sum((quote.live for quote in quotes), paid)
        in_job = sum((quote.in_job for quote in quotes), FREE)
        rest = larger(self._largest.less(live), FREE)
        return Cost(in_job.tokens, in_job.usd_at_least) + rest

    async def finish(self, *, is_first: bool) -> bool:
        """Submit the remaining orders, unless they are too few to wait for.

        Return True if the round has bought anything. The first purchase of a command is no
        remainder of the budget, which may suffice only at the price of a job.
        """
        is_remainder = (self._is_out_of_budget and not is_first) or self._ordered < self._live
        is_skipped = is_remainder and self._ordered < _MIN_REQUESTS and not self._has_submitted
        for buyer in self._buyers:
            if is_skipped:
                buyer.draft.clear()
            else:
                await buyer.draft.submit()
        if self._live:
            _log.warning(
                "Batch %s: %d first requests stay live, because the prompt cache makes them "
                "cheaper than a job would, or because a job cannot take them.",
                self._name,
                self._live,
            )
        return self.has_orders and not is_skipped
