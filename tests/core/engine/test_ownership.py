"""Tests that a coordinator neither writes nor runs steps for runs that it has lost."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from agentraft_ray import (
    AgentRaftConfig,
    InMemoryCheckpointStore,
    Limits,
    Pipeline,
    RetryPolicy,
    Step,
    StepContext,
    Task,
    wrap,
)
from agentraft_ray._core.log.commands import end_unattended
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.records import OwnerClaimed, decode_record
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.checkpoint._encryption import NoCipher
from agentraft_ray.checkpoint._run_store import AnswerKind
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.verifier import CallableVerifier

pytestmark = pytest.mark.usefixtures("fast_polling", "short_drain")

LIMITS = Limits(lease_ttl_s=60.0)


async def until(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(5):
        while not condition():
            await asyncio.sleep(0.001)


class DelayedLogs(RunLogs):
    """Logs whose first read is delayed until `meanwhile` has run."""

    def __init__(
        self, store: InMemoryCheckpointStore, meanwhile: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(store, NoCipher())
        self._meanwhile: Callable[[], Awaitable[None]] | None = meanwhile

    async def fold(self, run_id: str, note: Any = None, **options: Any) -> RunState:
        meanwhile, self._meanwhile = self._meanwhile, None
        if meanwhile is not None:
            await meanwhile()
        return await super().fold(run_id, note, **options)


async def test_run_claimed_during_restore_stays_with_new_owner(
    caplog: pytest.LogCaptureFixture,
) -> None:
    store, gate, ran = InMemoryCheckpointStore(), asyncio.Event(), list[str]()

    def coordinator(name: str) -> Coordinator:
        async def work(ctx: StepContext) -> str:
            ran.append(name)
            await gate.wait()
            return "done"

        return wrap(
            Pipeline([Step("ask", lambda ctx: "x", needs_approval=True), Step("work", work)]),
            store=store,
            limits=LIMITS,
        )

    here, there = coordinator("here"), coordinator("there")
    await here.run(Task("t", id="r"))
    await here.accept("r", "ask")
    taken = list[asyncio.Task[Any]]()

    async def taken_over() -> None:
        store.table.leases.clear()
        taken.append(asyncio.create_task(there.resume("r")))
        await until(lambda: ran)

    (await here.connection.manager()).recovery._logs = DelayedLogs(store, taken_over)
    with caplog.at_level("WARNING", "agentraft_ray"):
        resumed = asyncio.create_task(here.resume("r"))
        await until(lambda: "is owned by coordinator" in caplog.text or len(ran) > 1)
    gate.set()
    assert [(await item).output for item in (resumed, *taken)] == ["done", "done"]
    assert ran == ["there"]


async def test_cancel_defers_to_owner_that_claims_run_concurrently() -> None:
    store = InMemoryCheckpointStore()
    coordinator = wrap(
        Pipeline([Step("ask", lambda ctx: "x", needs_approval=True)]), store=store, limits=LIMITS
    )
    await coordinator.run(Task("t", id="r"))
    await coordinator.accept("r", "ask")
    logs = RunLogs(store, NoCipher())

    async def taken_over() -> None:
        store.table.leases.clear()
        await store.renew_lease("successor", 60.0)
        assert (
            await logs.claim("r", "successor", await logs.meta("r"), 0)
        ).kind is AnswerKind.APPENDED

    assert not await end_unattended(DelayedLogs(store, taken_over), "canceller", "r", poll_s=0.001)
    last = decode_record(store.table.runs["r"].records[-1])
    assert isinstance(last, OwnerClaimed)
    assert last.owner == "successor"


async def test_stale_owner_does_not_retry_step_committed_elsewhere() -> None:
    store, ran = InMemoryCheckpointStore(), list[str]()

    def coordinator(name: str) -> Coordinator:
        def work(ctx: StepContext) -> str:
            ran.append(f"{name} {ctx.attempt}")
            return ran[-1]

        verifier, retry = (
            CallableVerifier(lambda request: request.attempt > 0, "second"),
            RetryPolicy(base_delay=0.2),
        )
        config = AgentRaftConfig(verifier=verifier, store=store, limits=LIMITS, retry=retry)
        return wrap(Pipeline([Step("work", work)]), config=config)

    here, there = coordinator("here"), coordinator("there")
    first = asyncio.create_task(here.run(Task("t", id="r")))
    manager = await here.connection.manager()
    await until(lambda: ran and "r" in manager.runs and manager.runs["r"].wake_at)
    assert manager._timer is not None
    manager._timer.cancel()  # Simulate a paused process.
    store.table.leases.clear()
    assert (await there.resume("r")).success
    manager.owner._renewed_at -= 2 * LIMITS.lease_ttl_s
    manager._tick()  # The process continues, and its retry is now due.
    assert (await first).success
    assert ran == ["here 0", "there 1"]


class SlowReplyStore(InMemoryCheckpointStore):
    """A store that creates run "r" immediately, but delays its reply until `answers` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.written, self.answers = asyncio.Event(), asyncio.Event()

    async def admit_many(self, admissions: Any) -> Any:
        answers = await super().admit_many(admissions)
        if admissions[0].run_id == "r" and not self.written.is_set():
            self.written.set()
            await self.answers.wait()
        return answers


async def test_run_claimed_during_submission_does_not_run_twice() -> None:
    store, ran = SlowReplyStore(), list[str]()

    async def work(ctx: StepContext) -> str:
        ran.append(ctx.run_id)
        return "done"

    here, there = (
        wrap(Pipeline([Step("work", work)]), store=store, limits=LIMITS) for _ in range(2)
    )
    first = asyncio.create_task(here.run(Task("t", id="r")))
    await store.written.wait()
    store.table.leases.clear()
    assert (await there.run(Task("t", id="r"))).success
    (await here.connection.manager()).owner.lapses += 1  # The next renewal would detect the lapse.
    store.answers.set()
    assert (await first).success
    assert ran == ["r"]


async def test_cancelled_submission_releases_run_to_other_owners() -> None:
    store, gate = SlowReplyStore(), asyncio.Event()

    async def work(ctx: StepContext) -> str:
        if ctx.run_id == "long":
            await gate.wait()
        return "done"

    here, there = (
        wrap(Pipeline([Step("work", work)]), store=store, limits=LIMITS) for _ in range(2)
    )
    keeps_the_lease, cancelled = (
        asyncio.create_task(here.run(Task("t", id=run_id))) for run_id in ("long", "r")
    )
    await store.written.wait()
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert (await asyncio.wait_for(there.resume("r"), 5)).success
    gate.set()
    assert (await keeps_the_lease).success


async def test_queued_step_does_not_start_after_run_fails() -> None:
    ran = list[str]()

    async def fails(ctx: StepContext) -> str:
        raise ValueError("no")

    async def pays(ctx: StepContext) -> str:
        ran.append("paid")
        return "paid"

    pipeline = Pipeline(
        [Step("fails", fails, after=(), max_retries=0), Step("pays", pays, after=())]
    )
    assert not (await wrap(pipeline, store="memory").run(Task("t"))).success
    assert not ran
