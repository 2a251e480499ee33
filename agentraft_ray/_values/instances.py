"""Instances of data classes: taken apart into their fields and rebuilt without running any code of
the class. Also the plain equivalents of other values: Python's for the scalars of numpy, and JSON's
for dates, amounts and sets.

One `Family` for each way to write such a class: dataclasses and attrs, msgspec Structs, pydantic
models, named tuples. A family inspects each class once, and returns the two functions that split
and build its instances.
"""

from __future__ import annotations

import base64
import collections
import copy
import dataclasses
import datetime as dt
import decimal
import enum
import fractions
import functools
import inspect
import ipaddress
import itertools
import json
import math
import pathlib
import re
import sys
import typing
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from fractions import Fraction
from typing import Any, TypeVar

import msgspec

__all__ = [
    "IS_MISSING",
    "MISSING",
    "OF_TEXT",
    "Family",
    "Misfit",
    "builder_of",
    "builtin_of",
    "builtin_value",
    "check_model",
    "extended",
    "family_of",
    "is_data_class",
    "is_left_to_pydantic",
    "is_schema_of_others",
    "is_url",
    "json_like",
    "json_value",
    "kept_as",
    "python_scalar",
    "splitter_of",
]

_SCALARS = {bool, int, float, dt.datetime, dt.date, dt.timedelta}


def python_scalar(value: Any) -> Any:
    """``3`` for ``numpy.int64(3)``, and so on. A value comes back as it is where Python has nothing
    that is exactly the same.
    """
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(value, numpy.generic):
        return value
    found = value.item()
    is_time = isinstance(value, (numpy.datetime64, numpy.timedelta64))
    # Nanoseconds are a number there.
    return value if type(found) not in _SCALARS or (is_time and type(found) is int) else found


def python_scalar_type(kind: Any) -> Any:
    """``int`` for ``numpy.int64``, and so on; any other class as it is."""
    numpy = sys.modules.get("numpy")
    if (
        numpy is None
        or not issubclass(kind, numpy.generic)
        or issubclass(kind, (numpy.datetime64, numpy.timedelta64, numpy.longdouble))
    ):
        return kind
    bases = ((numpy.bool_, bool), (numpy.integer, int), (numpy.floating, float))
    return next((python for base, python in bases if issubclass(kind, base)), kind)


T = TypeVar("T")

MISSING: Any = dataclasses.MISSING
IS_MISSING = "is missing"
_FLAWS_MAX = 20
_HASH_CACHE = "_attrs_cached_hash"  # differs from process to process
_set_class = object.__dict__["__class__"].__set__

Flaw = tuple[str, str]
"""(place such as ``.items[1].total``, what is wrong there)"""

Splitter = Callable[[Any], tuple[dict[str, Any], list[Any]]]
"""Returns a new dict with the fields of an instance, and a list with the rest of its state.

That list holds lists of field names, flags, and at most one dict of further values.
"""

Builder = Callable[[dict[str, Any], Sequence[Any]], Any]
"""Rebuilds an instance from the result of a `Splitter`, and may keep the dict.

No constructor, hook or validator runs. Raises Misfit if the class has changed incompatibly.
"""


def _remembered(about: Callable[[Any], T]) -> Callable[[Any], T]:
    """What is asked about the same few classes again and again."""
    return functools.lru_cache(maxsize=4096)(about)


class Misfit(Exception):
    """A value that does not fit its type: what is wrong with it, and where."""

    def __init__(self, *flaws: Flaw) -> None:
        super().__init__("; ".join(f"{place}: {what}" if place else what for place, what in flaws))
        self.flaws = flaws[:_FLAWS_MAX]

    def under(self, place: str) -> list[Flaw]:
        """Its flaws as they are seen from one level further out."""
        return [(place + inner, what) for inner, what in self.flaws]


class Family:
    """How the classes of one library keep their fields. This one: dataclasses and attrs classes,
    with and without slots.
    """

    def names(self, kind: type) -> tuple[str, ...]:
        """The fields that the class declares."""
        return _names_of(kind)

    def constant(self, kind: type, name: str) -> Any:
        """The default value of a field; MISSING if it has none, or creates a new one each time."""
        if dataclasses.is_dataclass(kind):
            return kind.__dataclass_fields__[name].default
        default = getattr(kind.__attrs_attrs__, name).default  # type: ignore[attr-defined]
        return MISSING if repr(default) == "NOTHING" or hasattr(default, "factory") else default

    def default(self, kind: type, name: str, others: Mapping[str, Any]) -> Any:
        """The value of an omitted field if these are the `others`; MISSING if it is required."""
        if dataclasses.is_dataclass(kind):
            make: Any = kind.__dataclass_fields__[name].default_factory
        else:
            default = getattr(kind.__attrs_attrs__, name).default  # type: ignore[attr-defined]
            make = MISSING if getattr(default, "takes_self", True) else default.factory
        return self.constant(kind, name) if make is MISSING else make()

    def splitter(self, kind: type) -> Splitter:
        """Create the splitter of a class. Use `splitter_of`, which caches it."""
        names, slots, remembered = self.names(kind), _slots(kind), _remembered_by(kind)
        declared = frozenset(names)

        def split(value: Any) -> tuple[dict[str, Any], list[Any]]:
            fields = dict(getattr(value, "__dict__", ()))
            if slots:
                fields |= {
                    name: item
                    for name in slots
                    if (item := getattr(value, name, MISSING)) is not MISSING
                }
            for name in remembered:
                fields.pop(name, None)
            if fields.keys() >= declared:
                return fields, []
            # Class defaults.
            fields |= {
                name: getattr(value, name)
                for name in names
                if name not in fields and hasattr(value, name)
            }
            unset = [name for name in names if name not in fields]
            return fields, [unset] if unset else []

        return split

    def builder(self, kind: type) -> Builder:
        """Create the builder of a class. Use `builder_of`, which caches it."""
        declared, slots = frozenset(self.names(kind)), _slots(kind)
        caches_hash, has_only_dict = _HASH_CACHE in slots, not slots and bool(kind.__dictoffset__)

        def build(fields: dict[str, Any], rest: Sequence[Any]) -> Any:
            made: Any = object.__new__(kind)
            if not fields.keys() >= declared:
                fields = self._completed(kind, fields, rest[0] if rest else ())
            if has_only_dict:
                made.__dict__.update(fields)
                return made
            _set_fields(made, fields, object.__setattr__)
            if caches_hash:
                object.__setattr__(made, _HASH_CACHE, None)
            return made

        return build

    def _completed(
        self, kind: type, fields: dict[str, Any], unset: Iterable[str] = ()
    ) -> dict[str, Any]:
        """The fields with the defaults of those that the class has got since it was written."""
        added = [name for name in self.names(kind) if name not in fields and name not in unset]
        defaults = {name: self.default(kind, name, fields) for name in added}
        why = f"{kind.__name__} has this field now, and what was written has not"
        flaws = [(f".{name}", why) for name in added if defaults[name] is MISSING]
        if flaws:
            raise Misfit(*flaws)
        return fields | defaults

    def keys(self, kind: type) -> dict[str, str]:
        """The keys of the constructor's arguments in a dict: key -> argument."""
        if dataclasses.is_dataclass(kind):
            return {name: name for name in inspect.signature(kind).parameters}
        aliases = {field.name: field.alias for field in kind.__attrs_attrs__ if field.init}  # type: ignore[attr-defined]
        return aliases | {alias: alias for alias in aliases.values()}

    def json_keys(self, kind: type) -> dict[str, str]:
        """The same for JSON, which knows a field by one name alone."""
        return self.keys(kind)

    def required(self, kind: type) -> tuple[str, ...]:
        """The arguments without which the constructor does not work."""
        parameters = inspect.signature(kind).parameters.values()
        return tuple(
            [
                one.name
                for one in parameters
                if one.default is one.empty
                and one.kind not in {one.VAR_KEYWORD, one.VAR_POSITIONAL}
            ]
        )

    def make(self, kind: type, arguments: dict[str, Any]) -> Any:
        """A new instance, by the constructor."""
        return kind(**arguments)


def _set_fields(
    made: Any, fields: dict[str, Any], set_field: Callable[[Any, str, Any], None]
) -> None:
    for name, value in fields.items():
        try:
            set_field(made, name, value)
        except AttributeError:
            raise Misfit(
                (f".{name}", f"{type(made).__name__} has no such field any more")
            ) from None


class _Structs(Family):
    def names(self, kind: Any) -> tuple[str, ...]:
        return tuple(kind.__struct_fields__)

    def constant(self, kind: type, name: str) -> Any:
        default = next(
            field.default for field in msgspec.structs.fields(kind) if field.name == name
        )
        return MISSING if default is msgspec.NODEFAULT else default

    def default(self, kind: type, name: str, others: Mapping[str, Any]) -> Any:
        make = next(
            field.default_factory for field in msgspec.structs.fields(kind) if field.name == name
        )
        return self.constant(kind, name) if make is msgspec.NODEFAULT else make()

    def splitter(self, kind: type) -> Splitter:
        names, has_dict, remembered = (
            self.names(kind),
            bool(kind.__dictoffset__),
            _remembered_by(kind),
        )

        def split(value: Any) -> tuple[dict[str, Any], list[Any]]:
            fields = {
                name: item for name in names if (item := getattr(value, name)) is not msgspec.UNSET
            }
            rest = (
                []
                if len(fields) == len(names)
                else [[name for name in names if name not in fields]]
            )
            if has_dict:
                fields |= {
                    name: item for name, item in vars(value).items() if name not in remembered
                }
            return fields, rest

        return split

    def builder(self, kind: type) -> Builder:
        declared, blank, has_dict = (
            frozenset(self.names(kind)),
            _blank(kind),
            bool(kind.__dictoffset__),
        )

        def build(fields: dict[str, Any], rest: Sequence[Any]) -> Any:
            if rest or not fields.keys() >= declared:
                unset = rest[0] if rest else []
                fields = self._completed(kind, fields, unset) | dict.fromkeys(unset, msgspec.UNSET)
            made = copy.copy(blank)
            if has_dict:
                vars(made).update(
                    {name: fields.pop(name) for name in list(fields) if name not in declared}
                )
            _set_fields(made, fields, msgspec.structs.force_setattr)
            return made

        return build

    def keys(self, kind: Any) -> dict[str, str]:
        return {name: name for name in kind.__struct_fields__} | self.json_keys(kind)

    def json_keys(self, kind: Any) -> dict[str, str]:
        return dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))


def _blank(kind: Any) -> Any:
    """An instance to copy: msgspec makes none without running `__post_init__`, so it is made of a
    subclass without that.
    """
    plain = type(kind)(
        f"<blank {kind.__name__}>",
        (kind,),
        {"__post_init__": lambda _: None, "__module__": __name__},
    )
    blank = plain(**dict.fromkeys(kind.__struct_fields__))
    _set_class(blank, kind)
    return blank


class _Pydantic(Family):
    def names(self, kind: Any) -> tuple[str, ...]:
        return tuple(kind.__pydantic_fields__)

    def constant(self, kind: Any, name: str) -> Any:
        field = kind.__pydantic_fields__[name]
        return (
            MISSING if field.is_required() or field.default_factory is not None else field.default
        )

    def default(self, kind: Any, name: str, others: Mapping[str, Any]) -> Any:
        field = kind.__pydantic_fields__[name]
        return (
            MISSING
            if field.is_required()
            else field.get_default(call_default_factory=True, validated_data=dict(others))
        )

    def splitter(self, kind: Any) -> Splitter:
        names, declared, get_state = (
            self.names(kind),
            frozenset(self.names(kind)),
            _base_model().__getstate__,
        )

        def split(value: Any) -> tuple[dict[str, Any], list[Any]]:
            fields, unset = value.__dict__.copy(), []
            if tuple(fields) != names:  # it has unset fields, cached properties, or another order
                unset = [name for name in names if name not in fields]
                fields = {name: fields[name] for name in names if name in fields}
            given, extra, private = (
                value.__pydantic_fields_set__,
                value.__pydantic_extra__,
                value.__pydantic_private__,
            )
            if extra is None and private is None and not unset and given == declared:
                return fields, []
            if extra:
                if not declared.isdisjoint(extra):
                    raise ValueError(
                        f"the extra field {min(declared.intersection(extra))!r} has the name of a "
                        "declared field"
                    )
                fields |= extra
            if private:
                private = get_state(value)["__pydantic_private__"]  # without the undefined ones
            return fields, [unset, sorted(given), extra is not None, private]

        return split

    def builder(self, kind: Any) -> Builder:
        declared, has_private = frozenset(self.names(kind)), bool(kind.__private_attributes__)
        new, set_attribute = object.__new__, object.__setattr__

        def build(fields: dict[str, Any], rest: Sequence[Any]) -> Any:
            unset, given, has_extra, private = rest or ((), fields, False, None)
            extra = {}
            if fields.keys() != declared:
                whole = self._completed(kind, fields, unset)
                fields = {name: value for name, value in whole.items() if name in declared}
                extra = {name: value for name, value in whole.items() if name not in declared}
            made = new(kind)
            set_attribute(made, "__pydantic_fields_set__", set(given))
            set_attribute(made, "__pydantic_extra__", extra if has_extra else None)
            set_attribute(
                made, "__pydantic_private__", _private_of(kind, private) if has_private else None
            )
            # Last, because a root model stores the two above in its dict.
            set_attribute(made, "__dict__", fields)
            return made

        return build

    def keys(self, kind: Any) -> dict[str, str]:
        names = {name: name for name in kind.__pydantic_fields__}
        return names | {
            field.alias: name for name, field in kind.__pydantic_fields__.items() if field.alias
        }

    def make(self, kind: Any, arguments: dict[str, Any]) -> Any:
        from pydantic import ValidationError  # noqa: PLC0415 - there is a model, so it has been imported

        try:
            made = kind.model_validate(arguments, by_alias=True, by_name=True)
        except ValidationError as error:
            raise Misfit(
                *map(_flaw, error.errors(include_url=False, include_context=False))
            ) from None
        _refuse_misread(made, arguments)
        return made


def _private_of(kind: Any, known: Mapping[str, Any] | None) -> dict[str, Any]:
    """The private attributes of an instance, with the defaults of those that the model has got
    since it was written.
    """
    added = {
        name: one.get_default()
        for name, one in kind.__private_attributes__.items()
        if name not in (known or {})
    }
    return {
        **(known or {}),
        **{name: value for name, value in added.items() if repr(value) != "PydanticUndefined"},
    }


def check_model(kind: Any, data: Any) -> Any:
    """JSON data as it is, if it is that of a pydantic model, without any conversion. Raises Misfit."""
    from pydantic import ValidationError  # noqa: PLC0415

    try:
        _refuse_misread(kind.model_validate_json(json.dumps(data), strict=True), data)
    except TypeError as error:
        raise Misfit(("", str(error))) from None
    except ValidationError as error:
        flaws = [
            _flaw(one)
            for one in error.errors(include_url=False, include_context=False)
            if not _is_day(one)
        ]
        if flaws:
            raise Misfit(*flaws) from None
    return data


def _flaw(error: Mapping[str, Any]) -> Flaw:
    place = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in error["loc"])
    return place, IS_MISSING if error["type"] == "missing" else str(error["msg"])


def _is_day(error: Mapping[str, Any]) -> bool:
    """Whether pydantic refuses a day for a date and time, which it takes where it is not strict."""
    try:
        return error["type"].startswith("datetime") and bool(dt.date.fromisoformat(error["input"]))
    except (TypeError, ValueError):
        return False


def _refuse_misread(made: Any, data: Any) -> None:
    """Pydantic takes a text of digits for seconds since 1970: "2026" for half past midnight on the
    first day of all.
    """
    flaws = _misread(made, data)
    if flaws:
        raise Misfit(*flaws)


def _misread(value: Any, raw: Any) -> list[Flaw]:
    """Return the dates in `value` that pydantic has made of a bare number in a string."""
    parts: Iterable[tuple[Any, Any, Any]]
    if isinstance(value, dt.date):
        is_misread = isinstance(raw, str) and not re.search(r"\d\D+\d", raw)
        return [("", f"expected a {type(value).__name__} as RFC 3339 has it")] if is_misread else []
    if isinstance(raw, (list, tuple)) and isinstance(value, (list, tuple)):
        place, parts = "[{}]", zip(itertools.count(), value, raw, strict=False)
    elif isinstance(raw, dict) and isinstance(value, dict):
        place, parts = ".{}", [(key, value[key], raw[key]) for key in value if key in raw]
    elif isinstance(raw, dict) and family_of(type(value)) is _PYDANTIC:
        names = _model_keys(type(value))
        place, parts = (
            ".{}",
            [
                (key, getattr(value, names[key], None), item)
                for key, item in raw.items()
                if key in names
            ],
        )
    else:
        return []
    return [
        (place.format(key) + inner, what)
        for key, item, was in parts
        if item is not was
        for inner, what in _misread(item, was)
    ]


@_remembered
def _model_keys(kind: Any) -> dict[str, str]:
    return _PYDANTIC.keys(kind)


@_remembered
def _with_validators(kind: Any) -> frozenset[str]:
    """The fields of a pydantic model or dataclass that functions check in place of pydantic."""
    validators = [one.info for one in kind.__pydantic_decorators__.field_validators.values()]
    return frozenset(
        name for one in validators if one.mode in {"plain", "wrap"} for name in one.fields
    )


def is_left_to_pydantic(kind: Any, name: str, hint: Any) -> bool:
    """Whether the annotation of a field does not define its value: an `EmailStr` is a text, a
    `PlainValidator` returns anything.

    pydantic has checked that value when the instance was made.
    """
    if not hasattr(kind, "__pydantic_validator__"):
        return False
    field, validated = kind.__pydantic_fields__.get(name), _with_validators(kind)
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", None) or {}
    said = (hint, *(field.metadata if field is not None else ()))
    return (
        name in validated
        or "*" in validated
        or any(_has_hook(one, enums=config.get("use_enum_values", False)) for one in said)
    )


def is_schema_of_others(part: Any) -> bool:
    """Whether a part of an annotation is an instruction to pydantic, and not the class of the
    value.
    """
    if not hasattr(part, "__get_pydantic_core_schema__") or type(part).__name__ in {
        "BeforeValidator",
        "AfterValidator",
    }:
        return False
    return not isinstance(part, type) or family_of(part) is None


def is_url(kind: Any) -> bool:
    """Whether a class is one of pydantic's URLs, which are their text."""
    networks: Any = sys.modules.get("pydantic.networks")
    if networks is None or not issubclass(kind, (networks._BaseUrl, networks._BaseMultiHostUrl)):
        return False
    return getattr(networks, kind.__name__, None) is kind


def _has_hook(hint: Any, *, enums: bool) -> bool:
    if is_schema_of_others(hint) or (
        enums and isinstance(hint, type) and issubclass(hint, enum.Enum)
    ):
        return True
    return not isinstance(hint, list) and any(
        _has_hook(one, enums=enums) for one in typing.get_args(hint)
    )


class _NamedTuples(Family):
    def names(self, kind: Any) -> tuple[str, ...]:
        return tuple(kind._fields)

    def constant(self, kind: Any, name: str) -> Any:
        return kind._field_defaults.get(name, MISSING)

    def default(self, kind: Any, name: str, others: Mapping[str, Any]) -> Any:
        return self.constant(kind, name)

    def keys(self, kind: Any) -> dict[str, str]:
        return {name: name for name in kind._fields}

    def splitter(self, kind: Any) -> Splitter:
        return lambda value: (dict(zip(kind._fields, tuple.__iter__(value), strict=True)), [])

    def builder(self, kind: Any) -> Builder:
        names, declared = self.names(kind), frozenset(kind._fields)

        def build(fields: dict[str, Any], _: Sequence[Any]) -> Any:
            if fields.keys() != declared:
                fields = self._completed(kind, fields)
                gone = [
                    (f".{name}", f"{kind.__name__} has no such field any more")
                    for name in fields
                    if name not in declared
                ]
                if gone:
                    raise Misfit(*gone)
            return tuple.__new__(kind, [fields[name] for name in names])

        return build


_ATTRIBUTES, _STRUCTS, _PYDANTIC, _NAMED_TUPLES = Family(), _Structs(), _Pydantic(), _NamedTuples()


@_remembered
def family_of(kind: Any) -> Family | None:
    """The family of a data class; None for all other classes."""
    if issubclass(kind, msgspec.Struct):
        return _STRUCTS
    if issubclass(kind, tuple):
        return _NAMED_TUPLES if hasattr(kind, "_fields") else None
    if "pydantic" in sys.modules and issubclass(kind, _base_model()):
        return _PYDANTIC
    # Else it is more than its fields.
    is_plain = builtin_of(kind) is None and not issubclass(kind, BaseException)
    return (
        _ATTRIBUTES
        if is_plain and (dataclasses.is_dataclass(kind) or hasattr(kind, "__attrs_attrs__"))
        else None
    )


@_remembered
def splitter_of(kind: Any) -> Splitter:
    """Return the splitter of a class that has a family."""
    family = family_of(kind)
    assert family is not None
    return family.splitter(kind)


@_remembered
def builder_of(kind: Any) -> Builder:
    """Return the builder of a class. Raises Misfit if the class has no family."""
    family = family_of(kind)
    if family is None:
        raise Misfit(("", f"{kind.__name__} is no data class any more"))
    return family.builder(kind)


def _base_model() -> Any:
    return sys.modules["pydantic"].BaseModel


# --- classes that extend a type of Python's own ---


_BUILTIN = (str, int, float, bytes, dict, list, tuple, set, frozenset)
OF_TEXT: tuple[type, ...] = (
    decimal.Decimal,
    uuid.UUID,
    fractions.Fraction,
    pathlib.PosixPath,
    pathlib.PurePosixPath,
    pathlib.PureWindowsPath,
    ipaddress.IPv4Address,
    ipaddress.IPv6Address,
    ipaddress.IPv4Network,
    ipaddress.IPv6Network,
    ipaddress.IPv4Interface,
    ipaddress.IPv6Interface,
)
"""Classes whose values are their text: ``kind(str(value)) == value``."""


@_remembered
def builtin_of(kind: Any) -> Any:
    """What a class extends of texts, numbers and containers; None for all others."""
    return next((base for base in _BUILTIN if issubclass(kind, base)), None)


def builtin_value(value: Any) -> Any:
    """The text, number or container inside an instance of such a class, without calling its
    methods.
    """
    match builtin_of(type(value)):
        case kind if kind is str:
            return str.__str__(value)
        case kind if kind is bytes:
            return bytes(memoryview(value))
        case kind if kind in {int, float}:
            return getattr(kind, f"__{kind.__name__}__")(value)
        case kind if kind is dict:
            return dict(value.items())
        case kind:
            return kind(iter(value))


def extended(kind: Any, content: Any, attributes: Mapping[str, Any] | None = None) -> Any:
    """An instance of such a class again. No constructor of it runs."""
    base = builtin_of(kind)
    if issubclass(kind, collections.OrderedDict):  # it keeps its order apart from the dict
        made = base.__new__(kind)
        for key, item in content.items():
            collections.OrderedDict.__setitem__(made, key, item)
    elif base in {dict, list, set}:
        made = base.__new__(kind)
        base.__init__(made, content)
    else:
        made = base.__new__(kind, content)
    if attributes:
        vars(made).update(attributes)
    return made


@_remembered
def _can_be_extended(kind: Any) -> bool:
    """Whether `extended` works for a class: not for those that are written in C, such as numpy's
    numbers, or have more in slots.
    """
    base = builtin_of(kind)
    if base is None or _slots(kind) or kind.__module__.partition(".")[0] in sys.stdlib_module_names:
        return False
    try:
        return isinstance(base.__new__(kind), kind)
    except TypeError:
        return False


def is_data_class(kind: Any) -> bool:
    """Whether instances of a class can be kept as such: a data class, an enum, or one that extends
    a text, a number or a container.
    """
    return family_of(kind) is not None or issubclass(kind, enum.Enum) or _can_be_extended(kind)


@_remembered
def kept_as(kind: Any) -> Any:
    """The class that instances of a class have when they come back: for a time stamp of a library
    for tables, say, `datetime`.
    """
    if is_data_class(kind) or kind.__module__ in {"builtins", "collections"}:
        return kind
    standard = (*_BUILTIN, dt.datetime, dt.date, dt.time, dt.timedelta, *OF_TEXT)
    if kind in standard:
        return kind
    return next((base for base in standard if issubclass(kind, base)), python_scalar_type(kind))


@_remembered
def _names_of(kind: Any) -> tuple[str, ...]:
    if dataclasses.is_dataclass(kind):
        return tuple([field.name for field in dataclasses.fields(kind)])
    return tuple([field.name for field in kind.__attrs_attrs__])


@_remembered
def _remembered_by(kind: Any) -> tuple[str, ...]:
    """The attributes that are no part of the value: they are worked out again when they are needed."""
    found = [
        name
        for base in kind.__mro__
        for name, value in vars(base).items()
        if isinstance(value, functools.cached_property)
    ]
    return (*found, _HASH_CACHE)


@_remembered
def _slots(kind: Any) -> tuple[str, ...]:
    found: list[str] = []
    for base in kind.__mro__:
        slots = vars(base).get("__slots__", ())
        private = f"_{base.__name__.lstrip('_')}"
        names = (slots,) if isinstance(slots, str) else slots
        found += [
            private + name if name.startswith("__") and not name.endswith("__") else name
            for name in names
        ]
    return tuple([name for name in found if name not in {"__weakref__", "__dict__"}])


_TEXTS = (pathlib.PurePath, ipaddress._IPAddressBase, Fraction)


def json_like(value: Any) -> Any:
    """A value of the standard library as JSON has it: a date as RFC 3339 says, an amount with its
    digits, an enum's member by its value, a set as a list, always in the same order. Raises
    TypeError for others; containers are not converted.
    """
    if isinstance(value, (Set, collections.deque)):
        return list(value) if isinstance(value, collections.deque) else sorted(value, key=repr)
    is_text = isinstance(value, _TEXTS) or is_url(type(value))
    return str(value) if is_text else msgspec.to_builtins(value)


def json_value(value: Any) -> Any:
    """A value as JSON can hold it: bytes become ``{"base64": ...}``, keys and times text, numbers
    that are not finite their names.

    Where two keys would be the same text, as 1 and "1" are, a list of pairs takes the place of the
    dict.
    """
    match value:
        case dict():
            found = {
                str(key if isinstance(key, (str, int, tuple)) else json_like(key)): json_value(one)
                for key, one in value.items()
            }
            return (
                found
                if len(found) == len(value)
                else [[json_value(key), json_value(one)] for key, one in value.items()]
            )
        case list() | tuple():
            return [json_value(one) for one in value]
        case bytes():
            return {"base64": base64.b64encode(value).decode()}
        case float() if not math.isfinite(value):
            return str(value)
        case None | bool() | str() | float():
            return value
        case int():
            return value if -(2**63) <= value < 2**64 else str(value)
        case _:
            plain = json_like(value)
            return json_value(plain) if isinstance(plain, list) else plain
