"""Whether a value fits a type, at any depth, and the conversion of its data. What fits already
comes back untouched.

"The data of one" is what JSON has for it: a dict for a class, a text for a date, a list for a
tuple. Numbers are never made of texts.

Each annotation and class is compiled once into a function. The path to an item is formatted only if
the item is invalid.
"""

from __future__ import annotations

import collections
import datetime as dt
import decimal
import enum
import functools
import ipaddress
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
from typing import Any

import msgspec

from agentraft_ray._values.annotations import UNIONS, bare, is_typed_dict, required_keys
from agentraft_ray._values.instances import (
    IS_MISSING,
    MISSING,
    Misfit,
    builder_of,
    check_model,
    family_of,
    is_left_to_pydantic,
    is_schema_of_others,
    is_url,
    kept_as,
    python_scalar,
    splitter_of,
)

__all__ = ["Fitting", "is_multiple"]

BOUNDS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern")
"""What msgspec's `Meta` and `annotated_types` (hence pydantic's `Field`) can say about a value."""

_DIGITS = 700  # of the largest float with the smallest one below it


def is_multiple(value: Any, of: Any) -> bool:
    """Whether a number is a whole multiple of another one, both as they are written."""
    if isinstance(value, float) and not math.isfinite(value):
        return False
    with localcontext() as context:
        context.prec = _DIGITS
        step = _exact(of)
        return step != 0 and _exact(value) % step == 0


def _exact(number: Any) -> Decimal:
    return Decimal(repr(number)) if isinstance(number, float) else Decimal(number)


def flaw_of(value: Any, bounds: Mapping[str, Any]) -> str:
    """How a value violates its bounds, "" if it does not. What a bound cannot be said of, keeps it."""
    said: dict[str, Callable[[Any], Any]] = {
        "gt": lambda bound: value > bound or f"must be greater than {bound}",
        "ge": lambda bound: value >= bound or f"must be at least {bound}",
        "lt": lambda bound: value < bound or f"must be less than {bound}",
        "le": lambda bound: value <= bound or f"must be at most {bound}",
        "multiple_of": lambda bound: is_multiple(value, bound) or f"must be a multiple of {bound}",
        "min_length": lambda bound: (
            len(value) >= bound or f"must have a length of at least {bound}"
        ),
        "max_length": lambda bound: len(value) <= bound or f"must have a length of at most {bound}",
        "pattern": lambda bound: (
            re.search(bound, value) is not None
            or f"must match {getattr(bound, 'pattern', bound)!r}"
        ),
    }
    for name, bound in bounds.items():
        try:
            answer = said[name](bound)
        except TypeError:  # None has no length
            continue
        if answer is not True:
            return str(answer)
    return ""


Fit = Callable[[Any], Any]
"""From a value to the same, or to what was made of it. Raises Misfit."""

# What msgspec reads as RFC 3339 and others say.
_OF_TEXT = (dt.datetime, dt.date, dt.time, dt.timedelta, uuid.UUID, decimal.Decimal)
_OF_ANY_TEXT = (pathlib.PurePath, ipaddress._IPAddressBase)
_SEQUENCES = (list, tuple, set, frozenset, collections.deque)
_NUMBERS: dict[type, tuple[type, ...]] = {float: (float, int), complex: (complex, float, int)}


class Fitting:
    """Fits values to types. `types_of` returns the types of a class's fields.

    With `only_json`, nothing is converted: values are JSON's, with the JSON names of fields, and
    come back unchanged or not at all.
    """

    def __init__(
        self, types_of: Callable[[type], Mapping[str, Any]], *, only_json: bool = False
    ) -> None:
        self._types_of = types_of
        self._only_json = only_json
        self._fits: dict[tuple[Any, str, bool], Fit] = {}

    def fit(self, value: Any, annotation: Any) -> Any:
        """`value` as it is, or as `annotation` has it where it is the data of one. Raises Misfit
        that says what is wrong where.
        """
        return self._fit_of(annotation, self._only_json)(value)

    def _fit_of(self, annotation: Any, is_data: bool = False) -> Fit:
        """`is_data`: the value comes out of a dict that a class is made of, where True is no
        number.
        """
        # `A | B == B | A`, but the order matters.
        key = (annotation, "" if type(annotation) is type else repr(annotation), is_data)
        try:
            known = self._fits.get(key)
        except TypeError:  # what is said about it has no hash
            return self._made(annotation, is_data)
        if known is None:
            known = self._fits[key] = self._made(annotation, is_data)
        return known

    def _made(self, annotation: Any, is_data: bool) -> Fit:
        notes = _notes(annotation)
        fit = self._unnoted(bare(annotation), is_data)
        return _noted(fit, notes) if notes else fit

    def _unnoted(self, annotation: Any, is_data: bool) -> Fit:
        origin, inside = typing.get_origin(annotation), typing.get_args(annotation)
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
            return _anything  # Any, type variables, protocols
        if is_typed_dict(kind):
            return self._typed_dict(kind, dict(zip(_parameters(kind), inside, strict=False)))
        if family_of(kind) is not None:
            return self._instance(kind, dict(zip(_parameters(kind), inside, strict=False)))
        if issubclass(kind, abc.Mapping):
            return self._mapping(kind, inside, is_data)
        if issubclass(kind, tuple) and inside and inside[-1] is not Ellipsis:
            return self._places(inside, is_data)
        if _is_collection(kind):
            return self._collection(kind, self._fit_of(inside[0], is_data) if inside else _anything)
        return _anything if is_schema_of_others(kind) and not is_url(kind) else _leaf(kind, is_data)

    def _union(self, options: Sequence[Any], is_data: bool) -> Fit:
        """The first option that the value fits as it is; else the one that can be made of it, where
        a dict has the fewest other keys.
        """
        fits = [(self._keys_of(option), self._fit_of(option, is_data)) for option in options]
        expected = " | ".join(map(_named, options))
        accepted = frozenset[type]().union(*(_accepted(one) for _, one in fits))

        def fit(value: Any) -> Any:
            if type(value) in accepted:
                return value
            made: list[Any] = []
            flaws: list[Misfit] = []
            for _, one in (
                sorted(fits, key=lambda pair: len(value.keys() - pair[0]))
                if type(value) is dict
                else fits
            ):
                try:
                    found = one(value)
                except Misfit as misfit:
                    flaws.append(misfit)
                    continue
                if found is value:
                    return value
                made.append(found)
            if made:
                return made[0]
            inner = [misfit for misfit in flaws if misfit.flaws[0][0]]
            raise inner[0] if inner else _unexpected(expected, value)

        return _accepting(accepted, fit)

    def _keys_of(self, option: Any) -> frozenset[str]:
        kind = typing.get_origin(bare(option)) or bare(option)
        family = family_of(kind) if isinstance(kind, type) else None
        if family is None:
            return frozenset(kind.__annotations__) if is_typed_dict(kind) else frozenset()
        return frozenset(family.names(kind)) | family.keys(kind).keys()

    # --- containers ---

    def _collection(self, kind: type, inner: Fit) -> Fit:
        accepted = _accepted(inner)
        built = (
            kind
            if kind in _SEQUENCES
            else next((one for one in _SEQUENCES if issubclass(one, kind)), list)
        )

        def fit(value: Any) -> Any:
            if not isinstance(value, kind) or isinstance(value, (str, bytes)):
                if not isinstance(value, (list, tuple)) or built not in _SEQUENCES:
                    raise _unexpected(_named(kind), value)
                return _collected(built, _each(value, inner), kind)
            if (
                inner is _anything
                or not isinstance(value, _SEQUENCES)
                or accepted.issuperset(map(type, value))
            ):
                return value
            items = _each(value, inner)
            return (
                value
                if all(map(_same, items, value))
                else _collected(_factory_like(value), items, kind)
            )

        return fit

    def _places(self, options: Sequence[Any], is_data: bool) -> Fit:
        fits = [self._fit_of(option, is_data) for option in options if option != ()]

        def fit(value: Any) -> Any:
            if not isinstance(value, (tuple, list)):
                raise _unexpected("tuple", value)
            if len(value) != len(fits):
                raise Misfit(("", f"expected {len(fits)} items, got {len(value)}"))
            items = _fitted(zip(itertools.count(), fits, value, strict=False), _position)
            return (
                value
                if isinstance(value, tuple) and all(map(_same, items, value))
                else tuple(items)
            )

        return fit

    def _mapping(self, kind: type, inside: Sequence[Any], is_data: bool) -> Fit:
        if kind is collections.Counter:
            inside = (*inside, int) if inside else ()
        key_fit, item_fit = (
            (self._fit_of(one, is_data) for one in inside)
            if len(inside) == 2
            else (_anything, _anything)
        )
        if inside and inside[0] is int:
            key_fit = _accepting({int}, _whole_number)

        def fit(value: Any) -> Any:
            if not isinstance(value, kind):
                if type(value) is not dict or not issubclass(kind, dict):
                    raise _unexpected(_named(kind), value)
                value = kind(value) if kind is not collections.defaultdict else value
            if _accepts_all(key_fit, value) and _accepts_all(item_fit, value.values()):
                return value
            keys = _fitted(((key, key_fit, key) for key in value), "[key {!r:.50}]".format)
            items = _fitted(
                zip(value, itertools.repeat(item_fit), value.values(), strict=False), _entry
            )
            if all(map(_same, keys, value)) and all(map(_same, items, value.values())):
                return value
            made = dict(zip(keys, items, strict=True))
            if len(made) != len(value):
                raise Misfit(("", "has keys that are equal"))
            return made if type(value) is dict else _factory_like(value)(made)

        return fit

    # --- classes ---

    def _typed_dict(self, kind: Any, parameters: dict[Any, Any]) -> Fit:
        fits: dict[str, Fit] = {}
        required: list[str] = []

        def fit(value: Any) -> Any:
            if not fits:  # not before, as classes may contain themselves
                types_of_keys = self._types_of(kind)
                required[:] = sorted(required_keys(kind, types_of_keys))
                fits.update(
                    {
                        name: self._fit_of(_with(hint, parameters), True)
                        for name, hint in types_of_keys.items()
                    }
                )
            if not isinstance(value, dict):
                raise _unexpected(kind.__name__, value)
            missing = [(f".{name}", IS_MISSING) for name in required if name not in value]
            items = _fitted(
                ((key, fits.get(key, _anything), item) for key, item in value.items()),
                _attribute,
                missing,
            )
            return (
                value
                if all(map(_same, items, value.values()))
                else dict(zip(value, items, strict=True))
            )

        return fit

    def _instance(self, kind: type, parameters: dict[Any, Any]) -> Fit:
        family = family_of(kind)
        assert family is not None
        # On first use, as classes may contain themselves.
        constructor = functools.cache(lambda: self._constructor(kind, parameters))
        fields_by_kind: dict[type, list[tuple[str, frozenset[type], Fit]]] = {}

        def fields_of(actual: type) -> list[tuple[str, frozenset[type], Fit]]:
            names, hints = family.names(actual), self._types_of(actual)
            fits = {
                name: self._field(actual, name, _with(hint, parameters))
                for name, hint in hints.items()
                if name in names
            }
            return [(name, _accepted(one), one) for name, one in fits.items()]

        def fit(value: Any) -> Any:
            actual = type(value)
            fields = fields_by_kind.get(actual)
            if fields is None:
                if not isinstance(value, kind) and not _is_generic_of(kind, actual):
                    return constructor()(value)
                fields = fields_by_kind[actual] = fields_of(actual)
            return _with_fitted_fields(value, fields)

        return fit

    def _field(self, kind: type, name: str, hint: Any, *, is_data: bool = False) -> Fit:
        """What a field may hold: what its type says, and its default, as in ``name: str = None``."""
        family = family_of(kind)
        if family is None or is_left_to_pydantic(kind, name, hint):
            return _anything
        fit, default = (
            self._fit_of(hint, is_data),
            family.constant(kind, name) if name in family.names(kind) else MISSING,
        )
        try:
            return (
                fit if default is MISSING or fit(default) is default else _or_constant(fit, default)
            )
        except Misfit:
            return _or_constant(fit, default)

    def _constructor(self, kind: type, parameters: dict[Any, Any]) -> Fit:
        """Return the function that creates an instance from its data, with the constructor of the
        class.
        """
        family = family_of(kind)
        assert family is not None
        if hasattr(kind, "__pydantic_validator__") and hasattr(kind, "model_validate"):
            return _model_constructor(kind, check_model if self._only_json else family.make)
        names, required, hints = family.names(kind), family.required(kind), self._types_of(kind)
        keys = family.json_keys(kind) if self._only_json else family.keys(kind)
        is_positional = issubclass(kind, tuple) or _is_array_like(kind)
        fit_of = functools.cache(
            lambda name: self._field(
                kind, name, _with(hints.get(name, Any), parameters), is_data=True
            )
        )

        def construct(data: Any) -> Any:
            if is_positional and isinstance(data, (list, tuple)) and len(data) <= len(names):
                data = dict(zip(names, data, strict=False))
            if not isinstance(data, dict):
                raise _unexpected(kind.__name__, data)
            _check_tag(kind, data)
            given = {keys[key]: item for key, item in data.items() if key in keys}
            missing = [(f".{name}", IS_MISSING) for name in required if name not in given]
            items = _fitted(
                zip(given, map(fit_of, given), given.values(), strict=True), _attribute, missing
            )
            if self._only_json:
                return data
            try:
                return family.make(kind, dict(zip(given, items, strict=True)))
            except Misfit:
                raise
            except Exception as error:  # noqa: BLE001 - the boundary to the user's class: its constructor refuses the data
                raise Misfit(("", f"{type(error).__name__}: {error}"[:500])) from None

        return construct


def _collected(build: Callable[[list[Any]], Any], items: list[Any], kind: type) -> Any:
    """Return a collection of all these items. Raises Misfit."""
    try:
        made = build(items)
    except TypeError:
        raise Misfit(("", f"a {_named(kind)} cannot have such items")) from None
    if len(made) != len(items):
        raise Misfit(("", "has items that are equal"))
    return made


def _factory_like(container: Any) -> Callable[[Any], Any]:
    """Return the function that creates a container of the same class and settings with other
    contents.
    """
    kind = type(container)
    if kind is collections.defaultdict:
        return functools.partial(kind, container.default_factory)
    if kind is collections.deque:
        return functools.partial(kind, maxlen=container.maxlen)
    return getattr(kind, "_make", kind)  # a named tuple has `_make`


def _model_constructor(kind: type, validate: Callable[[type, Any], Any]) -> Fit:
    def construct(data: Any) -> Any:
        if not isinstance(data, dict) and not getattr(kind, "__pydantic_root_model__", False):
            raise _unexpected(kind.__name__, data)
        return validate(kind, data)

    return construct


def _with_fitted_fields(value: Any, fields: Sequence[tuple[str, frozenset[type], Fit]]) -> Any:
    """Return the instance itself if its fields fit, or a copy with the converted ones. Raises
    Misfit.
    """
    changed: dict[str, Any] = {}
    flaws: list[tuple[str, str]] = []
    for name, accepted, fit in fields:
        item = getattr(value, name, _UNSET)
        if type(item) in accepted or item is _UNSET:
            continue
        try:
            if (made := fit(item)) is not item:
                changed[name] = made
        except Misfit as misfit:
            flaws += misfit.under(f".{name}")
    if flaws:
        raise Misfit(*flaws)
    if not changed:
        return value
    old, rest = splitter_of(type(value))(value)
    return builder_of(type(value))(old | changed, rest)


def _fitted(
    items: abc.Iterable[tuple[Any, Fit, Any]],
    place: Callable[[Any], str],
    flaws: Sequence[tuple[str, str]] = (),
) -> list[Any]:
    """Fit each (key, fit, item). Raises one Misfit with all flaws, whose paths `place` formats from
    the keys.
    """
    found, flaws = [], list(flaws)
    for key, fit, item in items:
        try:
            found.append(fit(item))
        except Misfit as misfit:
            flaws += misfit.under(place(key))
    if flaws:
        raise Misfit(*flaws)
    return found


def _each(value: abc.Iterable[Any], inner: Fit) -> list[Any]:
    return _fitted(zip(itertools.count(), itertools.repeat(inner), value, strict=False), _position)


_position = "[{}]".format
_attribute = ".{}".format
_same = operator.is_
_UNSET = object()


def _entry(key: Any) -> str:
    return f".{key}" if isinstance(key, str) else f"[{key!r:.50}]"


def _accepting(kinds: abc.Iterable[type], fit: Fit) -> Fit:
    """Declare that `fit` returns every value of exactly these classes unchanged, so that containers
    can skip the call.
    """
    vars(fit)["accepted"] = frozenset(kinds)
    return fit


def _accepted(fit: Fit) -> frozenset[type]:
    return getattr(fit, "accepted", frozenset())


def _accepts_all(fit: Fit, items: abc.Iterable[Any]) -> bool:
    return fit is _anything or _accepted(fit).issuperset(map(type, items))


def _anything(value: Any) -> Any:
    return value


def _unexpected(expected: str, value: Any) -> Misfit:
    return Misfit(("", f"expected {expected}, got {type(value).__name__}"))


def _or_constant(fit: Fit, constant: Any) -> Fit:
    def lenient(value: Any) -> Any:
        return value if type(value) is type(constant) and value == constant else fit(value)

    return _accepting(_accepted(fit), lenient)


def _named(kind: Any) -> str:
    return (
        "None"
        if kind in {None, types.NoneType}
        else getattr(kind, "__name__", None) or str(kind).replace("typing.", "")
    )


def _whole_number(key: Any) -> int:
    """A key that is a number: JSON has a text for it."""
    if isinstance(key, str) and key.removeprefix("-").isdecimal():
        return int(key)
    if not isinstance(key, int):
        raise _unexpected("int", key)
    return key


# --- leaves ---


def _exactly(only: Any) -> Fit:
    def fit(value: Any) -> Any:
        if value is not only:
            raise _unexpected(repr(only), value)
        return value

    return fit


def _literal(options: Sequence[Any]) -> Fit:
    expected = "one of " + ", ".join(map(repr, options))

    def fit(value: Any) -> Any:
        for option in options:
            if option == value and type(option) is type(value):
                return value
        made = [
            option for option in options if isinstance(option, enum.Enum) and option.value == value
        ]
        if made:
            return made[0]
        raise Misfit(("", f"expected {expected}"))

    return fit


def _leaf(kind: type, is_data: bool) -> Fit:
    allowed = _NUMBERS.get(kind, (kind, kept_as(kind)))
    is_number = is_data and kind in {int, float}

    def fit(value: Any) -> Any:
        value = value if isinstance(value, allowed) else python_scalar(value)
        if isinstance(value, allowed) and not (is_number and type(value) is bool):
            return value
        return _of_data(kind, value)

    return _accepting(allowed, fit)


def _of_data(kind: Any, value: Any) -> Any:
    """A date, an enum's member and the like, from its form in JSON. Raises Misfit."""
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
            return _duration(value) if kind is dt.timedelta else msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise Misfit(("", str(error).replace("`", ""))) from None
    except (ValueError, TypeError):
        if issubclass(kind, enum.Enum):
            raise Misfit(
                ("", f"expected one of {', '.join(repr(one.value) for one in kind)}")
            ) from None
    raise _unexpected(_named(kind), value)


def _duration(text: str) -> dt.timedelta:
    """An ISO 8601 duration. msgspec knows neither years nor weeks, and pydantic writes 365 days as
    P1Y.
    """
    if text.lstrip("+-")[:1] not in {"P", "p"} or text.strip("+-Pp")[:1] in {"T", "t"}:
        return msgspec.convert(text, dt.timedelta)
    from pydantic import TypeAdapter  # noqa: PLC0415 - most programs have no use for it

    return TypeAdapter(dt.timedelta).validate_python(text)


# --- what is said about a type ---


def _notes(annotation: Any) -> list[Any]:
    """The bounds that `Annotated` sets, by msgspec's `Meta` or as `annotated_types` (and so
    pydantic) write them.
    """
    if typing.get_origin(annotation) is not typing.Annotated:
        return []
    notes: list[Any] = []
    for note in annotation.__metadata__:
        notes += getattr(note, "metadata", None) or [note]
    return [note for note in notes if any(hasattr(note, name) for name in BOUNDS)]


def _noted(fit: Fit, notes: Sequence[Any]) -> Fit:
    bounds = {
        name: bound
        for note in notes
        for name in BOUNDS
        if (bound := getattr(note, name, None)) is not None
    }

    def bounded(value: Any) -> Any:
        value = fit(value)
        flaw = flaw_of(value, bounds)
        if flaw:
            raise Misfit(("", flaw))
        return value

    return bounded


# --- classes with parameters, and what else classes say ---


def _is_collection(kind: type) -> bool:
    return (
        issubclass(kind, abc.Iterable)
        and not issubclass(kind, (str, bytes, bytearray, enum.Enum, abc.Iterator))
        and (kind in _SEQUENCES or kind.__module__ in {"collections.abc", "typing"})
    )


def _parameters(kind: Any) -> tuple[Any, ...]:
    return getattr(kind, "__parameters__", ()) or getattr(kind, "__type_params__", ())


def _with(hint: Any, parameters: Mapping[Any, Any]) -> Any:
    """A hint with the parameters of its class filled in."""
    if not parameters:
        return hint
    if hint in parameters:
        return parameters[hint]
    free = getattr(hint, "__parameters__", ())
    return (
        hint[tuple([parameters.get(one, one) for one in free])]
        if free and typing.get_origin(hint)
        else hint
    )


def _is_generic_of(kind: Any, actual: type) -> bool:
    """Whether `kind` is ``Page[Invoice]`` of pydantic, and the value a `Page` without that."""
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
        raise Misfit((f".{config.tag_field}", f"expected {config.tag!r}"))
