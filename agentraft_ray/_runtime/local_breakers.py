"""The circuit breakers of runs that execute in this process."""

from __future__ import annotations

import threading
import time
from typing import Any

from agentraft_ray._outages import SCOPE
from agentraft_ray._protocol.messages import (
    AcquirePermit,
    PermitDenied,
    PermitGranted,
)
from agentraft_ray.breaker import (
    BreakerPolicy,
    BreakerState,
    CircuitBreaker,
    LocalPermit,
    Permit,
    ScopedBreakers,
    ScopeStatus,
)
from agentraft_ray.errors import (
    CircuitBreakerOpen,
)

__all__ = ["LocalBreakers"]

# While one attempt tries whether the trouble is over, the others ask again after this.
_SOON_S = 1.0


class LocalBreakers:
    """The breakers of one process: the scoped ones, and the plain one where the user passed it."""

    def __init__(self, policy: BreakerPolicy, plain: CircuitBreaker | None) -> None:
        self._scoped = ScopedBreakers(policy)
        self._plain = plain
        self._turn = threading.Lock()  # event loops in several threads may share them

    def acquire(
        self, command: AcquirePermit, run_id: str, now: float
    ) -> PermitGranted | PermitDenied:
        """A permit for an attempt, or when to ask again."""
        with self._turn:
            # It counts what steps do, not what they wait for.
            if self._plain is not None and not command.scope.startswith(SCOPE):
                try:
                    self._plain.check()
                except CircuitBreakerOpen as refused:
                    return PermitDenied(command.call, "run", now + refused.fields["retry_after_s"])
            generation = self._scoped.closed_generation(command.scope)
            if generation is not None:
                return PermitGranted(
                    command.call, LocalPermit(command.scope, generation, command.attempt_id, run_id)
                )
            answer = self._scoped.acquire(
                command.scope, command.attempt_id, command.call.token.owner, run_id, now
            )
            if isinstance(answer, Permit):
                return PermitGranted(command.call, answer, answer.probe)
            # The current probe may close it at any moment.
            if self._scoped.state(command.scope, now) is BreakerState.HALF_OPEN:
                return PermitDenied(
                    command.call, answer.scope, min(answer.retry_at_s, now + _SOON_S), is_tried=True
                )
            return PermitDenied(command.call, answer.scope, answer.retry_at_s)

    def standings(self, now: float) -> dict[str, tuple[ScopeStatus, int, int]]:
        """See `ScopedBreakers.standings`."""
        with self._turn:
            return self._scoped.standings(now)

    def settle(self, permit: Any, outcome: Any, now: float) -> None:
        """Count how an attempt ended."""
        with self._turn:
            if type(permit) is not LocalPermit:
                self._scoped.settle(permit, outcome, now)
            elif outcome == "failure" or (
                outcome == "success" and not self._scoped.is_healthy(permit.scope)
            ):
                self._scoped.observe(
                    permit.scope,
                    permit.generation,
                    permit.attempt_id,
                    permit.run_id,
                    outcome == "failure",
                    now,
                )
            if self._plain is not None and outcome == "success":
                self._plain.record_success()
            elif self._plain is not None and outcome in {"failure", "error"}:
                self._plain.record_failure()

    def shut(self, scope: str, for_s: float) -> None:
        """Keep the breaker open for so long."""
        with self._turn:
            self._scoped.shut(scope, for_s, time.time())
