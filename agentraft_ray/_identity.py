"""Identities: owner tokens, run ids, digests, idempotency keys. Pure functions of their arguments;
nothing random here.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import NamedTuple

from agentraft_ray.errors import InvalidConfig

__all__ = [
    "GENESIS",
    "NO_OWNER",
    "OwnerToken",
    "chain",
    "check_run_id",
    "check_run_ids",
    "digest",
    "digest_of_parts",
    "idempotency_key",
    "is_batch_run",
]

_RUN_ID = re.compile(r"[A-Za-z0-9._-]{1,128}")
_BATCH_RUN_ID = re.compile(r"[^.]+\.[0-9a-f]{24}(?:\.|$)")  # the batch's name and the row's key
_DIGEST_BYTES = 32

GENESIS = bytes(_DIGEST_BYTES)
"""The head hash of an empty log."""


class OwnerToken(NamedTuple):
    """Who may append to a run. Compared whole: after a failover epochs can repeat, the random owner
    id cannot.
    """

    epoch: int
    owner: str


NO_OWNER = OwnerToken(0, "")


def check_run_id(run_id: str) -> str:
    """Return `run_id`. Raises InvalidConfig unless it matches ``[A-Za-z0-9._-]{1,128}`` (it becomes
    part of a key).
    """
    if not isinstance(run_id, str) or not _RUN_ID.fullmatch(run_id):
        raise InvalidConfig(f"run id {run_id!r} is not allowed: use 1 to 128 of A-Z a-z 0-9 . _ -")
    return run_id


def check_run_ids(run_ids: list[str]) -> list[str]:
    """`check_run_id` for a batch."""
    return run_ids if all(map(_RUN_ID.fullmatch, run_ids)) else list(map(check_run_id, run_ids))


def is_batch_run(run_id: str) -> bool:
    """Return True for the run of a row of a batch, and for its child runs. They wait behind all
    others.
    """
    return _BATCH_RUN_ID.match(run_id) is not None


def digest(data: bytes | bytearray) -> bytes:
    """SHA-256 of `data`, 32 bytes."""
    return sha256(data).digest()


def digest_of_parts(*parts: bytes) -> bytes:
    """SHA-256 over length-prefixed parts, so that moving a byte from one part to the next changes
    the digest.
    """
    state = sha256()
    for part in parts:
        state.update(len(part).to_bytes(8, "big"))
        state.update(part)
    return state.digest()


def chain(head: bytes, stored: bytes) -> bytes:
    """The head hash after appending `stored` to a log whose head hash was `head`."""
    return sha256(head + stored).digest()


def idempotency_key(run_id: str, step: str, lineage: int, attempt: int | None = None) -> str:
    """The key that a step passes to outside services, 32 hex digits; with `attempt`, one that
    differs for each correction.
    """
    text = f"{run_id}\n{step}\n{lineage}" + ("" if attempt is None else f"\n{attempt}")
    return sha256(text.encode()).hexdigest()[:32]
