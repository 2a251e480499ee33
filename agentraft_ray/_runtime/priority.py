"""Keeps the work of other runs ahead of that of batches in a queue."""

from __future__ import annotations

import bisect
from collections import deque
from collections.abc import Callable
from typing import TypeVar

__all__ = ["enqueue"]

T = TypeVar("T")


def enqueue(queue: deque[T], item: T, is_batch: Callable[[T], bool]) -> None:
    """Add an item at the end of the queue if it belongs to a batch, and otherwise before all that
    do.
    """
    if queue and is_batch(queue[-1]) and not is_batch(item):
        bisect.insort(queue, item, key=is_batch)
    else:
        queue.append(item)
