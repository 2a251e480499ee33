"""The circuit breakers for the model endpoints that verifiers call."""

import itertools
import time
from collections.abc import Callable
from typing import NamedTuple

from agentraft_ray._core.compiler.compiled_pipeline import Breakers
from agentraft_ray._core.protocol.data.messages import (
    AcquirePermit,
    Call,
    PermitDenied,
    PermitGranted,
)
from agentraft_ray._core.worker.local_breakers import LocalBreakers
from agentraft_ray._providers.endpoint import Outcome
from agentraft_ray._util.identity import OwnerToken
from agentraft_ray.breaker._scoped import BreakerPolicy, provider_policy
from agentraft_ray.limits import ProviderLimits

_MIN_RETRY_S = 0.01


class _GrantedPermit(NamedTuple):
    breakers: Breakers
    permit: object


class ProcessGuard:
    """A set of breakers with one per endpoint, whose state is kept in this process.

    All event loops of the process share it, because providers limit accounts rather than loops.
    """

    def __init__(self, clock: Callable[[], float] = time.time, owner: str = "process") -> None:
        self._clock = clock
        self._token = OwnerToken(1, owner)
        self._breakers: dict[BreakerPolicy, Breakers] = {}
        self._numbers = itertools.count(1)

    async def enter(self, endpoint: str, limits: ProviderLimits) -> object | float:
        """Return a permit to call the endpoint, or the seconds to wait before retrying."""
        breakers = self._get_or_create_breakers(limits)
        number = next(self._numbers)
        call = Call(self._token, number)
        command = AcquirePermit(call, endpoint, f"{self._token.owner}/{number}")
        answer = breakers.acquire(command, "", self._clock()) or await self._reply(breakers, call)
        if isinstance(answer, PermitGranted):
            return _GrantedPermit(breakers, answer.permit)
        return max(_MIN_RETRY_S, answer.retry_at - self._clock())

    def leave(self, permit: object, outcome: Outcome) -> None:
        """Report the outcome of a call made under a permit from `enter`."""
        assert isinstance(permit, _GrantedPermit)
        permit.breakers.settle(permit.permit, outcome, self._clock())

    def open_for(self, endpoint: str, limits: ProviderLimits, for_s: float) -> None:
        """Open the endpoint's breaker for `for_s` seconds."""
        self._get_or_create_breakers(limits).open_for(endpoint, for_s)

    def _get_or_create_breakers(self, limits: ProviderLimits) -> Breakers:
        policy = provider_policy(limits)
        # If two threads create the breakers concurrently, both use the same object.
        return self._breakers.get(policy) or self._breakers.setdefault(policy, self._create(policy))

    def _create(self, policy: BreakerPolicy) -> Breakers:
        return LocalBreakers(policy, None, self._clock)

    async def _reply(self, breakers: Breakers, call: Call) -> PermitGranted | PermitDenied:
        """Wait for the reply of remote breakers. Local breakers always reply immediately."""
        raise NotImplementedError
