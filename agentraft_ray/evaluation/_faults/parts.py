"""The parts of a structured value, and copies of the value in which one part is replaced."""

import copy
import enum
import functools
import json
import typing
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from agentraft_ray._values.annotations import UNIONS, bare, field_types, is_typed_dict
from agentraft_ray._values.instances import Family, TypeMismatch, builder_of, family_of, splitter_of
from agentraft_ray._values.validation import TypeValidator

_SEQUENCES = (list, tuple, set, frozenset)


@dataclass(frozen=True, slots=True)
class Part:
    """A value, or a field or item inside it.

    Attributes:
        value: The part itself.
        path: The field names that lead to the part. Positions in lists are left out.
        hint: The declared type, or `Any`.
        put: A function that returns the whole value with this part replaced by its argument. It
            raises `TypeMismatch` if a class rejects the replacement.
        is_whole: Whether the part is the whole value.
    """

    value: Any
    path: tuple[str, ...]
    hint: Any
    put: Callable[[Any], Any]
    is_whole: bool = False

    @property
    def key(self) -> str:
        """The name of the innermost field, or an empty string."""
        return self.path[-1] if self.path else ""


def parts_of(value: Any) -> Iterator[Part]:
    """Yield a value and all parts inside it, including the parts of JSON inside strings."""
    return _walk(Part(value, (), Any, lambda new: new, is_whole=True))


def leaves_of(value: Any) -> dict[str, list[Any]]:
    """Return the innermost values of all fields, by their dotted paths.

    >>> leaves_of({"items": [{"id": 1}, {"id": 2}], "note": None})
    {'items.id': [1, 2], 'note': [None]}
    """
    leaves: dict[str, list[Any]] = {}
    for part in parts_of(value):
        if part.path and not any(_children(part)):
            leaves.setdefault(".".join(part.path), []).append(part.value)
    return leaves


def _walk(part: Part) -> Iterator[Part]:
    yield part
    for child in _children(part):
        yield from _walk(child)


def _children(part: Part) -> Iterator[Part]:
    value = part.value

    def child(item: Any, path: tuple[str, ...], hint: Any, rebuild: Callable[[Any], Any]) -> Part:
        return Part(item, path, hint, lambda new: part.put(rebuild(new)))

    if (data := parse_json(value)) is not None:
        yield child(data, part.path, Any, functools.partial(_dump_like, value))
    elif fields := fields_of(value):
        for key, item in fields.items():
            yield child(
                item,
                (*part.path, str(key)),
                _field_hint(part, key),
                functools.partial(_with_field, value, key),
            )
    elif type(value) in _SEQUENCES:
        items = sorted(value, key=repr) if isinstance(value, set | frozenset) else list(value)
        hint = next(
            (inner[0] for option in alternatives(part.hint) if (inner := typing.get_args(option))),
            Any,
        )
        for position, item in enumerate(items):
            yield child(
                item, part.path, hint, functools.partial(_with_item, type(value), items, position)
            )


def parse_json(value: Any) -> Any:
    """Return the object or array that a text holds, or None."""
    if type(value) is not str or not value.lstrip().startswith(("{", "[")):
        return None
    try:
        return json.loads(value)
    except ValueError:
        return None


def _dump_like(original: str, data: Any) -> str:
    """Return JSON in the layout of the original, so that the layout does not reveal the fault."""
    separators = (",", ":") if '":' in original and '": ' not in original else None
    return json.dumps(
        data,
        ensure_ascii=False,
        indent=2 if "\n" in original.strip() else None,
        separators=separators,
    )


def alternatives(hint: Any) -> list[Any]:
    """Return the members of a union, or else the type itself."""
    hint = bare(hint)
    return (
        [bare(option) for option in typing.get_args(hint)]
        if typing.get_origin(hint) in UNIONS
        else [hint]
    )


def fields_of(value: Any) -> Mapping[Any, Any]:
    """Return the entries of a dict or the fields of an instance, or `{}` for other values."""
    if isinstance(value, dict):
        return value
    family = None if isinstance(value, enum.Enum) else _family_of(value.__class__)
    return {} if family is None else splitter_of(type(value))(value)[0]


def with_fields(value: Any, changes: Mapping[Any, Any]) -> Any:
    """Return a copy of a dict or an instance with other values in some fields.

    Raises:
        TypeMismatch: The annotations, the constructor or the validators of the class reject the new
            values, but not the old ones.
    """
    if isinstance(value, dict):
        copied = copy.copy(value)
        for key, new in changes.items():
            copied[key] = new
        return copied
    kind: type = type(value)
    family = _family_of(kind)
    assert family is not None
    fields, rest = splitter_of(type(value))(value)
    changed = builder_of(kind)({**fields, **changes}, rest)
    if not _matches_annotations(changed) and _matches_annotations(value):
        raise TypeMismatch(("", "does not match its annotations"))
    if (original := _construct(family, kind, fields)) is None:
        return changed
    if (constructed := _construct(family, kind, {**fields, **changes})) is None:
        raise TypeMismatch(("", "is rejected by its constructor"))
    # Prefer the constructor, which also updates derived fields. A constructor that converts its
    # arguments cannot be used, because it would convert them a second time.
    return constructed if splitter_of(type(original))(original)[0] == fields else changed


def _with_field(value: Any, key: Any, new: Any) -> Any:
    return with_fields(value, {key: new})


def _with_item(kind: type, items: list[Any], position: int, new: Any) -> Any:
    return kind([*items[:position], new, *items[position + 1 :]])


def _field_hint(part: Part, key: Any) -> Any:
    kind: Any = (
        next(filter(is_typed_dict, alternatives(part.hint)), None)
        if isinstance(part.value, dict)
        else type(part.value)
    )
    return Any if kind is None else _field_types(kind).get(key, Any)


def _construct(family: Family, kind: type, fields: Mapping[str, Any]) -> Any:
    keys = family.keys(kind)
    is_pydantic = hasattr(kind, "model_validate")
    try:
        return family.make(
            kind,
            dict(fields)
            if is_pydantic
            else {keys[name]: item for name, item in fields.items() if name in keys},
        )
    except Exception:  # noqa: BLE001 - a user's constructor can raise anything
        return None


def _matches_annotations(value: Any) -> bool:
    try:
        _VALIDATOR.validate(value, type(value))
    except TypeMismatch:
        return False
    return True


@functools.lru_cache(maxsize=1024)
def _field_types(kind: type) -> Mapping[str, Any]:
    return field_types(kind, {})[0]


_family_of = functools.lru_cache(maxsize=1024)(family_of)
_VALIDATOR = TypeValidator(_field_types)
