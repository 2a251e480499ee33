"""A limit on the checks whose commands run at the same time in this process.

A worker runs one check per core at a time, and at least four. `timeout_s` starts with the command,
so waiting for other checks does not reject a folder.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_POLL_S = 0.2


class Slots:
    """A semaphore that serves the newest waiter first.

    A verdict has a deadline. In a long queue, the oldest waiter would always start just before its
    deadline, and no command would ever finish.
    """

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: list[object] = []
        self._changed = threading.Condition()

    @contextmanager
    def hold(self, is_over: Callable[[], bool]) -> Iterator[None]:
        """Block until a slot is free. Raise TimeoutError once `is_over` returns True."""
        with self._changed:
            self._waiting.append(ticket := object())
            try:
                while not (self._free and self._waiting[-1] is ticket):
                    if is_over():
                        raise TimeoutError("The check has ended before its command could start.")
                    self._changed.wait(_POLL_S)
                self._free -= 1
            finally:
                self._waiting.remove(ticket)
                self._changed.notify_all()
        try:
            yield
        finally:
            with self._changed:
                self._free += 1
                self._changed.notify_all()


# Otherwise the rows of a batch would slow each other's tests, until correct edits time out.
check_slots = Slots(max(4, os.cpu_count() or 1))
