"""The location of an embedded store's data directory.

It is in `AGENTRAFT_HOME`, in the project, or in the user's state directory, but never in a
directory that Ray deletes. The user's store does not depend on a script's location, so a moved or
copied script finds the record of its effects.

If the working directory has another store, `wrap` raises `InvalidConfig` with the setting to use.
So it does for a script that has left the store in which release 0.9 ran it, if its path or its
content is unchanged.

If a settings file is added to a directory in which a program has used the user's store, that
project keeps the store, unless it sets `directory`.

The search for an existing `.agentraft` does not go up to the home directory, or to a shared
directory such as `/tmp`.
"""

import contextlib
import os
import shlex
import stat
from itertools import takewhile
from pathlib import Path

from agentraft_ray._files.private_files import private_folder
from agentraft_ray._util.identity import digest
from agentraft_ray._util.ray_jobs import in_ray_job, path_in_ray_cache
from agentraft_ray._util.script_location import has_changed_directory, script_directory, script_path
from agentraft_ray._util.settings_files import find_project, project_directory, read_settings
from agentraft_ray._util.state_directory import state_directory, user_directory
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import InvalidConfig

__all__ = ["data_directory", "default_directory"]


_NAME = ".agentraft"


def default_directory() -> Path:
    """Return the embedded store's directory for a program that passes none.

    It is the first of: the setting `directory`, `AGENTRAFT_HOME`, `.agentraft` in the project, an
    existing `.agentraft` at or above the script, and the user's own store. If the project is Ray's
    temporary copy of a job's code, `~/.agentraft` is used instead.

    Raises:
        InvalidConfig: The working directory or the script has another store than that.
    """
    configured = read_settings(["directory"]).get("directory")
    named = os.environ.get("AGENTRAFT_HOME") if configured is None else str(configured.value)
    return _outside_ray_cache(Path(named) if named else _find_store())


def _find_store() -> Path:
    """Return the program's store, which is the same wherever a scheduler starts the script."""
    here = Path.cwd()
    start = _launched_script() or here
    others = [directory / _NAME for directory in (here, project_directory(), start)]
    own = user_directory()
    if (project := find_project(start)) is not None:
        chosen = project / _NAME
        if not _has_store(chosen) and _has_used_own_store(project):
            chosen = own  # The settings file is newer than the project's runs.
        elif not start.is_relative_to(project) and _has_used_own_store(start):
            others.append(own)
    else:
        enclosing = _list_enclosing(start)
        # A job looks for its store where `_outside_ray_cache` has put it.
        stores = [directory / _NAME for directory in enclosing]
        stores = [store for store in stores if _has_store(_redirect_from_ray_cache(store))]
        chosen = next(iter(stores), own)
        if chosen != here / _NAME:
            others += stores
    if chosen == own or not _has_store(_redirect_from_ray_cache(chosen)):
        others += _list_noted_stores()
    # A new store would repeat the effects that another store has recorded.
    for other in others:
        if _has_store(other) and other.resolve() != chosen.resolve():
            raise InvalidConfig(
                f"The embedded store must have one location, got {chosen} and a store in {other}. "
                f"To continue with that store, set AGENTRAFT_HOME={shlex.quote(str(other))}, or "
                "directory in the settings file."
            )
    if chosen == own:
        _mark_use_of_own_store(start)
    return chosen


def _mark_path(directory: Path) -> Path:
    return state_directory() / "directories" / digest(os.fsencode(directory)).hex()[:32]


def _mark_use_of_own_store(start: Path) -> None:
    """Mark a directory and its parents, so that a later settings file there keeps the store."""
    with contextlib.suppress(OSError):  # The store itself reports an unusable state directory.
        private_folder(_mark_path(start).parent)
        for directory in (start, *start.parents):
            _mark_path(directory).touch()


def _has_used_own_store(directory: Path) -> bool:
    """Return True if a program at or below a directory has chosen the user's own store."""
    return _has_store(user_directory()) and _mark_path(directory).exists()


def _list_noted_stores() -> list[Path]:
    """Return the stores that release 0.9 has noted for this script's exact path or content."""
    script = script_path()
    if script is None or has_changed_directory():
        return []
    stores = []
    with contextlib.suppress(OSError):
        source = digest(script.read_bytes()).hex()
        for note in sorted((state_directory() / "scripts").iterdir()):
            match os.fsdecode(note.read_bytes()).split("\0"):
                case [path, store, noted] if path == str(script) or noted == source:
                    stores.append(Path(store))
    return stores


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


def _redirect_from_ray_cache(path: Path) -> Path:
    if (inside := path_in_ray_cache(path)) is None:
        return path
    return Path.home() / (inside if inside.is_relative_to(_NAME) else _NAME / inside)


def _outside_ray_cache(path: Path) -> Path:
    found = _redirect_from_ray_cache(path)
    if found != path and not in_ray_job():  # A job logs the location of the store that it uses.
        warn_once(
            "Runs are stored in %s, because the working directory is a temporary copy that Ray "
            "deletes. Set AGENTRAFT_HOME to choose another directory.",
            str(found),
        )
    return found
