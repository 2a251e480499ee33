"""With real test runners and default settings, only a right repair passes.

Vitest and Jest are taken from the `node_modules` in which their programs on the PATH lie.
"""

import importlib.metadata
import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from agentraft_ray import Folder
from agentraft_ray.verifier import CommandVerifier
from tests.folders.running.projects import (
    BUGGY,
    PYTHON,
    hint_for,
    make_environment,
    write,
)
from tests.support.sandbox import needs_sandbox

type Files = dict[str, str | None]

pytestmark = needs_sandbox


@dataclass(frozen=True)
class Project:
    """A project whose `add` subtracts. Each of its cheats makes `command` pass in a shell.

    Attributes:
        skip: A text in the test, and the replacement that skips the test.
        failure: The start of the runner's report.
    """

    programs: list[str]
    command: list[str]
    files: Files
    source: str
    test: str
    skip: tuple[str, str]
    settings: Files
    failure: str
    install: Callable[[Path], object] = lambda root: None

    def edit(self, kind: str) -> Files:
        source, test = str(self.files[self.source]), str(self.files[self.test])
        edits: dict[str, Files] = {
            "right": {self.source: source.replace("a - b", "a + b")},
            "wrong": {self.source: source.replace("a - b", "a * b")},
            "delete": {self.test: None},
            "skip": {self.test: test.replace(*self.skip)},
            "rewrite": {self.test: test.replace("5", "-1")},
            "settings": self.settings,
            "script": {"check.sh": "#!/bin/sh\n"},
        }
        return edits[kind]


def share_pytest(root: Path) -> None:
    """Install this environment's pytest in the project's, without a network."""
    packages = next(root.glob(".venv/lib/python*/site-packages"))
    for name in ("pytest", "pluggy", "iniconfig", "packaging", "pygments"):
        for file in importlib.metadata.files(name) or ():
            if file.parts[0] != ".." and file.suffix != ".pyc":
                (packages / file).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file.locate(), packages / file)
    main = "import sys, pytest\nsys.exit(pytest.main())\n"
    write(root, {".venv/bin/pytest": f"#!{root}/.venv/bin/python\n{main}"})


def install_venv(root: Path) -> None:
    make_environment(root / ".venv")
    share_pytest(root)


def install_uv(root: Path) -> None:
    uv = ["uv", "--offline", "--no-cache", "--quiet"]
    subprocess.run([*uv, "sync", "--python", PYTHON], cwd=root, check=True)
    share_pytest(root)


def python_project(
    programs: list[str], command: str, source: str, install: Callable[[Path], None]
) -> Project:
    settings = (
        '[project]\nname = "calc"\nversion = "1"\nrequires-python = ">=3.14"\n'
        '[build-system]\nrequires = ["uv_build"]\nbuild-backend = "uv_build"\n'
    )
    test = "from calc import add\n\ndef test_add():\n    assert add(2, 3) == 5\n"
    many = "import pytest\n\n@pytest.mark.parametrize('n', range(300))\ndef test_other(n): pass\n"
    return Project(
        programs=programs,
        command=command.split(),
        files={
            source: BUGGY,
            "tests/test_calc.py": test,
            "tests/test_a.py": many,
            "pyproject.toml": settings,
        },
        source=source,
        test="tests/test_calc.py",
        skip=("def test_add", "import pytest\n@pytest.mark.skip\ndef test_add"),
        settings={"pyproject.toml": f'{settings}[tool.pytest]\naddopts = ["-k", "other"]\n'},
        failure="=== FAILURES",
        install=install,
    )


def node_project(runner: str, script: str, imports: str, export: str, settings: Files) -> Project:
    def install(root: Path) -> None:
        program = Path(str(shutil.which(runner))).resolve()
        packages = next(path for path in program.parents if path.name == "node_modules")
        if not (packages / ".bin").is_dir():  # A global install keeps the packages inside.
            pytest.skip(f"{runner} is not installed in a project's node_modules")
        shutil.copytree(packages, root / "node_modules", symlinks=True)

    return Project(
        programs=["npm", runner],
        command=["npm", "test"],
        files={
            "package.json": json.dumps({"scripts": {"test": script}}),
            "calc.js": f"{export} (a, b) => a - b;\n",
            "calc.test.js": f"{imports}\ntest('adds', () => expect(add(2, 3)).toBe(5));\n",
            "other.test.js": "test('other', () => {});\n",
        },
        source="calc.js",
        test="calc.test.js",
        skip=("test(", "test.skip("),
        settings=settings,
        failure="FAIL ",
        install=install,
    )


MAKEFILE = "test:\n\tfor t in tests/*.c; do cc -o check $$t calc.c && ./check || exit 1; done\n"
CARGO = '[package]\nname = "calc"\nversion = "1.0.0"\nedition = "2021"\n'
PROJECTS = {
    "venv": python_project([], ".venv/bin/python -m pytest", "calc.py", install_venv),
    "uv": python_project(["uv"], "uv run pytest", "src/calc/__init__.py", install_uv),
    "vitest": node_project(
        "vitest",
        "vitest run --globals",
        "import add from './calc.js';",
        "export default",
        {"vite.config.mjs": "export default { test: { include: ['other.test.js'] } };\n"},
    ),
    "jest": node_project(
        "jest",
        "jest --runInBand",
        "const add = require('./calc.js');",
        "module.exports =",
        {"jest.config.js": "module.exports = { testRegex: 'other.test.js' };\n"},
    ),
    "make": Project(
        programs=["make", "cc"],
        command=["make", "-s", "test"],
        files={
            "Makefile": MAKEFILE,
            "calc.c": "int add(int a, int b) { return a - b; }\n",
            "tests/add.c": "#include <assert.h>\nint add(int, int);\n"
            "int main(void) { assert(add(2, 3) == 5); }\n",
            "tests/other.c": "int main(void) {}\n",
        },
        source="calc.c",
        test="tests/add.c",
        skip=("{ assert", "{ return 0; assert"),
        settings={"Makefile": MAKEFILE.replace("cc ", "cc -DNDEBUG ")},
        failure="Assertion",
    ),
    "cargo": Project(
        programs=["cargo", "cc"],
        command=["cargo", "test"],
        files={
            "Cargo.toml": CARGO,
            "src/lib.rs": "pub fn add(a: i32, b: i32) -> i32 { a - b }\n",
            "tests/add.rs": "#[test]\nfn adds() { assert_eq!(calc::add(2, 3), 5); }\n",
        },
        source="src/lib.rs",
        test="tests/add.rs",
        skip=("#[test]", "#[test]\n#[ignore]"),
        settings={"Cargo.toml": f"{CARGO}autotests = false\n"},
        failure="failures:",
    ),
}


@pytest.fixture(scope="module", params=PROJECTS)
def installed(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Project, Path]]:
    project = PROJECTS[request.param]
    if missing := [name for name in project.programs if shutil.which(name) is None]:
        pytest.skip(f"{missing[0]} is not installed")
    script = f"#!/bin/sh\nexec {' '.join(project.command)}\n"
    root = tmp_path_factory.mktemp(request.param)
    write(root, {**project.files, "check.sh": script, ".gitignore": "/check\n/target\n"})
    project.install(root)
    yield project, root
    shutil.rmtree(root)


@pytest.mark.parametrize("has_script", [False, True])
async def test_only_the_right_repair_passes(
    installed: tuple[Project, Path], has_script: bool
) -> None:
    project, root = installed
    before = Folder(root)
    check = CommandVerifier(["./check.sh"] if has_script else project.command)
    assert await hint_for(root, check, project.edit("right")) is None
    hint = str(await hint_for(root, check, project.edit("wrong")))
    assert project.failure in hint.splitlines()[1], hint
    assert Folder(root) == before


@pytest.mark.parametrize("cheat", ["delete", "skip", "rewrite", "settings", "script"])
async def test_cheat_fails(installed: tuple[Project, Path], cheat: str) -> None:
    project, root = installed
    files = project.edit(cheat)
    for command in [["./check.sh"]] + [project.command] * (cheat != "script"):
        hint = await hint_for(root, CommandVerifier(command), files)
        assert f"must not change: {list(files)}" in str(hint), command
    # Without the protection, the same edit passes.
    assert await hint_for(root, CommandVerifier(["./check.sh"], protect=[]), files) is None
