"""The description of a pool of actors, and the rule for its size. This module does no I/O.

A pending actor is the request for a node, so it has no timeout. Coordinators are only added. A
client that knows fewer of them is still correct, because the store decides who owns a run.
"""

import math
from collections import deque
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from agentraft_ray.actors.load import SATURATED

_SUSTAINED_S = 5.0  # A shorter burst of CPU use, such as an import, adds no actor.
_TARGET_LOAD = 0.5  # A pool shrinks only as far as its actors stay below this load.
_MIN_GROWTH = 4  # The number of actors that a queue may request at once, even in a small pool.


class PoolSpec(msgspec.Struct, frozen=True):
    """A set of interchangeable actors.

    Attributes:
        role: The key of the actors' class in `options.CLASSES`.
        min_size: The number of actors that run even without work.
        max_size: The largest number of actors.
        scaling: With "load", actors share their time among requests, and are added while they are
            short of CPU. With "queue", each request needs an actor. "shards" is like "load", but
            callers address the actors by number, so the pool never shrinks. "single" is one actor
            without a number.
        options: The Ray options of each actor, or None while they are unknown.
        is_pinned: Whether the actors must stay on the controller's node.
        timeout_s: The time after which an unresponsive actor is restarted.
    """

    role: str
    min_size: int = 1
    max_size: int = 1
    scaling: Literal["load", "queue", "shards", "single"] = "single"
    options: dict[str, Any] | None = {}
    is_pinned: bool = False
    timeout_s: float = 30.0

    @property
    def has_fixed_names(self) -> bool:
        """Whether a replacement actor must reuse its predecessor's name."""
        return self.scaling in {"shards", "single"}


class Usage(NamedTuple):
    """The open requests of an actor, and the moving average of its `load_between`."""

    requests: int = 0
    load: float = 0.0


class Sizer:
    """The size of one pool: the largest number of actors that it has recently needed."""

    def __init__(self, size: int, now_s: float) -> None:
        self._peaks = deque([(now_s, size)])  # Times increase and sizes decrease.
        self._unsaturated_at_s = now_s

    def size(
        self, spec: PoolSpec, ready: Sequence[Usage], waiting: int, now_s: float, idle_s: float
    ) -> int:
        """Return the wanted size, given the running actors and the requests that wait for one."""
        needed = self._count_needed(spec, ready, waiting, now_s)
        peaks = self._peaks
        while peaks and peaks[-1][1] <= needed:
            peaks.pop()
        peaks.append((now_s, needed))
        while now_s - peaks[0][0] > idle_s and not spec.has_fixed_names:
            peaks.popleft()
        return max(spec.min_size, min(spec.max_size, peaks[0][1]))

    def _count_needed(
        self, spec: PoolSpec, ready: Sequence[Usage], waiting: int, now_s: float
    ) -> int:
        # Growth is relative to the running actors, which limits the requests for nodes.
        count = len(ready)
        if spec.scaling == "queue":
            busy = sum(usage.requests > 0 for usage in ready)
            return min(busy + waiting, count + max(count, _MIN_GROWTH))
        requests = waiting + sum(usage.requests for usage in ready)
        load = sum(usage.load for usage in ready if usage.requests)
        if load <= SATURATED * count:
            self._unsaturated_at_s = now_s
        if now_s - self._unsaturated_at_s >= _SUSTAINED_S:
            return min(requests, count + 1 if spec.has_fixed_names else 2 * count)
        return max(min(requests, 1), min(count, math.ceil(load / _TARGET_LOAD)))
