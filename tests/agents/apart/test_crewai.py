"""The recipe for CrewAI, run in a separate environment with older packages."""

import os

import pytest

# CrewAI reads them on import.
os.environ |= {"CREWAI_DISABLE_TELEMETRY": "true", "CREWAI_TRACING_ENABLED": "false"}
pytest.importorskip("crewai", reason="CrewAI is tested by `make test-agents`")

from crewai import LLM, Agent, Crew, Task
from crewai.tools import tool

from agentraft_ray import SyncStepContext, recorded
from tests.agents.recorded.shop import Shop

# Ignore the deprecation warnings about CrewAI's own fields.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


async def test_recipe(shop: Shop) -> None:
    model = LLM("openai/gpt-4o-mini", base_url=shop.server.base_url("openai"), api_key="key")
    shop.clients.callback(model._get_sync_client().close)

    def make_crew() -> Crew:
        tools = [tool(function) for function in shop.tools.values()]
        agent = Agent(role="clerk", goal="help", backstory="careful", tools=tools, llm=model)
        task = Task(description="{goal}", expected_output="a reply", agent=agent)
        return Crew(agents=[agent], tasks=[task])

    @recorded
    def support(ctx: SyncStepContext) -> str:
        return make_crew().kickoff({"goal": ctx.task.goal}).raw

    await shop.check_crashes(support)
    await shop.check_hint(support)
