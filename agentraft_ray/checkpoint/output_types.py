"""The declared return types of a step: the classes that its outputs get back, and whether an output fits.

An output is made to fit once, before anything is judged: where the step declares a class and returned the data of one, as a model's
reply is, the class is made of it. After that nothing changes it any more.
"""

from __future__ import annotations

import enum
import functools
import inspect
import logging
import sys
import types
import typing
from collections import abc
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from agentraft_ray.checkpoint.codec import Codec, is_kept
from agentraft_ray.errors import OutputMismatch, OutputNotEncodable
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.values.annotations import UNIONS, classes_within, field_types, namespace_of, parts_of, return_type
from agentraft_ray.values.fitting import Fitting
from agentraft_ray.values.instances import Misfit, family_of, is_data_class, is_schema_of_others, kept_as

__all__ = ["TASK_INPUTS", "OutputType", "output_types"]

_CONTAINERS = {list, dict, tuple, abc.Sequence, abc.Mapping, types.UnionType, typing.Union}
_log = logging.getLogger("agentraft_ray")
_PLAIN = frozenset((str, int, float, bool, bytes))
_NEVER_KEPT = {abc.Iterator, abc.Generator, abc.AsyncIterator, abc.AsyncGenerator, abc.Callable, abc.Coroutine, type}
_ABSTRACT = {"collections", "collections.abc", "numbers", "typing", "typing_extensions"}


class OutputType:
    """The output of one step, as its function declares it.

    `annotation` is what it says after ``->``, Any where it says nothing; `flaw` says why that cannot be read.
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
            while name in self._kinds:  # two classes of one name are distinguished by their order, which is the same everywhere
                name += "'"
            self._kinds[name], self._names[kind] = kind, name
        self._codec = Codec(self, sort_keys=votes)
        self._fitting = Fitting(self._types_of)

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
        fields = (one for types_ in self._types.values() for one in types_.values() if typing.get_origin(one) not in UNIONS)
        for part in (part for one in (self.annotation, *fields) for part in parts_of(one)):
            if isinstance(part, type) and not self._is_kept(part):
                return f"it declares {said(self.annotation)}, and a {part.__module__}.{part.__qualname__} cannot be stored"
            if isinstance(part, type) and part.__module__ not in _ABSTRACT and kept_as(part) is not part:
                return f"it declares {said(self.annotation)}, and a {part.__qualname__} comes back as a plain {kept_as(part).__name__}"
        return ""

    def _is_kept(self, kind: type) -> bool:
        if kind in _NEVER_KEPT:
            return False
        is_text = is_schema_of_others(kind) and not hasattr(kind, "get_secret_value")  # or the variant that pydantic makes of one
        is_open = is_text or kind is Any or inspect.isabstract(kind) or getattr(kind, "_is_protocol", False) or kind.__module__ in _ABSTRACT
        return is_open or kind in self._types or is_kept(kind) or next(_subclasses(kind), None) is not None

    def encode(self, value: Any) -> bytes:
        """A returned value as bytes, made to fit. What does not fit is written as it is, and rejected when it is judged.

        Raises OutputNotEncodable for what cannot be written, and for a vote that does not fit.
        """
        if self.annotation is not Any and not (type(value) is self.annotation and self.annotation in _PLAIN):
            try:
                value = self._fitting.fit(value, self.annotation)
            except Misfit as misfit:
                if self.votes:
                    raise OutputNotEncodable(f"it does not fit {said(self.annotation)}: {misfit}", field="output") from None
        return self._codec.encode(value)

    def decode(self, data: bytes, *, is_new: bool = False) -> Any:
        """The value, in the classes that it had. Raises OutputMismatch where it does not fit what the step declares, LogCorrupted.

        Unless it `is_new`, which is to say that it has not been judged yet, only the data classes count of what is declared.
        """
        try:
            value = self._codec.decode(data)
            if type(value) is self.annotation and self.annotation in _PLAIN:
                return value
            return self._fitting.fit(value, self.annotation) if self._types or (is_new and self.annotation is not Any) else value
        except Misfit as misfit:
            flaws = tuple([f"{place.lstrip('.')}: {what}" if place else what for place, what in misfit.flaws])
            wanted = said(self.annotation)
            message = f"step {self.step!r}: its output does not fit {wanted}, which it declares: {'; '.join(flaws)}"
            raise OutputMismatch(message, step=self.step, type=wanted, flaws=flaws) from None

    # --- classes by their names: see `codec.Classes` -------------------------------------------------------------------------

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
        """The class of that name: one that the step declares, a subclass of one, or one that the code around the step names."""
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
        """A step may return a subclass of what it declares. If two have one name, that of their module comes first."""
        found: dict[str, dict[str, type]] = {}
        for part in (*self._types, *filter(_is_users, parts_of(self.annotation))):
            for kind in _subclasses(part):
                if kind not in self._types:
                    found.setdefault(kind.__qualname__, {})[kind.__module__] = kind  # one that replaced another comes later
        for name, by_module in found.items():
            is_only = len(by_module) == 1 and (name not in self._kinds or self._kinds[name] not in self._types)
            for module, kind in by_module.items():
                known_as = name if is_only else f"{module}:{name}"
                if self._kinds.get(known_as) is not kind:
                    self._learn(kind, known_as)

    def _name_in_code(self, kind: type) -> str | None:
        if not is_data_class(kind):
            return None
        namespace = namespace_of(self._fn)
        names = [name for name, value in namespace.items() if value is kind]
        within = dict.fromkeys([kind.__name__, kind.__qualname__])  # the second one where it is in another class
        for name in (*names, *(f"{beside}.{one}" for one in within for beside in namespace)):
            if self._kinds.get(name, kind) is kind and _class_at(namespace, name) is kind:
                return name
        lost = f"{kind.__module__}.{kind.__qualname__}"
        what = "neither its annotation nor a module that it uses has that class, so later steps get plain data; write it behind ->"
        _log.warning("step %r returned a %s: %s", self.step, lost, what)
        return None

    # --- types of fields -----------------------------------------------------------------------------------------------------

    def _types_of(self, kind: type) -> dict[str, Any]:
        found = self._types.get(kind)
        return field_types(kind, namespace_of(self._fn))[0] if found is None else found


def said(annotation: Any) -> str:
    """A type as people write it."""
    return annotation.__qualname__ if isinstance(annotation, type) else str(annotation).replace("typing.", "")


def said_in_fingerprint(annotation: Any) -> str:
    """Its text must stay what it is: logs that wait hold fingerprints of it."""
    return getattr(annotation, "__qualname__", str(annotation)) if _names_a_model(annotation) else ""


def _names_a_model(annotation: Any) -> bool:
    origin = typing.get_origin(annotation)
    if origin in _CONTAINERS:
        return any(map(_names_a_model, typing.get_args(annotation)))
    kind = origin or annotation
    return isinstance(kind, type) and family_of(kind) is not None


def _is_users(part: Any) -> bool:
    return isinstance(part, type) and part is not Any and part.__module__.partition(".")[0] not in sys.stdlib_module_names


def _subclasses(kind: type) -> Iterator[type]:
    found: list[type] = type.__subclasses__(kind)
    for below in found:
        if is_data_class(below) and not below.__name__.startswith("<"):
            yield below
        yield from _subclasses(below)


def _class_at(namespace: Mapping[str, Any], path: str) -> type | None:
    """The class of a name; with a dot, one in a module, or in the module that a function or an object comes from.
    Nothing is imported."""
    first, _, second = path.partition(".")
    found = namespace.get(first)
    if second:
        has_module = found if isinstance(found, (type, types.FunctionType)) else type(found)  # an object may do anything when it is asked
        module = found if isinstance(found, types.ModuleType) else sys.modules.get(has_module.__module__ or "")
        found = module
        for part in second.split("."):
            found = vars(found).get(part) if isinstance(found, (types.ModuleType, type)) else None
    return found if isinstance(found, type) and is_data_class(found) else None


class _TaskInputs:
    """What the inputs of tasks are written as. They are encoded before it is known which code will read them, so classes are lost."""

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
            _log.warning("the inputs of a task hold a %s.%s: its steps get %s, without the class", kind.__module__, kind.__qualname__, what)

    def find(self, name: str) -> None:
        """Nothing has a name in there."""


TASK_INPUTS = _TaskInputs()


def output_types(pipeline: Pipeline) -> list[OutputType]:
    """The output of each step of a pipeline's block, found out once for each pipeline."""
    if pipeline.output_types is None:
        pipeline.output_types = [OutputType(step.fn, step.name, votes=step.samples is not None) for step in pipeline.block]
    found: list[OutputType] = pipeline.output_types
    return found
