"""Tests that causes and waits identify their step, whatever its name contains."""

from __future__ import annotations

import pytest

from agentraft_ray import Pipeline, Step, Task, wrap
from agentraft_ray._protocol.records import RunParked, Wait
from agentraft_ray.checkpoint._batches.table import Entry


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


@pytest.mark.parametrize(
    "wait",
    [
        Wait("drained"),
        Wait("breaker", message="shop: pay"),
        Wait("approval", "pay (large)"),
        Wait("approval", "pay (large)", is_start=True),
        Wait("approval", "pay", "wrong: 3 (not 4)", cause="rejected"),
        Wait("approval", "pay", "wrong: 3", children=(("r.1", "a"), ("r.1.2", "b"))),
        Wait("answer", "pay", "Really: now?\nSure?"),
        Wait("verifier", "pay", "after: 3 s", error="p:m closed"),
        Wait("entity", "pay (large)", "refund waits (lease ab/12)", lease=("ab", "12")),
    ],
    ids=str,
)
def test_wait_of_release_0_4_is_read_from_its_text(wait: Wait) -> None:
    assert RunParked((str(wait),), 0.0).waits_at(["pay", "pay (large)"]) == (wait,)


def test_only_a_row_of_release_0_4_is_read_from_its_text() -> None:
    row = 0, "a", "", b"", "failed", "NonRetryableError:read", "It raised FileUnavailable: a.txt"
    assert Entry(*row).kind == "FileUnavailable"
    assert Entry(*row, cause_kind="NonRetryableError").kind == "NonRetryableError"
