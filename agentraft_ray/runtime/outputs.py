"""A run's committed outputs, as steps and verifiers see them: decoded at each access, loaded from the store if they are not in memory."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, KeysView, Mapping, Sequence
from typing import Any, Protocol

from msgspec.structs import replace

from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.codec import decode_output
from agentraft_ray.checkpoint.encryption import Cipher
from agentraft_ray.errors import LogCorrupted, OutputMismatch, StoreUnavailable
from agentraft_ray.identity import chain
from agentraft_ray.pipeline import Task
from agentraft_ray.protocol.plan import Plan
from agentraft_ray.protocol.records import CallRecorded, Payload, RunAdmitted, StepCommitted, TaskRecord, decode_record
from agentraft_ray.protocol.state import RunState

__all__ = [
    "AncestorOutputs",
    "CommittedOutputs",
    "History",
    "LoggedOutputs",
    "LoggedRuns",
    "PastType",
    "RunOutputs",
    "task_copy",
    "types_in_log",
]

_UNREAD: Any = object()
_STORE_PAUSE_S = 0.5
_ENTRY_BYTES = 250  # what keeping an output takes besides its bytes; small outputs would otherwise cost many times the limit


def task_copy(task: TaskRecord) -> Task:
    """The task as one reader may have it: changes of its inputs stay there."""
    return Task(task.goal, decode_output(task.inputs), task.id)


class PastType:
    """What a step of a run that is over returned: in the classes that a step of its name declares now, or else as plain data.

    So a log can be read with any deployed code.
    """

    def __init__(self, present: Any) -> None:
        self._present = present

    def decode(self, data: bytes) -> Any:
        """The value. Raises LogCorrupted."""
        try:
            return decode_output(data, self._present)
        except OutputMismatch:
            return decode_output(data)


def types_in_log(state: RunState, declared: Iterable[Any]) -> list[Any]:
    """The types for the outputs of a run; `declared` = those of the pipeline that is here, which may be another one than the run had."""
    known = {one.step: one for one in declared}
    present = [known.get(step.name) for step in state.plan.spec.block]
    return present if state.finished is None else [PastType(one) for one in present]


class CommittedOutputs(Protocol):
    """The committed outputs of one run for steps and verifiers, wherever they are kept."""

    @property
    def plan(self) -> Plan:
        """The plan of the run."""

    def value(self, step: int) -> Any:
        """The committed output of a step, decoded; an isolated copy. May block while it is read from the store."""

    def decode(self, step: int, data: bytes) -> Any:
        """An output of a step as everyone sees it."""


class RunOutputs:
    """The committed outputs of one run by step. The newest ones, up to `bytes_max`, are kept as bytes; older ones are read back."""

    def __init__(self, state: RunState, types: Sequence[Any], store: RunStore, cipher: Cipher, bytes_max: int) -> None:
        """`types` = what each step of the pipeline's block declares that it returns (`checkpoint.output_types`)."""
        self.state = state
        self._types = types
        self._store = store
        self._cipher = cipher
        self._bytes_max = bytes_max
        self._bytes = 0
        self._cache: OrderedDict[int, tuple[int, bytes]] = OrderedDict()  # step -> (log position, encoded output)

    @property
    def plan(self) -> Plan:
        """The plan of the run."""
        return self.state.plan

    def keep(self, step: int, position: int, data: bytes) -> None:
        """Remember an output that was just committed."""
        old = self._cache.pop(step, None)
        self._bytes += len(data) - len(old[1]) if old else len(data) + _ENTRY_BYTES
        self._cache[step] = (position, data)
        while self._bytes > self._bytes_max and len(self._cache) > 1:
            _, (_, dropped) = self._cache.popitem(last=False)
            self._bytes -= len(dropped) + _ENTRY_BYTES

    def value(self, step: int) -> Any:
        """The committed output of a step, decoded; an isolated copy."""
        return self.decode(step, self.data(step))

    def type_of(self, step: int) -> Any:
        """What the step declares that it returns."""
        return self._types[step % len(self._types)]

    def decode(self, step: int, data: bytes) -> Any:
        """An output of a step as everyone sees it, through the type that the step function declares."""
        return decode_output(data, self.type_of(step))

    def judged(self, step: int, data: bytes) -> Any:
        """An output as its verifier sees it. Raises OutputMismatch where it does not fit what the step declares."""
        return self.type_of(step).decode(data, is_new=True)

    @property
    def kept_bytes(self) -> int:
        """What the outputs that are kept in memory take."""
        return self._bytes

    def data(self, step: int) -> bytes:
        """The encoded bytes of a committed output; blocks the caller where they are read back."""
        position = self.state.position(step)
        kept = self._cache.get(step)
        if kept is not None and kept[0] == position:
            return kept[1]
        record = self.record_at(position)
        if not isinstance(record, StepCommitted):
            raise self._missing(position)
        return self.payload_data(record.output, position)

    def record_at(self, position: int) -> Any:
        """The record at a log position, read back from the store; blocks the caller."""
        return self._opened(position, self._store.read_blocking(self.state.run_id, position))

    def payload_data(self, payload: Payload, position: int = -1) -> bytes:
        """The bytes of a payload, from its blob where the record does not hold them; blocks the caller."""
        if payload.data is not None:
            return payload.data
        for name in self._cipher.blob_names(payload.digest):
            blob = self._store.blob_blocking(self.state.run_id, name)
            if blob is not None:
                return self._cipher.decrypt_blob(self.state.run_id, name, blob)
        raise self._missing(position)

    # --- the same for the event loop, which nothing may block ----------------------------------------------------------------

    def kept(self, step: int) -> bytes | None:
        """The encoded output of a committed step, if memory holds it."""
        kept = self._cache.get(step)
        return kept[1] if kept is not None and kept[0] == self.state.position(step) else None

    def at_hand(self, steps: Iterable[int]) -> dict[int, bytes]:
        """The encoded outputs of committed steps, if memory holds all of them; else nothing."""
        found = {}
        for step in steps:
            data = self.kept(step)
            if data is None:
                return {}
            found[step] = data
        return found

    async def fetch(self, steps: Iterable[int]) -> dict[int, bytes]:
        """The encoded outputs of committed steps, from the store where memory ends."""
        found = {}
        for step, position in [(step, self.state.position(step)) for step in steps]:
            kept = self._cache.get(step)
            if kept is not None and kept[0] == position:
                found[step] = kept[1]
            else:
                found[step] = await self.fetch_payload((await self.fetch_record(position)).output, position)
        return found

    async def fetch_record(self, position: int) -> Any:
        """The record at a log position."""
        stored = await self._store.read(self.state.run_id, position, 1)
        return self._opened(position, stored[0] if stored else None)

    async def fetch_payload(self, payload: Payload, position: int = -1) -> bytes:
        """The bytes of a payload, from its blob where the record does not hold them."""
        if payload.data is not None:
            return payload.data
        for name in self._cipher.blob_names(payload.digest):
            blob = await self._store.blob(self.state.run_id, name)
            if blob is not None:
                return self._cipher.decrypt_blob(self.state.run_id, name, blob)
        raise self._missing(position)

    async def fetch_call(self, position: int) -> CallRecorded:
        """The inner call of a step at a log position, with the bytes of its output. It waits for an unavailable store."""
        while True:
            try:
                return await self._fetch_call(position)
            except StoreUnavailable:
                await asyncio.sleep(_STORE_PAUSE_S)

    async def _fetch_call(self, position: int) -> CallRecorded:
        record = await self.fetch_record(position)
        if not isinstance(record, CallRecorded):
            raise self._missing(position)
        if record.output is None or record.output.data is not None:
            return record
        output = replace(record.output, data=await self.fetch_payload(record.output, position))
        return replace(record, output=output)

    def _opened(self, position: int, stored: bytes | None) -> Any:
        if stored is None:
            raise self._missing(position)
        return decode_record(self._cipher.decrypt(self.state.run_id, position, stored))

    def _missing(self, position: int) -> LogCorrupted:
        run_id = self.state.run_id
        return LogCorrupted(
            f"run {run_id}: the output committed at position {position} is not in the store any more; audit the log",
            run_id=run_id,
            index=position,
        )


def _after_reading(name: str) -> Any:
    """The method of `dict`, called when all outputs have been read."""
    method = getattr(dict, name)

    def call(self: AncestorOutputs, *arguments: Any, **named: Any) -> Any:
        for one in (self, *arguments):
            if isinstance(one, AncestorOutputs):
                one.read()
        return method(self, *arguments, **named)

    return call


class AncestorOutputs(dict[str, Any]):
    """Step name -> output, of all committed ancestors of a step. Looking one up decodes it, and loads it if it is not `near`.

    It is the step's own dict, and does all that a dict does: operations on more than one output read all of them first. Only libraries in C
    that bypass a dict's methods (orjson, msgspec) need ``dict(outputs)``.
    """

    __slots__ = ("_is_read", "_near", "_outputs", "_step")

    def __new__(cls, outputs: Any = (), *place: Any) -> Any:
        """Who makes another dict like this one, as `dataclasses.asdict` does of pairs, gets a plain one."""
        return dict.__new__(cls) if place else dict(outputs)

    def __init__(self, outputs: CommittedOutputs, step: int, near: Mapping[int, bytes]) -> None:
        """`near` = encoded outputs in memory, by step."""
        self._outputs = outputs
        self._step = step
        self._near = near
        self._is_read = False
        if near or outputs.plan.parents(step):
            dict.__setitem__(self, _UNREAD, None)  # the json module takes a dict for empty by what is really in it

    def __getitem__(self, name: str) -> Any:
        if self._is_read or super().__contains__(name):
            return super().__getitem__(name)
        if name not in self:
            raise KeyError(name)
        index = self._outputs.plan.index_of(name)
        assert index is not None
        data = self._near.get(index)
        value = self._outputs.value(index) if data is None else self._outputs.decode(index, data)
        super().__setitem__(name, value)
        return value

    def __contains__(self, name: object) -> bool:
        if self._is_read:
            return super().__contains__(name)
        plan = self._outputs.plan
        index = plan.index_of(name) if isinstance(name, str) else None
        return index is not None and plan.depth_to(self._step, index) is not None

    def __iter__(self) -> Iterator[str]:
        if self._is_read:
            return super().__iter__()
        plan = self._outputs.plan
        return (plan.name(index) for index in sorted(plan.ancestors(self._step)))

    def __len__(self) -> int:
        if self._is_read:
            return super().__len__()
        plan = self._outputs.plan
        return self._step if plan.is_chain else sum(1 for _ in plan.ancestors(self._step))

    def __repr__(self) -> str:
        return repr(self.copy()) if len(self) <= 100 else f"<outputs of {len(self)} steps>"

    def __reduce__(self) -> Any:
        return dict, (self.copy(),)

    def get(self, name: str, default: Any = None) -> Any:
        """As `dict.get`."""
        try:
            return self[name]
        except KeyError:
            return default

    def keys(self) -> Any:
        """As `dict.keys`."""
        return super().keys() if self._is_read else KeysView(self)

    def copy(self) -> dict[str, Any]:
        """A plain dict of all of them."""
        return {name: self[name] for name in self}

    def read(self) -> None:
        """Read what was not looked up yet; from here on this is a dict like any other."""
        if not self._is_read:
            whole = self.copy()
            super().clear()
            super().update(whole)
            self._is_read = True

    items, values, __reversed__ = map(_after_reading, ("items", "values", "__reversed__"))
    __eq__, __ne__, __or__, __ror__, __ior__ = map(_after_reading, ("__eq__", "__ne__", "__or__", "__ror__", "__ior__"))
    __setitem__, __delitem__, setdefault, update = map(_after_reading, ("__setitem__", "__delitem__", "setdefault", "update"))
    pop, popitem, clear = map(_after_reading, ("pop", "popitem", "clear"))


class History(Sequence[tuple[str, Any]]):
    """(step name, output) of the committed ancestors in pipeline order, loaded on access; compares equal to such a list."""

    def __init__(self, outputs: CommittedOutputs, step: int, near: Mapping[int, bytes]) -> None:
        self._outputs = outputs
        self._step = step
        self._near = near
        self._ancestors: Sequence[int] | None = None

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self._pair(step) for step in self._steps()[index]]
        return self._pair(self._steps()[index])

    def __len__(self) -> int:
        return len(self._steps())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return repr(list(self)) if len(self) <= 100 else f"<history of {len(self)} steps>"

    @property
    def keeps_loop_waiting(self) -> bool:
        """Whether reading all of it would block the event loop of a coordinator."""
        if not isinstance(self._outputs, RunOutputs):
            return False
        far = [step for step in self._steps() if step not in self._near]
        return len(self._outputs.at_hand(far)) < len(far)

    def _steps(self) -> Sequence[int]:
        if self._ancestors is None:
            plan = self._outputs.plan
            self._ancestors = range(self._step) if plan.is_chain else sorted(plan.ancestors(self._step))
        return self._ancestors

    def _pair(self, step: int) -> tuple[str, Any]:
        data = self._near.get(step)
        value = self._outputs.value(step) if data is None else self._outputs.decode(step, data)
        return self._outputs.plan.name(step), value


_READ_RECORDS_MAX = 500  # records in one reply of the server: at most 32 MiB of outputs that are not blobs
_STATE_BYTES = 41  # of a folded state, for every step of the plan


class _LoggedRun:
    """The fold of one log as far as it was read. Only the holder of `lock` may read on."""

    __slots__ = ("before", "lock", "outputs", "used_at")

    def __init__(self, outputs: RunOutputs, now: float) -> None:
        self.outputs = outputs
        self.before = b""  # head hash before the last record
        self.lock = threading.Lock()
        self.used_at = now

    @property
    def size_bytes(self) -> int:
        state = self.outputs.state
        return self.outputs.kept_bytes + (_STATE_BYTES * state.plan.size + len(state.task.inputs) if state.index else 0)


class LoggedRuns:
    """The folds of the logs that were read: the last `runs_max` of them, within `bytes_max`, none unused for `age_s_max`.

    Safe from any thread. The store is opened at the first access. `outputs_bytes_max` = what is kept of the outputs of one run.
    """

    def __init__(
        self,
        open_store: Callable[[], RunStore],
        cipher: Cipher,
        *,
        runs_max: int = 64,
        bytes_max: int = 64 * 1024 * 1024,
        outputs_bytes_max: int = 1024 * 1024,
        age_s_max: float = 300.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._open_store = open_store
        self._store: RunStore | None = None
        self.cipher = cipher
        self._runs_max = runs_max
        self._bytes_max = bytes_max
        self._outputs_bytes_max = outputs_bytes_max
        self._age_s_max = age_s_max
        self._clock = clock
        self._runs: OrderedDict[str, _LoggedRun] = OrderedDict()  # the one used last at the end
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._runs)

    @property
    def store(self) -> RunStore:
        """The store that the logs are in."""
        with self._lock:
            if self._store is None:
                self._store = self._open_store()
            return self._store

    def current(self, run_id: str, types: Sequence[Any]) -> RunOutputs:
        """The outputs of a run as its log has them now. Raises LogCorrupted, StoreUnavailable."""
        for _ in range(2):
            run = self._found(run_id, types)
            with run.lock:
                is_new = not run.outputs.state.index
                try:
                    if is_new or self._has_same_prefix(run):
                        self._read_on(run)
                        self._make_room()
                        return run.outputs
                    self._forget(run)
                except LogCorrupted:
                    self._forget(run)
                    if is_new:
                        raise
            # Read from the begin it may well make sense: a failover can replace the end of a log.
        raise _missing(run_id)

    def task(self, run_id: str) -> TaskRecord:
        """The task of a run. Raises LogCorrupted, StoreUnavailable."""
        with self._lock:
            run = self._runs.get(run_id)
        if run is not None and run.outputs.state.index:
            return run.outputs.state.task
        stored = self.store.read_blocking(run_id, 0)
        record = None if stored is None else decode_record(self.cipher.decrypt(run_id, 0, stored))
        if not isinstance(record, RunAdmitted):
            raise _missing(run_id)
        return record.task

    def _found(self, run_id: str, types: Sequence[Any]) -> _LoggedRun:
        now, store = self._clock(), self.store
        with self._lock:
            run = self._runs.get(run_id)
            if run is None:
                run = _LoggedRun(RunOutputs(RunState(run_id), types, store, self.cipher, self._outputs_bytes_max), now)
                self._runs[run_id] = run
            run.used_at = now
            self._runs.move_to_end(run_id)
            return run

    def _forget(self, run: _LoggedRun) -> None:
        with self._lock:
            if self._runs.get(run.outputs.state.run_id) is run:
                del self._runs[run.outputs.state.run_id]

    def _make_room(self) -> None:
        """Evict what is too old or too large; the run used last always stays."""
        before = self._clock() - self._age_s_max
        with self._lock:
            size = sum(run.size_bytes for run in self._runs.values())
            while len(self._runs) > 1:
                oldest = next(iter(self._runs.values()))
                if len(self._runs) <= self._runs_max and size <= self._bytes_max and oldest.used_at >= before:
                    return
                size -= oldest.size_bytes
                self._runs.popitem(last=False)

    def _has_same_prefix(self, run: _LoggedRun) -> bool:
        """Whether the log still has, at its place, the last record that was read; False for a run that was not read yet."""
        state = run.outputs.state
        if not state.index:
            return False
        last = self.store.read_blocking(state.run_id, state.index - 1)
        return last is not None and chain(run.before, last) == state.head

    def _read_on(self, run: _LoggedRun) -> None:
        state = run.outputs.state
        while True:
            batch = self.store.read_many_blocking(state.run_id, state.index, _READ_RECORDS_MAX)
            for stored in batch:
                position, before = state.index, state.head
                record = decode_record(self.cipher.decrypt(state.run_id, position, stored, before))
                state.apply(record, stored)
                run.before = before
                if type(record) is StepCommitted and record.output.data is not None:
                    run.outputs.keep(record.certificate.step, position, record.output.data)
            if len(batch) < _READ_RECORDS_MAX:
                break
        if not state.index:
            raise _missing(state.run_id)


class LoggedOutputs:
    """The committed outputs of one run, for one step or verdict. The log is read up to its end once, at the first access."""

    __slots__ = ("_current", "_run_id", "_runs", "_types", "plan")

    def __init__(self, run_id: str, plan: Plan, types: Sequence[Any], runs: LoggedRuns) -> None:
        """`types` as for `RunOutputs`."""
        self.plan = plan
        self._run_id = run_id
        self._types = types
        self._runs = runs
        self._current: RunOutputs | None = None

    def value(self, step: int) -> Any:
        """The committed output of a step, decoded; an isolated copy."""
        return self.decode(step, self.data(step))

    def decode(self, step: int, data: bytes) -> Any:
        """An output of a step as everyone sees it, through the type that the step function declares."""
        return decode_output(data, self._types[step % len(self._types)])

    def judged(self, step: int, data: bytes) -> Any:
        """An output as its verifier sees it. Raises OutputMismatch where it does not fit what the step declares."""
        return self._types[step % len(self._types)].decode(data, is_new=True)

    def data(self, step: int) -> bytes:
        """The encoded bytes of a committed output. Raises LogCorrupted, StoreUnavailable."""
        return self._read().data(step)

    def task(self) -> TaskRecord:
        """The task of the run."""
        return self._runs.task(self._run_id)

    def judged_data(self, payload: Payload, position: int) -> tuple[bytes, str]:
        """The stored bytes of a payload; with `position` those of the commit there, and the verifier that passed it."""
        outputs = RunOutputs(RunState(self._run_id), self._types, self._runs.store, self._runs.cipher, 0)  # no log is needed for that
        if position < 0:
            return outputs.payload_data(payload, position), ""
        record = outputs.record_at(position)
        return outputs.payload_data(record.output, position), record.certificate.verifier

    def _read(self) -> RunOutputs:
        if self._current is None:
            self._current = self._runs.current(self._run_id, self._types)
        return self._current


def _missing(run_id: str) -> LogCorrupted:
    return LogCorrupted(f"run {run_id}: its log is not in the store any more; restore the store", run_id=run_id, index=0)
