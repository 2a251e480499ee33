"""Directories and files that only their owner can read, for everything that a run, a server or a
command writes to a disk.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import IO, Any

from agentraft_ray.errors import InvalidConfig

__all__ = ["FILE_UMASK", "open_private", "private_folder"]

FILE_UMASK = 0o077
"""For programs that write files of ours."""


def private_folder(path: Path, *, alone: bool = False) -> Path:
    """Make a folder, with those above it, which only its owner can enter. One that exists stays as
    it is.

    `alone`: others can write to the folder above, as to /tmp. Raises InvalidConfig where another
    user has made the folder, or can enter it.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    path.mkdir(mode=0o700, exist_ok=True)
    found = path.lstat()
    if alone and (
        not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o077
    ):
        raise InvalidConfig(f"{path} belongs to another user or is open to others: remove it")
    return path


def open_private(path: Path, mode: str) -> IO[Any]:
    """`path.open(mode)`; a file that this makes can be read by its owner alone."""
    return open(path, mode, opener=lambda name, flags: os.open(name, flags, 0o600))
