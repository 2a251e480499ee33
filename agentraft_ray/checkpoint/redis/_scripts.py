"""The Lua scripts that write run logs on a Redis server, and the layout of all keys.

The scripts let only a run's current owner append to its log. This module also encodes the scripts'
arguments and decodes their replies.
"""

import hashlib
import struct
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache
from importlib.resources import files
from typing import Any, NamedTuple

from agentraft_ray._util.identity import GENESIS, NO_OWNER, OwnerToken, row_of_run
from agentraft_ray._util.stored_format import MARK
from agentraft_ray.checkpoint._retention import Retention
from agentraft_ray.checkpoint._run_store import (
    Admission,
    AnswerKind,
    AppendAnswer,
    AppendEntry,
    ArchivePointer,
    NewRun,
    RunMeta,
    appended,
)
from agentraft_ray.checkpoint._tables import BATCH_TABLE_PREFIX
from agentraft_ray.errors import ForeignKey, StoreError

ROW_KEY_CHARS = 24

_length = struct.Struct(">I").pack
_numbers = struct.Struct(">iI").pack
_one_record = struct.Struct(">iII32sI32sI32sII").pack


def lua(*names: str) -> str:
    """Return the named files of the `lua` folder as one script, because Redis has no imports."""
    folder = files(__package__) / "lua"
    return "".join((folder / f"{name}.lua").read_text(encoding="utf-8") for name in names)


@cache
def sha1(script: str) -> str:
    """Return the SHA-1 digest under which a server caches a script."""
    return hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()


class Op:
    """The operation codes of the `TRANSITION` Lua script. Each item starts with its code."""

    APPEND = b"\x01"
    ADMIT = b"\x02"
    PUSH = b"\x03"
    DELETE = b"\x04"
    META = b"\x05"
    CHANGE = b"\x06"
    ARCHIVE = b"\x07"
    RESTORE = b"\x08"
    LIST = b"\x09"
    ERASE = b"\x0a"
    SCHEDULE = b"\x0b"
    LIFETIME = b"\x0c"
    HOLD = b"\x0d"
    LANE = b"\x0e"


def frame(fields: Iterable[bytes]) -> bytes:
    """Concatenate fields, each prefixed with its four-byte length."""
    return b"".join([_length(len(field)) + field for field in fields])


def unframe(data: bytes) -> list[bytes]:
    """Split the result of `frame`."""
    fields = []
    end = 0
    while end < len(data):
        start = end + 4
        end = start + int.from_bytes(data[end:start])
        fields.append(data[start:end])
    return fields


def frame_list(elements: Sequence[bytes]) -> list[bytes]:
    """Return the fields that encode a list: its length, followed by its elements."""
    return [b"%d" % len(elements), *elements]


POINTER = lua("pointer")
DUE_SWEEPS = lua("due_sweeps")
FIELDS = lua("fields")
PAGE_TABLE = lua("page_functions", "page_table")
_FORMAT = f"local FORMAT = '{MARK}'\n"
INDEX = _FORMAT + lua("index_functions", "index")
TRANSITION = _FORMAT + lua("index_functions", "page_functions", "lane_functions", "transition")

REVOKED = b"revoked"
"""The value of a revoked lease. A live lease has the value "1"."""

RENEW = lua("lease_renew")
NOTIFY = lua("notify")
RELEASE = lua("lease_release")
DENIED = lua("denied_commands")
SAVE = lua("save")
KEEP_SAVED = lua("keep_saved")


class RunKeys(NamedTuple):
    """The Redis keys of one run, in script order. All share the hash tag `{run_id}`."""

    meta: str
    log: str
    tombstone: str
    blobs: str
    inbox: str
    commands: str


class Keys:
    """The names of all Redis keys that AgentRaft uses under one prefix."""

    def __init__(self, prefix: str, *, has_lanes: bool = True) -> None:
        self.prefix = prefix
        self._has_lanes = has_lanes
        self.format = f"{prefix}:{{runs}}:format"
        self.sweeps = f"{prefix}:{{runs}}:sweeps"
        self.open = f"{prefix}:{{runs}}:open"
        self.finished = f"{prefix}:{{runs}}:finished"
        self.parts = {part: f"{prefix}:{{runs}}:{part}" for part in ("failed", "cancelled")} | {
            "unfinished": self.open,
            "finished": self.finished,
        }
        self.index = (f"{prefix}:{{runs}}:expiry", *self.parts.values())
        self.waits = f"{prefix}:{{runs}}:waits"
        self.catalog = f"{prefix}:{{runs}}:catalog"
        self.archiver = f"{prefix}:{{runs}}:archiver"

    def run(self, run_id: str) -> RunKeys:
        """Return all keys of a run."""
        stem = f"{self.prefix}:{{{run_id}}}:"
        return RunKeys(
            stem + "meta",
            stem + "log",
            stem + "tombstone",
            stem + "blobs",
            stem + "inbox",
            stem + "commands",
        )

    def core(self, run_id: str) -> tuple[str, str, str]:
        """Return the keys of a run's metadata, log and tombstone (its summary after deletion).

        Most appends need no other keys.
        """
        stem = f"{self.prefix}:{{{run_id}}}:"
        return stem + "meta", stem + "log", stem + "tombstone"

    def lane(self, batch: str) -> str:
        """Return the key of a batch's lane."""
        return f"{self.prefix}:{{{BATCH_TABLE_PREFIX}{batch}}}:lane"

    def lane_of(self, run_id: str) -> tuple[str] | tuple[()]:
        """Return the key of the lane that may have a run. Only the first run of a row has one."""
        row = row_of_run(run_id) if self._has_lanes and run_id.count(".") == 1 else None
        return () if row is None else (self.lane(row[0]),)

    def for_write(self, run_id: str, count: int = 6) -> tuple[str, ...]:
        """Return the first three or all six keys of a run, after that of any lane."""
        return (*self.lane_of(run_id), *(self.core(run_id) if count == 3 else self.run(run_id)))

    def saved(self, task_id: str) -> str:
        """Return the key of a task's manually saved checkpoints."""
        return f"{self.prefix}:{{{task_id}}}:saved"

    def table(self, name: str) -> str:
        """Return the key of the hash that holds a table."""
        return f"{self.prefix}:{{{name}}}:table"

    def sealed(self, batch: str) -> str:
        """Return the key of the hash that indexes the sealed rows of the batches with a name."""
        return f"{self.prefix}:{{{BATCH_TABLE_PREFIX}{batch}}}:sealed"

    def batch(self, name: str) -> tuple[str, str]:
        """Return the keys of a batch's table and of its index of sealed rows."""
        return self.table(BATCH_TABLE_PREFIX + name), self.sealed(name)

    def barrier(self, run_id: str) -> str:
        """Return a short-lived key that is written to mark a position in the replication stream."""
        return f"{self.prefix}:{{{run_id}}}:barrier"

    def lease(self, owner: str) -> str:
        """Return the key of a coordinator's lease."""
        return f"{self.prefix}:lease:{{{owner}}}"

    def queue(self, owner: str) -> str:
        """Return the key of the stream of run ids that a coordinator should check.

        The stream is in the same slot as the coordinator's lease.
        """
        return f"{self.prefix}:queue:{{{owner}}}"


_REJECTIONS = {kind.value.encode(): kind for kind in AnswerKind}
_STATUS = {"open": 1, "parked": 2, "finished": 3}


def encode_token(token: OwnerToken) -> bytes:
    """Encode an owner token as the server stores it."""
    return f"{token.epoch}:{token.owner}".encode()


@lru_cache(maxsize=4096)
def _append_header(
    wide: int, status: str, leased: bool, token: OwnerToken, claim: OwnerToken | None
) -> bytes:
    """Encode the header of an append item, which most appends of one owner share."""
    return (
        Op.APPEND
        + bytes((wide, _STATUS[status], leased))
        + frame((encode_token(token), encode_token(claim or token)))
    )


def append_item(entry: AppendEntry, leased: bool, keys: Keys) -> tuple[bytes, tuple[str, ...]]:
    """Encode an append for the Lua write script, and return it with the keys that it touches.

    `leased` is True if the entry claims the run from an owner whose lease is alive.
    """
    if entry.reopens:
        wide = 2
    elif entry.blobs or entry.needs_blobs or entry.taken or entry.status == "finished":
        wide = 1
    else:
        wide = 0
    item = _append_header(wide, entry.status, leased, entry.token, entry.claim)
    name = entry.append_id
    head = entry.head
    new_head = entry.new_head
    records = entry.records
    # Fast path for the common case. It produces the same bytes as the general path below.
    if len(records) == 1 and len(name) == len(head) == len(new_head) == 32:
        item += (
            _one_record(
                entry.committed, entry.index, 32, name, 32, head, 32, new_head, 1, len(records[0])
            )
            + records[0]
        )
    else:
        item += (
            _numbers(entry.committed, entry.index)
            + frame((name, head, new_head))
            + _length(len(records))
            + frame(records)
        )
    if not wide:
        return item, keys.for_write(entry.run_id, 3)
    taken = [command_id.encode() for command_id in entry.taken]
    more = (
        entry.outcome.encode(),
        b"acted" if entry.has_acted else b"",
        *frame_list(_flat(entry.blobs)),
        *frame_list(entry.needs_blobs),
        *frame_list(taken),
    )
    return item + frame(more), keys.for_write(entry.run_id)


def admit_item(new: NewRun, default: Retention, row_key: str, searched_file: str) -> bytes:
    """Encode a new run for the Lua write script.

    Args:
        new: The run.
        default: The retention of a run that has none.
        row_key: The key of the run's batch row, or "" if the run cannot be sealed.
        searched_file: The file of a page in which the caller has not found the run, or "".
    """
    claim = new.claim
    token, head, append_id = (
        (NO_OWNER, new.head, b"")
        if claim is None
        else (claim.token, claim.new_head, claim.append_id)
    )
    fields = (
        new.admission,
        *frame_list(new.records),
        head,
        new.nonce,
        encode_token(token),
        append_id,
        new.label,
        (new.retention or default).encode(),
        *frame_list(_flat(new.blobs)),
        row_key.encode(),
        searched_file.encode(),
    )
    return Op.ADMIT + frame(fields)


def decode_answer(entry: AppendEntry, reply: Any, url: str) -> AppendAnswer | StoreError:
    """Decode the script's reply to an append."""
    if reply == 1:
        return appended(entry)
    if isinstance(reply, Exception):
        return as_store_error(reply)
    word = reply[0]
    if word == b"foreign":
        return AppendAnswer(AnswerKind.FOREIGN, entry.token, entry.index, entry.head)
    if word == b"error":
        return StoreError(
            f"The store at {url} rejected an append to run {entry.run_id!r}: {reply[1].decode()}",
            run_id=entry.run_id,
        )
    return AppendAnswer(_REJECTIONS[word], decode_token(reply[1]), reply[2], reply[3] or GENESIS)


def decode_admission(run_id: str, reply: list[Any], url: str) -> Admission:
    """Decode the script's reply to the creation of a run, or raise `StoreError`."""
    meta = decode_meta(run_id, reply, url)
    if meta is None:
        raise StoreError(
            f"The store at {url} did not create run {run_id!r} and does not contain it. Check the "
            "server's log.",
            run_id=run_id,
        )
    return Admission(reply[0] == 1, meta)


def decode_meta(run_id: str, reply: list[Any], url: str) -> RunMeta | None:
    """Decode a run's metadata from the script's reply, or raise `StoreError`."""
    if isinstance(reply[0], bytes):
        if reply[0] == b"missing":
            return None
        raise rejection_error(run_id, reply, url)
    _, token, index, head, status, admission, outcome, expired, size, *more = reply
    if more and (pointer := ArchivePointer.decode(more[0])):
        return RunMeta(
            decode_token(token),
            pointer.record_count,
            head,
            "finished",
            admission,
            outcome.decode(),
            False,
            pointer.size_bytes,
            pointer,
        )
    return RunMeta(
        decode_token(token),
        index,
        head,
        status.decode(),
        admission,
        outcome.decode(),
        bool(expired),
        size,
    )


def rejection_error(run_id: str, reply: list[Any], url: str) -> StoreError:
    """Convert a rejection from the script to a `StoreError`."""
    text = reply[1].decode()
    if reply[0] == b"foreign":
        return ForeignKey(
            f"Key {text!r} holds a value of a type that AgentRaft did not write. Choose another "
            "prefix=.",
            key=text,
        )
    return StoreError(
        f"The store at {url} rejected a write to {run_id!r}: {text}. Check the permissions of the "
        "store's user."
    )


def decode_token(packed: bytes) -> OwnerToken:
    """Decode an owner token as the server stores it."""
    epoch, _, owner = packed.decode().partition(":")
    return OwnerToken(int(epoch), owner) if epoch else NO_OWNER


def _flat(blobs: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
    return [part for blob in blobs for part in blob]


def as_store_error(error: Exception) -> StoreError:
    """Wrap an error in a `StoreError` unless it already is one.

    For example, an invalid setting that stops the embedded server from starting is a store failure
    too.
    """
    return error if isinstance(error, StoreError) else StoreError(str(error))
