"""The work in progress on a step: lost in a crash, and started again from the log by the next
owner. Also the votes of its samples.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import TypeVar

import msgspec

from agentraft_ray._outages import Outage
from agentraft_ray._protocol.messages import CallAcknowledged
from agentraft_ray._protocol.plan import StepSpec
from agentraft_ray._protocol.records import Certificate, Payload, Wait
from agentraft_ray.taxonomy import FREE, Cost

__all__ = ["ASKING", "WAITS_OUTSIDE", "Attempt", "Phase", "RunningEffect", "leader"]

T = TypeVar("T")


class Phase(Enum):
    """What an attempt waits for. The first seven pass by themselves, the last six need something
    from outside the run.
    """

    # Members are singletons; Enum's own hash is slow Python, and phases key the table of
    # transitions.
    __hash__ = object.__hash__

    BACKOFF = "the delay before its retry"
    PERMIT = "the breaker's answer"
    PROBE = "leave to try a service that is away"
    RUNNING = "a worker"
    JUDGING = "a verifier"
    FAULTED = "the time to ask the verifier again"
    RECHECK = "the second verdict about the step that it blames"
    GATE = "a person's leave to run"
    APPROVAL = "a person's approval of its output"
    ANSWER = "answers to its questions, or waiting child runs"
    BREAKER = "an open breaker"
    AWAY = "a service that is away"
    BLOCKED = "a verifier that does not answer"


WAITS_OUTSIDE = frozenset(
    {Phase.GATE, Phase.APPROVAL, Phase.ANSWER, Phase.BREAKER, Phase.AWAY, Phase.BLOCKED}
)
ASKING = frozenset({Phase.PERMIT, Phase.PROBE})
"""It has asked the breaker, which a run may do while it is parked."""


class RunningEffect(msgspec.Struct, gc=False, eq=False):
    """An effect that the execution `call` has begun and not finished. If that execution ends first,
    the run waits for it until `due`.

    `guarded_path` is its path in the journal if it has a guard, or else None.
    """

    call: int
    step: int
    lineage: int
    attempt: int
    due: float | None = None
    guarded_path: bytes | None = None


class Attempt(msgspec.Struct, gc=False, eq=False):
    """One open attempt at the step that `spec` describes.

    `calls` maps the numbers of its open calls to the purpose of each (sample number, or -1). `due`
    is when time alone moves it on (None: never). `cost` sums what it used so far. `votes` holds
    samples by digest.
    """

    step: int
    spec: StepSpec
    lineage: int
    number: int
    hint: str | None
    phase: Phase = Phase.PERMIT
    calls: dict[int, int] = {}
    due: float | None = None
    losses: dict[int, int] = {}  # of workers, by sample
    faults: int = 0  # of verifiers, about the present output
    samples: int = 0
    votes: dict[bytes, list[bytes]] | None = None
    spoilt: tuple[str, str] = ("", "")  # message and traceback of the last sample that raised
    cost: Cost = FREE
    booked: Cost = FREE  # the part of it that is in the log
    first_samples: dict[bytes, int] = {}  # the first sample that returned each output, by digest
    sample: int = 0  # the sample whose calls are the trace of `payload`
    trace: bytes = b""  # the digest of the trace that the verifier received
    payload: Payload | None = None
    certificate: Certificate | None = None
    opinion: str = ""  # the verifier that a second opinion must differ from
    permit: object = None
    waits_for: Wait | None = None  # outside the run
    outage: Outage | None = None  # the service that it waits for
    away_since: float = 0.0
    probe: object = None  # the permit to try that service for all runs that wait for it
    unmade: int = 0  # calls that found the service unavailable
    is_probe: bool = False  # it tries whether an open breaker may close
    parked: bool = False  # it has waited for a verifier: asking again does not wake a parked run
    # The sequence number and reply of each call's latest `StepCalled`.
    acknowledged: dict[int, tuple[int, CallAcknowledged]] = {}
    children: tuple[Wait, ...] = ()  # why its child runs wait, while it is suspended
    children_due: float | None = None
    is_woken: bool = False  # a wait may have ended while the step was still running


def leader(votes: Mapping[T, int]) -> tuple[T | None, int]:
    """First-to-ahead-by-k: the answer with most votes (the earliest if they tie), and its lead;
    (None, 0) without a vote.

    >>> leader({"a": 1, "b": 3})
    ('b', 2)
    """
    first, most, second = None, 0, 0
    for answer, count in votes.items():
        if count > most:
            first, most, second = answer, count, most
        elif count > second:
            second = count
    return first, most - second
