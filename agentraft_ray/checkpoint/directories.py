"""Where an embedded store keeps its data: in the project, or in AGENTRAFT_HOME, but never in a
directory that Ray deletes.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path

__all__ = ["data_directory", "default_directory"]

_log = logging.getLogger("agentraft_ray")

_NAME = ".agentraft"
# Below it is a directory for each version of a job's code, which Ray deletes.
_RAY_CACHE = ("runtime_resources", "working_dir_files")
_warned: set[Path] = set()


def default_directory() -> Path:
    """AGENTRAFT_HOME if it is set, else `.agentraft`: in the working directory, or of the user
    where that is a copy of a job's code.
    """
    home = os.environ.get("AGENTRAFT_HOME")
    return Path(home) if home else _lasting(Path(_NAME))


def data_directory(wanted: Path | str | None = None) -> Path:
    """The absolute path of the directory that is wanted, or of the default one. If the directory is
    in a copy of a job's code, which Ray deletes, the data goes into the user's `.agentraft`
    instead, and the log says so.
    """
    return _lasting(Path(wanted if wanted is not None else default_directory())).resolve()


def _lasting(path: Path) -> Path:
    full = path.resolve()
    parts = full.parts
    at = next(
        (number for number in range(len(parts)) if parts[number : number + 2] == _RAY_CACHE), None
    )
    if at is None:
        return path
    inside = parts[at + 3 :]  # of the copy
    found = Path.home().joinpath(_NAME, *(inside[1:] if inside[:1] == (_NAME,) else inside))
    if full not in _warned:
        _warned.add(full)
        _log.warning(
            "runs are kept in %s: the job's working directory is a copy that Ray deletes with its "
            "code. AGENTRAFT_HOME names another place",
            found,
        )
    return found
