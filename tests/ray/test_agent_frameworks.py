"""The adapters of agent frameworks go through their public suite on a cluster, whose worker is killed between calls.

Each new worker imports its framework anew, which takes long. So `make test` has one framework here, and `make test-agents-ray` has all.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Pipeline, Step, StepContext, Task, wrap
from agentraft_ray.cluster import Cluster
from agentraft_ray.testing.agent_conformance import AgentConformance
from tests.agents.researchers import close_clients, with_langgraph, with_openai_agents, with_pydantic_ai

pytestmark = pytest.mark.ray
only_with_all = pytest.mark.skipif(find_spec("crewai") is None, reason="`make test-agents-ray` runs this")


@pytest.fixture(scope="module")
def own(nodes: Any, module_directory: Path) -> Iterator[Cluster]:
    """A deployment whose worker may be killed."""
    with Cluster.launch(name="adapters", directory=module_directory, workers=1, worker_cpus=0.25, num_cpus=None) as found:
        yield found


class OnRay(AgentConformance):
    @pytest.fixture(autouse=True)
    async def _on_ray(self, own: Cluster) -> AsyncIterator[None]:
        self.cluster = own
        yield
        await close_clients()


class TestPydanticAI(OnRay):
    agent = staticmethod(with_pydantic_ai)


@only_with_all
class TestLangGraph(OnRay):
    agent = staticmethod(with_langgraph)


@only_with_all
class TestOpenAIAgents(OnRay):
    agent = staticmethod(with_openai_agents)


@only_with_all
async def test_tools_of_mcp_servers_keep_20_runs_apart_and_commit_no_failure(own: Cluster) -> None:
    async with (
        wrap("tests.ray.mcp_pipelines:ADDING", cluster=own) as adding,
        wrap("tests.ray.mcp_pipelines:FAILING", cluster=own) as failing,
    ):
        results = await asyncio.gather(*(adding.run(Task("Add", {"a": a, "b": 1})) for a in range(20)))
        failed = await failing.run(Task("Fail"))
    assert [result.output for result in results] == [{"sum": a + 1} for a in range(20)]
    assert failed.output is None
    assert "the desk is closed" in str(failed.error)


def test_sync_tools_do_not_wait_for_the_few_threads_that_an_event_loop_has_by_default(own: Cluster) -> None:
    async def agent(ctx: StepContext) -> int:
        together = threading.Barrier(24, timeout=20)
        return len(await asyncio.gather(*(asyncio.to_thread(together.wait) for _ in range(together.parties))))

    assert wrap(Pipeline([Step("agent", agent, max_errors=0)], "threads"), cluster=own).run_sync(Task("Go")).output == 24
