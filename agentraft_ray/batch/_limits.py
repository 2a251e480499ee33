"""The rules that decide whether a row may start: the budget, the canary and the failure rate.

The canary is a trial of the first few rows, which must pass before the other rows start. The rules
run inside transactions on the batch's counters, so they hold across processes and restarts.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Literal

from msgspec.structs import replace

from agentraft_ray._protocol.budget import UNPRICED
from agentraft_ray._protocol.plan import BudgetSpec, Plan
from agentraft_ray.batch._results import PauseKind
from agentraft_ray.batch._table import NOTHING, Amount, BatchSettings, Entry, Head
from agentraft_ray.breaker._start_order import WINDOW, Mark
from agentraft_ray.limits import Budget
from agentraft_ray.taxonomy import FREE, Cost

__all__ = ["LAST_FAILURE", "RowBudget", "admit", "is_failing", "note_end", "pause", "unpause"]

LAST_FAILURE = " Last failure: "

_MIN_RECENT = 20
_MAX_RECENT = 100
_NEARLY_ALL = 0.9
# Several rows must be blocked before the batch pauses, so that one bad row does not stop the
# others.
_MAX_BLOCKED = 3


class RowBudget:
    """The part of a batch's budget to reserve for each row of a pipeline.

    If the cost of an attempt or a run is bounded, the amount is the row's worst case, and becomes
    the budget of its run. Otherwise it is only an estimate: the largest cost of a row so far.
    """

    def __init__(self, settings: BatchSettings, plan: Plan) -> None:
        self._settings = settings
        self._own = own = plan.policies.budget or BudgetSpec()
        self._reserve = settings.reserve.cost() if settings.reserve != NOTHING else own.reserved
        block, repeats = plan.spec.block, plan.spec.repeats
        fewest = repeats * sum(step.stage(0).margin or 1 for step in block)
        most = repeats * sum(
            sum(map(len, step.voters))
            or (1 + max(step.max_retries, step.max_errors or 0)) * (step.max_samples or 1)
            for step in block
        )
        self._worst, self._clean = self._bound(most), self._bound(fewest)
        self._bounds_tokens = settings.budget_tokens is not None and self._worst.tokens > 0
        self._bounds_usd = settings.budget_usd is not None and self._worst.nano_usd > 0
        self.is_estimated = (settings.budget_tokens is not None and not self._bounds_tokens) or (
            settings.budget_usd is not None and not self._bounds_usd
        )

    def _bound(self, attempts: int) -> Amount:
        tokens = min(filter(None, [attempts * self._reserve.tokens, self._own.tokens]), default=0)
        usd = min(filter(None, [attempts * self._reserve.usd_at_least, self._own.usd]), default=0.0)
        return Amount.of(Cost(tokens, usd))

    def grant(self, head: Head, available: Amount) -> Amount | None:
        """Return the amount to reserve for one more row, or None if too little is available."""
        settings, wanted = self._settings, self._or_estimate(self._worst, head)
        # The last row gets all that is left.
        needed = wanted if head.counts["running"] else self.least(head)
        lacks_tokens = settings.budget_tokens is not None and available.tokens < max(
            1, needed.tokens
        )
        lacks_usd = settings.budget_usd is not None and available.nano_usd < max(1, needed.nano_usd)
        if lacks_tokens or lacks_usd:
            return None
        return Amount(
            min(wanted.tokens, available.tokens), min(wanted.nano_usd, available.nano_usd)
        )

    def least(self, head: Head) -> Amount:
        """Return the budget that one row may need if none of its steps is retried."""
        return self._or_estimate(self._clean, head)

    def _or_estimate(self, bound: Amount, head: Head) -> Amount:
        return Amount(
            (bound if self._bounds_tokens else head.largest).tokens,
            (bound if self._bounds_usd else head.largest).nano_usd,
        )

    def for_run(self, granted: Amount, spent: Cost = FREE) -> Budget | None:
        """Return a run's budget: the amount already `spent` plus the amount `granted`."""
        own = self._own
        tokens, usd = own.tokens, own.usd
        if self._bounds_tokens:
            tokens = min(spent.tokens + granted.tokens, tokens or spent.tokens + granted.tokens)
        if self._bounds_usd:  # Add a nanodollar, so that rounding cannot reject the last attempt.
            limit = spent.usd_at_least + granted.usd_at_least + 1e-9
            usd = min(limit, usd or limit)
        if (own.attempts, tokens, usd, own.seconds) == (
            None,
            None,
            None,
            None,
        ) and own.reserved == FREE:
            return None
        return Budget(own.attempts, tokens, usd, own.seconds, self._reserve)


def admit(head: Head, entry: Entry, budget: RowBudget) -> Entry | Literal["wait", "paused"]:
    """Return a pending row's entry marked as running, or the reason why it cannot start."""
    settings, running = head.settings, head.counts["running"]
    _check_canary(head)
    if head.pause is not None:
        return "paused"
    if head.canary_started is not None and 0 < settings.canary <= head.canary_started:
        return "wait"
    granted: Amount | None = NOTHING
    if settings.budget_tokens is not None or settings.budget_usd is not None:
        # While the cost per row is only an estimate, concurrency is limited by the number of rows
        # that the estimate is based on.
        if budget.is_estimated and running > head.sampled:
            return "wait"
        total = Amount.of(Cost(settings.budget_tokens or 0, settings.budget_usd or 0.0))
        granted = budget.grant(head, total - (head.charged + head.held - entry.held))
    if granted is None:
        if running:
            return "wait"
        pause(head, "budget", _budget_reason(head, budget.least(head)))
        return "paused"
    if head.canary_started is not None and settings.canary:
        head.canary_started += 1
    return replace(
        entry,
        status="running",
        turn=_next_turn(head),
        started_at=int(time.time()),
        limit=entry.charged + granted,
    )


def _next_turn(head: Head) -> int:
    rate = head.settings.max_failure_rate
    share = 1.0 if rate is None else max(rate, 1 / _MAX_RECENT)
    return head.order.start(head.counts["running"], share)


def _budget_reason(head: Head, needed: Amount) -> str:
    settings, parts = head.settings, []
    if settings.budget_tokens is not None:
        parts.append(
            f"{head.charged.tokens:,} of {settings.budget_tokens:,} tokens are spent, and a row "
            f"may need {needed.tokens:,}"
        )
    if settings.budget_usd is not None:
        parts.append(
            f"${head.charged.usd_at_least:,.4f} of ${settings.budget_usd:,.4f} are spent, and a "
            f"row may need ${needed.usd_at_least:,.4f}"
        )
    held = " Part of the budget is reserved for waiting rows." if head.held != NOTHING else ""
    return (
        f"The budget does not cover another row: {'; '.join(parts)}.{held} Run the batch again "
        "with a larger budget."
    )


def note_end(
    head: Head, old: Entry, new: Entry, verdicts: Collection[str] = (), *, is_blocked: bool
) -> None:
    """Update the counters for a row that has stopped running, and pause the batch if needed."""
    head.ended += old.status == "running"
    charged = new.charged - old.charged
    head.largest |= new.charged - (NOTHING if new.earlier is None else new.earlier[1])
    head.sampled += new.status == "succeeded" or new.charged.tokens > 0 or new.charged.nano_usd > 0
    mark = Mark.FAILED if is_blocked else _mark_of(new, verdicts)
    is_canary = head.canary_started is not None and head.settings.canary > 0
    # A row that continues after a human's decision is not admitted again.
    turn = _next_turn(head) if old.is_in_review else new.turn
    is_counted = head.order.end(turn, mark)
    if mark in (Mark.FAILED, Mark.UNDECIDED):
        head.last_failure = new.reason
    if mark is not Mark.OPEN:
        head.blocked = head.blocked + 1 if is_blocked else 0
        if is_canary:
            head.canary_marks += bytes([mark])
    if head.blocked >= _MAX_BLOCKED:
        pause(
            head,
            "blocked",
            f"{head.blocked} consecutive rows cannot continue. Fix the cause and run the batch "
            f"again.{LAST_FAILURE}{new.reason}",
        )
    elif head.settings.budget_usd is not None and charged.unpriced:
        pause(
            head,
            "budget",
            f"The cost of the row at position {new.position} is unknown. {UNPRICED}.",
        )
    elif is_canary:
        _check_canary(head)
    elif is_counted and (excess := _excess(head, turn, mark)):
        pause(head, "failure_rate", f"{excess}. {_advice(head)}")


def _mark_of(entry: Entry, verdicts: Collection[str]) -> Mark:
    if entry.status == "failed" or (entry.status == "waiting" and "reject" in verdicts):
        return Mark.FAILED
    if entry.status == "waiting" and "abstain" in verdicts:
        return Mark.UNDECIDED
    return Mark.PASSED if entry.status == "succeeded" or entry.needs_decision else Mark.OPEN


def _excess(head: Head, turn: int, mark: Mark) -> str:
    """Describe how the rows that started around a turn exceed the failure limit, or return ""."""
    order, rate = head.order, head.settings.max_failure_rate
    size = min(len(order.marks), _MAX_RECENT)
    # A row that passes can be the first to complete a window.
    if rate is not None and size >= _MIN_RECENT and (mark is Mark.FAILED or size < _MAX_RECENT):
        failed = max(window.count(Mark.FAILED) for window in order.windows(turn, size))
        if failed > rate * size:
            return f"{failed} of {size} consecutive rows have failed or were rejected"
    if mark is not Mark.PASSED and (rate or 0) <= _NEARLY_ALL and order.is_broken_at(turn):
        return f"Nearly all of {WINDOW} consecutive rows are failed, rejected or undecided"
    return ""


def is_failing(head: Head) -> bool:
    """Return True if the latest outcomes confirm that a step with an open breaker is broken."""
    ended = head.order.marks.replace(bytes([Mark.OPEN]), b"")[-_MIN_RECENT:]
    rate = max(_NEARLY_ALL, head.settings.max_failure_rate or 0)
    return len(ended) - ended.count(Mark.PASSED) > rate * _MIN_RECENT


def _check_canary(head: Head) -> None:
    size = head.settings.canary
    if (
        head.canary_started is None
        or not 0 < size <= head.canary_started
        or head.counts["running"]
        or head.pause is not None
    ):
        return
    marks, rate = head.canary_marks, head.settings.max_failure_rate
    failed = len(marks) - marks.count(Mark.PASSED)
    is_over_rate = rate is not None and marks.count(Mark.FAILED) > rate * size
    if is_over_rate or failed > max(_NEARLY_ALL, rate or 0) * size:
        pause(
            head,
            "canary",
            f"{failed} of the {size} rows of the canary did not pass. {_advice(head)}",
        )
    else:
        # Interrupted or cancelled rows have no outcome, so other rows replace them in the canary.
        head.canary_started = None if len(marks) >= size else len(marks)


def _advice(head: Head) -> str:
    rate = head.settings.max_failure_rate
    remedy = "set max_failure_rate=1" if rate is None else f"raise max_failure_rate={rate:g}"
    return f"Fix the cause or {remedy}, then run it again.{LAST_FAILURE}{head.last_failure}"


def pause(head: Head, kind: PauseKind, reason: str) -> None:
    """Stop new rows from starting. If the batch is already paused, its reason is kept."""
    head.pause = head.pause or (kind, reason)


def unpause(head: Head) -> None:
    """End a batch's pause, so that rows can start again.

    The failure rate is reset. If the trial of the first rows (the canary) has not passed, it starts
    over.
    """
    if head.pause is not None:
        head.pause, head.canary_marks, head.blocked = None, b"", 0
        head.order.forget()
        if head.canary_started is not None:
            head.canary_started = 0
