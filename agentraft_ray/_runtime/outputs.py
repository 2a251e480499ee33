"""The declared output types of steps, and access to a run's committed outputs.

An output is converted to its declared type once, before it is verified. For example, a dict from a
model becomes an instance of the step's declared class. A committed output is decoded on each
access, and loaded from the store if it is not in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
import inspect
import logging
import sys
import types
import typing
import weakref
from collections import OrderedDict, abc
from collections.abc import Callable, Iterable, Iterator, KeysView, Mapping, Sequence
from typing import Any, Protocol, cast

from agentraft_ray._protocol.plan import Plan
from agentraft_ray._protocol.records import (
    CallRecorded,
    Payload,
    StepCommitted,
    TaskRecord,
    decode_record,
)
from agentraft_ray._protocol.state import RunState
from agentraft_ray._runtime.traces import CallReader
from agentraft_ray._values.annotations import (
    UNIONS,
    classes_within,
    field_types,
    is_routine,
    namespace_of,
    parts_of,
    return_type,
)
from agentraft_ray._values.instances import (
    TypeMismatch,
    family_of,
    is_data_class,
    is_pydantic_directive,
    stored_type_of,
)
from agentraft_ray._values.validation import TypeValidator
from agentraft_ray.checkpoint._codec import Codec, decode_output, is_kept
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.encryption import Cipher
from agentraft_ray.errors import LogCorrupted, OutputMismatch, OutputNotEncodable, StoreUnavailable
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.trace import Action
from agentraft_ray.verifier._quoting import escaped, evidence_line, quoted_leaves

__all__ = [
    "TASK_INPUTS",
    "AncestorOutputs",
    "CommittedOutputs",
    "History",
    "OutputType",
    "PastType",
    "RunOutputs",
    "output_types",
    "task_copy",
    "types_in_log",
]

_MAX_CACHED_BYTES = 1024 * 1024  # The limit for each run.


_UNREAD: Any = object()
_STORE_PAUSE_S = 0.5
# The memory overhead of a cache entry. Without it, small outputs would far exceed the limit.
_ENTRY_BYTES = 250


_CONTAINERS = {list, dict, tuple, abc.Sequence, abc.Mapping, types.UnionType, typing.Union}
_log = logging.getLogger("agentraft_ray")
_PLAIN = frozenset((str, int, float, bool, bytes))
_NEVER_KEPT = {
    abc.Iterator,
    abc.Generator,
    abc.AsyncIterator,
    abc.AsyncGenerator,
    abc.Callable,
    abc.Coroutine,
    type,
}
_ABSTRACT = {"collections", "collections.abc", "numbers", "typing", "typing_extensions"}


class OutputType:
    """The output type that a step's function declares.

    Attributes:
        annotation: The return annotation, or `Any` if there is none.
        flaw: The reason why the annotation cannot be resolved, or "".
    """

    def __init__(self, fn: Callable[..., Any], step: str = "", *, votes: bool = False) -> None:
        """Read the output type from the return annotation of `fn`.

        Set `votes` if the step votes among several samples. A sample of the wrong type is then
        discarded.
        """
        while isinstance(fn, functools.partial):
            fn = fn.func
        self._fn: Any = inspect.unwrap(fn if is_routine(fn) else type(fn).__call__)
        self.step = step
        self.votes = votes
        self.annotation, self.flaw = return_type(self._fn)
        self._types, flaws = classes_within(self.annotation, namespace_of(self._fn))
        self.flaw = self.flaw or next(iter(flaws), "")
        self._kinds: dict[str, type] = {}
        self._names: dict[type, str | None] = {}
        for kind in self._types:
            name = kind.__name__
            # Two classes with the same name are distinguished by their order, which is the same in
            # every process.
            while name in self._kinds:
                name += "'"
            self._kinds[name], self._names[kind] = kind, name
        # A cycle would hold a nested function, and the data that it captures, until a garbage
        # collection.
        weak = weakref.proxy(self)
        self._codec = Codec(weak, sort_keys=votes)
        self._validator = TypeValidator(functools.partial(OutputType._types_of, weak))

    @classmethod
    def of_annotation(cls, annotation: object) -> OutputType:
        """Return the output type of a function with this return annotation."""

        def fn() -> None: ...

        fn.__annotations__["return"] = annotation
        return cls(fn)

    def validate(self, value: Any, subject: str) -> Any:
        """Return `value` as the declared type, or raise OutputMismatch about `subject`."""
        try:
            return self._validator.validate(value, self.annotation)
        except TypeMismatch as mismatch:
            flaws, wanted = _flaws_of(mismatch), format_annotation(self.annotation)
            raise OutputMismatch(
                f"{subject} must be {wanted}: {'; '.join(flaws)}",
                step=self.step,
                type=wanted,
                flaws=flaws,
            ) from None

    @property
    def schema(self) -> str:
        """The type's name in a plan's fingerprint, or "" if it contains no data class."""
        return _fingerprint_text(self.annotation)

    @property
    def has_classes(self) -> bool:
        """Whether the type contains data classes, which a later release of the code may change."""
        return bool(self._types)

    @property
    def unkept(self) -> str:
        """The reason why the declared type cannot be stored unchanged, or "" if it can."""
        if self.flaw:
            return f"its return annotation cannot be resolved: {self.flaw}"
        fields = (
            step_type
            for types_ in self._types.values()
            for step_type in types_.values()
            if typing.get_origin(step_type) not in UNIONS
        )
        for part in (
            part for annotation in (self.annotation, *fields) for part in parts_of(annotation)
        ):
            if isinstance(part, type) and not self._is_kept(part):
                return (
                    f"it declares {format_annotation(self.annotation)}, but a "
                    f"{part.__module__}.{part.__qualname__} cannot be stored"
                )
            if (
                isinstance(part, type)
                and part.__module__ not in _ABSTRACT
                and stored_type_of(part) is not part
            ):
                return (
                    f"it declares {format_annotation(self.annotation)}, but a {part.__qualname__} "
                    f"is stored as a plain {stored_type_of(part).__name__}"
                )
        return ""

    def _is_kept(self, kind: type) -> bool:
        if kind in _NEVER_KEPT:
            return False
        # This includes the variants of such types that pydantic generates.
        is_text = is_pydantic_directive(kind) and not hasattr(kind, "get_secret_value")
        is_open = (
            is_text
            or kind is Any
            or inspect.isabstract(kind)
            or getattr(kind, "_is_protocol", False)
            or kind.__module__ in _ABSTRACT
        )
        return (
            is_open
            or kind in self._types
            or is_kept(kind)
            or next(_subclasses(kind), None) is not None
        )

    def encode(self, value: Any) -> bytes:
        """Convert a returned value to the declared type and encode it.

        A value of the wrong type is encoded unchanged, and rejected during verification.

        Raises:
            OutputNotEncodable: The value cannot be encoded, or it is a vote of the wrong type.
        """
        if self.annotation is not Any and not (
            type(value) is self.annotation and self.annotation in _PLAIN
        ):
            try:
                value = self._validator.validate(value, self.annotation)
            except TypeMismatch as mismatch:
                if self.votes:
                    raise OutputNotEncodable(
                        "the output does not match the declared type "
                        f"{format_annotation(self.annotation)}: {mismatch}",
                        field="output",
                    ) from None
                return self._encode_mismatched(value)
        return self._codec.encode(value)

    def _encode_mismatched(self, value: Any) -> bytes:
        """Encode a value of the wrong type, converting it first if its data is valid.

        The conversion happens here, because otherwise each reader would run the constructors again
        and could get a different value.
        """
        data = self._codec.encode(value)
        with contextlib.suppress(TypeMismatch):
            return self._codec.encode(
                self._validator.validate(self._codec.decode(data), self.annotation)
            )
        return data

    def decode(self, data: bytes, *, is_new: bool = False) -> Any:
        """Decode an output into its original classes.

        If `is_new`, the output has not been verified yet and the whole declared type is checked.
        Otherwise the type is checked only if it contains data classes.

        Raises:
            OutputMismatch: The value does not match the declared type.
            LogCorrupted: The bytes cannot be decoded.
        """
        value = None
        try:
            value = self._codec.decode(data)
            if type(value) is self.annotation and self.annotation in _PLAIN:
                return value
            return (
                self._validator.validate(value, self.annotation)
                if self._types or (is_new and self.annotation is not Any)
                else value
            )
        except TypeMismatch as mismatch:
            flaws, wanted = _flaws_of(mismatch), format_annotation(self.annotation)
            message = (
                f"step {self.step!r}: the output does not match the declared type {wanted}: "
                f"{'; '.join(flaws)}"
            )
            # Only the verdict quotes values, because the message may be logged.
            flaws = _flaws_with_values(mismatch, value) if is_new else flaws
            raise OutputMismatch(message, step=self.step, type=wanted, flaws=flaws) from None

    # --- classes by their names: see `codec.Classes` ---

    def name_of(self, kind: type) -> str | None:
        """Return the name that identifies a class in this step's encoded outputs, or None."""
        if kind not in self._names:
            self._learn_subclasses()
            if kind not in self._names:
                name = self._names[kind] = self._name_in_code(kind)
                if name is not None:
                    self._learn(kind, name)
        return self._names[kind]

    def find(self, name: str) -> type | None:
        """Return the class with this encoded name, or None.

        It may be a declared class, a subclass of one, or a class in the step function's namespace.
        """
        if name not in self._kinds:
            self._learn_subclasses()
            outer = name.partition("/")[0]
            found = _class_at(namespace_of(self._fn), outer)
            if name not in self._kinds and found is not None:
                self._learn(found, outer)
        return self._kinds.get(name)

    def _learn(self, kind: type, name: str) -> None:
        """Register a class under `name`, and the classes of its fields under nested names."""
        within: dict[str, type] = {}
        for inner in classes_within(kind, namespace_of(self._fn))[0]:
            known_as = f"{name}/{inner.__name__}" if inner is not kind else name
            while known_as in within:
                known_as += "'"
            within[known_as] = inner
        self._kinds |= within
        for known_as, inner in within.items():
            if self._names.get(inner) is None:
                self._names[inner] = known_as

    def _learn_subclasses(self) -> None:
        """Register the subclasses of the declared classes, which the step may also return.

        Subclasses with the same name are prefixed with their module.
        """
        found: dict[str, dict[str, type]] = {}
        for part in (*self._types, *filter(_is_user_class, parts_of(self.annotation))):
            for kind in _subclasses(part):
                if kind not in self._types:
                    # A redefined class comes later and replaces the earlier one.
                    found.setdefault(kind.__qualname__, {})[kind.__module__] = kind
        for name, by_module in found.items():
            is_only = len(by_module) == 1 and (
                name not in self._kinds or self._kinds[name] not in self._types
            )
            for module, kind in by_module.items():
                known_as = name if is_only else f"{module}:{name}"
                if self._kinds.get(known_as) is not kind:
                    self._learn(kind, known_as)

    def _name_in_code(self, kind: type) -> str | None:
        if not is_data_class(kind):
            return None
        namespace = namespace_of(self._fn)
        names = [name for name, value in namespace.items() if value is kind]
        # The qualified name differs if the class is nested in another class.
        within = dict.fromkeys([kind.__name__, kind.__qualname__])
        for name in (*names, *(f"{beside}.{member}" for member in within for beside in namespace)):
            if self._kinds.get(name, kind) is kind and _class_at(namespace, name) is kind:
                return name
        lost = f"{kind.__module__}.{kind.__qualname__}"
        problem = (
            "the class is not in the step's annotation or in a module that it uses, so later "
            "steps receive plain data. Add the class to the return annotation."
        )
        _log.warning("step %r returned a %s: %s", self.step, lost, problem)
        return None

    # --- types of fields ---

    def _types_of(self, kind: type) -> dict[str, Any]:
        found = self._types.get(kind)
        return field_types(kind, namespace_of(self._fn))[0] if found is None else found


def format_annotation(annotation: Any) -> str:
    """Format a type annotation for messages."""
    return (
        annotation.__qualname__
        if isinstance(annotation, type)
        else str(annotation).replace("typing.", "")
    )


def _fingerprint_text(annotation: Any) -> str:
    """Format a type for a plan's fingerprint. Stored logs depend on this text never changing."""
    return (
        getattr(annotation, "__qualname__", str(annotation))
        if _contains_data_class(annotation)
        else ""
    )


def _contains_data_class(annotation: Any) -> bool:
    origin = typing.get_origin(annotation)
    if origin in _CONTAINERS:
        return any(map(_contains_data_class, typing.get_args(annotation)))
    kind = origin or annotation
    return isinstance(kind, type) and family_of(kind) is not None


def _is_user_class(part: Any) -> bool:
    return (
        isinstance(part, type)
        and part is not Any
        and part.__module__.partition(".")[0] not in sys.stdlib_module_names
    )


def _subclasses(kind: type) -> Iterator[type]:
    found: list[type] = type.__subclasses__(kind)
    for below in found:
        if is_data_class(below) and not below.__name__.startswith("<"):
            yield below
        yield from _subclasses(below)


def _class_at(namespace: Mapping[str, Any], path: str) -> type | None:
    """Find a data class by name in a namespace, without importing anything.

    In a dotted name, the first part is a module, or a function or object whose module is searched.
    """
    first, _, second = path.partition(".")
    found = namespace.get(first)
    if second:
        # Attribute access on an arbitrary object could run user code.
        has_module = found if isinstance(found, (type, types.FunctionType)) else type(found)
        module = (
            found
            if isinstance(found, types.ModuleType)
            else sys.modules.get(has_module.__module__ or "")
        )
        found = module
        for part in second.split("."):
            found = vars(found).get(part) if isinstance(found, (types.ModuleType, type)) else None
    return found if isinstance(found, type) and is_data_class(found) else None


class _TaskInputs:
    """The encoder for task inputs.

    Classes are dropped, because inputs are encoded before it is known which code will read them.
    """

    def __init__(self) -> None:
        self._warned: set[type] = set()
        self._codec = Codec(self)

    def encode(self, inputs: Any) -> bytes:
        """Encode the inputs of a task, or raise OutputNotEncodable."""
        return self._codec.encode(inputs)

    def name_of(self, kind: type) -> None:
        if is_data_class(kind) and kind not in self._warned:
            self._warned.add(kind)
            part = "its value" if issubclass(kind, enum.Enum) else "its data"
            _log.warning(
                "the task's inputs contain a %s.%s. Steps receive only %s, without the class.",
                kind.__module__,
                kind.__qualname__,
                part,
            )

    def find(self, name: str) -> None:
        """Return None, because encoded task inputs contain no class names."""


TASK_INPUTS = _TaskInputs()


def _flaws_of(mismatch: TypeMismatch) -> tuple[str, ...]:
    return tuple(
        [
            f"{place.lstrip('.')}: {problem}" if place else problem
            for place, problem in mismatch.flaws
        ]
    )


def _flaws_with_values(mismatch: TypeMismatch, value: Any) -> tuple[str, ...]:
    flaws = [(place.lstrip("."), problem) for place, problem in mismatch.flaws]
    values = quoted_leaves(value, {place for place, _ in flaws})
    lines = [
        (place, f"{escaped(place)}: {problem}" if place else problem) for place, problem in flaws
    ]
    return tuple(
        evidence_line(line, values[place]) if place in values else line for place, line in lines
    )


def output_types(pipeline: Pipeline) -> list[OutputType]:
    """Return the output type of each step that a pipeline declares. The result is cached."""
    if pipeline.output_types is None:
        pipeline.output_types = [
            OutputType(step.fn, step.name, votes=step.vote is not None) for step in pipeline.block
        ]
    return cast("list[OutputType]", pipeline.output_types)


def task_copy(task: TaskRecord) -> Task:
    """Return a `Task` with a private copy of the inputs, which the caller may modify."""
    return Task(task.goal, decode_output(task.inputs), task.id, parent=task.parent)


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
        # The (log position, encoded output) of each cached step.
        self._cache: OrderedDict[int, tuple[int, bytes]] = OrderedDict()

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

    def value(self, step: int) -> Any:
        """Return a private copy of a step's committed output."""
        return self.decode(step, self.data(step))

    def type_of(self, step: int) -> Any:
        """Return the declared output type of a step."""
        return self._types[step % len(self._types)]

    def decode(self, step: int, data: bytes) -> Any:
        """Decode an output of a step with the step's declared type."""
        return decode_output(data, self.type_of(step))

    def judged(self, step: int, data: bytes) -> Any:
        """Decode an output for its verifier, or raise OutputMismatch if it has the wrong type."""
        return self.type_of(step).decode(data, is_new=True)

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
        return self._opened(position, self._store.read_blocking(self.state.run_id, position))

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

    def kept(self, step: int) -> bytes | None:
        """Return the encoded output of a committed step if it is cached, otherwise None."""
        kept = self._cache.get(step)
        return kept[1] if kept is not None and kept[0] == self.state.position(step) else None

    def cached_outputs(self, steps: Iterable[int]) -> dict[int, bytes]:
        """Return the encoded outputs of steps if all are cached, otherwise an empty dict."""
        found = {}
        for step in steps:
            data = self.kept(step)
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
        return self._opened(position, stored[0] if stored else None)

    async def fetch_payload(self, payload: Payload, position: int = -1) -> bytes:
        """Return the bytes of a payload, reading its blob if necessary."""
        if payload.data is not None:
            return payload.data
        for name in self._cipher.blob_names(payload.digest):
            blob = await self._store.blob(self.state.run_id, name)
            if blob is not None:
                return self._cipher.decrypt_blob(self.state.run_id, name, blob)
        raise self._missing(position)

    async def fetch_call(self, position: int) -> CallRecorded:
        """Return the call record at a log position with its blobs, retrying store outages."""
        while True:
            try:
                return (await self.calls.records([position]))[0]
            except StoreUnavailable:
                await asyncio.sleep(_STORE_PAUSE_S)

    async def actions(self) -> list[Action]:
        """Return the effects and blocked calls of the run and its descendants."""
        return await self.calls.actions(self.state)

    @property
    def calls(self) -> CallReader:
        """The reader of the run's calls."""
        return CallReader(self._store, self._cipher, self.state.run_id)

    def _opened(self, position: int, stored: bytes | None) -> Any:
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
