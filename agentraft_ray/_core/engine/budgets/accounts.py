"""The accounts that pay for one owner's runs.

A run is charged to the account of its outermost ancestor, and then to the parent of that account,
which belongs to the ancestor's batch. Either account exists only if it has limits.
"""

import asyncio
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from agentraft_ray._core.engine.budgets.account import batch_account, family_account
from agentraft_ray._core.engine.budgets.meter import POLL_S, AccountMeter, Spawn, is_open
from agentraft_ray._core.engine.scheduler import ActiveRun
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.messages import (
    Call,
    CallAcknowledged,
    Decision,
    Quote,
    RequestBudget,
    StepCalled,
)
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.rules import budget
from agentraft_ray.taxonomy import Cost

VERDICT_ENDED = ("tokens", 0.0)
"""The reply to a verifier whose run no longer needs its verdict."""


class BudgetAccounts:
    """One owner's meters, and the requests that its runs make to them."""

    def __init__(self, logs: RunLogs, owner: Callable[[], str], spawn: Spawn) -> None:
        self._logs = logs
        self._owner = owner
        self._spawn = spawn
        self._stored: dict[tuple[bool, str], AccountMeter] = {}
        self._of_run: dict[ActiveRun, AccountMeter] = {}

    def batch(self, name: str) -> AccountMeter:
        """Return the meter of a batch."""
        return self._stored.get((True, name)) or self._add(name, is_batch=True)

    def _add(self, name: str, *, is_batch: bool) -> AccountMeter:
        self._stored = {key: meter for key, meter in self._stored.items() if not meter.is_idle}
        stored = (batch_account if is_batch else family_account)(self._logs, name)
        meter = AccountMeter(self._logs, stored, self._owner, self._spawn)
        return self._stored.setdefault((is_batch, name), meter)

    def note(self, run: ActiveRun) -> None:
        """Charge the new spending of a run that has advanced or left."""
        if meter := self._of_run.pop(run, None) if run.is_gone else self._of_run.get(run):
            meter.note(run)
        if run.batch:
            self.batch(run.batch).note(run)

    async def flush(self, timeout_s: float) -> None:
        """Wait until the last charges of ended runs have reached their accounts."""
        if writers := [meter.writer for meter in self._stored.values() if meter.writer]:
            await asyncio.wait(writers, timeout=timeout_s)

    async def update(
        self, run: ActiveRun, event: StepCalled, reply: CallAcknowledged | None
    ) -> CallAcknowledged | None:
        """Account for a recorded message, and add the accounts' decision to its reply."""
        if reply is None or not run.is_metered:
            return reply
        request = event.usage.request
        quote = request.quote if isinstance(request, RequestBudget) else None
        decision = await self._decide(run, event.call, quote, event.usage.released)
        is_spent = reply.is_budget_spent or isinstance(decision, tuple)
        return replace(reply, decision=decision, is_budget_spent=is_spent)

    async def permit_verdict(
        self, run: ActiveRun, call: Call, number: int, cost: Cost, total: Cost
    ) -> tuple[str, float] | None:
        """Hold the cost of a verifier's call until its verdict ends. See `RequestPermit`."""
        while is_open(run, call):
            meter = self.batch(run.batch) if run.batch else await self._family(run)
            if meter is None:
                return None
            # The oldest verdict never waits, because the others may be waiting for its permits.
            may_queue = meter.oldest_verdict() != (run, call)
            decision = await self._decide(run, call, Quote(number, total, cost, may_queue))
            if isinstance(decision, tuple):
                resource, limit = decision
                run.machine.batch_limits = BudgetSpec(
                    tokens=int(limit) if resource == "batch_tokens" else None,
                    usd=limit if resource == "batch_usd" else None,
                )
                return resource.removeprefix("batch_"), limit
            if decision == "start":
                meter.verdicts[run, call] = None
                return None
            await asyncio.sleep(POLL_S)
        return VERDICT_ENDED

    async def _decide(
        self, run: ActiveRun, call: Call, quote: Quote | None, released: Iterable[int] = ()
    ) -> Decision:
        """Charge the run's accounts, and return their strictest decision."""
        decision: Decision = "start"
        for meter in (await self._family(run), self.batch(run.batch) if run.batch else None):
            if meter is not None and not meter.is_unlimited(run):
                wanted = quote if decision == "start" else None
                own = await meter.charge_and_decide(run, call, wanted, released)
                if own != "start" and not isinstance(decision, tuple):
                    decision = own
        return decision

    async def _family(self, run: ActiveRun) -> AccountMeter | None:
        """Return the meter of a run's own budget. A run without relatives keeps it in memory."""
        state = run.state
        meter = self._of_run.get(run)
        if run.is_gone or not budget.limits_spending(run.machine):
            return None
        is_shared = bool(state.task.parent or state.started_children)
        if meter is not None and meter.is_stored == is_shared:
            return meter
        if is_shared:
            name = await self._outermost(run)
            new = self._stored.get((False, name)) or self._add(name, is_batch=False)
        else:
            new = AccountMeter(self._logs, None, self._owner, self._spawn)
        if not run.is_gone and self._of_run.get(run) is not new:
            self._of_run[run] = new
            new.join(run, meter)
        return new

    async def _outermost(self, run: ActiveRun) -> str:
        """Return the lineage of a run's outermost ancestor. A fork shares its origin's children."""
        state = run.state
        if ancestors := await self._logs.ancestors(state.task.parent):
            return ancestors[-1].task.parent or ancestors[-1].keys_of or ancestors[-1].run
        return state.task.parent or state.keys_of or run.run_id
