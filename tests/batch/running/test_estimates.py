"""A batch's status says if any part of its cost is an estimate."""

import pytest
from openai import AsyncOpenAI

from agentraft_ray import Step, wrap
from agentraft_ray.guard import Guard
from agentraft_ray.testing.model_server import ModelServer, Reply

pytestmark = pytest.mark.slow


def build_step(place, ask):
    """Return a step that calls `ask` in one place."""
    guard = Guard()

    async def is_fine(output) -> bool:
        return bool(await ask())

    @guard.effect
    async def send() -> str:
        return "The letter is sent."

    @guard.before(send)
    async def is_allowed() -> bool:
        return bool(await ask())

    async def work(ctx) -> str:
        match place:
            case "step":
                await ask()
            case "check of a call":
                await ctx.call(str, "A draft.", name="draft", verify=is_fine)
            case "rule":
                await send()
            case "check of a child":
                await ctx.run(build_step("check", ask))
        return "The row is done."

    return Step("work", work, verifier=is_fine if place == "check" else None)


@pytest.mark.parametrize("place", ["step", "check", "check of a call", "rule", "check of a child"])
@pytest.mark.parametrize("tokens", [(0, 0), (20, 5)])
async def test_status_marks_a_call_without_reported_usage(place, tokens):
    async with (
        ModelServer(lambda _: Reply(text="Yes, it is.", tokens=tokens)) as server,
        AsyncOpenAI(base_url=server.base_url("openai"), api_key="unused") as client,
    ):

        async def ask():
            messages = [{"role": "user", "content": "Is this fine?"}]
            return await client.chat.completions.create(model="gpt-4o-mini", messages=messages)

        async with wrap(build_step(place, ask), store="memory") as coordinator:
            batch = coordinator.batch([{"n": 1}], name="rows", goal="Go").aio
            await batch.run()
            status = await batch.status()
    assert (status.succeeded, status.cost.tokens > 0) == (1, True)
    assert status.is_cost_estimated == (tokens == (0, 0))
