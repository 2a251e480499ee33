"""The installed packages in a captured directory. No copy has them, so a command borrows them.

The captured directory's packages are available only on a node that has that directory, and only if
the copy has none of its own.

To discard writes to these packages, the sandbox needs bubblewrap 0.11 and overlayfs. Otherwise they
are read-only, but a tool can still create its cache in `node_modules`. With a `.venv`, commands get
`UV_NO_SYNC=1`, so that `uv run` uses it as it is.
"""

import os
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath

from agentraft_ray._folders.running.toolchains import is_installation
from agentraft_ray._folders.value import Folder, entries_of, original_path, rules_of

_lock = threading.Lock()
_users = Counter[Path]()  # Commands that run at the same time in one copy share what is lent.


def is_environment(path: Path) -> bool:
    """Return whether a directory is a virtual environment or a conda environment."""
    return os.path.exists(f"{path}/pyvenv.cfg") or os.path.exists(f"{path}/conda-meta")


def find_dependencies(folder: Folder) -> list[str]:
    """Return the relative paths of what installers have put into a folder's original directory.

    Other ignored files, such as `.env`, a store or the results of a build, are never lent.
    """
    original, rules = original_path(folder), rules_of(folder)
    found = []
    for directory in {"", *(path.rpartition("/")[0] for path in entries_of(folder))}:
        try:
            items = list(os.scandir(original / directory))
        except OSError:  # The folder was captured on another node, or a step made the directory.
            continue
        for item in items:
            path = f"{directory}/{item.name}".removeprefix("/")
            if item.name in ("node_modules", "_version.py") or item.name.endswith(".egg-info"):
                if rules.ignores(path, is_directory=item.is_dir()):
                    found.append(path)
            elif os.path.isdir(item) and is_environment(original / path):
                found.append(path)
    return sorted(found)


def lending_variables(lent: Iterable[str]) -> dict[str, str]:
    """Return the variables with which tools use lent packages as they are.

    `uv run` would install the copy again. That may need a network, and without the sandbox it would
    leave the user's environment pointing at a deleted copy.
    """
    return {"UV_NO_SYNC": "1"} if ".venv" in map(os.path.basename, lent) else {}


def enclosing_dependency(folder: Folder, tool: Path) -> str | None:
    """Return the relative path to lend for a tool in the original directory.

    Return None for the folder's own files, which a step may edit or delete, and for the results of
    a build, which lack the step's edits.
    """
    original = original_path(folder)
    relative = PurePosixPath(tool.relative_to(original))
    paths = [str(path) for path in reversed([relative, *relative.parents][:-1])]
    for path in paths:
        if is_installation(original / path) or os.path.basename(path) == "node_modules":
            return path
    return None


@contextmanager
def lending(copy: Path, paths: Iterable[str], create: Callable[[str], None]) -> Iterator[list[str]]:
    """Call `create` for each path that a copy lacks, yield those paths, and remove them afterwards.

    Whatever stayed in the copy would count as the work of its step.
    """
    lent: list[str] = []
    held: list[Path] = []
    try:
        with _lock:
            for path in sorted(set(paths)):
                target = copy / path
                is_inside_other = any(target.is_relative_to(copy / other) for other in lent)
                if is_inside_other or not _is_free(copy, target):
                    continue
                for parent in reversed(target.parents):
                    if _users[parent] or not parent.exists():
                        parent.mkdir(exist_ok=True)
                        _users[parent] += 1
                        held.append(parent)
                _users[target] += 1
                held.append(target)
                lent.append(path)
                if _users[target] == 1:
                    create(path)
        yield lent
    finally:
        with _lock:
            for target in reversed(held):
                _users[target] -= 1
                if not _users[target]:
                    del _users[target]
                    _remove(copy, target, is_lent=str(target.relative_to(copy)) in lent)


def _is_free(copy: Path, target: Path) -> bool:
    if _users[target]:
        return True
    nearest = next(parent for parent in target.parents if os.path.lexists(parent))
    return not os.path.lexists(target) and nearest.is_dir() and _is_reached_directly(copy, target)


def _is_reached_directly(copy: Path, target: Path) -> bool:
    """Return False if a step has replaced a parent with a link, which may leave the copy."""
    return os.path.realpath(target.parent) == str(copy.resolve() / target.parent.relative_to(copy))


def _remove(copy: Path, target: Path, *, is_lent: bool) -> None:
    if not _is_reached_directly(copy, target):
        return
    with suppress(OSError):  # A parent stays if the command has written into it.
        if target.is_symlink() or not target.is_dir():
            target.unlink()
        elif is_lent:
            shutil.rmtree(target)
        else:
            target.rmdir()
