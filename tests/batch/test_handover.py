"""Tests of commands that overlap with a handed-over batch, whose drivers run in this process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest

from agentraft_ray import Step, StepContext
from agentraft_ray._engine.connection import DriverPool
from agentraft_ray.batch import _driver, _handover
from agentraft_ray.batch._handover import StoredHandover
from agentraft_ray.batch._planner import Planner
from agentraft_ray.errors import AgentRaftError, FingerprintMismatch, InvalidConfig, PlanRejected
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

    async def accept(self, *_: str) -> None:
        if handover := await self.stored.open():
            await self.stored.accept(handover, self.coordinator)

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
        pool = DriverPool("shop", "lease", None, made.accept)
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


def drive_during_plans(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> list[asyncio.Task[None]]:
    """Make each plan wait until a driver has started a row, and return the list of drivers."""
    plan, drivers = Planner.plan, []

    async def slow_plan(planner: Planner) -> Any:
        drivers.append(asyncio.create_task(deployment.drive()))
        await until(lambda: deployment.started)
        return await plan(planner)

    monkeypatch.setattr(Planner, "plan", slow_plan)
    return drivers


async def test_row_that_starts_during_the_plan_is_corrected(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    await deployment.batch(tickets(1, amount=9_000)).run(detach=True)
    drivers = drive_during_plans(deployment, monkeypatch)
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


@pytest.mark.parametrize("allow", [(), "partial_input"])
@pytest.mark.parametrize("is_local", [False, True])
async def test_part_does_not_complete_another_input(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, allow: Any, is_local: bool
) -> None:
    async def run(rows: Any, allow: Any) -> tuple[str, int]:
        await deployment.batch(rows).run(allow=allow, detach=not is_local)
        if not is_local:
            await deployment.drive()
        status = await deployment.batch(None).status()
        return status.state, status.succeeded

    rows = tickets(3, amount=1)
    await deployment.batch(rows).run(allow=allow, detach=True)
    await deployment.batch(None).pause()
    deployment.may_pay.set()
    if is_local:
        monkeypatch.setattr(deployment.coordinator.connection, "drivers", None)
    assert await run(rows[:1], "partial_input") == ("interrupted", 1)
    assert await run(rows[::-1], allow) == ("finished", 3)


async def test_detach_reports_another_version(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = DriverPool("shop", "lease", None, lambda *_: asyncio.sleep(0))
    monkeypatch.setattr(deployment.coordinator.connection, "drivers", pool)
    monkeypatch.setattr(_handover, "_POLL_S", 0.001)
    polls: list[object] = []
    batch = deployment.batch(tickets(1, amount=1))
    run = asyncio.create_task(batch.run(detach=True, progress=polls.append))
    await until(lambda: run.done() or len(polls) > 50)
    handover = await deployment.stored.open()
    assert handover is not None
    async with coordinator_of(Step("pay", deployment.step, version="2")) as other:
        with pytest.raises(FingerprintMismatch) as caught:
            await deployment.stored.drive(handover, other, is_extra=False)
    await deployment.stored.end(handover, str(caught.value))
    with pytest.raises(AgentRaftError, match="other steps, prompts or models"):
        await run


@pytest.mark.parametrize(
    "filters", [{"status": "pending"}, {"where": bool}, {"positions": [1]}, {"ids": [1]}]
)
async def test_cancel_rejects_a_filter_for_unread_rows(
    deployment: Deployment, filters: Any
) -> None:
    await (batch := deployment.batch(tickets(2, amount=1))).run(detach=True)
    with pytest.raises(InvalidConfig, match="no row was changed"):
        await batch.cancel(**filters)
    assert await batch.cancel(status="waiting") == 0


@pytest.mark.parametrize("removed", [0, 2])
async def test_plan_includes_rows_that_are_added_meanwhile(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, removed: int
) -> None:
    rows = [{"id": number, "amount": number} for number in range(3)]
    await deployment.batch(rows).run(detach=True)
    drivers = drive_during_plans(deployment, monkeypatch)
    with nullcontext() if removed else pytest.raises(PlanRejected, match="would continue"):
        await deployment.batch([row for row in rows if row["id"] != removed]).run(detach=True)
    deployment.may_pay.set()
    await asyncio.gather(*drivers)
    assert deployment.paid == ([0, 1] if removed else [0, 1, 2])


async def test_replaced_driver_adds_no_row(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_chunk, may_add = asyncio.Event(), asyncio.Event()

    async def wait(*_: object) -> None:
        has_chunk.set()
        await may_add.wait()

    monkeypatch.setattr(_driver, "check_ids", wait)
    await deployment.batch(tickets(2, amount=9_000)).run(detach=True)
    old = asyncio.create_task(deployment.drive())
    await has_chunk.wait()
    await deployment.batch(tickets(1, amount=90)).run(detach=True)
    may_add.set()
    deployment.may_pay.set()
    await old
    await deployment.drive()
    assert deployment.paid == [90]


async def test_removed_row_that_starts_after_the_plan_has_no_effect(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = Planner.apply

    async def slow_apply(planner: Planner) -> None:
        deployment.may_pay.set()
        deployment.may_pay.clear()
        await until(lambda: 1 in deployment.started)
        await apply(planner)

    rows = [{"id": number, "amount": number} for number in range(2)]
    await deployment.batch(rows).run(detach=True)
    old = asyncio.create_task(deployment.drive())
    await until(lambda: deployment.started)
    monkeypatch.setattr(Planner, "apply", slow_apply)
    await deployment.batch(rows[:1]).run(detach=True)
    deployment.may_pay.set()
    await old
    await deployment.drive()
    assert deployment.paid == [0]
    monkeypatch.undo()
    await deployment.batch(rows).retry(ids=[1])
    assert deployment.paid == [0, 1]
