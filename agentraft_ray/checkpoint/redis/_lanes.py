"""The lane of a batch: one hash with the runs of all its rows that run without trouble.

An ordinary run has keys of its own, and each write to it takes about ten commands. A write to a
lane replaces the run's state if that is unchanged, and adds the new records. It takes two commands,
and a seal reads and deletes a page of such runs with a few more.

A lane has no rules of its own. It accepts a new run with its owner, and that owner's plain appends.
Any other write, from any process, first moves the run to the ordinary keys, in the same script
(`leave_lane` in `lua/transition.lua`). A run is therefore always in exactly one place, and only the
rules for ordinary runs decide about claims, waits, commands, repeated writes and deletions.

A run never returns to its lane, so a reader that looks there first cannot miss it. A Redis Cluster
has no lanes, because the move would span two slots. It spreads ordinary runs over its servers.

| field | value |
|---|---|
| `<row key>` | the `LaneState` of the row's first run |
| `<row key>:<position>` | a record of its log |
| `<row key>:end` | the time at which it finished, in milliseconds on the server's clock |
"""

import itertools
import struct
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from agentraft_ray.checkpoint._run_store import AppendEntry, NewRun, RunBrief, RunMeta
from agentraft_ray.checkpoint.redis._connections import unless_foreign
from agentraft_ray.checkpoint.redis._group_commit import Write
from agentraft_ray.checkpoint.redis._scripts import (
    ROW_KEY_CHARS,
    Keys,
    Op,
    decode_token,
    encode_token,
    frame,
    lua,
    unframe,
)
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls

# A larger run leaves its lane. These limits bound the work of one move.
_MAX_RECORDS = 256
_MAX_BYTES = 256 * 1024
# A run that is dropped without another append stays in `Lanes._written`. Forgetting all runs is
# safe, because they then leave their lanes.
_MAX_WRITTEN_RUNS = 200_000

_READ_LOG = lua("read_log")
_item_numbers = struct.Struct(">?II").pack


class LaneState(NamedTuple):
    """The metadata of a run in a lane, with the names and values of an ordinary run's hash."""

    token: bytes
    last: bytes
    status: bytes
    head: bytes
    size: bytes
    committed: bytes
    outcome: bytes
    admission: bytes
    nonce: bytes
    label: bytes
    retention: bytes
    record_count: bytes

    def meta(self) -> RunMeta:
        return RunMeta(
            decode_token(self.token),
            int(self.record_count),
            self.head,
            "finished" if self.status == b"finished" else "open",
            self.admission,
            self.outcome.decode(),
            size_bytes=int(self.size),
        )


class LaneRun(NamedTuple):
    """A run in a lane, with the requested fields. A field that does not exist is omitted."""

    state: LaneState
    values: list[bytes]

    def brief(self) -> RunBrief:
        """Return the run's brief, whose last record is the requested one."""
        return RunBrief(self.state.label, int(self.state.committed), *self.values)


class _LaneWrite(NamedTuple):
    """An item for the write script, and the run's state after it."""

    run_id: str
    state: LaneState
    encoded: bytes
    item: bytes
    keys: tuple[str, ...]


class Lanes:
    """The reader and writer of a store's lanes."""

    def __init__(self, calls: ServerCalls, keys: Keys) -> None:
        self._calls = calls
        self._keys = keys
        # The latest write to each unfinished run that this object has admitted to a lane.
        self._written: dict[str, _LaneWrite] = {}

    # --- Writing ---

    async def admit(self, admissions: Sequence[NewRun]) -> list[bool]:
        """Create runs in their lanes. The caller must admit those with False as ordinary runs."""
        if len(self._written) > _MAX_WRITTEN_RUNS:
            self._written.clear()
        return await self._send([self._prepare_admission(new) for new in admissions])

    async def append(self, entries: Sequence[AppendEntry]) -> list[bool]:
        """Append to runs in lanes. The caller must send the entries with False to ordinary runs."""
        return await self._send([self._prepare_append(entry) for entry in entries])

    def _prepare_admission(self, new: NewRun) -> _LaneWrite | None:
        claim, retention, run_id = new.claim, new.retention, new.run_id
        # The fields of a hash have no expiry, so the run must be one that a sweep deletes.
        if claim is None or retention is None or not retention.holders or new.blobs:
            return None
        records = new.records
        size_bytes = sum(map(len, records))
        if size_bytes > _MAX_BYTES or not (lane := self._keys.lane_of(run_id)):
            return None
        state = LaneState(
            token=encode_token(claim.token),
            last=claim.append_id,
            status=b"open",
            head=claim.new_head,
            size=b"%d" % size_bytes,
            committed=b"0",
            outcome=b"",
            admission=new.admission,
            nonce=new.nonce,
            label=new.label,
            retention=retention.encode(),
            record_count=b"%d" % len(records),
        )
        encoded = frame(state)
        item = _encode_item(run_id, b"", encoded, 0, records, is_finished=False)
        item += frame([b"%d" % (retention.log_s * 1000)])
        meta, _, tombstone = self._keys.core(run_id)
        sealed = self._keys.sealed(run_id[: -ROW_KEY_CHARS - 1])
        keys = (*lane, meta, tombstone, sealed, self._keys.sweeps)
        return _LaneWrite(run_id, state, encoded, item, keys)

    def _prepare_append(self, entry: AppendEntry) -> _LaneWrite | None:
        previous = self._written.pop(entry.run_id, None)
        if previous is None or not _is_plain(entry):
            return None
        old = previous.state
        expected = (encode_token(entry.token), entry.head, entry.index)
        if (old.token, old.head, int(old.record_count)) != expected:
            return None
        record_count = entry.index + len(entry.records)
        size_bytes = int(old.size) + sum(map(len, entry.records))
        if record_count > _MAX_RECORDS or size_bytes > _MAX_BYTES:
            return None
        is_finished = entry.status == "finished"
        state = LaneState(
            token=old.token,
            last=entry.append_id,
            status=entry.status.encode(),
            head=entry.new_head,
            size=b"%d" % size_bytes,
            committed=old.committed if entry.committed < 0 else b"%d" % entry.committed,
            outcome=b"succeeded" if is_finished else b"",
            admission=old.admission,
            nonce=old.nonce,
            label=old.label,
            retention=old.retention,
            record_count=b"%d" % record_count,
        )
        encoded = frame(state)
        item = _encode_item(
            entry.run_id,
            previous.encoded,
            encoded,
            entry.index,
            entry.records,
            is_finished=is_finished,
        )
        return _LaneWrite(entry.run_id, state, encoded, item, previous.keys[:1])

    async def _send(self, writes: Sequence[_LaneWrite | None]) -> list[bool]:
        """Send the writes that are not None, and return whether each was applied.

        Raises:
            StoreError: The outcome is unknown. A repeated request goes to the ordinary keys.
        """
        if not (sent := [write for write in writes if write is not None]):
            return [False] * len(writes)
        run_ids, _, _, items, keys = zip(*sent, strict=True)
        writer = (await self._calls.loop_state()).writer
        replies = await writer.submit_all(Write(Op.LANE, run_ids, items, keys))
        for write, reply in zip(sent, replies, strict=True):
            if isinstance(reply, Exception):
                raise reply
            if reply and write.state.status == b"open":
                self._written[write.run_id] = write._replace(item=b"")
        remaining = iter(replies)
        return [write is not None and bool(next(remaining)) for write in writes]

    # --- Reading ---

    async def read_states(self, run_ids: Sequence[str]) -> dict[str, LaneState]:
        """Return the state of each of these runs that is in a lane."""
        runs = await self.read(dict.fromkeys(run_ids, ()))
        return {run_id: run.state for run_id, run in runs.items()}

    async def read(self, wanted: Mapping[str, Sequence[int | str]]) -> dict[str, LaneRun]:
        """Return the runs that are in lanes, given the positions or "end" to read for each."""
        by_lane = defaultdict[str, list[str]](list)
        for run_id in wanted:
            for lane in self._keys.lane_of(run_id):
                by_lane[lane].append(run_id)
        if not by_lane:
            return {}

        async def fetch(client: Any) -> list[Any]:
            pipeline = client.pipeline(transaction=False)
            for lane, run_ids in by_lane.items():
                fields = [field for run in run_ids for field in lane_fields(run, wanted[run])]
                pipeline.hmget(lane, fields)
            return [unless_foreign(reply) for reply in await pipeline.execute(raise_on_error=False)]

        found = {}
        for run_ids, reply in zip(by_lane.values(), await self._calls.read(fetch, ""), strict=True):
            values = iter(reply or itertools.repeat(None))
            for run_id in run_ids:
                state, *others = itertools.islice(values, 1 + len(wanted[run_id]))
                if state is not None:
                    present = [value for value in others if value is not None]
                    found[run_id] = LaneRun(LaneState(*unframe(state)), present)
        return found

    def read_log(self, client: Any, run_id: str, start: int, last: int) -> Any:
        """Call `LRANGE` on the log of a run, in its lane or not, with a client of either kind."""
        log = self._keys.run(run_id).log
        if lane := self._keys.lane_of(run_id):
            return client.eval(_READ_LOG, 2, *lane, log, run_id[-ROW_KEY_CHARS:], start, last)
        return client.lrange(log, start, last)


def lane_fields(run_id: str, suffixes: Sequence[int | str]) -> list[str]:
    """Return the field of a run's state, followed by its fields with these suffixes."""
    key = run_id[-ROW_KEY_CHARS:]
    return [key, *(f"{key}:{suffix}" for suffix in suffixes)]


def _is_plain(entry: AppendEntry) -> bool:
    """Return True if an append only adds records to a run that continues or succeeds."""
    needs_other_keys = entry.blobs or entry.needs_blobs or entry.taken
    changes_waits = entry.listed or entry.unlisted
    is_untroubled = (entry.status, entry.outcome) in (("open", ""), ("finished", "succeeded"))
    return is_untroubled and not (entry.claim or entry.reopens or needs_other_keys or changes_waits)


def _encode_item(
    run_id: str, old: bytes, new: bytes, first: int, records: Sequence[bytes], *, is_finished: bool
) -> bytes:
    numbers = _item_numbers(is_finished, first, len(records))
    return Op.LANE + numbers + frame((run_id.encode(), old, new, *records))
