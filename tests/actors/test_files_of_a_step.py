"""How many files of ours one step passes through: a reader who follows it in a debugger has to know them all."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

import pytest

from agentraft_ray import Pipeline, RulesVerifier, RunResult, Step, StepContext, Task, wrap
from tests.actors.local_cluster import LocalCluster

IN_ONE_PROCESS, ON_A_CLUSTER = 31, 52  # today; lower them when files merge


async def greet(ctx: StepContext) -> str:
    return f"hello {ctx.task.goal}"


@contextmanager
def traced() -> Iterator[set[str]]:
    """The modules of the project whose functions are called meanwhile, on this thread."""
    files: set[str] = set()

    def note(frame: FrameType, event: str, _: Any) -> None:
        if event == "call" and frame.f_code.co_name != "<module>" and frame.f_globals["__name__"].startswith("agentraft_ray."):
            files.add(frame.f_globals["__name__"])

    sys.setprofile(note)
    try:
        yield files
    finally:
        sys.setprofile(None)


async def files_of(run: Callable[[str], Awaitable[RunResult]]) -> set[str]:
    """What each of some runs passes: without set-up, heartbeats and reports, which do not come with a step."""
    seen = []
    for number in range(30):
        with traced() as files:
            assert (await run(f"run{number}")).success
        seen.append(files)
    return set.intersection(*seen)


async def test_a_step_in_one_process() -> None:
    async with wrap(Pipeline([Step("greet", greet)], name="greeting"), verifier=RulesVerifier()) as coordinator:
        files = await files_of(lambda run_id: coordinator.run(Task("goal", id=run_id)))
    assert len(files) <= IN_ONE_PROCESS, sorted(files)


@pytest.mark.server
async def test_a_step_on_a_cluster(cluster: LocalCluster) -> None:
    client = await cluster.client()
    compiled = client.host([Step("greet", greet)])
    files = await files_of(lambda run_id: client.run(compiled, run_id))
    assert len(files) <= ON_A_CLUSTER, sorted(files)
