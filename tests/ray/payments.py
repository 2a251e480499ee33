"""A pipeline that records every execution in a file, and waits for the test to let it end."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from agentraft_ray import Pipeline, Step
from agentraft_ray.actors.controller import batches, pools


def rows_in(folder: object, count: int) -> list[dict[str, Any]]:
    return [{"id": n, "amount": n, "goal": "Pay", "folder": str(folder)} for n in range(count)]


async def pay(ctx: Any) -> int:
    row = ctx.task.inputs
    folder = Path(row["folder"])
    with (folder / "paid").open("a") as file:
        file.write(f"{row['amount']}\n")
    while row["id"] >= int((folder / "allowed").read_text() or 0):
        await asyncio.sleep(0.1)
    return row["amount"]


PAYMENTS = Pipeline([Step("pay", pay)])


def saturate() -> None:
    """Make the controller treat any load as saturation. It calls this as its telemetry setup."""
    pools.SATURATED = batches.SATURATED = -1.0
