"""The requests with which a running step reports costs, and reserves its run's budget."""

import asyncio
import concurrent.futures
import contextlib
import itertools
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Literal, NoReturn, Protocol

from agentraft_ray._core.protocol.data.messages import (
    BudgetRequest,
    CallAcknowledged,
    ChildTotal,
    Quote,
    Replay,
    RequestBudget,
    StopForBudget,
    UsageReport,
)
from agentraft_ray._core.protocol.data.values import NO_COST, RunCost
from agentraft_ray._core.protocol.rules.budget import batch_shortfall, shortfall
from agentraft_ray._core.worker.child_runs import ChildRuns
from agentraft_ray._core.worker.journal.bridges import HostLoop
from agentraft_ray._result import RunResult
from agentraft_ray.errors import RunExpired, RunNotFound
from agentraft_ray.taxonomy import FREE, Cost

_NO_USAGE = UsageReport()
_POLL_S = 0.1  # The interval between requests while calls of other steps hold the budget.
_CHILDREN_GRACE_S = 30.0


class _Recorder(Protocol):
    @property
    def children(self) -> ChildRuns: ...


class _Execution(Protocol):
    host: HostLoop

    @property
    def recorder(self) -> _Recorder: ...

    @property
    def clock_stopped(self) -> Callable[[], AbstractContextManager[None]]: ...

    async def request(self, event: BudgetRequest, /) -> CallAcknowledged: ...

    def interrupt(self, event: BudgetRequest, /) -> NoReturn: ...


class StepBudget:
    """One execution's access to the budget. The coroutines run on the host's event loop.

    `replay` holds the limits and the spending when the execution started.
    """

    def __init__(self, execution: _Execution, replay: Replay) -> None:
        self._execution: _Execution = weakref.proxy(execution)  # A cycle would keep inputs alive.
        self._at_start = ((shortfall, replay.budget), (batch_shortfall, replay.batch_budget))
        self._waiting: set[int] = set()  # The quotes that were told to wait.
        self._totals: list[ChildTotal] = []
        self._numbers = itertools.count(1)
        self._released: deque[int] = deque()
        self._turn = asyncio.Lock()
        self._has_released = asyncio.Event()
        self._children: set[concurrent.futures.Future[None]] = set()

    def quote(self, least: Cost, most: Cost, if_lost: Cost, *, may_queue: bool) -> Quote:
        """Return a new quote, which must be passed to `release`."""
        return Quote(next(self._numbers), least, most, may_queue, if_lost)

    async def reserve(self, quote: Quote) -> None:
        """Wait until the calls in flight leave room for a quote, or fail the run."""
        with self._execution.clock_stopped():
            async with self._turn if quote.may_queue else contextlib.nullcontext():
                while not await self.check(quote):
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(_POLL_S):
                            await self._has_released.wait()
                    self._has_released.clear()

    async def report_start(self, quote: Quote) -> None:
        """Log the estimate of a call that has waited, which its requests did not include."""
        if quote.number in self._waiting:
            self._waiting.remove(quote.number)
            await self._execution.request(RequestBudget())

    async def check(self, quote: Quote | None = None) -> bool:
        """Fail the run if a budget is exhausted, or else return whether `quote` is reserved."""
        decision = (await self._execution.request(RequestBudget(quote))).decision
        if isinstance(decision, tuple):
            await self.fail(decision)
        if decision == "wait" and quote is not None:
            self._waiting.add(quote.number)
        return decision != "wait"

    async def fail(self, exhausted: tuple[str, float]) -> None:
        """Fail the run because a shared budget is exhausted."""
        await self.wait_for_children()
        await self._execution.request(StopForBudget(*exhausted))

    def check_now(self, least: Cost) -> None:
        """Fail the run if this execution has exhausted its budget, for code that cannot wait."""
        cost = self._execution.host.ctx.cost
        for rule, balance in self._at_start:
            if balance and (exhausted := rule(balance[0], balance[1] + cost, least)):
                self._execution.interrupt(StopForBudget(*exhausted))

    def release(self, quote: Quote) -> None:
        """End a quote with the step's next message, which has the actual cost. Thread-safe."""
        self._released.append(quote.number)
        if self._turn.locked():
            with contextlib.suppress(RuntimeError):  # The loop may be closed.
                self._execution.host.loop.call_soon_threadsafe(self._has_released.set)

    def usage(self, request: BudgetRequest | None, in_flight: Cost) -> UsageReport:
        """Return the budget part of the next message."""
        if request is None and in_flight is FREE and not self._released and not self._totals:
            return _NO_USAGE
        quote = request.quote if isinstance(request, RequestBudget) else None
        if quote and quote.number not in self._waiting:  # The call is likely to start.
            in_flight += quote.if_lost
        released = tuple(self._released.popleft() for _ in range(len(self._released)))
        totals = self._totals
        self._totals = []
        return UsageReport(request, in_flight, released, tuple(totals))

    async def report_releases(self) -> None:
        """Send the ended quotes now, because other runs may be waiting for them."""
        if self._released:
            await self._execution.request(RequestBudget())

    def note_child(self, result: RunResult, when: Literal["found", "waiting", "ended"]) -> None:
        """Send the total of a child run with the next message."""
        total = RunCost(result.totals.cost, result.totals.charged, result.totals.estimated)
        self._totals.append(ChildTotal(result.run_id, total.since(NO_COST), when))

    async def find_child(self, run_id: str) -> None:
        """Note the amount that other runs have already paid for a child run, if it exists."""
        with contextlib.suppress(RunNotFound, RunExpired):
            self.note_child(await self._execution.recorder.children.result(run_id), "found")

    @contextlib.contextmanager
    def child_running(self) -> Iterator[None]:
        """Mark a child run as running. Thread-safe."""
        done: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._children.add(done)
        try:
            yield
        finally:
            self._children.discard(done)
            done.set_result(None)

    async def wait_for_children(self) -> None:
        """Let the child runs stop at an exhausted budget, so that their last calls are recorded."""
        if running := [asyncio.wrap_future(done) for done in list(self._children)]:
            await asyncio.wait(running, timeout=_CHILDREN_GRACE_S)
