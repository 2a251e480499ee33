"""Validates values against type annotations, and converts their JSON forms.

A value that already matches its type is returned unchanged. A JSON form is converted: a dict to a
class, a string to a date, a list to a tuple. Strings are never converted to numbers.

An annotation with checks that this module does not know is passed to pydantic.

Each annotation and class is compiled once into a function. The path to an item is formatted only if
the item is invalid.

pydantic cannot replace this module. It trusts an instance or constructs it again, and cannot read
Structs or attrs classes. Even in strict mode, it drops a set's duplicates, reads "10:00" as a
duration of ten hours, and accepts 0.0700000001 as a multiple of 0.01.
"""

import collections
import contextlib
import copy
import datetime as dt
import decimal
import difflib
import enum
import functools
import itertools
import math
import operator
import pathlib
import re
import types
import typing
import uuid
from collections import abc
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal, localcontext
from typing import Any, Literal

import msgspec

from agentraft_ray._util.signatures import read_annotations
from agentraft_ray._values.annotations import (
    UNIONS,
    bare,
    has_pydantic_rules,
    is_typed_dict,
    required_keys,
    unwrap_annotation,
)
from agentraft_ray._values.comparison import is_same_value
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.instances import (
    IP_TYPES,
    IS_MISSING,
    MISSING,
    FailedCheck,
    TypeMismatch,
    check_model,
    family_of,
    is_left_to_pydantic,
    is_pydantic_directive,
    is_url,
    python_scalar,
    reject_misread,
    stored_type_of,
    with_changes,
)

__all__ = ["Source", "TypeValidator", "convert_all", "declared_checks", "is_multiple"]

BOUNDS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern", "tz")
"""The constraints of msgspec's `Meta` and of `annotated_types`, which pydantic also uses."""

_DIGITS = 700  # enough digits to span the largest and the smallest float


def is_multiple(value: Any, of: Any) -> bool:
    """Return whether `value` is an exact multiple of `of`, using their decimal digits."""
    if isinstance(value, float) and not math.isfinite(value):
        return False
    with localcontext() as context:
        context.prec = _DIGITS
        step = _exact(of)
        return step != 0 and _exact(value) % step == 0


def _exact(number: Any) -> Decimal:
    return Decimal(repr(number)) if isinstance(number, float) else Decimal(number)


def flaw_of(value: Any, bounds: Mapping[str, Any]) -> str:
    """Describe the first constraint that a value violates, or return "".

    Constraints that do not apply to the value's type are skipped.
    """
    checks: dict[str, Callable[[Any], Any]] = {
        "gt": lambda bound: value > bound or f"must be greater than {bound}",
        "ge": lambda bound: value >= bound or f"must be at least {bound}",
        "lt": lambda bound: value < bound or f"must be less than {bound}",
        "le": lambda bound: value <= bound or f"must be at most {bound}",
        "multiple_of": lambda bound: is_multiple(value, bound) or f"must be a multiple of {bound}",
        "min_length": lambda bound: (
            len(value) >= bound or f"must have a length of at least {bound}"
        ),
        "max_length": lambda bound: len(value) <= bound or f"must have a length of at most {bound}",
        "tz": lambda bound: (
            (getattr(value, "tzinfo", None) is not None) == bound
            or f"must have {'a' if bound else 'no'} time zone"
        ),
        "pattern": lambda bound: (
            re.search(bound, value) is not None
            or f"must match {getattr(bound, 'pattern', bound)!r}"
        ),
    }
    for name, bound in bounds.items():
        try:
            answer = checks[name](bound)
        except TypeError:  # the constraint does not apply, for example a length to None
            continue
        if answer is not True:
            return str(answer)
    return ""


Converter = Callable[[Any], Any]
"""A function that returns a valid value, converted if necessary, or raises TypeMismatch."""

# Types that msgspec parses from standard string formats, such as RFC 3339.
_OF_TEXT = (dt.datetime, dt.date, dt.time, dt.timedelta, uuid.UUID, decimal.Decimal)
_OF_ANY_TEXT = (pathlib.PurePath, *IP_TYPES)
_SEQUENCES = (list, tuple, set, frozenset, collections.deque)
_MAX_LISTED_OPTIONS = 20
_SIMILAR_OPTIONS = 5
_MAX_COMPARED_CHARS = 100
_NUMBERS: dict[type, tuple[type, ...]] = {float: (float, int), complex: (complex, float, int)}


Source = Literal["new", "typed", "stored"]
"""The origin of a value, which decides what the validators in its annotation do.

They check and convert a "new" value. They check a "typed" value, such as a field of an instance,
which they may have converted before. They do not run for a "stored" value.
"""


def declared_checks() -> types.ModuleType:
    """Import the module that uses pydantic, which would add 0.1 s to the start of every actor."""
    from agentraft_ray._values import declared_checks  # noqa: PLC0415

    return declared_checks


class TypeValidator:
    """A validator and converter of values, which caches one function per type.

    Args:
        types_of: Returns the types of a class's fields.
        only_json: Whether to validate JSON data, with JSON field names, without converting it.
    """

    def __init__(
        self, types_of: Callable[[type], Mapping[str, Any]], *, only_json: bool = False
    ) -> None:
        self._types_of = types_of
        self._only_json = only_json
        self._source: Source = "new"
        self._converters: dict[tuple[Any, ...], Converter] = {}

    def validate(
        self, value: Any, annotation: Any, source: Source = "new", *, is_data: bool = False
    ) -> Any:
        """Return `value`, converted from its JSON form if necessary.

        Raises:
            TypeMismatch: The value does not match `annotation`. The error lists each path and
                problem.
        """
        return self._converter_for(annotation, is_data or self._only_json, source)(value)

    def check(self, value: Any, annotation: Any) -> Any:
        """Run the outermost checks of an annotation on a typed value, and return their result."""

        def compile_checks() -> Converter:
            kind, metadata = unwrap_annotation(annotation)
            if _are_bounds(metadata) and not (is_typed_dict(kind) and self._is_unknown(kind)):
                return _with_constraints(_anything, metadata)
            return self._with_pydantic(kind, metadata, _anything, parses=False)

        return self._get_or_make_converter(annotation, (), compile_checks)(value)

    def field_types(self, kind: type, annotation: Any) -> dict[str, Any]:
        """Return the types of a class's fields, with the type arguments of `annotation`."""
        parameters = dict(zip(_parameters(kind), typing.get_args(annotation), strict=False))
        return {name: _with(hint, parameters) for name, hint in self._types_of(kind).items()}

    def _converter_for(
        self, annotation: Any, is_data: bool = False, source: Source | None = None
    ) -> Converter:
        """Return the cached validation function for an annotation.

        Set `is_data` for a value inside a dict that is being converted to a class. A bool is then
        not accepted as a number.
        """
        wanted = source or self._source
        return self._get_or_make_converter(
            annotation,
            (is_data, wanted),
            lambda: self._with_source(wanted)._compile(annotation, is_data),
        )

    def _get_or_make_converter(
        self, annotation: Any, variant: object, make: Callable[[], Converter]
    ) -> Converter:
        # Include the repr, because `A | B == B | A` although the order matters here.
        key = (annotation, "" if type(annotation) is type else repr(annotation), variant)
        try:
            known = self._converters.get(key)
        except TypeError:  # the annotation's metadata is unhashable
            return make()
        if known is None:
            known = self._converters[key] = make()
        return known

    def _with_source(self, source: Source) -> TypeValidator:
        """Return a validator with the same cache for values of another source."""
        other = copy.copy(self)
        other._source = source
        return other

    def _compile(self, annotation: Any, is_data: bool) -> Converter:
        kind, metadata = unwrap_annotation(annotation)
        own = self._compile_unconstrained(kind, is_data)
        if _are_bounds(metadata) and not self._is_unknown(kind):
            return _with_constraints(own, metadata)
        if self._only_json:
            return TypeValidator(self._types_of)._compile(annotation, is_data)
        if self._source == "stored":
            return functools.partial(_restore_classes, own)
        return self._delegate_to_pydantic(kind, metadata, own, is_data)

    # --- annotations that pydantic checks ---

    def _is_unknown(self, hint: Any) -> bool:
        """Return whether only pydantic can validate a type, whatever its metadata."""
        kind = typing.get_origin(hint) or hint
        if not isinstance(kind, type):
            return type(kind).__name__ == "TypeAliasType"
        if is_typed_dict(kind) or family_of(kind) is not None:
            return has_pydantic_rules(kind, self._types_of(kind))
        return is_pydantic_directive(kind) and not is_url(kind)

    def _with_pydantic(
        self, kind: Any, metadata: Sequence[Any], own: Converter, *, parses: bool
    ) -> Converter:
        inner = own if _needs_own_validator(kind) and not self._is_unknown(kind) else None
        validate = declared_checks().converter(kind, metadata, inner, parses=parses)
        return _with_constraints(validate, [one for one in metadata if type(one) is msgspec.Meta])

    def _delegate_to_pydantic(
        self, kind: Any, metadata: list[Any], own: Converter, is_data: bool
    ) -> Converter:
        convert = self._with_pydantic(kind, metadata, own, parses=True)
        check = self._with_pydantic(kind, metadata, own, parses=False)
        standard = self._converter_for(kind, is_data, "stored")
        has_parser = any(map(_is_parser, metadata))
        has_classes = _needs_own_validator(kind)
        is_unknown = self._is_unknown(kind)

        def validate(value: Any) -> Any:
            if is_unknown and family_of(type(value)) is not None:  # pydantic trusts an instance.
                value = own(value)
                declared_checks().construct(type(value), copy.deepcopy(fields_of(value)))
            if (self._source == "typed" or family_of(type(value))) and _fits(standard, value):
                checked = check(value)
                is_kept = isinstance(value, str) or is_same_value(checked, value)
                return checked if is_kept else value
            if has_parser or has_classes:
                return convert(value)
            # pydantic alone would read "7" as a number, and "2026" as a Unix timestamp.
            converted = convert(value := standard(value))
            if is_unknown:
                reject_misread(converted, value)
            return converted

        return validate

    # --- other annotations ---

    def _compile_unconstrained(self, annotation: Any, is_data: bool) -> Converter:
        origin = typing.get_origin(annotation)
        inside = typing.get_args(annotation)
        kind = origin or annotation
        if annotation is None or annotation is types.NoneType:
            return _accepting({types.NoneType}, _exactly(None))
        if kind in UNIONS:
            return self._union(inside, is_data)
        if kind is typing.Literal:
            return _literal(inside)
        if (
            not isinstance(kind, type)
            or kind in {Any, object}
            or getattr(kind, "_is_protocol", False)
        ):
            return _anything  # `Any`, type variables and protocols accept every value.
        if is_typed_dict(kind):
            return self._typed_dict(kind, dict(zip(_parameters(kind), inside, strict=False)))
        if family_of(kind) is not None:
            return self._instance(kind, dict(zip(_parameters(kind), inside, strict=False)))
        if issubclass(kind, abc.Mapping):
            return self._mapping(kind, inside, is_data)
        if issubclass(kind, tuple) and inside and inside[-1] is not Ellipsis:
            return self._fixed_tuple(inside, is_data)
        if _is_collection(kind):
            return self._collection(
                kind, self._converter_for(inside[0], is_data) if inside else _anything
            )
        return (
            _anything if is_pydantic_directive(kind) and not is_url(kind) else _leaf(kind, is_data)
        )

    def _union(self, options: Sequence[Any], is_data: bool) -> Converter:
        """Return a validator for a union, which prefers an option that needs no conversion.

        Otherwise, a dict is converted to the option that leaves the fewest keys unused.
        """
        if Any in options:  # The other options only name the classes that a value may contain.
            return _anything
        converters = [
            (self._keys_of(option), self._converter_for(option, is_data)) for option in options
        ]
        expected = " | ".join(_type_name(bare(option)) for option in options)
        accepted = frozenset[type]().union(
            *(_accepted_types(converter) for _, converter in converters)
        )

        def validate(value: Any) -> Any:
            if type(value) in accepted:
                return value
            converted: list[Any] = []
            flaws: list[TypeMismatch] = []
            ordered = converters
            if type(value) is dict:
                ordered = sorted(converters, key=lambda pair: len(value.keys() - pair[0]))
            for _, converter in ordered:
                try:
                    found = converter(value)
                except TypeMismatch as mismatch:
                    flaws.append(mismatch)
                    continue
                if found is value:
                    return value
                converted.append(found)
            if converted:
                return converted[0]
            inner = [mismatch for mismatch in flaws if mismatch.flaws[0][0]]
            # A failed check says more than the list of the expected types.
            inner += [one for one in flaws if isinstance(one, FailedCheck)]
            raise inner[0] if inner else _type_mismatch(expected, value)

        return _accepting(accepted, validate)

    def _keys_of(self, option: Any) -> frozenset[str]:
        kind = typing.get_origin(bare(option)) or bare(option)
        family = family_of(kind) if isinstance(kind, type) else None
        if family is None:
            return frozenset(read_annotations(kind)) if is_typed_dict(kind) else frozenset()
        return frozenset(family.names(kind)) | family.keys(kind).keys()

    # --- containers ---

    def _collection(self, kind: type, inner: Converter) -> Converter:
        accepted = _accepted_types(inner)
        built = (
            kind
            if kind in _SEQUENCES
            else next((sequence for sequence in _SEQUENCES if issubclass(sequence, kind)), list)
        )

        def validate(value: Any) -> Any:
            if not isinstance(value, kind) or isinstance(value, (str, bytes)):
                if not isinstance(value, (list, tuple)) or built not in _SEQUENCES:
                    raise _type_mismatch(_type_name(kind), value)
                return _build_collection(built, _each(value, inner), kind)
            if (
                inner is _anything
                or not isinstance(value, _SEQUENCES)
                or accepted.issuperset(map(type, value))
            ):
                return value
            items = _each(value, inner)
            return (
                value
                if all(map(_same, items, value, strict=False))
                else _build_collection(_factory_like(value), items, kind)
            )

        return validate

    def _fixed_tuple(self, options: Sequence[Any], is_data: bool) -> Converter:
        converters = [self._converter_for(option, is_data) for option in options if option != ()]

        def validate(value: Any) -> Any:
            if not isinstance(value, (tuple, list)):
                raise _type_mismatch("tuple", value)
            if len(value) != len(converters):
                raise TypeMismatch(("", f"expected {len(converters)} items, got {len(value)}"))
            items = convert_all(zip(itertools.count(), converters, value, strict=False), _position)
            return (
                value
                if isinstance(value, tuple) and all(map(_same, items, value, strict=False))
                else tuple(items)
            )

        return validate

    def _mapping(self, kind: type, inside: Sequence[Any], is_data: bool) -> Converter:
        if kind is collections.Counter:
            inside = (*inside, int) if inside else ()
        convert_key, convert_item = (
            (self._converter_for(item, is_data) for item in inside)
            if len(inside) == 2
            else (_anything, _anything)
        )
        if inside and inside[0] is int:
            convert_key = _accepting({int}, _whole_number)

        def validate(value: Any) -> Any:
            if not isinstance(value, kind):
                if type(value) is not dict or not issubclass(kind, dict):
                    raise _type_mismatch(_type_name(kind), value)
                value = kind(value) if kind is not collections.defaultdict else value
            if _accepts_all(convert_key, value) and _accepts_all(convert_item, value.values()):
                return value
            keys = convert_all(((key, convert_key, key) for key in value), "[key {!r:.50}]".format)
            items = convert_all(
                zip(value, itertools.repeat(convert_item), value.values(), strict=False), _entry
            )
            if all(map(_same, keys, value, strict=False)) and all(
                map(_same, items, value.values(), strict=False)
            ):
                return value
            converted = dict(zip(keys, items, strict=True))
            if len(converted) != len(value):
                raise TypeMismatch(("", "has duplicate keys after conversion"))
            return converted if type(value) is dict else _factory_like(value)(converted)

        return validate

    # --- classes ---

    def _typed_dict(self, kind: Any, parameters: dict[Any, Any]) -> Converter:
        converters: dict[str, Converter] = {}
        required: list[str] = []

        def validate(value: Any) -> Any:
            if not converters:  # compile on first use, because classes may be recursive
                types_of_keys = self._types_of(kind)
                required[:] = sorted(required_keys(kind, types_of_keys))
                converters.update(
                    {
                        name: self._converter_for(_with(hint, parameters), True)
                        for name, hint in types_of_keys.items()
                    }
                )
            if not isinstance(value, dict):
                raise _type_mismatch(kind.__name__, value)
            missing = [(f".{name}", IS_MISSING) for name in required if name not in value]
            items = convert_all(
                ((key, converters.get(key, _anything), item) for key, item in value.items()),
                _attribute,
                missing,
            )
            return (
                value
                if all(map(_same, items, value.values(), strict=False))
                else dict(zip(value, items, strict=True))
            )

        return validate

    def _instance(self, kind: type, parameters: dict[Any, Any]) -> Converter:
        family = family_of(kind)
        assert family is not None
        # pydantic runs the checks of the fields of its own classes.
        is_checked = hasattr(kind, "__pydantic_validator__") or self._is_unknown(kind)
        for_data = self._with_source("stored" if is_checked and not self._only_json else "new")
        for_fields = self._with_source(
            "stored" if is_checked or self._source == "stored" else "typed"
        )
        # Compile on first use, because classes may be recursive.
        constructor = functools.cache(lambda: for_data._constructor(kind, parameters))
        fields_by_kind: dict[type, list[tuple[str, frozenset[type], Converter]]] = {}

        def fields_of(actual: type) -> list[tuple[str, frozenset[type], Converter]]:
            names = family.names(actual)
            hints = self._types_of(actual)
            converters = {
                name: for_fields._field(actual, name, _with(hint, parameters))
                for name, hint in hints.items()
                if name in names
            }
            return [
                (name, _accepted_types(converter), converter)
                for name, converter in converters.items()
            ]

        def validate(value: Any) -> Any:
            actual = type(value)
            fields = fields_by_kind.get(actual)
            if fields is None:
                if not isinstance(value, kind) and not _is_generic_of(kind, actual):
                    return constructor()(value)
                fields = fields_by_kind[actual] = fields_of(actual)
            return _with_converted_fields(value, fields)

        return validate

    def _field(self, kind: type, name: str, hint: Any, *, is_data: bool = False) -> Converter:
        """Return a field's validator, which also accepts its default (``name: str = None``)."""
        family = family_of(kind)
        if family is None or is_left_to_pydantic(
            kind, name, hint, is_data=is_data and not self._only_json
        ):
            return _anything
        validate = self._converter_for(hint, is_data)
        default = family.constant(kind, name) if name in family.names(kind) else MISSING
        is_ordinary = default is MISSING or (
            is_data and _fits(self._converter_for(hint, is_data, "stored"), default)
        )
        return validate if is_ordinary else _or_constant(validate, default)

    def _constructor(self, kind: type, parameters: dict[Any, Any]) -> Converter:
        """Return a function that validates JSON data and passes it to the class's constructor."""
        family = family_of(kind)
        assert family is not None
        if hasattr(kind, "__pydantic_validator__") and hasattr(kind, "model_validate"):
            return _model_constructor(kind, check_model if self._only_json else family.make)
        if self._is_unknown(kind):
            return self._with_pydantic(kind, (), _anything, parses=True)
        names = family.names(kind)
        required = family.required_names(kind)
        hints = self._types_of(kind)
        keys = family.json_keys(kind) if self._only_json else family.keys(kind)
        is_positional = issubclass(kind, tuple) or _is_array_like(kind)
        converter_for = functools.cache(
            lambda name: self._field(
                kind, name, _with(hints.get(name, Any), parameters), is_data=True
            )
        )

        def construct(data: Any) -> Any:
            if is_positional and isinstance(data, (list, tuple)) and len(data) <= len(names):
                data = dict(zip(names, data, strict=False))
            if not isinstance(data, dict):
                raise _type_mismatch(kind.__name__, data)
            _check_tag(kind, data)
            given = {keys[key]: item for key, item in data.items() if key in keys}
            missing = [(f".{name}", IS_MISSING) for name in required if name not in given]
            items = convert_all(
                zip(given, map(converter_for, given), given.values(), strict=True),
                _attribute,
                missing,
            )
            if self._only_json:
                return data
            try:
                return family.make(kind, dict(zip(given, items, strict=True)))
            except Exception as error:  # noqa: BLE001 - a user's constructor may raise anything
                raise TypeMismatch.of_error(error) from None

        return construct


def _build_collection(build: Callable[[list[Any]], Any], items: list[Any], kind: type) -> Any:
    """Build a collection, or raise TypeMismatch if an item is unhashable or a duplicate."""
    try:
        converted = build(items)
    except TypeError:
        raise TypeMismatch(("", f"these items cannot be stored in a {_type_name(kind)}")) from None
    if len(converted) != len(items):
        raise TypeMismatch(("", "has duplicate items"))
    return converted


def _factory_like(container: Any) -> Callable[[Any], Any]:
    """Return a function that builds a container of the same class and settings."""
    kind = type(container)
    if kind is collections.defaultdict:
        return functools.partial(kind, container.default_factory)
    if kind is collections.deque:
        return functools.partial(kind, maxlen=container.maxlen)
    return getattr(kind, "_make", kind)  # a named tuple has `_make`


def _model_constructor(kind: type, validate: Callable[[type, Any], Any]) -> Converter:
    def construct(data: Any) -> Any:
        if not isinstance(data, dict) and not getattr(kind, "__pydantic_root_model__", False):
            raise _type_mismatch(kind.__name__, data)
        return validate(kind, data)

    return construct


def _with_converted_fields(
    value: Any, fields: Sequence[tuple[str, frozenset[type], Converter]]
) -> Any:
    """Validate an instance's fields. Return it, or a copy if any field was converted.

    Raises:
        TypeMismatch: A field is invalid.
    """
    changed: dict[str, Any] = {}
    flaws: list[tuple[str, str]] = []
    for name, accepted, validate in fields:
        item = getattr(value, name, _UNSET)
        if type(item) in accepted or item is _UNSET:
            continue
        try:
            if (converted := validate(item)) is not item:
                changed[name] = converted
        except TypeMismatch as mismatch:
            flaws += mismatch.under(f".{name}")
    if flaws:
        raise TypeMismatch(*flaws)
    return with_changes(value, changed) if changed else value


def convert_all(
    items: abc.Iterable[tuple[Any, Converter, Any]],
    format_path: Callable[[Any], str],
    flaws: Sequence[tuple[str, str]] = (),
) -> list[Any]:
    """Validate each ``(key, validator, item)``, and return the converted items.

    Raises:
        TypeMismatch: One error that lists all problems, with paths that `format_path` formats from
            the keys.
    """
    found = []
    flaws = list(flaws)
    for key, validate, item in items:
        try:
            found.append(validate(item))
        except TypeMismatch as mismatch:
            flaws += mismatch.under(format_path(key))
    if flaws:
        raise TypeMismatch(*flaws)
    return found


def _each(value: abc.Iterable[Any], inner: Converter) -> list[Any]:
    return convert_all(
        zip(itertools.count(), itertools.repeat(inner), value, strict=False), _position
    )


_position = "[{}]".format
_attribute = ".{}".format
_same = operator.is_
_UNSET = object()


def _entry(key: Any) -> str:
    return f".{key}" if isinstance(key, str) else f"[{key!r:.50}]"


def _accepting(kinds: abc.Iterable[type], validate: Converter) -> Converter:
    """Mark `kinds` as always valid for a validator, so that container items skip the call."""
    vars(validate)["accepted"] = frozenset(kinds)
    return validate


def _accepted_types(validate: Converter) -> frozenset[type]:
    return getattr(validate, "accepted", frozenset())


def _accepts_all(validate: Converter, items: abc.Iterable[Any]) -> bool:
    return validate is _anything or _accepted_types(validate).issuperset(map(type, items))


def _anything(value: Any) -> Any:
    return value


def _type_mismatch(expected: str, value: Any) -> TypeMismatch:
    return TypeMismatch(("", f"expected {expected}, got {type(value).__name__}"))


def _or_constant(validate: Converter, constant: Any) -> Converter:
    def lenient(value: Any) -> Any:
        return value if type(value) is type(constant) and value == constant else validate(value)

    return _accepting(_accepted_types(validate), lenient)


def _type_name(kind: Any) -> str:
    return (
        "None"
        if kind in {None, types.NoneType}
        else getattr(kind, "__name__", None) or str(kind).replace("typing.", "")
    )


def _whole_number(key: Any) -> int:
    """Convert a dict key to an int, because JSON keys are always strings."""
    if isinstance(key, str) and key.removeprefix("-").isdecimal():
        return int(key)
    if not isinstance(key, int):
        raise _type_mismatch("int", key)
    return key


# --- leaves ---


def _exactly(only: Any) -> Converter:
    def validate(value: Any) -> Any:
        if value is not only:
            raise _type_mismatch(repr(only), value)
        return value

    return validate


def _literal(options: Sequence[Any]) -> Converter:
    def validate(value: Any) -> Any:
        for option in options:
            if option == value and type(option) is type(value):
                return value
        converted = [
            option for option in options if isinstance(option, enum.Enum) and option.value == value
        ]
        if converted:
            return converted[0]
        raise _not_among(options, value)

    return validate


def _not_among(options: Sequence[Any], value: Any) -> TypeMismatch:
    """Return the mismatch of an unknown value. Of many options, it lists the most similar ones."""
    texts = list(map(repr, options))
    if len(texts) <= _MAX_LISTED_OPTIONS:
        return TypeMismatch(("", f"expected one of {', '.join(texts)}"))
    given = repr(value[:_MAX_COMPARED_CHARS]) if isinstance(value, str) else ""
    similar = difflib.get_close_matches(given, texts, _SIMILAR_OPTIONS, cutoff=0)
    return TypeMismatch(("", f"expected one of {len(texts)} values, such as {', '.join(similar)}"))


def _leaf(kind: type, is_data: bool) -> Converter:
    allowed = _NUMBERS.get(kind, (kind, stored_type_of(kind)))
    is_number = is_data and kind in {int, float}

    def validate(value: Any) -> Any:
        value = value if isinstance(value, allowed) else python_scalar(value)
        if isinstance(value, allowed) and not (is_number and type(value) is bool):
            return value
        return _of_data(kind, value)

    return _accepting(allowed, validate)


def _of_data(kind: Any, value: Any) -> Any:
    """Convert a JSON value to a date, enum member or similar type, or raise TypeMismatch."""
    try:
        if issubclass(kind, enum.Enum):
            return kind(value)
        if isinstance(value, str) and (
            issubclass(kind, _OF_ANY_TEXT)
            or is_url(kind)
            or (issubclass(kind, str) and kind is not str)
        ):
            return kind(value)
        if (
            kind in _OF_TEXT
            and not isinstance(value, bool)
            and (isinstance(value, str) or kind is decimal.Decimal)
        ):
            value = str(value) if isinstance(value, float) else value
            return _duration(value) if kind is dt.timedelta else msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise TypeMismatch(("", str(error).replace("`", ""))) from None
    except ValueError, TypeError:
        if issubclass(kind, enum.Enum):
            raise _not_among([member.value for member in kind], value) from None
    raise _type_mismatch(_type_name(kind), value)


def _duration(text: str) -> dt.timedelta:
    """Parse an ISO 8601 duration.

    msgspec supports neither years nor weeks, but pydantic writes 365 days as P1Y.
    """
    if text.lstrip("+-")[:1] not in {"P", "p"} or text.strip("+-Pp")[:1] in {"T", "t"}:
        return msgspec.convert(text, dt.timedelta)
    from pydantic import TypeAdapter  # noqa: PLC0415 - rarely needed, and slow to import

    return TypeAdapter(dt.timedelta).validate_python(text)


# --- constraints ---


def _are_bounds(metadata: Sequence[Any]) -> bool:
    """Return whether `BOUNDS` covers every check in the metadata of an `Annotated` type."""
    for item in metadata:
        if hasattr(item, "__get_pydantic_core_schema__"):
            return False
        modules = {base.__module__.partition(".")[0] for base in type(item).__mro__}
        if modules & {"pydantic", "annotated_types"}:
            names = [*getattr(item, "__dict__", ()), *getattr(item, "__slots__", ())]
            if any(getattr(item, name, None) is not None for name in names if name not in BOUNDS):
                return False
    return True


def _is_parser(item: Any) -> bool:
    """Return whether metadata may accept a value that does not have the annotated type."""
    return is_pydantic_directive(item) or type(item).__name__ == "BeforeValidator"


def _needs_own_validator(hint: Any) -> bool:
    """Return whether a type contains a class or a constraint that pydantic may not support."""
    kind = typing.get_origin(bare(hint)) or bare(hint)
    return (
        (isinstance(kind, type) and (is_typed_dict(kind) or family_of(kind) is not None))
        or any(type(item) is msgspec.Meta for item in unwrap_annotation(hint)[1])
        or any(map(_needs_own_validator, typing.get_args(bare(hint))))
    )


def _fits(validate: Converter, value: Any) -> bool:
    try:
        return validate(value) is value
    except TypeMismatch:
        return False


def _restore_classes(validate: Converter, value: Any) -> Any:
    """Restore the classes in a validator's result, which need not have the annotated type."""
    if isinstance(value, dict | list):
        with contextlib.suppress(TypeMismatch):
            return validate(value)
    return value


def _with_constraints(validate: Converter, constraints: Sequence[Any]) -> Converter:
    bounds = {
        name: bound
        for constraint in constraints
        for name in BOUNDS
        if (bound := getattr(constraint, name, None)) is not None
        and (name != "tz" or type(constraint) is msgspec.Meta)
    }

    def validate_with_bounds(value: Any) -> Any:
        value = validate(value)
        flaw = flaw_of(value, bounds)
        if flaw:
            raise FailedCheck(("", flaw))
        return value

    return validate_with_bounds if bounds else validate


# --- generic classes and class options ---


def _is_collection(kind: type) -> bool:
    return (
        issubclass(kind, abc.Iterable)
        and not issubclass(kind, (str, bytes, bytearray, enum.Enum, abc.Iterator))
        and (kind in _SEQUENCES or kind.__module__ in {"collections.abc", "typing"})
    )


def _parameters(kind: Any) -> tuple[Any, ...]:
    return getattr(kind, "__parameters__", ()) or getattr(kind, "__type_params__", ())


def _with(hint: Any, parameters: Mapping[Any, Any]) -> Any:
    """Substitute the class's type parameters in a type hint."""
    if not parameters:
        return hint
    if hint in parameters:
        return parameters[hint]
    free = getattr(hint, "__parameters__", ())
    return (
        hint[tuple([parameters.get(item, item) for item in free])]
        if free and typing.get_origin(hint)
        else hint
    )


def _is_generic_of(kind: Any, actual: type) -> bool:
    """Return whether `kind` is a pydantic generic such as ``Page[Invoice]`` of `actual`."""
    origin = getattr(kind, "__pydantic_generic_metadata__", {}).get("origin")
    return origin is not None and issubclass(actual, origin)


def _is_array_like(kind: Any) -> bool:
    return bool(getattr(getattr(kind, "__struct_config__", None), "array_like", False))


def _check_tag(kind: Any, data: Mapping[str, Any]) -> None:
    config = getattr(kind, "__struct_config__", None)
    if (
        config is not None
        and config.tag is not None
        and data.get(config.tag_field, config.tag) != config.tag
    ):
        raise TypeMismatch((f".{config.tag_field}", f"expected {config.tag!r}"))
