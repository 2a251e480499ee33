"""Messages between the breaker actor and its clients. Times are relative, because two machines do
not share a clock.
"""

from __future__ import annotations

import msgspec

from agentraft_ray.breaker import BreakerState, LocalPermit, Outcome, Permit
from agentraft_ray.checkpoint.base import MAX_DOCUMENT_BYTES

__all__ = ["BreakerSettings", "ProbeRequest", "ScopeState", "SyncReply", "SyncRequest"]


class BreakerSettings(msgspec.Struct, frozen=True):
    """The settings of a `BreakerActor`."""

    document: str = "breakers"  # the name of the snapshot in the store
    # The longest delay before outcomes are saved; state changes are saved immediately.
    write_every_s: float = 1.0
    store_wait_s: float = 2.0  # how long a reply waits for the store
    # Beyond this, the least recently used policy without an open scope is evicted.
    max_policies: int = 256
    max_document_bytes: int = MAX_DOCUMENT_BYTES


class ProbeRequest(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that becomes the probe of its scope, if the scope is half-open and has no probe."""

    scope: str
    attempt_id: str
    owner: str
    run_id: str


class SyncRequest(msgspec.Struct, frozen=True, array_like=True):
    """A client's events since its previous request. It can be sent again: an attempt counts once,
    and gets the same probe.

    Attributes:
        policy: An encoded `BreakerPolicy`.
        outcomes: Attempts in closed scopes, oldest first within each scope, each with whether it
            failed.
        settled: Probes that have ended.
        pauses: Scopes to open, each with the seconds that its service asked for.
        probes: At most one request per scope.
    """

    policy: bytes
    outcomes: tuple[tuple[LocalPermit, bool], ...] = ()
    settled: tuple[tuple[Permit, Outcome], ...] = ()
    pauses: tuple[tuple[str, float], ...] = ()
    probes: tuple[ProbeRequest, ...] = ()


class ScopeState(msgspec.Struct, frozen=True, array_like=True):
    """The state of a scope. `retry_in_s` is the rest of the cooldown if it is open, and the rest of
    its probe's time if it is half-open.
    """

    generation: int
    state: BreakerState
    retry_in_s: float


class SyncReply(msgspec.Struct, frozen=True, array_like=True):
    """The state of all scopes of a policy, after the request has been applied.

    Attributes:
        first_generation: The generation of all scopes that are not in `scopes`. They are closed.
        scopes: The scopes that have been open at some time.
        healthy: The reported scopes whose windows hold only successes, so that more successes
            change nothing.
        probes: The probes that were granted.
    """

    first_generation: int
    scopes: dict[str, ScopeState]
    healthy: frozenset[str] = frozenset()
    probes: tuple[Permit, ...] = ()
