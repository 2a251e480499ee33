"""The comparison of outputs by field, which votes and known answers share."""

import functools
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, Literal

import msgspec

from agentraft_ray._util.identity import digest
from agentraft_ray._values.classes import fold_text, fold_words
from agentraft_ray._values.comparison import canonical_bytes
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.shapes import Shape

Key = Callable[[Any, Any], object]

_encode = msgspec.msgpack.Encoder().encode


@dataclass(frozen=True)
class FieldKeys:
    """The result of `keys.fields` and `keys.any_order`.

    Attributes:
        keys: The key of each named field, or None if the field is not compared.
        compares_others: Whether the other fields are compared.
        ignores_order: True if the lists within the value may have any order. None keeps this field
            out of a step's version.
    """

    keys: Mapping[str, Key | None]
    compares_others: bool
    ignores_order: Literal[True] | None = None

    def __call__(self, output: object, task: object) -> bytes:
        return Comparer(task).of_output(output, self).key

    def compares(self, name: str) -> bool:
        """Return True if a field is compared."""
        return self.keys[name] is not None if name in self.keys else self.compares_others

    def key_of(self, name: str) -> Key | None:
        """Return the key of a compared field, which inherits `ignores_order`."""
        key = self.keys.get(name)
        if not (self.ignores_order and compares_fields(key)):
            return key
        return replace(key, ignores_order=True) if isinstance(key, FieldKeys) else ANY_ORDER

    def find_unknown(self, shape: Shape) -> Iterator[tuple[str, list[str]]]:
        """Yield each name that a declared record lacks, with the record's fields."""
        while shape.kind == "list":
            shape = shape.part()
        for name, key in self.keys.items():
            if shape.parts and name not in shape.parts:
                yield name, [*map(str, shape.parts)]
            elif isinstance(key, FieldKeys):
                yield from key.find_unknown(shape.part(name))

    def describe_uncompared(self, prefix: str = "") -> Iterator[str]:
        """Describe the fields that are not compared."""
        if not self.compares_others:
            yield f"the fields other than {', '.join(prefix + name for name in self.keys)}"
        for name, key in self.keys.items():
            if key is None:
                yield prefix + name
            elif isinstance(key, FieldKeys):
                yield from key.describe_uncompared(f"{prefix}{name}.")


ANY_ORDER = FieldKeys({}, compares_others=True, ignores_order=True)


def compares_fields(key: Key | None) -> bool:
    """Return True if a `Vote.key` compares records by field instead of whole."""
    return key is None or isinstance(key, FieldKeys)


class ComparedValue(msgspec.Struct, gc=False):
    """A value, split into the parts that are compared.

    Attributes:
        key: Bytes that are equal for values that agree, and empty for a blank field.
        fields: The compared fields of a record.
        rows: The items of a list of records.
        overrides: The user's keys for the fields of the record, or of each row.
    """

    value: Any
    key: bytes
    fields: dict[Any, ComparedValue] | None = None
    rows: list[ComparedValue] | None = None
    overrides: FieldKeys | None = None

    @property
    def has_parts(self) -> bool:
        """Whether the value is a record or a list of records."""
        return self.fields is not None or self.rows is not None

    @property
    def is_ordered(self) -> bool:
        """Whether the order of `rows` counts."""
        return not (self.overrides and self.overrides.ignores_order)

    @property
    def shape(self) -> str | bytes:
        """A value that is equal for nodes that agree, or whose parts can be compared."""
        if self.fields is not None:
            return _class_name(self.value)
        return self.key if self.rows is None else "[]"


BLANK = ComparedValue(None, b"")
"""The node of an omitted field or row."""


@dataclass(slots=True)
class Comparer:
    """The rules under which two values agree.

    Attributes:
        task: The second argument of the user's keys.
        is_typed: False for values from a table, in which a number or date may be text and a record
            has no class.
        similar_classes: The texts that are compared exactly. See `find_similar_classes`.
    """

    task: object
    is_typed: bool = True
    similar_classes: frozenset[str] = frozenset()

    def of_output(self, output: Any, key: Key | None = None) -> ComparedValue:
        """Return the node of an output. `key` must satisfy `compares_fields`.

        Raises:
            LookupError: The output lacks a field that `key` requires.
            OutputNotEncodable: The output or the result of a field's key is not data.
        """
        return self._node(output, key if isinstance(key, FieldKeys) else None, in_record=False)

    def _node(self, value: Any, overrides: FieldKeys | None, *, in_record: bool) -> ComparedValue:
        if (fields := fields_of(value)) is not None:
            return self._record(value, fields, overrides)
        arrange = sorted if overrides and overrides.ignores_order else list
        if isinstance(value, list) and value and all(fields_of(row) is not None for row in value):
            rows = [self._node(row, overrides, in_record=in_record) for row in value]
            key = _digest("rows", arrange(row.key for row in rows))
            return ComparedValue(value, key, rows=rows, overrides=overrides)
        if isinstance(value, (list, tuple, deque, Set)):
            items = [self._node(item, overrides, in_record=in_record).key for item in value]
            key = _digest("items", sorted(items) if isinstance(value, Set) else arrange(items))
            return ComparedValue(value, key if items or not in_record else b"")
        if overrides is not None and overrides.keys and value is not None:
            raise LookupError(f"keys.fields: the output has no field {min(overrides.keys)!r}")
        if in_record:
            return ComparedValue(value, self._plain_field(value))
        if _is_text(value) and value not in self.similar_classes:
            return ComparedValue(value, canonical_bytes(value.strip()))
        return ComparedValue(value, canonical_bytes(value, self.is_typed))

    def _plain_field(self, value: Any) -> bytes:
        if _is_text(value):
            if value in self.similar_classes:
                return _digest("class", canonical_bytes(value))
            # A table's known answers are typed by people, in any case.
            text = fold_words(value) if self.is_typed else fold_text(value)
            return _encode(text.encode(errors="surrogatepass")) if text else b""
        if value is None:
            return b""
        key = canonical_bytes(value, self.is_typed)
        if self.is_typed or isinstance(value, bytes):
            return key
        written = msgspec.msgpack.decode(key)
        is_text = isinstance(written, bytes)
        return self._plain_field(written.decode(errors="surrogateescape")) if is_text else key

    def _record(
        self, value: Any, fields: Mapping[Any, Any], overrides: FieldKeys | None
    ) -> ComparedValue:
        kind = _class_name(value)
        if hidden := _hidden_fields(value.__class__):
            generated = hidden - value.model_fields_set - {*(overrides.keys if overrides else ())}
            fields = {name: item for name, item in fields.items() if name not in generated}
        if overrides is None:
            nodes = {name: self._field(item, None) for name, item in fields.items()}
        else:
            # A dict may omit a blank field, but a misspelled selection would compare nothing.
            missing = overrides.keys.keys() - fields.keys()
            if missing and (kind or not overrides.compares_others):
                raise LookupError(f"keys.fields: the output has no field {min(missing)!r}")
            nodes = {
                name: self._field(item, overrides.key_of(name))
                for name, item in fields.items()
                if overrides.compares(name)
            }
        filled = sorted(
            (canonical_bytes(name, self.is_typed), node.key)
            for name, node in nodes.items()
            if node.key
        )
        key = _digest(kind if self.is_typed else "", filled)
        return ComparedValue(value, key, nodes, overrides=overrides)

    def _field(self, value: Any, key: Key | None) -> ComparedValue:
        if value is None or (key is None and type(value) in (str, int, float)):
            return ComparedValue(value, self._plain_field(value))
        if key is None or isinstance(key, FieldKeys):
            node = self._node(value, key, in_record=True)
            return ComparedValue(value, b"") if node.key == _BLANK_DICT else node
        if (found := key(value, self.task)) is not None:
            return ComparedValue(value, _digest("key", canonical_bytes(found, is_typed=True)))
        is_blank = isinstance(value, str) and not value.strip()
        return ComparedValue(value, b"" if is_blank else canonical_bytes(value, self.is_typed))


def _is_text(value: object) -> bool:
    return isinstance(value, str) and not isinstance(value, Enum)


def _class_name(record: object) -> str:
    return "" if isinstance(record, Mapping) else type(record).__qualname__


def _digest(kind: str, content: object) -> bytes:
    return digest(_encode((kind, content)))


_BLANK_DICT = _digest("", [])


@functools.lru_cache(maxsize=1024)
def _hidden_fields(kind: type) -> frozenset[str]:
    """Return the fields of a pydantic model that no voter sees, and that a factory fills."""
    return frozenset(
        name
        for name, field in getattr(kind, "model_fields", {}).items()
        if field.default_factory
        and any(type(mark).__name__ == "SkipJsonSchema" for mark in field.metadata)
    )
