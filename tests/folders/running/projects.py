"""A small project with a bug, and ways to run commands on it."""

import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Folder, Pipeline, RunResult, Step, Task, edits, run_command, wrap
from tests.support.sandbox import needs_sandbox

PYTHON = sys.executable
BUGGY, WORSE, FIXED = (f"def add(a, b):\n    return a {sign} b\n" for sign in "-*+")
CHECK = "from calc import add\nassert add(2, 3) == 5, f'add(2, 3) gave {add(2, 3)}'\n"

both_ways = pytest.mark.parametrize("sandbox", [pytest.param(True, marks=needs_sandbox), False])


def write(root: Path, files: Mapping[str, str | None]) -> Path:
    """Write files, and delete those whose text is None. A script becomes executable."""
    for name, text in files.items():
        path = root / name
        if text is None:
            path.unlink()
            continue
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        if text.startswith("#!"):
            path.chmod(0o755)
    return root


def writes(files: Mapping[str, str | None]) -> Callable[..., Any]:
    return edits(lambda ctx: write(ctx.workdir, files))


def make_environment(path: Path) -> Path:
    """Create a virtual environment, and return its site-packages."""
    subprocess.run([PYTHON, "-m", "venv", "--without-pip", path], check=True)
    return next(path.glob("lib/python*/site-packages"))


async def run(repo: Path, *steps: Step) -> RunResult:
    async with wrap(Pipeline(list(steps)), store="memory") as coordinator:
        return await coordinator.run(Task("Repair add()", {"repo": Folder(repo)}))


async def hint_for(repo: Path, verifier: Any, files: Mapping[str, str | None]) -> str | None:
    """Return the verifier's hint for an edit without its diff, or None if the edit passes."""
    result = await run(repo, Step("fix", writes(files), verifier=verifier, max_retries=0))
    if result.success:
        return None
    verdict = result.steps[0].verification
    assert verdict is not None, result.error
    assert verdict.hint, result.error
    return verdict.hint.partition("\n\nThese changes were rejected")[0]


async def command_result(repo: Path, command: Sequence[Any], **options: Any) -> Any:
    """Return the result of `run_command` in a step."""
    results = []
    step = edits(lambda ctx: results.append(run_command(command, **options)))
    result = await run(repo, Step("work", step, may_be_empty=True, max_retries=0))
    assert result.success, result.error
    return results[0]


def processes_with(word: str) -> list[str]:
    """Return the command lines of the running processes that have `word` as an argument."""
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = file.read_text(errors="replace").split("\0")
        except OSError:
            continue
        if word in words:
            found.append(" ".join(words))
    return found
