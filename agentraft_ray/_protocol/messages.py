"""The input of a run's machine (events) and its output (commands, `Ready`). Values only.

A reply names the call it answers; a call is (owner token, number), so that a reply to an earlier
epoch of the run, to an attempt that was closed, or one delivered twice, matches nothing that is
open.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from agentraft_ray._identity import OwnerToken
from agentraft_ray._outages import Outage
from agentraft_ray._protocol.plan import BudgetSpec
from agentraft_ray._protocol.records import (
    CallDetails,
    CallKind,
    CallStage,
    Certificate,
    ErrorInfo,
    GuardCheck,
    Payload,
    Question,
    Record,
    Wait,
)
from agentraft_ray.taxonomy import FREE, Allowance, Cost, FailureCause, VerificationResult
from agentraft_ray.trace import TraceKind

__all__ = [
    "AcquirePermit",
    "Announce",
    "AnyCommand",
    "AnyEvent",
    "Call",
    "CallAcknowledged",
    "CallSummary",
    "CancelAttempt",
    "CommandReceived",
    "InnerCall",
    "KnownChild",
    "KnownEffect",
    "PermitDenied",
    "PermitGranted",
    "Ready",
    "ReleasePermit",
    "Replay",
    "ReplayEntry",
    "RunStep",
    "ShutScope",
    "StepAsked",
    "StepCalled",
    "StepRaised",
    "StepReturned",
    "Tick",
    "VerdictReturned",
    "Verify",
    "WorkerLost",
]


class Call(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Names one request of one epoch of a run."""

    token: OwnerToken
    number: int


class _Event(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=True, tag_field="is_a"):
    """The base of all events and commands. They travel between processes as they are."""


class StepReturned(_Event, frozen=True):
    """The step function returned; `data` is its encoded output."""

    call: Call
    data: bytes
    cost: Cost = FREE


class StepRaised(_Event, frozen=True):
    """The step function raised, or its output cannot be stored. `final` = trying again would end
    alike. `traceback` as in the log. `outage` = the unavailable service, if that is the reason, and
    `waited_s` = how long the step has already waited for it. `causes` = the journal paths of the
    failed calls that caused the exception.
    """

    call: Call
    cause: FailureCause
    message: str
    cost: Cost = FREE
    final: bool = False
    traceback: str = ""
    outage: Outage | None = None
    causes: tuple[bytes, ...] = ()
    waited_s: float = 0.0


class InnerCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A journal event that a running step reports. The fields are those of `CallRecorded`, with the
    encoded output in `data`.

    An effect that has begun before may begin again, or be confirmed by a human, only if `restarts`
    is the log position of its latest record.
    """

    id: bytes
    kind: CallKind
    stage: CallStage
    name: str
    arguments: bytes
    data: bytes | None = None
    error: ErrorInfo | None = None
    verifier: str = ""
    seconds: float = 0.0
    question: Question | None = None
    used: Cost = FREE
    path: bytes = b""
    is_delivered: bool = False
    is_pinned: bool = False
    state: bytes | None = None
    restarts: int = -1
    details: CallDetails | None = None
    is_generated: bool = False
    check: GuardCheck | None = None


class StepCalled(_Event, frozen=True):
    """Journal events of a running step. `CallAcknowledged` with the same `number` follows when they
    are stored.

    An execution has one such message in flight at a time and numbers them with `sequence`, so a
    repeated message counts once. Only the last event of a message may have the stage "began".
    """

    call: Call
    number: int
    made: tuple[InnerCall, ...]
    cost: Cost = FREE
    sequence: int = 0


class StepAsked(_Event, frozen=True):
    """The step was suspended because it only waits for answers or for child runs.

    `children` are the reasons why its child runs wait. `children_due` is when one of them continues
    automatically (Unix time).
    """

    call: Call
    cost: Cost = FREE
    children: tuple[Wait, ...] = ()
    children_due: float | None = None


class WorkerLost(_Event, frozen=True):
    """The worker or verifier was lost; whether it did its work is unknown."""

    call: Call


class VerdictReturned(_Event, frozen=True):
    """A verdict and its wall time in seconds. `result` is None if a second opinion was requested
    and no other verifier exists.
    """

    call: Call
    result: VerificationResult | None
    seconds: float = 0.0

    @property
    def cost(self) -> Cost:
        """The cost of the verdict, including at least its wall time."""
        cost = FREE if self.result is None else self.result.cost
        return (
            cost
            if cost.seconds >= self.seconds
            else Cost(cost.tokens, cost.usd, self.seconds, cost.known_usd)
        )


class PermitGranted(_Event, frozen=True):
    """The breaker lets this attempt go; `permit` comes back in `ReleasePermit`, unread. `is_probe`
    = it tries for all others.
    """

    call: Call
    permit: object
    is_probe: bool = False


class PermitDenied(_Event, frozen=True):
    """The breaker is open until `retry_at` (same clock as all times here). `is_tried` = another
    attempt is its probe right now.
    """

    call: Call
    scope: str
    retry_at: float
    is_tried: bool = False


class CommandReceived(_Event, frozen=True):
    """A command: approve, deny, answer, wake or cancel. `output` and `lineage` bind an approval to
    what the approver saw.

    `by_parent` marks the cancellation of a child run whose parent has ended.
    """

    id: str
    kind: str
    step: int = -1
    lineage: int = 0
    output: bytes = b""
    by: str = ""
    note: str = ""
    by_parent: bool = False


class Tick(_Event, frozen=True):
    """Time has passed."""


AnyEvent = (
    StepReturned
    | StepRaised
    | StepCalled
    | StepAsked
    | WorkerLost
    | VerdictReturned
    | PermitGranted
    | PermitDenied
    | CommandReceived
    | Tick
)


class ReplayEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A recorded outcome. `is_inherited` is set if it predates a retry, so that the step may
    legitimately not request it.
    """

    path: bytes
    position: int
    is_inherited: bool = False
    is_cancelled: bool = False


class KnownEffect(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An effect of a step and the position of its latest record. `path` is empty if a rollback or
    fork removed it from the journal.
    """

    id: bytes
    position: int
    path: bytes
    is_over: bool
    has_failed: bool


class KnownChild(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A child run that a step has started, the position of its latest record, and its path if
    known.
    """

    id: bytes
    position: int
    path: bytes


class Replay(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The history that an execution of a step starts from.

    Attributes:
        entries: The outcomes to replay, in log order.
        effects: The effects that the step has requested in this run, once for each path that
            requested them.
        feedback: The attempt number and hint of the step's latest rejection. Errors and timeouts do
            not change it.
        is_probing: Whether this execution checks if an outage is over.
        questions: The ids of the step's questions that are open or answered.
        blocks: See `RunState.blocks`.
        children: The child runs of the step, and those of steps that a fork has removed.
    """

    entries: tuple[ReplayEntry, ...] = ()
    effects: tuple[KnownEffect, ...] = ()
    feedback: tuple[int, str] | None = None
    is_probing: bool = False
    questions: tuple[bytes, ...] = ()
    blocks: tuple[bytes, ...] = ()
    children: tuple[KnownChild, ...] = ()


class RunStep(_Event, frozen=True):
    """Run a step function. `fresh_worker` = alone in a new worker, since two have been lost with
    it.

    `keys_of` is the run whose idempotency keys the step uses, or "" for its own.
    """

    call: Call
    step: int
    lineage: int
    attempt: int
    sample: int
    hint: str | None
    timeout_s: float | None
    fresh_worker: bool
    keys_of: str = ""
    replay: Replay = Replay()


class Verify(_Event, frozen=True):
    """Judge an output: the one given, or (a suspect) the one committed at log position `position`.

    `previous` = the verifier that a second opinion must differ from, "" for a first verdict; for a
    suspect it is the one in the commit's certificate, and where there is no other mechanism the
    same one judges again. `allowance` = what the verdict may cost under the run's budget, None
    without one. `trace` holds the log positions of the step's trace.
    """

    call: Call
    step: int
    attempt: int
    output: Payload | None
    position: int
    previous: str
    timeout_s: float
    allowance: Allowance | None = None
    trace: tuple[int, ...] = ()


class CallAcknowledged(_Event, frozen=True):
    """The reply to a `StepCalled`. The attributes refer to the last event of that message.

    Attributes:
        position: The log position of the latest record of an effect that had already begun, or -1
            if the effect may run now.
        is_over: Whether that effect has a result.
        is_running: Whether another step or an earlier attempt is still running that effect, or
            another guarded effect of this step.
        answer: The answer to a question, if there is one.
        budget: The budget for a child run, or None for no limit.
        used: The cost of that child run that has already been charged, or None if this run has not
            started that child before.
        is_abandoned: Whether the step must stop.
        is_budget_spent: Whether the step must report the start of its next call, because the run's
            budget may not allow it.
        trace: The log positions of the step's trace, in reply to the start of a plain call.
        needs_verdicts: Whether the effect has not begun because its guard must pass it first.
        earlier: The replies to the child runs that the message starts before its last event.
    """

    number: int
    position: int = -1
    is_over: bool = False
    is_running: bool = False
    answer: str | None = None
    budget: BudgetSpec | None = None
    used: Cost | None = None
    is_abandoned: bool = False
    is_budget_spent: bool = False
    trace: tuple[int, ...] = ()
    needs_verdicts: bool = False
    earlier: tuple[CallAcknowledged, ...] = ()


class CancelAttempt(_Event, frozen=True):
    """This call is no longer needed; stop it if possible."""

    call: Call


class AcquirePermit(_Event, frozen=True):
    """Ask the breaker of `scope`."""

    call: Call
    scope: str
    attempt_id: str


class ReleasePermit(_Event, frozen=True):
    """Report the outcome to the breaker: "success", "failure" (a rejected output), "error" (the
    code broke) or "released" (no information).
    """

    permit: object
    outcome: str


class ShutScope(_Event, frozen=True):
    """Keep the breaker of `scope` open for so long, and then admit one at a time until one has
    succeeded.
    """

    scope: str
    for_s: float


class CallSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A call in an event, without its arguments and result. `status` is that of a `TracedCall`, or
    "started" for an effect or child run.
    """

    kind: TraceKind
    name: str
    status: str


class Announce(_Event, frozen=True):
    """Something that observers want to know. `position` = log position it derives from, -1 for live
    only; `n` counts within it.
    """

    type: str
    step: int
    attempt: int
    position: int = -1
    n: int = 0
    certificate: Certificate | None = None
    hint: str = ""
    detail: str = ""
    at: float = 0.0
    summary: CallSummary | None = None


AnyCommand = (
    RunStep
    | Verify
    | CallAcknowledged
    | CancelAttempt
    | AcquirePermit
    | ReleasePermit
    | ShutScope
    | Announce
)


class Ready(msgspec.Struct, frozen=True, gc=False):
    """What is to be done now: append `records` first, then act on `commands`.

    The log must have `index` records and the head hash `head`; it has `new_head` afterwards. If the
    append is refused, drop the machine and restore it from the log. `blobs` are (digest, data) of
    outputs that are not in their record, `needs` the digests of blobs that earlier appends wrote.
    `decided` are the records as values. `committed` is the number of committed steps after the
    append.
    """

    token: OwnerToken
    index: int
    head: bytes
    records: tuple[bytes, ...]
    decided: Sequence[Record]
    new_head: bytes
    blobs: tuple[tuple[bytes, bytes], ...]
    needs: tuple[bytes, ...]
    taken: tuple[str, ...]
    status: str
    outcome: str
    commands: Sequence[AnyCommand]
    committed: int
