"""Circuit breakers: a plain breaker, and scoped breakers that many runs share.

Both are state machines without I/O.
"""

from agentraft_ray.breaker._plain import BreakerState, CircuitBreaker
from agentraft_ray.breaker._scoped import (
    BreakerPolicy,
    Denied,
    LocalPermit,
    Outcome,
    Permit,
    ScopedBreakers,
    ScopeStatus,
    provider_policy,
)
from agentraft_ray.limits import RetryPolicy

__all__ = [
    "BreakerPolicy",
    "BreakerState",
    "CircuitBreaker",
    "Denied",
    "LocalPermit",
    "Outcome",
    "Permit",
    "RetryPolicy",
    "ScopeStatus",
    "ScopedBreakers",
    "provider_policy",
]
