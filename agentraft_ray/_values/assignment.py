"""Gives a reviewer's value or a vote's merged record its declared type, without changing it.

Such a value consists of final values, unlike a model's reply. A part that equals the same part of a
valid output is taken from that output. Any other part is read in the standard format of its type,
and must pass its checks and the rules of the records around it.
"""

import contextlib
import copy
import datetime as dt
import enum
import functools
import typing
from collections import abc, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from agentraft_ray._values.annotations import (
    UNIONS,
    bare,
    has_pydantic_rules,
    is_typed_dict,
    parts_of,
)
from agentraft_ray._values.comparison import is_same_value
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.instances import (
    IS_MISSING,
    MISSING,
    TypeMismatch,
    builder_of,
    family_of,
    is_pydantic_directive,
    json_value,
    reject_misread,
    splitter_of,
)
from agentraft_ray._values.validation import TypeValidator, convert_all, declared_checks

_LISTS = (list, tuple, set, frozenset, deque)
_JSON_SCALARS = (type(None), bool, int, float, str)
_MAX_SHIFT = 8  # The distance within which a changed row is compared with the replaced rows.
_CHANGES = "the declared type would change this value. Enter it in its final form"


@dataclass(frozen=True, slots=True)
class Assignment:
    """The conversion of one value.

    Attributes:
        key: Returns equal results for an unchanged part and its original.
        is_in_model: Whether pydantic runs the checks later, together with the enclosing class.
    """

    validator: TypeValidator
    key: Callable[[Any], Hashable]
    is_in_model: bool = False

    def convert(self, value: Any, annotation: Any, originals: Sequence[Any]) -> Any:
        """Return a value in its type, or raise TypeMismatch. `originals` are valid values."""
        if originals:
            key = self.key(value)
            for original in originals:
                if original is value or self.key(original) == key:
                    return original
        value = self._convert_by_hint(value, bare(annotation), originals)
        if self.is_in_model:
            return value
        checked = self.validator.check(value, annotation)
        if not is_same_value(checked, value):
            raise TypeMismatch(("", _CHANGES))
        return checked

    def _convert_by_hint(self, value: Any, hint: Any, originals: Sequence[Any]) -> Any:
        kind = typing.get_origin(hint) or hint
        if kind in UNIONS:
            return self._option(value, hint, originals)
        if kind in (Any, object) or isinstance(kind, typing.TypeVar):
            kind = hint = _undeclared_type(value, originals)
        if record := _class_of(value, kind, originals):
            return self._record(value, record, hint, originals)
        if isinstance(value, dict) and _is_subclass(kind, Mapping):
            value = self._mapping(value, hint, originals)
        elif isinstance(value, _LISTS) and _is_subclass(kind, abc.Iterable):
            value = self._items(value, hint, originals)
        else:
            return self._leaf(value, hint)
        return self.validator.validate(value, hint, "stored")

    def _leaf(self, value: Any, hint: Any) -> Any:
        try:
            found = self.validator.validate(value, hint, is_data=True)
        except TypeMismatch:
            if not self.is_in_model:
                raise
            found = declared_checks().converter(hint)(value)  # It reads more standard formats.
            reject_misread(found, value)
            is_time = isinstance(value, str) and isinstance(found, dt.date | dt.time | dt.timedelta)
            if not is_time and not is_same_value(found, value):
                raise
        # These classes may run a user's code.
        is_custom = isinstance(found, str | enum.Enum) or (
            is_pydantic_directive(hint) and not hint.__module__.startswith("pydantic.")
        )
        if is_custom and not is_same_value(found, value):
            raise TypeMismatch(("", _CHANGES))
        return found

    def _option(self, value: Any, union: Any, originals: Sequence[Any]) -> Any:
        """Convert a value to a member of a union, preferably to that of an original."""

        def fits(one: Any, option: Any) -> bool:
            try:
                return self.validator.validate(one, bare(option), "stored") is one
            except TypeMismatch:
                return False

        def rank(option: Any) -> tuple[bool, ...]:
            known = [*originals[:1], *([value] if isinstance(value, _JSON_SCALARS) else [])]
            return tuple(not fits(one, option) for one in known)

        options = [one for one in typing.get_args(union) if one is not type(None)]
        if value is None and len(options) < len(typing.get_args(union)):
            return None
        if Any in options:  # The other members only name the classes that a value may contain.
            return self.convert(value, Any, originals)
        mismatches = []
        for option in sorted(options, key=rank):
            try:
                return self.convert(value, option, [one for one in originals if fits(one, option)])
            except TypeMismatch as mismatch:
                mismatches.append(mismatch)
        raise next((one for one in mismatches if one.flaws[0][0]), mismatches[0])

    def _fields(
        self, fields: Mapping[Any, Any], hints: Mapping[Any, Any], originals: Sequence[Any]
    ) -> dict[Any, Any]:
        def field(name: Any) -> Any:
            known = [one[name] for one in originals if name in one]
            return self.convert(fields[name], hints.get(name, Any), known)

        items = convert_all(((name, field, name) for name in fields), ".{}".format)
        return dict(zip(fields, items, strict=True))

    def _mapping(self, value: dict[Any, Any], hint: Any, originals: Sequence[Any]) -> Any:
        kind = typing.get_origin(hint) or hint
        inside = typing.get_args(hint)
        originals = [one for one in originals if isinstance(one, Mapping)]
        if is_typed_dict(kind):
            return self._fields(value, self.validator.field_types(kind, hint), originals)
        key_type, item_type = inside if len(inside) == 2 else (Any, Any)
        known = {name: name for one in originals for name in one}
        known = {next(iter(json_value({name: 0}))): name for name in known} | known
        examples = [*known.values()][:1]

        def key(name: Any) -> Any:
            if name in known:
                return known[name]
            wanted = type(examples[0]) if examples and key_type is Any else bare(key_type)
            with contextlib.suppress(ValueError):  # The keys of JSON are strings.
                name = wanted(name) if _is_subclass(wanted, float) else name
                name = int(name) if _is_subclass(wanted, int) else name
            return self.convert(name, key_type, examples)

        fields = {key(name): item for name, item in value.items()}
        if len(fields) != len(value):
            raise TypeMismatch(("", "has duplicate keys after conversion"))
        return self._fields(fields, dict.fromkeys(fields, item_type), originals)

    def _items(self, value: Any, hint: Any, originals: Sequence[Any]) -> list[Any]:
        items = list(value)
        inside = typing.get_args(hint) or (Any, ...)
        lists = [list(one) for one in originals if isinstance(one, _LISTS)]
        if typing.get_origin(hint) is tuple and inside[-1] is not Ellipsis:
            columns = [dict(enumerate(one)) for one in lists]
            return [
                *self._fields(dict(enumerate(items)), dict(enumerate(inside)), columns).values()
            ]
        matches = [self._matches(items, one) for one in lists]
        # Without a declared type, a new item takes the types of the first item.
        is_open = inside[0] in (Any, dict) or Any in typing.get_args(inside[0])
        example = lists[0][:1] if lists and is_open else []

        def item(at: int) -> Any:
            known = [match[at] for match in matches if at in match]
            return self.convert(items[at], inside[0], known or example)

        return convert_all(((at, item, at) for at in range(len(items))), "[{}]".format)

    def _matches(self, items: list[Any], old: list[Any]) -> dict[int, Any]:
        """Return the original of each item by index: an equal item, or a similar replaced item."""
        keys = list(map(self.key, items))
        left = dict(enumerate(map(self.key, old)))
        found = {at: at for at, key in enumerate(keys) if left.get(at) == key}
        moved: dict[Hashable, deque[int]] = {}
        for at in sorted(left.keys() - found.keys()):
            moved.setdefault(left[at], deque()).append(at)
        for at, key in enumerate(keys):
            if at not in found and moved.get(key):
                found[at] = moved[key].popleft()

        def cells(row: Any) -> set[Hashable]:
            return {(name, self.key(cell)) for name, cell in (fields_of(row) or {}).items()}

        replaced = [(at, cells(old[at])) for at in sorted(left.keys() - found.values())]
        for rank, at in enumerate([at for at in range(len(items)) if at not in found]):
            own = cells(items[at])
            near = replaced[max(rank - _MAX_SHIFT, 0) : rank + _MAX_SHIFT]
            if near:
                found[at] = max((len(own & its), -abs(at - was), was) for was, its in near)[2]
        return {at: old[was] for at, was in found.items()}

    def _record(self, value: Any, kind: Any, hint: Any, originals: Sequence[Any]) -> Any:
        family = family_of(kind)
        split = splitter_of(kind)
        assert family is not None
        hints = self.validator.field_types(kind, hint)
        is_model = hasattr(kind, "__pydantic_validator__") or has_pydantic_rules(kind, hints)
        states = [split(one) for one in originals if type(one) is kind]
        known = [fields for fields, _ in states]
        given = split(value)[0] if type(value) is kind else _named_fields(value, kind)
        # A default is valid whatever its type, as in ``name: str = None``.
        blank = {
            name: None
            for name in family.names(kind)
            if family.constant(kind, name) is None and type(None) not in parts_of(hints.get(name))
        }
        fields = replace(self, is_in_model=is_model)._fields(given, hints, [*known, blank])
        valid = [
            n for n in fields if any(fields[n] is one.get(n, MISSING) for one in [*known, blank])
        ]
        build = functools.partial(_construct, kind, is_model)
        built, rest = build(fields, valid)
        old, old_rest = states[0] if states else ({}, [])
        # The result for the original shows which differences the new values have caused.
        before = functools.cache(lambda: build(old, list(old)))

        def final(name: str) -> Any:
            item = fields[name]
            result = built.get(name, MISSING)
            if is_same_value(item, result):
                return item if name in valid else result
            is_argument = name in family.keys(kind)
            if item is old.get(name, MISSING):
                earlier = before()[0].get(name, MISSING)
                if is_same_value(earlier, result):
                    return item
                if not is_argument and result is not MISSING and is_same_value(earlier, item):
                    return result
            problem = f"{kind.__name__} computes this field, or has no field of this name"
            raise TypeMismatch(("", f"{_CHANGES}, {result!r:.100}" if is_argument else problem))

        finals = convert_all(((name, final, name) for name in fields), ".{}".format)
        if private := _private(old_rest):
            computed = _private(before()[1])
            rest[3] = _private(rest) | {
                name: item
                for name, item in private.items()
                if not is_same_value(item, computed.get(name, MISSING))
            }
        return builder_of(kind)(built | dict(zip(fields, finals, strict=True)), rest)


def _construct(
    kind: Any, is_model: bool, fields: dict[str, Any], valid: Sequence[str]
) -> tuple[dict[str, Any], list[Any]]:
    """Run a class's rules on a copy of its fields, and return the state of the instance."""
    family = family_of(kind)
    fields = copy.deepcopy(fields)
    assert family is not None
    keys = family.keys(kind)
    try:
        if is_model:
            return splitter_of(kind)(declared_checks().construct(kind, fields, valid))
        arguments = {keys[name]: item for name, item in fields.items() if name in keys}
        missing = [
            (f".{name}", IS_MISSING)
            for name in family.required_names(kind)
            if name not in arguments
        ]
        if not missing:
            return splitter_of(kind)(family.make(kind, arguments))
    except Exception as error:  # noqa: BLE001 - a user's constructor may raise anything
        raise TypeMismatch.of_error(error) from None
    raise TypeMismatch(*missing)


def _named_fields(data: Any, kind: Any) -> dict[str, Any]:
    """Return the JSON form of an instance by the names of its fields, instead of their aliases."""
    family = family_of(kind)
    assert family is not None
    names = family.names(kind)
    keys = family.keys(kind)
    if getattr(kind, "__pydantic_root_model__", False):
        return data if isinstance(data, dict) and data.keys() == {"root"} else {"root": data}
    if issubclass(kind, tuple) and isinstance(data, list) and len(data) <= len(names):
        return dict(zip(names, data, strict=False))
    if not isinstance(data, dict):
        raise TypeMismatch(("", f"expected {kind.__name__}, got {type(data).__name__}"))
    fields = {key if key in names else keys.get(key) or key: item for key, item in data.items()}
    if len(fields) != len(data):
        raise TypeMismatch(("", "has a field under both its name and its alias"))
    return fields


def _private(rest: Sequence[Any]) -> dict[str, Any]:
    """Return the private attributes in the state of a pydantic model."""
    return (rest[3] if len(rest) > 3 else None) or {}


def _class_of(value: Any, declared: Any, originals: Sequence[Any]) -> Any:
    """Return the data class for a value, which may be a subclass of the declared one, or None."""
    if not isinstance(declared, type) or is_typed_dict(declared):
        return None
    base = getattr(declared, "__pydantic_generic_metadata__", {}).get("origin") or declared
    is_protocol = getattr(declared, "_is_protocol", False)
    kinds: list[Any] = [
        type(one) for one in (value, *originals) if is_protocol or isinstance(one, base)
    ]
    return next(filter(family_of, [*kinds, declared]), None)


def _undeclared_type(value: Any, originals: Sequence[Any]) -> Any:
    """Return the type of an original that JSON cannot represent, or else the value's type."""
    is_json = (*_JSON_SCALARS, list, dict)
    if value is None or type(value) not in is_json or not originals:
        return type(value)
    return type(value) if type(originals[0]) in is_json else type(originals[0])


def _is_subclass(kind: Any, base: type) -> bool:
    return isinstance(kind, type) and issubclass(kind, base)
