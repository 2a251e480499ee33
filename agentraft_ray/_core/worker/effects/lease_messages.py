"""The messages about entity leases between a step and its run's owner."""

from typing import Literal

import msgspec

LeaseOperation = Literal["acquire", "queue", "start", "withdraw", "leave", "resolve"]
"""An idempotent operation on the leases of one call.

- "acquire" tries once to acquire all leases, and "queue" tries for a few seconds.
- "start" marks the leases, so that they can no longer be revoked.
- "leave" releases the leases, unless the call has started. Its outcome is then unknown.
- "withdraw" releases the leases of a call that has started but did not act.
- "resolve" releases the leases of all executions of an effect whose outcome is now known.
"""


class LeaseRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A step's request for an operation on the leases of one call of an effect.

    Attributes:
        number: The number of the call within the step's execution.
        keys: The digests of the entities.
        is_named: Whether the keys come from `entity=`, and not from the guard.
        effect: The id of the effect in its lineage.
        lineage: The id of the lineage's first run.
        path: The call's journal path.
        name: The declared name of the effect.
        is_retry: Whether the call repeats an unknown execution with the same idempotency key.
    """

    operation: LeaseOperation
    number: int
    keys: tuple[bytes, ...]
    is_named: bool
    effect: bytes
    lineage: str
    path: bytes
    name: str
    is_retry: bool = False


class Holder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The effect that holds an entity. `lease` is the entity's table and the id of the hold."""

    lease: tuple[str, str]
    run_id: str
    lineage: str
    effect: bytes
    name: str
    is_unknown: bool


class LeaseReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The reply to a `LeaseRequest`.

    Attributes:
        is_granted: Whether the call holds all its leases.
        holder: The effect that holds one of them instead.
        is_unchanged: Whether no other effect has started on the entities since this effect did.
    """

    is_granted: bool = False
    holder: Holder | None = None
    is_unchanged: bool = False

    @property
    def is_busy(self) -> bool:
        """Whether the holder is still running."""
        return self.holder is not None and not self.holder.is_unknown
