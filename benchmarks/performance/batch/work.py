"""The workloads of the batch benchmarks. Workers import this module."""

import asyncio
import os
import signal
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agentraft_ray import Pipeline, Step, StepContext

__all__ = ["HELD", "PAID", "PERIOD", "STEPS", "STEP_S", "PlainStage", "instant", "orders", "paid"]

STEPS = ("first", "second", "third")
STEP_S = 0.2
# The remainders of the orders that have an effect, and of the orders that wait for a human.
PERIOD, PAID, HELD = 100, 7, 57


async def paid_call(row: Mapping[str, Any], step: str) -> str:
    """Simulate a paid API call: log it in the row's `calls` file, then sleep.

    A row with `kills` set kills its process once.
    """
    _record(row, step)
    await asyncio.sleep(STEP_S)
    return f"The {step} answer for row {row['id']}."


def _record(row: Mapping[str, Any], step: str) -> None:
    file = os.open(row["calls"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    os.write(file, f"{time.monotonic():.3f} {row['id']} {step}\n".encode())
    os.close(file)
    if (
        row["kills"]
        and step == STEPS[1]
        and not (marker := Path(f"{row['calls']}.killed")).exists()
    ):
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


async def _paid_step(ctx: StepContext) -> str:
    return await paid_call(ctx.task.inputs, ctx.step_name)


async def _instant_step(ctx: StepContext) -> str:
    return f"The answer for row {ctx.task.inputs['id']}."


@dataclass
class Order:
    """The typed output of a row."""

    number: int
    code: str


def _pay(ledger: str, number: int) -> str | None:
    with Path(ledger).open("a") as file:
        file.write(f"{number}\n")
    return "paid"


async def _order(ctx: StepContext) -> Order:
    row = ctx.task.inputs
    if row["id"] % PERIOD == PAID:
        await ctx.once("pay", _pay, row["ledger"], row["id"])
    return Order(row["id"], row["text"][:12])


orders = Pipeline(
    [Step("order", _order, needs_approval=lambda order: order.number % PERIOD == HELD)],
    name="orders",
)
paid = Pipeline([Step(name, _paid_step) for name in STEPS], name="paid")
instant = Pipeline([Step("answer", _instant_step)], name="instant")


class PlainStage:
    """The same three calls in a Ray Data actor, with up to `concurrency` rows in progress."""

    def __init__(self, concurrency: int) -> None:
        self._slots = asyncio.Semaphore(concurrency)

    async def __call__(self, block: Any) -> Any:
        """Return a `pyarrow.Table` with the output of each row."""
        outputs = await asyncio.gather(*map(self._row, block.to_pylist()))
        return block.select(["id"]).append_column("output", [outputs])

    async def _row(self, row: Mapping[str, Any]) -> str:
        async with self._slots:
            return [await paid_call(row, step) for step in STEPS][-1]
