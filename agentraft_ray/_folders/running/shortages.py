"""The messages of a command that lacks disk space, memory, write access or a network.

Such a message does not count if it is only a warning.
"""

import re
import shutil
import tempfile
from typing import NamedTuple

from agentraft_ray._folders.running.usage import EXCESS
from agentraft_ray._folders.value import Folder, entries_of

_MIN_FREE_BYTES = 64 * 1024**2
# A tool that only warns has continued, but pip warns of the very error that ends it.
_HARMLESS_LINE = re.compile(r"(?i)^(?!.*retrying).*(warn|skipped|xfail)")


class Shortage(NamedTuple):
    """A resource that a command may lack, the pattern of its errors, and the remedy."""

    resource: str
    pattern: str
    remedy: str


DISK = Shortage(
    "disk space",
    r"(?i:no space left on device|disk quota exceeded)|\bE(NOSPC|DQUOT)\b",
    "Free some space, or set TMPDIR to another directory.",
)
_SHORTAGES = (
    DISK,
    Shortage(
        "memory",
        EXCESS,
        "Let it start fewer processes or write fewer temporary files, or use a larger node.",
    ),
    Shortage(
        "write access",
        r"(?i:read-only file system)|\bEROFS\b",
        "Add the path to write=, or let the command write elsewhere.",
    ),
    Shortage(
        "a network",
        r"(?i:temporary failure in name resolution|could(n't| not) resolve host"
        r"|network is unreachable|network connectivity is disabled|you're using offline mode"
        r"|--offline was specified)|\b(EAI_AGAIN|ENETUNREACH)\b",
        "Install its dependencies first, or pass network=True and check the connection.",
    ),
)


def find_shortages(output: str, folder: Folder) -> dict[Shortage, str]:
    """Return the shortages in the output of a failed command, each with the line that reports it.

    A test may simulate such an error, so it does not count if a file that the output names has it.
    """
    lines = [line for line in output.splitlines() if not _HARMLESS_LINE.match(line)]
    found = {}
    for shortage in _SHORTAGES:
        line = next((line for line in lines if re.search(shortage.pattern, line)), None)
        if line is not None and not _is_simulated(shortage, output, folder):
            found[shortage] = line.strip()
    return found


def _is_simulated(shortage: Shortage, output: str, folder: Folder) -> bool:
    entries = entries_of(folder)
    words = {word.removeprefix("./") for word in re.findall(r"[\w./-]+", output)}
    files = (entries[word].data for word in words if word in entries)
    return any(re.search(shortage.pattern.encode(), data) for data in files)


def is_disk_full() -> bool:
    """Return True if the disk of the working copies has hardly any space left."""
    return shutil.disk_usage(tempfile.gettempdir()).free < _MIN_FREE_BYTES
