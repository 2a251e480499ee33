"""The events that a run's state machine receives and the commands that it emits.

Each reply identifies its request by owner token and number. A duplicate reply, or a reply to an
earlier owner or a finished attempt, therefore matches no open request.
"""

from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from agentraft_ray._core.protocol.data.calls import (
    CallDetails,
    CallKind,
    CallStage,
    GuardCheck,
    ListedEffect,
    Question,
    WaitCause,
)
from agentraft_ray._core.protocol.data.command_types import LoggedCommand, ReviewCommand, SentBack
from agentraft_ray._core.protocol.data.plan import BudgetSpec, Stage
from agentraft_ray._core.protocol.data.records import CallRecorded, Recheck, Record, SampleRecorded
from agentraft_ray._core.protocol.data.values import (
    HUMAN,
    Certificate,
    ErrorInfo,
    ExperimentScope,
    FieldTally,
    HumanDecision,
    Note,
    Payload,
    Prediction,
    Rerun,
    RunCost,
    TaskRecord,
)
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._util.identity import OwnerToken
from agentraft_ray._util.outages import Outage
from agentraft_ray._util.verdicts import join_remarks
from agentraft_ray.taxonomy import (
    FREE,
    Allowance,
    Cost,
    ErrorType,
    FailureCause,
    VerificationResult,
)
from agentraft_ray.trace import TraceKind


class Call(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The identifier of a request from the state machine: an owner token and a number."""

    token: OwnerToken
    number: int


class _Event(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=True, tag_field="is_a"):
    """The base class of events and commands, which can be serialized between processes."""


class StepReturned(_Event, frozen=True):
    """The event for a step function that returned. `data` is its encoded output.

    See `SampleRecorded` for `key`, `has_fields` and `prediction`. The key is b"" if the step does
    not vote, or if an evaluation has substituted the output. `called` is a last message of the
    step, which the host feeds first and does not acknowledge.
    """

    call: Call
    data: bytes
    cost: Cost = FREE
    key: bytes | None = b""
    has_fields: bool = False
    prediction: Prediction | None = None
    called: StepCalled | None = None


class StepRaised(_Event, frozen=True):
    """The event for a step function that raised or returned an output that cannot be stored.

    Attributes:
        final: Whether a retry would fail in the same way.
        traceback: The traceback, formatted for the log.
        outage: The unavailable service, if that caused the failure.
        causes: The journal paths of the failed calls that caused the exception.
        waited_s: How long the step has already waited for the unavailable service.
        rejected: The encoded reply of a model and its verdict, if the step could not use the reply.
        prediction: The decision of a model that has abstained without an output.
        culprit: The class of the exception, or the `Wait.culprit` of a child run that has failed.
        is_model_limit: Whether the failure is `final` only for the model that was called.
        called: See `StepReturned`.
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
    rejected: tuple[bytes, VerificationResult] | None = None
    prediction: Prediction | None = None
    culprit: str = ""
    is_model_limit: bool = False
    called: StepCalled | None = None


class Quote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The expected cost of a paid call, which is reserved in the budget while the call runs.

    Attributes:
        number: The call's id within its execution.
        least: The cost of the prompt. The call never starts unless the budget covers it.
        most: The cost with the longest response.
        may_queue: Whether the call can wait for other calls to end.
        if_lost: The estimate that the log charges if a crash loses the response.
    """

    number: int
    least: Cost
    most: Cost
    may_queue: bool
    if_lost: Cost = FREE


Decision = Literal["start", "wait"] | tuple[str, int | float]
"""The reply of a budget. A tuple has the resource and the limit that are exhausted."""


class ReportCost(_Event, frozen=True):
    """A request to log a step's cost so far. It never stops the step."""


class RequestBudget(_Event, frozen=True):
    """A request to fail the run if its budget is exhausted, and otherwise to hold `quote`."""

    quote: Quote | None = None


class StopForBudget(_Event, frozen=True):
    """A request to fail the run, because a budget that it shares with other runs is exhausted."""

    resource: str
    limit: int | float


BudgetRequest = ReportCost | RequestBudget | StopForBudget


class ChildTotal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The cost of a child run when a step found it, or when it began to wait or ended."""

    child: str
    total: RunCost
    when: Literal["found", "waiting", "ended"]


class UsageReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The part of a step's message that concerns budgets, apart from the step's own cost.

    Attributes:
        request: The request of a message that has no other requests.
        in_flight: The estimated cost of the execution's model calls in flight.
        released: The numbers of the quotes that have ended since the last message.
        children: The totals of child runs that have changed since the last message.
    """

    request: BudgetRequest | None = None
    in_flight: Cost = FREE
    released: tuple[int, ...] = ()
    children: tuple[ChildTotal, ...] = ()


class CallEvent(_Event, frozen=True):
    """A request to log an event of a step's call, such as its result.

    The fields match those of `CallRecorded`, with the encoded output in `data`. `service` is not
    logged. It names the breaker that counts the end of an effect, or is "".
    """

    id: bytes
    kind: CallKind
    stage: CallStage
    name: str
    arguments: bytes = b""
    data: bytes | None = None
    error: ErrorInfo | None = None
    verifier: str = ""
    seconds: float = 0.0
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
    is_node: bool = False
    elapsed_s: float | None = None
    is_refusal: bool = False
    service: str = ""
    files: Payload | None = None
    spent_keys: int = 0


class FindEffect(_Event, frozen=True):
    """A request for the `EffectStatus` of an effect. A guarded call passes its path.

    It logs nothing, so it is not part of a `StepCalled` message. `service` names the breaker that
    can pause the effect, or is "".
    """

    id: bytes
    guarded_path: bytes | None = None
    service: str = ""


class StartEffect(_Event, frozen=True):
    """A request to log the start of an effect, if its latest record is still at `position`.

    The reply is True if the effect may run. `position` is -1 for an effect that has no record.
    """

    event: CallEvent
    position: int = -1


class ConfirmEffect(_Event, frozen=True):
    """A request to log the outcome that a human has given the effect at `position`."""

    event: CallEvent
    position: int


class ReuseEffect(_Event, frozen=True):
    """A request to log that a call of a declared effect receives an earlier receipt.

    The reply is True if the call is a repeat instead, for example because another step has the
    receipt.
    """

    event: CallEvent


class StartChild(_Event, frozen=True):
    """A request to log the start of a child run unless it is over. The reply is a `ChildStatus`.

    If `is_query` is set, nothing is logged.
    """

    event: CallEvent
    is_query: bool = False


class AskQuestion(_Event, frozen=True):
    """A request to log a question unless it was asked before. The reply is a `QuestionStatus`."""

    id: bytes
    question: Question


class CheckBlame(_Event, frozen=True):
    """A request whose reply is True if the step may not go back to this child run of its own."""

    child: str


class ReadTrace(_Event, frozen=True):
    """A request for the `TraceChanges` since the log had the length `since`."""

    since: int


class ReadEffects(_Event, frozen=True):
    """A request for the step's `KnownEffects`, after logging the `inherited` ones of other runs.

    The run also adopts `decisions` on actions and effects, for example those of a child run.
    """

    inherited: tuple[CallRecorded, ...] = ()
    decisions: tuple[HumanDecision, ...] = ()


JournalRequest = (
    CallEvent
    | StartEffect
    | ConfirmEffect
    | ReuseEffect
    | StartChild
    | AskQuestion
    | CheckBlame
    | ReadTrace
    | ReadEffects
)


LAST_SEQUENCE = 2**31
"""The `StepCalled.sequence` of a message that travels with the step's outcome."""


class StepCalled(_Event, frozen=True):
    """A batch of requests of a running step.

    A `CallAcknowledged` with the same `number` follows once their records are stored. An execution
    has one such message in flight at a time and numbers them with `sequence`, so a duplicate counts
    once.
    """

    call: Call
    number: int
    requests: tuple[JournalRequest, ...]
    cost: Cost = FREE
    sequence: int = 0
    usage: UsageReport = UsageReport()


class StepAsked(_Event, frozen=True):
    """The event for a step that was suspended to wait for answers or child runs.

    Attributes:
        children: The waits of its child runs, and its own waits for the entities of other runs.
        children_due: The Unix time at which one of the child runs continues automatically.
    """

    call: Call
    cost: Cost = FREE
    children: tuple[Wait, ...] = ()
    children_due: float | None = None


class WorkerLost(_Event, frozen=True):
    """The event for a lost worker or verifier, which may or may not have completed its work."""

    call: Call


class VerdictReturned(_Event, frozen=True):
    """A verdict and its wall time in seconds.

    `result` is None if a second opinion was requested and no other verifier exists.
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
            else msgspec.structs.replace(cost, seconds=self.seconds)
        )


class FieldCount(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a count by field. The other attributes match those of `FieldsCounted`.

    Attributes:
        wanted: The number of samples to draw next, or 0 if the stage has ended.
        data: The encoded `FieldsCounted.output`.
        closest: The index of the open stage's sample that is closest to the merged output.
    """

    wanted: int = 0
    data: bytes | None = None
    key: bytes | None = None
    closest: int = 0
    fields: tuple[FieldTally, ...] = ()
    disputes: int = 0
    texts: tuple[str, ...] = ()
    problem: str = ""


class CountReturned(_Event, frozen=True):
    """The reply to `CountFields`."""

    call: Call
    count: FieldCount


class OutputKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stored output as the current step compares it. See `SampleRecorded` for the key.

    Attributes:
        fields: The paths of the stored output's fields.
        data: The output in the step's current type, or b"" if the type or the key rejects it.
    """

    key: bytes | None = None
    has_fields: bool = False
    fields: frozenset[str] = frozenset()
    data: bytes = b""


class CommitRead(_Event, frozen=True):
    """The reply to `ReadCommit`."""

    call: Call
    output: Payload


class ChildrenStopped(_Event, frozen=True):
    """The reply to `StopChildren`."""

    call: Call
    effects: tuple[ListedEffect, ...]


class KeysReturned(_Event, frozen=True):
    """The reply to `ComputeKeys`, by the digest of each output."""

    call: Call
    keys: dict[bytes, OutputKey]


class PermitGranted(_Event, frozen=True):
    """The breaker's permission for an attempt to run.

    Attributes:
        permit: An opaque value that `ReleasePermit` returns to the breaker.
        is_probe: Whether the attempt is the probe of a half-open breaker.
    """

    call: Call
    permit: object
    is_probe: bool = False


class PermitDenied(_Event, frozen=True):
    """The reply of an open breaker to a request for a permit.

    Attributes:
        retry_at: The time until which the breaker stays open, on the machine's clock.
        is_tried: Whether another attempt is probing the breaker right now.
    """

    call: Call
    scope: str
    retry_at: float
    is_tried: bool = False


class SendBack(ReviewCommand, frozen=True, kw_only=True, tag="back"):
    """A reviewer's request to run an earlier step again. The log records it as `SentBack`.

    Attributes:
        rejection: The decision on that step's output. Its `run` receives the request.
        accuser: The step of that run that is waiting.
        lineage: The accuser's rollback count when the reviewer decided.
        is_from_child: Whether the reviewed item belongs to a descendant of that run.
    """

    rejection: HumanDecision
    accuser: int
    lineage: int
    is_from_child: bool

    @property
    def choice(self) -> tuple[str, ...]:
        return (self.rejection.name, *self.rejection.remove_notes)

    def notice(self) -> SentBack:
        """Return the command that only ends the reviewed wait."""
        return SentBack(self.id, self.by, wait=self.wait, note=self.note, is_bulk=self.is_bulk)


class Amend(ReviewCommand, frozen=True, kw_only=True, tag="amend"):
    """Decisions on outputs that no longer wait. The log records the command as `Amended`."""

    decisions: tuple[HumanDecision, ...]


ExternalCommand = LoggedCommand | SendBack | Amend
"""A command in a run's inbox."""


class Tick(_Event, frozen=True):
    """A timer event that makes the machine check its deadlines."""


AnyEvent = (
    StepReturned
    | StepRaised
    | StepCalled
    | StepAsked
    | WorkerLost
    | VerdictReturned
    | CountReturned
    | KeysReturned
    | CommitRead
    | ChildrenStopped
    | PermitGranted
    | PermitDenied
    | ExternalCommand
    | Tick
)


class ReplayEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reference to a recorded call outcome that the step will replay.

    `is_inherited` is set if an earlier attempt recorded the outcome. The current attempt is then
    allowed to skip the call.
    """

    path: bytes
    position: int
    is_inherited: bool = False
    is_cancelled: bool = False


class KnownEffect(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An effect or child run that a step holds or has in its journal, or that no step holds.

    See `RunState.holders`, and `CallRecorded` for `key` and `outer`.

    Attributes:
        position: The log position of its latest record.
        path: The call that has requested it in the step's journal, or b"".
        is_own: Whether it belongs to this step, or to a step that a fork has removed.
        is_held: Whether this step holds it.
        is_received: Whether the call at `path` has an outcome to replay.
        is_accounted_for: Whether a new effect needs no answer about it. A model was told about it,
            or the outcome of an effect around it stands for it.
        may_be_skipped: Whether the user has given that permission in advance.
        is_due: Whether this step must account for it before it returns. Any step may take over the
            effect of a removed step, so such an effect is due in the last step.
        is_from_earlier_attempt: Whether it precedes this attempt.
        is_waived: Whether this step has started new effects without it.
        rerun: See `RunState.reruns`.
        is_retried: Whether the user has retried the run since its latest record.
    """

    id: bytes
    position: int
    path: bytes
    is_over: bool
    has_failed: bool
    is_child: bool
    key: bytes
    outer: bytes
    is_own: bool
    is_held: bool
    is_received: bool
    is_accounted_for: bool
    may_be_skipped: bool
    is_due: bool
    is_from_earlier_attempt: bool
    rerun: Rerun
    is_retried: bool
    is_waived: bool = False


class EffectDecisions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The decisions on earlier effects, as a running step receives them.

    Attributes:
        decisions: The decisions that have an `EffectAnswer`.
        kept: See `find_kept_effects`.
        sources: See `find_sources`. It is empty unless an effect is undone.
        stand_ins: See `find_stand_ins`.
    """

    decisions: tuple[HumanDecision, ...] = ()
    kept: frozenset[str] = frozenset()
    sources: frozenset[bytes] = frozenset()
    stand_ins: tuple[tuple[bytes, bytes], ...] = ()


class RefusedAction(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A refused action, as a running step receives it.

    Attributes:
        origin: Whether the refusal was made in this "attempt", in an attempt of which this is an
            automatic "retry", or "elsewhere".
    """

    decision: HumanDecision
    origin: Literal["attempt", "retry", "elsewhere"] = "elsewhere"


class LedgerView(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The effect ledger of a run and its forks, as one of these runs sees it.

    Attributes:
        term: A number that changes when another run may start effects, or 0 without any fork.
        replaced_by: The run that may start effects instead of this run, or "".
        missing: The records of other runs' effects and child runs that this run lacks.
        expired: The runs that may have further effects, but whose logs have expired.
        root_task: For a child run, the task of its outermost ancestor, which its guards read.
        may_lack_effects: Whether other runs may have effects that this run was not created with.
        stopped: The run or its ancestor, if its parent has stopped it, or else "".
        undone: The decisions in which other runs of the lineage have marked effects as undone.
        spent_keys: The highest `CallRecorded.spent_keys` of each effect in those runs, by id.
    """

    term: int = 0
    replaced_by: str = ""
    missing: tuple[CallRecorded, ...] = ()
    expired: tuple[str, ...] = ()
    root_task: TaskRecord | None = None
    may_lack_effects: bool = False
    stopped: str = ""
    undone: tuple[HumanDecision, ...] = ()
    spent_keys: dict[bytes, int] = {}


class Finding(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The reason why a step or one of its child runs is blamed.

    Attributes:
        check: `BLAME`, followed by the accusing step and its verifier, or `HUMAN` and a reviewer.
        child: The name of the blamed child run, or "".
        position: The log position of the blame, which tells equal findings apart.
        recheck: See `Recheck`.
        decision: The id of the `HumanDecision` behind a reviewer's blame, or "".
        is_retryable: See `VerificationResult`.
    """

    check: str
    error_type: str
    hint: str
    reasoning: str = ""
    child: str = ""
    position: int = 0
    recheck: Recheck = "never"
    decision: str = ""
    is_retryable: bool = True

    @property
    def is_human(self) -> bool:
        """Whether the blame comes from a reviewer. Retry and rollback limits then do not apply."""
        return self.check.startswith(HUMAN)

    @property
    def text(self) -> str:
        """The reasoning and the hint, for a human."""
        return join_remarks(self.reasoning, self.hint, " ").strip()

    @property
    def verdict(self) -> VerificationResult:
        """The finding as a rejection of the blamed output."""
        return VerificationResult.fail(
            ErrorType(self.error_type),
            hint=self.hint,
            reasoning=self.text,
            verifier=self.check,
            is_retryable=self.is_retryable,
        )


class LastRejection(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A step's latest rejection. See `agentraft_ray.pipeline.Rejection`.

    `output` is the output's digest. `position` is that of its commit if it was rolled back, or -1.
    """

    output: bytes
    position: int
    error_type: str
    hint: str
    verifier: str
    count: int


class PrepaidReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reply that a batch has ordered for a row, before the row's run exists.

    Attributes:
        step: The name of the step.
        sample: The number of the step's sample.
        digest: The `PromptRequest.digest` of the request.
        job: The token of the job that has yet to deliver the reply, or "" once it has arrived.
        text: The reply, or None if it is unusable, for example because it was cut off.
        source: The `FirstRequest.source` of the request.
    """

    step: str
    sample: int
    digest: bytes
    job: str = ""
    text: str | None = None
    cost: Cost = FREE
    source: bytes = b""


class RejectedDraft(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A rejected output, whose reply a retry quotes to its model.

    Attributes:
        calls: The log positions of the traced calls behind the output, if this run has them.
        digest: The digest of the output.
        context: The step's `RunState.context_digest`.
        is_noted: Whether a reviewer has written a note on the output.
        output: The output, if a reviewer's decision has stored it.
    """

    calls: tuple[int, ...]
    digest: bytes
    context: bytes
    is_noted: bool
    output: Payload | None = None


class Replay(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The recorded calls, effects and feedback that a step receives when it is executed.

    Attributes:
        entries: The outcomes to replay, in log order.
        effects: The step's `KnownEffect`s, once for each path that has requested them.
        decided: The decisions on those effects.
        follows_dropped: See `TaskRecord`, also for `experiment`.
        feedback: The attempt number of the step's latest rejection or -1, and the note and
            findings. Errors and timeouts do not change it.
        is_probing: Whether this execution checks if an outage is over.
        questions: The ids of the step's questions that are open or answered.
        blocks: The number of calls that count toward the step's limit of blocked calls.
        refusals: The actions that humans have refused, oldest first.
        clarifications: The items of `Journal.clarifications`.
        rejection: The step's latest rejection, if the run keeps rejected outputs.
        budget: The run's limits and its spending so far, if tokens or dollars are limited.
        batch_budget: The same for the run's batch. The run's owner sets it.
        is_batch: Whether the work has the low priority of a batch. The run's owner sets it.
        may_act: False if several samples share the journal, and therefore cannot have effects.
        rejected_calls: The log positions of the traced calls behind the latest rejection.
        all_rejected_calls: The same for all rejections with the step's current inputs.
        blamed_child: The blame of one child run, which must run again with the hint.
        only_child: See `StepHistory`.
        context: A digest of the step's inputs. In a repeated block, it omits distant ancestors.
        notes: The reviewers' notes in `feedback`.
        noted_child: See `HumanDecision.only_child`.
        has_child_answers: Whether the step keeps answers that its new child runs must inherit.
        checks_children: Whether the child runs of the fork's origin are kept, and only verified.
        prepaid: The reply that the run's batch has bought for this sample. The run's owner sets it.
        draft: The output that `feedback` is about.
        unread: The id, the text and the answer of each question in `Journal.unread`.
        hints_nodes: See `StepHistory`.
        node_inputs: See `RunState`.
        is_stopped: See `Journal`.
        tool_results: The step's entry in `RunState.tool_results`.
        kept_tool_keys: The `CallRecorded.key` of each such result that the journal has.
        ids_of: See `RunAdmitted`.
    """

    entries: tuple[ReplayEntry, ...] = ()
    effects: tuple[KnownEffect, ...] = ()
    feedback: tuple[int, str] | None = None
    is_probing: bool = False
    questions: tuple[bytes, ...] = ()
    blocks: int = 0
    clarifications: tuple[tuple[bytes, str], ...] = ()
    rejection: LastRejection | None = None
    budget: tuple[BudgetSpec, Cost] | None = None
    may_act: bool = True
    rejected_calls: tuple[int, ...] = ()
    refusals: tuple[RefusedAction, ...] = ()
    batch_budget: tuple[BudgetSpec, Cost] | None = None
    is_batch: bool = False
    decided: EffectDecisions = EffectDecisions()
    follows_dropped: bool = False
    blamed_child: Finding | None = None
    only_child: bytes = b""
    context: bytes = b""
    experiment: ExperimentScope | None = None
    notes: tuple[Note, ...] = ()
    noted_child: str = ""
    has_child_answers: bool = False
    checks_children: bool = False
    all_rejected_calls: tuple[int, ...] = ()
    prepaid: PrepaidReply | None = None
    draft: RejectedDraft | None = None
    unread: tuple[tuple[bytes, str, str], ...] = ()
    hints_nodes: bool = True
    node_inputs: bytes = b""
    is_stopped: bool = False
    tool_results: tuple[int, ...] = ()
    kept_tool_keys: tuple[bytes, ...] = ()
    ids_of: str = ""


class RunStep(_Event, frozen=True):
    """The command to run a step function.

    Attributes:
        fresh_worker: Whether to run the step alone in a new worker, because two workers were
            already lost while running it.
        keys_of: The run whose idempotency keys the step uses, or "" for its own run.
        voter: The voter of this sample, or "".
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
    voter: str = ""

    @property
    def is_batch(self) -> bool:
        """See `Replay.is_batch`."""
        return self.replay.is_batch


Members = Literal["checks"] | tuple[str, ...]
"""The members of a verifier that are no judges, or the members in `VerificationResult.skipped`."""


class Verify(_Event, frozen=True):
    """The command to verify an output.

    Attributes:
        previous: The verifier that a second opinion must differ from, or "" for a first verdict.
        allowance: The most that the verdict may cost, or None if the run has no such budget.
        trace: The log positions of the step's recorded calls, which the verifier receives.
        is_batch: Whether the work has the low priority of a batch. The run's owner sets it.
        only: The members whose findings are requested, instead of a verdict that can commit.
        standing: The ids of the members that do not run, because their earlier verdicts stand.
        is_stored: Whether a fork checks the output, so that its type has not just validated it.
    """

    call: Call
    step: int
    attempt: int
    output: Payload
    previous: str
    timeout_s: float
    allowance: Allowance | None = None
    trace: tuple[int, ...] = ()
    is_batch: bool = False
    only: Members | None = None
    standing: tuple[str, ...] = ()
    is_stored: bool = False


class CountFields(_Event, frozen=True):
    """The command to count the samples of a stage by field."""

    call: Call
    step: int
    stage: Stage
    samples: list[SampleRecorded]


class ReadCommit(_Event, frozen=True):
    """The command to read the output in the commit record at a log position."""

    call: Call
    step: int
    position: int


class StopChildren(_Event, frozen=True):
    """The command to stop child runs, and then to read the effects behind the ids in `listed`.

    `position` is the length of the log when the stop began.
    """

    call: Call
    step: int
    children: tuple[str, ...]
    position: int
    listed: tuple[bytes, ...]


class ComputeKeys(_Event, frozen=True):
    """The command to compute the current keys of stored samples or decided values."""

    call: Call
    step: int
    outputs: tuple[Payload, ...]


class EffectStatus(_Event, frozen=True):
    """The reply to `FindEffect`.

    Attributes:
        position: The log position of the effect's latest record, or -1 if it has none.
        is_running: Whether the call must wait, for this effect or for another guarded effect of
            its own step.
        first_at: See `Effect`.
        refusal: The position of the effect's latest record if that `is_refusal`, or -1.
        is_paused: Whether the effect must not start without a permit from its breaker.
        spent_keys: See `CallRecorded`.
    """

    position: int = -1
    is_running: bool = False
    first_at: float = 0.0
    refusal: int = -1
    is_paused: bool = False
    spent_keys: int = 0


class ChildStatus(_Event, frozen=True):
    """The reply to `StartChild`.

    Attributes:
        position: The log position of the child's latest record before the request, or -1.
        is_over: Whether the child has a result.
        is_taken: Whether it has not started, because another step is waiting for it.
        was_started: Whether this run has started the child before.
        budget: The budget for the child, or None for no limit.
        index: The length of the log before the request.
    """

    position: int
    is_over: bool
    is_taken: bool
    was_started: bool
    budget: BudgetSpec | None
    index: int


class QuestionStatus(_Event, frozen=True):
    """The reply to `AskQuestion`, with the answer if there is one."""

    answer: str | None


class TraceChanges(_Event, frozen=True):
    """The reply to `ReadTrace`: the positions of the step's trace from `start` until `end`."""

    start: int
    end: int
    positions: tuple[int, ...]


class KnownEffects(_Event, frozen=True):
    """The reply to `ReadEffects`. See `Replay`."""

    effects: tuple[KnownEffect, ...]
    decided: EffectDecisions


JournalReply = bool | ChildStatus | QuestionStatus | TraceChanges | KnownEffects


class CallAcknowledged(_Event, frozen=True):
    """The acknowledgement of a `StepCalled` message.

    Attributes:
        replies: The reply to each request. It is False for a request that only logs an event.
        is_abandoned: Whether the step must stop. The replies are then incomplete.
        is_budget_spent: Whether the step must report the start of its next call, because the run's
            budget may not allow it.
        decision: The decision of the run's budget accounts on the step's next call.
    """

    number: int
    replies: tuple[JournalReply, ...] = ()
    is_abandoned: bool = False
    is_budget_spent: bool = False
    decision: Decision = "start"


class CancelAttempt(_Event, frozen=True):
    """The command to stop a step or verifier whose reply is no longer needed, if possible."""

    call: Call


class AcquirePermit(_Event, frozen=True):
    """The command to request permission to run from the circuit breaker named `scope`."""

    call: Call
    scope: str
    attempt_id: str
    is_retry: bool = False


class ReleasePermit(_Event, frozen=True):
    """The command to return a permit and report the attempt's outcome to the breaker.

    See `agentraft_ray.breaker.Outcome`.
    """

    permit: object
    outcome: str


class OpenBreaker(_Event, frozen=True):
    """The command to open the circuit breaker named `scope` for `for_s` seconds.

    Afterwards, the breaker allows one probe at a time until a probe succeeds.
    """

    scope: str
    for_s: float


class CountEffect(_Event, frozen=True):
    """The command to count the outcome of an effect for the breaker of `CallEvent.service`."""

    service: str
    is_unknown: bool


class CallSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A call as it appears in an event, without its arguments and result.

    `status` is the status of a `TracedCall`, or "started" for an effect or child run.
    """

    kind: TraceKind
    name: str
    status: str


class Announce(_Event, frozen=True):
    """The command to emit an event to observers.

    Attributes:
        position: The log position that the event derives from, or -1 if it has no record.
        n: The event's ordinal among the events of that position.
    """

    type: str
    step: int
    attempt: int
    position: int = -1
    n: int = 0
    certificate: Certificate | None = None
    detail: str = ""
    at: float = 0.0
    summary: CallSummary | None = None


AnyCommand = (
    RunStep
    | Verify
    | CountFields
    | ComputeKeys
    | ReadCommit
    | StopChildren
    | CallAcknowledged
    | CancelAttempt
    | AcquirePermit
    | ReleasePermit
    | OpenBreaker
    | CountEffect
    | Announce
)


class WaitEntry(NamedTuple):
    """A wait in the index of the review inbox. The log shows it from the record at `position`."""

    cause: WaitCause
    pipeline: str
    admitted_at: float
    step: int
    position: int


class Ready(msgspec.Struct, frozen=True, gc=False):
    """The machine's next output: records to append, and commands to execute afterwards.

    If the store rejects the append, discard the machine and restore it from the log.

    Attributes:
        index: The number of records that the log must have before the append.
        head: The head hash that the log must have before the append.
        decided: The records before encoding.
        new_head: The head hash after the append.
        blobs: The (digest, data) pairs of outputs that are stored outside their records.
        needs: The digests of referenced blobs that earlier appends wrote.
        committed: The number of committed steps after the append.
        cost: The run's cost without its child runs after the append.
        listed: The waits to add to the review inbox.
        unlisted: The waits that the append ends.
        has_acted: Whether the append finishes a run that has started an effect.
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
    cost: Cost
    listed: Sequence[WaitEntry] = ()
    unlisted: Sequence[WaitEntry] = ()
    has_acted: bool = False
