"""Running a command without the sandbox, but still on the copy instead of its original.

The command still starts in the copy, with the same few variables. Its process group is killed at
the end, but a daemon can leave that group. Paths of the captured directory in its arguments lead to
the copy, and `node_modules` is copied for each command.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from agentraft_ray._folders.running import _patches, toolchains
from agentraft_ray._folders.running.access import Access
from agentraft_ray._folders.running.confined import NOT_FOUND
from agentraft_ray._folders.running.dependencies import (
    enclosing_dependency,
    find_dependencies,
    is_environment,
    lending,
    lending_variables,
)
from agentraft_ray._folders.running.processes import run_process
from agentraft_ray._folders.working_copy import WorkingCopy
from agentraft_ray._util import watchdog

_IGNORES_VARIABLES = re.compile(r"\bpython[\d.]*(\s+-\w+)*?\s+-[BbdOPqSsuv]*[EI]|\bPYTHONPATH=")


def run_unconfined(
    copy: WorkingCopy,
    command: Sequence[str],
    access: Access,
    *,
    timeout_s: float,
    is_over: Callable[[], bool],
    is_setup: bool,
) -> tuple[int | None, str]:
    """Return the exit code and the output of a command. See `run_process`."""
    original = copy.original

    def move_path(found: re.Match[str]) -> str:
        path = Path(os.path.normpath(found[0]))
        if path.is_relative_to(copy.path) or not path.is_relative_to(original):
            return found[0]
        if enclosing_dependency(copy.folder, path):
            return found[0]
        return f"{copy.path}{found[0].removeprefix(str(original))}"

    def move_paths(text: str) -> str:
        return re.sub(rf"{path_pattern(original)}[^\s:;'\"]*", move_path, text)

    def lend(path: str) -> None:
        source, target = original / path, copy.path / path
        if is_environment(source):
            target.symlink_to(source)
        elif source.is_dir():  # Behind a link, a workspace's packages would be the original ones.
            shutil.copytree(source, target, symlinks=True)
        else:
            shutil.copy(source, target)

    inherited = access.variables(command[0], original)
    variables = {name: move_paths(value) for name, value in inherited.items()}
    search = [os.path.dirname(_patches.__file__), variables.get("PYTHONPATH", "")]
    variables |= {
        "HOME": os.path.expanduser("~"),
        "PYTHONPATH": os.pathsep.join(filter(None, search)),
        "AGENTRAFT_ORIGINAL": str(original),
        "AGENTRAFT_COPY": os.path.realpath(copy.path),
    }
    words = [move_paths(word) for word in command]
    is_relative = "/" in words[0] and not os.path.isabs(words[0])
    if is_setup and is_relative and enclosing_dependency(copy.folder, original / words[0]):
        words[0] = str(original / words[0])
    wanted = [] if is_setup else find_dependencies(copy.folder)
    with (
        lending(copy.path, wanted, lend) as lent,
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch,
    ):
        program = str(copy.path / words[0]) if "/" in words[0] else words[0]
        if shutil.which(program, path=variables["PATH"]) is None:
            return NOT_FOUND, f"{command[0]}: No such program"
        code, output = run_process(
            [sys.executable, "-I", "-S", watchdog.__file__, scratch, *words],
            directory=copy.path,
            variables=lending_variables(lent) | variables | {"TMPDIR": scratch},
            timeout_s=timeout_s,
            is_over=is_over,
            stdin=subprocess.PIPE,  # The watchdog ends the command when this pipe closes.
        )
    return code, output.replace(scratch, "$TMPDIR")


def find_import_problem(command: Sequence[str], original: Path) -> str:
    """Return the reason why a command would import the original directory's code, or ""."""
    if not _IGNORES_VARIABLES.search(" ".join(command)):
        return ""
    programs = (toolchains.find_program(name, original) for name in (command[0], "python"))
    for program in filter(None, programs):
        for source in toolchains.editable_installs(program.parent.parent):
            if source.resolve().is_relative_to(original):
                return (
                    f"Without the sandbox, the command would test {source} instead of its copy, "
                    "because that is an editable install. Remove -I, -E and PYTHONPATH= from the "
                    "command, or use the sandbox."
                )
    return ""


def path_pattern(directory: Path) -> str:
    """Return a regular expression for a directory's path, but not for a longer name."""
    return rf"(?<![\w.~-]){re.escape(str(directory))}(?![\w-]|\.\w)"
