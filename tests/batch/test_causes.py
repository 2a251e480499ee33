"""Tests that causes and waits identify their step, whatever its name contains."""

from __future__ import annotations

import pytest

from agentraft_ray import Pipeline, Step, Task, wrap


def amount(ctx) -> int:
    return ctx.task.inputs["amount"]


@pytest.mark.slow
@pytest.mark.parametrize("in_child", [False, True])
@pytest.mark.parametrize("name", ["Refund ({})", "Refund: {}"])
async def test_bulk_decision_covers_only_its_step(name: str, in_child: bool) -> None:
    small = Step(name.format("small"), amount, needs_approval=lambda value: value < 100)
    large = Step(name.format("large"), amount, needs_approval=lambda value: value >= 100)
    refunds = Pipeline([small, large])

    async def delegate(ctx) -> int:
        return await ctx.run(refunds, Task("Refund", ctx.task.inputs))

    async with wrap(Step("all", delegate) if in_child else refunds, store="memory") as coordinator:
        batch = coordinator.batch([{"amount": 5}, {"amount": 500}], name="b", goal="Refund").aio
        await batch.run()
        assert await batch.accept(cause=(await batch.rows())[0].cause) == 1
        await batch.run()
        assert [row.status for row in await batch.rows()] == ["succeeded", "waiting"]
