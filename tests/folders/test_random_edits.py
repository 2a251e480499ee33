"""Random edits, rejections, blames, forks and crashes, compared with a plain directory."""

import os
import random
import shutil
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Folder, OutputRejected, Pipeline, Step, StepContext, edits, wrap
from agentraft_ray.testing import interrupt_at_call
from tests.folders.trees import git, job, needs_git, tree_of, write

SEEDS = range(int(os.environ.get("FOLDER_SEEDS", "25")))
NAMES = ["a", "b", "c d", "é"]
CONTENTS = [b"", b"one\n", b"two", b"x\r\ny\r\n", b"\0\xff", b"1\n2\n3\n4\n5\n6\n7\n8\n"]


def clear(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def make_room(root: Path, draw: random.Random) -> Path:
    """Return a random path, whose parents are directories now."""
    *directories, name = draw.choices(NAMES, k=draw.randint(1, 3))
    for directory in directories:
        root /= directory
        if root.is_symlink() or not root.is_dir():
            clear(root)
            root.mkdir()
    return root / name


def edit(root: str, seed: str) -> str:
    """Make one random change. Most are not idempotent, so that a repeat shows."""
    draw = random.Random(seed)
    path = make_room(Path(root), draw)
    is_file = path.is_file() and not path.is_symlink()
    action = draw.choice(
        ["append"] * 4 + ["mode", "delete", "link", "directory", "move", "ignored"]
    )
    content = draw.choice(CONTENTS)
    if action == "append":
        if not is_file:
            clear(path)
        with path.open("ab") as file:
            file.write(content)
    elif action == "mode" and is_file:
        path.chmod(path.stat().st_mode ^ 0o111)
    elif action == "move" and os.path.lexists(path) and path.name != "a":
        clear(path.with_name("a"))
        path.rename(path.with_name("a"))
    elif action == "ignored":
        write(Path(root), {"node_modules/a": content})
    else:
        clear(path)
        if action == "link":
            path.symlink_to(draw.choice([".", "readme"]))  # `git apply` fails on a loop.
        elif action == "directory":
            path.mkdir()
    return root


def edit_seeds(seed: int, step: str, hint: str | None) -> list[str]:
    """Return the edits of an attempt. They overlap with those of the step's other attempts."""
    draw = random.Random(f"{seed} {step} {hint}")
    return [f"{seed} {step} {draw.randrange(6)}" for _ in range(draw.randint(1, 4))]


class Scenario:
    """A pipeline whose checks reject and blame at random, and which notes the accepted edits."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.draw = random.Random(seed)
        self.names = [f"step{number}" for number in range(self.draw.randint(1, 3))]
        self.hints: dict[str, str | None] = {}  # of each step's latest attempt
        self.objections = 0
        self.pipeline = Pipeline([self._step(name) for name in self.names])

    def _step(self, name: str) -> Step:
        def agent(ctx: StepContext) -> None:
            self.hints[name] = ctx.hint
            root = str(ctx.workdir)
            for number, seed in enumerate(edit_seeds(self.seed, name, ctx.hint)):
                # Each edit uses the path that the previous one has returned.
                root = edit(root, seed) if number == 2 else ctx.call(edit, root, seed)
            write(ctx.workdir, {f"{name}.txt": str(ctx.hint)})

        def check(output: Folder) -> bool:
            if self.objections < 3 and self.draw.random() < 0.4:
                self.objections += 1
                blamed = self.draw.choice([None, *self.names[: self.names.index(name)]])
                raise OutputRejected("No.", hint=f"Objection {self.objections}.", blame=blamed)
            return True

        return Step(name, edits(agent), verifier=check, max_retries=9)

    def expected(self, start: Path, target: Path) -> dict[str, tuple[str, bytes]]:
        shutil.copytree(start, target, symlinks=True)
        for name in self.names:
            for seed in edit_seeds(self.seed, name, self.hints[name]):
                edit(str(target), seed)
            write(target, {f"{name}.txt": str(self.hints[name])})
        shutil.rmtree(target / "node_modules", ignore_errors=True)
        return tree_of(target)


def files_in(tree: dict[str, tuple[str, bytes]]) -> dict[str, Any]:
    return {path: it for path, it in tree.items() if it[0] != "directory"}


def check_folder(folder: Folder, scenario: Scenario, start: Path, scratch: Path) -> None:
    expected = scenario.expected(start, scratch / "expected")
    folder.write_to(scratch / "written")
    assert tree_of(scratch / "written") == expected
    folder.apply_to(applied := shutil.copytree(start, scratch / "applied", symlinks=True))
    assert tree_of(applied) == expected
    patched = shutil.copytree(start, scratch / "patched", symlinks=True)
    for parent, _, _ in os.walk(patched, topdown=False):  # Git knows no empty directories either.
        if not os.listdir(parent) and parent != str(patched):
            os.rmdir(parent)
    git(patched, "apply", stdin=folder.diff().encode())
    assert files_in(tree_of(patched)) == files_in(expected)


@needs_git
@pytest.mark.usefixtures("fast_polling")
@pytest.mark.parametrize("seed", SEEDS)
async def test_result_is_the_accepted_edits_applied_once(tmp_path: Path, seed: int) -> None:
    start = write(tmp_path / "start", {"readme": "x"})
    for number in range(8):
        edit(str(start), f"{seed} start {number}")
    shutil.rmtree(start / "node_modules", ignore_errors=True)
    before = tree_of(start)
    scenario = Scenario(seed)
    draw = scenario.draw
    stores = []

    def coordinator(store: Any) -> Any:
        stores.append(store)
        return wrap(scenario.pipeline, store=store)

    calls = sum(min(len(edit_seeds(seed, name, None)), 2) for name in scenario.names)
    crashed = await interrupt_at_call(
        coordinator, job(start), draw.randint(1, calls), lose_result=draw.random() < 0.5
    )
    assert crashed.result.success, crashed.result.error
    check_folder(crashed.result.output, scenario, start, tmp_path / "run")

    scenario.objections = 1
    async with wrap(scenario.pipeline, store=stores[-1]) as forking:
        fork = await forking.resume(await forking.fork("job", draw.choice(scenario.names)))
    assert fork.success, fork.error
    check_folder(fork.output, scenario, start, tmp_path / "fork")
    assert tree_of(start) == before
