"""Decisions of reviewers on folders, and the messages that steps with `edits` receive."""

from pathlib import Path

import pytest

from agentraft_ray import Folder, Pipeline, Step, Task, Vote, edits, wrap
from agentraft_ray.agents import current_step


@pytest.fixture
def task(tmp_path: Path) -> Task:
    (tmp_path / "README.md").write_text("Old.\n")
    return Task("Edit it", {"repo": Folder(tmp_path)}, id="r")


async def test_reviewer_picks_a_candidate(task: Task) -> None:
    sign = edits(lambda ctx: (ctx.workdir / "NAME").write_text(ctx.voter))
    async with wrap(Step("sign", sign, vote=Vote(["a", "b"])), store="memory") as coordinator:
        await coordinator.run(task)
        candidates = await coordinator.candidates("r", "sign")
        [second] = [it for it in candidates if it.voters == ("b",)]
        await coordinator.accept("r", "sign", second.output, by="reviewer")
        folder = (await coordinator.resume("r")).output
        assert (folder.read("NAME"), folder.read("README.md")) == (b"b", b"Old.\n")


async def test_step_that_was_sent_back_needs_no_approval_for_new_files(task: Task) -> None:
    draft = edits(lambda ctx: (ctx.workdir / "A").write_text(f"{ctx.hint}"))
    finish = edits(lambda ctx: (ctx.workdir / "B").write_text("Done."))
    pipeline = Pipeline([Step("draft", draft), Step("finish", finish, needs_approval=True)])
    async with wrap(pipeline, store="memory") as coordinator:
        await coordinator.run(task)
        await coordinator.reject("r", "finish", blame="draft", note="Shorter.", by="reviewer")
        assert [wait.step for wait in (await coordinator.resume("r")).waits] == ["finish"]


async def test_step_without_changes_is_told_so_and_can_use_the_tools_of_an_agent(
    task: Task,
) -> None:
    def write_hint() -> None:
        if hint := current_step().hint:
            (current_step().workdir / "HINT").write_text(hint)

    async with wrap(Step("fix", edits(lambda ctx: write_hint())), store="memory") as coordinator:
        assert b"No file has changed" in (await coordinator.run(task)).output.read("HINT")


def test_ignore_accepts_a_path_as_a_shell_would(tmp_path: Path) -> None:
    for name in "a", "b", "c":
        (tmp_path / name).touch()
    assert Folder(tmp_path, ignore=["./a", str(tmp_path / "b")]).paths() == ["c"]
