"""Values as bytes, and back exactly as they were: msgpack, with extension types for values that
JSON does not have. No pickle.

`encode_output` and `decode_output` are for all values that go into a log: outputs and the inputs of
tasks. Which class an instance gets back is the business of `declared`; how it is taken apart and
put together that of `instances`.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import enum
import types
import zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain
from operator import itemgetter
from typing import Any, Protocol

import msgspec
from msgspec.msgpack import Ext

from agentraft_ray._values.instances import (
    OF_TEXT,
    Misfit,
    builder_of,
    builtin_of,
    builtin_value,
    extended,
    family_of,
    is_url,
    json_value,
    kept_as,
    python_scalar,
    splitter_of,
)
from agentraft_ray.checkpoint.encryption import Cipher, EncryptingCipher, NoCipher
from agentraft_ray.errors import LogCorrupted, OutputNotEncodable

__all__ = [
    "NESTING_MAX",
    "Cipher",
    "Classes",
    "Codec",
    "EncryptingCipher",
    "Kept",
    "NoCipher",
    "as_first_written",
    "decode_output",
    "encode_output",
    "is_kept",
    "output_as_json",
    "taken_apart",
]

NESTING_MAX = 200
"""Levels of containers in one value, an instance of a class counts twice; well below where C code
or Python runs out of stack.
"""

_PATH_CHARS_MAX = 200
_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_JSON_LIKE = _SCALARS | {list, dict}
_KEYS = frozenset({str, int})
# A string may hold a lone surrogate, and an integer may not fit 64 bits.
_UNCHECKED = _SCALARS - _KEYS
_INT_MIN, _INT_MAX = -(2**63), 2**64 - 1

# The extension types. A number never changes its meaning: logs live longer than releases.
(
    _TUPLE,
    _SET,
    _FROZENSET,
    _PAIRS,
    _TEXT,
    _MOMENT,
    _DURATION,
    _INSTANCE,
    _MEMBER,
    _EXTENDED,
    _COLLECTION,
) = range(1, 12)
_OF_CLASSES = frozenset({_INSTANCE, _MEMBER, _EXTENDED})

_KINDS = dict(
    enumerate(
        (
            "tuple",
            "set",
            "frozenset",
            "pairs",
            "text",
            "moment",
            "duration",
            "instance",
            "member",
            "extended",
            "collection",
        ),
        1,
    )
)

_TEXTS: dict[type, str] = {kind: kind.__name__ for kind in OF_TEXT}
_TEXT_KINDS: dict[str, Callable[[str], Any]] = {name: kind for kind, name in _TEXTS.items()}
_COLLECTIONS: dict[type, str] = {
    kind: kind.__name__ for kind in (OrderedDict, Counter, defaultdict, deque, bytearray)
}
_FACTORIES = {kind.__name__: kind for kind in (int, float, str, list, dict, set)}

_ADVICE: tuple[tuple[Any, str], ...] = (
    (types.CoroutineType, "await it before you return it"),
    ((Iterator, Generator, types.AsyncGeneratorType), "collect it into a list"),
    (complex, "return the two parts"),
    (memoryview, "make bytes of it"),
    (types.FunctionType, "return data, not code"),
)


_AS_DATA = {"tolist": ".tolist()", "to_dicts": ".to_dicts()", "iterrows": '.to_dict("records")'}
"""What arrays and tables have, and how each is made plain data."""


class Classes(Protocol):
    """Which classes values may have, and what each is called in the bytes."""

    def name_of(self, kind: type) -> str | None:
        """The name of a class; None for one that could not be found again: its instances are
        written as plain data.
        """

    def find(self, name: str) -> type | None:
        """The class of that name. It must never import anything."""


class _Refused(Exception):
    """A value that cannot be written. The path to it grows while the exception passes through what
    is around it.
    """

    def __init__(self, why: str) -> None:
        super().__init__(why)
        self.why = why
        self.path = ""


class Codec:
    """Writes values and reads them back. Without `classes`, instances are read as the plain data of
    their fields.

    With `sort_keys`, equal dicts have equal bytes, and come back with their keys in order.
    """

    def __init__(self, classes: Classes | None = None, *, sort_keys: bool = False) -> None:
        self._classes = classes
        self._sort_keys = sort_keys
        self._read = msgspec.msgpack.Decoder(ext_hook=self._restored).decode

    def encode(self, value: Any) -> bytes:
        """`value` as bytes; see `encode_output`."""
        try:
            # First of all, as it finds out at once that a value contains itself.
            data = _write(value)
            if type(value) in _SCALARS or (not self._sort_keys and _is_json_like(value)):
                return data
        except (TypeError, ValueError, OverflowError, AttributeError, RecursionError):
            # It takes more than msgpack has.
            pass
        try:
            return _write(self._tree(value, 0))
        except _Refused as refused:
            raise _not_encodable(refused.path, refused.why) from None
        except RecursionError:
            raise _not_encodable("", _TOO_DEEP) from None

    def decode(self, data: bytes) -> Any:
        """The value; see `decode_output`. Raises Misfit where the class of an instance has changed
        since it was written.
        """
        try:
            return self._read(data)
        except Misfit:
            raise
        except (
            msgspec.MsgspecError,
            ValueError,
            TypeError,
            LookupError,
            ArithmeticError,
            AttributeError,
            RecursionError,
        ) as error:
            raise LogCorrupted(
                f"an output in the log is not what was written ({error}): restore it, or fork the "
                "run before it"
            ) from None

    # --- writing ---

    def _tree(self, value: Any, depth: int) -> Any:
        """What msgpack writes for a value."""
        kind = type(value)
        if kind in _SCALARS:
            return _scalar(value)
        if depth >= NESTING_MAX:
            raise _Refused(_TOO_DEEP)
        if kind is list:
            return self._items(value, depth)
        if kind is dict:
            return self._mapping(value, depth)
        if kind is tuple:
            return Ext(_TUPLE, _write(self._items(value, depth)))
        if kind in _COLLECTIONS:
            return Ext(_COLLECTION, _write([_COLLECTIONS[kind], self._collected(value, depth)]))
        if kind is set or kind is frozenset:
            # The same bytes for the same set.
            items = sorted(map(_write, self._items(value, depth, "{{{}}}".format)))
            return Ext(
                _SET if kind is set else _FROZENSET, _write([msgspec.Raw(item) for item in items])
            )
        return self._special(value, kind, depth)

    def _special(self, value: Any, kind: type, depth: int) -> Any:
        name = None if self._classes is None else self._classes.name_of(kind)
        if issubclass(kind, enum.Enum):
            inner = self._tree(value.value, depth + 1)
            return inner if name is None else Ext(_MEMBER, _write([name, value.name, inner]))
        if family_of(kind) is not None:
            return self._instance(value, kind, name, depth + 1)
        if builtin_of(kind) is None:
            return _standard(value, kind)
        inner = self._tree(builtin_value(value), depth)
        attributes = (
            [self._tree(dict(vars(value)), depth + 1)]
            if name is not None and getattr(value, "__dict__", None)
            else []
        )
        return inner if name is None else Ext(_EXTENDED, _write([name, inner, *attributes]))

    def _instance(self, value: Any, kind: type, name: str | None, depth: int) -> Any:
        try:
            fields, rest = splitter_of(kind)(value)
        except (TypeError, ValueError, AttributeError, RecursionError) as error:
            raise _Refused(
                f"cannot be taken apart ({type(error).__name__}: {error}): return plain data"
            ) from None
        if name is None and isinstance(value, tuple):
            return self._tree(tuple(fields.values()), depth)
        self._convert(fields, fields.items(), depth, _field_place)
        if name is None:
            return fields
        if rest and type(rest[-1]) is dict:
            rest[-1] = self._tree(rest[-1], depth + 1)
        return Ext(_INSTANCE, _write([name, fields, *rest]))

    def _items(
        self, items: Iterable[Any], depth: int, place: Callable[[Any], str] = "[{}]".format
    ) -> list[Any]:
        written = list(items)
        self._convert(written, enumerate(written), depth, place)
        return written

    def _mapping(self, value: dict[Any, Any], depth: int, *, has_order: bool = False) -> Any:
        written = value.copy()
        if self._sort_keys and not has_order:
            keys = self._keys(written, depth)
            written = dict(
                pair
                for _, pair in sorted(
                    zip(map(_write, keys), written.items(), strict=True), key=itemgetter(0)
                )
            )
        if all(_is_plain_key(key) for key in written if type(key) is not str or not key.isascii()):
            self._convert(written, written.items(), depth, _item_place)
            return written
        items = self._items(
            written.values(), depth, lambda position: f"[{list(written)[position]!r:.50}]"
        )
        return Ext(
            _PAIRS,
            _write(list(chain.from_iterable(zip(self._keys(written, depth), items, strict=True)))),
        )

    def _keys(self, value: dict[Any, Any], depth: int) -> list[Any]:
        return self._items(value, depth, lambda position: f"[key {list(value)[position]!r:.50}]")

    def _convert(
        self,
        container: Any,
        entries: Iterable[tuple[Any, Any]],
        depth: int,
        place: Callable[[Any], str],
    ) -> None:
        """Replace the items of a list or dict that msgpack cannot write as they are.

        `entries` are the container's keys and items. `place` formats a key, and is called only for
        an error.
        """
        for key, item in entries:
            kind = type(item)
            if (
                item.isascii()
                if kind is str
                else _INT_MIN <= item <= _INT_MAX
                if kind is int
                else kind in _UNCHECKED
            ):
                continue
            try:
                container[key] = self._tree(item, depth + 1)
            except _Refused as refused:
                refused.path = place(key) + refused.path
                raise

    def _collected(self, value: Any, depth: int) -> Any:
        if isinstance(value, dict):
            content = self._mapping(dict(value), depth, has_order=isinstance(value, OrderedDict))
            return (
                [getattr(value.default_factory, "__name__", ""), content]
                if isinstance(value, defaultdict)
                else content
            )
        return (
            bytes(value)
            if isinstance(value, bytearray)
            else [value.maxlen, self._items(value, depth)]
        )

    # --- reading ---

    def _restored(self, code: int, data: memoryview) -> Any:
        content = self._read(data)
        if code in _OF_CLASSES:
            return self._of_a_class(code, *content)
        if code not in _SIMPLE:
            raise ValueError(f"extension type {code} is unknown to this release")
        return _SIMPLE[code](content)

    def _of_a_class(self, code: int, name: str, content: Any, *rest: Any) -> Any:
        kind = None if self._classes is None else self._classes.find(name)
        if kind is None and self._classes is not None:
            raise Misfit(
                (
                    "",
                    (
                        f"it is {_a(name)}, and the step neither declares nor uses such a class "
                        "any more"
                    ),
                )
            )
        if code == _EXTENDED:
            return content if kind is None else extended(kind, content, *rest)
        if code == _MEMBER:
            return rest[0] if kind is None else _member(kind, content, rest[0])
        return content if kind is None else builder_of(kind)(content, rest)


def encode_output(value: Any, wanted: Any = None) -> bytes:
    """`value` as bytes, the same on every store. The same value gives the same bytes.

    `wanted` = the `OutputType` of the step that returned it (see `runtime.outputs`), None for the
    inputs of a task. docs/reference/values.md lists what is kept, and what is refused.

    Raises:
        OutputNotEncodable: for what cannot come back; `field` is the path to it, such as
            ``output["rows"][3].when``.
    """
    data: bytes = _PLAIN.encode(value) if wanted is None else wanted.encode(value)
    return data


def decode_output(data: bytes, wanted: Any = None) -> Any:
    """The value that `data` was made of, always a fresh object; no constructor, validator or hook
    of a user's class runs.

    `wanted` as for `encode_output`; without it, instances are read as plain data.

    Raises:
        LogCorrupted: the bytes are nothing that was written by `encode_output`.
        OutputMismatch: the value does not fit the class that the step declares now.
    """
    return _PLAIN.decode(data) if wanted is None else wanted.decode(data)


@dataclasses.dataclass(frozen=True, slots=True)
class Kept:
    """A value that JSON does not know, as its bytes have it: `kind` = "tuple", "set", "instance"
    ..., `content` = what it is written as.
    """

    kind: str
    content: Any


def taken_apart(data: bytes) -> Any:
    """The complete contents of a value's bytes, unchanged: for approvals, where a person must see
    all of it. Raises LogCorrupted.
    """

    def kept(code: int, inner: memoryview) -> Kept:
        return Kept(_KINDS[code], read(inner))

    read = msgspec.msgpack.Decoder(ext_hook=kept).decode
    try:
        return read(data)
    except (msgspec.MsgspecError, LookupError, RecursionError) as error:
        raise LogCorrupted(
            f"an output in the log is not what was written ({error}): restore it, or fork the run "
            "before it"
        ) from None


def as_first_written(data: bytes) -> bytes | None:
    """The bytes that the first release made of the same value, which had texts for dates and lists
    for tuples; None where it made none.
    """
    try:
        return _write(decode_output(data))
    except (TypeError, ValueError, OverflowError):
        return None


_write = msgspec.msgpack.Encoder().encode
_TOO_DEEP = (
    f"is nested more than {NESTING_MAX} levels deep or contains itself: return something flatter"
)


def _is_json_like(value: Any) -> bool:
    """Whether msgpack alone can write a value and bring it back: what JSON knows, bytes, and whole
    numbers as keys.

    Goes down level by level, so that scalars, which most values are, are looked at in C.
    """
    level: list[Any] = [value]
    for _ in range(NESTING_MAX):
        inside: list[Iterable[Any]] = []
        for item in level:
            kind = type(item)
            if kind is dict:
                if not _KEYS.issuperset(map(type, item)):
                    return False
                inside.append(item.values())
            elif kind is list:
                inside.append(item)
            elif kind not in _SCALARS:
                return False
        below = inside[0] if len(inside) == 1 else list(chain.from_iterable(inside))
        if _SCALARS.issuperset(map(type, below)):
            return True
        level = below  # type: ignore[assignment]
    return False


def _scalar(value: Any) -> Any:
    """A number or text as msgpack can hold it."""
    if type(value) is int and not _INT_MIN <= value <= _INT_MAX:
        return Ext(_TEXT, _write(["int", hex(value)]))
    if type(value) is str and not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            raise _Refused(
                "contains a lone surrogate, which is no text: decode the bytes with "
                "errors='replace'"
            ) from None
    return value


def _is_plain_key(key: Any) -> bool:
    """Return True if msgpack can write this key of a dict as it is."""
    return type(key) in _KEYS and _scalar(key) is key


_field_place = ".{}".format


def _item_place(key: str | int) -> str:
    return f'["{key}"]' if type(key) is str else f"[{key}]"


def _member(kind: Any, name: str | None, value: Any) -> Any:
    """The member of an enum, by its name; what is made of several flags has none, or one that is no
    member's.
    """
    if name in kind.__members__:
        return kind.__members__[name]
    if issubclass(kind, enum.Flag):
        return kind(value)
    raise Misfit(("", f"{kind.__name__} has no member {name!r} any more"))


# --- the standard library's values ---


def _standard(value: Any, kind: type) -> Any:
    value = python_scalar(value)
    if type(value) in _SCALARS:
        return _scalar(value)
    if isinstance(value, dt.date):
        return Ext(
            _MOMENT, _write(_moment(value) if isinstance(value, dt.datetime) else [_day(value)])
        )
    if isinstance(value, dt.time):
        plain = dt.time(
            value.hour, value.minute, value.second, value.microsecond, value.tzinfo, fold=value.fold
        )
        return Ext(_MOMENT, _write([plain.isoformat(), *_zone(plain)]))
    if isinstance(value, dt.timedelta):
        _refuse_nanoseconds(value)
        parts = [
            part.__get__(value)
            for part in (dt.timedelta.days, dt.timedelta.seconds, dt.timedelta.microseconds)
        ]
        return Ext(_DURATION, _write(parts))
    for known, name in _TEXTS.items():
        if isinstance(value, known):
            return Ext(_TEXT, _write([name, str(value)]))
    if is_url(kind):
        return Ext(_TEXT, _write([kind.__name__, str(value)]))
    raise _Refused(_unknown_kind(value))


def _day(value: dt.date) -> str:
    return dt.date(value.year, value.month, value.day).isoformat()


def _moment(value: dt.datetime) -> list[Any]:
    """A date and time with its offset and its zone: that of a subclass, too, as libraries for
    tables have them.
    """
    if value != value:  # noqa: PLR0124 - pandas' "not a time" is a datetime by its class
        raise _Refused("is no time: return None in its place")
    _refuse_nanoseconds(value)
    parts = (
        value.year,
        value.month,
        value.day,
        value.hour,
        value.minute,
        value.second,
        value.microsecond,
    )
    plain = dt.datetime(*parts, tzinfo=value.tzinfo, fold=value.fold)
    return [plain.isoformat(), *_zone(plain)]


def _refuse_nanoseconds(value: Any) -> None:
    if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0):
        raise _Refused(
            "has nanoseconds, which Python's own times do not have: round it to microseconds"
        )


def _zone(value: dt.datetime | dt.time) -> list[Any]:
    """[key or name of the time zone, whether it is a key, fold], as far as there is something to
    say.
    """
    key = "" if value.tzinfo is None else _zone_key(value.tzinfo)
    if key:
        return [key, True, value.fold]
    offset, name = value.utcoffset(), value.tzname() or ""
    if offset is None or name == dt.timezone(offset).tzname(None):
        name = ""
    return [name, False, value.fold] if name or value.fold else []


def _zone_key(zone: dt.tzinfo) -> str:
    """Under which name any process finds a time zone again; also for those of pytz, pendulum and
    dateutil.
    """
    if isinstance(zone, dt.timezone):
        return ""
    key = (
        getattr(zone, "key", None)
        or getattr(zone, "zone", None)
        or str(getattr(zone, "_filename", "")).partition("zoneinfo/")[2]
    )
    try:
        return zoneinfo.ZoneInfo(key).key if isinstance(key, str) and key else ""
    except (zoneinfo.ZoneInfoNotFoundError, ValueError):
        return ""


def _read_moment(parts: list[Any]) -> Any:
    text, *zoned = parts
    if ":" not in text:
        return dt.date.fromisoformat(text)
    found: Any = dt.datetime.fromisoformat(text) if "T" in text else dt.time.fromisoformat(text)
    if not zoned:
        return found
    zone, is_key, fold = zoned
    found = found.replace(fold=fold)
    if is_key:
        return _in_zone(found, zone)
    return found.replace(tzinfo=dt.timezone(found.utcoffset(), zone)) if zone else found


def _in_zone(found: Any, key: str) -> Any:
    """With its zone; with its offset alone where this machine has no such zone, or other rules for
    it.
    """
    try:
        there = found.replace(tzinfo=zoneinfo.ZoneInfo(key))
    except (zoneinfo.ZoneInfoNotFoundError, ValueError):
        return found
    return there if found.tzinfo is None or there.utcoffset() == found.utcoffset() else found


def _read_text(parts: list[str]) -> Any:
    name, text = parts
    if name == "int":
        return int(text, 16)
    kind = _TEXT_KINDS.get(name) or _url_kind(name)
    return kind(text)


def _read_collection(parts: list[Any]) -> Any:
    name, content = parts
    match name:
        case "deque":
            return deque(content[1], content[0])
        case "bytearray":
            return bytearray(content)
        case "Counter":
            return Counter(content)
        case "defaultdict":  # with a function of the user's it has none: code does not travel
            return defaultdict(_FACTORIES.get(content[0]), content[1])
        case _:
            return OrderedDict(content)


def _read_pairs(items: list[Any]) -> dict[Any, Any]:
    return dict(zip(map(_as_key, items[::2]), items[1::2], strict=True))


def _as_key(item: Any) -> Any:
    """What can be a key in place of an instance that is read as plain data: the values of its
    fields.
    """
    if isinstance(item, dict):
        return tuple(map(_as_key, item.values()))
    return tuple(map(_as_key, item)) if isinstance(item, (tuple, list)) else item


def _read_set(kind: Callable[[list[Any]], Any]) -> Callable[[list[Any]], Any]:
    """A set; of instances that are read as plain data it is a list, as a set can hold no dicts."""

    def read(items: list[Any]) -> Any:
        return items if any(isinstance(item, dict) for item in items) else kind(items)

    return read


_SIMPLE: dict[int, Callable[[Any], Any]] = {
    _TUPLE: tuple,
    _SET: _read_set(set),
    _FROZENSET: _read_set(frozenset),
    _PAIRS: _read_pairs,
    _TEXT: _read_text,
    _MOMENT: _read_moment,
    _DURATION: lambda parts: dt.timedelta(*parts),
    _COLLECTION: _read_collection,
}


def is_kept(kind: type) -> bool:
    """Whether there can be values of a type, or of one below it, that are written as what they are.
    Data classes aside.
    """
    standard = (*_SCALARS, *_TEXTS, *_COLLECTIONS, dt.date, dt.time, dt.timedelta)
    return (
        builtin_of(kept_as(kind)) is not None
        or is_url(kind)
        or any(issubclass(one, kind) or issubclass(kind, one) for one in standard)
    )


def _url_kind(name: str) -> Callable[[str], Any]:
    from pydantic import networks  # noqa: PLC0415 - a log may hold one where nothing has imported it yet

    kind = getattr(networks, name, None)
    if not isinstance(kind, type) or not is_url(kind):
        raise ValueError(f"{name!r:.100} is no kind of value")
    return kind


# --- naming what cannot be kept ---


def _not_encodable(path: str, why: str) -> OutputNotEncodable:
    path = f"output{path}"
    short = (
        path
        if len(path) <= _PATH_CHARS_MAX
        else f"{path[: _PATH_CHARS_MAX // 2]}...{path[-_PATH_CHARS_MAX // 2 :]}"
    )
    return OutputNotEncodable(f"{short} {why}", field=short)


def _unknown_kind(item: Any) -> str:
    kind = type(item)
    name = (
        kind.__qualname__
        if kind.__module__ == "builtins"
        else f"{kind.__module__}.{kind.__qualname__}"
    )
    advice = next((advice for kinds, advice in _ADVICE if isinstance(item, kinds)), None)
    if advice is None:
        calls = [call for method, call in _AS_DATA.items() if hasattr(kind, method)]
        advice = (
            f"call its {calls[0]}"
            if calls
            else "return plain data, a dataclass or a pydantic model"
        )
    return f"is a {name}, which cannot be stored: {advice}"


def _a(name: str) -> str:
    return f"an {name}" if name[:1] in "AEIOU" else f"a {name}"


_PLAIN = Codec()


def output_as_json(output: Any) -> Any:
    """An output of any class as plain data for JSON. Raises OutputNotEncodable for a value that no
    step can return.
    """
    return json_value(decode_output(encode_output(output)))
