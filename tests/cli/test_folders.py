"""Directories as inputs of `agentraft run`, and the diff of the result."""

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cli.conftest import CommandResult

PIPELINES = r"""
from agentraft_ray import Pipeline, Step, edits

def fix(ctx):
    (ctx.workdir / "calc.py").write_bytes(b"new\r\n\x1b[2J\n")

def note(ctx):
    (ctx.workdir / "notes.txt").write_text("done\n")

plain = Pipeline([Step("fix", edits(fix)), Step("note", edits(note))], name="plain")
noted = Pipeline([Step("note", edits(note))], name="noted")
gated = Pipeline([Step("fix", edits(fix), needs_approval=True)], name="gated")
"""
Call = Callable[..., CommandResult]


@pytest.fixture
def shop(project: Path, tmp_path: Path) -> Path:
    (project / "editing.py").write_text(PIPELINES)
    (tmp_path / "calc.py").write_text("old\n")
    return tmp_path


def start(agentraft: Call, name: str, shop: Path, *more: object, code: int = 0) -> CommandResult:
    options = ("--goal", "Repair", "--folder", f"repo={shop}", "--id", shop.name)
    return agentraft("run", f"editing:{name}", *options, *more, code=code)


def test_run_prints_an_escaped_diff_and_writes_nothing(agentraft: Call, shop: Path) -> None:
    printed = start(agentraft, "plain", shop).out
    assert "-old\n+new[U+000D]\n+[U+001B][2J\n" in printed
    assert (shop / "calc.py").read_text() == "old\n"
    assert f"agentraft show {shop.name} --diff" in agentraft("show", shop.name).out
    assert "+done" in agentraft("show", shop.name, "--outputs").out
    assert "notes.txt" not in agentraft("show", shop.name, "--diff", "--step", "fix").out


@pytest.mark.skipif(not shutil.which("git"), reason="requires git")
def test_git_applies_the_shown_diff(agentraft: Call, shop: Path) -> None:
    start(agentraft, "plain", shop)
    patch = agentraft("show", shop.name, "--diff").out.encode()
    subprocess.run(["git", "apply", "--whitespace=nowarn"], input=patch, cwd=shop, check=True)
    assert (shop / "calc.py").read_bytes() == b"new\r\n\x1b[2J\n"


@pytest.mark.skipif(not shutil.which("git"), reason="requires git")
@pytest.mark.parametrize("name", ["noted", "plain"])
def test_git_applies_the_printed_diff_or_rejects_it(agentraft: Call, shop: Path, name: str) -> None:
    subprocess.run(["git", "init", "--quiet", shop], check=True)
    (package := shop / f"{name}-package").mkdir()
    (package / "calc.py").write_text("old\n")
    patch = start(agentraft, name, package).out
    git = subprocess.run(
        ["git", "apply"], input=patch, cwd=package, text=True, capture_output=True, check=False
    )
    if name == "noted":
        assert (package / "notes.txt").read_text() == "done\n"
    else:
        assert git.returncode
        assert "agentraft show plain-package --diff" in git.stderr
        assert not (package / "notes.txt").exists()


def test_changes_are_not_applied_to_a_parent_directory(agentraft: Call, shop: Path) -> None:
    (package := shop / "inner-package").mkdir()
    (package / "calc.py").write_text("old\n")
    failed = start(agentraft, "noted", package, "--apply", shop, code=2)
    assert f"must be {package}" in failed.err
    assert not (shop / "notes.txt").exists()


def test_apply_waits_for_approval_and_keeps_the_users_edits(agentraft: Call, shop: Path) -> None:
    assert "Nothing was written" in start(agentraft, "gated", shop, "--apply", shop, code=3).err
    assert "+new" in agentraft("show", shop.name, "--diff").out
    agentraft("review", shop.name, "accept")

    (shop / "calc.py").write_text("mine\n")
    assert "calc.py" in agentraft("resume", shop.name, "--apply", shop, code=1).err
    assert (shop / "calc.py").read_text() == "mine\n"

    (shop / "calc.py").write_text("old\n")
    assert "1 file changed" in agentraft("resume", shop.name, "--apply", shop).err
    assert (shop / "calc.py").read_bytes().startswith(b"new")


def test_bad_input_is_a_usage_error(agentraft: Call, shop: Path) -> None:
    assert "existing directory" in start(agentraft, "plain", shop / "absent", code=2).err
    assert "twice" in start(agentraft, "plain", shop, "--input", "repo=1", code=2).err
    as_text = agentraft("run", "editing:plain", "--goal", "g", "--input", f"repo={shop}", code=1)
    assert f"use --folder repo={shop}" in as_text.err
    (shop / "out").symlink_to("/")
    assert "'out'" in start(agentraft, "plain", shop, code=2).err
    memo = ("run", "memo", "--goal", "rollbacks", "--id", "no-folder")
    assert "returns a Folder" in agentraft(*memo, "--apply", shop, code=2).err
    assert "needs a Folder" in agentraft("show", "no-folder", "--diff", code=2).err


def test_failed_command_is_named_once(agentraft: Call, project: Path, shop: Path) -> None:
    (project / "checking.py").write_text(
        f"{PIPELINES}\nfrom agentraft_ray.verifier import CommandVerifier\n"
        'check = CommandVerifier(["sh", "-c", "echo FAIL a; false"], sandbox=False)\n'
        'checked = Step("fix", edits(fix), verifier=check, max_retries=0)\n'
    )
    options = ("--goal", "Repair", "--folder", f"repo={shop}", "--id", "checked")
    ran = agentraft("run", "checking:checked", *options, code=1)
    printed = ran.out + ran.err + agentraft("show", "checked").out
    assert max(line.count("exited with 1.") for line in printed.splitlines()) == 1
