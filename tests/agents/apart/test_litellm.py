"""Metering, budgets and replay of LiteLLM, which has its own clients for most providers."""

import asyncio
import gc
import os
from collections.abc import AsyncIterator
from typing import Any

import pytest

# LiteLLM would download these tables.
os.environ |= {
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
}
pytest.importorskip("litellm", reason="LiteLLM is tested by `make test-agents`")

import litellm

from agentraft_ray import Budget, Pipeline, RulesVerifier, Step, StepContext, recorded, wrap
from agentraft_ray.testing.model_server import Reply
from tests.agents.recorded.shop import GOAL, HINT, TOKENS, Shop

MODELS = {
    "openai": "openai/gpt-4o-mini",
    "anthropic": "anthropic/claude-haiku-4-5",
    "bedrock": "bedrock/us.anthropic.claude-haiku-4-5-20251001-v1:0",
    "gemini": "gemini/gemini-2.5-flash",
}
CUT = {"openai": "length", "gemini": "MAX_TOKENS"}

# LiteLLM leaves its clients and logging tasks open.
pytestmark = pytest.mark.filterwarnings("ignore")


class Caller:
    def __init__(self, shop: Shop, provider: str, mode: str) -> None:
        self.provider, self.is_async, self.is_streamed = provider, "async" in mode, "stream" in mode
        self.options: dict[str, Any] = {
            "model": MODELS[provider],
            "messages": [{"role": "user", "content": GOAL}],
            "api_base": shop.server.base_url(provider)
            + ("/v1beta" if provider == "gemini" else ""),
            "stream": self.is_streamed,
        }
        if provider == "openai" and self.is_streamed:  # LiteLLM adds this only for OpenAI's host.
            self.options["stream_options"] = {"include_usage": True}
        if provider == "bedrock":
            keys = {"aws_access_key_id": "test", "aws_secret_access_key": "test"}
            self.options |= {**keys, "aws_region_name": "us-east-1"}
        else:
            self.options["api_key"] = "key"

    async def ask(self, ctx: StepContext) -> str:
        if not self.is_async:
            return await asyncio.to_thread(self._ask)
        reply = await litellm.acompletion(**self.options)
        return self._text([chunk async for chunk in reply] if self.is_streamed else reply)

    def _ask(self) -> str:
        return self._text(litellm.completion(**self.options))

    def _text(self, reply: Any) -> str:
        if self.is_streamed:
            return "".join(part.delta.content or "" for chunk in reply for part in chunk.choices)
        return str(reply.choices[0].message.content)


@pytest.fixture(
    params=[
        f"{provider}-{mode}"
        for provider in MODELS
        for mode in ("sync", "async", "sync-stream", "async-stream")
    ]
)
async def caller(request: pytest.FixtureRequest, shop: Shop) -> AsyncIterator[Caller]:
    shop.server.script = lambda _: Reply(text=f"Draft {len(shop.sent)}.")
    yield Caller(shop, *request.param.split("-", 1))
    await litellm.close_litellm_async_clients()
    litellm.in_memory_llm_clients_cache.flush_cache()
    litellm.module_level_client.client._transport.close()
    gc.collect()


@pytest.mark.parametrize("is_recorded", [False, True])
async def test_budget_stops_a_batch(shop: Shop, caller: Caller, is_recorded: bool) -> None:
    pipeline = Pipeline([Step("ask", recorded(caller.ask) if is_recorded else caller.ask)])
    async with wrap(pipeline, store="memory", verifier=RulesVerifier()) as coordinator:
        rows, budget = [{"number": number} for number in range(40)], Budget(tokens=4 * TOKENS)
        status = await coordinator.batch(rows, name="b", goal=GOAL, budget=budget).aio.run()
    assert status.cost.tokens == TOKENS * len(shop.sent)
    assert status.succeeded == len(shop.sent) == 4


async def test_replay_and_hint(shop: Shop, caller: Caller) -> None:
    shop.rejections = 1
    result = await shop.crash(lambda: recorded(caller.ask), 1)
    assert (result.output, result.cost.tokens) == ("Draft 2.", 2 * TOKENS), result.error
    assert [HINT in text for text in shop.sent] == [False, True]


@pytest.mark.parametrize("is_recorded", [False, True])
async def test_cut_off_reply_is_not_retried_by_litellm(
    shop: Shop, caller: Caller, is_recorded: bool
) -> None:
    async def step(ctx: StepContext) -> str:
        return f"{await caller.ask(ctx)} {ctx.hint}"

    replies = iter([Reply(text="At", stop=CUT.get(caller.provider, "max_tokens"))])
    shop.server.script = lambda _: next(replies, Reply(text="Noon."))
    caller.options["num_retries"] = 1
    result = await shop.run(recorded(step) if is_recorded else step)
    assert str(result.output).startswith("Noon. Your reply was cut off"), result.error
    assert (len(shop.sent), result.cost.tokens) == (2, 2 * TOKENS)


async def test_error_has_its_type_in_a_replay(shop: Shop, caller: Caller) -> None:
    async def step(ctx: StepContext) -> Any:
        with pytest.raises(litellm.BadRequestError, match="No such tool"):
            await caller.ask(ctx)
        return await ctx.ask("Sure?")

    shop.server.script = lambda _: Reply(status=400, message="No such tool.")
    await shop.run(recorded(step))
    assert ((await shop.decide(recorded(step), "yes")).output, len(shop.sent)) == ("yes", 1)
