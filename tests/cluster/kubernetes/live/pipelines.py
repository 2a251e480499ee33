"""The pipeline that the batches run. The columns of a row decide what it does."""

import asyncio
from pathlib import Path

from agentraft_ray import NonRetryableError, Pipeline, Step, StepContext


def _note(ctx: StepContext, step: str) -> None:
    with Path(ctx.task.inputs["directory"], step).open("a") as file:
        file.write(f"{ctx.task.inputs['id']}\n")


async def pay(ctx: StepContext) -> str:
    _note(ctx, "pay")
    ctx.spend(tokens=10, usd=0.25)
    return "Paid."


async def reply(ctx: StepContext) -> str:
    _note(ctx, "reply")
    inputs = ctx.task.inputs
    while inputs["kind"] == "blocks" and not Path(inputs["directory"], "open").exists():
        await asyncio.sleep(0.1)
    if inputs["kind"] == "fails":
        raise NonRetryableError("The row is invalid.")
    return inputs["kind"]


pipeline = Pipeline(
    [Step("pay", pay), Step("reply", reply, needs_approval=lambda output: output == "waits")]
)
