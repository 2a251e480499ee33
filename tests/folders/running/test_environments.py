"""Lent environments accept writes, and a fault of the machine is not the step's."""

import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from agentraft_ray import Budget, Folder, Step, Task, edits, run_command, wrap
from agentraft_ray._folders.running import confined
from agentraft_ray._folders.running.sandbox import can_overlay, find_sandbox_problem
from agentraft_ray.testing import interrupt_at_call
from agentraft_ray.verifier import CommandVerifier
from tests.folders.running.projects import (
    BUGGY,
    CHECK,
    FIXED,
    PYTHON,
    WORSE,
    both_ways,
    command_result,
    hint_for,
    make_environment,
    run,
    write,
)
from tests.folders.trees import tree_of
from tests.support.sandbox import needs_sandbox


@needs_sandbox
async def test_writes_to_a_lent_environment_are_discarded(repo: Path) -> None:
    if not can_overlay(repo):
        pytest.skip("bubblewrap cannot mount an overlay here")
    write(repo, {"node_modules/a/i.js": "a", ".gitignore": "_version.py", "_version.py": "1"})
    write(repo, {"data/.gitignore": "*", "data/rows": "1"})
    make_environment(repo / ".venv")
    before = tree_of(repo)
    script = (
        "cat _version.py; echo 2 > _version.py; echo b > node_modules/a/i.js; rm -r .venv/bin; "
        "cat node_modules/a/i.js; ! touch data/rows 2>&-"
    )
    for _ in range(2):
        result = await command_result(repo, ["sh", "-ec", script], read=["data"])
        assert (result.code, result.output) == (0, "1b\n")
    assert tree_of(repo) == before


@needs_sandbox
@pytest.mark.parametrize("has_overlays", [True, False])
async def test_tool_creates_its_cache_in_node_modules(
    repo: Path, has_overlays: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_overlays:
        monkeypatch.setattr(confined, "can_overlay", lambda _: False)
    write(repo, {"node_modules/a/i.js": "a", "node_modules/.vite/old": "", "node_modules/.l": "l"})
    (repo / "node_modules/own").symlink_to("..")
    before = tree_of(repo)
    script = "cd node_modules; mkdir .any; touch .any/a .vite/a; cat a/i.js .l; grep + own/calc.py"
    check = CommandVerifier(["sh", "-ec", f"{script}; rm -rf a 2>&- || true"])
    assert await hint_for(repo, check, {"calc.py": FIXED}) is None
    assert tree_of(repo) == before


@needs_sandbox
async def test_granted_path_in_a_lent_environment_keeps_its_writes(repo: Path) -> None:
    write(repo, {"node_modules/.cache/old": ""})
    await command_result(repo, ["touch", "node_modules/.cache/new"], write=["node_modules/.cache"])
    assert (repo / "node_modules/.cache/new").exists()


@both_ways
@pytest.mark.slow
@pytest.mark.skipif(shutil.which("uv") is None, reason="uv is not installed")
async def test_uv_run_tests_the_copy_and_keeps_the_environment(home: Path, sandbox: bool) -> None:
    uv = ["uv", "--offline", "--no-cache", "--quiet"]
    new = ["init", "--package", "--no-pin-python", "--python", PYTHON, "calc"]
    subprocess.run([*uv, *new], cwd=home, check=True)
    repo = write(home / "calc", {"src/calc/__init__.py": BUGGY, "check.py": CHECK})
    subprocess.run([*uv, "sync", "--python", PYTHON], cwd=repo, check=True)
    before = tree_of(repo)
    check = CommandVerifier([*uv, "run", "--locked", "python", "check.py"], sandbox=sandbox)
    assert await hint_for(repo, check, {"src/calc/__init__.py": FIXED}) is None
    assert "gave 6" in await hint_for(repo, check, {"src/calc/__init__.py": WORSE})
    assert tree_of(repo) == before


def failing(message: str, condition: str = "true") -> CommandVerifier:
    script = f'if {condition}; then echo "$0"; fi; false'
    return CommandVerifier(["sh", "-c", script, message], sandbox=False)


async def outcome(repo: Path, check: CommandVerifier) -> tuple[str, int, str]:
    """Return a run's status, the number of its attempts, and its error."""
    attempts = []

    def fix(ctx) -> None:
        attempts.append(ctx.attempt)
        write(ctx.workdir, {"calc.py": f"{FIXED}# {ctx.attempt}\n"})

    result = await run(repo, Step("fix", edits(fix), verifier=check, max_retries=1))
    return result.status, len(attempts), str(result.error or result.waiting_for)


@pytest.mark.parametrize(
    ("message", "advice"),
    [
        ("cc: error writing a.o: No space left on device", "TMPDIR"),
        ("Error: EROFS: read-only file system, mkdir '/opt/a'", "write="),
        ("[Errno -3] Temporary failure in name resolution", "network"),
    ],
)
async def test_lack_uses_a_retry_only_if_the_edits_cause_it(
    repo: Path, message: str, advice: str
) -> None:
    status, attempts, error = await outcome(repo, failing(message))
    assert (status, attempts) == ("waiting", 1)
    assert advice in error
    assert (await outcome(repo, failing(message, "grep -q + calc.py")))[:2] == ("failed", 2)


@pytest.mark.parametrize(
    "message",
    ["test_disk.py:2: OSError: No space left on device", "Warning: Network is unreachable"],
)
async def test_simulated_or_harmless_lack_is_no_fault(repo: Path, message: str) -> None:
    write(repo, {"test_disk.py": "raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))"})
    assert (await outcome(repo, failing(message)))[:2] == ("failed", 2)


async def test_full_disk_is_a_fault_even_if_only_a_repair_reaches_it(
    repo: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4096))
    check = failing("No space left on device", "grep -q + calc.py")
    assert (await outcome(repo, check))[:2] == ("waiting", 1)


@pytest.mark.parametrize(
    ("message", "is_apparmor"),
    [
        ("loopback: Failed RTM_NEWADDR: Operation not permitted", True),
        ("setting up uid map: Permission denied", True),
        ("No permissions to create new namespace", False),
    ],
)
def test_error_of_apparmor_has_the_remedy(
    home: Path, message: str, is_apparmor: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    bwrap = f"#!/bin/sh\necho 'bwrap: {message}' >&2; exit 1"
    monkeypatch.setenv("PATH", str(write(home / "bin", {"bwrap": bwrap})))
    assert ("apparmor_parser" in find_sandbox_problem()) == is_apparmor


@needs_sandbox
@pytest.mark.parametrize(
    ("options", "report", "usd"),
    [
        ({}, None, 0.0),
        ({"network": True}, None, None),
        ({"sandbox": False}, None, None),
        ({"network": True}, {"tokens": 900, "usd": 0.25}, 0.25),
        ({"network": True}, {"usd": 0}, 0.0),
    ],
)
async def test_cost_of_a_command_with_network_is_unknown_until_reported(
    repo: Path, options: dict, report: dict | None, usd: float | None
) -> None:
    def fix(ctx) -> None:
        def ask() -> None:
            run_command(["touch", "new"], **options)
            if report:
                ctx.spend(**report)

        ctx.call(ask, name="ask")

    step, task = Step("fix", edits(fix)), Task("Repair", {"repo": Folder(repo)}, id="job")
    assert (await run(repo, step)).cost.usd == usd
    replayed = await interrupt_at_call(lambda store: wrap(step, store=store), task, 1)
    assert replayed.result.cost.usd == usd


async def test_command_of_unknown_cost_does_not_pass_a_budget(repo: Path) -> None:
    calls = []
    step = edits(lambda ctx: calls.append(run_command(["touch", "new"], sandbox=False)))
    fix = Step("fix", step, verifier=lambda output: False)
    async with wrap(fix, store="memory", budget=Budget(usd=1)) as coordinator:
        result = await coordinator.run(Task("Repair", {"repo": Folder(repo)}))
    assert (result.success, result.cost.usd, len(calls)) == (False, None, 1)
