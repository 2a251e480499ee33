"""Runs a command so that none of its processes outlives the owner.

Usage: ``python -I watchdog.py FOLDER COMMAND...``

The owner starts this script in a new session, with a pipe as standard input. The script forks a
watchdog and then becomes the command. When the pipe closes, or the owner or the command ends, the
watchdog removes FOLDER and kills the process group.

The watchdog is a grandchild of the owner because Ray kills the direct children of an actor that
exits.
"""

import os
import select
import shutil
import signal
import sys

_POLL_S = 0.5


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return True


def _watch(owner: int, server: int, folder: str) -> None:
    try:
        # A forked child of the owner keeps the pipe open, so the owner is polled too.
        while (
            os.getppid() == server and _exists(owner) and not select.select([0], [], [], _POLL_S)[0]
        ):
            pass
        shutil.rmtree(folder, ignore_errors=True)
    finally:
        os.killpg(0, signal.SIGKILL)


def _main(folder: str, *command: str) -> None:
    owner = os.getppid()
    server = os.getpid()
    if os.fork() == 0:
        _watch(owner, server, folder)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.execvp(command[0], command)  # noqa: S606


if __name__ == "__main__":
    _main(*sys.argv[1:])
