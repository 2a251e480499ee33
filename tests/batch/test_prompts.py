"""Batches of a single prompt, which need no pipeline and no goal."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from agentraft_ray import Step, Task, llm, wrap
from agentraft_ray._engine.definitions import importable_part
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.testing.model_server import ModelServer, Reply

GREET = Step("greet", lambda ctx: f"Hello, {ctx.task.goal}.")
ROWS = [{"text": "Hafenweg 12, Bremen"}, {"text": "Am Wall 3, Bremen", "goal": 5}]


@pytest.fixture
async def server() -> AsyncIterator[ModelServer]:
    async with ModelServer(lambda _: Reply(text="Bremen")) as started:
        yield started


def prompt(server: ModelServer, template: str = "Name the city: {text}") -> Step:
    url = server.base_url("openai")
    return Step("city", llm(template, model="openai:gpt-4o", base_url=url, api_key="key"))


@pytest.mark.parametrize("declared", [GREET, f"{__name__}:GREET"])
def test_single_step_runs_and_keeps_its_import_path(declared: Step | str) -> None:
    with wrap(declared, store="memory") as coordinator:
        assert coordinator.run_sync(Task("world")).output == "Hello, world."
    assert importable_part(coordinator.compiled).pipeline == f"{__name__}:GREET"


async def test_prompt_needs_no_goal(server: ModelServer) -> None:
    async with wrap(prompt(server), store="memory") as coordinator:
        assert (await coordinator.batch(ROWS, name="cities").aio.run()).succeeded == 2


async def test_goal_is_required_where_it_is_read(server: ModelServer) -> None:
    for step in (GREET, prompt(server, "{goal}: {text}")):
        async with wrap(step, store="memory") as coordinator:
            with pytest.raises(InvalidConfig, match="Pass goal="):
                await coordinator.batch(ROWS[:1], name="cities").aio.run()
