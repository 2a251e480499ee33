"""The rules that decide whether a model has replicas. This module performs no I/O.

A model runs while the fleet's table keeps it, or while a process has a lease on it. Leases expire,
so a process that dies leaves no GPU reserved.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass

from msgspec.structs import replace

from agentraft_ray._serving.settings import EngineSettings, Scaling

RENEWAL_S = 30.0
"""How long a process that is using a model may stay silent."""

_RETURN_S = 90.0  # Longer than the longest pause of a run that waits for an outage to end.
_RETIRED_S = 5.0  # Verdicts that started with a replaced version may still send requests.
_FLEET = "fleet"  # The user of the leases that no process has requested.


@dataclass
class _Lease:
    until_s: float
    requests: int = 0
    replicas: int = 1
    is_waiting: bool = False  # Whether the user has found the server not ready.


class Demand:
    """The users of one server.

    Args:
        idle_s: How long the server is kept after its last use.

    Attributes:
        kept: The settings with which the fleet's table keeps the server.
    """

    def __init__(self, idle_s: float) -> None:
        self.kept: list[EngineSettings] = []
        self._idle_s = idle_s
        self._leases: dict[tuple[str, EngineSettings], _Lease] = {}
        self._limit: _Lease | None = None
        self._retired_until_s = -math.inf

    @property
    def engines(self) -> list[EngineSettings]:
        """The settings of all users."""
        return [*self.kept, *(engine for _, engine in self._leases)]

    @property
    def requests(self) -> int:
        """The number of waiting and running requests."""
        return sum(lease.requests for lease in self._leases.values())

    @property
    def return_s(self) -> float:
        """The time within which the runs that wait for the server send their next request."""
        return _RETURN_S if any(lease.is_waiting for lease in self._leases.values()) else 0.0

    @property
    def is_displaced(self) -> bool:
        """Whether the server has given all its GPUs to a newer version."""
        return self._limit is not None and self._limit.replicas == 0

    def use(
        self, user: str, engine: EngineSettings, requests: int, now_s: float, *, is_ready: bool
    ) -> None:
        """Record that a process has used the model, and has `requests` open requests."""
        if requests:
            keep_s = max(self._idle_s, RENEWAL_S)
        elif now_s < self._retired_until_s:
            keep_s = min(self._idle_s, _RETIRED_S)
        else:
            keep_s = self._idle_s if is_ready else max(self._idle_s, _RETURN_S)
        self._leases[user, engine] = _Lease(now_s + keep_s, requests, is_waiting=not is_ready)
        if is_ready and requests:  # The runs that waited for the start have begun to return.
            self._shorten(now_s + self._idle_s)

    def hold(self, user: str, engine: EngineSettings, replicas: int, until_s: float) -> None:
        """Keep a number of replicas, whether or not they receive requests."""
        self._leases[user, engine] = _Lease(until_s, replicas=replicas)
        self._limit = None  # A rollback needs the server that it has just replaced.

    def prolong(self, now_s: float) -> None:
        """Restart the idle time of a server that has users and is not being replaced."""
        if self._limit is None and now_s >= self._retired_until_s:
            for _, engine in list(self._leases):
                self._leases[_FLEET, engine] = _Lease(now_s + self._idle_s)

    def limit(self, replicas: int, until_s: float) -> None:
        """Allow at most this number of replicas for a while."""
        self._limit = _Lease(until_s, replicas=replicas)

    def retire(self, now_s: float) -> None:
        """Release the server soon after its last request, because its version was replaced."""
        self._retired_until_s = now_s + RENEWAL_S
        self._shorten(now_s + _RETIRED_S)

    def expire(self, now_s: float) -> None:
        """Forget the leases that have ended."""
        self._leases = {key: lease for key, lease in self._leases.items() if lease.until_s > now_s}
        if self._limit is not None and self._limit.until_s <= now_s:
            self._limit = None

    def scaling(self) -> Scaling | None:
        """Return the server's scaling rule, or None if it should have no replicas."""
        if not self.engines or self.is_displaced:
            return None
        rule = _merge_scaling([engine.scaling for engine in self.engines])
        most = min(rule.max_replicas, self._limit.replicas) if self._limit else rule.max_replicas
        least = max([rule.min_replicas or 1, *(lease.replicas for lease in self._leases.values())])
        return replace(rule, min_replicas=min(least, most), max_replicas=most)

    def _shorten(self, until_s: float) -> None:
        for lease in self._leases.values():
            if not lease.requests:
                lease.until_s = min(lease.until_s, until_s)


def _merge_scaling(rules: Collection[Scaling]) -> Scaling:
    """Merge the scaling settings of models that share a server, favoring more replicas."""
    return Scaling(
        min_replicas=max(rule.min_replicas or 0 for rule in rules),
        max_replicas=max(rule.max_replicas for rule in rules),
        target_queue_depth=min(rule.target_queue_depth for rule in rules),
        scale_up_after_s=min(rule.scale_up_after_s for rule in rules),
        scale_down_after_s=max(rule.scale_down_after_s for rule in rules),
    )
