"""The recipe for LlamaIndex, run in a separate environment with older packages."""

import pytest

pytest.importorskip("llama_index.core", reason="LlamaIndex is tested by `make test-agents`")

from llama_index.core.agent.workflow import FunctionAgent
from llama_index.llms.openai import OpenAI

from agentraft_ray import StepContext, recorded
from tests.agents.recorded.loops import async_openai_client
from tests.agents.recorded.shop import Shop

# LlamaIndex reads every attribute of its agents.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


async def test_recipe(shop: Shop) -> None:
    model = OpenAI("gpt-4o-mini", api_key="key", async_openai_client=async_openai_client(shop))
    agent = FunctionAgent(llm=model, tools=list(shop.tools.values()), streaming=False)

    @recorded
    async def support(ctx: StepContext) -> str:
        return str(await agent.run(ctx.task.goal))

    await shop.check_crashes(support)
    await shop.check_hint(support)
