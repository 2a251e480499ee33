"""An agent of one step, whose ten recorded calls each take 0.2 to 1 s and return 1 KB."""

import asyncio
import random

from agentraft_ray import Pipeline, Step, StepContext

CALLS = 10
_PROMPT = "Where is the parcel that I ordered? " * 28


async def _model(prompt: str, turn: int, latency_s: float) -> str:
    await asyncio.sleep(latency_s)
    return f"{turn}: {prompt}"


async def _converse(ctx: StepContext) -> str:
    latencies, limit = random.Random(ctx.run_id), ctx.task.inputs["rate_limit"]
    for turn in range(CALLS):
        await ctx.call(_model, _PROMPT, turn, latencies.uniform(0.2, 1.0), rate_limit=limit)
    return "done"


agent = Pipeline([Step("converse", _converse)], "agent")
