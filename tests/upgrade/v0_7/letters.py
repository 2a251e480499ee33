"""The service that wrote `runs.txt`. Never edit it, because the store has its digest."""

import asyncio

from agentraft_ray import Pipeline, RulesVerifier, Step, wrap

sent = []
slow_runs = set()


async def write(ctx) -> str:
    if ctx.run_id in slow_runs:
        await asyncio.Event().wait()
    return "Dear Ada"


async def delegate(ctx) -> str:
    if ctx.task.inputs.get("has_annex"):
        return await ctx.run(Pipeline([Step("annex", write, needs_approval=True)], "annexes"))
    return "There is no annex."


async def send(ctx) -> str:
    await ctx.once("send", sent.append, ctx.run_id)
    return "sent"


def service(store, *later_steps, goal=None, limits=None):
    steps = [
        Step("delegate", delegate),
        Step("write", write, goal=goal, needs_approval=True),
        Step("send", send),
        *later_steps,
    ]
    return wrap(Pipeline(steps, "letters"), store=store, verifier=RulesVerifier(), limits=limits)
