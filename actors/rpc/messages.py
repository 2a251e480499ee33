"""Messages between actors, and between a program and the coordinators: plain values as msgpack
bytes, never pickled.

A *ticket* numbers a request among those of one incarnation of a coordinator. Requests and replies
travel in batches; a reply comes when its work is done, not when its batch is. None of them is ever
stored: the log has its own records (`protocol/records.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import msgspec

from agentraft_ray._protocol.messages import (
    Announce,
    RunStep,
    StepAsked,
    StepRaised,
    StepReturned,
    VerdictReturned,
    Verify,
)
from agentraft_ray._protocol.plan import BudgetSpec
from agentraft_ray._protocol.records import TaskRecord, Wait
from agentraft_ray._protocol.state import RunState
from agentraft_ray._protocol.totals import RunTotals
from agentraft_ray.checkpoint._codec import decode_output
from agentraft_ray.errors import AgentRaftError, ErrorType
from agentraft_ray.result import RunResult, StepRun, standing_of
from agentraft_ray.taxonomy import FREE, Cost

__all__ = [
    "COORDINATOR_FULL",
    "MAX_UNACKNOWLEDGED",
    "UNKNOWN_DEFINITION",
    "Answered",
    "Caching",
    "DefinitionMissing",
    "EventNotification",
    "Failed",
    "Loaded",
    "Notification",
    "Outcome",
    "Pong",
    "Reply",
    "ReplyBatch",
    "Returning",
    "RunSubmission",
    "StepRequest",
    "StepWaits",
    "SubmissionAccepted",
    "SubscriptionStarted",
    "VerdictRequest",
    "decode",
    "encode",
    "failure_of",
    "outcome_of",
    "result_of",
]


T = TypeVar("T")


class _Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base of all messages."""


class Caching(_Message, frozen=True):
    """The instruction to cache the data of a request; see `run_cache`.

    Attributes:
        version: The run's admission time (its id may be reused), epoch and number of rollbacks.
            Within one version, the task and the committed outputs never change.
        task_bytes: The size of the task.
        digests: The digests of the parents' outputs, in the order of `parents`.
        evicted: The runs to remove from the cache first.
    """

    version: tuple[float, int, int]
    task_bytes: int
    digests: tuple[bytes, ...]
    evicted: tuple[str, ...] = ()


class StepRequest(_Message, frozen=True):
    """Run a step function: `command`. `definition` = identity of its pipeline; `parents` = (step,
    encoded output) of its direct parents, and None for an output that the receiver has cached or
    must read from the store. `task` is None for the same reasons. `trace` = the parent of the spans
    of its work, "" without tracing. `caching` is None if the data is too small to be worth caching.
    """

    ticket: int
    definition: bytes
    run_id: str
    command: RunStep
    task: TaskRecord | None
    parents: tuple[tuple[int, bytes | None], ...]
    trace: str = ""
    caching: Caching | None = None


class VerdictRequest(_Message, frozen=True):
    """Give a verdict about an output, as `command` says; the other fields as in `StepRequest`."""

    ticket: int
    definition: bytes
    run_id: str
    command: Verify
    task: TaskRecord | None
    parents: tuple[tuple[int, bytes | None], ...]
    trace: str = ""
    caching: Caching | None = None


class Answered(_Message, frozen=True, tag=1):
    """The outcome of a request, as the run's machine gets it. `cached` is the digest under which a
    worker has cached the output.
    """

    ticket: int
    event: StepReturned | StepRaised | StepAsked | VerdictReturned
    cached: bytes = b""


class DefinitionMissing(_Message, frozen=True, tag=4):
    """Nothing was done: this process does not know the definition. `load` it here, then send the
    request again.
    """

    ticket: int


class Returning(_Message, frozen=True, tag=5):
    """Nothing was done: send the request to another process. This process drains, or cannot process
    the request for another reason (`why`).
    """

    ticket: int
    why: str = ""


class StepWaits(_Message, frozen=True, tag=9):
    """No reply yet: the step waits for another run, so that its slot is free for one more request;
    or (`waits` False) it continues.
    """

    ticket: int
    waits: bool


Reply = Answered | DefinitionMissing | Returning

MAX_UNACKNOWLEDGED = 2
"""The number of batches that may be in flight to one peer or client. A process whose event loop is
blocked receives no more than this.
"""


class ReplyBatch(_Message, frozen=True):
    """The replies that are ready, and the number of request batches received since the last
    message. An empty one is a heartbeat.
    """

    acknowledged: int
    replies: list[Reply | StepWaits]


class Loaded(_Message, frozen=True):
    """What became of loading a definition: the identity of its pipeline here, or an error class of
    ours and its text.
    """

    identity: bytes
    error: str = ""
    message: str = ""


class Pong(_Message, frozen=True):
    """The answer to a ping. `incarnation` is random for each start of the actor; `lag_s` = how late
    its work loop is.
    """

    incarnation: str
    pid: int
    lag_s: float


# --- between a program and the coordinators ---


UNKNOWN_DEFINITION = "UnknownDefinition"
"""In `SubmissionAccepted.error`: register the definition, then submit again."""

COORDINATOR_FULL = "ShardFull"
"""In `SubmissionAccepted.error`: nothing was done, submit again; other runs must end first."""


class RunSubmission(_Message, frozen=True):
    """Run a task, or resume it. `definition` = identity of its pipeline, b"" where the coordinator
    must find that by itself. `task` is None for a run that must exist. `listening`: its events are
    wanted. `trace` = the context of the span that submits it, "" for none. `budget` = that of a new
    run, None for that of its definition. For `passive`, see `RunRequest`.
    """

    run_id: str
    definition: bytes
    task: TaskRecord | None
    listening: bool = False
    trace: str = ""
    budget: BudgetSpec | None = None
    passive: bool = False


class SubmissionAccepted(_Message, frozen=True):
    """The run exists, durably; or why it does not: an error class of ours, its text and its fields."""

    run_id: str
    created: bool = False
    error: str = ""
    message: str = ""
    fields: dict[str, str | int | float | bool | None] = {}


class Outcome(_Message, frozen=True, tag=1):
    """How a run ended, or what it waits for (`status` "waiting"). `output` = the encoded output of
    a run that succeeded, which its `last_step` has returned.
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
    may_have_actions: bool = False  # the client reads them from the log
    is_generated: bool = False
    totals: RunTotals = RunTotals()


class EventNotification(_Message, frozen=True, tag=2):
    """An event of a run."""

    run_id: str
    announce: Announce


class SubscriptionStarted(_Message, frozen=True, tag=3):
    """From log position `index` on, the events of this run come as `EventNotification`; earlier
    ones are in the log.
    """

    run_id: str
    index: int


class Failed(_Message, frozen=True, tag=4):
    """The coordinator cannot resume a run: the class, text and fields of an AgentRaft error. The
    run's log is as it was.
    """

    run_id: str
    error: str
    message: str
    fields: dict[str, str | int | float | bool | None] = {}


Notification = Outcome | EventNotification | SubscriptionStarted | Failed


def outcome_of(state: RunState, output: bytes | None, resume_at: float | None = None) -> Outcome:
    """The notification about a run that has finished or waits; `output` = the encoded output of its
    last step.
    """
    standing = standing_of(state)
    return Outcome(
        state.run_id,
        standing.status,
        output,
        standing.verified_count,
        standing.steps_total,
        standing.rollbacks,
        standing.cost,
        standing.error_kind,
        standing.error,
        _plain(standing.error_fields),
        state.parked or (),
        resume_at,
        state.plan.spec.block[-1].name,
        state.may_have_actions,
        standing.is_generated,
        RunTotals.of(state),
    )


def failure_of(run_id: str, error: AgentRaftError) -> Failed:
    """The notification about a run that cannot be resumed."""
    return Failed(run_id, type(error).__name__, str(error), _plain(error.fields))


def result_of(
    outcome: Outcome, output_type: Any, steps: Sequence[StepRun], elapsed_ms: float
) -> RunResult:
    """What the user sees. `output_type` = the type that the last step declares, None for plain
    data.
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
        waiting_for=tuple(map(str, outcome.waits)),
        verified_count=outcome.verified,
        steps_total=outcome.steps_total,
        cost=outcome.cost,
        error_kind=outcome.error_kind,
        error_fields=fields_of(outcome.error_fields),
        resume_at=outcome.resume_at,
        is_generated=outcome.is_generated,
        totals=outcome.totals.with_output(outcome.output),
    )


def fields_of(fields: dict[str, Any]) -> dict[str, Any]:
    """The fields of an error as its class has them."""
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
    """A message, or a plain container of messages, as bytes."""
    return _encoder.encode(value)


def decode(data: bytes, kind: type[T] | Any) -> T:
    """The message of type `kind` in `data`. Raises msgspec.MsgspecError for anything else."""
    decoder = _decoders.get(kind)
    if decoder is None:
        decoder = _decoders[kind] = msgspec.msgpack.Decoder(kind)
    found: T = decoder.decode(data)
    return found
