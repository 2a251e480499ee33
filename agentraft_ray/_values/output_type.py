"""The declared output type of a step.

An output is converted to its declared type once, before it is verified. For example, a dict from a
model becomes an instance of the step's declared class.
"""

import contextlib
import dataclasses
import enum
import functools
import inspect
import json
import logging
import re
import sys
import types
import typing
import weakref
from collections import abc
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from agentraft_ray._util.identity import digest
from agentraft_ray._util.signatures import declare_return_type, evaluate_annotation
from agentraft_ray._values.annotations import (
    UNIONS,
    bare,
    classes_within,
    field_types,
    has_pydantic_rules,
    is_field_info,
    is_routine,
    is_typed_dict,
    namespace_of,
    parts_of,
    return_type,
    unwrap_annotation,
)
from agentraft_ray._values.assignment import Assignment
from agentraft_ray._values.classes import find_similar_classes
from agentraft_ray._values.codec import Codec, decode_output, flaws_in, is_kept, with_flaws
from agentraft_ray._values.field_constraints import check_constraints
from agentraft_ray._values.instances import (
    TypeMismatch,
    family_of,
    fields_declared_by,
    is_data_class,
    is_pydantic_directive,
    json_value,
    stored_type_of,
)
from agentraft_ray._values.quoting import escape_path, evidence_line, quoted_leaves
from agentraft_ray._values.shapes import Shape, shape_of_type
from agentraft_ray._values.validation import Source, TypeValidator
from agentraft_ray.errors import OutputMismatch, OutputNotEncodable

_LONG_LITERAL = re.compile(r"(Literal\[(?:[^],]*, ){3})[^]]{80,}]")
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


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class TypedFunction:
    """The base of callable objects whose output type differs between instances.

    Attributes:
        run: The function whose return annotation is the type.
        schema_shape: The shape of the output's JSON Schema, or None if it has none.
        schema_classes: The values that the enums and constants of that schema list.
        schema_problem: A function that returns the reason why data violates that schema, or "".
    """

    run: Callable[..., Any] = dataclasses.field(repr=False)
    schema_shape: Shape | None = dataclasses.field(repr=False)
    schema_classes: tuple[object, ...] = dataclasses.field(repr=False)
    schema_problem: Callable[[Any], str] = dataclasses.field(repr=False)


def annotated_part(fn: Callable[..., Any]) -> Callable[..., Any]:
    """Return the part of a partial or a callable object that declares its output type."""
    while isinstance(fn, functools.partial):
        fn = fn.func
    return fn if isinstance(fn, TypedFunction) or is_routine(fn) else type(fn).__call__


class OutputType:
    """The output type that a step's function declares.

    Attributes:
        annotation: The return annotation, or `Any` if there is none.
        flaw: The reason why the annotation cannot be resolved, or "".
        data_codec: A fast decoder of outputs that neither builds nor validates instances.
    """

    _is_exact = True  # No verifier or reviewer has seen a field that was added later.

    def __init__(self, fn: Callable[..., Any], step: str = "", *, votes: bool = False) -> None:
        """Read the output type from the return annotation of `fn`.

        Set `votes` if the step votes among several samples. A sample of the wrong type is then
        discarded.
        """
        inner = inspect.unwrap(annotated_part(fn))
        self._typed = inner if isinstance(inner, TypedFunction) else None
        self._fn: Any = self._typed.run if self._typed else inner
        self.step = step
        self.votes = votes
        # An agent framework has already passed its output through the type's validators.
        self._source: Source = "typed" if getattr(self._fn, "is_output_typed", False) else "new"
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
            self._kinds[name] = kind
            self._names[kind] = name
        # A cycle would hold a nested function, and the data that it captures, until a garbage
        # collection.
        weak = weakref.proxy(self)
        self._codec = Codec(weak, sort_keys=votes, is_exact=self._is_exact)
        self.data_codec = Codec(weak, is_exact=self._is_exact, omits_classes=True)
        self._validator = TypeValidator(functools.partial(OutputType._types_of, weak))

    @classmethod
    def of_annotation(cls, annotation: object) -> OutputType:
        """Return the output type of a function with this return annotation."""

        def fn() -> None: ...

        declare_return_type(fn, annotation)
        return cls(fn)

    def validate(self, value: Any, subject: str, source: Source = "new") -> Any:
        """Return `value` as the declared type, or raise OutputMismatch about `subject`."""
        with self._reporting(subject):
            return self._validate_with_constraints(value, source)

    def _validate_with_constraints(self, value: Any, source: Source) -> Any:
        value = self._validator.validate(value, self.annotation, source)
        if source != "stored" and any(hasattr(it, "__pydantic_fields__") for it in self._types):
            check_constraints(value)
        return value

    def find_edit_problem(self, value: Any, original: Any) -> str:
        """Return why an edit is invalid although the annotation accepts it, or "".

        The annotation of a checked node's function accepts any update.
        """
        find_problem = getattr(self._fn, "find_edit_problem", None)
        return "" if find_problem is None else str(find_problem(value, original))

    def assign(
        self, value: Any, subject: str, originals: Sequence[Any] = (), *, is_json: bool = True
    ) -> Any:
        """Return exactly `value` in the declared type. Its checks run, but no parser changes it.

        Args:
            value: A human's value as JSON data, or else a record that was merged from `originals`.
            subject: The name of the value in an error message.
            originals: Valid outputs that supply the unchanged parts, the most similar first.
            is_json: Whether `value` is JSON data.

        Raises:
            OutputMismatch: The type rejects the value, or cannot hold it unchanged.
        """

        def as_json(part: Any) -> str:
            return json.dumps(json_value(decode_output(self._codec.encode(part))), sort_keys=True)

        assignment = Assignment(self._validator, as_json if is_json else self._codec.encode)
        with self._reporting(subject):
            typed = assignment.convert(value, self.annotation, originals)
            return self._validator.validate(typed, self.annotation, "stored")

    @contextlib.contextmanager
    def _reporting(self, subject: str) -> Iterator[None]:
        try:
            yield
        except TypeMismatch as mismatch:
            flaws = _flaws_of(mismatch)
            wanted = format_annotation(self.annotation)
            raise OutputMismatch(
                f"{subject} must be {wanted}: {'; '.join(flaws)}",
                step=self.step,
                type=wanted,
                flaws=flaws,
            ) from None

    def check_schema(self, value: Any) -> None:
        """Raise OutputMismatch if a value violates the JSON Schema of a prompt.

        The annotation has only the schema's types, and the prompt checks only its own replies.
        """
        if self._typed and (problem := self._typed.schema_problem(value)):
            wanted = format_annotation(self.annotation)
            raise OutputMismatch(problem, step=self.step, type=wanted, flaws=(problem,))

    @property
    def schema(self) -> str:
        """The type's name in a plan's fingerprint, or "" if it contains no data class."""
        return _fingerprint_text(self.annotation) if _contains_data_class(self.annotation) else ""

    @property
    def shape(self) -> Shape:
        """The types of the output's fields, from its JSON Schema or else its annotation."""
        declared = self._typed.schema_shape if self._typed else None
        return declared or shape_of_type(self.annotation, self._types)

    @property
    def has_schema(self) -> bool:
        """True if the output type is defined by a JSON Schema."""
        return self._typed is not None and self._typed.schema_shape is not None

    @property
    def choices(self) -> set[str]:
        """The strings that the `Literal` and `Enum` types within the type allow."""
        waiting = [self.annotation]
        found: list[object] = []
        for kind in filter(is_data_class, self._types):
            waiting.extend(field_types(kind, namespace_of(self._fn))[0].values())
        seen = dict[int, object]()  # An alias may contain itself.
        while waiting:
            part = bare(waiting.pop())
            if id(part) in seen:
                continue
            seen[id(part)] = part
            if typing.get_origin(part) is typing.Literal:
                found.extend(typing.get_args(part))
            elif isinstance(part, type) and issubclass(part, enum.Enum):
                found.extend(member.value for member in part)
            else:
                waiting.extend(typing.get_args(part))
        return {value for value in found if isinstance(value, str)}

    @functools.cached_property
    def similar_classes(self) -> frozenset[str]:
        """The classes within the type that differ from another only in case or spacing."""
        in_schema = self._typed.schema_classes if self._typed else ()
        return find_similar_classes([*self.choices, *in_schema])

    @property
    def field_names(self) -> list[list[str]]:
        """The sorted names of the fields of each class within the type."""
        return sorted(
            sorted({*own, *fields_declared_by(kind)}) for kind, own in self._types.items()
        )

    @property
    def classes(self) -> tuple[type, ...]:
        """The classes with fields within the type, at any depth."""
        return tuple(self._types)

    @property
    def validating_code(self) -> list[Any]:
        """The classes and functions within the type that run when a value is validated."""
        found: list[Any] = []
        waiting = [self.annotation]
        for kind, hints in self._types.items():
            if _has_validators(kind) or has_pydantic_rules(kind, hints):
                found.append(kind)
            waiting.extend(hints.values())
        while waiting:
            hint, metadata = unwrap_annotation(waiting.pop())
            found += filter(inspect.isfunction, (getattr(one, "func", None) for one in metadata))
            waiting.extend(typing.get_args(hint))
        return found

    @property
    def constraints(self) -> list[tuple[str, object]]:
        """The metadata within the type at any depth, each with its field's name and position."""
        waiting: list[tuple[str, Any]] = [("", self.annotation)]
        for kind, hints in self._types.items():
            waiting += hints.items()
            # A `Field` may also be a default.
            for name, field in getattr(kind, "__pydantic_fields__", {}).items():
                waiting.append((name, typing.Annotated[Any, field]))
            for name, field in getattr(kind, "__dataclass_fields__", {}).items():
                if is_field_info(field.default):
                    waiting.append((name, typing.Annotated[Any, field.default]))
        found: list[tuple[str, object]] = []
        while waiting:
            path, part = waiting.pop()
            hint, metadata = unwrap_annotation(part)
            found += [(path, item) for item in metadata if not isinstance(item, str | None)]
            waiting += [(f"{path}.{at}", it) for at, it in enumerate(typing.get_args(hint))]
        return found

    @property
    def keys_digest(self) -> str:
        """A digest of the keys of the TypedDicts within the type, or "" if there are none."""
        keys = sorted(sorted(own) for kind, own in self._types.items() if is_typed_dict(kind))
        return digest(ascii(keys).encode()).hex()[:12] if keys else ""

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

    def encode(self, value: Any, source: Source | None = None) -> bytes:
        """Convert a returned value to the declared type and encode it.

        A value of the wrong type is encoded unchanged, and rejected during verification.

        Raises:
            OutputNotEncodable: The value cannot be encoded, or it is a vote of the wrong type.
        """
        source = source or self._source
        if self.annotation is not Any and not (
            type(value) is self.annotation and self.annotation in _PLAIN
        ):
            try:
                value = self._validate_with_constraints(value, source)
            except TypeMismatch as mismatch:
                if self.votes:
                    raise OutputNotEncodable(
                        "it does not match the declared type "
                        f"{format_annotation(self.annotation)}: {mismatch}",
                        field="output",
                    ) from None
                return self._encode_mismatched(value, source)
        return self._codec.encode(value)

    def _encode_mismatched(self, value: Any, source: Source) -> bytes:
        """Encode a value of the wrong type, converting it first if its data is valid.

        The conversion happens here, because otherwise each reader would run the constructors again
        and could get a different value.
        """
        data = self._codec.encode(value)
        try:
            return self._codec.encode(
                self._validate_with_constraints(self._codec.decode(data), source)
            )
        except TypeMismatch as mismatch:
            flaws = mismatch.flaws
        try:
            self._validator.validate(self._codec.decode(data), self.annotation, "stored")
        except TypeMismatch as mismatch:
            if mismatch.flaws == flaws:
                return data
        # Readers do not run the validators of an annotation, so they would miss these flaws.
        return with_flaws(data, flaws)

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
            if (is_new or self._types) and (failed := flaws_in(data)):
                raise TypeMismatch(*failed)  # noqa: TRY301 - reported like any other mismatch
            if type(value) is self.annotation and self.annotation in _PLAIN:
                return value
            return (
                self._validator.validate(value, self.annotation, "stored")
                if self._types or (is_new and self.annotation is not Any)
                else value
            )
        except TypeMismatch as mismatch:
            flaws = _flaws_of(mismatch)
            wanted = format_annotation(self.annotation)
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
            found = class_at(namespace_of(self._fn), outer)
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
            if self._kinds.get(name, kind) is kind and class_at(namespace, name) is kind:
                return name
        return self._name_outside_code(kind)

    def _name_outside_code(self, kind: type) -> str | None:
        if issubclass(kind, str) and kind.__module__.startswith("agentraft_ray._"):
            return None  # Users know a private class, such as that of an answer, only as text.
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


def _has_validators(kind: type) -> bool:
    decorators = getattr(kind, "__pydantic_decorators__", None)
    fields = getattr(kind, "__pydantic_fields__", {}).values()
    return bool(
        hasattr(kind, "__post_init__")
        or hasattr(kind, "__attrs_post_init__")
        or getattr(kind, "__pydantic_post_init__", None)
        or (decorators and (decorators.field_validators or decorators.model_validators))
        or any(hasattr(item, "func") for field in fields for item in field.metadata)
    )


def format_annotation(annotation: Any) -> str:
    """Format a type annotation for messages, without its metadata."""
    with contextlib.suppress(NameError, TypeError):
        annotation = evaluate_annotation(annotation, keeps_metadata=False)
    if isinstance(annotation, type):
        return annotation.__qualname__
    return _LONG_LITERAL.sub(r"\1...]", str(annotation).replace("typing.", ""))


def _fingerprint_text(annotation: Any, *, in_union: bool = False) -> str:
    """Format a type for a plan's fingerprint. Stored logs depend on this text never changing."""
    origin = typing.get_origin(annotation)
    parts = (_fingerprint_text(part, in_union=True) for part in typing.get_args(annotation))
    if origin in UNIONS:  # Its own text depends on the Python version and on the module's name.
        return " | ".join(sorted(parts))
    name = getattr(annotation, "__qualname__", str(annotation))
    return f"{name}[{', '.join(parts)}]" if in_union and origin in _CONTAINERS else name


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


def class_at(namespace: Mapping[str, Any], path: str) -> type | None:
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
        (place, f"{escape_path(place)}: {problem}" if place else problem)
        for place, problem in flaws
    ]
    return tuple(
        evidence_line(line, values[place]) if place in values else line for place, line in lines
    )
