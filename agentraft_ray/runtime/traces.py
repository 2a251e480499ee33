"""Builds the trace of an attempt from the records of its log. `agentraft_ray.protocol.trace` selects those records."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields

from msgspec.structs import replace

from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.codec import decode_output
from agentraft_ray.checkpoint.encryption import Cipher
from agentraft_ray.checkpoint.log_reader import read_blob, read_records
from agentraft_ray.errors import LogCorrupted
from agentraft_ray.protocol.journal import enclosing_paths
from agentraft_ray.protocol.records import CallRecorded, Payload, decode_record
from agentraft_ray.protocol.state import RunState, fold
from agentraft_ray.protocol.trace import status_of
from agentraft_ray.runtime.journal.recording import decode_view
from agentraft_ray.trace import Action, BlockedAction, TracedCall

__all__ = ["CallReader", "build_trace"]

_MAX_READ_RECORDS = 256


def build_trace(records: Sequence[CallRecorded]) -> tuple[TracedCall, ...]:
    """Return the trace that consists of `records`, which are in log order and include their blobs.

    Calls appear in the order in which they finished, except that a call precedes the calls inside it.
    """
    paths = {record.path for record in records}
    first: dict[bytes, int] = {}  # the index of the first record at or inside each path
    effects: set[bytes] = set()
    calls: list[tuple[list[int], TracedCall]] = []
    for index, record in enumerate(records):
        enclosing = [path for path in enclosing_paths(record.path) if path in paths]
        order = [first.setdefault(path, index) for path in (*enclosing, record.path)] if record.path else [index]
        is_repeat = record.stage == "reused" and record.id in effects
        if record.kind == "effect":
            effects.add(record.id)
        calls.append((order, _traced_call(record, len(enclosing), is_repeat=is_repeat)))
    return tuple(call for _, call in sorted(calls, key=lambda pair: pair[0]))


def _traced_call(record: CallRecorded, depth: int, *, is_repeat: bool) -> TracedCall:
    details = record.details
    assert details is not None
    result, error = None, details.error or (None if record.error is None else record.error.message)
    if error is None and record.output is not None:
        result = decode_output(_data(record.output)) if details.view is None else decode_view(_data(details.view), _data(record.output))
    return TracedCall(
        kind=details.kind,
        name=details.name,
        arguments={} if details.arguments is None else decode_output(_data(details.arguments)),
        result=result,
        status=status_of(record),
        error=error,
        is_generated=record.is_generated,
        is_repeat=is_repeat,
        depth=depth,
        started_at=record.at - record.seconds,
        seconds=record.seconds,
        cost=details.cost,
    )


def _action(record: CallRecorded, run_id: str, step: str) -> Action:
    call = _traced_call(record, 0, is_repeat=False)
    return Action(**{one.name: getattr(call, one.name) for one in fields(call)}, run_id=run_id, step=step)


def _blocked(record: CallRecorded, run_id: str, step: str) -> BlockedAction:
    assert record.check is not None
    call, objections = _traced_call(record, 0, is_repeat=False), record.check.objections
    hint = " ".join(dict.fromkeys(verdict.hint for verdict in objections))
    return BlockedAction(
        kind=call.kind,
        name=call.name,
        arguments=call.arguments,
        status="refused" if call.status == "refused" else "blocked",
        error=hint,
        started_at=call.started_at,
        run_id=run_id,
        step=step,
        rule=objections[0].rule,
        hint=hint,
        is_shadow=record.check.is_shadow,
    )


def _data(payload: Payload) -> bytes:
    assert payload.data is not None
    return payload.data


class CallReader:
    """Reads the call records of one run. Its methods raise LogCorrupted if a record or blob is missing, and StoreError."""

    def __init__(self, store: RunStore, cipher: Cipher, run_id: str) -> None:
        self._store = store
        self._cipher = cipher
        self._run_id = run_id

    async def trace(self, positions: Sequence[int]) -> tuple[TracedCall, ...]:
        """Return the trace that consists of the records at these ascending log positions."""
        return build_trace(await self.records(positions))

    async def actions(self, state: RunState) -> list[Action]:
        """Return the effects and blocked calls of the run and its descendants, in the order in which they started."""
        actions: list[Action] = [_blocked(one, self._run_id, state.plan.name(one.step)) for one in await self.records(state.blocked)]
        children = dict.fromkeys(state.children, "")  # those that are unfinished or have failed, with the step where it is known
        for record in await self.records(sorted(effect.position for effect in state.effects.values())):
            if record.details is None:
                continue
            step = state.plan.name(record.step)
            if record.kind == "effect":
                actions.append(_action(record, self._run_id, step))
            elif record.details.has_actions or record.name in children:
                children[record.name] = step
        for child, step in children.items():
            actions += await self._actions_of_child(child, step)
        return sorted(actions, key=lambda action: action.started_at)

    async def _actions_of_child(self, run_id: str, step: str) -> list[Action]:
        records = await read_records(self._store, self._cipher, run_id)
        if records:
            return await CallReader(self._store, self._cipher, run_id).actions(fold(run_id, records))
        meta = await self._store.meta(run_id)
        if meta is None or not meta.expired:  # it has not been created yet
            return []
        return [Action(kind="child_run", name=run_id, status="unknown", error="Its log has expired.", run_id=self._run_id, step=step)]

    async def records(self, positions: Sequence[int]) -> list[CallRecorded]:
        """Return the records at these ascending log positions, including their blobs."""
        records: list[CallRecorded] = []
        while len(records) < len(positions):
            start = positions[len(records)]
            wanted = [one for one in positions[len(records) : len(records) + _MAX_READ_RECORDS] if one < start + _MAX_READ_RECORDS]
            stored = await self._store.read(self._run_id, start, wanted[-1] - start + 1)
            for position in wanted:
                if position - start >= len(stored):
                    raise self._missing(position)
                record = decode_record(self._cipher.decrypt(self._run_id, position, stored[position - start]))
                if not isinstance(record, CallRecorded):
                    raise self._missing(position)
                records.append(await self._with_blobs(record, position))
        return records

    async def _with_blobs(self, record: CallRecorded, position: int) -> CallRecorded:
        if all(payload.data is not None for payload in record.payloads):
            return record
        details = record.details
        if details is not None:
            arguments, view = await self._loaded(details.arguments, position), await self._loaded(details.view, position)
            details = replace(details, arguments=arguments, view=view)
        return replace(record, output=await self._loaded(record.output, position), details=details)

    async def _loaded(self, payload: Payload | None, position: int) -> Payload | None:
        if payload is None or payload.data is not None:
            return payload
        data = await read_blob(self._store, self._cipher, self._run_id, payload.digest)
        if data is None:
            raise self._missing(position)
        return replace(payload, data=data)

    def _missing(self, position: int) -> LogCorrupted:
        message = f"run {self._run_id}: the call at position {position} is no longer in the store. Audit the log."
        return LogCorrupted(message, run_id=self._run_id, index=position)
