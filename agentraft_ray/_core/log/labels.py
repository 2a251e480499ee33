"""The label of a run, which holds the fields that run lists show and filter by.

The first log record has the same fields, but also the task's inputs, which may be megabytes.
"""

import msgspec

from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.errors import LogCorrupted

_MAX_GOAL_CHARS = 1_000
_NAME = b"label"


class RunLabel(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fields of a run that never change. `is_cut` is True if `goal` was truncated."""

    pipeline: str
    goal: str
    is_cut: bool
    steps: int
    started_at: float
    forked_from: str | None


_decode = msgspec.msgpack.Decoder(RunLabel).decode


def label_of(state: RunState) -> RunLabel:
    """Return the label of a run."""
    goal = state.task.goal
    origin = None if state.forked_from is None else state.forked_from[0]
    return RunLabel(
        state.pipeline_name,
        goal[:_MAX_GOAL_CHARS],
        len(goal) > _MAX_GOAL_CHARS,
        state.plan.size,
        state.admitted_at,
        origin,
    )


def encode_label(cipher: Cipher, state: RunState) -> bytes:
    """Return a run's label, encoded and encrypted for storage."""
    return cipher.encrypt_blob(state.run_id, _NAME, msgspec.msgpack.encode(label_of(state)))


def decode_label(cipher: Cipher, run_id: str, stored: bytes) -> RunLabel | None:
    """Decode a stored label, or return None if the caller must read the first record instead."""
    try:
        return _decode(cipher.decrypt_blob(run_id, _NAME, stored))
    except LogCorrupted, msgspec.DecodeError:
        return None
