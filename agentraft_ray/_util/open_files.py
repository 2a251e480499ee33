"""The process's limit on open files, which also limits its connections."""

from __future__ import annotations

import resource

# With a higher limit, subprocesses are slow to close inherited descriptors.
_MAX_OPEN_FILES = 65_536


def raise_open_file_limit() -> int:
    """Raise the soft limit to the hard limit, up to 65,536, and return that number of files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return wanted
