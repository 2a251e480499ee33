"""Builds the trace of a step attempt (its model and tool calls) from log records.

`_core.protocol.state.trace` selects the records.

A verifier's process reads these records itself, so a verdict after a crash takes the same path, and
coordinators hold no traces. A view refers to text in the encoded result, so long texts are stored
once and readers need no framework. The end of a child run has a copy of its effects and blocked
calls, because a certificate covers only its own log, and the child's log can expire.
"""

import asyncio
import dataclasses
import time
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import fields
from typing import Any, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.protocol.data.records import CallRecorded, decode_record
from agentraft_ray._core.protocol.data.values import (
    NO_COST,
    EffectAnswer,
    EffectRef,
    OutcomeAnswer,
    Payload,
    RunCost,
)
from agentraft_ray._core.protocol.folding.apply import fold
from agentraft_ray._core.protocol.state.journal import enclosing_paths
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.trace import status_of
from agentraft_ray._values.codec import decode_output
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.checkpoint._log_reader import read_blob, read_records
from agentraft_ray.checkpoint._run_store import RunMeta, RunStore
from agentraft_ray.errors import LogCorrupted
from agentraft_ray.taxonomy import FREE, Cost
from agentraft_ray.trace import Action, BlockedAction, CallStatus, TracedCall

_MAX_READ_RECORDS = 256
_MAX_CACHED_LOG_BYTES = 64 * 1024 * 1024

_PIECES = msgspec.msgpack.Decoder(list[bytes | tuple[int, int]])


class TracePosition(NamedTuple):
    """The position of a call in a trace.

    `record` is the index of its record. See `TracedCall` for the other attributes.
    """

    record: int
    depth: int
    is_repeat: bool


def build_trace(records: Sequence[CallRecorded]) -> tuple[TracedCall, ...]:
    """Build a trace from records that are in log order and include their blobs."""
    return tuple(
        call
        for place in trace_order(records)
        for call in calls_of(records[place.record], place.depth, is_repeat=place.is_repeat)
    )


def calls_of(record: CallRecorded, depth: int, *, is_repeat: bool) -> list[TracedCall]:
    """Return the call that a record describes, followed by its remote calls.

    The calls of a checked node replace its visit, so that listing a node does not change the
    evidence of the whole step.
    """
    if record.details is not None and record.details.node_calls is not None:
        return decode_actions(_data(record.details.node_calls), depth)
    calls = [traced_call(record, depth, is_repeat=is_repeat)]
    if record.details is not None and record.details.actions is not None:
        calls += decode_actions(_data(record.details.actions), depth + 1)
    return calls


def trace_order(records: Sequence[CallRecorded]) -> list[TracePosition]:
    """Order the calls by when they finished, with each call before the calls inside it."""
    paths = {record.path for record in records}
    first: dict[bytes, int] = {}  # the index of the first record at or inside each path
    effects: set[bytes] = set()
    calls: list[tuple[list[int], TracePosition]] = []
    for index, record in enumerate(records):
        enclosing = [path for path in enclosing_paths(record.path) if path in paths]
        order = (
            [first.setdefault(path, index) for path in (*enclosing, record.path)]
            if record.path
            else [index]
        )
        is_repeat = record.stage == "reused" and record.id in effects
        if record.kind == "effect":
            effects.add(record.id)
        calls.append((order, TracePosition(index, len(enclosing), is_repeat)))
    return [trace_position for _, trace_position in sorted(calls)]


def traced_call(record: CallRecorded, depth: int, *, is_repeat: bool) -> TracedCall:
    """Return the call that a record describes. The record must include its blobs."""
    details = record.details
    assert details is not None
    result = None
    error = details.error or (None if record.error is None else record.error.message)
    if error is None and record.output is not None:
        result = (
            decode_output(_data(record.output))
            if details.view is None
            else decode_view(_data(details.view), _data(record.output))
        )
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
        cost=details.cost.view(),
        system_id=details.system_id,
    )


def _as_reported(effect: StartedEffect, state: RunState) -> Action:
    """Return an effect of a run or its descendants with its final value of `Action.is_kept`."""
    action = effect.action
    ref = effect.ref
    # `allow="changed_effects"` answers "continue" without recording a decision.
    has_succeeded = state.finished is not None and state.finished.outcome == "succeeded"
    is_unused = action.status == "succeeded" and not (effect.has_holder or effect.within)
    if not (action.is_kept or (state.skippable_before and has_succeeded and is_unused)):
        return action
    answers = [
        answer.kind
        for answer in state.decisions.effect_answers
        if answer.effect.id == ref.id and answer.call not in ref.via
    ]
    return dataclasses.replace(action, is_kept=answers[-1:] != ["same"])


def _action(record: CallRecorded, run_id: str, step: str, status: CallStatus) -> Action:
    call = traced_call(record, 0, is_repeat=False)
    return Action(
        **{
            field.name: getattr(call, field.name)
            for field in fields(call)
            if field.name != "status"
        },
        status=status,
        run_id=run_id,
        step=step,
        may_have_acted=record.is_refusal and not record.disproves,
    )


class StartedEffect(NamedTuple):
    """An effect or a child run, with its latest record.

    Attributes:
        within: The `EffectRef.id` of the effects directly around it or around its runs.
        has_holder: Whether a current step holds it, and each child run on the way to it.
        is_of_other_step: In `dropped_effects`, whether it is up to another step to ask about it.
    """

    action: Action
    ref: EffectRef
    record: CallRecorded
    within: tuple[str, ...]
    has_holder: bool = True
    is_of_other_step: bool = False

    @classmethod
    def of(cls, record: CallRecorded, ref: EffectRef) -> StartedEffect:
        """Return the effect in a record that includes its blobs."""
        place: dict[str, Any] = {"run_id": ref.run_id, "step": ref.step}
        status: CallStatus = "succeeded" if record.is_performed else "unknown"
        if record.kind == "run":
            action = Action(kind="child_run", name=record.name, status="unknown", **place)
        elif record.details is None:  # An adapter has hidden the call.
            action = Action(kind="effect", name=record.name, status=status, **place)
        else:
            action = _action(record, ref.run_id, ref.step, status)
        within = (replace(ref, key=record.outer).id,) if record.outer else ()
        return cls(dataclasses.replace(action, id=ref.id), ref, record, within)

    @property
    def stands(self) -> bool:
        """Whether the effect may have happened, and is not undone."""
        return self.action.status in ("succeeded", "unknown")

    def inside(self, child: StartedEffect) -> StartedEffect:
        """Return an effect of a child run as the child's parent sees it."""
        return self._replace(
            ref=replace(self.ref, via=(child.ref.key, *self.ref.via)),
            within=child.within + self.within,
            has_holder=self.has_holder and child.has_holder,
        )

    def find_outcome(self, answers: Iterable[EffectAnswer]) -> OutcomeAnswer | None:
        """Return the first of the answers that settles the effect's latest execution, or None."""
        for answer in answers:
            if answer.is_outcome and answer.content == self.record.execution:
                return cast("OutcomeAnswer", answer.kind)
        return None

    def with_answers(self, answers: Sequence[EffectAnswer]) -> StartedEffect:
        """Return the effect with the status that the answers about it establish."""
        action = self.action
        outcome = self.find_outcome(answers) if action.status == "unknown" else None
        if outcome == "happened":
            action = dataclasses.replace(action, status="succeeded", error=None)
        elif outcome is not None:
            action = dataclasses.replace(action, status="failed")
        for answer in answers:
            if answer.kind == "undone":
                action = dataclasses.replace(action, status="undone")
            elif answer.kind == "continue" and (answer.is_compared or not self.has_holder):
                action = dataclasses.replace(action, is_kept=True)
        if action.is_kept and action.status == "undone":
            action = dataclasses.replace(action, is_kept=False)
        return self if action is self.action else self._replace(action=action)


def _to_blocked_action(record: CallRecorded, run_id: str, step: str) -> BlockedAction:
    assert record.check is not None
    call = traced_call(record, 0, is_repeat=False)
    objections = record.check.objections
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


_UNKNOWN = RunCost(Cost(0, None))
# How long after a run's end a reader waits for the last costs of the children that it cancelled.
_CANCELLING_S = 2.0
_POLL_S = 0.02


class _Balance(NamedTuple):
    """The cost that a run's log records, and the sources of further costs.

    Attributes:
        recorded: The total, without the reserves of running attempts.
        in_flight: The estimate for the calls that are lost if `owner` has died.
        children: See `RunState.open_children`.
        ended_at: The Unix time at which the run ended, or 0.
    """

    recorded: RunCost
    in_flight: Cost
    owner: str
    children: dict[str, RunCost]
    ended_at: float

    @classmethod
    def of(cls, state: RunState) -> _Balance:
        ended_at = 0.0 if state.finished is None else state.finished.at
        reserved = FREE if ended_at else sum(state.reservations.values(), FREE)
        return cls(
            RunCost(state.cost, state.charged.less(reserved), state.estimated),
            state.in_flight,
            state.token.owner,
            state.open_children,
            ended_at,
        )


class _OwnActions(NamedTuple):
    """The effects and blocked calls of one run, excluding those of its child runs.

    Attributes:
        head: The hash of the log.
        unperformed: The blocked calls, and the executions of effects that did not happen.
        started: The other effects, and the child runs that may have actions.
        answers: The answers about these effects and those of other runs.
    """

    head: bytes
    unperformed: list[Action]
    started: list[StartedEffect]
    answers: list[EffectAnswer]
    balance: _Balance


class ActionCache:
    """A cache of child runs' actions, so that viewing a parent again reads only changed logs."""

    def __init__(self) -> None:
        self._runs: OrderedDict[str, tuple[_OwnActions, int]] = OrderedDict()
        self._size_bytes = 0

    def get(self, run_id: str, head: bytes) -> _OwnActions | None:
        """Return a run's cached actions if its log still ends with `head`, otherwise None."""
        found = self._runs.get(run_id)
        return found[0] if found is not None and found[0].head == head else None

    def put(self, run_id: str, own: _OwnActions, size_bytes: int) -> None:
        """Store the actions of a run whose log has this size, and evict the oldest entries."""
        self._size_bytes += size_bytes - self._runs.pop(run_id, (own, 0))[1]
        self._runs[run_id] = (own, size_bytes)
        while self._size_bytes > _MAX_CACHED_LOG_BYTES:
            self._size_bytes -= self._runs.popitem(last=False)[1][1]


class CallReader:
    """A reader of one run's call records.

    Its methods raise LogCorrupted if a record or blob is missing, and may raise StoreError.
    `recent` has stored records that the store has acknowledged, by log position.
    """

    def __init__(
        self,
        store: RunStore,
        cipher: Cipher,
        run_id: str,
        recent: Mapping[int, bytes] | None = None,
    ) -> None:
        self._recent = recent or {}
        self._store = store
        self._cipher = cipher
        self._run_id = run_id

    async def trace(self, positions: Sequence[int]) -> tuple[TracedCall, ...]:
        """Return the trace that consists of the records at these ascending log positions."""
        return build_trace(await self.records(positions))

    async def actions(self, state: RunState, cache: ActionCache | None = None) -> list[Action]:
        """Return the effects and blocked calls of the run and its descendants, by start time."""
        found = await self._with_descendants(await self._own_actions(state), cache)
        started = [
            _as_reported(effect, state)
            for effect in found.started
            if effect.record.details is not None
        ]
        return sorted([*found.unperformed, *started], key=lambda action: action.started_at)

    async def read_effects(
        self, state: RunState, ids: Collection[bytes] | None = None
    ) -> list[StartedEffect]:
        """Return the effects of the run and its descendants.

        `ids` selects among the run's own effects and child runs. A child run stands for its
        effects if its log has expired.
        """
        own = await self._own_actions(state)
        if ids is not None:
            own = own._replace(started=[effect for effect in own.started if effect.ref.key in ids])
        return (await self._with_descendants(own, None)).started

    async def unlogged_cost(self, state: RunState, cache: ActionCache | None = None) -> RunCost:
        """Return the cost that the run's log lacks.

        This is the new spending of descendants that have not ended for their parents, and the
        estimate for the calls of owners that have died.
        """
        return await self._unlogged_cost(_Balance.of(state), cache)

    async def _unlogged_cost(self, balance: _Balance, cache: ActionCache | None) -> RunCost:
        total = NO_COST
        lost = balance.in_flight
        if lost != FREE and not await self._store.lease_alive(balance.owner):
            total = RunCost(lost, lost, lost)
        metas = await self._metas(list(balance.children), balance.ended_at + _CANCELLING_S)
        for (run_id, recorded), meta in zip(balance.children.items(), metas, strict=True):
            if meta is None and recorded == NO_COST:  # The child run has not been created yet.
                continue
            reader = CallReader(self._store, self._cipher, run_id)
            if meta and not meta.expired and (own := await reader._read_own_actions(meta, cache)):
                child = own.balance.recorded + await reader._unlogged_cost(own.balance, cache)
                total += child.since(recorded)
            else:
                total += _UNKNOWN
        return total

    async def _metas(self, run_ids: list[str], until: float = 0.0) -> list[RunMeta | None]:
        """Return the metadata of runs, after waiting for working runs until a Unix time."""
        deadline = time.monotonic() + min(_CANCELLING_S, until - time.time())
        while True:
            metas: list[RunMeta | None] = []
            if run_ids:
                for meta in await self._store.metas(run_ids):
                    if isinstance(meta, Exception):
                        raise meta
                    metas.append(meta)
            if time.monotonic() >= deadline or not any(
                meta and meta.status == "open" for meta in metas
            ):
                return metas
            await asyncio.sleep(_POLL_S)

    async def _own_actions(self, state: RunState) -> _OwnActions:
        actions: list[Action] = [
            _to_blocked_action(blocked, self._run_id, state.plan.name(blocked.step))
            for blocked in await self.records(state.blocked)
        ]
        actions += [
            _action(record, self._run_id, state.plan.name(record.step), "failed")
            for record in await self.records(sorted(state.not_performed))
            if record.details is not None
        ]
        started = []
        positions = state.effect_positions
        answers = state.decisions.effect_answers
        taken = set[str]()
        for answer in answers:
            if answer.kind == "same":
                taken.add(answer.effect.id)
            elif answer.kind == "continue" and not answer.call:  # A step has returned without it.
                taken.discard(answer.effect.id)
        for position, record in zip(positions, await self.records(positions), strict=True):
            has_actions = record.details is not None and record.details.actions is not None
            if record.has_acted or has_actions or record.stage != "ended":
                step = state.plan.name(record.step)
                ref = EffectRef(state.lineage_root, record.id, step, self._run_id, position)
                has_holder = record.id in state.holders or record.id in state.shown
                effect = StartedEffect.of(record, ref)
                started.append(effect._replace(has_holder=has_holder))
        # An effect is in use again if a later call has received it, or if its successor is gone.
        answers = [
            answer
            for answer in answers
            if answer.kind != "continue"
            or (
                answer.call in state.holders or answer.effect.key not in state.holders
                if answer.is_compared
                else answer.effect.id not in taken
            )
        ]
        return _OwnActions(state.head, actions, started, answers, _Balance.of(state))

    async def _with_descendants(self, own: _OwnActions, cache: ActionCache | None) -> _OwnActions:
        """Replace each child run with its actions, and apply the answers to all effects."""
        unperformed = list(own.unperformed)
        answers = list(own.answers)
        started = [effect for effect in own.started if effect.record.kind != "run"]
        children = [effect for effect in own.started if effect.record.kind == "run"]
        metas = await self._metas([child.record.name for child in children])
        for child, meta in zip(children, metas, strict=True):
            if meta is None:  # The child run has not been created yet.
                continue
            reader = CallReader(self._store, self._cipher, child.record.name)
            found = None if meta.expired else await reader._read_own_actions(meta, cache)
            if found is None:
                expired = dataclasses.replace(child.action, error="Its log has expired.")
                started.append(child._replace(action=expired))
            else:
                found = await reader._with_descendants(found, cache)
                unperformed += found.unperformed
                answers += [answer for answer in found.answers if answer.kind != "continue"]
                started += [effect.inside(child) for effect in found.started]
        by_effect: dict[str, list[EffectAnswer]] = {}
        for answer in answers:
            by_effect.setdefault(answer.effect.id, []).append(answer)
        started = [effect.with_answers(by_effect.get(effect.action.id, ())) for effect in started]
        return own._replace(unperformed=unperformed, started=started, answers=answers)

    async def _read_own_actions(
        self, meta: RunMeta, cache: ActionCache | None
    ) -> _OwnActions | None:
        if cache is not None and (own := cache.get(self._run_id, meta.head)):
            return own
        records = await read_records(self._store, self._cipher, self._run_id)
        if not records:  # The child's log has expired since `meta` was read.
            return None
        own = await self._own_actions(fold(self._run_id, records))
        if cache is not None:
            cache.put(self._run_id, own, meta.size_bytes)
        return own

    async def records(self, positions: Sequence[int]) -> list[CallRecorded]:
        """Return the records at these ascending log positions, including their blobs."""
        records: list[CallRecorded] = []
        while len(records) < len(positions):
            start = positions[len(records)]
            wanted = [
                log_position
                for log_position in positions[len(records) : len(records) + _MAX_READ_RECORDS]
                if log_position < start + _MAX_READ_RECORDS
            ]
            stored = await self._read(wanted)
            for position in wanted:
                if position not in stored:
                    raise self._missing(position)
                record = decode_record(
                    self._cipher.decrypt(self._run_id, position, stored[position])
                )
                if not isinstance(record, CallRecorded):
                    raise self._missing(position)
                records.append(await self._with_blobs(record, position))
        return records

    async def _read(self, positions: Sequence[int]) -> dict[int, bytes]:
        """Return the stored records at nearby positions, and perhaps those between them."""
        if all(map(self._recent.__contains__, positions)):
            return {position: self._recent[position] for position in positions}
        start = positions[0]
        stored = await self._store.read(self._run_id, start, positions[-1] - start + 1)
        return dict(enumerate(stored, start))

    async def _with_blobs(self, record: CallRecorded, position: int) -> CallRecorded:
        loaded = {}
        for payload in record.payloads:
            if payload.data is None:
                data = await read_blob(self._store, self._cipher, self._run_id, payload.digest)
                if data is None:
                    raise self._missing(position)
                loaded[payload] = replace(payload, data=data)
        return record.with_payloads(lambda it: loaded.get(it, it)) if loaded else record

    def _missing(self, position: int) -> LogCorrupted:
        message = (
            f"run {self._run_id}: the call at position {position} is no longer in the store. "
            "Audit the log."
        )
        return LogCorrupted(message, run_id=self._run_id, index=position)


def decode_actions(data: bytes, depth: int) -> list[TracedCall]:
    """Return the calls that `encode_actions` encoded."""
    return [TracedCall(**call, depth=depth) for call in decode_output(data)]


def decode_view(view: bytes, output: bytes) -> Any:
    """Return the value that `encode_view` encoded."""
    pieces = _PIECES.decode(view)
    return decode_output(
        b"".join(
            piece if isinstance(piece, bytes) else output[piece[0] : piece[0] + piece[1]]
            for piece in pieces
        )
    )
