"""The charges and requests that the owner of a batch's runs sends to the batch's account.

A run's id names its batch, so the budget applies in every process that continues the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
import uuid
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import msgspec

from agentraft_ray._engine.budgets.batch_account import (
    BatchAccount,
    Decision,
    Holds,
    stored_account,
)
from agentraft_ray._engine.scheduler import ActiveRun
from agentraft_ray._protocol import budget
from agentraft_ray._protocol.attempt import Attempt
from agentraft_ray._protocol.messages import Call, Quote, RunStep, StepCalled, Verify
from agentraft_ray._protocol.plan import BudgetSpec
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.checkpoint._log.stored_value import despite_outage
from agentraft_ray.taxonomy import FREE, Cost

QUOTE_TTL_S = 600.0  # The default timeout of the SDKs. It bounds the wait for a lost call.
_POLL_S = 0.1  # The interval between reads while attempts wait.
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


class BatchMeter:
    """One owner's access to one batch's account. Concurrent requests share a write.

    Attributes:
        balance: The limits and the spending at the last read, or None if there is no budget.
        writer: The task that sends the pending charges and requests.
    """

    def __init__(self, logs: RunLogs, batch: str, owner: Callable[[], str], spawn: Spawn) -> None:
        self._store, self._stored = logs.store, stored_account(logs, batch)
        self._owner, self._spawn = owner, spawn
        self._shares: dict[ActiveRun, _Share] = {}
        self._requests: list[_Request] = []
        self._unsent = FREE
        self._measured: list[tuple[str, Cost]] = []
        self._has_news = asyncio.Event()
        self._owners_checked_at = 0.0
        self.balance: tuple[BudgetSpec, Cost] | None = None
        self.writer: asyncio.Task[None] | None = None

    @property
    def is_idle(self) -> bool:
        """True if the meter has no runs and nothing to write."""
        return not self._shares and self.writer is None

    def is_unlimited(self, run: ActiveRun) -> bool:
        """Return True if the run has just found that its batch has no budget."""
        share = self._shares.get(run)
        return share is not None and time.monotonic() < share.unlimited_until

    def note(self, run: ActiveRun) -> None:
        """Charge a run's new spending, and release the holds of its ended work."""
        machine, state = run.machine, run.state
        is_over = run.is_gone or state.finished is not None
        if (share := self._shares.get(run)) is None:
            if not is_over:  # Earlier spending was charged by earlier owners, or by the origin.
                self._shares[run] = _Share(_own_spending(run))
            return
        if is_over or (share.unlimited_until and state.parked is not None):
            del self._shares[run]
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
                cost = _increase(at_start, budget.spent(machine))
                if cost != FREE or step not in state.ready or step in state.proposed:
                    self._measured.append((attempt.spec.name, cost))
        if before != (share.charged, len(share.quotes), len(share.attempts)):
            self._wake()

    async def start(self, run: ActiveRun, command: RunStep | Verify) -> Decision:
        """Wait until a step or verdict may start or the budget is exhausted."""
        # The hold of a parent's attempt covers its child runs.
        attempt = None if run.state.task.parent else run.machine.attempts.get(command.step)
        return await self._request(run, command.call, None, attempt)

    async def called(self, run: ActiveRun, event: StepCalled, quote: Quote | None) -> Decision:
        """Charge a message of a running step, and decide on the step's next call."""
        if (share := self._shares.get(run)) is not None:
            for number in event.events[0].released:
                share.quotes.pop((event.call, number), None)
            if quote is not None:  # The message may be delivered twice.
                share.quotes.pop((event.call, quote.number), None)
        return await self._request(run, event.call, quote, None)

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
                    async with asyncio.timeout(_POLL_S):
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
            self.writer, self._requests = None, []

    async def _send(self) -> None:
        # The holds are read together with the charges that replace them.
        shares, requests = self._shares.values(), list(self._requests)
        steps = (attempt.spec.name for share in shares for attempt, _ in share.attempts.values())
        calls = sum((cost for share in shares for cost in share.quotes.values()), FREE)
        holds = Holds(uuid.uuid4().bytes, calls, attempts=Counter(steps))
        cost, measured, self._unsent, self._measured = self._unsent, self._measured, FREE, []
        decisions = await despite_outage(partial(self._transact, holds, cost, measured, requests))
        for request, decision in zip(requests, decisions, strict=True):
            if decision == "start":
                self._hold(request)
            is_queued = decision == "wait" and request.attempt and _is_open(request)
            if not is_queued and not request.reply.done():
                request.reply.set_result(decision)
        self._requests = [request for request in self._requests if not request.reply.done()]

    def _hold(self, request: _Request) -> None:
        run, call, _, quote, attempt = request
        share = self._shares.get(run)
        if share is None or not _is_open(request):
            self._has_news.set()  # The next write releases the stored hold.
        elif self.balance is None:
            self._shares[run] = _Share(FREE, time.monotonic() + _RECHECK_S)
        elif quote is not None:
            share.quotes[call, quote.number] = quote.most
        elif attempt is not None:
            share.attempts.setdefault(attempt.step, (attempt, budget.spent(run.machine)))

    async def _transact(
        self, holds: Holds, cost: Cost, measured: list[tuple[str, Cost]], requests: list[_Request]
    ) -> list[Decision]:
        while (account := await self._stored.read()) is not None:
            before = msgspec.msgpack.encode(account)
            await self._remove_lost_owners(account)
            own = account.owners.setdefault(self._owner(), Holds())
            if own.write != holds.write and (cost != FREE or measured):
                own.write, account.spent = holds.write, account.spent + cost
                for step, used in measured:
                    account.measure(step, used)
            own.calls, own.attempts = holds.calls, dict(holds.attempts)
            decisions = self._decide(account, own, requests)
            if msgspec.msgpack.encode(account) == before or await self._stored.write(account):
                self.balance = (account.limits, account.spent)
                return decisions
            await asyncio.sleep(random.uniform(0, _MAX_BACKOFF_S))  # noqa: S311 - jitter
        self.balance = None
        return ["start"] * len(requests)

    def _decide(
        self, account: BatchAccount, own: Holds, requests: list[_Request]
    ) -> list[Decision]:
        decisions, full, started = list[Decision](), set[str](), set[tuple[ActiveRun, int]]()
        for request in requests:
            run, _, _, quote, attempt = request
            share = self._shares.get(run)
            decision: Decision
            if share is None or not _is_open(request):
                decision = "wait"
            # The samples and the verdict of an attempt share one hold.
            elif not attempt or attempt.step in share.attempts or (run, attempt.step) in started:
                decision = account.decide_call(quote)
                if decision == "start" and quote is not None:
                    own.calls, own.until = own.calls + quote.most, time.time() + QUOTE_TTL_S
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

    async def _remove_lost_owners(self, account: BatchAccount) -> None:
        """Release the holds of lost owners, and charge the estimates of their calls."""
        if time.monotonic() - self._owners_checked_at < _RECHECK_S:
            return
        self._owners_checked_at = time.monotonic()
        for owner in account.owners.keys() - {self._owner()}:
            if not await self._store.lease_alive(owner):
                account.spent += account.owners.pop(owner).calls


def _is_open(request: _Request) -> bool:
    return not request.run.is_gone and request.run.machine.waits_for(request.call)


def _own_spending(run: ActiveRun) -> Cost:
    """Return a run's spending without its child runs, which their own owners charge."""
    cost = budget.spent(run.machine).less(run.machine.of_children)
    return msgspec.structs.replace(cost, seconds=0.0)


def _increase(old: Cost, new: Cost) -> Cost:
    """Return the difference of two totals. An earlier unknown price does not carry over."""
    tokens, usd = new.tokens - old.tokens, new.usd_at_least - old.usd_at_least
    is_unknown = new.usd is None and (old.usd is not None or (tokens > 0 and not usd))
    return Cost(tokens, None, 0.0, usd) if is_unknown else Cost(tokens, usd)
