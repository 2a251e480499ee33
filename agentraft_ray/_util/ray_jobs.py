"""Detection of a Ray job and of its temporary working directory, without importing Ray."""

from __future__ import annotations

import os
from itertools import pairwise
from pathlib import Path

from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import InvalidConfig

__all__ = ["in_ray_job", "path_in_ray_cache", "require_permanent", "warn_if_temporary"]

# Ray keeps a temporary copy of each job's code in a folder under this path.
_RAY_CACHE = ("runtime_resources", "working_dir_files")


def in_ray_job() -> bool:
    """Return True in the entry point of `ray job submit`, whose output is the job's log."""
    return "RAY_JOB_CONFIG_JSON_ENV_VAR" in os.environ


def path_in_ray_cache(path: str | os.PathLike[str]) -> Path | None:
    """Return a path relative to Ray's copy of a working directory, or None if it is elsewhere."""
    parts = Path(path).resolve().parts
    pairs = list(pairwise(parts))
    if "://" in os.fspath(path) or _RAY_CACHE not in pairs:
        return None
    return Path(*parts[pairs.index(_RAY_CACHE) + 3 :])


def warn_if_temporary(path: str | os.PathLike[str]) -> None:
    """Log a warning if Ray will delete a file that is about to be written."""
    if path_in_ray_cache(path) is not None:
        warn_once(
            "%s is in Ray's temporary copy of the working directory, so it will not appear in "
            "your project, and Ray will delete it. Use an absolute path on shared storage.",
            str(Path(path).resolve()),
        )


def require_permanent(name: str, path: str | os.PathLike[str]) -> None:
    """Raise `InvalidConfig` if Ray will delete `path`, the value of the option `name`."""
    if path_in_ray_cache(path) is not None:
        raise InvalidConfig(
            f"{name} must be outside the job's working directory, which Ray deletes, got {path}. "
            "Pass an absolute path on shared storage."
        )
