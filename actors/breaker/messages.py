"""Messages between coordinators and the breaker actor. Times travel as seconds from now: two machines share no clock."""

from __future__ import annotations

import msgspec

from agentraft_ray.breaker import BreakerState, Outcome, Permit

__all__ = [
    "BreakerSettings",
    "Listen",
    "OpenScope",
    "ProbeAnswers",
    "ProbeRequest",
    "ProbeRequests",
    "Report",
    "Reported",
    "ScopeOutcomes",
    "ScopeWord",
    "Settled",
]


class _Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base of all messages."""


class BreakerSettings(_Message, frozen=True):
    """What a `BreakerActor` is made with. `document` = the name under which the store keeps its memory."""

    document: str = "breakers"
    write_every_s: float = 1.0  # how old the written window may be; what changes a scope is written at once
    store_wait_s: float = 2.0  # how long a reply waits for the store
    max_policies: int = 256  # policies remembered; the one unused for longest that has nothing open makes room
    max_document_bytes: int = 1024 * 1024  # as in `Limits`
    max_clients: int = 1_000  # coordinators of which the last report's number is remembered
    listen_s: float = 5.0  # a long poll is answered after this at the latest


class ScopeOutcomes(_Message, frozen=True):
    """Outcomes under a closed scope in one generation, oldest first: (attempt, run, failed)."""

    scope: str
    generation: int
    outcomes: tuple[tuple[str, str, bool], ...]


class Settled(_Message, frozen=True):
    """How the work under a permit of this actor ended."""

    permit: Permit
    outcome: Outcome


class OpenScope(_Message, frozen=True):
    """A scope to keep open for so long, because its service asked for a pause."""

    scope: str
    for_s: float


class Report(_Message, frozen=True):
    """What one coordinator saw under one policy. Sent again with the same `number` until it is answered; it counts once.

    `incarnation` and `version` say up to where the sender knows this actor's changes. `watched` are scopes whose changes it wants besides
    those of `scopes` and `settled`. `policy` = an encoded BreakerPolicy.
    """

    client: str
    number: int
    policy: bytes
    incarnation: str
    version: int
    scopes: tuple[ScopeOutcomes, ...]
    settled: tuple[Settled, ...]
    watched: tuple[str, ...]
    shut: tuple[OpenScope, ...] = ()


class Listen(_Message, frozen=True):
    """Long poll: answer as soon as something has changed after this version of this incarnation. `policy` as in `Report`."""

    policy: bytes
    incarnation: str
    version: int


class ScopeWord(_Message, frozen=True):
    """The state of a scope. `retry_in_s`: until the cooldown ends, or in a half-open scope until the current probe expires.
    `is_healthy`: its window is full of successes, so that more of them change nothing."""

    scope: str
    generation: int
    state: BreakerState
    retry_in_s: float
    is_healthy: bool = False


class Reported(_Message, frozen=True):
    """The answer to a report: every scope that it mentions, and every one that has changed since the version it names.

    `first_generation` = that of a closed scope of which nothing is known.
    """

    incarnation: str
    version: int
    first_generation: int
    words: tuple[ScopeWord, ...]


class ProbeRequest(_Message, frozen=True):
    """An attempt that would be the probe of a half-open scope."""

    scope: str
    attempt_id: str
    owner: str
    run_id: str


class ProbeRequests(_Message, frozen=True):
    """Questions of one coordinator under one policy."""

    policy: bytes
    asks: tuple[ProbeRequest, ...]


class ProbeAnswers(_Message, frozen=True):
    """The answers to `ProbeRequests`, in its order: the state of each scope, and the permit if this attempt is its probe."""

    incarnation: str
    version: int
    answers: tuple[tuple[ScopeWord, Permit | None], ...]
