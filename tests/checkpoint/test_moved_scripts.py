"""A script that has moved away from its embedded store does not silently start an empty one."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import os
from agentraft_ray import Step, Task, wrap

def transfer():
    with open(os.environ["BANK"], "a") as bank:
        bank.write("paid ")

def pay(ctx):
    ctx.once("pay", transfer)
    return "The invoice is paid."

wrap(Step("pay", pay), store="embedded").run_sync(Task("Pay", id="invoice-7")).raise_for_error()
"""


class Machine:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.bank = root / "bank"
        self.variables = {"HOME": str(root), "BANK": str(self.bank), "PATH": os.environ["PATH"]}

    def create_project(self, name: str, script: str | None = "job.py") -> Path:
        (project := self.root / name).mkdir()
        (project / "agentraft.toml").touch()
        if script:
            (project / script).write_text(SCRIPT)
        return project

    def run(self, script: Path, cwd: Path | None = None, **variables: str) -> str:
        """Return the error of a script, or ""."""
        environment = self.variables | variables
        done = subprocess.run(
            [sys.executable, script],
            cwd=cwd or self.root,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        return done.stderr if done.returncode else ""

    @property
    def payments(self) -> int:
        return self.bank.read_text().count("paid")


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


@pytest.mark.parametrize("remedy", ["variable", "move the store", "another program"])
def test_moved_script_stops_until_its_store_is_settled(machine: Machine, remedy: str) -> None:
    old = machine.create_project("old")
    new = machine.create_project("new", None)
    assert not machine.run(old / "job.py")
    script = (old / "job.py").rename(new / "job.py")
    script.write_text(f"{SCRIPT}\nprint('edited')")
    for _ in range(2):
        error = machine.run(script)
        assert f"AGENTRAFT_HOME={old / '.agentraft'}" in error
    variables = {}
    if remedy == "variable":
        variables["AGENTRAFT_HOME"] = str(old / ".agentraft")
    elif remedy == "move the store":
        (old / ".agentraft").rename(new / ".agentraft")
    else:
        Path(re.findall(r"delete (\S+)", error)[-1].rstrip(".")).unlink()
    assert not machine.run(script, **variables)
    assert machine.payments == (2 if remedy == "another program" else 1)


def test_script_stops_in_a_project_that_has_a_store_of_its_own(machine: Machine) -> None:
    old = machine.create_project("old")
    new = machine.create_project("new", "other.py")
    assert not machine.run(old / "job.py") + machine.run(new / "other.py")
    assert "AGENTRAFT_HOME=" in machine.run((old / "job.py").rename(new / "job.py"))


def test_release_behind_the_same_link_stops(machine: Machine) -> None:
    link = machine.root / "current"
    link.symlink_to(machine.create_project("release-1"))
    assert not machine.run(link / "job.py")
    link.unlink()
    link.symlink_to(machine.create_project("release-2"))
    assert "release-1" in machine.run(link / "job.py")
    assert machine.payments == 1


def test_moved_project_and_namesake_in_another_project_run(machine: Machine) -> None:
    old = machine.create_project("old")
    assert not machine.run(old / "job.py")
    assert not machine.run(old.rename(machine.root / "new") / "job.py")
    assert machine.payments == 1
    assert not machine.run(machine.create_project("other") / "job.py")


def test_script_runs_without_a_usable_home(machine: Machine) -> None:
    script = machine.create_project("project") / "job.py"
    assert not machine.run(script, HOME=str(script))


def test_tool_outside_any_project_serves_several_projects(machine: Machine) -> None:
    (machine.root / "tools").mkdir()
    (tool := machine.root / "tools" / "job.py").write_text(SCRIPT)
    for name in ("north", "south"):
        assert not machine.run(tool, cwd=machine.create_project(name, None))


def test_script_that_is_renamed_as_it_moves_stops(machine: Machine) -> None:
    script = machine.create_project("old") / "job.py"
    assert not machine.run(script)
    assert "AGENTRAFT_HOME=" in machine.run(
        script.rename(machine.create_project("new", None) / "job_v2.py")
    )


def test_setting_in_the_message_can_be_pasted_into_a_shell(machine: Machine) -> None:
    script = machine.create_project("Ann's old project") / "job.py"
    assert not machine.run(script)
    script = script.rename(machine.create_project("new", None) / "job.py")
    [setting] = shlex.split(re.findall(r"set (AGENTRAFT_HOME=.*), or", machine.run(script))[-1])
    assert not machine.run(script, AGENTRAFT_HOME=setting.partition("=")[2])
    assert machine.payments == 1
