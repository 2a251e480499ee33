"""The account of a run's or a batch's budget, and its rules for starting attempts and calls."""

import time
from collections import Counter

import msgspec

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.stored_value import StoredValue
from agentraft_ray._core.protocol.data.messages import Decision, Quote
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.rules import budget
from agentraft_ray._util.identity import digest
from agentraft_ray.checkpoint._tables import BATCH_BUDGET_PREFIX
from agentraft_ray.taxonomy import FREE, Cost

_FAMILY_TTL_S = 7 * 24 * 3600  # The outermost run restores an expired account from the logs.


class Holds(msgspec.Struct):
    """One owner's work in progress.

    Attributes:
        write: The id of the owner's last change, so that a repeated write is charged once.
        calls: The highest expected cost of its calls in flight.
        until: The time after which other calls no longer wait for these calls.
        attempts: The number of its running attempts of each step.
    """

    write: bytes = b""
    calls: Cost = FREE
    until: float = 0.0
    attempts: dict[str, int] = {}


class Account(msgspec.Struct):
    """The limits and the spending of a batch, or of a run and its descendants.

    Attributes:
        uid: The identity of the batch or run, which differs if its name is reused.
        owners: The work in progress of each owner that charges the account.
        steps: The number of measured attempts of each step, and their largest cost.
        prepaid: The `Head.prepaid` of a batch, which `spent` omits.
        stopped_stages: The `Head.stopped_stages` of a batch.
    """

    uid: str
    limits: BudgetSpec
    spent: Cost = FREE
    owners: dict[str, Holds] = {}
    steps: dict[str, tuple[int, Cost]] = {}
    is_batch: bool = False
    prepaid: Cost = FREE
    stopped_stages: tuple[str, ...] = ()

    @property
    def used(self) -> Cost:
        """The amount that counts against the limits."""
        return self.spent + self.prepaid

    def _find_shortfall(self, needed: Cost) -> tuple[str, float] | None:
        rule = budget.batch_shortfall if self.is_batch else budget.shortfall
        return rule(self.limits, self.used, needed)

    def measure(self, step: str, cost: Cost) -> None:
        """Note the cost of an attempt that has ended."""
        count, largest = self.steps.get(step, (0, FREE))
        self.steps[step] = (count + 1, larger(largest, cost))

    def decide_call(self, quote: Quote | None) -> Decision:
        """Decide on a call. Calls never wait for attempts, which may be waiting for them."""
        if exhausted := self._find_shortfall(quote.least if quote else FREE):
            return exhausted
        if quote is None or not quote.may_queue:
            return "start"
        now = time.time()
        reserved = sum((holds.calls for holds in self.owners.values() if holds.until > now), FREE)
        is_full = reserved != FREE and budget.shortfall(
            self.limits, self.used + reserved, quote.most
        )
        return "wait" if is_full else "start"

    def decide_attempt(self, step: str) -> Decision:
        """Decide on an attempt. This limits the costs that have no quote, such as `ctx.spend`."""
        if self.is_batch and self.limits.tokens is None and self.limits.usd is None:
            return "start"  # The account exists only for its prepaid replies or stopped stages.
        reserve = self.limits.reserved
        if exhausted := self._find_shortfall(reserve):
            return exhausted
        running = sum((Counter(holds.attempts) for holds in self.owners.values()), Counter[str]())
        if not running:
            return "start"
        if reserve == FREE and running[step] > self.steps.get(step, (0, FREE))[0]:
            return "wait"  # The estimate is based on too few attempts.
        running[step] += 1
        needed = FREE
        for name, count in running.items():
            each = larger(reserve, self.steps.get(name, (0, FREE))[1])
            needed += Cost(count * each.tokens, count * each.usd_at_least)
        return "wait" if budget.shortfall(self.limits, self.used, needed) else "start"


def larger(one: Cost, other: Cost) -> Cost:
    """Return the larger number of tokens and the larger known price."""
    return Cost(max(one.tokens, other.tokens), max(one.usd_at_least, other.usd_at_least))


def batch_account(logs: RunLogs, batch: str) -> StoredValue[Account]:
    """Return a batch's account in the store. It exists only if its runs must know something."""
    return StoredValue(logs, BATCH_BUDGET_PREFIX + batch, "account", Account)


def family_account(logs: RunLogs, lineage: str) -> StoredValue[Account]:
    """Return the account in the store that a run shares with its descendants."""
    table = f"budget-{digest(lineage.encode()).hex()[:32]}"
    return StoredValue(logs, table, "account", Account, ttl_s=_FAMILY_TTL_S)
