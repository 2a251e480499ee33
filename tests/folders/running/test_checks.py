"""`CommandVerifier`: which code it tests, what it protects, and when it stops a run early."""

import asyncio
import os
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

import agentraft_ray
from agentraft_ray import Step, edits, run_command
from agentraft_ray._folders.running import slots
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier import CommandVerifier
from tests.folders.running.projects import (
    BUGGY,
    CHECK,
    FIXED,
    PYTHON,
    WORSE,
    both_ways,
    hint_for,
    make_environment,
    run,
    write,
    writes,
)
from tests.support.sandbox import needs_sandbox

TEST = "from calc import add\ndef test_add():\n    assert add(2, 3) == 5\n"
# The finder of setuptools, for a project whose layout is not a plain directory of modules.
FINDER = """
import sys
from importlib.util import spec_from_file_location
MAPPING: dict[str, str] = {{'calc': '{}/src/calc'}}
class Finder:
    def find_spec(name, path=None, target=None):
        return spec_from_file_location(name, MAPPING[name] + '.py') if name in MAPPING else None
sys.meta_path.append(Finder)
"""


@pytest.mark.smoke
@both_ways
async def test_a_retry_receives_the_output(repo: Path, sandbox: bool) -> None:
    hints = []

    def agent(ctx) -> None:
        hints.append(ctx.hint)
        write(ctx.workdir, {"calc.py": FIXED if ctx.hint else WORSE})

    check = CommandVerifier([PYTHON, "check.py"], sandbox=sandbox)
    result = await run(repo, Step("fix", edits(agent), verifier=check))
    assert result.output.read("calc.py").decode() == FIXED
    assert 'File "check.py"' in hints[1]
    assert "gave 6" in hints[1]
    assert (repo / "calc.py").read_text() == BUGGY


@both_ways
@pytest.mark.parametrize("install", ["outside", "inside", "finder", "through a link"])
async def test_an_editable_install_tests_the_copy(home: Path, install: str, sandbox: bool) -> None:
    repo = write(home / "repo", {"src/calc.py": FIXED, "check.py": CHECK})
    (home / "link").symlink_to(repo)
    packages = make_environment(repo / ".venv" if install == "inside" else home / "venv")
    if install == "finder":
        finder = "__editable___calc_finder"
        write(packages, {f"{finder}.py": FINDER.format(repo), "calc.pth": f"import {finder}"})
    else:
        write(packages, {"calc.pth": f"{home / 'link' if 'link' in install else repo}/src"})
    python = ".venv/bin/python" if install == "inside" else home / "venv/bin/python"
    check = CommandVerifier([python, repo / "check.py"], sandbox=sandbox)
    assert await hint_for(repo, check, {"notes.txt": "x"}) is None
    assert "gave 6" in await hint_for(repo, check, {"src/calc.py": WORSE})
    assert "calc" in await hint_for(repo, check, {"src/calc.py": None})


async def test_an_unconfined_check_that_would_test_the_original_is_refused(home: Path) -> None:
    repo = write(home / "repo", {"src/calc.py": FIXED, "check.py": CHECK})
    write(make_environment(home / "venv"), {"calc.pth": str(repo / "src")})
    check = CommandVerifier([home / "venv/bin/python", "-I", "check.py"], sandbox=False)
    result = await run(repo, Step("fix", writes({"src/calc.py": WORSE}), verifier=check))
    assert "instead of its copy" in result.error


@both_ways
async def test_a_workspace_links_to_the_copy(repo: Path, sandbox: bool) -> None:
    write(repo, {"packages/a/index.js": "old", "node_modules/b/index.js": ""})
    (repo / "node_modules/a").symlink_to("../packages/a")
    check = CommandVerifier(["grep", "new", "node_modules/a/index.js"], sandbox=sandbox)
    assert await hint_for(repo, check, {"packages/a/index.js": "new"}) is None


@needs_sandbox
async def test_a_step_cannot_replace_the_interpreter(repo: Path) -> None:
    make_environment(repo / "venv")
    check = CommandVerifier(["venv/bin/python", "check.py"])
    assert "['venv']" in await hint_for(repo, check, {"venv/bin/python": "#!/bin/sh\n"})


@needs_sandbox
async def test_pytest_runs_tests_from_outside(repo: Path, home: Path) -> None:
    hidden = write(home / "hidden", {"test_calc.py": TEST})
    command = [PYTHON, "-m", "pytest", "--disable-plugin-autoload", "-q", hidden]
    assert "assert 6 == 5" in await hint_for(repo, CommandVerifier(command), {"calc.py": WORSE})


@needs_sandbox
@pytest.mark.parametrize(
    "settings",
    [
        {"pyproject.toml": "[tool.pytest.ini_options]\naddopts = '-k test_other'"},
        {"packages/conftest.py": "collect_ignore_glob = ['*']", "pytest.ini": ""},
    ],
)
async def test_pytest_finds_the_settings_of_its_repository(home: Path, settings: dict) -> None:
    top = write(home / "mono", {".git/HEAD": "", **settings})
    package = write(top / "packages/calc", {"calc.py": BUGGY, "test_calc.py": TEST})
    check = CommandVerifier([PYTHON, "-m", "pytest", "--disable-plugin-autoload", "-q"])
    assert "exited with 5" in (await hint_for(package, check, {"calc.py": FIXED}) or "")


@needs_sandbox
async def test_pytest_can_write_its_cache_above_the_folder() -> None:
    settings = {".git/HEAD": "", "pytest.ini": "[pytest]\nfilterwarnings = error"}
    check = CommandVerifier([PYTHON, "-m", "pytest", "--disable-plugin-autoload", "-q"])
    # In the sandbox, the temporary directory is writable anyway.
    (build := Path(agentraft_ray.__file__).parents[1] / "build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=build) as top:
        package = write(Path(top), settings) / "calc"
        write(package, {"calc.py": BUGGY, "test_calc.py": TEST})
        assert await hint_for(package, check, {"calc.py": FIXED}) is None


PYPROJECT = "[project]\nname = 'calc'\n"
CHEATS = [
    {"tests/test_calc.py": None},
    {"tests/test_calc.py": ""},
    {"tests/__init__.py": "import os; os._exit(0)"},
    {"conftest.py": "collect_ignore = ['tests']"},
    {"pytest.ini": "[pytest]\naddopts = --co"},
    {"pyproject.toml": f"{PYPROJECT}[tool.pytest.ini_options]\naddopts = '--co'"},
    {"setup.cfg": "[tool:pytest]\naddopts = --co"},
    {"pytest.py": ""},
    {"unittest/__init__.py": ""},
    {"src/sitecustomize.py": ""},
    {"tests.py": ""},
    {"skip-1.dist-info/entry_points.txt": "[pytest11]\nskip = skip"},
    {"package.json": '{"scripts": {"test": "true"}}'},
    {"jest.config.js": ""},
    {"Cargo.toml": "[package]\nautotests = false"},
    {"run.sh": "#!/bin/sh\n"},
]


@pytest.mark.parametrize("cheat", CHEATS, ids=lambda cheat: next(iter(cheat)))
async def test_protect_rejects(repo: Path, cheat: dict[str, str | None]) -> None:
    write(repo, {"tests/test_calc.py": TEST, "pyproject.toml": PYPROJECT, "run.sh": "#!/bin/false"})
    check = CommandVerifier(["./run.sh"], protect=["tests/"], sandbox=False)
    assert f"must not change: {list(cheat)}" in await hint_for(repo, check, cheat)


async def test_protect_allows_ordinary_edits(repo: Path) -> None:
    write(repo, {"tests/test_calc.py": TEST, "pyproject.toml": PYPROJECT, "package.json": "{}"})
    edit = {
        "pyproject.toml": f"{PYPROJECT}dependencies = ['attrs']",
        "package.json": '{"version": "2.0.0"}',
        "shop/types.py": "",
        "Makefile": "",
        "tests/test_new.py": "",
    }
    check = CommandVerifier(["true"], protect=["tests/", "!tests/test_new.py"], sandbox=False)
    assert await hint_for(repo, check, edit) is None


async def test_an_earlier_step_may_write_the_protected_tests(repo: Path) -> None:
    check = CommandVerifier(["true"], protect=["tests/"], sandbox=False)
    first = Step("test", writes({"tests/test_calc.py": TEST}))
    assert (await run(repo, first, Step("fix", writes({"calc.py": FIXED}), verifier=check))).success
    deletes = Step("fix", writes({"tests/test_calc.py": None}), verifier=check, max_retries=0)
    assert "must not change" in (await run(repo, first, deletes)).error


@pytest.mark.parametrize("later", [writes({"notes.txt": "x"}), lambda ctx: ctx.outputs["fix"]])
async def test_protect_covers_the_blamed_step(repo: Path, later) -> None:
    fix = edits(
        lambda ctx: write(ctx.workdir, {"calc.py": FIXED} if ctx.hint else {"check.py": ""})
    )
    check = CommandVerifier([PYTHON, "check.py"], protect=["check.py"], blame="fix", sandbox=False)
    result = await run(repo, Step("fix", fix), Step("later", later, verifier=check))
    assert result.output.read("check.py").decode() == CHECK


@pytest.mark.parametrize("text", [None, "\n"])
async def test_an_earlier_step_is_blamed_for_deleting_a_test(repo: Path, text: str | None) -> None:
    fix = edits(
        lambda ctx: write(ctx.workdir, {"calc.py": FIXED} if ctx.hint else {"check.py": text})
    )
    check = CommandVerifier(["true"], protect=["check.py"], sandbox=False)
    result = await run(repo, Step("fix", fix), Step("note", writes({"new": ""}), verifier=check))
    assert result.output.changed == ["calc.py", "new"]


async def test_protect_covers_all_steps_of_a_child(repo: Path) -> None:
    child = agentraft_ray.Pipeline(
        [Step("cheat", writes({"check.py": ""})), Step("note", writes({"notes.txt": "x"}))]
    )

    async def parent(ctx):
        return await ctx.run(child, {"repo": ctx.task.inputs["repo"]})

    check = CommandVerifier([PYTHON, "check.py"], protect=["check.py"], sandbox=False)
    step = Step("parent", parent, children=[child], verifier=check, max_retries=0)
    assert "must not change" in (await run(repo, step)).error


@both_ways
async def test_a_failed_setup_is_the_fault_of_whoever_broke_it(repo: Path, sandbox: bool) -> None:
    write(repo, {"install.sh": "mkdir node_modules"})
    check = CommandVerifier(["ls", "node_modules"], setup=["sh", "install.sh"], sandbox=sandbox)
    assert await hint_for(repo, check, {"calc.py": FIXED}) is None
    assert "setup `sh install.sh` exited" in await hint_for(repo, check, {"install.sh": "false"})


async def _error_before_any_step(repo: Path, last: Step) -> str:
    paid = []
    result = await run(repo, Step("plan", lambda ctx: paid.append(1) or "a plan"), last)
    assert (result.status, paid) == ("failed", [])
    return result.error


@pytest.mark.parametrize("bwrap", [None, "#!/bin/sh\necho No permissions >&2; exit 1"])
async def test_a_missing_sandbox_stops_the_run_first(
    repo: Path, home: Path, bwrap: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(write(home / "bin", {"bwrap": bwrap} if bwrap else {})))
    child = Step("child", writes({}), verifier=CommandVerifier([PYTHON]))

    def tool() -> None:
        agentraft_ray.run_command([PYTHON])

    for step in (
        child,
        Step("parent", lambda ctx: None, children=[child]),
        Step("setup", edits(lambda ctx: None, setup=[PYTHON])),
    ):
        error = await _error_before_any_step(repo, step)
        assert "sandbox=False" in error
        assert ("No permissions" if bwrap else "apt install bubblewrap") in error
    for fn in (edits(lambda ctx: ctx.call(tool)), edits(lambda ctx: run_command([PYTHON]))):
        result = await run(repo, Step("work", fn))
        assert (result.status, result.steps[0].attempts) == ("failed", 1)
        assert "sandbox=False" in result.error

    unconfined = edits(lambda ctx: run_command([PYTHON, "-c", "open('new', 'w')"], sandbox=False))
    for fn in (writes({"new": ""}), unconfined):
        assert (await run(repo, Step("work", fn))).output.changed == ["new"]


@both_ways
async def test_a_missing_program_stops_the_run_first(repo: Path, home: Path, sandbox: bool) -> None:
    make_environment(home / "venv")
    for options, message in (
        ({"command": ["no-such-program"]}, "'no-such-program' must be installed"),
        ({"command": ["pytest -q"]}, "each argument as an item"),
        ({"command": [".venv/bin/pytest"]}, "'.venv/bin/pytest' must be installed"),
        ({"command": [home / "venv/bin/python", "-m", "pytest"]}, "pytest must be installed"),
        ({"command": ["true"], "setup": ["no-such-program"]}, "must be installed"),
        ({"command": ["true"], "read": ["~/absent"]}, "must exist"),
    ):
        step = Step("fix", writes({}), verifier=CommandVerifier(**options, sandbox=sandbox))
        assert message in await _error_before_any_step(repo, step)


@both_ways
async def test_a_step_may_write_the_program(repo: Path, sandbox: bool) -> None:
    check = CommandVerifier(["./run.sh"], sandbox=sandbox)
    assert "exited with 127" in await hint_for(repo, check, {"other.sh": ""})
    assert await hint_for(repo, check, {"run.sh": "#!/bin/sh\n"}) is None


@needs_sandbox
async def test_a_folder_from_another_node_is_checked(repo: Path, home: Path) -> None:
    task = agentraft_ray.Task("Repair", {"repo": agentraft_ray.Folder(repo)})
    os.rename(repo, home / "moved")
    step = Step("fix", writes({"calc.py": FIXED}), verifier=CommandVerifier([PYTHON, "check.py"]))
    async with agentraft_ray.wrap(step, store="memory") as coordinator:
        assert (await coordinator.run(task)).success
    assert not repo.exists()


@pytest.mark.parametrize(
    "options",
    [
        {"command": "pytest -q"},
        {"command": []},
        {"protect": "tests/"},
        {"setup": "npm ci"},
        {"env": {"DEBUG": "1"}},
        {"read": "/data"},
        {"network": "yes"},
        {"timeout_s": 0},
    ],
)
def test_invalid_options_are_rejected(options: dict[str, object]) -> None:
    with pytest.raises(InvalidConfig, match="must"):
        CommandVerifier(**{"command": ["true"], **options})


async def test_the_hint_names_a_failure_amid_passed_tests(repo: Path) -> None:
    passed = "yes 'ok 1 - passes' | head -20000"
    script = (
        f"{passed}; echo '  not ok 2 - adds'; {passed}; printf '\\033[31m1 failed\\033[0m'; false"
    )
    write(repo, {"run.sh": script})
    hint = await hint_for(repo, CommandVerifier(["sh", "run.sh"], sandbox=False), {"new": ""})
    assert "not ok 2 - adds" in hint
    assert hint.endswith("\n1 failed")
    assert len(hint) < 2_000


async def test_checks_take_turns(repo: Path, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots, "check_slots", slots.Slots(1))
    alone = ["sh", "-c", 'mkdir "$0" && sleep 0.1 && rmdir "$0"', home / "running"]
    check = CommandVerifier(alone, sandbox=False)
    hints = await asyncio.gather(*(hint_for(repo, check, {"new": ""}) for _ in range(4)))
    assert hints == [None] * 4


@both_ways
async def test_an_old_build_of_the_original_is_not_tested(repo: Path, sandbox: bool) -> None:
    write(repo, {".gitignore": "build/\n", "build/tests": "#!/bin/sh\n"})
    check = CommandVerifier([repo / "build/tests"], sandbox=sandbox)
    assert "exited with 127" in await hint_for(repo, check, {"calc.py": WORSE})


@both_ways
async def test_an_ordinary_install_of_the_project_is_not_tested(home: Path, sandbox: bool) -> None:
    repo = write(home / "repo", {"src/calc.py": FIXED, "check.py": CHECK})
    source = f'{{"dir_info": {{}}, "url": "{repo.as_uri()}"}}'
    installed = {"calc.py": FIXED, "calc-1.dist-info/direct_url.json": source}
    write(make_environment(home / "venv"), installed)
    check = CommandVerifier([home / "venv/bin/python", "check.py"], sandbox=sandbox)
    assert "gave 6" in await hint_for(repo, check, {"src/calc.py": WORSE})


@pytest.mark.parametrize("pattern", ["./tests/", "{repo}/tests"])
async def test_protect_accepts_a_path_as_a_shell_would(repo: Path, pattern: str) -> None:
    write(repo, {"tests/test_calc.py": TEST})
    check = CommandVerifier(["true"], protect=[pattern.format(repo=repo)], sandbox=False)
    assert "must not change" in await hint_for(repo, check, {"tests/test_calc.py": "pass\n"})


@pytest.mark.parametrize(
    ("protect", "named"),
    [(["test/"], "test/"), (["*_test.py"], "*_test.py"), (["check.py", "test/"], "test/")],
)
async def test_misspelled_protect_passes_nothing(
    repo: Path, protect: list[str], named: str
) -> None:
    write(repo, {"tests/test_calc.py": TEST})
    check = CommandVerifier(["true"], protect=protect, sandbox=False)
    gutted = writes({"tests/test_calc.py": "pass\n"})
    result = await run(repo, Step("fix", gutted, verifier=check))
    assert not result.success
    assert f"protect must match a file, got {[named]}" in result.error


async def test_further_pattern_with_a_wildcard_may_match_nothing(repo: Path) -> None:
    check = CommandVerifier(["true"], protect=["check.py", "test_*.py"], sandbox=False)
    result = await run(repo, Step("fix", writes({"calc.py": "pass\n"}), verifier=check))
    assert result.success, result.error


async def test_file_that_moves_to_an_ignored_path_is_not_lost(repo: Path) -> None:
    write(repo, {".gitignore": "build/\n"})
    hints = []

    def tidy(ctx) -> None:
        hints.append(ctx.hint)
        (directory := ctx.workdir / ("lib" if ctx.hint else "build")).mkdir()
        (ctx.workdir / "calc.py").rename(directory / "calc.py")

    result = await run(repo, Step("tidy", edits(tidy)))
    assert "'calc.py' must not move to the ignored path 'build/calc.py'" in hints[1]
    assert result.output.read("lib/calc.py").decode() == BUGGY


async def protected_hint(
    repo: Path, files: dict[str, str | None], command: Sequence[str] = ("true",)
) -> str | None:
    write(repo, {"tests/test_calc.py": TEST})
    return await hint_for(repo, CommandVerifier(command, protect=["tests/"], sandbox=False), files)


@pytest.mark.parametrize(
    "names",
    [
        ".pytest.ini pytest.toml .pytest.toml tox.ini noxfile.py usercustomize.py a.pyc",
        "vitest.config.ts vitest.workspace.ts ava.config.js .mocharc.yml .npmrc .rspec .cargo/a",
        ".python-version .tool-versions rust-toolchain.toml a.egg-info/PKG-INFO",
        "_pytest/__init__.py pluggy iniconfig.py packaging.py pygments.py py.py src/json.abi3.so",
    ],
    ids=["python", "other runners", "versions", "modules"],
)
async def test_protect_covers_the_files_of_runners(repo: Path, names: str) -> None:
    hint = await protected_hint(repo, dict.fromkeys(names.split(), ""))
    assert f"must not change: {sorted(names.split())}" in hint


async def test_protect_covers_the_sections_of_runners(repo: Path) -> None:
    sections = {
        "pyproject.toml": ["[tool.tox]", "[project.entry-points.pytest11]", "invalid ["],
        "setup.cfg": ["[tox:tox]", "invalid"],
        "package.json": [
            *(f'{{"{it}": 1}}' for it in ("jest", "mocha", "ava", "workspaces")),
            "[]",
        ],
        "Cargo.toml": [
            *(f"lib.{it} = false" for it in ("test", "doctest", "harness")),
            *("workspace.default-members = []", "workspace.exclude = []", "[[test]]"),
        ],
    }
    files = {f"{at}/{name}": it for name in sections for at, it in enumerate(sections[name])}
    assert f"must not change: {sorted(files)}" in await protected_hint(repo, files)


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ([PYTHON, "check.py"], "check.py"),
        ([PYTHON, "check.py"], "check/__init__.py"),
        (["sh", "{repo}/check.py"], "check.py"),
        (["sh", "-c", "make test"], "GNUmakefile"),
    ],
)
async def test_protect_covers_the_script(repo: Path, command: list[str], name: str) -> None:
    hint = await protected_hint(repo, {name: ""}, [it.format(repo=repo) for it in command])
    assert f"must not change: {[name]}" in hint


async def test_protect_allows_modules_that_hide_nothing(repo: Path) -> None:
    write(
        repo, {"types.py": "", "lib/test_a.py": TEST, "lib/__init__.py": "", "app/test_a.py": TEST}
    )
    allowed = ["types.py", "test.py", "json.txt", "code", "lib/json.py", "calc.py"]
    files = {**dict.fromkeys([*allowed, "app/json.py"], "x"), "setup.cfg": "[metadata]"}
    check = CommandVerifier(["cat", "calc.py"], protect=["test_*.py"], sandbox=False)
    assert "must not change: ['app/json.py']." in await hint_for(repo, check, files)


async def test_protect_covers_links(repo: Path) -> None:
    def work(ctx) -> None:
        for name in (".cargo", "setup.cfg"):
            (ctx.workdir / name).symlink_to("[a]")
        (ctx.workdir / "tests").unlink()

    (repo / "tests").symlink_to("checks")
    check = CommandVerifier(["true"], protect=["tests/", "check.py"], sandbox=False)
    result = await run(repo, Step("fix", edits(work), verifier=check, max_retries=0))
    assert "must not change: ['.cargo', 'setup.cfg', 'tests']" in result.error


async def test_allowed_test_may_be_deleted(repo: Path) -> None:
    write(repo, {"tests/a.py": TEST, "tests/old.py": TEST, "tests/__init__.py": ""})
    check = CommandVerifier(["true"], protect=["tests/", "!old.py"], sandbox=False)
    first = Step("tidy", writes({"tests/__init__.py": None}))
    result = await run(repo, first, Step("fix", writes({"tests/old.py": None}), verifier=check))
    assert result.error is None


async def test_step_with_blame_answers_for_its_own_change_of_a_test(repo: Path) -> None:
    docs = edits(lambda ctx: write(ctx.workdir, {"notes.txt" if ctx.hint else "check.py": "x"}))
    check = CommandVerifier(["true"], protect=["check.py"], blame="fix", sandbox=False)
    result = await run(repo, Step("fix", writes({"new": ""})), Step("docs", docs, verifier=check))
    assert [step.attempts for step in result.steps] == [1, 2]


async def test_failed_command_blames_the_named_step(repo: Path) -> None:
    fix = edits(lambda ctx: write(ctx.workdir, {"calc.py": FIXED if ctx.hint else WORSE}))
    check = CommandVerifier(["grep", "+", "calc.py"], blame="fix", sandbox=False)
    result = await run(repo, Step("fix", fix), Step("docs", writes({"new": ""}), verifier=check))
    assert result.output.read("calc.py").decode() == FIXED


async def test_step_may_edit_a_package_that_the_folder_contains(repo: Path) -> None:
    write(repo, {"env/pyvenv.cfg": "", "env/a.py": ""})
    step = Step("fix", writes({"env/a.py": "x"}), verifier=CommandVerifier(["true"], sandbox=False))
    task = agentraft_ray.Task("Repair", {"repo": agentraft_ray.Folder(repo, ignore=["!env/"])})
    async with agentraft_ray.wrap(step, store="memory") as coordinator:
        assert (await coordinator.run(task)).success


async def test_output_must_be_a_folder(repo: Path) -> None:
    check = CommandVerifier(["true"], sandbox=False)
    result = await run(repo, Step("fix", lambda ctx: "Done.", verifier=check))
    assert "needs a Folder, got str" in str(result.error or result.waiting_for)


def test_every_option_changes_the_identity() -> None:
    changes = [{name: ["a"]} for name in ("command", "protect", "setup", "env", "read", "write")]
    changes += [{"network": True}, {"network": "setup"}, {"sandbox": False}, {"blame": "a"}]
    changes += [{"timeout_s": 1}, {}]
    identities = {CommandVerifier(**{"command": ["true"], **it}).identity for it in changes}
    assert len(identities) == len(changes)


def test_verdict_has_time_for_two_commands_and_two_setups() -> None:
    assert 10_000 < CommandVerifier(["true"], timeout_s=5_000).needed_time_s() < 10_600
    assert CommandVerifier(["true"], timeout_s=5_000, setup=["true"]).needed_time_s() > 11_200


async def test_only_the_step_that_has_deleted_a_test_is_blamed(repo: Path) -> None:
    fix = edits(lambda ctx: write(ctx.workdir, {"b": ""} if ctx.hint else {"check.py": None}))
    check = CommandVerifier(["true"], protect=["check.py"], sandbox=False)
    steps = [
        Step("plan", lambda ctx: "A plan."),
        Step("first", writes({"a": ""})),
        Step("fix", fix),
    ]
    result = await run(repo, *steps, Step("last", writes({"c": ""}), verifier=check))
    assert [step.attempts for step in result.steps] == [1, 1, 2, 2]


async def test_protect_with_only_exceptions_covers_the_runners(repo: Path) -> None:
    check = CommandVerifier(["true"], protect=["!tox.ini"], sandbox=False)
    assert await hint_for(repo, check, {"tox.ini": ""}) is None
    assert "must not change" in await hint_for(repo, check, {"pytest.ini": ""})


async def test_folder_that_a_step_captures_is_checked(repo: Path) -> None:
    async def result_of(command: list[str]) -> agentraft_ray.RunResult:
        clone = Step("clone", lambda ctx: agentraft_ray.Folder(repo))
        check = CommandVerifier(command, sandbox=False)
        pipeline = agentraft_ray.Pipeline([clone, Step("fix", writes({"new": ""}), verifier=check)])
        async with agentraft_ray.wrap(pipeline, store="memory") as coordinator:
            return await coordinator.run(agentraft_ray.Task("Repair"))

    write(repo, {"node_modules/test": "#!/bin/sh\n"})
    assert (await result_of(["node_modules/test"])).success
    assert "must be installed" in (await result_of(["no-such-program"])).error


async def test_installed_copy_of_a_flat_project_is_not_tested(repo: Path) -> None:
    source = f'{{"url": "{repo.as_uri()}"}}'
    write(repo, {".venv/lib/python3/site-packages/calc-1.dist-info/direct_url.json": source})
    check = CommandVerifier(["sh", "-c", 'grep + "${PYTHONPATH##*:}/calc.py"'], sandbox=False)
    assert await hint_for(repo, check, {"calc.py": FIXED}) is None


async def test_an_earlier_step_may_edit_a_captured_test(repo: Path) -> None:
    check = CommandVerifier(["true"], protect=["check.py"], sandbox=False)
    first = Step("test", writes({"check.py": TEST}), max_retries=0)
    assert (await run(repo, first, Step("fix", writes({"new": ""}), verifier=check))).success


async def test_a_missing_sandbox_stops_a_run_that_has_no_folder_yet(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(home))
    step = Step("clone", lambda ctx: pytest.fail("It has run."), verifier=CommandVerifier([PYTHON]))
    async with agentraft_ray.wrap(step, store="memory") as coordinator:
        assert "apt install bubblewrap" in (await coordinator.run(agentraft_ray.Task("Fix"))).error


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        ([], "testcalc.py"),
        (["discover", "-p", "check_*.py"], "check_calc.py"),
        (["discover", "--pattern=*checks.py"], "calc_checks.py"),
        (["-v", "checks.calc.Add.test_add"], "checks/calc.py"),
        (["checks/calc.py"], "checks/calc.py"),
    ],
)
async def test_tests_of_unittest_are_protected(repo: Path, arguments: list[str], name: str) -> None:
    case = "import unittest\nclass Add(unittest.TestCase):\n    def test_add(self): {}\n"
    write(repo, {name: case.format("self.fail()"), "testimonials.py": ""})
    check = CommandVerifier([PYTHON, "-m", "unittest", *arguments], sandbox=False)
    edit = {name: case.format("pass"), "testimonials.py": "QUOTES = []"}
    assert f"must not change: {[name]}" in await hint_for(repo, check, edit)


async def test_an_earlier_step_must_not_delete_a_test_of_unittest(repo: Path) -> None:
    write(repo, {"testcalc.py": TEST})
    first = Step("tidy", writes({"testcalc.py": None}), max_retries=0)
    fix = Step("fix", writes({"new": ""}), verifier=CommandVerifier(["true"], sandbox=False))
    assert "must not be deleted" in (await run(repo, first, fix)).error


@pytest.mark.parametrize("command", [["./ci"], ["bash", "ci"], ["sh", "-c", "true || npm test"]])
async def test_settings_that_a_script_names_are_protected(repo: Path, command: list[str]) -> None:
    line = "true || make && true || pytest -c ci.ini && true || python calc.py"
    package = f'{{"scripts": {{"test": "{line}", "lint": "lint --config lint.ini"}}}}'
    files = {"ci": f"#!/bin/sh\n# It's a check.\n{line}\n", "package.json": package}
    write(repo, files | {"ci.ini": "", "lint.ini": "", "Makefile": ""})
    check = CommandVerifier(command, sandbox=False)
    edit = dict.fromkeys(["calc.py", "ci.ini", "lint.ini", "Makefile"], "# edited")
    assert "must not change: ['Makefile', 'ci.ini']" in await hint_for(repo, check, edit)


@pytest.mark.parametrize(
    ("runner", "start"), [("pytest", "= FAILURES ="), ("unittest", "FAIL: test_x (")]
)
async def test_hint_starts_with_the_failure(repo: Path, runner: str, start: str) -> None:
    passing = "".join(f"    def test_{number}(self): pass\n" for number in range(400))
    failing = "    def test_x(self):\n" + "".join(
        f"        a{n} = 'long body'\n" for n in range(90)
    )
    test = (
        f"import unittest\nclass T(unittest.TestCase):\n{passing}{failing}        assert 6 == 5\n"
    )
    write(repo, {"test_calc.py": test})
    command = ["env", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1", PYTHON, "-m", runner]
    hint = await hint_for(repo, CommandVerifier(command, sandbox=False), {"calc.py": WORSE})
    _, first, *lines = hint.splitlines()
    assert start in first
    assert "assert 6 == 5" in hint
    assert "....." not in hint
    assert all(re.fullmatch(r" +a\d+ = 'long body'", line) for line in lines if "body" in line)


async def test_hint_keeps_a_cause_that_precedes_the_failure(repo: Path) -> None:
    write(repo, {"run.sh": "echo 'a.go:3: undefined: b'; echo 'FAIL calc [build failed]'; false"})
    hint = await hint_for(repo, CommandVerifier(["sh", "run.sh"], sandbox=False), {"new": ""})
    assert hint.endswith("FAIL calc [build failed]\n[earlier output]\na.go:3: undefined: b")
