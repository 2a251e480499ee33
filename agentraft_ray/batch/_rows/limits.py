"""The rules that decide whether a row may start: the budget, the canary and the failure rate.

The canary is a trial of the first few rows, which must pass before the other rows start. The rules
run inside transactions on the batch's counters, so they hold across processes and restarts. A
rule that reads a counter states how many concurrent increments leave its decision unchanged.
"""

import sys
import time
from collections import Counter
from collections.abc import Collection
from typing import Literal

from msgspec.structs import replace

from agentraft_ray._batch_table.counters import NOTHING, RATE_ROWS, Amount
from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.history import Ending
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.engine.budgets.account import Account, batch_account, larger
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.plan import BudgetSpec, Plan
from agentraft_ray._core.protocol.rules.budget import UNPRICED
from agentraft_ray._core.protocol.state.totals import RunTotals
from agentraft_ray._util.display import format_count
from agentraft_ray.batch._results import PauseKind
from agentraft_ray.batch._rows.pass_rate_watch import note_repair, watch_pass_rate
from agentraft_ray.breaker._start_order import WINDOW, Mark
from agentraft_ray.limits import Budget
from agentraft_ray.taxonomy import Cost

_MIN_RECENT = 20
_NEARLY_ALL = 0.9
# Several rows must be blocked before the batch pauses, so that one bad row does not stop the
# others.
_MAX_BLOCKED = 3
# Disputes are counted among this many first rows, because each count rewrites the batch's head.
_DISPUTE_ROWS = 200
_MAX_DISPUTED_FIELDS = 20


async def publish_budget(logs: RunLogs, table: BatchTable, *, reconciles: bool = False) -> None:
    """Copy a batch's limits to the account that its runs are charged to.

    With `reconciles`, the account also gets the costs that only the rows have, for example after a
    crash, and an unknown price no longer exhausts it.
    """
    stored = batch_account(logs, table.name)
    while True:
        old = await stored.read()
        head = await table.head()
        settings = head.settings
        live = head.charged - head.prepaid
        charged = Cost(live.tokens, live.usd_at_least)
        prepaid = Cost(head.prepaid.tokens, head.prepaid.usd_at_least)
        # The account also tells the owners of runs about prepaid replies and stopped stages.
        stopped = head.stopped_stages
        if not (head.has_budget or stopped) and head.prepaid == NOTHING:
            if old is None:
                return
            await stored.delete()
            continue
        reserve = (settings.reserve.tokens, settings.reserve.usd_at_least, 0.0)
        limits = BudgetSpec(tokens=settings.budget_tokens, usd=settings.budget_usd, reserve=reserve)
        new = Account(
            head.uid, limits, charged, is_batch=True, prepaid=prepaid, stopped_stages=stopped
        )
        if old is not None and old.uid == head.uid:
            spent = larger(old.spent, charged) if reconciles else old.spent
            new = replace(old, limits=limits, spent=spent, prepaid=prepaid, stopped_stages=stopped)
        if new == old or await stored.write(new):
            return


def run_budget(settings: BatchSettings, plan: Plan) -> Budget | None:
    """Return the budget of a row's run: the pipeline's limits with the batch's reserve."""
    if plan.policies.budget is None and settings.reserve == NOTHING:
        return None
    own = plan.policies.budget or BudgetSpec()
    reserve = own.reserved if settings.reserve == NOTHING else settings.reserve.cost()
    return Budget(own.attempts, own.tokens, own.usd, own.seconds, reserve)


def _rows_covered(head: Head) -> int:
    """Return how many of the largest rows so far the budget covers, or -1 if nothing is left."""
    tokens = head.settings.budget_tokens
    usd = head.settings.budget_usd
    left = Amount.of(Cost(tokens or 0, usd or 0.0)) - head.charged
    resources = (
        (tokens, left.tokens, head.largest.tokens),
        (usd, left.nano_usd, head.largest.nano_usd),
    )
    return min(
        _rows_within(rest, largest) for limit, rest, largest in resources if limit is not None
    )


def _rows_within(rest: int, largest: int) -> int:
    if not rest:
        return -1
    return rest // largest if largest else sys.maxsize


def start_row_or_pause(head: Head, entry: Entry, version: str) -> Entry | Literal["wait", "paused"]:
    """Return a pending row's entry marked as running, or the reason why it cannot start."""
    settings = head.settings
    running = head.counts["running"]
    finish_canary_or_pause(head)
    if head.pause is not None:
        return "paused"
    if head.canary_started is not None and 0 < settings.canary <= head.canary_started:
        return "wait"
    # The account enforces the budget. This estimate only avoids spending it on unfinished rows.
    if head.has_budget:
        covered = _rows_covered(head)
        spare = min(head.sampled, covered - 1) - running
        if running and spare < 0:
            return "wait"
        head.tolerate("claims", spare)
        if covered < (0 if entry.has_run or entry.replies else 1):
            pause(head, "budget", _budget_reason(head, head.largest))
            return "paused"
    if head.canary_started is not None and settings.canary:
        head.canary_started += 1
    _start_turn(head, entry)
    return replace(
        entry,
        status="running",
        started_at=entry.started_at if entry.has_run else int(time.time()),
        version=entry.version if entry.has_run else version,
    )


def _start_turn(head: Head, entry: Entry) -> None:
    rate = head.settings.max_failure_rate
    share = 1.0 if rate is None else max(rate, 1 / RATE_ROWS)
    head.start_turn(entry.position, share)


def _budget_reason(head: Head, needed: Amount) -> str:
    settings = head.settings
    parts = []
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
    return (
        f"The budget does not cover another row: {'; '.join(parts)}. Run the batch again "
        "with a larger budget."
    )


def record_end_and_check_limits(
    head: Head, old: Entry, new: Entry, totals: RunTotals, *, is_blocked: bool
) -> None:
    """Update the counters for a row that has stopped running, and pause the batch if needed."""
    head.ended += old.status == "running"
    charged = new.charged - old.charged
    head.largest |= new.charged - (NOTHING if new.earlier is None else new.earlier[1])
    head.sampled += new.status == "succeeded" or new.charged.tokens > 0 or new.charged.nano_usd > 0
    mark = Mark.FAILED if is_blocked else _classify_ending(new, totals)
    if new.is_unverified and not is_blocked:  # Each run of the batch tries its verifier again.
        mark = Mark.OPEN if old.is_unverified else Mark.FAILED
    # A row that continues after a human's decision is not admitted again.
    if old.is_in_review:
        _start_turn(head, new)
    turn = head.end_turn(new.position, new.turn, mark)
    _note_history(head, old, new, mark)
    if mark in (Mark.FAILED, Mark.UNDECIDED):
        head.last_failure = new.reason
    if mark is not Mark.OPEN:
        head.blocked = head.blocked + 1 if is_blocked else 0
        if head.is_canary:
            head.canary_marks += bytes([mark])
    if totals.disputed_texts and old.status == "running" and not totals.is_undecided_again:
        _count_disputes_or_pause(head, totals.disputed_texts)
    if head.blocked >= _MAX_BLOCKED:
        pause(
            head,
            "blocked",
            f"{format_count(head.blocked, 'consecutive row')} cannot continue. Fix the cause and "
            "run the batch again.",
            new.reason,
        )
    elif head.settings.budget_usd is not None and charged.unpriced:
        pause(
            head,
            "budget",
            f"The cost of the row at position {new.position} is unknown. {UNPRICED}.",
        )
    elif head.is_canary:
        finish_canary_or_pause(head)
    elif turn is not None and (excess := _excess(head, turn, mark)):
        pause(head, "failure_rate", f"{excess}. {_advice(head)}", head.last_failure)


def _note_history(head: Head, old: Entry, new: Entry, mark: Mark) -> None:
    """Add a row that has run to the history of the batch, and watch the share of rows that pass."""
    if mark is Mark.PASSED or new.status == "cancelled":
        note_repair(head, new.position)
    if old.status != "running" or new.status in ("pending", "cancelled"):
        return
    if mark is Mark.OPEN and not new.needs_decision:  # The row was interrupted.
        return
    ending: Ending = "failed" if new.status == "failed" else "waiting"
    is_first = not old.turn
    head.note_ending(new.position, "passed" if mark is Mark.PASSED else ending, is_first=is_first)
    if is_first:
        watch_pass_rate(head, new.position)


def _count_disputes_or_pause(head: Head, texts: Collection[str]) -> None:
    """Count a row's disputed text fields, and pause the batch if most rows dispute one of them."""
    if head.ended - head.disputed_since > _DISPUTE_ROWS or head.settings.max_failure_rate == 1:
        return
    counts = Counter(dict(head.disputed)) + Counter(texts)
    head.disputed = tuple(counts.most_common(_MAX_DISPUTED_FIELDS))
    if max(counts.values()) >= _MIN_RECENT and _describe_disputed_field(head):
        pause(head, "disputed_field", _advice(head), head.last_failure)


def _describe_disputed_field(head: Head) -> str:
    """Describe the text field that most rows dispute, or return ""."""
    name, count = head.disputed[0] if head.disputed else ("", 0)
    rows = head.ended - head.disputed_since
    if 2 * count <= rows or not count:
        return ""
    return (
        f"The voters dispute the text field {name!r} in {count} of {rows} rows. If it is free "
        "text, exclude it with Vote(key=keys.fields(FIELD=None)). "
    )


def _classify_ending(entry: Entry, totals: RunTotals) -> Mark:
    if totals.is_undecided_again:  # Its samples were counted when they were drawn.
        return Mark.OPEN
    if entry.status == "failed" or (entry.status == "waiting" and "reject" in totals.verdicts):
        return Mark.FAILED
    if entry.status == "waiting" and "abstain" in totals.verdicts:
        return Mark.UNDECIDED
    return Mark.PASSED if entry.status == "succeeded" or entry.needs_decision else Mark.OPEN


def _excess(head: Head, turn: int, mark: Mark) -> str:
    """Describe how the rows that started around a turn exceed the failure limit, or return ""."""
    order = head.order
    rate = head.settings.max_failure_rate
    size = min(len(order.marks), RATE_ROWS)
    # A row that passes can be the first to complete a window.
    if rate is not None and size >= _MIN_RECENT and (mark is Mark.FAILED or size < RATE_ROWS):
        failed = max(window.count(Mark.FAILED) for window in order.windows(turn, size))
        head.tolerate("failures", int(rate * size) - failed)
        if failed > rate * size:
            return f"{failed} of {size} consecutive rows have failed or were rejected"
    if mark is not Mark.PASSED and (rate or 0) <= _NEARLY_ALL:
        head.tolerate("failures", order.margin_at(turn))
        if order.is_broken_at(turn):
            return f"Nearly all of {WINDOW} consecutive rows are failed, rejected or undecided"
    return ""


def is_failing(head: Head) -> bool:
    """Return True if the latest outcomes confirm that a step with an open breaker is broken."""
    ended = head.order.marks.replace(bytes([Mark.OPEN]), b"")[-_MIN_RECENT:]
    rate = max(_NEARLY_ALL, head.settings.max_failure_rate or 0)
    return len(ended) - ended.count(Mark.PASSED) > rate * _MIN_RECENT


def finish_canary_or_pause(head: Head) -> None:
    """Once the rows of the canary have ended, end the canary or pause the batch."""
    size = head.settings.canary
    if (
        head.canary_started is None
        or not 0 < size <= head.canary_started
        or head.counts["running"]
        or head.pause is not None
    ):
        return
    marks = head.canary_marks
    rate = head.settings.max_failure_rate
    failed = len(marks) - marks.count(Mark.PASSED)
    is_over_rate = rate is not None and marks.count(Mark.FAILED) > rate * size
    if is_over_rate or failed > max(_NEARLY_ALL, rate or 0) * size:
        pause(
            head,
            "canary",
            f"{failed} of the {format_count(size, 'row')} of the canary did not pass. "
            f"{_advice(head)}",
            head.last_failure,
        )
    else:
        # Interrupted or cancelled rows have no outcome, so other rows replace them in the canary.
        head.canary_started = None if len(marks) >= size else len(marks)


def _advice(head: Head) -> str:
    rate = head.settings.max_failure_rate
    disputed = _describe_disputed_field(head)
    remedy = (
        "set max_failure_rate=1" if rate is None or disputed else f"raise max_failure_rate={rate:g}"
    )
    return f"{disputed}Fix the cause or {remedy}, then run it again."


def pause(head: Head, kind: PauseKind, reason: str, failure: str = "") -> None:
    """Stop new rows from starting. If the batch is already paused, its reason is kept."""
    if head.pause is None:
        head.pause = (kind, reason)
        head.pause_failure = failure


def unpause(head: Head) -> None:
    """End a batch's pause, so that rows can start again.

    The failure rate is reset. If the trial of the first rows (the canary) has not passed, it starts
    over.
    """
    if head.pause is not None:
        head.pause = None
        head.canary_marks = b""
        head.blocked = 0
        head.pause_failure = ""
        head.order.forget()
        head.disputed = ()
        head.disputed_since = head.ended
        if head.canary_started is not None:
            head.canary_started = 0
