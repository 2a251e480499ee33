"""The in-memory state of an attempt at a step.

This state is lost in a crash. The next owner restarts the attempt from the log.
"""

from collections.abc import Callable
from enum import Enum

import msgspec

from agentraft_ray._core.protocol.data.messages import CallAcknowledged
from agentraft_ray._core.protocol.data.plan import StepSpec
from agentraft_ray._core.protocol.data.records import SampleKept
from agentraft_ray._core.protocol.data.values import Certificate, Payload
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._util.outages import Outage
from agentraft_ray.taxonomy import FREE, Cost, VerificationResult


class Phase(Enum):
    """The phase of an attempt. Each value describes the event that the attempt waits for.

    The phases from `BACKOFF` to `READING` end automatically. The phases in `EXTERNAL_WAIT_PHASES`
    depend on a human, a service or another run.
    """

    # Phases are keys of the transition table, and `Enum.__hash__` is slow because it is written in
    # Python. Members are singletons, so hashing by identity is safe.
    __hash__ = object.__hash__

    BACKOFF = "the retry delay"
    PERMIT = "a permit from the breaker"
    PROBE = "a permit to probe an unavailable service"
    RUNNING = "a worker"
    COUNTING = "the count of a vote by field"
    REUSING = "the keys of stored samples"
    COMPARING = "the comparison of an output with earlier decisions"
    VERIFYING = "a verifier"
    COLLECTING = "further findings on an output that has not passed"
    FAULTED = "the delay before retrying the verifier"
    STOPPING = "the end of the work that a rollback will remove"
    READING = "the blamed output, from the log"
    BLAME = "the decision whether to roll back an earlier step"
    GATE = "approval to run"
    APPROVAL = "approval of the output"
    ANSWER = "answers to questions, or waiting child runs"
    BREAKER = "an open breaker"
    OUTAGE = "an unavailable service"
    BLOCKED = "an unavailable verifier"


EXTERNAL_WAIT_PHASES = frozenset(
    {
        Phase.BLAME,
        Phase.GATE,
        Phase.APPROVAL,
        Phase.ANSWER,
        Phase.BREAKER,
        Phase.OUTAGE,
        Phase.BLOCKED,
    }
)
PERMIT_PHASES = frozenset({Phase.PERMIT, Phase.PROBE})
"""The phases that wait for a breaker permit. A waiting run may request one without resuming."""


class RunningEffect(msgspec.Struct, gc=False, eq=False):
    """A call with side effects that has started and not finished yet.

    Attributes:
        call: The number of the step execution that started the effect.
        due: The time until which the run waits for the effect if that execution ends first.
        guarded_path: The effect's identifier within the step if guard rules check the effect,
            otherwise None.
    """

    call: int
    step: int
    rollback_count: int
    attempt: int
    due: float | None = None
    guarded_path: bytes | None = None


class Attempt(msgspec.Struct, gc=False, eq=False):
    """An attempt in progress at the step that `spec` describes.

    A step that votes is executed several times in one attempt. Each execution is a sample.

    Attributes:
        calls: The sample number of each open call (-1 if it is not a sample), by call number.
        due: The time at which the current phase times out, or None for never.
        cost: The attempt's total cost so far.
    """

    step: int
    spec: StepSpec
    rollback_count: int
    number: int
    phase: Phase = Phase.PERMIT
    calls: dict[int, int] = {}
    due: float | None = None
    losses: dict[int, int] = {}  # lost workers, by sample
    faults: int = 0  # verifier faults for the current output
    cost: Cost = FREE
    booked: Cost = FREE  # the part of `cost` that is already in the log
    unbooked: dict[int, Cost] = {}  # the time in messages that wrote no record, by sample
    sample: int = 0  # the sample whose calls are the trace of `payload`
    trace: bytes = b""  # the digest of the trace that the verifier received
    payload: Payload | None = None
    certificate: Certificate | None = None
    reused: tuple[tuple[int, SampleKept], ...] = ()  # the samples that wait for keys, by number
    needs_review: bool | None = None  # see `Certificate`; None until the output has been compared
    opinion: str = ""  # the verifier that a second opinion must differ from
    rejection: VerificationResult | None = None  # the verdict that a second opinion may overrule
    # The rule that receives the run, the attempt and the findings in the phase COLLECTING.
    on_findings: Callable[..., None] | None = None
    permit: object = None
    waits_for: Wait | None = None  # the external condition that the attempt waits for
    outage: Outage | None = None  # the unavailable service that the attempt waits for
    outage_since: float = 0.0
    probe: object = None  # the permit to probe that service on behalf of all waiting runs
    probed_effect: str = ""  # the `CallEvent.service` of the paused effect that `probe` is for
    is_probe: bool = False  # whether the attempt is the probe of a half-open breaker
    # Set after waiting for a verifier, so that retrying it does not resume a waiting run.
    parked: bool = False
    # The sequence number and reply of each call's latest `StepCalled`.
    acknowledged: dict[int, tuple[int, CallAcknowledged]] = {}
    # The reasons why child runs wait while the attempt is suspended.
    children: tuple[Wait, ...] = ()
    children_due: float | None = None
    # Whether an answer or wake command arrived while the step was still running.
    is_woken: bool = False
    awaited: tuple[bytes, ...] = ()  # the effects in flight when this attempt stopped their steps
    redone: int = -1  # the receiver of an undone effect, while this attempt stops its dependents

    def book(self, sample: int, cost: Cost) -> Cost:
        """Return the cost for a sample's next record, and count it as logged.

        This is `cost` plus that of the sample's earlier messages that wrote no record. It must be
        logged with the result, because a replay after a crash does not charge it again.
        """
        cost = self.unbooked.pop(sample, FREE) + cost
        self.booked = self.booked + cost
        return cost
