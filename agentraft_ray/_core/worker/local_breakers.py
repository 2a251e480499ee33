"""The circuit breakers of runs that execute in this process."""

import threading
import time
from collections.abc import Callable
from typing import Any

from agentraft_ray._core.protocol.data.messages import (
    AcquirePermit,
    PermitDenied,
    PermitGranted,
)
from agentraft_ray._util.outages import SCOPE
from agentraft_ray.breaker import BreakerState, CircuitBreaker
from agentraft_ray.breaker._effect_health import EffectHealth
from agentraft_ray.breaker._scoped import (
    BreakerPolicy,
    Denied,
    LocalPermit,
    Permit,
    ScopedBreakers,
    ScopeStatus,
)
from agentraft_ray.breaker._step_health import StepHealth
from agentraft_ray.errors import (
    CircuitBreakerOpen,
)

# While a probe is in flight, other attempts request a permit again after this delay.
_SOON_S = 1.0
_PLAIN_FAILURES = frozenset({"failure", "rejected", "exhausted", "disputed", "error"})


class LocalBreakers:
    """The circuit breakers of one process, by scope, plus any `CircuitBreaker` from the user.

    A child pipeline uses the breakers of its `parent` for services and effects. A step may build a
    new child pipeline for each run, but all of them call the same services.
    """

    def __init__(
        self,
        policy: BreakerPolicy,
        plain: CircuitBreaker | None,
        clock: Callable[[], float] | None = None,
        parent: LocalBreakers | None = None,
    ) -> None:
        self.effect_health: EffectHealth = parent.effect_health if parent else EffectHealth()
        self._parent = parent
        self._scoped = ScopedBreakers(policy)
        self._plain = plain
        self._clock = clock
        self._health = StepHealth(policy)
        self._turn = threading.Lock()  # Event loops in several threads may share the breakers.

    def acquire(
        self, command: AcquirePermit, run_id: str, now: float
    ) -> PermitGranted | PermitDenied:
        """Grant a permit for an attempt, or deny it with a time to retry."""
        if self._parent and command.scope.startswith(SCOPE):
            return self._parent.acquire(command, run_id, now)
        with self._turn:
            # The user's breaker applies only to steps, not to probes of unavailable services.
            if self._plain is not None and not command.scope.startswith(SCOPE):
                try:
                    self._plain.check()
                except CircuitBreakerOpen as refused:
                    return PermitDenied(command.call, "run", now + refused.fields["retry_after_s"])
            answer = self._scoped.acquire(
                command.scope, command.attempt_id, command.call.token.owner, run_id, now
            )
            if isinstance(answer, LocalPermit) and not command.is_retry:
                self._health.start(answer)
            if not isinstance(answer, Denied):
                return PermitGranted(command.call, answer, isinstance(answer, Permit))
            # The current probe may close the breaker at any moment.
            if self._scoped.state(command.scope, now) is BreakerState.HALF_OPEN:
                return PermitDenied(
                    command.call, answer.scope, min(answer.retry_at_s, now + _SOON_S), is_tried=True
                )
            return PermitDenied(command.call, answer.scope, answer.retry_at_s)

    def statuses(self, now: float) -> dict[str, tuple[ScopeStatus, int, int]]:
        """Return the status of the breaker of each scope."""
        with self._turn:
            return self._scoped.statuses(now)

    def settle(self, permit: Any, outcome: Any, now: float) -> None:
        """Record the outcome of an attempt."""
        if self._parent and permit.scope.startswith(SCOPE):
            self._parent.settle(permit, outcome, now)
            return
        with self._turn:
            if type(permit) is LocalPermit and self._health.settle(permit, outcome):
                self._scoped.open_for(permit.scope, self._scoped.policy.cooldown_s, now)
            elif outcome != "success" or not self._scoped.is_healthy(permit.scope):
                self._scoped.settle(permit, outcome, now)
            if self._plain is not None and outcome == "success":
                self._plain.record_success()
            elif self._plain is not None and outcome in _PLAIN_FAILURES:
                self._plain.record_failure()

    def open_for(self, scope: str, for_s: float) -> None:
        """Open the breaker of `scope` for `for_s` seconds."""
        if self._parent and scope.startswith(SCOPE):
            self._parent.open_for(scope, for_s)
            return
        with self._turn:
            self._scoped.open_for(scope, for_s, (self._clock or time.time)())
