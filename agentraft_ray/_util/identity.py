"""Owner tokens, run ids, digests and idempotency keys. All functions are deterministic."""

import re
from hashlib import sha256
from typing import NamedTuple

from agentraft_ray.errors import InvalidConfig

_RUN_ID = re.compile(r"[A-Za-z0-9._-]{1,128}")
# The id of a batch row's run starts with the batch's name and the row's key.
_BATCH_RUN_ID = re.compile(r"([^.]+)\.([0-9a-f]{24})(?:\.|$)")
_EXPERIMENT = re.compile(r"[^.]+--exp-[0-9a-f]{12}(?:\.[0-9a-f]{24}(?:\..*)?)?")
_EXPERIMENT_NAME_CHARS = 46  # The part of a batch's name that fits into its experiments' names.
_DIGEST_BYTES = 32

CHILD_RUN_ID = re.compile(r"(.+)\.(\d+)\.[0-9a-f]{16}")
"""The form of a child run's id, with the groups origin and depth."""

SHARED_KEY_CHARS = 12
"""The number of characters with which the keys of a row and of its probes start alike."""

GENESIS = bytes(_DIGEST_BYTES)
"""The head hash of an empty log."""


class OwnerToken(NamedTuple):
    """The fencing token of the coordinator that may append to a run's log.

    The epoch is a counter that increases each time a coordinator takes ownership of the run. Both
    fields are compared, because an epoch can repeat after a failover but the random owner id
    cannot.
    """

    epoch: int
    owner: str


NO_OWNER = OwnerToken(0, "")


def check_run_id(run_id: str) -> str:
    """Validate and return a run id, which becomes part of a store key.

    Raises:
        InvalidConfig: The id does not match ``[A-Za-z0-9._-]{1,128}``.
    """
    if not isinstance(run_id, str) or not _RUN_ID.fullmatch(run_id):
        raise InvalidConfig(
            f"A run id must have 1 to 128 characters from A-Z a-z 0-9 . _ -, got {run_id!r}."
        )
    return run_id


def check_new_run_id(run_id: str, parent: str = "") -> str:
    """Validate and return the id that a caller has chosen for a run, or for a child of `parent`.

    Raises:
        InvalidConfig: The id is invalid, or has the form of a batch row's or a child run's id.
    """
    is_child = CHILD_RUN_ID.fullmatch(check_run_id(run_id)) is not None
    if (is_child or is_batch_run(run_id)) and not (is_child and parent):
        raise InvalidConfig(
            "A run id must not have a form that is reserved for batch rows and child runs, got "
            f"{run_id!r}. Replace its dots, or resume the existing run."
        )
    return run_id


def check_run_ids(run_ids: list[str]) -> list[str]:
    """Validate and return a list of run ids. See `check_run_id`."""
    return run_ids if all(map(_RUN_ID.fullmatch, run_ids)) else list(map(check_run_id, run_ids))


def is_batch_run(run_id: str) -> bool:
    """Return True if the id belongs to a batch row's run or to one of its child runs.

    The form is reserved, so no other run can have it.
    """
    return _BATCH_RUN_ID.match(run_id) is not None


def is_single_run(run_id: str) -> bool:
    """Return True if the id belongs neither to a batch nor to a child run."""
    return not is_batch_run(run_id) and not CHILD_RUN_ID.fullmatch(run_id)


def row_of_run(run_id: str) -> tuple[str, str] | None:
    """Return the batch's name and the row's key of a run for which `is_batch_run` holds."""
    found = _BATCH_RUN_ID.match(run_id)
    return None if found is None else (found[1], found[2])


def experiment_prefix(batch: str) -> str:
    """Return the start of the names of a batch's experiments. Six hexadecimal digits follow."""
    return f"{batch[:_EXPERIMENT_NAME_CHARS]}--exp-{digest(batch.encode()).hex()[:6]}"


def is_experiment(name: str) -> bool:
    """Return True for the reserved name of an experiment, or the id of one of its runs."""
    return "--exp-" in name and _EXPERIMENT.fullmatch(name) is not None


def is_experiment_run(run_id: str) -> bool:
    """Return True if a run or child run belongs to an experiment, and must have no effect."""
    return is_experiment(run_id) and "." in run_id


def digest(data: bytes | bytearray) -> bytes:
    """Return the 32-byte SHA-256 digest of `data`."""
    return sha256(data).digest()


def digest_of_parts(*parts: bytes) -> bytes:
    """Return the SHA-256 digest of several byte strings.

    Each part is prefixed with its length, so moving a byte from one part to the next changes the
    digest.
    """
    state = sha256()
    for part in parts:
        state.update(len(part).to_bytes(8, "big"))
        state.update(part)
    return state.digest()


def chain(head: bytes, stored: bytes) -> bytes:
    """Return the next hash of a log's hash chain, from the previous hash and a new record."""
    return sha256(head + stored).digest()


def child_record_id(run_id: str) -> bytes:
    """Return the id of a child run's records in the log of its parent."""
    return digest_of_parts(b"run", run_id.encode())[:16]


def effect_key(lineage: str, effect_id: bytes, spent_keys: int = 0) -> str:
    """Return the idempotency key (32 hex digits) of an effect of the run `lineage` or its forks."""
    number = [b"%d" % spent_keys] if spent_keys else []
    return digest_of_parts(lineage.encode(), effect_id, *number).hex()[:32]
