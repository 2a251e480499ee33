"""The records of a run's log: what they hold and how they become bytes. The log is the truth; state
is its fold (`state.py`).

Every record type carries its version in its tag (``committed.1``). Fields may be added at the end
with a default; anything else is a new tag, and golden logs of every tag are kept in the tests.
Times (`at`) are seconds since the epoch, for people and budgets; the protocol orders by position
alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Literal, cast

import msgspec
from msgspec.structs import replace

from agentraft_ray._outages import Outage
from agentraft_ray._protocol.plan import BudgetSpec, PlanSpec
from agentraft_ray.errors import LogCorrupted
from agentraft_ray.taxonomy import FREE, Cost
from agentraft_ray.trace import TraceKind

__all__ = [
    "EFFECT_END_STAGES",
    "HUMAN",
    "ORPHANED",
    "AttemptFailed",
    "AttemptRejected",
    "AttemptStarted",
    "CallDetails",
    "CallKind",
    "CallRecorded",
    "CallStage",
    "CallsForgotten",
    "Certificate",
    "CommandTaken",
    "CostBooked",
    "ErrorInfo",
    "GuardCheck",
    "GuardVerdict",
    "OutputProposed",
    "OwnerClaimed",
    "Payload",
    "Question",
    "Record",
    "Remarks",
    "RolledBack",
    "RunAdmitted",
    "RunFinished",
    "RunParked",
    "RunReopened",
    "RunResumed",
    "StepCommitted",
    "SuspectCleared",
    "TaskRecord",
    "Wait",
    "WaitKind",
    "abbreviated",
    "decode_record",
    "encode_record",
    "is_for_people",
    "needs_operator",
    "needs_people",
    "verdict_in",
]


class _Value(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A part of a record."""


class Payload(_Value, frozen=True):
    """An output: digest and size of its encoded bytes, and the bytes themselves unless they are a
    blob.
    """

    digest: bytes
    size: int
    data: bytes | None


class Remarks(_Value, frozen=True):
    """A verifier's remarks besides its verdict, for people."""

    hint: str = ""
    reasoning: str = ""
    evidence: tuple[str, ...] = ()


class Certificate(_Value, frozen=True):
    """A verdict, bound to exactly what it is about.

    `inputs` is the digest of the task and the parents' outputs, `parents` the log positions of the
    parents' commits, `goal` and `policy` the digests from the plan. `verifier`, `prompt` and
    `calibration` say who judged, and by which versions. `cached`: the verdict was given before
    about exactly the same. `cost` is the verdict's own (None: nothing); the record's includes it.
    `approval` = what `Step(needs_approval=)` says of the output where that is a function, "" where
    it is none or was not asked. `remarks` is None where there are none, and in the records that
    hold them beside the certificate: see `verdict_in`.

    `trace` is the digest of the step's trace (see `agentraft_ray._protocol.trace`), or b"" if the
    step made no calls. If the step votes, the trace holds the calls of `sample`, the first sample
    that returned the output.
    """

    run: str
    step: int
    lineage: int
    attempt: int
    inputs: bytes
    parents: tuple[int, ...]
    output: bytes
    goal: bytes
    policy: bytes
    verifier: str
    prompt: str
    calibration: str
    kind: str
    error_type: str
    confidence: float
    cached: bool = False
    cost: Cost | None = None
    approval: str = ""
    remarks: Remarks | None = None
    trace: bytes = b""
    sample: int = 0

    @property
    def passed(self) -> bool:
        return self.kind == "pass"


HUMAN = "human:"
"""The prefix of `Certificate.verifier` if a human rejected the output."""


class TaskRecord(_Value, frozen=True, omit_defaults=True):
    """A task: its goal, its inputs as encoded plain data, its id, and the id of the run that
    started it ("" for none).
    """

    goal: str
    inputs: bytes
    id: str
    parent: str = ""


class ErrorInfo(_Value, frozen=True):
    """Why a run failed: the name of an error class, its message and its typed fields (plain data)."""

    kind: str
    message: str
    fields: dict[str, str | int | float | bool | None] = {}


class _Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base of all records."""


class RunAdmitted(_Record, frozen=True, tag="admitted.1"):
    """The first record. `forked_from` = (run, number of records copied) of a fork. `trace` = the
    context of all spans of the run, "" without tracing; only telemetry reads it. `former_verifiers`
    = identities of the pipeline's verifiers, other than that of the plan, under which the copied
    records of a fork were judged. `keys_of` = the run whose idempotency keys the steps of a fork
    have, "" for its own; `forked_at` = the first step that it does not share.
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


class OwnerClaimed(_Record, frozen=True, tag="claimed.1"):
    """A coordinator took the run over; from here on only its token may append. `trace` = the span
    of this epoch, as in `RunAdmitted`.
    """

    epoch: int
    owner: str
    at: float
    trace: str = ""


class AttemptStarted(_Record, frozen=True, tag="started.1"):
    """Under a budget only: an attempt (or one sample of it) is about to be dispatched, and
    `reserved` is reserved for it.
    """

    step: int
    lineage: int
    attempt: int
    sample: int
    reserved: Cost


class OutputProposed(_Record, frozen=True, tag="proposed.1"):
    """An output that waits: for a verdict that no verifier can give now, or (with a certificate)
    for a person's approval.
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


class StepCommitted(_Record, frozen=True, tag="committed.1"):
    """The step's output is committed. The certificate covers exactly this output and passes, or a
    person approved the output all the same.
    """

    certificate: Certificate
    output: Payload
    cost: Cost
    at: float


class AttemptRejected(_Record, frozen=True, tag="rejected.1"):
    """The output was rejected and discarded. `blame` is the position of a suspected earlier step,
    -1 for none. `is_fact`: the rejection is no matter of opinion. `is_free`: it costs no retry,
    since the attempt tried for all whether an open breaker may close.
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


class AttemptFailed(_Record, frozen=True, tag="failed.1"):
    """The attempt ended without an output: `cause` is a `FailureCause`; `final` = another attempt
    would fail alike. `traceback` is that of what the step raised, cut to a bounded length; "" where
    nothing was raised. `outage` = the unavailable service: the request may have succeeded all the
    same, and the next attempt waits.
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


CallKind = Literal["call", "effect", "question", "run"]
"""The kind of a journal entry: repeatable work, an action that must happen once, a question to a
human, or a child run. A child run is an effect whose `name` is the child's run id.
"""

CallStage = Literal["began", "ended", "cancelled", "interrupted", "void", "reused", "waived"]
"""The event that a `CallRecorded` describes.

- ``began``: an effect is about to run, or a question was asked.
- ``ended``: a call or effect returned or raised, or the step received an answer.
- ``cancelled``: step code cancelled the call before it received an outcome.
- ``interrupted``: an effect is no longer running, and it is unknown whether it happened.
- ``void``: an effect did not happen, or a child run failed. It may begin again.
- ``reused``: the step received the result of an effect that had already happened.
- ``waived``: a human allowed the step to continue without requesting this effect again.
"""

ORPHANED = -1
"""The `lineage` of a child run in a fork that lacks the step which started it."""

EFFECT_END_STAGES = ("ended", "interrupted", "void")
"""The stages after which an effect is no longer running."""


class Question(_Value, frozen=True):
    """What a step asks people. `options` = the answers that there are, () for any text. The answer
    is `default` if there is none by `until`, in seconds since the epoch; 0: no time limit. `form` =
    the JSON Schema of the answer, "" for a text.
    """

    text: str
    options: tuple[str, ...] = ()
    default: str = ""
    until: float = 0.0
    form: str = ""


class CallDetails(_Value, frozen=True):
    """How a call appears in the trace of its step; see `TracedCall`.

    Attributes:
        name: The name of the function, tool, model or pipeline, without any arguments.
        arguments: The encoded arguments by parameter name, after redaction, or None if there are
            none.
        view: The result in a framework-neutral form (see `encode_view`), or None if the record's
            output is the result.
        error: The error text. It is also set if a tool returned a result that reports a failure.
        cost: The tokens and money that the call used, without those of the traced calls inside it.
        sample: The number of the sample that made the call, if the step votes.
        actions: The effects and blocked calls of a child run that has ended (see `encode_actions`),
            or None if its result lists none.
    """

    kind: TraceKind
    name: str
    arguments: Payload | None = None
    view: Payload | None = None
    error: str = ""
    cost: Cost = FREE
    sample: int = 0
    actions: Payload | None = None


class GuardVerdict(_Value, frozen=True):
    """The verdict of one rule of a guard.

    Attributes:
        rule: The name of the rule, or "" for an approval that the agent's framework requested.
        outcome: See `RuleVerdict`. After an abstention, a human has "approved" or "refused" the
            call.
        arguments: The digest of the arguments that the verdict is about.
        hint: The reason why the call did not pass.
        question: The id of the question that the human approved. For a refusal, the id of the
            rule's first question about the call.
    """

    rule: str
    outcome: Literal["pass", "block", "error", "abstain", "unavailable", "approved", "refused"]
    arguments: bytes
    hint: str = ""
    question: bytes = b""


class GuardCheck(_Value, frozen=True):
    """The verdicts on a call of `tool`, which needs one from each of `rules`.

    Attributes:
        is_shadow: Whether the verdicts are only recorded.
        is_copy: Whether an earlier record has the same check, so that this one does not count
            again.
    """

    tool: str
    rules: tuple[str, ...]
    verdicts: tuple[GuardVerdict, ...] = ()
    is_shadow: bool = False
    is_copy: bool = False

    def allows(self, arguments: bytes) -> bool:
        """Return True if an effect may start with the arguments that have this digest."""
        valid = [
            one
            for one in self.verdicts
            if one.arguments == arguments
            and (self.is_shadow or one.outcome in ("pass", "approved"))
        ]
        return len(valid) == len(self.verdicts) and {one.rule for one in valid} == set(self.rules)

    @property
    def objections(self) -> list[GuardVerdict]:
        """The verdicts that stop the call. In shadow mode, those that would have stopped it or
        passed it to a human.
        """
        return [
            one
            for one in self.verdicts
            if one.outcome in ("block", "error", "refused")
            or (self.is_shadow and one.outcome == "abstain")
        ]

    @property
    def is_blocked(self) -> bool:
        """Whether the call was blocked or refused."""
        return not self.is_shadow and bool(self.objections)

    @property
    def is_new_block(self) -> bool:
        """Whether this is the first record of a blocked or refused call, or of a call that shadow
        mode would have blocked.
        """
        return not self.is_copy and bool(self.objections)


class CallRecorded(_Record, frozen=True, tag="called.2"):
    """An event in the journal of a running step.

    Attributes:
        id: The identity of an effect, child run or question. Empty for a plain call.
        arguments: The digest of the arguments.
        output: The encoded result or, if `error` is set, the encoded exception.
        verifier: The verifier that passed the result, or "".
        seconds: The duration of the call.
        cost: The cost of the attempt since its previous record.
        used: The total cost of a child run when it ended.
        path: The identity of the entry in the step's journal; see
            `agentraft_ray._protocol.journal`.
        is_delivered: Whether step code receives this outcome. Only delivered outcomes are replayed.
        is_pinned: Whether the call ran in parallel with an effect, or in the same turn of an agent.
        state: A snapshot of an agent's per-run state, if the call changed it.
        details: How the call appears in the trace, or None if it is internal to an adapter.
        is_generated: Whether the call is a model call, contains one, or spent tokens.
        check: The verdicts with which a guarded effect started, or which blocked this call.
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
    used: Cost = FREE
    path: bytes = b""
    is_delivered: bool = False
    is_pinned: bool = False
    state: bytes | None = None
    details: CallDetails | None = None
    is_generated: bool = False
    check: GuardCheck | None = None

    @property
    def public_name(self) -> str:
        """The name for log lines and spans. The `name` of a question or of a tool's effect contains
        its text or arguments.
        """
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
            else (self.output, details.arguments, details.view, details.actions)
        )
        return [payload for payload in payloads if payload is not None]


class CallsForgotten(_Record, frozen=True, tag="forgotten.2"):
    """The step will repeat the calls at `paths`. With `rewinds`, it also repeats every call after
    the turn of its last effect.
    """

    step: int
    paths: tuple[bytes, ...]
    at: float
    rewinds: bool = False


class RolledBack(_Record, frozen=True, tag="rolledback.1"):
    """A suspect was rolled back: it and all its dependents, each as (step, log position of its
    commit), are no longer committed.
    """

    suspect: int
    accuser: int
    removed: tuple[tuple[int, int], ...]
    certificate: Certificate
    hint: str
    cost: Cost
    at: float
    is_fact: bool = False


class SuspectCleared(_Record, frozen=True, tag="cleared.1"):
    """A suspect was judged again and confirmed; this accusation is settled."""

    suspect: int
    position: int
    accuser: int
    certificate: Certificate
    cost: Cost
    at: float


class CommandTaken(_Record, frozen=True, tag="command.1"):
    """A command from outside left the inbox. `applied` = it had an effect. Of an answer, `output`
    is the id of the question and `note` what was said.
    """

    id: str
    kind: str
    step: int
    lineage: int
    output: bytes
    by: str
    note: str
    applied: bool
    at: float


WaitKind = Literal[
    "approval", "answer", "breaker", "outage", "verifier", "poisoned", "rewound", "drained"
]
"""What a run can wait for: a person's approval or answer, an open breaker, an unavailable service
or verifier, an operator (because it was claimed too often without progress, or its log has lost
records), or a new owner.
"""


class Wait(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """One thing that a run waits for. As text, which is also its form in the log:
    ``approval:publish``, ``drained``.

    >>> Wait.of("breaker:office/mail")
    Wait(kind='breaker', detail='office/mail')
    >>> str(Wait("approval", "publish"))
    'approval:publish'
    """

    kind: WaitKind
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.kind}:{self.detail}" if self.detail else self.kind

    @property
    def summary(self) -> str:
        """The text for log lines. After the name of its step, a detail can quote a question, a
        verdict or an error, so that is omitted.

        >>> Wait("answer", "support: May I refund 40 EUR?").summary
        'answer:support'
        """
        # The step and the kind of fault; its message can quote a model's reply.
        if self.kind == "verifier":
            return ": ".join(str(self).split(": ")[:2])
        if self.kind not in ("approval", "answer", "outage"):
            return str(self)
        return f"{self.kind}:{self.detail.partition(': ')[0].partition(' (')[0]}"

    @classmethod
    def of(cls, text: str) -> Wait:
        """The value of `text`."""
        kind, _, detail = text.partition(":")
        return cls(cast("WaitKind", kind), detail)


def in_words(reasons: Iterable[str]) -> str:
    """What a run waits for, in words for people.

    >>> in_words(["drained"])
    'a coordinator to resume it'
    """
    return "; ".join(
        "a coordinator to resume it" if reason == "drained" else reason for reason in reasons
    )


def abbreviated(text: str, max_chars: int = 500) -> str:
    """Shorten a text for a list, event or log line, and mark the cut. Never use this for the text
    that a human decides on.

    >>> abbreviated("Pay 12,000 to ACME?", 6)
    'Pay 12 [... 13 more characters]'
    """
    return (
        text
        if len(text) <= max_chars
        else f"{text[:max_chars]} [... {len(text) - max_chars:,} more characters]"
    )


def needs_operator(waits: Iterable[Wait]) -> bool:
    """Whether a run continues only when a person has looked at it and resumes it."""
    return any(wait.kind in ("poisoned", "rewound") for wait in waits)


def is_for_people(waits: Iterable[Wait]) -> bool:
    """Whether a run waits only for decisions and answers of people."""
    return all(wait.kind in ("approval", "answer") for wait in waits)


def needs_people(waits: Iterable[Wait], resume_at: float | None) -> bool:
    """Whether a run waits until a person decides or resumes it. A wait with a time passes by
    itself, as an open breaker or a spent quota does, and an unavailable verifier is asked again.
    """
    return resume_at is None and not any(wait.kind == "verifier" for wait in waits)


class RunParked(_Record, frozen=True, tag="parked.1"):
    """Nothing happens before an outside condition changes. `reasons` are the texts of `waits`.
    `since` = when the run began to wait for a service that it has tried again in vain, 0 for now.
    `has_answered` = that service has worked before, so that a long wait makes sense.
    """

    reasons: tuple[str, ...]
    at: float
    since: float = 0.0
    has_answered: bool = False

    @classmethod
    def on(
        cls, waits: Iterable[Wait], at: float, since: float = 0.0, has_answered: bool = False
    ) -> RunParked:
        """The record of a run that waits for all of `waits`."""
        return cls(tuple(map(str, waits)), at, since, has_answered)

    @property
    def waits(self) -> tuple[Wait, ...]:
        """What the run waits for."""
        return tuple(map(Wait.of, self.reasons))


def verdict_in(record: AttemptRejected | RolledBack) -> Certificate:
    """The certificate in a record that holds the verifier's remarks beside it, with these remarks."""
    if record.certificate.remarks is not None:
        return record.certificate
    reasoning, evidence = (
        (record.reasoning, record.evidence) if isinstance(record, AttemptRejected) else ("", ())
    )
    return replace(record.certificate, remarks=Remarks(record.hint, reasoning, evidence))


class RunResumed(_Record, frozen=True, tag="resumed.1"):
    """The owner of a parked run resumes it. Others may take over a parked run, so this must be in
    the log before anything starts.
    """

    at: float


class CostBooked(_Record, frozen=True, tag="booked.1"):
    """Costs outside of any other record: late replies, attempts that were closed in progress,
    verifiers that failed.

    `given_up` = (step, attempt, sample) of samples that are no longer awaited: their reservation
    stays charged. `unmade` = those that found a service unavailable: nothing stays reserved for
    them, and they do not count as attempts.
    """

    cost: Cost
    at: float
    given_up: tuple[tuple[int, int, int], ...] = ()
    unmade: tuple[tuple[int, int, int], ...] = ()


class RunFinished(_Record, frozen=True, tag="finished.1"):
    """The end; only `RunReopened` can follow. `outcome` is succeeded, failed or cancelled; `late`
    is the cost of replies that came after their time.
    """

    outcome: str
    error: ErrorInfo | None
    late: Cost
    at: float


class RunReopened(_Record, frozen=True, tag="reopened.1"):
    """A run that failed is tried again. It waits for its owner; (`epoch`, `owner`) may append until
    then.

    `steps` start again: their retries count from 0, and their rejected or waiting outputs are
    forgotten. `budget` replaces that of the run, None leaves it; what was spent counts on. `by` =
    who wants it. With `is_fresh`, no unfinished step replays any call.
    """

    epoch: int
    owner: str
    at: float
    steps: tuple[int, ...] = ()
    budget: BudgetSpec | None = None
    by: str = ""
    is_fresh: bool = False


Record = (
    RunAdmitted
    | OwnerClaimed
    | AttemptStarted
    | OutputProposed
    | StepCommitted
    | AttemptRejected
    | AttemptFailed
    | CallRecorded
    | CallsForgotten
    | RolledBack
    | SuspectCleared
    | CommandTaken
    | RunParked
    | RunResumed
    | CostBooked
    | RunFinished
    | RunReopened
)

_decoder: msgspec.msgpack.Decoder[Record] = msgspec.msgpack.Decoder(Record)


encode_record: Callable[[Record], bytes] = msgspec.msgpack.Encoder().encode
"""The stored bytes of a record."""


def decode_record(data: bytes) -> Record:
    """The record in `data`. Raises LogCorrupted for anything that no version of ours has written."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError) as error:
        raise LogCorrupted(
            f"a record of {len(data)} bytes is not one of ours ({error}); the log was damaged or "
            "is newer"
        ) from error
