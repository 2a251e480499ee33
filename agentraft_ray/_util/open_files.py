"""The process's limit on open files, which also limits its connections.

If a process runs out of open files or threads, the step waits without using an attempt, and its
batch lowers the concurrency.
"""

import errno
import resource

# With a higher limit, subprocesses are slow to close inherited descriptors.
_MAX_OPEN_FILES = 65_536
_EXHAUSTED = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS})


def is_exhaustion(error: BaseException) -> bool:
    """Return whether a system call has failed because too many files or threads are open."""
    if type(error) is RuntimeError:
        return str(error) == "can't start new thread"
    return isinstance(error, OSError) and error.errno in _EXHAUSTED


def raise_open_file_limit() -> int:
    """Raise the soft limit to the hard limit, up to 65,536, and return that number of files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return wanted
