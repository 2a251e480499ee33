"""The location of an embedded store's data directory.

It is in the project or in `AGENTRAFT_HOME`, but never in a directory that Ray deletes.
"""

from __future__ import annotations

import os
import shlex
import stat
from itertools import takewhile
from pathlib import Path

from agentraft_ray._util.ray_jobs import in_ray_job, path_in_ray_cache
from agentraft_ray._util.script_location import has_changed_directory, script_directory, script_path
from agentraft_ray._util.settings_files import find_project, project_directory, read_settings
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.checkpoint._script_notes import note_store
from agentraft_ray.errors import InvalidConfig

__all__ = ["data_directory", "default_directory"]


_NAME = ".agentraft"


def default_directory() -> Path:
    """Return the setting `directory`, else `AGENTRAFT_HOME`, else `.agentraft` in the project.

    If the project is Ray's temporary copy of a job's code, `~/.agentraft` is used instead.

    Raises:
        InvalidConfig: The working directory or the script has a store that is not the project's,
            or the script has moved away from its store.
    """
    configured = read_settings(["directory"]).get("directory")
    named = os.environ.get("AGENTRAFT_HOME") if configured is None else str(configured.value)
    if named:
        return _outside_ray_cache(Path(named))
    return _outside_ray_cache(_find_project_store())


def _find_project_store() -> Path:
    """Return the project's store, which is the same wherever a scheduler starts the script."""
    here = Path.cwd()
    start = _launched_script() or here
    others = [here, project_directory(), start]
    project = find_project(start)
    if project is None:
        enclosing = _list_enclosing(start)
        with_store = [directory for directory in enclosing if _has_store(directory / _NAME)]
        # A new store is in the working directory if the script finds it there from anywhere.
        project = next(iter(with_store), here if here in enclosing else start)
        if project != here:
            others += with_store
    chosen = project / _NAME
    # A new store would repeat the effects that another store has recorded.
    for other in (directory / _NAME for directory in others):
        if _has_store(other) and other.resolve() != chosen.resolve():
            raise InvalidConfig(
                f"The embedded store must have one location, got {chosen} from the project and a "
                f"store in {other}. To continue with that store, set "
                f"AGENTRAFT_HOME={shlex.quote(str(other))}, or directory in the settings file."
            )
    # A script outside the project is a tool, which has a store in each project that it serves.
    script = None if has_changed_directory() else script_path()
    if script is not None and start.is_relative_to(project):
        note_store(script, chosen, _has_store)
    return chosen


def _launched_script() -> Path | None:
    """Return the script's directory, unless the program has chosen its working directory."""
    return None if has_changed_directory() else script_directory()


def _list_enclosing(start: Path) -> list[Path]:
    """Return `start` and its parents, up to a directory that several projects or users share."""
    shared = {Path.home().resolve(), Path(start.anchor)}
    parents = takewhile(
        lambda parent: parent not in shared and not parent.stat().st_mode & stat.S_ISVTX,
        start.parents,
    )
    return [start, *parents]


def _has_store(directory: Path) -> bool:
    return any(directory.glob("appendonly*"))


def data_directory(wanted: Path | str | None = None) -> Path:
    """Return the absolute path of the given data directory, or of the default one.

    A path inside Ray's temporary copy of a job's code is redirected to `~/.agentraft`, with a
    warning.
    """
    path = Path(wanted if wanted is not None else default_directory())
    # A relative path starts at the script if a start in its directory has left a store there.
    script = _launched_script()
    if script is not None and _has_store(script / path) and not _has_store(path):
        path = script / path
    return _outside_ray_cache(path).resolve()


def _outside_ray_cache(path: Path) -> Path:
    if (inside := path_in_ray_cache(path)) is None:
        return path
    found = Path.home() / (inside if inside.is_relative_to(_NAME) else _NAME / inside)
    if not in_ray_job():  # A job logs the location of the store that it really uses.
        warn_once(
            "Runs are stored in %s, because the working directory is a temporary copy that Ray "
            "deletes. Set AGENTRAFT_HOME to choose another directory.",
            str(found),
        )
    return found
