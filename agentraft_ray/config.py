"""`AgentRaftConfig`, which bundles common arguments of `wrap`."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from agentraft_ray.breaker import CircuitBreaker
from agentraft_ray.checkpoint.base import CheckpointStore
from agentraft_ray.limits import Limits, RetryPolicy
from agentraft_ray.pipeline._operations import VerifierLike

__all__ = ["AgentRaftConfig", "Limits", "RetryPolicy"]


@dataclass
class AgentRaftConfig:
    """A reusable subset of the arguments of `wrap`.

    Keyword arguments of `wrap` override these fields.

    Attributes:
        verifier: The verifier. None selects the default of `wrap`.
        store: The store. None selects the default of `wrap`. It must be None on a cluster.
        retry: The number of retries for each step, and the delay between them.
        breaker: One breaker for all steps, instead of one for each step. It must be None on a
            cluster.
        on_event: A sync or async function that receives every `Event`.
        rollback_on_failure: Whether to roll back to a checkpoint before a retry.
        limits: See `Limits`.
    """

    verifier: VerifierLike | None = None
    store: CheckpointStore | str | None = None
    retry: RetryPolicy = field(default_factory=RetryPolicy)
    breaker: CircuitBreaker | None = None
    on_event: Callable[[Any], Awaitable[None] | None] | None = None
    rollback_on_failure: bool = True
    limits: Limits = field(default_factory=Limits)
