"""The cost of DSPy, whose own transport is not observed, and whose LiteLLM engine is."""

import gc
import os
from collections.abc import Iterator
from typing import Any

import pytest

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"  # LiteLLM would download this table.
pytest.importorskip("dspy", reason="DSPy is tested by `make test-agents`")

import dspy
import litellm

from agentraft_ray import Budget, Price, SyncStepContext, recorded
from agentraft_ray.testing.model_server import Reply
from tests.agents.recorded.shop import TOKENS, Shop

PRICES = {"gpt-4o-mini": Price(input=1000, output=2000)}

# Both engines leave their connections open.
pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def closed_clients() -> Iterator[None]:
    yield
    litellm.in_memory_llm_clients_cache.flush_cache()
    gc.collect()


def program(shop: Shop, engine: str) -> Any:
    shop.server.script = lambda _: Reply(text="<answer>Noon.</answer>")
    url = shop.server.base_url("openai")

    @recorded
    def answer(ctx: SyncStepContext) -> str:
        model = dspy.LM(
            "openai/gpt-4o-mini", api_base=url, api_key="key", cache=False, engine=engine
        )
        with dspy.context(lm=model):
            return str(dspy.Predict("question -> answer")(question=ctx.task.goal).answer)

    return answer


async def test_own_transport_has_an_unknown_cost(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    result = await shop.run(program(shop, "auto"), prices=PRICES)
    assert (result.output, result.cost.usd, len(shop.sent)) == ("Noon.", None, 1)
    assert "its cost is unknown" in caplog.text


async def test_budget_rejects_the_own_transport(shop: Shop) -> None:
    result = await shop.run(program(shop, "auto"), prices=PRICES, budget=Budget(tokens=10_000))
    assert "its cost is unknown" in str(result.error)
    assert len(shop.sent) == 1


async def test_litellm_engine_is_metered(shop: Shop) -> None:
    result = await shop.run(program(shop, "litellm"), prices=PRICES, budget=Budget(usd=10))
    assert (result.output, result.cost.tokens) == ("Noon.", TOKENS), result.error
    assert result.cost.usd == pytest.approx(0.18)


async def test_litellm_engine_is_replayed(shop: Shop) -> None:
    step = program(shop, "litellm")
    assert ((await shop.crash(lambda: step, 1)).output, len(shop.sent)) == ("Noon.", 1)
