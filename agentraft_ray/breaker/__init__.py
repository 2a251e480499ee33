"""Circuit breakers. The runtime's own breakers, which many runs share, are in `_scoped`.

Both kinds are state machines without I/O.
"""

from agentraft_ray.breaker._plain import BreakerState, CircuitBreaker
from agentraft_ray.limits import RetryPolicy

__all__ = [
    "BreakerState",
    "CircuitBreaker",
    "RetryPolicy",
]
