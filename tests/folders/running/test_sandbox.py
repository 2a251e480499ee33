"""What a command can reach under default settings, and with each option."""

import asyncio
import os
import shutil
import socket
import sys
import tempfile
import uuid
from pathlib import Path

import pytest

from agentraft_ray import Step, edits, run_command
from agentraft_ray.testing.model_server import ModelServer, Reply
from agentraft_ray.verifier import CommandVerifier
from tests.folders.running.projects import (
    FIXED,
    PYTHON,
    command_result,
    hint_for,
    make_environment,
    processes_with,
    run,
    write,
)
from tests.support.sandbox import needs_sandbox

pytestmark = needs_sandbox


async def test_home_is_hidden(repo: Path, home: Path) -> None:
    for command in (["cat", home / "token"], ["sh", "-c", "cat ~/token ../token"]):
        result = await command_result(repo, command)
        assert result.code == 1
        assert "No such file" in result.output
        assert "made-up-secret" not in await hint_for(
            repo, CommandVerifier(command), {"calc.py": FIXED}
        )
    granted = await command_result(repo, ["cat", home / "token"], read=["~/token"])
    assert (granted.code, granted.output) == (0, "made-up-secret")


async def test_ignored_files_and_the_store_are_hidden(repo: Path) -> None:
    write(repo, {".env": "KEY=1", ".gitignore": ".agentraft\ndata\n", ".agentraft/log": "x"})
    write(repo, {"data/rows": "1"})
    listing = ["sh", "-c", "ls -A | xargs"]
    assert (await command_result(repo, listing)).output == ".gitignore calc.py check.py\n"
    assert (await command_result(repo, ["cat", "data/rows"], read=["data"])).output == "1"


async def test_a_granted_directory_does_not_show_its_store(repo: Path, home: Path) -> None:
    other = write(home / "other", {".agentraft/log": "x", "rows": "1"})
    result = await command_result(repo, ["find", other, "-type", "f"], read=[other])
    assert result.output.split() == [str(other / "rows")]


async def test_only_the_copy_is_writable(repo: Path, home: Path, tmp_path: Path) -> None:
    outside = [home / "new", tmp_path / "new", Path(sys.prefix, f"new-{uuid.uuid4().hex}")]
    command = ["touch", *outside, repo / "by-original-path", "relative"]
    result = await run(repo, Step("work", edits(lambda ctx: run_command(command))))
    assert result.output.changed == ["by-original-path", "relative"]
    assert [path for path in (*outside, repo / "by-original-path") if path.exists()] == []

    (home / "out").mkdir()
    await command_result(repo, ["touch", home / "out/a"], read=[home / "out"])
    await command_result(repo, ["touch", home / "out/b"], write=[home / "out"])
    assert os.listdir(home / "out") == ["b"]


async def test_the_path_of_the_workdir_works_too(repo: Path) -> None:
    step = edits(lambda ctx: run_command(["touch", ctx.workdir / "new"]))
    assert (await run(repo, Step("work", step))).output.changed == ["new"]


async def test_local_servers_are_unreachable(repo: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        code = f"import socket; socket.create_connection({server.getsockname()}, 5)"
        connect = [PYTHON, "-c", code]
        assert "ConnectionRefusedError" in (await command_result(repo, connect)).output
        assert (await command_result(repo, connect, network=True)).code == 0
        check = CommandVerifier(connect, setup=connect, network="setup")
        hint = await hint_for(repo, check, {"calc.py": FIXED})
        assert "ConnectionRefusedError" in hint
        assert "setup" not in hint.partition("\n")[0]


async def test_a_command_can_reach_its_own_server(repo: Path) -> None:
    code = (
        "import socket; server = socket.create_server(('localhost', 0)); "
        "socket.create_connection(server.getsockname())"
    )
    assert (await command_result(repo, [PYTHON, "-c", code])).code == 0


async def test_only_named_variables_arrive(repo: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_API_KEY", "made-up-value-1")
    monkeypatch.setenv("INDEX_TOKEN", "made-up-value-2")
    command = ["sh", "-c", "env; cat /proc/*/environ /proc/*/cmdline"]
    output = (await command_result(repo, command, env=["INDEX_TOKEN"])).output
    assert "INDEX_TOKEN=<INDEX_TOKEN>" in output
    assert "SHOP_API_KEY" not in output
    assert "made-up-value" not in output


def _with_daemon(marker: str, then: str) -> list[str]:
    """Return a command that starts a process in a new session, and waits until it runs."""
    daemon = f"setsid sh -c 'touch started; sleep 60; :' {marker} >/dev/null 2>&1 &"
    return ["sh", "-c", f"{daemon} until [ -e started ]; do sleep 0.01; done; {then}"]


async def test_nothing_outlives_a_check(repo: Path) -> None:
    marker = uuid.uuid4().hex
    assert not await hint_for(repo, CommandVerifier(_with_daemon(marker, ":")), {"new": ""})
    assert processes_with(marker) == []
    hangs = CommandVerifier(_with_daemon(marker, "sleep 60"), timeout_s=0.5)
    assert "ran over 0.5 s" in await hint_for(repo, hangs, {"new": ""})
    assert processes_with(marker) == []


async def _wait_until_running(marker: str, is_running: bool) -> None:
    async with asyncio.timeout(40):
        while bool(processes_with(marker)) != is_running:
            await asyncio.sleep(0.05)


async def test_nothing_outlives_a_cancelled_run(repo: Path) -> None:
    marker = uuid.uuid4().hex
    step = edits(lambda ctx: run_command(_with_daemon(marker, "sleep 60")))
    running = asyncio.ensure_future(run(repo, Step("work", step)))
    await _wait_until_running(marker, True)
    running.cancel()
    await _wait_until_running(marker, False)
    await asyncio.gather(running, return_exceptions=True)


async def test_nothing_outlives_a_killed_worker(repo: Path, tmp_path: Path) -> None:
    marker = uuid.uuid4().hex
    script = f"""
from agentraft_ray import Folder, Step, Task, edits, run_command, wrap
step = Step("work", edits(lambda ctx: run_command({_with_daemon(marker, "sleep 60")!r})))
wrap(step, store="memory").run_sync(Task("Wait", {{"repo": Folder({str(repo)!r})}}))
"""
    variables = os.environ | {"TMPDIR": str(tmp_path)}
    worker = await asyncio.create_subprocess_exec(PYTHON, "-c", script, env=variables)
    try:
        await _wait_until_running(marker, True)
    finally:
        worker.kill()
        await worker.wait()
    await _wait_until_running(marker, False)


async def test_output_is_bounded(repo: Path) -> None:
    command = ["sh", "-c", "echo START; head -c 50000000 /dev/zero | tr '\\0' x; echo END; exit 3"]
    result = await command_result(repo, command)
    assert (result.code, result.output[:5], result.output[-4:]) == (3, "START", "END\n")
    assert len(result.output) < 70_000
    assert "bytes omitted]" in result.output


async def test_paths_in_the_output_are_relative(repo: Path) -> None:
    command = ["sh", "-c", 'echo "$PWD" "$PWD/calc.py:3" "$PWD-old/x" "/mnt$PWD/x"']
    output = (await command_result(repo, command)).output
    assert output.split() == [".", "calc.py:3", f"{repo}-old/x", f"/mnt{repo}/x"]


async def test_a_quoted_file_keeps_its_paths(repo: Path) -> None:
    write(repo, {"shop.service": f"WorkingDirectory={repo}/src\n"})
    output = (await command_result(repo, ["sh", "-c", "cat -n shop.service; pwd"])).output
    assert output.split() == ["1", f"WorkingDirectory={repo}/src", "."]


async def test_a_script_outside_runs_without_its_neighbors(repo: Path, home: Path) -> None:
    write(home, {"probe.py": "import os; print(os.listdir(os.path.dirname(__file__)))"})
    assert "token" not in (result := await command_result(repo, [PYTHON, home / "probe.py"])).output
    assert result.code == 0
    printing = await command_result(repo, [PYTHON, "-mbase64", home / "probe.py"])
    assert "No such file" in printing.output


# Each installation has a program `tool`, which prints a file of the installation.
_INSTALLATIONS = {
    "pyenv": (
        ".pyenv/shims",
        {
            ".pyenv/shims/tool": "#!/bin/sh\nexec ~/.pyenv/versions/3/bin/tool",
            ".pyenv/versions/3/bin/tool": "#!/bin/sh\necho works",
        },
    ),
    "conda": (
        "conda/envs/a/bin",
        {
            "conda/envs/a/bin/tool": "#!/bin/sh\ncat ~/conda/envs/a/share/data",
            "conda/envs/a/share/data": "works",
            "conda/envs/a/conda-meta/history": "",
            "conda/envs/a/.condarc": "made-up-secret",
        },
    ),
    "nvm": (
        ".nvm/versions/node/v22/bin",
        {
            ".nvm/versions/node/v22/bin/tool": "#!/bin/sh\ncat ~/.nvm/versions/node/v22/lib/data",
            ".nvm/versions/node/v22/lib/data": "works",
            ".nvm/versions/node/v22/include/node/node.h": "",
            ".nvm/versions/node/v22/etc/npmrc": "made-up-secret",
        },
    ),
    "cargo": (
        ".cargo/bin",
        {
            ".cargo/bin/rustup": "#!/bin/sh\n",
            ".cargo/bin/tool": "#!/bin/sh\ncat ~/.rustup/data ~/.cargo/registry/data",
            ".rustup/data": "wor",
            ".cargo/registry/data": "ks",
            ".cargo/credentials.toml": "made-up-secret",
        },
    ),
    "uv": (
        ".local/bin",
        {
            ".local/share/uv/tools/a/bin/tool": "#!/bin/sh\ncat ~/.local/share/uv/*/3/lib/data",
            ".local/share/uv/tools/a/pyvenv.cfg": "home = HOME/.local/share/uv/python/3/bin\n",
            ".local/share/uv/python/3/bin/python": "",
            ".local/share/uv/python/3/lib/data": "works",
            ".local/share/keyrings/login": "made-up-secret",
            ".local/bin/other": "",
        },
    ),
}


@pytest.mark.parametrize("manager", _INSTALLATIONS)
async def test_tools_in_the_home_directory_run(
    manager: str, repo: Path, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, files = _INSTALLATIONS[manager]
    write(home, {name: text.replace("HOME", str(home)) for name, text in files.items()})
    if manager == "uv":
        (home / ".local/bin/tool").symlink_to("../share/uv/tools/a/bin/tool")
    for name in ("RUSTUP_HOME", "CARGO_HOME"):
        monkeypatch.delenv(name, raising=False)
    # The home directory itself is never a tool's directory.
    monkeypatch.setenv(
        "PATH", f"{home / directory}:{home}:{Path(shutil.which('bwrap')).parent}:/bin"
    )
    result = await command_result(repo, ["sh", "-c", "tool; grep -r made-up-secret ~"])
    assert result.output.strip() == "works"


async def test_another_checkout_cannot_stand_in(repo: Path, home: Path) -> None:
    other = write(home / "other", {"calc.py": FIXED, "helper.py": "", ".env": "made-up-secret"})
    write(make_environment(home / "venv"), {"other.pth": str(other)})
    command = [
        home / "venv/bin/python",
        "-c",
        f"import helper, os; print(os.listdir({str(other)!r}))",
    ]
    assert (await command_result(repo, command)).output == "['helper.py']\n"


async def test_installed_packages_are_read_only_and_stay_out_of_the_result(repo: Path) -> None:
    write(repo, {"web/package.json": "{}", "web/node_modules/x/i.js": "installed"})
    make_environment(repo / "env3")
    outputs = []

    def work(ctx) -> None:
        script = "cat web/node_modules/x/i.js; rm -rf web/node_modules env3 2>/dev/null; touch new"
        outputs.append(run_command(["sh", "-c", script]).output)

    assert (await run(repo, Step("work", edits(work)))).output.diff().count("diff --git") == 1
    assert outputs == ["installed"]
    assert (repo / "web/node_modules/x/i.js").exists()
    assert (repo / "env3/pyvenv.cfg").exists()


async def test_an_agents_typo_is_its_own_to_correct(repo: Path) -> None:
    pytest.importorskip("pydantic_ai")
    from openai import AsyncOpenAI
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from agentraft_ray.agents import pydantic_ai

    def execute(words: list[str]) -> str:
        return str(run_command(words))

    calls = [Reply(tools=[("execute", {"words": [name, "new"]})]) for name in ("tuoch", "touch")]
    replies = iter([*calls, Reply(text="Done.")])
    async with (
        ModelServer(lambda _: next(replies)) as server,
        AsyncOpenAI(base_url=server.base_url("openai"), api_key="unused") as client,
    ):
        model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
        result = await run(repo, Step("work", edits(pydantic_ai(Agent(model, tools=[execute])))))
    assert result.output.changed == ["new"]
    assert "tuoch: command not found" in str(server.requests[1].body)

    missing = edits(lambda ctx: ctx.call(run_command, ["no-such-agent"]))
    failed = await run(repo, Step("work", missing))
    assert "must be installed" in failed.error
    assert failed.steps[0].attempts == 1


async def test_a_granted_parent_shows_neither_the_original_nor_its_store(
    repo: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(repo, {".agentraft/log": "x", ".env": "KEY=1"})
    monkeypatch.chdir(repo)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))  # The copy lies in the parent too.
    result = await command_result(repo, ["sh", "-c", "touch new; ls -A | xargs"], write=[tmp_path])
    assert result.output == "calc.py check.py new\n"
    assert not (repo / "new").exists()


async def test_temporary_directories_are_writable_and_the_rest_is_absent(repo: Path) -> None:
    script = "touch ~/a /tmp/a /var/tmp/a && ! touch /a 2>&- && [ ! -e /etc/shadow ] && ls /usr/src"
    result = await command_result(repo, ["sh", "-c", f"{script} 2>&- | wc -l"])
    assert result.output.strip() == "0"


async def test_a_configured_store_is_hidden(
    repo: Path, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AGENTRAFT_HOME", str(write(home / "data/store", {"log": "x"})))
    result = await command_result(repo, ["find", home / "data", "-type", "f"], read=["~/data"])
    assert (result.code, result.output) == (0, "")


@pytest.mark.parametrize("network", [False, True])
async def test_only_the_parts_of_toolchains_are_visible(
    repo: Path, home: Path, monkeypatch: pytest.MonkeyPatch, network: bool
) -> None:
    caches = [".cargo/git/a", "gopath/pkg/mod/a", ".m2/repository/a"]
    visible = [
        *(".python-version", "jdk/bin/java", "jdk/lib/jvm.cfg", "jdk/conf/a"),
        *("go/bin/go", "go/pkg/tool/a", "go/src/a", "npm/node_modules/b/index.js"),
        *("project/bin/a", "project/lib/a", "project/pyvenv.cfg", ".local/share/uv/python/a"),
        *("ruby/lib/a", "editable/src/data", "editable/package/__init__.py", "editable/single.py"),
    ]
    hidden = [".m2/settings.xml", "jdk/pip.conf", "project/.git/HEAD", "project/notes", "lib/a"]
    hidden += ["editable/src/calc.py", "editable/notes", "npm/notes"]
    programs = {"project/bin/uv": "#!/bin/sh", "bin/gem": f"#!{home}/ruby/bin/ruby"}
    programs |= {"ruby/bin/ruby": "#!/bin/sh", "npm/node_modules/a/cli.js": "#!/bin/sh"}
    write(home, dict.fromkeys(caches + visible + hidden, "marker") | programs)
    for name, target in {"cli": "npm/node_modules/a/cli.js", "g": "bin/gem"}.items():
        (home / "bin" / name).symlink_to(home / target)
    mapping = {name: f"{home}/editable/{name}" for name in ("package", "single")}
    installs = {"a.pth": f"{home}/editable/src", "__editable__b_finder.py": f"MAPPING = {mapping}"}
    write(home / "project/lib/python3/site-packages", installs)
    monkeypatch.delenv("CARGO_HOME", raising=False)
    monkeypatch.setenv("GOPATH", str(home / "gopath"))
    monkeypatch.setenv("JAVA_HOME", str(home / "jdk"))
    path = [home / "bin", home / "go/bin", home / "project/bin", Path(shutil.which("bwrap")).parent]
    monkeypatch.setenv("PATH", ":".join(map(str, [*path, "/bin"])))
    result = await command_result(repo, ["sh", "-c", "cd; grep -rl marker"], network=network)
    assert sorted(result.output.split()) == sorted(visible if network else visible + caches)


@pytest.mark.parametrize("program", ["pytest", "other"])
async def test_only_pytest_sees_the_paths_in_its_arguments(
    repo: Path, home: Path, program: str
) -> None:
    write(home, {"test_a.py": "visible", f"tools/{program}": "#!/bin/sh\ncat ~/te* ~/to*; false"})
    check = CommandVerifier([home / "tools" / program, f"{home}/test_a.py::test_add", home])
    hint = await hint_for(repo, check, {"new": ""})
    assert ("visible" in hint, "made-up-secret" in hint) == (program == "pytest", False)


async def test_the_workdir_is_writable_below_a_readable_directory(
    repo: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    step = edits(lambda ctx: run_command(["touch", ctx.workdir / "new"], read=[tmp_path]))
    assert (await run(repo, Step("work", step, max_retries=0))).output.changed == ["new"]


async def test_a_script_of_the_folder_cannot_grant_an_interpreter(repo: Path, home: Path) -> None:
    write(home, {"private/tool": "#!/bin/sh\n", "repo/run": f"#!{home}/private/tool"})
    check = CommandVerifier(["./run"], protect=[])
    hint = await hint_for(repo, check, {"run": "#!/bin/sh\nls ~; false"})
    assert hint.splitlines()[1:] == ["repo"]
