"""The charges and requests that one owner sends to one account."""

import asyncio
import contextlib
import random
import time
import uuid
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import msgspec

from agentraft_ray._core.engine.budgets.account import Account, Holds, larger
from agentraft_ray._core.engine.scheduler import ActiveRun
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.stored_value import StoredValue, retry_during_outage
from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.protocol.data.messages import Call, Decision, Quote, RunStep, Verify
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.rules import budget
from agentraft_ray._core.protocol.rules.attempt import Attempt
from agentraft_ray.taxonomy import FREE, Cost

_QUOTE_TTL_S = 600.0  # The default timeout of the SDKs. It bounds the wait for a lost call.
POLL_S = 0.1  # The interval between reads while attempts or verdicts wait.
_RECHECK_S = 1.0  # The interval between checks for a new budget, and for lost owners.
_MAX_BACKOFF_S = 0.02

Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]


@dataclass(slots=True)
class _Share:
    """A run's part of the account. `attempts` has the run's spending when each one started."""

    charged: Cost
    unlimited_until: float = 0.0
    quotes: dict[tuple[Call, int], Cost] = field(default_factory=dict)
    attempts: dict[int, tuple[Attempt, Cost]] = field(default_factory=dict)


class _Request(NamedTuple):
    run: ActiveRun
    call: Call
    reply: asyncio.Future[Decision]
    quote: Quote | None
    attempt: Attempt | None


class _Opening(NamedTuple):
    """The run whose limits an account has, and that run's own spending in the next write."""

    run: ActiveRun
    charged: Cost
    is_due: bool


class AccountMeter:
    """One owner's access to one account. Concurrent requests share a write.

    The account is in memory if `stored` is None.

    Attributes:
        balance: The limits and the spending at the last read, or None if there is no budget.
        has_prepaid: Whether the account's batch had ordered any replies at the last read.
        stopped_stages: The `Account.stopped_stages` at the last read.
        verdicts: The verdicts that hold permits, oldest first.
        writer: The task that sends the pending charges and requests.
    """

    def __init__(
        self,
        logs: RunLogs,
        stored: StoredValue[Account] | None,
        owner: Callable[[], str],
        spawn: Spawn,
    ) -> None:
        self._logs = logs
        self._stored = stored
        self.is_stored = stored is not None
        self._in_memory: Account | None = None
        self._root: ActiveRun | None = None
        self._opened: ActiveRun | None = None  # The root whose limits and logs the account has.
        self.verdicts: dict[tuple[ActiveRun, Call], None] = {}
        self._owner = owner
        self._spawn = spawn
        self._shares: dict[ActiveRun, _Share] = {}
        self._requests: list[_Request] = []
        self._unsent = FREE
        self._measured: list[tuple[str, Cost]] = []
        self._has_news = asyncio.Event()
        self._owners_checked_at = 0.0
        self.balance: tuple[BudgetSpec, Cost] | None = None
        self.has_prepaid = False
        self.stopped_stages: tuple[str, ...] = ()
        self.writer: asyncio.Task[None] | None = None

    @property
    def is_idle(self) -> bool:
        """True if the meter has no runs and nothing to write."""
        return not self._shares and self.writer is None

    def is_unlimited(self, run: ActiveRun) -> bool:
        """Return True if the run has just found that the account does not exist."""
        share = self._shares.get(run)
        return share is not None and time.monotonic() < share.unlimited_until

    def oldest_verdict(self) -> tuple[ActiveRun, Call] | None:
        """Return the oldest verdict that holds permits, and forget the ended verdicts before it."""
        while (oldest := next(iter(self.verdicts), None)) is not None and not is_open(*oldest):
            del self.verdicts[oldest]
        return oldest

    def join(self, run: ActiveRun, former: AccountMeter | None) -> None:
        """Add a run with the holds in its former meter. A run without a parent sets the limits."""
        if former is not None and run in former._shares:
            self._shares[run] = former._shares.pop(run)
            self.verdicts |= former.verdicts
        if not run.state.task.parent:
            self._root = run
        self.note(run)

    def note(self, run: ActiveRun) -> None:
        """Charge a run's new spending, and release the holds of its ended work."""
        machine = run.machine
        state = run.state
        is_over = run.is_gone or state.finished is not None
        if (share := self._shares.get(run)) is None:
            if not is_over:  # Earlier spending was charged by earlier owners, or by the origin.
                self._shares[run] = _Share(_own_spending(run).less(machine.charged_losses))
            return
        if is_over or (share.unlimited_until and state.parked is not None):
            del self._shares[run]
            self.oldest_verdict()  # This releases the runs of ended verdicts.
        if share.unlimited_until:
            return
        before = (share.charged, len(share.quotes), len(share.attempts))
        share.charged = _own_spending(run)
        self._unsent += _increase(before[0], share.charged)
        for call, number in list(share.quotes):
            if is_over or not machine.waits_for(call):
                del share.quotes[call, number]
        for step, (attempt, at_start) in list(share.attempts.items()):
            if is_over or machine.attempts.get(step) is not attempt or not attempt.calls:
                del share.attempts[step]
                cost = _increase(at_start, budget.spent_cost(machine))
                if cost != FREE or step not in state.ready or step in state.proposed:
                    self._measured.append((attempt.spec.name, cost))
        if before != (share.charged, len(share.quotes), len(share.attempts)):
            self._wake()

    async def start(self, run: ActiveRun, command: RunStep | Verify) -> Decision:
        """Wait until a step or verdict may start or the budget is exhausted."""
        # The hold of a parent's attempt covers its child runs.
        attempt = None if run.state.task.parent else run.machine.attempts.get(command.step)
        return await self._request(run, command.call, None, attempt)

    async def charge_and_decide(
        self, run: ActiveRun, call: Call, quote: Quote | None, released: Iterable[int]
    ) -> Decision:
        """Charge a running step or verdict, end its `released` quotes, and decide on a call."""
        if (share := self._shares.get(run)) is not None:
            for number in released:
                share.quotes.pop((call, number), None)
            if quote is not None:  # The message may be delivered twice.
                share.quotes.pop((call, quote.number), None)
        return await self._request(run, call, quote, None)

    def _request(
        self, run: ActiveRun, call: Call, quote: Quote | None, attempt: Attempt | None
    ) -> asyncio.Future[Decision]:
        if run in self._shares and self._shares[run].unlimited_until:
            del self._shares[run]
        self.note(run)
        reply: asyncio.Future[Decision] = asyncio.get_running_loop().create_future()
        self._requests.append(_Request(run, call, reply, quote, attempt))
        self._wake()
        return reply

    def _wake(self) -> None:
        self._has_news.set()
        self.writer = self.writer or self._spawn(self._write())

    async def _write(self) -> None:
        try:
            while self._has_news.is_set() or self._requests:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S):
                        await self._has_news.wait()
                self._has_news.clear()
                await self._send()
        except Exception as error:
            if not self._requests:
                raise
            for request in self._requests:
                if not request.reply.done():
                    request.reply.set_exception(error)
        finally:
            for request in self._requests:
                request.reply.cancel()
            self.writer = None
            self._requests = []

    async def _send(self) -> None:
        # The holds are read together with the charges that replace them.
        shares = self._shares.values()
        requests = list(self._requests)
        steps = (attempt.spec.name for share in shares for attempt, _ in share.attempts.values())
        calls = sum((cost for share in shares for cost in share.quotes.values()), FREE)
        holds = Holds(uuid.uuid4().bytes, calls, attempts=Counter(steps))
        cost = self._unsent
        measured = self._measured
        self._unsent = FREE
        self._measured = []
        root = self._root
        opening = None
        if root is not None and root in self._shares:
            opening = _Opening(root, self._shares[root].charged, root is not self._opened)
        transact = partial(self._transact, holds, cost, measured, requests, opening)
        decisions = await retry_during_outage(transact)
        self._opened = root
        for request, decision in zip(requests, decisions, strict=True):
            if decision == "start":
                self._hold(request)
            is_queued = (
                decision == "wait" and request.attempt and is_open(request.run, request.call)
            )
            if not is_queued and not request.reply.done():
                request.reply.set_result(decision)
        self._requests = [request for request in self._requests if not request.reply.done()]

    def _hold(self, request: _Request) -> None:
        run, call, _, quote, attempt = request
        share = self._shares.get(run)
        if share is None or not is_open(run, call):
            self._has_news.set()  # The next write releases the stored hold.
        elif self.balance is None:
            self._shares[run] = _Share(FREE, time.monotonic() + _RECHECK_S)
        elif quote is not None:
            share.quotes[call, quote.number] = quote.most
        elif attempt is not None:
            share.attempts.setdefault(attempt.step, (attempt, budget.spent_cost(run.machine)))

    async def _transact(
        self,
        holds: Holds,
        cost: Cost,
        measured: list[tuple[str, Cost]],
        requests: list[_Request],
        opening: _Opening | None,
    ) -> list[Decision]:
        while True:
            account = self._in_memory if self._stored is None else await self._stored.read()
            before = msgspec.msgpack.encode(account)
            if account is not None:
                await self._remove_lost_owners(account)
                own = account.owners.setdefault(self._owner(), Holds())
                if own.write != holds.write and (cost != FREE or measured):
                    own.write = holds.write
                    account.spent = account.spent + (cost.live if account.is_batch else cost)
                    for step, used in measured:
                        account.measure(step, used)
            if opening is not None and (opening.is_due or account is None):
                account = await self._open(account, opening, holds.write)
            if account is None:
                self.balance = None
                return ["start"] * len(requests)
            own = account.owners[self._owner()]
            own.calls = holds.calls
            own.attempts = dict(holds.attempts)
            decisions = self._decide(account, own, requests)
            if self._stored is None:
                self._in_memory = account
            elif msgspec.msgpack.encode(account) != before and not await self._stored.write(
                account
            ):
                await asyncio.sleep(random.uniform(0, _MAX_BACKOFF_S))  # noqa: S311 - jitter
                continue
            self.balance = (account.limits, account.used)
            self.has_prepaid = account.prepaid != FREE
            self.stopped_stages = account.stopped_stages
            return decisions

    async def _open(self, old: Account | None, opening: _Opening, write: bytes) -> Account:
        """Return a run's account with its present limits, and at least the total in the logs."""
        state = opening.run.state
        logs = self._logs
        limits = state.plan.policies.budget
        uid = f"{state.run_id}/{state.admitted_at}"
        assert limits is not None
        spent = opening.charged + state.of_children.charged
        unlogged = await CallReader(logs.store, logs.cipher, state.run_id).unlogged_cost(state)
        spent += unlogged.charged.less(unlogged.estimated)  # Children charge their own lost calls.
        if old is None or old.uid != uid:  # A fork starts from its own total.
            return Account(uid, limits, spent, {self._owner(): Holds(write)})
        return msgspec.structs.replace(old, limits=limits, spent=larger(old.spent, spent))

    def _decide(self, account: Account, own: Holds, requests: list[_Request]) -> list[Decision]:
        decisions = list[Decision]()
        full = set[str]()
        started = set[tuple[ActiveRun, int]]()
        for request in requests:
            run, call, _, quote, attempt = request
            share = self._shares.get(run)
            decision: Decision
            if share is None or not is_open(run, call):
                decision = "wait"
            # The samples and the verdict of an attempt share one hold.
            elif not attempt or attempt.step in share.attempts or (run, attempt.step) in started:
                decision = account.decide_call(quote)
                if decision == "start" and quote is not None:
                    own.calls = own.calls + quote.most
                    own.until = time.time() + _QUOTE_TTL_S
            else:
                step = attempt.spec.name
                decision = "wait" if step in full else account.decide_attempt(step)
                if decision == "start":
                    own.attempts[step] = own.attempts.get(step, 0) + 1
                    started.add((run, attempt.step))
                elif decision == "wait":
                    full.add(step)
            decisions.append(decision)
        return decisions

    async def _remove_lost_owners(self, account: Account) -> None:
        """Release the holds of lost owners. Each run's next owner charges its lost calls."""
        if time.monotonic() - self._owners_checked_at < _RECHECK_S:
            return
        self._owners_checked_at = time.monotonic()
        for owner in account.owners.keys() - {self._owner()}:
            if not await self._logs.store.lease_alive(owner):
                del account.owners[owner]


def is_open(run: ActiveRun, call: Call) -> bool:
    """Return True if a run still waits for a step or verdict."""
    return not run.is_gone and run.machine.waits_for(call)


def _own_spending(run: ActiveRun) -> Cost:
    """Return a run's spending without its child runs, which their own owners charge."""
    cost = budget.spent_cost(run.machine).less(run.state.of_children.charged)
    return msgspec.structs.replace(cost, seconds=0.0)


def _increase(old: Cost, new: Cost) -> Cost:
    """Return the difference of two totals. An earlier unknown price does not carry over."""
    tokens = new.tokens - old.tokens
    usd = new.usd_at_least - old.usd_at_least
    is_unknown = new.usd is None and (old.usd is not None or (tokens > 0 and not usd))
    prepaid = new.less(old).prepaid
    if is_unknown:
        return Cost(tokens, None, 0.0, usd, prepaid=prepaid)
    return Cost(tokens, usd, prepaid=prepaid)
