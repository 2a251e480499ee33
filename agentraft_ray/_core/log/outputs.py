"""Access to a run's committed outputs.

A committed output is decoded on each access, and loaded from the store if it is not in memory.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, KeysView, Mapping, Sequence
from typing import Any, Protocol, cast

from agentraft_ray._core.log.folder_bases import RunBlobs, decode_committed
from agentraft_ray._core.log.tasks import restore_task
from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import CallRecorded, StepCommitted, decode_record
from agentraft_ray._core.protocol.data.values import Payload
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._folders.bases import current_keeper
from agentraft_ray._util.retries import retry
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.checkpoint._log_reader import read_blob
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.errors import LogCorrupted, OutputMismatch, StoreUnavailable
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.trace import Action

_MAX_CACHED_BYTES = 1024 * 1024  # The limit for each run.
_MAX_CALL_BYTES = 64 * 1024  # The limit for the records of each run's latest calls.


_UNREAD: Any = object()
_STORE_PAUSE_S = 0.5
# The memory overhead of a cache entry. Without it, small outputs would far exceed the limit.
_ENTRY_BYTES = 250


def output_types(pipeline: Pipeline) -> list[OutputType]:
    """Return the output type of each step that a pipeline declares. The result is cached."""
    if pipeline.output_types is None:
        pipeline.output_types = [
            OutputType(step.fn, step.name, votes=step.vote is not None) for step in pipeline.block
        ]
    return cast("list[OutputType]", pipeline.output_types)


class PastType:
    """A lenient output type for finished runs, so that any version of the code can read a log.

    It decodes into the classes that the step currently declares, or else into plain data.
    """

    def __init__(self, present: Any) -> None:
        self._present = present

    def decode(self, data: bytes) -> Any:
        """Decode an output, or raise LogCorrupted."""
        try:
            return decode_output(data, self._present)
        except OutputMismatch:
            return decode_output(data)


def types_in_log(state: RunState, declared: Iterable[Any]) -> list[Any]:
    """Return the types with which to decode a run's outputs.

    `declared` has the output types of the local pipeline, which may differ from the run's.
    """
    known = {entry.step: entry for entry in declared}
    present = [known.get(step.name) for step in state.plan.spec.block]
    return present if state.finished is None else [PastType(item) for item in present]


class CommittedOutputs(Protocol):
    """The interface through which steps and verifiers read a run's committed outputs."""

    @property
    def plan(self) -> Plan:
        """The plan of the run."""

    def value(self, step: int) -> Any:
        """Return a private copy of a step's committed output. This may block on the store."""

    def decode(self, step: int, data: bytes) -> Any:
        """Decode an output of a step with the step's declared type."""


class StoredOutputs(CommittedOutputs, Protocol):
    """The outputs that a running step can read, which include its rejected output."""

    @property
    def blobs(self) -> RunBlobs:
        """The reader of the captured files of the run's folders."""

    def stored_output(self, payload: Payload, position: int) -> bytes:
        """Return an encoded output; see `RunOutputs.stored_output`."""


class RunOutputs:
    """The committed outputs of one run, by step.

    The newest outputs are cached in encoded form, up to `max_bytes`. Older ones are read from the
    store.
    """

    def __init__(
        self,
        state: RunState,
        types: Sequence[Any],
        store: RunStore,
        cipher: Cipher,
        max_bytes: int | None = None,
    ) -> None:
        """Create the cache. `types` has the `OutputType` of each declared step."""
        self.state = state
        self._types = types
        self._store = store
        self._cipher = cipher
        self._max_bytes = _MAX_CACHED_BYTES if max_bytes is None else max_bytes
        self._bytes = 0
        self.blobs = RunBlobs(store, cipher, state.run_id)
        # The (log position, encoded output) of each cached step.
        self._cache: OrderedDict[int, tuple[int, bytes]] = OrderedDict()
        self._calls: dict[int, bytes] = {}
        self._call_bytes = 0

    @property
    def plan(self) -> Plan:
        """The plan of the run."""
        return self.state.plan

    def keep(self, step: int, position: int, data: bytes) -> None:
        """Cache an output that was just committed."""
        if step in self._cache:  # The cached output was rolled back.
            self._bytes -= len(self._cache.pop(step)[1]) + _ENTRY_BYTES
        self._bytes += len(data) + _ENTRY_BYTES
        self._cache[step] = (position, data)
        while self._bytes > self._max_bytes and len(self._cache) > 1:
            _, (_, dropped) = self._cache.popitem(last=False)
            self._bytes -= len(dropped) + _ENTRY_BYTES

    def keep_call(self, position: int, stored: bytes) -> None:
        """Cache the record of a call that the store has acknowledged, for the step's verifier."""
        self._call_bytes += len(stored) + _ENTRY_BYTES
        if self._call_bytes <= _MAX_CALL_BYTES:
            self._calls[position] = stored

    def cached_calls(self, positions: Iterable[int]) -> dict[int, bytes]:
        """Return the records of `keep_call` that are at these log positions."""
        return {at: self._calls[at] for at in positions if at in self._calls}

    def forget_calls(self) -> None:
        """Drop the records of `keep_call`."""
        self._calls = {}
        self._call_bytes = 0

    def value(self, step: int) -> Any:
        """Return a private copy of a step's committed output."""
        return self.decode(step, self.data(step))

    def stored_output(self, payload: Payload, position: int) -> bytes:
        """Return the output of the commit at a log position, or that of `payload` for -1."""
        return self.payload_data(
            payload if position < 0 else self.record_at(position).output, position
        )

    def type_of(self, step: int) -> Any:
        """Return the declared output type of a step."""
        return self._types[step % len(self._types)]

    def decode(self, step: int, data: bytes) -> Any:
        """Decode an output of a step with the step's declared type."""
        return decode_committed(data, self.type_of(step), self.blobs, self.plan)

    def decode_for_verifier(self, step: int, data: bytes) -> Any:
        """Decode an output for its verifier, or raise OutputMismatch if it has the wrong type."""
        with assigned(current_keeper, self.blobs.keeper()):
            return self.type_of(step).decode(data, is_new=True)

    def task(self, reader: object) -> Task:
        """Return a private copy of the run's task, with readable folders. See `restore_task`."""
        return restore_task(self.state.task, reader, self.blobs.keeper())

    @property
    def kept_bytes(self) -> int:
        """The size of the cached outputs, in bytes."""
        return self._bytes

    def data(self, step: int) -> bytes:
        """Return a committed output in encoded form. This blocks if it is not cached."""
        position = self.state.position(step)
        kept = self._cache.get(step)
        if kept is not None and kept[0] == position:
            return kept[1]
        record = self.record_at(position)
        if not isinstance(record, StepCommitted):
            raise self._missing(position)
        return self.payload_data(record.output, position)

    def record_at(self, position: int) -> Any:
        """Read the record at a log position from the store, blocking the caller."""
        found = self._store.read_blocking(self.state.run_id, position, 1)
        return self._decode_stored(position, found[0] if found else None)

    def payload_data(self, payload: Payload, position: int = -1) -> bytes:
        """Return the bytes of a payload. This blocks if they are stored as a blob."""
        if payload.data is not None:
            return payload.data
        for name in self._cipher.blob_names(payload.digest):
            blob = self._store.blob_blocking(self.state.run_id, name)
            if blob is not None:
                return self._cipher.decrypt_blob(self.state.run_id, name, blob)
        raise self._missing(position)

    # --- non-blocking access, for the event loop ---

    def get_cached(self, step: int) -> bytes | None:
        """Return the encoded output of a committed step if it is cached, otherwise None."""
        kept = self._cache.get(step)
        return kept[1] if kept is not None and kept[0] == self.state.position(step) else None

    def cached_outputs(self, steps: Iterable[int]) -> dict[int, bytes]:
        """Return the encoded outputs of steps if all are cached, otherwise an empty dict."""
        found = {}
        for step in steps:
            data = self.get_cached(step)
            if data is None:
                return {}
            found[step] = data
        return found

    async def fetch(self, steps: Iterable[int]) -> dict[int, bytes]:
        """Return the encoded outputs of committed steps, reading uncached ones from the store."""
        found = {}
        for step, position in [(step, self.state.position(step)) for step in steps]:
            kept = self._cache.get(step)
            if kept is not None and kept[0] == position:
                found[step] = kept[1]
            else:
                found[step] = await self.fetch_payload(
                    (await self.fetch_record(position)).output, position
                )
        return found

    async def fetch_record(self, position: int) -> Any:
        """Read the record at a log position from the store."""
        stored = await self._store.read(self.state.run_id, position, 1)
        return self._decode_stored(position, stored[0] if stored else None)

    async def fetch_payload(self, payload: Payload, position: int = -1) -> bytes:
        """Return the bytes of a payload, reading its blob if necessary."""
        if payload.data is not None:
            return payload.data
        data = await read_blob(self._store, self._cipher, self.state.run_id, payload.digest)
        if data is None:
            raise self._missing(position)
        return data

    async def fetch_call(self, position: int) -> CallRecorded:
        """Return the call record at a log position with its blobs, retrying store outages."""
        records = await retry(
            lambda: self.calls.records([position]),
            retry_on=StoreUnavailable,
            delays_s=[_STORE_PAUSE_S],
        )
        return records[0]

    async def actions(self) -> list[Action]:
        """Return the effects and blocked calls of the run and its descendants."""
        return await self.calls.actions(self.state)

    @property
    def calls(self) -> CallReader:
        """The reader of the run's calls."""
        return CallReader(self._store, self._cipher, self.state.run_id, self._calls)

    def _decode_stored(self, position: int, stored: bytes | None) -> Any:
        if stored is None:
            raise self._missing(position)
        return decode_record(self._cipher.decrypt(self.state.run_id, position, stored))

    def _missing(self, position: int) -> LogCorrupted:
        run_id = self.state.run_id
        return LogCorrupted(
            f"run {run_id}: the output committed at position {position} is no longer in the "
            "store. Audit the log.",
            run_id=run_id,
            index=position,
        )


def _after_loading(name: str) -> Any:
    """Wrap a `dict` method so that all outputs are loaded before it runs."""
    method = getattr(dict, name)

    def call(self: AncestorOutputs, *arguments: Any, **named: Any) -> Any:
        for part in (self, *arguments):
            if isinstance(part, AncestorOutputs):
                part.read()
        return method(self, *arguments, **named)

    return call


class AncestorOutputs(dict[str, Any]):
    """A lazy dict of the outputs of a step's committed ancestors, by step name.

    An output is loaded and decoded when it is first looked up. The dict belongs to the step and
    supports all dict operations, but operations on several outputs load all of them first. C
    libraries that bypass dict methods, such as orjson and msgspec, need ``dict(outputs)``.
    """

    __slots__ = ("_is_read", "_near", "_outputs", "_step")

    def __new__(cls, outputs: Any = (), *place: Any) -> Any:
        """Return a plain dict if called like `dict`, as `dataclasses.asdict` does."""
        return dict.__new__(cls) if place else dict(outputs)

    def __init__(self, outputs: CommittedOutputs, step: int, near: Mapping[int, bytes]) -> None:
        """Create the dict. `near` has the encoded outputs that are in memory, by step."""
        self._outputs = outputs
        self._step = step
        self._near = near
        self._is_read = False
        if near or outputs.plan.parents(step):
            # The json module checks the underlying dict to decide whether it is empty.
            dict.__setitem__(self, _UNREAD, None)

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
        return index is not None and plan.depends_on(self._step, index)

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
        """Return the output of the named step, or `default` if it is not an ancestor."""
        try:
            return self[name]
        except KeyError:
            return default

    def keys(self) -> Any:
        """Return the names of the ancestors without loading their outputs."""
        return super().keys() if self._is_read else KeysView(self)

    def copy(self) -> dict[str, Any]:
        """Return a plain dict with all outputs."""
        return {name: self[name] for name in self}

    def history(self) -> History:
        """Return the committed outputs for verifiers, ignoring the step's changes to this dict."""
        return History(self._outputs, self._step, self._near)

    def read(self) -> None:
        """Load all remaining outputs, after which this behaves like a plain dict."""
        if not self._is_read:
            whole = self.copy()
            super().clear()
            super().update(whole)
            self._is_read = True

    items, values, __reversed__ = map(_after_loading, ("items", "values", "__reversed__"))
    __eq__, __ne__, __or__, __ror__, __ior__ = map(
        _after_loading, ("__eq__", "__ne__", "__or__", "__ror__", "__ior__")
    )
    __setitem__, __delitem__, setdefault, update = map(
        _after_loading, ("__setitem__", "__delitem__", "setdefault", "update")
    )
    pop, popitem, clear = map(_after_loading, ("pop", "popitem", "clear"))


class History(Sequence[tuple[str, Any]]):
    """A lazy sequence of (step name, output) for a step's committed ancestors.

    The items are in pipeline order, and the sequence compares equal to a list of the same items.
    """

    __slots__ = ("_ancestors", "_near", "_outputs", "_step")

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
    def blocks_event_loop(self) -> bool:
        """Whether reading all items would block the coordinator's event loop on the store."""
        if not isinstance(self._outputs, RunOutputs):
            return False
        far = [step for step in self._steps() if step not in self._near]
        return len(self._outputs.cached_outputs(far)) < len(far)

    def by_name(self) -> AncestorOutputs:
        """Return a dict of the outputs that loads each on first use."""
        return AncestorOutputs(self._outputs, self._step, self._near)

    def load_by_name(self, names: Sequence[str]) -> dict[str, Any]:
        """Return the outputs of the ancestors with these names, without loading the others."""
        steps = map(self._outputs.plan.index_of, names)
        return dict(
            self._pair(step) for step in steps if step is not None and step in self._steps()
        )

    def _steps(self) -> Sequence[int]:
        if self._ancestors is None:
            plan = self._outputs.plan
            self._ancestors = (
                range(self._step) if plan.is_chain else sorted(plan.ancestors(self._step))
            )
        return self._ancestors

    def _pair(self, step: int) -> tuple[str, Any]:
        data = self._near.get(step)
        value = self._outputs.value(step) if data is None else self._outputs.decode(step, data)
        return self._outputs.plan.name(step), value
