"""The recipe for Google ADK, run in a separate environment with older packages."""

import pytest

pytest.importorskip("google.adk", reason="Google ADK is tested by `make test-agents`")

from google.adk.agents import LlmAgent
from google.adk.models import Gemini
from google.adk.runners import InMemoryRunner

from agentraft_ray import StepContext, recorded
from tests.agents.recorded.shop import Shop

pytestmark = pytest.mark.filterwarnings(r"ignore:\[EXPERIMENTAL\]:UserWarning")


async def test_recipe(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOOGLE_API_KEY", "key")
    model = Gemini(model="gemini-2.5-flash", base_url=shop.server.base_url("gemini"))
    shop.clients.push_async_callback(model.api_client.aio.aclose)

    @shop.guard.effect(name="async_refund")
    async def refund(order: str, amount: int) -> str:
        """Refund an order."""
        shop.paid.append(order)
        return "paid-back"

    agent = LlmAgent(name="clerk", model=model, tools=[shop.tools["lookup"], refund])

    @recorded
    async def support(ctx: StepContext) -> str:
        async with InMemoryRunner(agent) as runner:
            events = await runner.run_debug(ctx.task.goal, quiet=True)
        return events[-1].content.parts[-1].text

    await shop.check_crashes(support)
    await shop.check_hint(support)
