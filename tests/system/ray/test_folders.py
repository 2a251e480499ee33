"""Tests of steps that edit a folder on a cluster, whose nodes never see the directory."""

import os
import shutil
import signal
import tempfile
from pathlib import Path
from typing import Any, TypedDict

import pytest
from langgraph.graph import START, StateGraph

from agentraft_ray import Folder, Pipeline, Step, StepContext, Task, edits, wrap
from agentraft_ray.agents import current_step, langgraph
from agentraft_ray.cluster import Cluster
from tests.folders.trees import append, write

pytestmark = pytest.mark.ray


def tool(path: Path, word: str, tally: str) -> None:
    append(tally, word)
    append(path, word)
    if Path(tally).read_text() == "ab":
        os.kill(os.getpid(), signal.SIGKILL)


def killed_once(ctx: StepContext) -> None:
    for word in "ab":
        ctx.call(tool, ctx.workdir / "log.txt", word, ctx.task.inputs["tally"])


def with_own_temporary_directory(ctx: StepContext) -> Folder:
    """Run `killed_once` as if each execution were on a node with another TMPDIR."""
    tempfile.tempdir = tempfile.mkdtemp(dir=Path(ctx.task.inputs["tally"]).parent)
    try:
        return edits(killed_once)(ctx)
    finally:
        tempfile.tempdir = None


def has_base(output: Folder, repo: Folder) -> bool:
    return output.read("big.bin") == repo.read("big.bin")


async def parent(ctx: StepContext) -> Folder:
    return await ctx.run(CHILD, {"repo": ctx.outputs["tools"]})


class State(TypedDict, total=False):
    text: str


def node(state: State) -> State:
    has_seen_diff = "\n+abcn" in (current_step().hint or "")
    append(current_step().workdir / "log.txt", "N" if has_seen_diff else "n")
    return {}


def is_capital(output: Any) -> bool:
    return output["__folder__"].read("log.txt").endswith(b"N")


CHILD = Step("child", edits(lambda ctx: append(ctx.workdir / "log.txt", "c")), verifier=has_base)
GRAPH = StateGraph(State).add_node(node).add_edge(START, "node").compile()
EDITS = Pipeline(
    [
        Step("tools", with_own_temporary_directory, verifier=has_base),
        Step("parent", parent, children=[CHILD]),
        Step("graph", edits(langgraph(GRAPH, prompt=lambda ctx: {}, checks={"node": is_capital}))),
    ]
)


async def test_large_folder_survives_a_killed_worker(cluster: Cluster, tmp_path: Path) -> None:
    data = os.urandom(9 * 1024**2)
    folder = Folder(write(tmp_path / "shop", {"big.bin": data, "log.txt": ""}))
    shutil.rmtree(tmp_path / "shop")
    task = Task("Edit", {"repo": folder, "tally": str(tmp_path / "tally")})
    result = await wrap(EDITS, cluster=cluster).run(task)
    assert result.success, result.error
    assert (result.output.read("log.txt"), result.output.read("big.bin")) == (b"abcN", data)
    assert result.steps[0].output.read("big.bin") == data
    assert (tmp_path / "tally").read_text() == "abb"


async def test_isolated_step_edits_the_folder_of_its_task(cluster: Cluster, tmp_path: Path) -> None:
    folder = Folder(write(tmp_path / "shop", {"log.txt": "a"}))
    edit = edits(lambda ctx: append(ctx.workdir / "log.txt", "b"))
    steps = [Step(name, edit, isolate="process", max_retries=0) for name in ("first", "second")]
    result = await wrap(Pipeline(steps), cluster=cluster).run(Task("Edit", {"repo": folder}))
    assert result.success, result.error
    assert result.output.read("log.txt") == b"abb"
