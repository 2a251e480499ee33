"""Running a command in a working copy, and finding out beforehand whether that can work."""

import os
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from agentraft_ray._folders.running.access import Access, Words, checked_command
from agentraft_ray._folders.running.confined import granted_paths, run_confined
from agentraft_ray._folders.running.sandbox import find_sandbox_problem
from agentraft_ray._folders.running.summary import summarize
from agentraft_ray._folders.running.toolchains import find_program
from agentraft_ray._folders.running.unconfined import (
    find_import_problem,
    path_pattern,
    run_unconfined,
)
from agentraft_ray._folders.working_copy import WorkingCopy
from agentraft_ray._util.secret_variables import is_secret_variable
from agentraft_ray.errors import InvalidConfig, NonRetryableError

SETUP_TIMEOUT_S = 600.0

_PROBE_TIMEOUT_S = 30.0
_MIN_SECRET_CHARS = 8  # A shorter value would also match ordinary text.


@dataclass(frozen=True)
class CommandResult:
    """The result of a command.

    Attributes:
        code: The exit code, or None after a timeout.
        output: The first and last 32 KiB of standard output and standard error. Paths in the
            working copy are relative, and the values of secret variables are masked.
    """

    code: int | None
    output: str

    def __str__(self) -> str:
        end = "timed out" if self.code is None else f"exit code {self.code}"
        return f"{self.output.rstrip()}\n[{end}]".lstrip("\n")


def run_in(
    copy: WorkingCopy,
    command: Sequence[str],
    access: Access,
    *,
    timeout_s: float,
    is_over: Callable[[], bool],
    is_setup: bool = False,
) -> CommandResult:
    """Run a command in a working copy, and stop it once `is_over` returns True."""
    run = run_confined if access.sandbox else run_unconfined
    code, output = run(
        copy, command, access, timeout_s=timeout_s, is_over=is_over, is_setup=is_setup
    )
    for name in access.env:
        value = os.environ.get(name, "")
        if len(value) >= _MIN_SECRET_CHARS and is_secret_variable(name, value):
            output = output.replace(value, f"<{name}>")
    return CommandResult(code, _with_relative_paths(output, copy))


def _with_relative_paths(output: str, copy: WorkingCopy) -> str:
    """Hide the original's path, which a model could pass to a tool that is not confined.

    A line that quotes a file stays as it is, because the model may write it back.
    """
    paths = "|".join(map(path_pattern, (copy.path, copy.original)))
    pattern = re.compile(rf"(?:file://|(?<!/))(?:{paths})(/(?=[\w.]))?")

    def convert(line: str) -> str:
        relative = pattern.sub(lambda found: "" if found[1] else ".", line)
        is_quoted = relative != line and line.rstrip().endswith(copy.lines_with_original)
        return line if is_quoted else relative

    return "".join(map(convert, output.splitlines(keepends=True)))


def run_setup(
    copy: WorkingCopy, setup: Sequence[str], access: Access, is_over: Callable[[], bool]
) -> str:
    """Run the command that creates the ignored files of a new copy. Return its failure, or ""."""
    result = run_in(copy, setup, access, timeout_s=SETUP_TIMEOUT_S, is_over=is_over, is_setup=True)
    if result.code == 0:
        return ""
    return f"The setup {describe_end(setup, result, SETUP_TIMEOUT_S)}\n{summarize(result.output)}"


def checked_setup(setup: Words, access: Access) -> tuple[str, ...]:
    """Return the words of the `setup` of `edits`, if there is one, or raise InvalidConfig."""
    if not setup and access != Access():
        raise InvalidConfig(
            "The options of edits() apply only to setup=, which is missing. Pass them to "
            "run_command() or CommandVerifier() instead."
        )
    return checked_command(setup, "setup") if setup else ()


def prepare(copy: WorkingCopy, setup: Sequence[str], access: Access) -> None:
    """Run the `setup` of `edits`, or raise an error."""
    if not setup:
        return
    if failure := run_setup(copy, setup, access, copy.is_over):
        is_offline = access.sandbox and not access.network
        raise RuntimeError(failure + ("\nIf it downloads, pass network=True." * is_offline))
    if changed := sorted(copy.scan()):
        raise NonRetryableError(
            f"setup must change only ignored files, got {changed[:5]}. Add them to .gitignore, or "
            "to Folder(ignore=...)."
        )


def check_timeout(timeout_s: float) -> None:
    """Raise InvalidConfig unless a time limit is a positive number."""
    if not isinstance(timeout_s, int | float) or not 0 < timeout_s < float("inf"):
        raise InvalidConfig(f"timeout_s must be a positive number, got {timeout_s!r}.")


def describe_sandbox_problem() -> str:
    """Return the message for a node on which the sandbox cannot run, or ""."""
    problem = find_sandbox_problem()
    return problem and (
        f"Commands must run in a sandbox, but {problem}. If this process is confined already, "
        "for example by a container without secrets, pass sandbox=False."
    )


def find_problems(
    command: Sequence[str], access: Access, original: Path | None, *, has_setup: bool = False
) -> Iterator[str]:
    """Yield the reasons why a command cannot run on this node, whatever a step does.

    `original` is None if a step has yet to capture the folder.
    """
    if original is None:
        if access.sandbox and (problem := describe_sandbox_problem()):
            yield problem
    else:
        yield from find_access_problems(command, access, original)
    is_relative = "/" in command[0] and not os.path.isabs(command[0])
    if is_relative and original is None:
        return
    directory = original or Path("/nonexistent")
    if has_setup and "/" in command[0] and (directory / command[0]).is_relative_to(directory):
        return  # The setup may install the program.
    if problem := find_program_problem(command, directory):
        yield problem
    elif not has_setup and _lacks_pytest(command, directory):
        yield f"pytest must be installed for {command[0]!r} on this node, but was not found."


def _lacks_pytest(command: Sequence[str], original: Path) -> bool:
    """Return True for `python -m pytest` without pytest, which exits like a failed test."""
    program = find_program(command[0], original)
    if program is None or tuple(command[1:3]) != ("-m", "pytest") or "python" not in program.name:
        return False
    probe = "import importlib.util; exit(0 if importlib.util.find_spec('pytest') else 3)"
    try:
        ended = subprocess.run(  # noqa: S603
            [program, "-B", "-c", probe],
            cwd=original if original.is_dir() else "/",  # It may select a version of Python.
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_PROBE_TIMEOUT_S,
            check=False,
        )
    except OSError, subprocess.TimeoutExpired:
        return False
    return ended.returncode == 3


def find_access_problems(command: Sequence[str], access: Access, original: Path) -> Iterator[str]:
    """Yield the reasons why a command cannot get its sandbox, its paths or its copy."""
    problem = (
        describe_sandbox_problem() if access.sandbox else find_import_problem(command, original)
    )
    if problem:
        yield problem
    for path in granted_paths([*access.read, *access.write], original):
        if not path.exists():
            yield f"The paths in read= and write= must exist on this node, got {str(path)!r}."


def find_program_problem(command: Sequence[str], original: Path, copy: Path | None = None) -> str:
    """Return the message for a program that is missing and that no edit can supply, or ""."""
    name = command[0]
    if find_program(name, original):
        return ""
    path = Path(os.path.normpath(original / name))
    if "/" in name and (path.is_relative_to(original) or (copy and path.is_relative_to(copy))):
        is_dependency = re.search(r"(^|/)(node_modules|\.?v?env[^/]*/bin)/", name)
        if not is_dependency or (copy and (copy / os.path.relpath(path, original)).exists()):
            return ""
    advice = " Pass each argument as an item of the list." if " " in name else ""
    if "/" in name and not os.path.isabs(name):
        advice += f" A relative path starts in {original}."
    return f"The program {name!r} must be installed on this node, but was not found.{advice}"


def describe_end(command: Sequence[str], result: CommandResult, timeout_s: float) -> str:
    """Return one sentence on how a command has ended."""
    end = f"ran over {timeout_s:g} s" if result.code is None else f"exited with {result.code}"
    # The directory of the program differs between nodes, and tells a model nothing.
    program = os.path.basename(command[0]) if os.path.isabs(command[0]) else command[0]
    return f"`{shlex.join([program, *command[1:]])[:200]}` {end}."
