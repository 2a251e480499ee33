"""Commands in one package of a repository, whose environment is at the top."""

import shutil
import subprocess
import venv

import pytest

from agentraft_ray import Folder, Step, Task, edits, run_command, wrap
from agentraft_ray._folders.running.sandbox import find_sandbox_problem


@pytest.mark.skipif(not shutil.which("git"), reason="requires git")
async def test_shell_sees_the_environment_of_the_repository(tmp_path):
    if problem := find_sandbox_problem():
        pytest.skip(problem)
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    venv.create(tmp_path / ".venv", symlinks=True)
    (package := tmp_path / "packages" / "tax").mkdir(parents=True)
    (package / "tax.py").write_text("print(19)\n")
    results = []

    def run(ctx):
        results.append(run_command(["sh", "-c", "../../.venv/bin/python -W ignore tax.py"]))

    async with wrap(Step("run", edits(run), may_be_empty=True), store="memory") as coordinator:
        await coordinator.run(Task("Run it", {"repo": Folder(package)}))
    assert [(result.code, result.output) for result in results] == [(0, "19\n")]
