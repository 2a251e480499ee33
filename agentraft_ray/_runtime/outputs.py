"""The outputs of steps: the types that steps declare for them, and the committed ones of a run as
steps and verifiers see them.

An output is made to fit its type once, before it is judged: where the step declares a class and
returned the data of one, as a model's reply is, the class is made of it. A committed output is
decoded at each access, and loaded from the store if it is not in memory.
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
    namespace_of,
    parts_of,
    return_type,
)
from agentraft_ray._values.fitting import Fitting
from agentraft_ray._values.instances import (
    Misfit,
    family_of,
    is_data_class,
    is_schema_of_others,
    kept_as,
)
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

_MAX_CACHED_BYTES = 1024 * 1024  # of the outputs of one run


_UNREAD: Any = object()
_STORE_PAUSE_S = 0.5
# What keeping an output takes besides its bytes; small outputs would otherwise cost many times the
# limit.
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
    """The output of one step, as its function declares it.

    `annotation` is what it says after ``->``, Any where it says nothing; `flaw` says why that
    cannot be read.
    """

    def __init__(self, fn: Callable[..., Any], step: str = "", *, votes: bool = False) -> None:
        """`votes`: the step is asked for several samples. One that does not fit is then no vote."""
        while isinstance(fn, functools.partial):
            fn = fn.func
        self._fn: Any = inspect.unwrap(fn if inspect.isroutine(fn) else type(fn).__call__)
        self.step = step
        self.votes = votes
        self.annotation, self.flaw = return_type(self._fn)
        self._types, flaws = classes_within(self.annotation, namespace_of(self._fn))
        self.flaw = self.flaw or next(iter(flaws), "")
        self._kinds: dict[str, type] = {}
        self._names: dict[type, str | None] = {}
        for kind in self._types:
            name = kind.__name__
            # Two classes of one name are distinguished by their order, which is the same
            # everywhere.
            while name in self._kinds:
                name += "'"
            self._kinds[name], self._names[kind] = kind, name
        # A cycle would hold a nested function, and the data that it captures, until a garbage
        # collection.
        weak = weakref.proxy(self)
        self._codec = Codec(weak, sort_keys=votes)
        self._fitting = Fitting(functools.partial(OutputType._types_of, weak))

    @classmethod
    def of_annotation(cls, annotation: object) -> OutputType:
        """Return the output type of a function with this return annotation."""

        def fn() -> None: ...

        fn.__annotations__["return"] = annotation
        return cls(fn)

    def validate(self, value: Any, subject: str) -> Any:
        """Return `value` as the declared type. Raises OutputMismatch, whose message starts with
        `subject`.
        """
        try:
            return self._fitting.fit(value, self.annotation)
        except Misfit as misfit:
            flaws, wanted = _flaws_of(misfit), said(self.annotation)
            raise OutputMismatch(
                f"{subject} must be {wanted}: {'; '.join(flaws)}",
                step=self.step,
                type=wanted,
                flaws=flaws,
            ) from None

    @property
    def schema(self) -> str:
        """What a fingerprint says of it: the type, where that names a data class."""
        return said_in_fingerprint(self.annotation)

    @property
    def has_classes(self) -> bool:
        """Whether data classes are declared, which another release may have changed."""
        return bool(self._types)

    @property
    def unkept(self) -> str:
        """What of the declared type no later step can get; "" where all of it can be kept."""
        if self.flaw:
            return f"what it declares cannot be read: {self.flaw}"
        fields = (
            one
            for types_ in self._types.values()
            for one in types_.values()
            if typing.get_origin(one) not in UNIONS
        )
        for part in (part for one in (self.annotation, *fields) for part in parts_of(one)):
            if isinstance(part, type) and not self._is_kept(part):
                return (
                    f"it declares {said(self.annotation)}, and a "
                    f"{part.__module__}.{part.__qualname__} cannot be stored"
                )
            if (
                isinstance(part, type)
                and part.__module__ not in _ABSTRACT
                and kept_as(part) is not part
            ):
                return (
                    f"it declares {said(self.annotation)}, and a {part.__qualname__} comes back "
                    f"as a plain {kept_as(part).__name__}"
                )
        return ""

    def _is_kept(self, kind: type) -> bool:
        if kind in _NEVER_KEPT:
            return False
        # Or the variant that pydantic makes of one.
        is_text = is_schema_of_others(kind) and not hasattr(kind, "get_secret_value")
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
        """A returned value as bytes, made to fit. What does not fit is written as it is, and
        rejected when it is judged.

        Raises OutputNotEncodable for what cannot be written, and for a vote that does not fit.
        """
        if self.annotation is not Any and not (
            type(value) is self.annotation and self.annotation in _PLAIN
        ):
            try:
                value = self._fitting.fit(value, self.annotation)
            except Misfit as misfit:
                if self.votes:
                    raise OutputNotEncodable(
                        f"it does not fit {said(self.annotation)}: {misfit}", field="output"
                    ) from None
                return self._encode_misfit(value)
        return self._codec.encode(value)

    def _encode_misfit(self, value: Any) -> bytes:
        """Encode a value that does not fit. It may fit once it has lost an unknown class.

        It is then converted here, because each reader would run the constructors again, and
        could get a different value.
        """
        data = self._codec.encode(value)
        with contextlib.suppress(Misfit):
            return self._codec.encode(self._fitting.fit(self._codec.decode(data), self.annotation))
        return data

    def decode(self, data: bytes, *, is_new: bool = False) -> Any:
        """The value, in the classes that it had. Raises OutputMismatch where it does not fit what
        the step declares, LogCorrupted.

        Unless it `is_new`, which is to say that it has not been judged yet, only the data classes
        count of what is declared.
        """
        value = None
        try:
            value = self._codec.decode(data)
            if type(value) is self.annotation and self.annotation in _PLAIN:
                return value
            return (
                self._fitting.fit(value, self.annotation)
                if self._types or (is_new and self.annotation is not Any)
                else value
            )
        except Misfit as misfit:
            flaws, wanted = _flaws_of(misfit), said(self.annotation)
            message = (
                f"step {self.step!r}: its output does not fit {wanted}, which it declares: "
                f"{'; '.join(flaws)}"
            )
            # For the verdict; the message may reach a log line.
            flaws = _flaws_with_values(misfit, value) if is_new else flaws
            raise OutputMismatch(message, step=self.step, type=wanted, flaws=flaws) from None

    # --- classes by their names: see `codec.Classes` ---

    def name_of(self, kind: type) -> str | None:
        """What a class is called in the bytes, by the name that the step's own code has for it."""
        if kind not in self._names:
            self._learn_subclasses()
            if kind not in self._names:
                name = self._names[kind] = self._name_in_code(kind)
                if name is not None:
                    self._learn(kind, name)
        return self._names[kind]

    def find(self, name: str) -> type | None:
        """The class of that name: one that the step declares, a subclass of one, or one that the
        code around the step names.
        """
        if name not in self._kinds:
            self._learn_subclasses()
            outer = name.partition("/")[0]
            found = _class_at(namespace_of(self._fn), outer)
            if name not in self._kinds and found is not None:
                self._learn(found, outer)
        return self._kinds.get(name)

    def _learn(self, kind: type, name: str) -> None:
        """Know a class by a name, and those of its fields by names within that."""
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
        """A step may return a subclass of what it declares. If two have one name, that of their
        module comes first.
        """
        found: dict[str, dict[str, type]] = {}
        for part in (*self._types, *filter(_is_users, parts_of(self.annotation))):
            for kind in _subclasses(part):
                if kind not in self._types:
                    # One that replaced another comes later.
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
        # The second one where it is in another class.
        within = dict.fromkeys([kind.__name__, kind.__qualname__])
        for name in (*names, *(f"{beside}.{one}" for one in within for beside in namespace)):
            if self._kinds.get(name, kind) is kind and _class_at(namespace, name) is kind:
                return name
        lost = f"{kind.__module__}.{kind.__qualname__}"
        what = (
            "neither its annotation nor a module that it uses has that class, so later steps get "
            "plain data; write it behind ->"
        )
        _log.warning("step %r returned a %s: %s", self.step, lost, what)
        return None

    # --- types of fields ---

    def _types_of(self, kind: type) -> dict[str, Any]:
        found = self._types.get(kind)
        return field_types(kind, namespace_of(self._fn))[0] if found is None else found


def said(annotation: Any) -> str:
    """A type as people write it."""
    return (
        annotation.__qualname__
        if isinstance(annotation, type)
        else str(annotation).replace("typing.", "")
    )


def said_in_fingerprint(annotation: Any) -> str:
    """Its text must stay what it is: logs that wait hold fingerprints of it."""
    return (
        getattr(annotation, "__qualname__", str(annotation)) if _names_a_model(annotation) else ""
    )


def _names_a_model(annotation: Any) -> bool:
    origin = typing.get_origin(annotation)
    if origin in _CONTAINERS:
        return any(map(_names_a_model, typing.get_args(annotation)))
    kind = origin or annotation
    return isinstance(kind, type) and family_of(kind) is not None


def _is_users(part: Any) -> bool:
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
    """The class of a name; with a dot, one in a module, or in the module that a function or an
    object comes from. Nothing is imported.
    """
    first, _, second = path.partition(".")
    found = namespace.get(first)
    if second:
        # An object may do anything when it is asked.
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
    """What the inputs of tasks are written as. They are encoded before it is known which code will
    read them, so classes are lost.
    """

    def __init__(self) -> None:
        self._warned: set[type] = set()
        self._codec = Codec(self)

    def encode(self, inputs: Any) -> bytes:
        """The inputs of a task as bytes. Raises OutputNotEncodable."""
        return self._codec.encode(inputs)

    def name_of(self, kind: type) -> None:
        if is_data_class(kind) and kind not in self._warned:
            self._warned.add(kind)
            what = "its value" if issubclass(kind, enum.Enum) else "its data"
            _log.warning(
                "the inputs of a task hold a %s.%s: its steps get %s, without the class",
                kind.__module__,
                kind.__qualname__,
                what,
            )

    def find(self, name: str) -> None:
        """Nothing has a name in there."""


TASK_INPUTS = _TaskInputs()


def _flaws_of(misfit: Misfit) -> tuple[str, ...]:
    return tuple(
        [f"{place.lstrip('.')}: {what}" if place else what for place, what in misfit.flaws]
    )


def _flaws_with_values(misfit: Misfit, value: Any) -> tuple[str, ...]:
    flaws = [(place.lstrip("."), what) for place, what in misfit.flaws]
    values = quoted_leaves(value, {place for place, _ in flaws})
    lines = [(place, f"{escaped(place)}: {what}" if place else what) for place, what in flaws]
    return tuple(
        evidence_line(line, values[place]) if place in values else line for place, line in lines
    )


def output_types(pipeline: Pipeline) -> list[OutputType]:
    """The output of each step of a pipeline's block, found out once for each pipeline."""
    if pipeline.output_types is None:
        pipeline.output_types = [
            OutputType(step.fn, step.name, votes=step.vote is not None) for step in pipeline.block
        ]
    return cast("list[OutputType]", pipeline.output_types)


def task_copy(task: TaskRecord) -> Task:
    """The task as one reader may have it: changes of its inputs stay there."""
    return Task(task.goal, decode_output(task.inputs), task.id, parent=task.parent)


class PastType:
    """What a step of a run that is over returned: in the classes that a step of its name declares
    now, or else as plain data.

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
    """The types for the outputs of a run; `declared` = those of the pipeline that is here, which
    may be another one than the run had.
    """
    known = {one.step: one for one in declared}
    present = [known.get(step.name) for step in state.plan.spec.block]
    return present if state.finished is None else [PastType(one) for one in present]


class CommittedOutputs(Protocol):
    """The committed outputs of one run for steps and verifiers, wherever they are kept."""

    @property
    def plan(self) -> Plan:
        """The plan of the run."""

    def value(self, step: int) -> Any:
        """The committed output of a step, decoded; an isolated copy. May block while it is read
        from the store.
        """

    def decode(self, step: int, data: bytes) -> Any:
        """An output of a step as everyone sees it."""


class RunOutputs:
    """The committed outputs of one run by step. The newest ones, up to `max_bytes`, are kept as
    bytes; older ones are read back.
    """

    def __init__(
        self,
        state: RunState,
        types: Sequence[Any],
        store: RunStore,
        cipher: Cipher,
        max_bytes: int | None = None,
    ) -> None:
        """`types` = what each step of the pipeline's block declares that it returns (`OutputType`)."""
        self.state = state
        self._types = types
        self._store = store
        self._cipher = cipher
        self._max_bytes = _MAX_CACHED_BYTES if max_bytes is None else max_bytes
        self._bytes = 0
        # Step -> (log position, encoded output).
        self._cache: OrderedDict[int, tuple[int, bytes]] = OrderedDict()

    @property
    def plan(self) -> Plan:
        """The plan of the run."""
        return self.state.plan

    def keep(self, step: int, position: int, data: bytes) -> None:
        """Remember an output that was just committed."""
        if step in self._cache:  # it was rolled back
            self._bytes -= len(self._cache.pop(step)[1]) + _ENTRY_BYTES
        self._bytes += len(data) + _ENTRY_BYTES
        self._cache[step] = (position, data)
        while self._bytes > self._max_bytes and len(self._cache) > 1:
            _, (_, dropped) = self._cache.popitem(last=False)
            self._bytes -= len(dropped) + _ENTRY_BYTES

    def value(self, step: int) -> Any:
        """The committed output of a step, decoded; an isolated copy."""
        return self.decode(step, self.data(step))

    def type_of(self, step: int) -> Any:
        """What the step declares that it returns."""
        return self._types[step % len(self._types)]

    def decode(self, step: int, data: bytes) -> Any:
        """An output of a step as everyone sees it, through the type that the step function
        declares.
        """
        return decode_output(data, self.type_of(step))

    def judged(self, step: int, data: bytes) -> Any:
        """An output as its verifier sees it. Raises OutputMismatch where it does not fit what the
        step declares.
        """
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
        """The bytes of a payload, from its blob where the record does not hold them; blocks the
        caller.
        """
        if payload.data is not None:
            return payload.data
        for name in self._cipher.blob_names(payload.digest):
            blob = self._store.blob_blocking(self.state.run_id, name)
            if blob is not None:
                return self._cipher.decrypt_blob(self.state.run_id, name, blob)
        raise self._missing(position)

    # --- the same for the event loop, which nothing may block ---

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
                found[step] = await self.fetch_payload(
                    (await self.fetch_record(position)).output, position
                )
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
        """The inner call of a step at a log position, with the bytes of its output. It waits for an
        unavailable store.
        """
        while True:
            try:
                return (await self.calls.records([position]))[0]
            except StoreUnavailable:
                await asyncio.sleep(_STORE_PAUSE_S)

    async def actions(self) -> list[Action]:
        """See `CallReader.actions`."""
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
            f"run {run_id}: the output committed at position {position} is not in the store any "
            "more; audit the log",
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
    """Step name -> output, of all committed ancestors of a step. Looking one up decodes it, and
    loads it if it is not `near`.

    It is the step's own dict, and does all that a dict does: operations on more than one output
    read all of them first. Only libraries in C that bypass a dict's methods (orjson, msgspec) need
    ``dict(outputs)``.
    """

    __slots__ = ("_is_read", "_near", "_outputs", "_step")

    def __new__(cls, outputs: Any = (), *place: Any) -> Any:
        """Who makes another dict like this one, as `dataclasses.asdict` does of pairs, gets a plain
        one.
        """
        return dict.__new__(cls) if place else dict(outputs)

    def __init__(self, outputs: CommittedOutputs, step: int, near: Mapping[int, bytes]) -> None:
        """`near` = encoded outputs in memory, by step."""
        self._outputs = outputs
        self._step = step
        self._near = near
        self._is_read = False
        if near or outputs.plan.parents(step):
            # The json module takes a dict for empty by what is really in it.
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

    def history(self) -> History:
        """Return the committed outputs as verifiers receive them, without any changes that the step
        has made to this dict.
        """
        return History(self._outputs, self._step, self._near)

    def read(self) -> None:
        """Read what was not looked up yet; from here on this is a dict like any other."""
        if not self._is_read:
            whole = self.copy()
            super().clear()
            super().update(whole)
            self._is_read = True

    items, values, __reversed__ = map(_after_reading, ("items", "values", "__reversed__"))
    __eq__, __ne__, __or__, __ror__, __ior__ = map(
        _after_reading, ("__eq__", "__ne__", "__or__", "__ror__", "__ior__")
    )
    __setitem__, __delitem__, setdefault, update = map(
        _after_reading, ("__setitem__", "__delitem__", "setdefault", "update")
    )
    pop, popitem, clear = map(_after_reading, ("pop", "popitem", "clear"))


class History(Sequence[tuple[str, Any]]):
    """(step name, output) of the committed ancestors in pipeline order, loaded on access; compares
    equal to such a list.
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
    def keeps_loop_waiting(self) -> bool:
        """Whether reading all of it would block the event loop of a coordinator."""
        if not isinstance(self._outputs, RunOutputs):
            return False
        far = [step for step in self._steps() if step not in self._near]
        return len(self._outputs.at_hand(far)) < len(far)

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
