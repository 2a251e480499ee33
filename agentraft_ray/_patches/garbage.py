"""The garbage collector's setting for processes that keep many runs in progress.

By default, Python traverses the objects of each run several times while the run waits for its
model, although reference counting frees nearly all of them. That took a fifth of a batch's CPU.
"""

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_THRESHOLD = 50_000  # new objects that are still alive


def collect_rarely() -> None:
    """Raise the threshold of the youngest generation, unless it is higher or disabled."""
    if 0 < gc.get_threshold()[0] < _THRESHOLD:
        gc.set_threshold(_THRESHOLD)


@contextmanager
def collecting_rarely() -> Iterator[None]:
    """Call `collect_rarely`, and restore the threshold afterwards if that call has changed it."""
    before = gc.get_threshold()[0]
    collect_rarely()
    try:
        yield
    finally:
        if gc.get_threshold()[0] == _THRESHOLD:
            gc.set_threshold(before)
