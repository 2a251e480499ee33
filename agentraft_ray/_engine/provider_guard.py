"""The in-process circuit breakers for the model endpoints that verifiers call."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from agentraft_ray._providers.endpoint import Outcome
from agentraft_ray.breaker import (
    BreakerPolicy,
    BreakerState,
    Permit,
    ScopedBreakers,
    provider_policy,
)
from agentraft_ray.limits import ProviderLimits

__all__ = ["ProcessGuard"]

_SOON_S = 1.0  # the retry delay for other requests while one request probes a provider


class _HeldPermit(NamedTuple):
    breakers: ScopedBreakers
    permit: Permit


class ProcessGuard:
    """A set of breakers with one per endpoint.

    All event loops of the process share it, because providers limit accounts rather than loops.
    """

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._breakers: dict[BreakerPolicy, ScopedBreakers] = {}
        self._lock = threading.Lock()
        self._numbers = itertools.count()

    async def enter(self, endpoint: str, limits: ProviderLimits) -> object | float:
        """Return a permit to call the endpoint, or the seconds to wait before retrying."""
        now_s = self._clock()
        with self._lock:
            breakers = self._of(limits)
            answer = breakers.acquire(endpoint, str(next(self._numbers)), "process", "", now_s)
            if isinstance(answer, Permit):
                return _HeldPermit(breakers, answer)
            left_s = max(0.0, answer.retry_at_s - now_s)
            return (
                min(_SOON_S, left_s)
                if breakers.state(endpoint, now_s) is BreakerState.HALF_OPEN
                else left_s
            )

    def leave(self, held: object, outcome: Outcome) -> None:
        """Report the outcome of a call made under a permit from `enter`."""
        assert isinstance(held, _HeldPermit)
        with self._lock:
            held.breakers.settle(held.permit, outcome, self._clock())

    def open_for(self, endpoint: str, limits: ProviderLimits, for_s: float) -> None:
        """Open the endpoint's breaker for `for_s` seconds."""
        with self._lock:
            self._of(limits).open_for(endpoint, for_s, self._clock())

    def state(self, endpoint: str, limits: ProviderLimits | None = None) -> BreakerState:
        """Return the state of an endpoint's breaker."""
        with self._lock:
            return self._of(limits or ProviderLimits()).state(endpoint, self._clock())

    def _of(self, limits: ProviderLimits) -> ScopedBreakers:
        policy = provider_policy(limits)
        found = self._breakers.get(policy)
        if found is None:
            found = self._breakers[policy] = ScopedBreakers(policy)
        return found
