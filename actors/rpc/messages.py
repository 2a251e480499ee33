"""Messages between actors: plain values as msgpack bytes. Ray carries bytes at a fixed price; it would pickle anything else.

A *ticket* numbers a request among those of one incarnation of a coordinator. Requests and replies travel in batches; a reply comes
when its work is done, not when its batch is. None of them is ever stored: the log has its own records (`protocol/records.py`).
"""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec

from agentraft_ray.protocol.messages import RunStep, SpeculationReturned, StepAsked, StepRaised, StepReturned, VerdictReturned, Verify
from agentraft_ray.protocol.records import TaskRecord
from agentraft_ray.taxonomy import VerifierFault
from agentraft_ray.verifier.vllm.settings import Scores

__all__ = [
    "Answered",
    "DefinitionMissing",
    "EngineState",
    "Loaded",
    "Pong",
    "Reply",
    "Returning",
    "Score",
    "Scored",
    "SessionChanged",
    "StepRequest",
    "StepWaits",
    "VerdictRequest",
    "decode",
    "encode",
]

T = TypeVar("T")


class _Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base of all messages."""


class StepRequest(_Message, frozen=True):
    """Run a step function: `command`. `definition` = identity of its compiled; `parents` = (step, encoded output) of its direct parents,
    and None for an output that is too long to travel: it is read from the store. `task` is None for the same reason. `trace` = the parent
    of the spans of its work, "" without tracing."""

    ticket: int
    definition: bytes
    run_id: str
    command: RunStep
    task: TaskRecord | None
    parents: tuple[tuple[int, bytes | None], ...]
    trace: str = ""


class VerdictRequest(_Message, frozen=True):
    """Give a verdict about an output, as `command` says; the other fields as in `StepRequest`."""

    ticket: int
    definition: bytes
    run_id: str
    command: Verify
    task: TaskRecord | None
    parents: tuple[tuple[int, bytes | None], ...]
    trace: str = ""


class Score(_Message, frozen=True):
    """Score texts with the model of the engine that this is sent to; see `verifier.vllm.settings`. `definition` is of no use here."""

    ticket: int
    texts: list[str]
    definition: bytes = b""


class Answered(_Message, frozen=True, tag=1):
    """The outcome of a request, as the run's machine gets it."""

    ticket: int
    event: StepReturned | SpeculationReturned | StepRaised | StepAsked | VerdictReturned


class DefinitionMissing(_Message, frozen=True, tag=4):
    """Nothing was done: this process does not know the definition. `load` it here, then send the request again."""

    ticket: int


class Returning(_Message, frozen=True, tag=5):
    """Nothing was done: send the request to another process. This process drains, or cannot process the request for another reason
    (`why`)."""

    ticket: int
    why: str = ""


class SessionChanged(_Message, frozen=True, tag=6):
    """No reply, but what an exchange comes back with that does not name the present `session` of its client; the next one does.

    Requests of other sessions of this client are unknown here, and new ones in their name are returned.
    """

    session: str


class Scored(_Message, frozen=True, tag=7):
    """The scores that were asked for, or why there are none."""

    ticket: int
    scores: Scores | None
    fault: VerifierFault | None = None


class StepWaits(_Message, frozen=True, tag=9):
    """No reply yet: the step waits for another run, so that its slot is free for one more request; or (`waits` False) it continues."""

    ticket: int
    waits: bool


class EngineState(_Message, frozen=True):
    """Whether an engine has started: what it says of itself, "" while it loads; or why it cannot start."""

    engine: str
    fault: VerifierFault | None = None


Reply = Answered | DefinitionMissing | Returning | Scored


class Loaded(_Message, frozen=True):
    """What became of loading a definition: the identity of its compiled pipeline here, or an error class of ours and its text."""

    identity: bytes
    error: str = ""
    message: str = ""


class Pong(_Message, frozen=True):
    """The answer to a ping. `incarnation` is random for each start of the actor; `lag_s` = how late its work loop is."""

    incarnation: str
    pid: int
    lag_s: float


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
