"""The limits on a command's memory and temporary files, which are measured through /proc.

A limit of `setrlimit` applies to each process alone, and also counts the address space that
runtimes and sanitizers only reserve. A cgroup would need rights that most workers lack.
"""

import os
import re
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from agentraft_ray._util.memory import total_memory_bytes

EXCESS = "error: The command was stopped at its limit on"
"""The start of the line that follows the output of a stopped command."""

_MEMORY_SHARE = 1 / 2
_FILES_SHARE = 1 / 4


def describe_excess(pid: int, memory_paths: Sequence[Path]) -> str:
    """Return the line for a process that has exceeded a limit with its descendants, or "".

    Args:
        pid: The command, or the bubblewrap that has started it.
        memory_paths: The file systems in its sandbox that keep their files in memory.
    """
    processes = _list_processes(pid)
    total_bytes = total_memory_bytes()
    # bubblewrap's child sees the host's file systems until it has started the command.
    files_bytes = _files_bytes(processes[1], memory_paths) if len(processes) > 2 else 0
    if files_bytes > (limit := total_bytes * _FILES_SHARE):
        return f"{EXCESS} temporary files, {limit / 1024**2:,.0f} MiB."
    limit = total_bytes * _MEMORY_SHARE
    # The first figure is cheap, but counts the pages that forked processes share many times.
    for file, field in (("status", "RssAnon"), ("smaps_rollup", "Pss_Anon")):
        if files_bytes + sum(_read_bytes(each, file, field) for each in processes) <= limit:
            return ""
    return f"{EXCESS} memory, {limit / 1024**2:,.0f} MiB."


def _list_processes(pid: int) -> list[int]:
    """Return a process and its descendants, parents first."""
    found = [pid]
    for parent in found:
        with suppress(OSError):  # It has just ended.
            for thread in os.listdir(f"/proc/{parent}/task"):
                children = Path(f"/proc/{parent}/task/{thread}/children").read_bytes()
                found += map(int, children.split())
    return found


def _files_bytes(pid: int, memory_paths: Sequence[Path]) -> int:
    used_bytes = 0
    for path in (f"/proc/{pid}/root{path}" for path in memory_paths):
        with suppress(OSError):
            if not os.path.islink(path):  # From here, a link would lead to the host's files.
                used_bytes += shutil.disk_usage(path).used
    return used_bytes


def _read_bytes(pid: int, file: str, field: str) -> int:
    try:
        text = Path(f"/proc/{pid}/{file}").read_text(errors="replace")
    except OSError:
        return 0
    found = re.search(rf"(?m)^{field}:\s*(\d+) kB", text)
    return int(found[1]) * 1024 if found else 0
