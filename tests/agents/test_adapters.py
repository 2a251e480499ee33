"""Tests for behavior that all adapters share, whichever frameworks are installed."""

from __future__ import annotations

import asyncio
import pickle
import re
import sys
import threading
import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest
from agentraft_ray.agents._releases import check_release

from agentraft_ray import Pipeline, Step, StepContext, Task, agents, wrap
from agentraft_ray.agents import TESTED_RELEASES, current_step, prompt_of
from agentraft_ray.agents.adapter import step_function
from agentraft_ray.errors import InvalidConfig

ROOT = Path(__file__).resolve().parents[2]


def test_extras_select_the_tested_releases() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"][
        "optional-dependencies"
    ]
    required = {
        re.sub(r"\[.*\]", "", requirement) for extra in extras.values() for requirement in extra
    }
    assert {
        f"{package}>={first},<{below}" for _, package, first, below in TESTED_RELEASES.values()
    } <= required


def test_missing_or_old_framework_is_rejected() -> None:
    check_release("pydantic", "2", "3")
    with pytest.raises(
        InvalidConfig,
        match=(
            f"3 or newer, got {re.escape(version('pydantic'))}.*pip install --upgrade 'pydantic>=3'"
        ),
    ):
        check_release("pydantic", "3", "4")
    with pytest.raises(InvalidConfig, match="pip install 'no-such-framework>=1'"):
        check_release("no-such-framework", "1", "2")


def test_newer_framework_warns_once() -> None:
    with pytest.warns(UserWarning, match="newer than the releases") as caught:
        [check_release("pydantic", "1", "2") for _ in range(2)]
    assert len(caught) == 1


@pytest.mark.parametrize(
    ("adapter", "member", "replacement"),
    [
        ("langgraph", "langgraph.prebuilt.ToolNode._run_one", None),
        ("langgraph", "langgraph._internal._constants.CONFIG_KEY_SCRATCHPAD", "__renamed"),
        ("openai_agents", "agents.OpenAIChatCompletionsModel._fetch_response", None),
        ("openai_agents", "agents.mcp._compat.result_is_error", None),
        ("pydantic_ai", "pydantic_ai.Agent._prepare_run", lambda self, options: None),
        ("strands", "strands.hooks.BeforeToolCallEvent._interrupt_id", lambda self, name: "v2"),
    ],
)
def test_changed_private_api_is_rejected_at_first_use(
    adapter: str, member: str, replacement: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = getattr(agents, adapter).__module__.rpartition(".")[0]
    monkeypatch.delattr(package)
    for name in [name for name in sys.modules if name.startswith(package)]:
        monkeypatch.delitem(sys.modules, name)
    if replacement is None:
        monkeypatch.delattr(member)
    else:
        monkeypatch.setattr(member, replacement)
    with pytest.raises(InvalidConfig, match=f"{member.rpartition('.')[2]}.*adapter's extra"):
        getattr(agents, adapter)


def test_agent_step_belongs_to_the_module_that_creates_it() -> None:
    assert step_function(lambda ctx: "done", "an agent").__module__ == __name__


def test_agent_step_cannot_be_pickled() -> None:
    async def run(ctx: StepContext) -> str:
        return "done"

    held = [cell.cell_contents for cell in step_function(run, "the agent 'booker'").__closure__]  # type: ignore[attr-defined]
    with pytest.raises(
        TypeError, match="'booker' cannot be serialized .* Define its pipeline in a module"
    ):
        pickle.dumps(held)


def test_current_step_works_only_inside_agent_step() -> None:
    async def run(ctx: StepContext) -> str:
        return f"{current_step().run_id} {prompt_of(current_step())}"

    steps = [Step("first", lambda _: {"a": 1}), Step("agent", step_function(run, "an agent"))]
    result = wrap(Pipeline(steps)).run_sync(Task("Go", {"to": "Lyon"}, id="r"))
    assert result.output == 'r Go\nto: Lyon\nfirst: {"a": 1}'
    with pytest.raises(LookupError, match="must be called from an agent"):
        current_step()


def test_sync_tools_are_not_limited_by_default_executor() -> None:
    together = threading.Barrier(24, timeout=20)

    async def run(ctx: StepContext) -> int:
        return len(
            await asyncio.gather(
                *(asyncio.to_thread(together.wait) for _ in range(together.parties))
            )
        )

    assert (
        wrap(Pipeline([Step("agent", step_function(run, "an agent"), max_errors=0)]))
        .run_sync(Task("Go"))
        .output
        == together.parties
    )
