"""A program that stops an embedded server once its data directory has been deleted.

Its arguments are the server's process id, and the descriptors of a connection to the server and of
a file in the directory. It ends with the server, and imports only the standard library so that it
stays small.
"""

import os
import select
import signal
import sys

_POLL_S = 1.0


def watch(pid: int, connection: int, file: int) -> None:
    """Wait until the server closes the connection, and kill it if the file is deleted."""
    closed = select.poll()
    closed.register(connection, select.POLLIN)
    while not closed.poll(_POLL_S * 1000):
        if not os.fstat(file).st_nlink:
            # A shutdown would remove the socket of a new server in a directory of the same name.
            os.kill(pid, signal.SIGKILL)


if __name__ == "__main__" and os.fork() == 0:  # The starter then has no child to wait for.
    watch(*map(int, sys.argv[1:]))
