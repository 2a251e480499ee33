"""Detection of a Ray job and of its temporary working directory, without importing Ray.

Ray deletes a job's copy of the code, so `~/.agentraft` stands in for the `.agentraft` of that copy
when the job looks for its embedded store.
"""

import os
from itertools import pairwise
from pathlib import Path

from agentraft_ray.errors import InvalidConfig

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


def require_permanent(name: str, path: str | os.PathLike[str]) -> None:
    """Raise `InvalidConfig` if Ray will delete `path`, the value of the option `name`."""
    if path_in_ray_cache(path) is not None:
        raise InvalidConfig(
            f"{name} must be outside the job's working directory, which Ray deletes, got {path}. "
            "Pass an absolute path on shared storage."
        )
