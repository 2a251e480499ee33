"""Circuit breakers for model providers, shared by all verifier actors of a cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import NamedTuple

from agentraft_ray._protocol.messages import AcquirePermit, Call, PermitDenied, PermitGranted
from agentraft_ray._providers.endpoint import Outcome
from agentraft_ray._util.identity import OwnerToken
from agentraft_ray.actors.breaker.client import ClusterBreakers
from agentraft_ray.actors.rpc.peer import Peer
from agentraft_ray.actors.rpc.timings import BreakerTimings
from agentraft_ray.breaker import BreakerPolicy, provider_policy
from agentraft_ray.limits import ProviderLimits

__all__ = ["ClusterGuard"]

_MIN_RETRY_S = 0.01
_Event = PermitGranted | PermitDenied


class _HeldPermit(NamedTuple):
    breakers: ClusterBreakers
    permit: object


class ClusterGuard:
    """The circuit breakers of model endpoints, backed by the cluster's breaker actor.

    Permits are issued locally while a breaker is closed. The actor decides when a breaker opens and
    which request probes it. `client` identifies this process and changes when it restarts. Use an
    instance from one event loop only.
    """

    def __init__(
        self,
        peer: Peer,
        client: str,
        *,
        timings: BreakerTimings | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._peer = peer
        self._token = OwnerToken(1, client)
        self._timings = timings
        self._clock = clock
        self._breakers: dict[BreakerPolicy, ClusterBreakers] = {}
        self._pending: dict[int, asyncio.Future[_Event]] = {}
        self._number = 0

    async def enter(self, endpoint: str, limits: ProviderLimits) -> object | float:
        """Return a permit to call the endpoint, or the seconds to wait before retrying."""
        breakers = self._breakers_for(limits)
        self._number += 1
        number = self._number
        command = AcquirePermit(
            Call(self._token, number), endpoint, f"{self._token.owner}/{number}"
        )
        answer = breakers.acquire(command, "", self._clock())
        if answer is None:
            waiting = self._pending[number] = asyncio.get_running_loop().create_future()
            try:
                answer = await waiting
            except asyncio.CancelledError:
                if waiting.done() and not waiting.cancelled():
                    self._release_unused(breakers, waiting.result())
                raise
            finally:
                self._pending.pop(number, None)
        if isinstance(answer, PermitGranted):
            return _HeldPermit(breakers, answer.permit)
        return max(_MIN_RETRY_S, answer.retry_at - self._clock())

    def leave(self, held: object, outcome: Outcome) -> None:
        """Report the outcome of a call made under a permit from `enter`."""
        assert isinstance(held, _HeldPermit)
        held.breakers.settle(held.permit, outcome, self._clock())

    def open_for(self, endpoint: str, limits: ProviderLimits, for_s: float) -> None:
        """Open the endpoint's breaker for `for_s` seconds."""
        self._breakers_for(limits).open_for(endpoint, for_s)

    async def close(self) -> None:
        """Flush unreported outcomes and stop the breaker clients."""
        for breakers in self._breakers.values():
            await breakers.close()

    def _breakers_for(self, limits: ProviderLimits) -> ClusterBreakers:
        policy = provider_policy(limits)
        found = self._breakers.get(policy)
        if found is None:
            created = ClusterBreakers(
                self._peer,
                policy,
                self._token.owner,
                lambda event: self._on_decision(created, event),
                timings=self._timings,
                clock=self._clock,
            )
            found = self._breakers[policy] = created
            found.start()
        return found

    def _on_decision(self, breakers: ClusterBreakers, event: _Event) -> None:
        waiting = self._pending.get(event.call.number)
        if waiting is not None and not waiting.done():
            waiting.set_result(event)
        else:
            self._release_unused(breakers, event)

    def _release_unused(self, breakers: ClusterBreakers, event: _Event) -> None:
        """Release an unused permit, so that a half-open breaker need not wait for it to expire."""
        if isinstance(event, PermitGranted):
            breakers.settle(event.permit, "released", self._clock())
