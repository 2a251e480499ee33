"""Tests that a pipeline's version follows its static prompts and models, and nothing else."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Guard, Pipeline, Step, StepContext, Task, agents, llm, recorded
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


def child(text: str, name: str) -> Any:
    pipeline = Pipeline([Step("ask", plain(text, name))])
    return lambda ctx: ctx.run(pipeline, Task("Ask"))


def prompt_step(text: str, name: str) -> Any:
    return llm(text + "{id}", model=f"openai:{name}")


def openai_agents(text: str, name: str, *tools: Any) -> Any:
    from agents import Agent, function_tool

    return agents.openai_agents(
        Agent("a", instructions=text, model=name, tools=[*map(function_tool, tools)])
    )


def pydantic_ai(text: str, name: str, *tools: Any) -> Any:
    from pydantic_ai import Agent

    return agents.pydantic_ai(Agent(f"openai-chat:{name}", instructions=text, tools=tools))


def langgraph(text: str, name: str, *tools: Any) -> Any:
    from langchain.agents import create_agent

    return agents.langgraph(create_agent(f"openai:{name}", system_prompt=text, tools=tools))


def strands(prompt: str, model: str, *tools: Any) -> Any:
    from strands import Agent, tool

    return agents.strands(lambda: Agent(model, system_prompt=prompt, tools=[*map(tool, tools)]))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make", [plain, bound, child, prompt_step, openai_agents, pydantic_ai, langgraph, strands]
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


PLACES = {
    "lower-case global": "rules = TEXT\ndef ask(ctx): return rules",
    "closure": "ask = (lambda rules: lambda ctx: rules)(TEXT)",
    "partial": "ask = partial(lambda ctx, rules: rules, rules=TEXT)",
    "list of literals": "def ask(ctx): return ' '.join(['a', 'b', TEXT])",
    "class": "class Texts: triage = TEXT\ndef ask(ctx): return Texts.triage",
    "enum": "class Texts(Enum): A = TEXT\ndef ask(ctx): return Texts.A.value",
    "method": "class A:\n def __call__(s, ctx): return s.b()\n def b(s): return TEXT\nask = A()",
    "dict": "config = {'a': {'b': TEXT}}\ndef ask(ctx): return config['a']['b']",
    "messages": "BASE = [{'role': 'system', 'content': TEXT}]\ndef ask(ctx): return BASE",
    "cache": "load = cache(lambda: TEXT)\ndef ask(ctx): return load()",
    "submodule": "import wording.texts\ndef ask(ctx): return wording.texts.A",
    "local import": "def ask(ctx):\n from wording.texts import A\n return A",
    "file": "def ask(ctx): return open('prompt.txt').read()",
    "folder": "def ask(ctx): return (Path(__file__).parent / 'wording' / 'a.md').read_text()",
}


@pytest.mark.parametrize("place", PLACES)
def test_prompt_is_found(place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "wording").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    def version(text: str) -> str:
        for name in ("wording/texts.py", "wording/a.md", "prompt.txt"):
            Path(name).write_text(f"A = {text!r}")
        header = "from enum import *\nfrom functools import *\nfrom pathlib import Path\n"
        Path("app.py").write_text(header + PLACES[place].replace("TEXT", repr(text)))
        try:
            return version_of(runpy.run_path("app.py")["ask"])
        finally:
            for name in ("wording", "wording.texts"):
                sys.modules.pop(name, None)

    assert version("Be very brief.") == version("Be very brief.") != version("Be very polite.")


def test_version_ignores_the_text_that_a_step_stores(tmp_path: Path) -> None:
    latest, seen, log = "", dict[str, str](), tmp_path / "prompts.txt"

    class Agent:
        def __call__(self, text: str) -> None:
            nonlocal latest
            latest = seen["prompt"] = self.prompt = text
            log.write_text(text)

    before = version_of(agent := Agent())
    agent("The text of a row.")
    assert version_of(agent) == before


@pytest.mark.slow
@pytest.mark.parametrize("make", [openai_agents, pydantic_ai, langgraph, strands])
def test_effects_among_tools_are_found(make: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "key")

    @Guard().effect(name="refund")
    async def pay(amount: int) -> str:
        """Pay an amount."""
        return "paid"

    step = make("Help.", "one", pay)
    assert "refund" in coordinator_of(Step("ask", step)).compiled.code.references["ask"].effects
    assert version_of(step) != version_of(make("Help.", "one"))
