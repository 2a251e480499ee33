"""Tests that a pipeline's version follows its static prompts and models, and nothing else."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from agentraft_ray import Step, StepContext, agents, llm, recorded
from agentraft_ray.batch._versions import PipelineVersion
from tests.batch.shop import coordinator_of


def version_of(function: Any) -> str:
    return PipelineVersion.of(coordinator_of(Step("ask", function)).compiled).id


def plain(text: str, name: str) -> Any:
    namespace = {"__name__": "application", "RULES": text}
    exec(f"def ask(ctx): return send()\ndef send(): return dict(a=RULES, b={name!r})", namespace)
    return recorded(namespace["ask"])


def bound(text: str, name: str) -> Any:
    return partial(lambda prompt, ctx, model: prompt, text, model=name)


def prompt_step(text: str, name: str) -> Any:
    return llm(text + "{id}", model=f"openai:{name}")


def openai_agents(text: str, name: str) -> Any:
    from agents import Agent

    return agents.openai_agents(Agent("a", instructions=text, model=name))


def pydantic_ai(text: str, name: str) -> Any:
    from pydantic_ai import Agent

    return agents.pydantic_ai(Agent(f"openai-chat:{name}", instructions=text))


def langgraph(text: str, name: str) -> Any:
    from langchain.agents import create_agent

    return agents.langgraph(create_agent(f"openai:{name}", system_prompt=text))


def strands(prompt: str, model: str) -> Any:
    from strands import Agent

    return agents.strands(lambda: Agent(model, system_prompt=prompt))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make", [plain, bound, prompt_step, openai_agents, pydantic_ai, langgraph, strands]
)
def test_version_follows_prompt_and_model(
    make: Callable[[str, str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "key")
    edits = [("Be very brief.", "one"), ("Be very polite.", "one"), ("Be very brief.", "two")]
    versions = [version_of(make(*edit)) for edit in edits]
    assert len(set(versions)) == 3
    assert version_of(make(*edits[0])) == versions[0]


def test_version_ignores_state_and_credentials() -> None:
    unbound = type("Proxy", (), {"__class__": property(lambda _: 1 / 0)})()
    prompts, token = list[str](), "one"

    def ask(ctx: StepContext) -> str:
        return f"{prompts} {token} {unbound}"

    before, token = version_of(ask), "two"
    prompts.append("Be very brief.")
    assert version_of(ask) == before
