"""The location of an embedded store's data directory.

It is in the project or in `AGENTRAFT_HOME`, but never in a directory that Ray deletes.
"""

from __future__ import annotations

import os
from pathlib import Path

from agentraft_ray._util.ray_jobs import in_ray_job, path_in_ray_cache
from agentraft_ray._util.settings_files import project_directory, read_settings
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import InvalidConfig

__all__ = ["data_directory", "default_directory"]


_NAME = ".agentraft"


def default_directory() -> Path:
    """Return the setting `directory`, else `AGENTRAFT_HOME`, else `.agentraft` in the project.

    If the project is Ray's temporary copy of a job's code, `~/.agentraft` is used instead.

    Raises:
        InvalidConfig: The working directory has a store that is not the project's.
    """
    configured = read_settings(["directory"]).get("directory")
    named = os.environ.get("AGENTRAFT_HOME") if configured is None else str(configured.value)
    if named:
        return _outside_ray_cache(Path(named))
    default = project_directory() / _NAME
    here = Path(_NAME)
    # A new settings file changes the project's directory, and a new store would repeat effects.
    if any(here.glob("appendonly*")) and here.resolve() != default.resolve():
        raise InvalidConfig(
            f"The embedded store must have one location, got {default} from the settings file and "
            f"a store in {here.resolve()}. Set directory in the settings file, or AGENTRAFT_HOME."
        )
    return _outside_ray_cache(default)


def data_directory(wanted: Path | str | None = None) -> Path:
    """Return the absolute path of the given data directory, or of the default one.

    A path inside Ray's temporary copy of a job's code is redirected to `~/.agentraft`, with a
    warning.
    """
    return _outside_ray_cache(Path(wanted if wanted is not None else default_directory())).resolve()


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
