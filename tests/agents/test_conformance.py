"""All adapters of agent frameworks go through the public suite."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from agentraft_ray.protocol import outage
from agentraft_ray.testing.agent_conformance import AgentConformance
from tests.agents.researchers import close_clients, with_langgraph, with_openai_agents, with_pydantic_ai
from tests.certificates import one_authority  # noqa: F401 - a fixture


@pytest.fixture(autouse=True)
async def _clients() -> AsyncIterator[None]:
    yield
    await close_clients()


@pytest.fixture(autouse=True)
def _short_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outage, "_RETRIES_AFTER_S", (0.05,))


class TestLangGraph(AgentConformance):
    agent = staticmethod(with_langgraph)


class TestOpenAIAgents(AgentConformance):
    agent = staticmethod(with_openai_agents)


class TestPydanticAI(AgentConformance):
    agent = staticmethod(with_pydantic_ai)
