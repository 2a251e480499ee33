"""Queue ordering that puts interactive runs ahead of batch runs."""

import bisect
from collections import deque
from collections.abc import Callable


def enqueue[T](queue: deque[T], item: T, is_batch: Callable[[T], bool]) -> None:
    """Append a batch item to the queue, or insert any other item before all batch items."""
    if queue and is_batch(queue[-1]) and not is_batch(item):
        bisect.insort(queue, item, key=is_batch)
    else:
        queue.append(item)
