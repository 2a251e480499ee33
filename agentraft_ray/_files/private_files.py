"""Directories and files that only their owner can read. AgentRaft uses them for all data."""

import os
import stat
from pathlib import Path
from typing import IO, Any

from agentraft_ray.errors import InvalidConfig

FILE_UMASK = 0o077
"""The umask for child processes that write AgentRaft's files."""


def private_folder(path: Path, *, alone: bool = False) -> Path:
    """Create a folder that only its owner can access, and any missing parents.

    An existing folder is left unchanged.

    Args:
        path: The folder.
        alone: Whether to verify that the folder is private. Use this if other users can write to
            the parent folder, such as /tmp.

    Raises:
        InvalidConfig: `alone` is true, and another user owns the folder or can access it.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    path.mkdir(mode=0o700, exist_ok=True)
    found = path.lstat()
    if alone and (
        not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o077
    ):
        raise InvalidConfig(
            f"{path} belongs to another user or is accessible to other users. Remove it."
        )
    return path


def open_private(path: Path, mode: str) -> IO[Any]:
    """Open a file like `path.open(mode)`. A newly created file is readable only by its owner."""
    return open(path, mode, opener=lambda name, flags: os.open(name, flags, 0o600))


def sync_folder(folder: Path) -> None:
    """Make the creation, renaming and removal of a directory's files durable."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
