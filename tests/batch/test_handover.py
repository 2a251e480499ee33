"""Tests of commands that overlap with a handed-over batch, whose drivers run in this process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest

from agentraft_ray import Step, StepContext
from agentraft_ray._runtime.connection import DriverPool
from agentraft_ray.batch import _handover
from agentraft_ray.batch._handover import StoredHandover
from agentraft_ray.batch._planner import Planner
from agentraft_ray.errors import InvalidConfig
from tests.batch.shop import batch_of, coordinator_of, tickets, until

pytestmark = pytest.mark.usefixtures("fast_polling")


class Deployment:
    """A deployment whose drivers start only when a test calls `drive`."""

    def __init__(self) -> None:
        self.started: list[int] = []
        self.paid: list[int] = []
        self.may_pay = asyncio.Event()
        self.coordinator = coordinator_of(Step("pay", self.step))
        self.batch = partial(batch_of, self.coordinator, max_concurrency=1)
        self.stored = StoredHandover(self.coordinator.client.logs, "tickets")

    async def step(self, ctx: StepContext) -> int:
        self.started.append(ctx.task.inputs["amount"])
        await self.may_pay.wait()
        return await ctx.once("pay", self.pay, ctx.task.inputs["amount"])

    async def pay(self, amount: int) -> int:
        self.paid.append(amount)
        return amount

    async def drive(self) -> None:
        while (handover := await self.stored.open()) is None:
            await asyncio.sleep(0)
        await self.stored.drive(handover, self.coordinator, is_extra=False)
        await self.stored.end(handover)


@pytest.fixture
async def deployment(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Deployment]:
    monkeypatch.setattr(_handover, "_POLL_S", 600)  # A replaced driver is slow to notice.
    made = Deployment()
    async with made.coordinator as coordinator:
        await coordinator.client.store.renew_lease("lease", 600)
        pool = DriverPool("shop", "lease", None, lambda *_: asyncio.sleep(0))
        monkeypatch.setattr(coordinator.connection, "drivers", pool)
        yield made


async def test_replaced_driver_starts_no_corrected_or_removed_row(deployment: Deployment) -> None:
    first, *rest = tickets(3, amount=9_000)
    first["amount"] = 1
    await deployment.batch([first, *rest]).run(detach=True)
    old = asyncio.create_task(deployment.drive())
    await until(lambda: deployment.started)
    await deployment.batch([first, {"id": 1, "amount": 90}]).run(detach=True)
    deployment.may_pay.set()
    await old
    await deployment.drive()
    assert deployment.paid == [1, 90]


async def test_row_that_starts_during_the_plan_is_corrected(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan, drivers = Planner.plan, []

    async def slow_plan(planner: Planner) -> Any:
        drivers.append(asyncio.create_task(deployment.drive()))
        await until(lambda: deployment.started)
        return await plan(planner)

    await deployment.batch(tickets(1, amount=9_000)).run(detach=True)
    monkeypatch.setattr(Planner, "plan", slow_plan)
    await deployment.batch(tickets(1, amount=90)).run(detach=True)
    deployment.may_pay.set()
    await asyncio.gather(*drivers, deployment.drive())
    assert deployment.paid == [90]


async def test_concurrent_part_does_not_replace_another(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    planned = asyncio.Barrier(2)
    monkeypatch.setattr(Planner, "apply", lambda _: planned.wait())
    parts = [deployment.batch([row]) for row in tickets(2, amount=1)]
    results = await asyncio.gather(
        *(part.run(allow="partial_input", detach=True) for part in parts), return_exceptions=True
    )
    [accepted] = [at for at, result in enumerate(results) if not isinstance(result, InvalidConfig)]
    deployment.may_pay.set()
    await deployment.drive()
    assert [row.id for row in await parts[0].rows(status="succeeded")] == [str(accepted)]


async def test_replaced_submitter_does_not_undo_a_correction(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows, is_reading, may_read = Planner.rows, asyncio.Event(), asyncio.Event()

    async def slow_rows(planner: Planner, salt: bytes) -> AsyncIterator[Any]:
        if not is_reading.is_set():
            is_reading.set()
            await may_read.wait()
        async for chunk in rows(planner, salt):
            yield chunk

    monkeypatch.setattr(Planner, "rows", slow_rows)
    old = asyncio.create_task(deployment.batch(tickets(1, amount=9_000)).run(detach=True))
    await is_reading.wait()
    await deployment.batch(tickets(1, amount=90)).run(detach=True)
    driver = asyncio.create_task(deployment.drive())
    await until(lambda: deployment.started)
    may_read.set()
    await old
    deployment.may_pay.set()
    await driver
    assert deployment.paid == [90]
