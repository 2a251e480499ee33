"""The breakers of providers' models, which all verifier actors of a cluster share."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import NamedTuple

from agentraft_ray._identity import OwnerToken
from agentraft_ray._protocol.messages import AcquirePermit, Call, PermitDenied, PermitGranted
from agentraft_ray._providers.endpoint import Outcome
from agentraft_ray.actors.breaker.client import ClusterBreakers
from agentraft_ray.actors.rpc.peer import Peer
from agentraft_ray.actors.rpc.timings import BreakerTimings
from agentraft_ray.breaker import BreakerPolicy, provider_policy
from agentraft_ray.limits import ProviderLimits

__all__ = ["ClusterGuard"]

_MIN_RETRY_S = 0.01
_Event = PermitGranted | PermitDenied


class _Leave(NamedTuple):
    breakers: ClusterBreakers
    permit: object


class ClusterGuard:
    """Permits are issued here while a scope is closed; the breaker actor decides when it opens, and
    who probes it.

    `client` names this incarnation of the process. Belongs to one event loop.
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
        self._asked: dict[int, asyncio.Future[_Event]] = {}
        self._number = 0

    async def enter(self, endpoint: str, limits: ProviderLimits) -> object | float:
        """See `EndpointGuard`."""
        breakers = self._of(limits)
        self._number += 1
        number = self._number
        command = AcquirePermit(
            Call(self._token, number), endpoint, f"{self._token.owner}/{number}"
        )
        answer = breakers.acquire(command, "", self._clock())
        if answer is None:
            waiting = self._asked[number] = asyncio.get_running_loop().create_future()
            try:
                answer = await waiting
            except asyncio.CancelledError:
                if waiting.done() and not waiting.cancelled():
                    self._give_back(breakers, waiting.result())
                raise
            finally:
                self._asked.pop(number, None)
        if isinstance(answer, PermitGranted):
            return _Leave(breakers, answer.permit)
        return max(_MIN_RETRY_S, answer.retry_at - self._clock())

    def leave(self, leave: object, outcome: Outcome) -> None:
        """See `EndpointGuard`."""
        assert isinstance(leave, _Leave)
        leave.breakers.settle(leave.permit, outcome, self._clock())

    def shut(self, endpoint: str, limits: ProviderLimits, for_s: float) -> None:
        """See `EndpointGuard`."""
        self._of(limits).shut(endpoint, for_s)

    async def close(self) -> None:
        """Send what is not reported yet, and stop."""
        for breakers in self._breakers.values():
            await breakers.close()

    def _of(self, limits: ProviderLimits) -> ClusterBreakers:
        policy = provider_policy(limits)
        found = self._breakers.get(policy)
        if found is None:
            made = ClusterBreakers(
                self._peer,
                policy,
                self._token.owner,
                lambda event: self._answered(made, event),
                timings=self._timings,
                clock=self._clock,
            )
            found = self._breakers[policy] = made
            found.start()
        return found

    def _answered(self, breakers: ClusterBreakers, event: _Event) -> None:
        waiting = self._asked.get(event.call.number)
        if waiting is not None and not waiting.done():
            waiting.set_result(event)
        else:
            self._give_back(breakers, event)

    def _give_back(self, breakers: ClusterBreakers, event: _Event) -> None:
        """Release an unused permit. Otherwise the scope would wait until its probe expires."""
        if isinstance(event, PermitGranted):
            breakers.settle(event.permit, "released", self._clock())
