"""The record types of a run's log, and their encoding.

The log is the source of truth, and a run's state is computed by applying its records in order (see
`folding`).

A record is stored as an array that starts with the tag of its type, such as ``committed``. Times
(`at`) are Unix times used for display and budgets. The protocol orders records only by position.

The integer field `lineage` of a record is the number of rollbacks that have removed its step, which
other code calls `rollback_count`. Everywhere else, a lineage is a run with its forks.
"""

from collections.abc import Callable
from typing import Literal

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.protocol.data.calls import (
    CallDetails,
    CallKind,
    CallStage,
    ChildInfo,
    GuardCheck,
    Question,
)
from agentraft_ray._core.protocol.data.command_types import LoggedCommand
from agentraft_ray._core.protocol.data.plan import BudgetSpec, PlanSpec
from agentraft_ray._core.protocol.data.values import (
    NO_INPUTS,
    CandidateFinding,
    Certificate,
    ErrorInfo,
    FieldTally,
    HumanDecision,
    OnReject,
    OwnerCode,
    Payload,
    Prediction,
    Remarks,
    Rerun,
    RunCost,
    TaskRecord,
)
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._util.outages import Outage
from agentraft_ray.errors import LogCorrupted
from agentraft_ray.taxonomy import Cost, FailureCause


class _Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base class of all records."""


class RunAdmitted(_Record, frozen=True, tag="admitted"):
    """The first record of every log.

    Attributes:
        forked_from: For a fork, the id of the original run and the number of copied records.
        trace: The tracing context of the run's spans, or "". Only telemetry reads it.
        former_verifiers: Unused. Only 0.7 has written it.
        keys_of: The run whose idempotency keys a fork uses, or "" for its own.
        forked_at: The first step that a fork does not share with the original run.
        forked_by: The name of the human who requested a fork, or "".
        may_skip_effects: Whether that human lets the fork's steps skip the effects that it copies.
        decisions: The decisions of the earlier runs in the lineage.
        discards: The user's `discard` argument.
        repeated: See `Impact.repeated`.
        reruns: The children that a fork runs again, by `StepSpec.name`. The default is `CODE`.
        rechecked: The steps whose stored outputs or samples have received other verifiers, in this
            run or its origins.
        former_policies: Unused. Only 0.7 has written it.
        on_reject: See `OnReject`.
        copy_of: For a collected row, the id of the original run and the length of the copy.
        ids_of: The run from which a fork derives the ids of its messages, or "" for itself.
    """

    run: str
    task: TaskRecord
    plan: PlanSpec
    fingerprint: bytes
    at: float
    forked_from: tuple[str, int] | None = None
    trace: str = ""
    former_verifiers: tuple[str, ...] = ()
    keys_of: str = ""
    forked_at: str = ""
    forked_by: str = ""
    may_skip_effects: bool = False
    decisions: tuple[HumanDecision, ...] = ()
    discards: tuple[str, ...] = ()
    repeated: tuple[int, ...] = ()
    reruns: dict[str, Rerun] = {}
    rechecked: tuple[str, ...] = ()
    former_policies: tuple[bytes, ...] = ()
    on_reject: OnReject = "retry"
    copy_of: tuple[str, int] | None = None
    ids_of: str = ""


class OwnerClaimed(_Record, frozen=True, tag="claimed"):
    """The record of a coordinator taking ownership of the run.

    Afterwards, only the owner token (`epoch`, `owner`) may append to the log. `trace` is the
    tracing context of this epoch. `code` is set unless the run is a child run. `plan` is set
    if the owner has another release of the pipeline, and is the run's plan from here on.
    """

    epoch: int
    owner: str
    at: float
    trace: str = ""
    code: OwnerCode | None = None
    plan: PlanSpec | None = None


class AttemptStarted(_Record, frozen=True, tag="started"):
    """The record of a budget reservation for an attempt or sample that is about to run.

    Runs without a budget do not write this record.
    """

    step: int
    lineage: int
    attempt: int
    sample: int
    reserved: Cost


SampleCalls = tuple[tuple[int, bytes, bool], ...]
"""The `position`, `digest` and `is_generated` of each `TraceEntry` of a stored sample."""


class SampleRecorded(_Record, frozen=True, tag="sampled"):
    """The record of one finished sample of a vote.

    Attributes:
        output: The sample's output, or None if it raised.
        key: The digest of the output's key, or None if the sample is unusable.
        cost: The sample's cost since its last record.
        error: The error message, if it raised.
        has_fields: Whether the output is compared by field.
        source: The `StepVersion.source` of the step that has drawn the sample.
        reused_calls: The calls of a sample that an earlier vote has drawn, or None if it is new.
        is_redrawn: Whether it was drawn after a `discard`, or for a step in `Impact.repeated`.
        prediction: The decision of a voter that may abstain. Unless it answers, `key` is None.
    """

    step: int
    lineage: int
    attempt: int
    sample: int
    voter: str
    output: Payload | None
    key: bytes | None
    cost: Cost
    at: float
    error: str = ""
    traceback: str = ""
    has_fields: bool = False
    source: str = ""
    reused_calls: SampleCalls | None = None
    is_redrawn: bool = False
    prediction: Prediction | None = None

    @property
    def has_abstained(self) -> bool:
        """Whether the voter has left the answer to the next stage."""
        return self.prediction is not None and self.prediction.action != "answer"

    @property
    def name(self) -> str:
        """The voter, or the number of the sample if the voters have no names."""
        return self.voter or f"sample {self.sample}"


class SampleKept(_Record, frozen=True, tag="kept"):
    """The record of an earlier vote's sample, which the step reuses if it is still valid.

    Attributes:
        seat: The `StepSpec.sample_key` of the sample.
        inputs: The `RunState.context_digest` of the step when the sample was drawn.
        source: See `SampleRecorded`, also for `is_redrawn`.
    """

    step: int
    seat: tuple[str, int]
    inputs: bytes
    source: str
    output: Payload
    calls: SampleCalls
    is_redrawn: bool
    at: float


class _DecisionRecord(_Record, frozen=True):
    step: int
    decision: HumanDecision
    at: float

    @property
    def output(self) -> Payload:
        return self.decision.output


class DecisionApplied(_DecisionRecord, frozen=True, tag="applied"):
    """The record of an accepted value that replaces a step's new output, or the run's result."""


class DecisionDeferred(_DecisionRecord, frozen=True, tag="deferred"):
    """The record of a decision that this run has not applied. It holds for later outputs."""


class FieldsCounted(_Record, frozen=True, tag="counted"):
    """The record of the result of a stage whose samples are different records.

    Attributes:
        output: The merged output if there is a `key`. Otherwise, the `Draft` if there are disputes.
        key: The digest of the merged output's key, or None if the stage is lost.
        fields: The first tallies of the fields on which voters differ.
        disputes: The number of disputed fields.
        texts: The disputed text fields. In a list, most rows must dispute the field.
        problem: The reason why the fields could not be merged, or "".
    """

    step: int
    lineage: int
    attempt: int
    output: Payload | None
    key: bytes | None
    fields: tuple[FieldTally, ...]
    disputes: int
    texts: tuple[str, ...]
    problem: str
    at: float


class OutputProposed(_Record, frozen=True, tag="proposed"):
    """The record of an output that cannot be committed yet.

    If `certificate` (the verdict) is None, the output is waiting for a verifier. Otherwise it is
    waiting for a human's approval. If a vote has no winner, `candidate_findings` has the digest and
    the findings of each candidate that has failed a check.
    """

    step: int
    lineage: int
    attempt: int
    inputs: bytes
    output: Payload
    certificate: Certificate | None
    cost: Cost
    at: float
    sample: int = 0  # see `Certificate`
    candidate_findings: tuple[tuple[bytes, CandidateFinding], ...] = ()


class StepCommitted(_Record, frozen=True, tag="committed"):
    """The record of a committed output.

    The certificate holds the verdict on exactly this output. Either the verdict is a pass, or a
    human has approved the output. `code` is the `StepCode.mark` of a step that has effects,
    or "".
    """

    certificate: Certificate
    output: Payload
    cost: Cost
    at: float
    code: str = ""


Recheck = Literal["always", "new_evidence", "never"]
"""The condition under which a finding is tested again if the step repeats its output.

A check "always" runs again, because it may read the world. A model runs again only if the step's
calls have "new_evidence". A human's finding is "never" tested again.
"""


class AttemptRejected(_Record, frozen=True, tag="rejected"):
    """The record of an output that was discarded after a rejection or an abstention.

    Attributes:
        blame: The position of the step that the verdict blames, or -1. The hint is for that step.
        is_fact: Whether the rejection is objective, rather than a verifier's opinion.
        is_free: Whether the rejection uses no retry, for example after a breaker probe.
        causes: The paths of the calls whose response was incomplete, or of those from an agent's
            last model call on. The retry replays other calls.
        child: The name of the blamed child run of that step, or "".
        goes_back: Whether the run acts on the blame, instead of retrying this step.
        skipped: See `VerificationResult`.
    """

    certificate: Certificate
    hint: str
    reasoning: str
    evidence: tuple[str, ...]
    blame: int
    cost: Cost
    at: float
    is_fact: bool = False
    is_free: bool = False
    causes: tuple[bytes, ...] = ()
    child: str = ""
    goes_back: bool = False
    recheck: Recheck = "never"
    skipped: tuple[str, ...] = ()


class AttemptFailed(_Record, frozen=True, tag="failed"):
    """The record of an attempt that ended without an output.

    Attributes:
        cause: The value of a `FailureCause`.
        final: Whether another attempt would fail in the same way.
        traceback: The truncated traceback of the step's exception, or "" if it raised none.
        outage: The unavailable service, if any. The request may still have succeeded, and the next
            attempt is delayed.
        culprit: See `Wait`. If it is empty, the cause stands for it.
    """

    step: int
    lineage: int
    attempt: int
    cause: str
    message: str
    final: bool
    cost: Cost
    at: float
    traceback: str = ""
    outage: Outage | None = None
    culprit: str = ""

    @property
    def is_abstention(self) -> bool:
        """Whether the attempt has only left the answer to the next stage, which is no failure."""
        return self.cause == FailureCause.ABSTAINED.value


class CallRecorded(_Record, frozen=True, tag="called"):
    """The record of an event in one of a running step's calls, such as its start or result.

    Attributes:
        id: The identity of an effect, child run or question. Empty for a plain call.
        arguments: The digest of the arguments.
        output: The encoded result or, if `error` is set, the encoded exception.
        verifier: The verifier that passed the result, or "".
        seconds: The duration of the call.
        cost: The cost of the attempt since its previous record.
        path: The identity of the entry in the step's journal; see
            `agentraft_ray._core.protocol.state.journal`.
        is_delivered: Whether step code receives this outcome. Only delivered outcomes are replayed.
        is_pinned: Whether the call ran in parallel with an effect.
        details: How the call appears in the trace, or None if it is internal to an adapter.
        is_generated: Whether the call is a model call, contains one, or spent tokens.
        check: The verdicts with which a guarded effect started, or which blocked this call.
        disproves: Whether a human has answered that the effect's previous execution did not happen.
        is_node: Whether the call is a graph's node without a check. Only transcripts show it. Its
            output is a list that starts with the encoded result.
        is_repeat: Whether the caller receives `EffectRepeated` instead of this reused result. For
            an undeclared tool, whether the result is that of an earlier attempt.
        key: The digest that equal calls of a repeatable effect, a child run or an agent's
            undeclared tool share.
        outer: The id of the effect whose function requested this effect, or b"".
        is_inherited: Whether a running step has copied this record from another run of the lineage.
        elapsed_s: For a cancellation, how long this execution of the step had been running.
        is_refusal: For the stage "void", whether equal calls receive the same error until a human
            retries the run.
        first_at: For a copy from another run, the effect's `Effect.first_at` in that run, or 0.
        files: The changes that the call has made to the working copy; see `RecordedFiles`.
        spent_keys: The number of the effect's idempotency keys that can only repeat an error.
    """

    step: int
    lineage: int
    attempt: int
    id: bytes
    kind: CallKind
    stage: CallStage
    name: str
    arguments: bytes
    output: Payload | None
    error: ErrorInfo | None
    verifier: str
    seconds: float
    cost: Cost
    at: float
    question: Question | None = None
    path: bytes = b""
    is_delivered: bool = False
    is_pinned: bool = False
    details: CallDetails | None = None
    is_generated: bool = False
    check: GuardCheck | None = None
    disproves: bool = False
    is_repeat: bool = False
    key: bytes = b""
    outer: bytes = b""
    is_inherited: bool = False
    elapsed_s: float | None = None
    is_refusal: bool = False
    first_at: float = 0.0
    is_node: bool = False
    files: Payload | None = None
    spent_keys: int = 0

    @property
    def child(self) -> ChildInfo | None:
        return self.details.child if self.details else None

    @property
    def generation(self) -> int:
        """See `ChildInfo`. All generations of a child run have the same `id`."""
        return self.child.generation if self.child else 0

    @property
    def has_acted(self) -> bool:
        """False only for a child run that is known to have started no effect."""
        return self.child is None or self.child.has_acted

    @property
    def is_in_ledger(self) -> bool:
        """Whether the record is about an effect or a child run."""
        return self.kind in ("effect", "run")

    @property
    def execution(self) -> bytes:
        """A value that tells the executions of an effect apart. Copies of a record share it."""
        return repr(self.at).encode()

    @property
    def is_performed(self) -> bool:
        """Whether the effect's function returned, even if its result could not be stored."""
        return self.stage == "ended" and (
            self.error is None or self.error.fields.get("kind") == "EffectResultLost"
        )

    @property
    def public_name(self) -> str:
        """A name that is safe for logs and spans, without question text or tool arguments."""
        if self.details is None:
            return self.name if self.kind == "call" else self.kind
        return self.name if self.details.kind in ("tool", "model") else self.details.name

    @property
    def payloads(self) -> list[Payload]:
        """All payloads in this record."""
        details = self.details
        payloads = (
            (self.output,)
            if details is None
            else (self.output, details.arguments, details.view, details.actions, details.node_calls)
        )
        return list(filter(None, (*payloads, self.files)))

    def with_payloads(self, convert: Callable[[Payload], Payload]) -> CallRecorded:
        """Return a copy in which `convert` has replaced each of `payloads`."""
        details = self.details and replace(
            self.details,
            arguments=self.details.arguments and convert(self.details.arguments),
            view=self.details.view and convert(self.details.view),
            actions=self.details.actions and convert(self.details.actions),
            node_calls=self.details.node_calls and convert(self.details.node_calls),
        )
        output, files = (value and convert(value) for value in (self.output, self.files))
        return replace(self, output=output, details=details, files=files)


class CallsForgotten(_Record, frozen=True, tag="forgotten"):
    """The record that discards the outcomes at `paths`, so that the step repeats those calls.

    If `rewinds` is set, the step also repeats the calls after its last effect. See
    `Journal.rewind`. If `goes_back` is set, the step goes back to the node that it has blamed,
    because the effects since then need no further answer. With `checks_children`, a fork continues
    the open step of its origin, and the step's replay runs the new verifiers of its child runs.
    """

    step: int
    paths: tuple[bytes, ...]
    at: float
    rewinds: bool = False
    goes_back: bool = False
    checks_children: bool = False


class RolledBack(_Record, frozen=True, tag="rolledback"):
    """The record of a rollback of an earlier step and all steps that depend on it.

    Attributes:
        suspect: The blamed step.
        accuser: The step that has blamed it, or -1 if that step is not part of this run.
        removed: Each step that loses its commit, with the log position of that commit.
        then: "retry" runs the step again, and passes a repeated output to a human. "revise" allows
            a repeat. "review" passes the output to a human now. "redo" runs a step again,
            committed or not, because it has received an undone effect. It uses no retry.
            "replace" keeps the output that the step has proposed in place of its commit.
        child: The name of the step's only child run that receives the hint, or "".
        recheck: When a repeated output is first committed, so that the accuser tests it again.
    """

    suspect: int
    accuser: int
    removed: tuple[tuple[int, int], ...]
    certificate: Certificate
    hint: str
    at: float
    then: Literal["retry", "revise", "review", "redo", "replace"] = "retry"
    child: str = ""
    recheck: Recheck = "never"


class CheckRequested(_Record, frozen=True, tag="check"):
    """The record of a stored output that a fork must verify with the step's new verifiers.

    Attributes:
        certificate: The latest verdict on the output, or None.
        cost: The cost of the output, which is already charged.
        is_committed: Whether the output was committed, and not only waiting.
        passed: The ids of the verifiers that have passed the output, or that a human has overruled.
        undecided: The ids of the verifiers behind a `certificate` that still needs a human.
        replays: Whether the step replays its calls first, so that its child runs are checked.
    """

    step: int
    output: Payload
    certificate: Certificate | None
    cost: Cost
    is_committed: bool
    passed: tuple[str, ...] = ()
    undecided: tuple[str, ...] = ()
    replays: bool = False
    at: float = 0.0


class CommitBlamed(_Record, frozen=True, tag="blamed"):
    """The record of a blame by a step whose commit is being checked. See `Finding` for the fields.

    `suspect` is that step itself, or one of its ancestors. `score` is that of the verdict, if any.
    """

    accuser: int
    suspect: int
    check: str
    error_type: str
    hint: str
    reasoning: str
    at: float
    child: str = ""
    recheck: Recheck = "never"
    decision: str = ""
    is_retryable: bool = True
    score: float | None = None


class CommandTaken(_Record, frozen=True, tag="command"):
    """The record of an external command that was removed from the inbox.

    Attributes:
        applied: Whether the command had an effect.
        step: The step whose wait the command names, or -1.
        blame: The step to which a reviewer sends this run back, or -1.
    """

    command: LoggedCommand
    applied: bool
    at: float
    step: int = -1
    lineage: int = 0
    blame: int = -1


class RunParked(_Record, frozen=True, tag="parked"):
    """The record of a run that is waiting for an external condition.

    Attributes:
        since: The time at which an ongoing outage started, or 0 if the wait starts now.
        has_answered: Whether the unavailable service has worked before, which justifies a long
            wait.
    """

    waits: tuple[Wait, ...]
    at: float
    since: float = 0.0
    has_answered: bool = False

    @property
    def texts(self) -> tuple[str, ...]:
        """The text of each wait, for display."""
        return tuple(map(str, self.waits))


def certificate_with_remarks(record: AttemptRejected | RolledBack) -> Certificate:
    """Return the verdict in a rejection or rollback record, with the verifier's explanation."""
    if record.certificate.remarks is not None:
        return record.certificate
    reasoning, evidence = (
        (record.reasoning, record.evidence) if isinstance(record, AttemptRejected) else ("", ())
    )
    return replace(record.certificate, remarks=Remarks(record.hint, reasoning, evidence))


class RunResumed(_Record, frozen=True, tag="resumed"):
    """The record of an owner resuming a waiting run.

    Other coordinators may take over a waiting run, so this record must be appended before any work
    starts.
    """

    at: float


class CostReported(_Record, frozen=True, tag="reported"):
    """The record of a cost that a running sample reported without a call event to log.

    Like the cost of a recorded call, it is part of the attempt's total and draws on the sample's
    reservation.
    """

    step: int
    lineage: int
    attempt: int
    sample: int
    cost: Cost
    at: float


class CallsEstimated(_Record, frozen=True, tag="estimated"):
    """The record of the estimated cost of model calls that have no response.

    Attributes:
        in_flight: The estimate for all calls in flight, which the next owner charges after a crash.
        lost: The estimate for the calls of a lost worker or owner, which is charged now.
    """

    in_flight: Cost
    lost: Cost
    at: float


class ChildCharged(_Record, frozen=True, tag="child"):
    """The record of a child run's total when it waits or ends, which outlives the child's log.

    Attributes:
        added: The part of `total` that is new to this run. A fork does not pay for the spending of
            a child before the fork has requested it.
        has_ended: Whether the total is final, unless the child is started again.
    """

    step: int
    lineage: int
    child: str
    total: RunCost
    added: RunCost
    has_ended: bool
    at: float


class CostBooked(_Record, frozen=True, tag="booked"):
    """The record of costs that belong to no other record.

    These costs come from late replies, abandoned attempts and failed verifiers.

    Attributes:
        given_up: The (step, attempt, sample) of abandoned samples, whose reservations stay charged.
        unmade: The samples that found a service unavailable. Their reservations are released, and
            they do not count as attempts.
    """

    cost: Cost
    at: float
    given_up: tuple[tuple[int, int, int], ...] = ()
    unmade: tuple[tuple[int, int, int], ...] = ()


class RunFinished(_Record, frozen=True, tag="finished"):
    """The record of the end of a run. Only `RunReopened` may follow it.

    `outcome` is "succeeded", "failed" or "cancelled". `late` is the cost of late replies.
    """

    outcome: str
    error: ErrorInfo | None
    late: Cost
    at: float


class RunReopened(_Record, frozen=True, tag="reopened"):
    """The record of a retry of a failed run, which then waits for an owner.

    The writer identified by (`epoch`, `owner`) may append to the log until a coordinator takes
    ownership of the run.

    Attributes:
        steps: The steps to restart. Their retry counters are reset, and their rejected or waiting
            outputs are discarded.
        budget: The new budget, or None to keep the current one. Earlier spending still counts.
        by: Who requested the retry.
        is_fresh: Whether unfinished steps start without replaying any calls.
        may_skip_effects: Whether the steps may skip the effects that the run has performed so far.
        decisions: The decisions of the whole lineage, or None to keep those of the run.
        discards: The user's `discard` argument.
        is_correction: Whether only decisions are added. The same append ends the run again.
        is_completion: Whether a human enters the output of the failed step.
    """

    epoch: int
    owner: str
    at: float
    steps: tuple[int, ...] = ()
    budget: BudgetSpec | None = None
    by: str = ""
    is_fresh: bool = False
    may_skip_effects: bool = False
    decisions: tuple[HumanDecision, ...] | None = None
    discards: tuple[str, ...] = ()
    is_correction: bool = False
    is_completion: bool = False


Record = (
    RunAdmitted
    | OwnerClaimed
    | AttemptStarted
    | SampleRecorded
    | SampleKept
    | DecisionApplied
    | DecisionDeferred
    | FieldsCounted
    | OutputProposed
    | StepCommitted
    | AttemptRejected
    | AttemptFailed
    | CallRecorded
    | CallsForgotten
    | RolledBack
    | CheckRequested
    | CommitBlamed
    | CommandTaken
    | RunParked
    | RunResumed
    | CostBooked
    | CostReported
    | CallsEstimated
    | ChildCharged
    | RunFinished
    | RunReopened
)

_decoder: msgspec.msgpack.Decoder[Record] = msgspec.msgpack.Decoder(Record)


class _AdmittedTask(_Record, frozen=True, tag=RunAdmitted.__struct_config__.tag):
    """The first fields of `RunAdmitted`. The plan that follows costs most of its decoding."""

    run: str
    task: TaskRecord


_task_decoder = msgspec.msgpack.Decoder(_AdmittedTask)


_encode = msgspec.msgpack.Encoder().encode


def encode_record(record: Record) -> bytes:
    """Encode a record as bytes, without the inputs that a parent's blob holds."""
    if type(record) is RunAdmitted and record.task.inputs_blob:
        record = replace(record, task=replace(record.task, inputs=NO_INPUTS, visit=b""))
    return _encode(record)


def decode_task(data: bytes) -> TaskRecord | None:
    """Decode only the task of a `RunAdmitted`, or return None for another record."""
    try:
        return _task_decoder.decode(data).task
    except msgspec.MsgspecError, ValueError:
        decode_record(data)  # This raises `LogCorrupted` for damaged bytes.
        return None


def decode_record(data: bytes) -> Record:
    """Decode a record, or raise `LogCorrupted` if the bytes are not a known record type."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError) as error:
        raise LogCorrupted(
            f"cannot decode a log record of {len(data)} bytes ({error}). The log is damaged or "
            "was written by a newer version of AgentRaft."
        ) from error
