"""The environment, output and errors of a command, with and without the sandbox."""

import contextlib
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Step, edits, run_command
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier import CommandVerifier
from tests.folders.running.projects import both_ways, command_result, hint_for, run, write


@both_ways
@pytest.mark.parametrize("network", [False, True])
async def test_inherited_variables(
    repo: Path, home: Path, monkeypatch: pytest.MonkeyPatch, network: bool, sandbox: bool
) -> None:
    inherited = {"USER": "me", "LANG": "C.UTF-8", "LC_ALL": "C.UTF-8", "TZ": "UTC"}
    inherited |= {"HOME": str(home), "VIRTUAL_ENV": "/absent", "JAVA_HOME": "/absent"}
    named = {"MODE": "long-and-public", "SHORT_KEY": "1"}
    others = {"SSL_CERT_FILE": str(home / "token"), "OTHER": "x", "PATH": ".:/usr/bin:/bin"}
    for name, value in (inherited | named | others).items():
        monkeypatch.setenv(name, value)
    command = ["sh", "-c", 'cat; env; echo "CERTIFICATE=$(cat "$SSL_CERT_FILE" 2>&-)"']
    result = await command_result(repo, command, env=list(named), network=network, sandbox=sandbox)
    found = dict(line.split("=", 1) for line in result.output.splitlines())
    assert found.items() >= (inherited | named | {"PYTHONDONTWRITEBYTECODE": "1"}).items()
    assert found["PATH"] == f"/usr/bin:/bin:{os.path.dirname(sys.executable)}"
    assert found["CERTIFICATE"] == ("made-up-secret" if network else "")
    assert ("CARGO_NET_OFFLINE" in found, "OTHER" in found) == (sandbox and not network, False)


@both_ways
async def test_timeout_has_no_exit_code(repo: Path, sandbox: bool) -> None:
    result = await command_result(repo, ["sleep", "60"], timeout_s=0.05, sandbox=sandbox)
    assert (result.code, str(result)) == (None, "[timed out]")


async def test_unconfined_command_works_on_the_copy(repo: Path) -> None:
    script = f'touch {repo}/new; echo "$PWD/new" "file://$PWD/new" "$TMPDIR/a"; exit 3'
    results = []
    work = edits(lambda ctx: results.append(run_command(["sh", "-c", script], sandbox=False)))
    assert (await run(repo, Step("work", work))).output.changed == ["new"]
    assert str(results[0]) == "new new $TMPDIR/a\n[exit code 3]"


async def test_unconfined_path_leads_to_the_copy_and_its_packages(
    repo: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(repo, {"bin/own": "#!/bin/sh\n", "node_modules/.bin/tool": "#!/bin/sh\nexec own"})
    monkeypatch.setenv("PATH", f"{repo}/bin:{repo}/node_modules/.bin:/usr/bin:/bin")
    check = CommandVerifier(["tool"], setup=["true"], sandbox=False)
    assert "exited with 3" in await hint_for(repo, check, {"bin/own": "#!/bin/sh\nexit 3"})


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "inside a step that edits"),
        ({"command": [""]}, "must start with a program"),
        ({"command": ["sleep", 1]}, "list of strings"),
        ({"timeout_s": float("inf")}, "timeout_s must be"),
        ({"write": "out"}, "write must be"),
        ({"sandbox": None}, "sandbox must be"),
    ],
)
def test_invalid_call(options: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidConfig, match=message):
        run_command(**{"command": ["true"], **options})


@pytest.mark.parametrize("option", ["read", "write"])
async def test_missing_path_fails_the_step_even_if_a_tool_hides_it(repo: Path, option: str) -> None:
    def work(ctx) -> None:
        with contextlib.suppress(Exception):
            run_command(["true"], sandbox=False, **{option: ["absent"]})
        write(ctx.workdir, {"new": ""})

    assert "must exist on this node" in (await run(repo, Step("work", edits(work)))).error


async def test_step_runs_a_program_that_it_has_installed(repo: Path) -> None:
    def work(ctx) -> None:
        write(ctx.workdir, {"node_modules/tool": "#!/bin/sh\ntouch $1"})
        run_command(["node_modules/tool", "relative"], sandbox=False)
        run_command([ctx.workdir / "node_modules/tool", "absolute"], sandbox=False)

    assert (await run(repo, Step("work", edits(work)))).output.changed == ["absolute", "relative"]


async def test_long_output_keeps_the_first_failures(repo: Path) -> None:
    failures = ["FAILED a", "--- FAIL: b", "ERROR c", "E   d", "error: e", "error[1]", "✖ f", "● g"]
    failures += [f"not ok {number}" for number in range(20)]
    passed = ["ok"] * 15_000
    write(repo, {"output": "\n".join([*passed, *failures, *passed])})
    output = (await command_result(repo, ["cat", "output"], sandbox=False)).output
    assert [line for line in output.splitlines() if len(line) > 2][:-1] == failures[:20]


async def test_hint_has_the_command_both_ends_and_each_failure_once(repo: Path) -> None:
    passed = ["ok"] * 1_000
    write(repo, {"output": "\n".join(["first", *passed, "FAIL a", "FAIL a", *passed, "last"])})
    check = CommandVerifier(["/bin/sh", "-c", "cat output; false"], sandbox=False)
    hint = await hint_for(repo, check, {"new": ""})
    assert hint.startswith("`sh -c 'cat output; false'` exited with 1.\nFAIL a\n")
    assert hint.count("FAIL a") == 1
    assert hint.endswith("last\n[earlier output]\nfirst")


async def test_unconfined_command_uses_the_original_environment(repo: Path) -> None:
    write(repo, {".venv/pyvenv.cfg": "", ".venv/bin/tool": "#!/bin/sh\necho works"})
    write(repo, {".gitignore": "_version.py", "_version.py": "1"})
    script = (
        f"[ .venv/bin/tool -ef ~/repo/.venv/bin/tool ] && {repo}/.venv/bin/tool; cat _version.py"
    )
    assert (await command_result(repo, ["sh", "-c", script], sandbox=False)).output == "works\n1"


@pytest.mark.parametrize("program", ["node_modules/absent", "/absent/tool"])
async def test_missing_program_uses_no_retry(repo: Path, program: str) -> None:
    result = await run(repo, Step("work", edits(lambda ctx: run_command([program], sandbox=False))))
    assert ("must be installed" in result.error, result.steps[0].attempts) == (True, 1)
