"""Messages between actors, and between client programs and coordinators.

Messages are plain values encoded with msgpack, and are never pickled. A *ticket* is the number of a
request, which is unique until its coordinator restarts. Requests and replies are sent in batches,
but a reply is sent when its own work is done, without waiting for the rest of its batch. Messages
are never stored: the log has its own records (`_core/protocol/data/records.py`).
"""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from agentraft_ray._core.log.notices import Notice
from agentraft_ray._core.protocol.data.messages import (
    Announce,
    RunStep,
    StepAsked,
    StepRaised,
    StepReturned,
    VerdictReturned,
    Verify,
)
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.totals import RunTotals
from agentraft_ray._core.protocol.state.waits import list_reasons
from agentraft_ray._result import RunResult, StepRun, status_result_of
from agentraft_ray._values.codec import decode_output
from agentraft_ray.errors import AgentRaftError, ErrorType
from agentraft_ray.taxonomy import FREE, Cost


class _Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base class of all messages."""


class Caching(_Message, frozen=True):
    """The instruction to cache the data of a request; see `run_cache`.

    Attributes:
        version: The run's submission time (because run ids may be reused), its epoch (a counter
            that increases with each new owner), and its number of rollbacks. Within one version,
            the task and the committed outputs never change.
        task_bytes: The size of the task.
        digests: The digests of the parents' outputs, in the order of `parents`.
        evicted: The runs to remove from the cache first.
    """

    version: tuple[float, int, int]
    task_bytes: int
    digests: tuple[bytes, ...]
    evicted: tuple[str, ...] = ()


class _Request[T](_Message, frozen=True):
    """A request for a worker or a verifier to execute a command.

    Attributes:
        ticket: The number of the request.
        definition: The identity of the pipeline.
        run_id: The id of the run.
        command: The step and attempt to run or verify.
        task: The task, or None if the receiver has cached it or must read it from the store.
        parents: The index and encoded output of each direct parent. An output is None for the same
            reasons as `task`.
        trace: The parent span context, or "" without tracing.
        caching: The caching instruction, or None if the data is too small to be worth caching.
    """

    ticket: int
    definition: bytes
    run_id: str
    command: T
    task: TaskRecord | None
    parents: tuple[tuple[int, bytes | None], ...]
    trace: str = ""
    caching: Caching | None = None


class StepRequest(_Request[RunStep], frozen=True):
    """A request to run a step function."""


class VerdictRequest(_Request[Verify], frozen=True):
    """A request to verify an output.

    `calls` has the stored records of the step's calls by log position, if the sender has them.
    """

    calls: dict[int, bytes] = {}


class Answered(_Message, frozen=True, tag=1):
    """A reply that contains the protocol event produced by a request.

    `cached` is the digest under which the worker has cached the output, if it did.
    """

    ticket: int
    event: StepReturned | StepRaised | StepAsked | VerdictReturned
    cached: bytes = b""


class DefinitionMissing(_Message, frozen=True, tag=4):
    """A reply that the receiver has not loaded the request's pipeline definition.

    The request was not executed. Call `load` on the receiver and send the request again.
    """

    ticket: int


class Returning(_Message, frozen=True, tag=5):
    """A reply that declines a request, so that the client sends it to another process.

    The receiver is shutting down, or cannot process the request for the reason in `why`.
    """

    ticket: int
    why: str = ""


class StepWaits(_Message, frozen=True, tag=9):
    """A notice that a step has started or stopped waiting for another run.

    While `waits` is True, the step's slot is free for another request.
    """

    ticket: int
    waits: bool


Reply = Answered | DefinitionMissing | Returning

MAX_UNACKNOWLEDGED = 2
"""The number of batches that may be in flight to one peer or client.

A process whose event loop is blocked receives no more than this.
"""


class ReplyBatch(_Message, frozen=True):
    """A batch of replies. An empty batch is a heartbeat.

    `acknowledged` is the number of request batches received since the previous message.
    """

    acknowledged: int
    replies: list[Reply | StepWaits]


OTHER_CODE = "OtherCode"
"""A `Loaded.error` value: the process may have other code than its deployment, so use another."""


class Loaded(_Message, frozen=True):
    """The result of loading a definition: its identity, or an error class and message."""

    identity: bytes
    error: str = ""
    message: str = ""


class Pong(_Message, frozen=True):
    """The response to a ping.

    `incarnation` is a random id for each start of the actor, and `lag_s` is how many seconds its
    work loop is behind.
    """

    incarnation: str
    pid: int
    lag_s: float


# --- Messages between client programs and coordinators ---


UNKNOWN_DEFINITION = "UnknownDefinition"
"""A `SubmissionAccepted.error` value: register the definition, then submit again."""

COORDINATOR_FULL = "ShardFull"
"""A `SubmissionAccepted.error` value: submit again after other runs have ended."""


class RunSubmission(_Message, frozen=True):
    """A request to start or resume a run.

    Attributes:
        run_id: The id of the run.
        definition: The identity of the pipeline, or b"" if the coordinator must look it up.
        task: The task, or None if the run must already exist.
        listening: Whether the client wants the run's events.
        trace: The context of the submitting span, or "" without tracing.
        budget: The budget of a new run, or None to use the definition's budget.
        passive: Whether to avoid taking ownership of the run while it waits for an operator, or for
            a decision under another live owner.
        is_awaited: See `RunRequest`.
    """

    run_id: str
    definition: bytes
    task: TaskRecord | None
    listening: bool = False
    trace: str = ""
    budget: BudgetSpec | None = None
    passive: bool = False
    is_awaited: bool = False


class SubmissionAccepted(_Message, frozen=True):
    """The response to a `RunSubmission`.

    If `error` is empty, the run is durably stored. Otherwise `error`, `message` and `fields`
    describe an AgentRaft error.
    """

    run_id: str
    created: bool = False
    error: str = ""
    message: str = ""
    fields: dict[str, str | int | float | bool | None] = {}


class Outcome(_Message, frozen=True, tag=1):
    """A notification that a run has ended or is waiting.

    If the run succeeded, `output` is the encoded output of `last_step`.
    """

    run_id: str
    status: str
    output: bytes | None = None
    verified: int = 0
    steps_total: int = 0
    rollbacks: int = 0
    cost: Cost = FREE
    error_kind: str = ""
    error: str | None = None
    error_fields: dict[str, str | int | float | bool | None] = {}
    waits: tuple[Wait, ...] = ()
    resume_at: float | None = None
    last_step: str = ""
    may_have_actions: bool = False  # If True, the client reads the actions from the log.
    is_generated: bool = False
    totals: RunTotals = RunTotals()


class EventNotification(_Message, frozen=True, tag=2):
    """A notification that carries one event of a run."""

    run_id: str
    announce: Announce


class SubscriptionStarted(_Message, frozen=True, tag=3):
    """A notification that a run's events are pushed from log position `index` onwards.

    The client reads earlier events from the log.
    """

    run_id: str
    index: int


class Failed(_Message, frozen=True, tag=4):
    """A notification that the coordinator cannot resume a run.

    It holds the class, message and fields of an AgentRaft error. The run's log is unchanged.
    """

    run_id: str
    error: str
    message: str
    fields: dict[str, str | int | float | bool | None] = {}


class Noticed(_Message, frozen=True, tag=5):
    """A `Notice` about a batch's run."""

    run_id: str
    notice: Notice


Notification = Outcome | EventNotification | SubscriptionStarted | Failed | Noticed


def build_outcome(state: RunState, output: bytes | None, resume_at: float | None = None) -> Outcome:
    """Build the notification for a run that has finished or is waiting.

    `output` is the encoded output of the run's last step.
    """
    status_result = status_result_of(state)
    return Outcome(
        state.run_id,
        status_result.status,
        output,
        status_result.verified_count,
        status_result.steps_total,
        status_result.rollbacks,
        status_result.cost.to_cost(),
        status_result.error_kind,
        status_result.error,
        _plain(status_result.error_fields),
        status_result.waits,
        resume_at,
        state.plan.spec.block[-1].name,
        state.may_have_actions,
        status_result.is_generated,
        RunTotals.of(state),
    )


def build_failure(run_id: str, error: AgentRaftError) -> Failed:
    """Build the notification for a run that cannot be resumed."""
    return Failed(run_id, type(error).__name__, str(error), _plain(error.fields))


def result_of(
    outcome: Outcome, output_type: Any, steps: Sequence[StepRun], elapsed_ms: float
) -> RunResult:
    """Convert an `Outcome` to the `RunResult` that the user receives.

    `output_type` is the declared type of the last step's output, or None for plain data.
    """
    success = outcome.status == "succeeded"
    return RunResult(
        task_id=outcome.run_id,
        success=success,
        output=decode_output(outcome.output, output_type)
        if success and outcome.output is not None
        else None,
        steps=steps,
        rollbacks=outcome.rollbacks,
        elapsed_ms=elapsed_ms,
        error=outcome.error,
        status=outcome.status,  # type: ignore[arg-type]
        waiting_for=list_reasons(outcome.waits),
        waits=tuple(outcome.waits),
        verified_count=outcome.verified,
        steps_total=outcome.steps_total,
        cost=outcome.cost.view(),
        error_kind=outcome.error_kind,
        error_fields=restore_fields(outcome.error_fields),
        resume_at=outcome.resume_at,
        is_generated=outcome.is_generated,
        totals=outcome.totals.with_output(outcome.output),
    )


def restore_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Restore the types of an error's fields after deserialization."""
    if fields.get("error_type"):
        return {**fields, "error_type": ErrorType(fields["error_type"])}
    return dict(fields)


class StepsOnDemand(Sequence[StepRun]):
    """The steps of a run, read from its log on first access."""

    def __init__(self, load: Callable[[], Sequence[StepRun]]) -> None:
        self._load = load
        self._steps: Sequence[StepRun] | None = None

    def _all(self) -> Sequence[StepRun]:
        if self._steps is None:
            self._steps = self._load()
        return self._steps

    def __len__(self) -> int:
        return len(self._all())

    def __getitem__(self, index: Any) -> Any:
        return self._all()[index]

    def __repr__(self) -> str:
        return "<steps, read from the log on access>" if self._steps is None else repr(self._steps)

    def __reduce__(self) -> Any:
        return list, (list(self),)


def _plain(fields: dict[str, Any]) -> dict[str, Any]:
    return {
        name: value.value if isinstance(value, ErrorType) else value
        for name, value in fields.items()
        if _is_plain(value)
    }


def _is_plain(value: object) -> bool:
    return value is None or isinstance(value, (str, int, float, bool))


_encoder = msgspec.msgpack.Encoder()
_decoders: dict[Any, msgspec.msgpack.Decoder[Any]] = {}


def encode(value: Any) -> bytes:
    """Encode a message, or a plain container of messages, with msgpack."""
    return _encoder.encode(value)


def decode[T](data: bytes, kind: type[T] | Any) -> T:
    """Decode a message of type `kind`, or raise `msgspec.MsgspecError`."""
    decoder = _decoders.get(kind)
    if decoder is None:
        decoder = _decoders[kind] = msgspec.msgpack.Decoder(kind)
    found: T = decoder.decode(data)
    return found
