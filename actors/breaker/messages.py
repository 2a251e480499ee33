"""Messages between the breaker actor and its clients.

Times are relative because machines do not share a clock.
"""

import msgspec

from agentraft_ray.breaker import BreakerState
from agentraft_ray.breaker._scoped import LocalPermit, Outcome, Permit
from agentraft_ray.checkpoint._run_store import MAX_DOCUMENT_BYTES


class BreakerSettings(msgspec.Struct, frozen=True):
    """The settings of a `BreakerActor`."""

    document: str = "breakers"  # The name of the snapshot in the store.
    # The longest delay before outcomes are saved; state changes are saved immediately.
    write_every_s: float = 1.0
    store_wait_s: float = 2.0  # How long a reply waits for the store.
    # Beyond this, the least recently used policy without an open scope is evicted.
    max_policies: int = 256
    max_document_bytes: int = MAX_DOCUMENT_BYTES


class ProbeRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to run a step attempt as the trial call (probe) of a circuit breaker.

    The request is granted if the breaker is half-open and has no probe in flight.
    """

    scope: str
    attempt_id: str
    owner: str
    run_id: str


class SyncRequest(msgspec.Struct, frozen=True, array_like=True):
    """The events that a client has collected since its previous request.

    Resending the request is safe: each attempt is counted once, and a repeated probe request gets
    the same permit. A scope is the name of one circuit breaker.

    Attributes:
        policy: An encoded `BreakerPolicy`.
        outcomes: Attempts in closed scopes, oldest first within each scope, each with whether it
            failed.
        settled: Probes that have ended.
        pauses: Scopes to open, each with the duration in seconds.
        probes: At most one request per scope.
    """

    policy: bytes
    outcomes: tuple[tuple[LocalPermit, bool], ...] = ()
    settled: tuple[tuple[Permit, Outcome], ...] = ()
    pauses: tuple[tuple[str, float], ...] = ()
    probes: tuple[ProbeRequest, ...] = ()


class ScopeState(msgspec.Struct, frozen=True, array_like=True):
    """The state of one circuit breaker.

    `retry_in_s` is the remaining cooldown if the breaker is open, and the time until the probe
    expires if it is half-open.
    """

    generation: int
    state: BreakerState
    retry_in_s: float


class SyncReply(msgspec.Struct, frozen=True, array_like=True):
    """The state of a policy's circuit breakers after a `SyncRequest` has been applied.

    A scope is the name of one breaker. Its generation is a number that changes when the breaker
    opens, closes or grants a probe.

    Attributes:
        first_generation: The generation of all scopes that are not in `scopes`. They are closed.
        scopes: The scopes that have been open at some time.
        healthy: The reported scopes whose recent outcomes are all successes, so that more successes
            change nothing.
        probes: The probes that were granted.
    """

    first_generation: int
    scopes: dict[str, ScopeState]
    healthy: frozenset[str] = frozenset()
    probes: tuple[Permit, ...] = ()
