"""Checks the releases and the session recipe in docs/how-to/frameworks.md.

`tests/agents/apart/test_frameworks.py` checks the other cells of the page's table.
"""

from __future__ import annotations

import re
from contextlib import closing
from typing import Any

import pytest

from agentraft_ray import MockVerifier, Task, wrap
from agentraft_ray.testing.model_server import ModelServer, Reply
from tests.docs.pages import DOCS, ROOT, blocks_of, first_table

PAGE = DOCS / "how-to" / "frameworks.md"


def test_tested_releases_are_the_pinned_ones() -> None:
    files = ("constraints.txt", "tests/agents/apart/requirements.txt")
    pinned = {line for file in files for line in (ROOT / file).read_text().splitlines()}
    for row in first_table(PAGE):
        for release in row["Tested release"].split(", "):
            assert re.sub(r"`(.+)` ", r"\1==", release) in pinned


@pytest.mark.slow
async def test_session_recipe_stores_only_verified_turns() -> None:
    from agents import OpenAIResponsesModel
    from openai import AsyncOpenAI

    async with (
        ModelServer(lambda _: Reply(text=f"Draft {len(server.requests)}.")) as server,
        AsyncOpenAI(base_url=server.base_url("openai"), api_key="key") as client,
    ):
        recipe: dict[str, Any] = {"model": OpenAIResponsesModel("m", client)}
        [block] = blocks_of(PAGE)
        exec(block.code.replace('"concierge"', '"concierge", model=model'), recipe)
        verifier = MockVerifier(fn=lambda request: request.output != "Draft 1.")
        with closing(recipe["session"]) as session:
            async with wrap(recipe["pipeline"], store="memory", verifier=verifier) as coordinator:
                for goal in ("A room?", "A table?"):
                    assert (await coordinator.run(Task(goal))).success
            stored = [item["content"] for item in await session.get_items()]
    assert stored == ["A room?", "Draft 2.", "A table?", "Draft 3."]
    assert [item["content"] for item in server.requests[-1].body["input"]] == stored[:3]
