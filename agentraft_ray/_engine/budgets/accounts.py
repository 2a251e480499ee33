"""The budget that the calls of a run and all its child runs share, kept by the runs' owners.

Each run has an account with its spending and the quotes of its calls in flight. The accounts of a
family are one value in the store. They are derived from the logs, so each update replaces a run's
account and can be repeated. A run without a parent or children does not use the store.
"""

from __future__ import annotations

import asyncio
import time
import weakref
from collections.abc import Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from agentraft_ray._engine.budgets.batch_meter import QUOTE_TTL_S, BatchMeter, Spawn
from agentraft_ray._engine.scheduler import ActiveRun
from agentraft_ray._protocol import budget
from agentraft_ray._protocol.machine import RunMachine
from agentraft_ray._protocol.messages import Call, CallAcknowledged, InnerCall, Quote, StepCalled
from agentraft_ray._protocol.plan import BudgetSpec
from agentraft_ray._util.identity import digest
from agentraft_ray._worker.child_runs import family_of
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.checkpoint._log.stored_value import StoredValue, despite_outage
from agentraft_ray.taxonomy import FREE, Cost

_ACCOUNTS_TTL_S = 7 * 24 * 3600
_POLL_S = 0.1

VERDICT_ENDED = ("tokens", 0.0)
"""The reply to a verifier whose run no longer needs its verdict."""

Quotes = dict[tuple[Call, int], tuple[Cost, float]]
"""The highest expected cost and the expiry time of a run's calls in flight."""


class _Account(msgspec.Struct, array_like=True):
    root: str
    parent: str = ""
    spent: Cost = FREE
    settled: Cost = FREE  # The part of `spent` that the parent's account includes.
    held: list[tuple[Cost, float]] = []
    limits: BudgetSpec | None = None


class BudgetAccounts:
    """The accounts of one owner's runs."""

    def __init__(self, logs: RunLogs, owner: Callable[[], str], spawn: Spawn) -> None:
        self._logs, self._owner, self._spawn = logs, owner, spawn
        self._turns = weakref.WeakValueDictionary[str, asyncio.Lock]()
        self._batches: dict[str, BatchMeter] = {}
        # The verdicts that hold permits, oldest first, by their batch or family.
        self._verdicts: dict[str, dict[tuple[ActiveRun, Call], asyncio.Task[None]]] = {}

    def batch(self, name: str) -> BatchMeter:
        """Return the meter of a batch."""
        if name not in self._batches:
            self._batches = {key: used for key, used in self._batches.items() if not used.is_idle}
            self._batches[name] = BatchMeter(self._logs, name, self._owner, self._spawn)
        return self._batches[name]

    async def flush(self, timeout_s: float) -> None:
        """Wait until the last charges of ended runs have reached their batches and families."""
        writers = [meter.writer for meter in self._batches.values() if meter.writer]
        for verdicts in self._verdicts.values():
            writers += [task for (run, _), task in verdicts.items() if run.state.task.parent]
        if writers:
            await asyncio.wait(writers, timeout=timeout_s)

    async def update(
        self, run: ActiveRun, quotes: Quotes, event: StepCalled, reply: CallAcknowledged | None
    ) -> CallAcknowledged | None:
        """Account for a recorded message, and add the budgets' decision to its reply."""
        if reply is None:
            return None
        if budget.limits_spending(run.machine):
            reply = await self._update_family(run.machine, quotes, event, reply)
        if not run.batch or (meter := self.batch(run.batch)).is_unlimited(run):
            return reply
        quote = None if reply.exhausted or reply.is_running else event.events[-1].quote
        decision = await meter.called(run, event, quote)
        if isinstance(decision, tuple):
            return replace(reply, is_budget_spent=True, exhausted=reply.exhausted or decision)
        return replace(reply, is_running=True) if quote and decision == "wait" else reply

    async def permit_verdict(
        self, run: ActiveRun, quotes: Quotes, call: Call, number: int, cost: Cost, total: Cost
    ) -> tuple[str, float] | None:
        """Hold the cost of a verifier's call until its verdict ends. See `RequestPermit`."""
        scope, own = run.batch or family_of(run.run_id), (run, call)
        while _is_open(run, call):
            # The oldest verdict never waits, because the others may be waiting for its permits.
            is_oldest = next(iter(self._verdicts.get(scope, ())), None) == own
            reply = await self._quote(run, quotes, call, Quote(number, total, cost, not is_oldest))
            if reply.exhausted is not None:
                resource, limit = reply.exhausted
                run.machine.batch_limits = BudgetSpec(
                    tokens=int(limit) if resource == "batch_tokens" else None,
                    usd=limit if resource == "batch_usd" else None,
                )
                return resource.removeprefix("batch_"), limit
            if not reply.is_running:
                if own not in self._verdicts.setdefault(scope, {}):
                    release = self._release_verdict(scope, run, quotes, call)
                    self._verdicts[scope][own] = self._spawn(release)
                return None
            await asyncio.sleep(_POLL_S)
        return VERDICT_ENDED

    async def _release_verdict(
        self, scope: str, run: ActiveRun, quotes: Quotes, call: Call
    ) -> None:
        """Publish the cost of a verdict once it has ended, since its run may make no more calls."""
        while _is_open(run, call):  # noqa: ASYNC110 - the protocol has no event for this
            await asyncio.sleep(_POLL_S)
        try:
            if budget.limits_spending(run.machine):
                await self._quote(run, quotes, call, None)
        finally:
            del self._verdicts[scope][run, call]
            if not self._verdicts[scope]:
                del self._verdicts[scope]

    async def _quote(
        self, run: ActiveRun, quotes: Quotes, call: Call, quote: Quote | None
    ) -> CallAcknowledged:
        event = StepCalled(
            call, 0, (InnerCall(b"", "call", "began", "", b"", quote=quote),), FREE, 0
        )
        reply = await self.update(run, quotes, event, CallAcknowledged(0))
        assert reply is not None
        return reply

    async def _update_family(
        self, machine: RunMachine, quotes: Quotes, event: StepCalled, reply: CallAcknowledged
    ) -> CallAcknowledged:
        state = machine.state
        lineage = state.keys_of or state.run_id
        decide = partial(_decide, machine, quotes, event, reply)
        if not (state.task.parent or state.started_children):
            return decide({})
        table = f"budget-{digest(family_of(lineage).encode()).hex()[:32]}"
        stored = StoredValue(self._logs, table, "accounts", dict[str, _Account])

        async def transact() -> CallAcknowledged:
            while True:
                accounts = await stored.read() or {}
                before = msgspec.msgpack.encode(accounts)
                decided = decide(accounts)
                is_unchanged = msgspec.msgpack.encode(accounts) == before
                if is_unchanged or await stored.write(accounts, _ACCOUNTS_TTL_S):
                    return decided

        async with self._turns.setdefault(table, asyncio.Lock()):
            return await despite_outage(transact)


def _is_open(run: ActiveRun, call: Call) -> bool:
    return not run.is_gone and run.machine.waits_for(call)


def _decide(
    machine: RunMachine,
    quotes: Quotes,
    event: StepCalled,
    reply: CallAcknowledged,
    accounts: dict[str, _Account],
) -> CallAcknowledged:
    now, quote = time.time(), event.events[-1].quote
    ended = {*event.events[0].released, quote and quote.number}
    for call, number in list(quotes):
        if not machine.waits_for(call) or (call == event.call and number in ended):
            del quotes[call, number]
    own = _publish(machine, accounts)
    own.held = list(quotes.values())
    limits = accounts.get(own.root, own).limits or machine.policies.budget
    assert limits is not None
    family = [account for account in accounts.values() if account.root == own.root]
    spent = sum((_unsettled(account) for account in family), FREE)
    if exhausted := budget.shortfall(limits, spent, quote.least if quote else FREE):
        return replace(reply, is_budget_spent=True, exhausted=exhausted)
    if quote is not None and quote.most != FREE:
        held = [cost for account in family for cost, until in account.held if until > now]
        if held and quote.may_queue and budget.shortfall(limits, sum(held, spent), quote.most):
            return replace(reply, is_running=True)
        quotes[event.call, quote.number] = (quote.most, now + QUOTE_TTL_S)
        own.held = list(quotes.values())
    return reply


def _unsettled(account: _Account) -> Cost:
    rest = account.spent.less(account.settled)
    return rest if rest.tokens >= 0 and rest.usd_at_least >= 0 else FREE


def _publish(machine: RunMachine, accounts: dict[str, _Account]) -> _Account:
    """Update the accounts of a run and its children from its state, and return the run's."""
    state = machine.state
    name = state.keys_of or state.run_id  # A fork shares its children with its origin.
    own = accounts.setdefault(name, _Account(name))
    own.spent = replace(budget.spent(machine), seconds=0.0)
    own.limits = machine.policies.budget if own.root == name else own.limits
    for child, account in list(accounts.items()):
        if account.parent == name and child not in state.children:
            del accounts[child]
    for child, settled in state.children.items():
        account = accounts.setdefault(child, _Account(own.root))
        account.root, account.parent, account.settled = own.root, name, settled
    return own
