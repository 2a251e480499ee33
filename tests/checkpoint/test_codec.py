"""What a step may return, how it comes back, and that encrypted bytes decrypt only where they
belong.
"""

from __future__ import annotations

import base64
import collections
import contextlib
import dataclasses
import datetime as dt
import decimal
import enum
import math
import os
import pathlib
import subprocess
import sys
import types
import zoneinfo
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agentraft_ray._runtime.outputs import OutputType
from agentraft_ray.checkpoint._codec import (
    NESTING_MAX,
    Cipher,
    EncryptingCipher,
    NoCipher,
    as_first_written,
    decode_output,
    encode_output,
)
from agentraft_ray.errors import InvalidConfig, LogCorrupted, OutputMismatch, OutputNotEncodable

numpy = pytest.importorskip("numpy")


@dataclasses.dataclass
class Row:
    name: str
    when: Any = None


@dataclasses.dataclass(slots=True, frozen=True)
class Table:
    rows: list[Row]
    _note: str = ""


class Point(NamedTuple):
    x: int
    y: int


class Color(enum.Enum):
    RED = "red"


class Packed(msgspec.Struct, tag="packed", rename="camel"):
    page_count: int


class Report(pydantic.BaseModel):
    title: str = pydantic.Field(alias="Title")
    link: pydantic.HttpUrl | None = None
    rows: list[Row] = []

    @pydantic.computed_field
    @property
    def size(self) -> int:
        return len(self.rows)


class Note(pydantic.BaseModel):
    text: str


class Open(pydantic.BaseModel, extra="allow", alias_generator=str.upper):
    data: bytes = b""


class Text(str):  # noqa: SLOT000
    def __str__(self) -> str:
        return "something else"


class Count(int):
    pass


class Data(bytes):
    pass


class Stamp(dt.datetime):
    """As libraries for tables have one."""


# --- values that need no class ---

texts = st.text(st.characters(exclude_categories=["Cs"]))
scalars = (
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | texts | st.binary()
)
zones = (
    st.none()
    | st.timezones()
    | st.builds(
        lambda seconds: dt.timezone(dt.timedelta(seconds=seconds)), st.integers(-80_000, 80_000)
    )
)
hashable = st.recursive(
    scalars
    | st.datetimes(timezones=zones)
    | st.dates()
    | st.times(timezones=zones)
    | st.timedeltas()
    | st.decimals(allow_nan=False)
    | st.fractions()
    | st.uuids()
    | st.ip_addresses()
    | st.builds(pathlib.Path, st.sampled_from(["a", "/b/c", "."]))
    | st.sampled_from(Color),
    lambda inner: st.tuples(inner) | st.tuples(inner, inner) | st.frozensets(inner, max_size=3),
    max_leaves=6,
)
values = st.recursive(
    hashable,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(texts | st.integers(-9, 9), inner, max_size=4)
        | st.dictionaries(hashable, inner, max_size=3)
        | st.sets(hashable, max_size=3)
        | st.builds(collections.deque, st.lists(inner, max_size=3), st.just(7))
        | st.builds(Row, texts, inner)
        | st.builds(
            lambda rows, note: Table([Row("", row) for row in rows], note),
            st.lists(inner, max_size=2),
            texts,
        )
        | st.builds(Point, st.integers(), st.integers())
        | st.builds(Packed, st.integers())
        | st.builds(
            lambda title, more: Open.model_construct(data=title, more=more), st.binary(), inner
        )
    ),
    max_leaves=12,
)


def silent(ctx):  # type: ignore[no-untyped-def]
    """A step that declares nothing. What it may return is named by this module."""


def written_by(fn: Any, **options: Any) -> OutputType:
    return OutputType(fn, "it", **options)


def declaring(kind: Any, **options: Any) -> OutputType:
    def step(ctx: Any) -> Any: ...

    step.__annotations__["return"] = kind
    return OutputType(step, "it", **options)


def shape(value: Any) -> Any:
    """What `==` does not look at: classes, and the zones of times, at any depth."""
    if isinstance(value, dict):
        return type(value), [(shape(key), shape(item)) for key, item in value.items()]
    if isinstance(value, (list, tuple, collections.deque)):
        return type(value), list(map(shape, value))
    if isinstance(value, (dt.datetime, dt.time)):
        return repr(value)
    if dataclasses.is_dataclass(value):
        return type(value), [
            shape(getattr(value, field.name)) for field in dataclasses.fields(value)
        ]
    return type(value)


@given(values)
@settings(max_examples=150, deadline=None)
def test_a_value_comes_back_equal_and_of_the_same_classes_and_writes_the_same_bytes_again(
    value: Any,
) -> None:
    kind = written_by(silent)
    data = encode_output(value, kind)
    back = decode_output(data, kind)
    assert back == value
    assert shape(back) == shape(value)
    assert encode_output(back, kind) == data
    decode_output(data)  # those who do not know the classes can read it as well


@given(values, st.sampled_from([object(), iter([1]), 1j, "\ud800"]))
@settings(max_examples=40, deadline=None)
def test_whatever_is_around_it_a_bad_value_is_refused_with_its_path(value: Any, bad: Any) -> None:
    with pytest.raises(OutputNotEncodable) as caught:
        encode_output({"before": value, "bad": [value, bad]})
    assert caught.value.field == 'output["bad"][1]'


@given(
    st.binary(max_size=60)
    | st.builds(
        lambda code, data: msgspec.msgpack.encode(msgspec.msgpack.Ext(code, data)),
        st.integers(1, 12),
        st.binary(),
    )
)
@settings(max_examples=250, deadline=None)
def test_bytes_that_are_no_output_never_do_more_than_raise_log_corrupted(data: bytes) -> None:
    with contextlib.suppress(LogCorrupted):
        decode_output(data)
    with contextlib.suppress(LogCorrupted, OutputMismatch):
        decode_output(data, written_by(silent))


@pytest.mark.parametrize(
    "value", [math.inf, -math.inf, 0.0, -0.0, 5e-324, True, 1, 2**64, -(2**63) - 1]
)
def test_numbers_keep_their_value_and_kind(value: Any) -> None:
    back = decode_output(encode_output(value))
    assert type(back) is type(value)
    assert math.copysign(1, back) == math.copysign(1, value)
    assert back == value


def test_nan_survives() -> None:
    assert math.isnan(decode_output(encode_output([math.nan]))[0])


def test_order_of_a_dict_is_kept_and_that_of_a_set_does_not_count() -> None:
    assert list(decode_output(encode_output({"z": 1, "a": 2, 3: 4}))) == ["z", "a", 3]
    assert encode_output({"b", "a", "c"}) == encode_output({"c", "b", "a"})


def test_what_earlier_releases_wrote_is_read_as_they_read_it() -> None:
    old = msgspec.msgpack.encode
    moment = dt.datetime(2026, 1, 2, 3, 4, 5, tzinfo=dt.timezone(dt.timedelta(hours=2)))
    assert decode_output(old(moment)) == moment
    assert decode_output(old([dt.date(2026, 1, 2), decimal.Decimal("1.50"), (1, 2)])) == [
        "2026-01-02",
        "1.50",
        [1, 2],
    ]
    value = {
        "at": moment,
        "day": dt.date(2026, 1, 2),
        "pair": (1, 2),
        "sum": decimal.Decimal("1.50"),
        "row": Row("a", 1),
    }
    assert as_first_written(encode_output(value)) == old(value)
    assert decode_output(old(Table([Row("a", 1)], "n")), declaring(Table)) == Table(
        [Row("a", 1)], "n"
    )
    assert decode_output(old(Packed(3)), declaring(Packed)) == Packed(3)
    assert decode_output(
        old({"title": "t", "link": None, "rows": []}), declaring(Report)
    ) == Report(Title="t")


def test_classes_that_extend_a_text_or_a_number_are_kept_where_the_step_knows_them() -> None:
    value = [Text("a"), Count(3), Data(b"x"), {Text("k"): 1}]
    assert [type(item) for item in decode_output(encode_output(value))[:3]] == [str, int, bytes]
    back = decode_output(encode_output(value, written_by(silent)), written_by(silent))
    assert shape(back) == shape(value)
    assert str(back[0]) == "something else"


@dataclasses.dataclass(frozen=True)
class Fixed:
    name: str
    within: Fixed | None = None


def test_what_libraries_for_tables_return_is_taken_as_what_it_is() -> None:
    numbers = [
        numpy.float64(0.5),
        numpy.float32(0.5),
        numpy.int64(2),
        numpy.bool_(True),
        numpy.datetime64("2026-01-02"),
    ]
    value = [*numbers, {numpy.int64(3): "three"}, numpy.str_("a"), Stamp(2026, 1, 2, tzinfo=dt.UTC)]
    back = decode_output(encode_output(value, written_by(silent)), written_by(silent))
    assert back == value
    assert [type(item) for item in back] == [
        float,
        float,
        int,
        bool,
        dt.date,
        dict,
        str,
        dt.datetime,
    ]


def test_instances_that_are_read_as_plain_data_can_stand_in_sets_and_be_keys() -> None:
    assert decode_output(encode_output({Fixed("a", Fixed("b"))})) == [
        {"name": "a", "within": {"name": "b", "within": None}}
    ]
    assert decode_output(encode_output({Fixed("a", Fixed("b")): 1})) == {("a", ("b", None)): 1}


def test_a_zone_that_another_library_made_is_kept_under_its_name() -> None:
    class Zone(dt.tzinfo):
        zone = "Europe/Berlin"

        def utcoffset(self, moment: Any) -> dt.timedelta:
            return dt.timedelta(hours=1)

        def tzname(self, moment: Any) -> str:
            return "CET"

        def dst(self, moment: Any) -> None: ...

    back = decode_output(encode_output(dt.datetime(2026, 3, 1, 0, 30, tzinfo=Zone())))
    assert back.tzinfo == zoneinfo.ZoneInfo("Europe/Berlin")
    Zone.zone = "Nowhere/Else"
    back = decode_output(encode_output(dt.datetime(2026, 3, 1, 0, 30, tzinfo=Zone())))
    assert (back.isoformat(), back.tzname()) == ("2026-03-01T00:30:00+01:00", "CET")


def test_decoding_makes_fresh_objects_each_time() -> None:
    data = encode_output({"rows": [[1]]})
    one, other = decode_output(data), decode_output(data)
    one["rows"][0].append(2)
    assert other == decode_output(data) == {"rows": [[1]]}


# --- refused by name ---


class Nothing(dt.datetime):
    """As pandas has it: a datetime that is none."""

    def __ne__(self, other: object) -> bool:
        return True


class Frame:
    """As pandas has it: a table."""

    def iterrows(self) -> Any: ...


class Precise(dt.datetime):
    nanosecond = 7


@pytest.mark.parametrize(
    ("value", "field", "words"),
    [
        (
            {"rows": [0, 1, 2, Row("a", iter(()))]},
            'output["rows"][3].when',
            "collect it into a list",
        ),
        (types.MappingProxyType({}), "output", "plain data"),
        ({"a": [object()]}, 'output["a"][0]', "object"),
        ([numpy.zeros(2)], "output[0]", ".tolist()"),
        (Frame(), "output", '.to_dict("records")'),
        ([numpy.complex64(2)], "output[0]", ".tolist()"),
        ([numpy.datetime64("2026-01-01T00:00:00.123456789")], "output[0]", ".tolist()"),
        (["ok", "\ud800"], "output[1]", "lone surrogate"),
        ({"\udfff": 1}, "output", "lone surrogate"),
        (Table([Row("a"), Row("b", open)]), "output.rows[1].when", "return"),
        (Point(1, object()), "output[1]", "object"),  # type: ignore[arg-type]
        (Note.model_construct(text=object()), "output.text", "object"),
        ((item for item in "abc"), "output", "collect it into a list"),
        (1 + 2j, "output", "two parts"),
        (Row, "output", "cannot be"),
        ([msgspec.Raw(b"\x01")], "output[0]", "cannot be stored"),
        ([msgspec.msgpack.Ext(5, b"")], "output[0]", "cannot be stored"),
        (ValueError("no"), "output", "ValueError"),
        ([Nothing(2026, 1, 1)], "output[0]", "None"),
        ([Precise(2026, 1, 1)], "output[0]", "microseconds"),
    ],
)
def test_what_cannot_come_back_is_refused_with_its_path_and_what_to_do(
    value: Any, field: str, words: str
) -> None:
    with pytest.raises(OutputNotEncodable) as caught:
        encode_output(value)
    assert caught.value.field == field
    assert words in str(caught.value)
    assert str(caught.value).startswith(field)


async def test_a_coroutine_is_refused_with_the_advice_to_await_it() -> None:
    async def later() -> None: ...

    waiting = later()
    with pytest.raises(OutputNotEncodable, match="await it"):
        encode_output({"x": waiting})
    await waiting


@pytest.mark.parametrize("levels", [NESTING_MAX + 1, 5_000, 200_000])
def test_too_deep_nesting_is_refused(levels: int) -> None:
    value: Any = 1
    for _ in range(levels):
        value = [value]
    with pytest.raises(OutputNotEncodable, match="levels deep"):
        encode_output(value)
    while isinstance(value, list):  # a deep list must not be freed by recursion either
        value = value.pop()


@pytest.mark.parametrize(
    ("levels", "around"),
    [
        (199, lambda value: {"a": value}),
        (199, lambda value: (value,)),
        (99, lambda value: Row("a", value)),
    ],
)
def test_the_deepest_allowed_nesting_comes_back(levels: int, around: Any) -> None:
    value: Any = 1
    for _ in range(levels):
        value = around(value)
    kind = written_by(silent)
    assert encode_output(decode_output(encode_output(value, kind), kind), kind) == encode_output(
        value, kind
    )


def test_a_value_that_contains_itself_is_refused() -> None:
    loop: list[Any] = []
    loop.extend([loop, loop])
    with pytest.raises(OutputNotEncodable, match="contains itself"):
        encode_output({"a": loop})
    row = Row("a")
    row.when = row
    with pytest.raises(OutputNotEncodable, match="contains itself"):
        encode_output(row)


def test_a_secret_is_refused_and_not_shown() -> None:
    class Login(pydantic.BaseModel):
        word: pydantic.SecretStr

    with pytest.raises(OutputNotEncodable) as caught:
        encode_output(Login(word=pydantic.SecretStr("hunter2")))
    assert caught.value.field == "output.word"
    assert "hunter2" not in str(caught.value)


def test_pydantic_and_cryptography_are_not_imported_unless_they_are_used() -> None:
    code = (
        "import sys; from agentraft_ray.checkpoint._codec import *; "
        "decode_output(encode_output({'a': [1]})); NoCipher();print([m for m in ('pydantic', "
        "'cryptography', 'redis', 'ray') if m in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


# --- seals ---

OLD, NEW = bytes(range(32)), bytes(range(1, 33))
DIGEST = b"d" * 32


def test_a_plain_cipher_changes_nothing() -> None:
    cipher: Cipher = NoCipher()
    assert cipher.decrypt("r", 3, cipher.encrypt("r", 3, b"x")) == b"x"
    assert cipher.decrypt_blob("r", DIGEST, cipher.encrypt_blob("r", DIGEST, b"x")) == b"x"
    assert cipher.blob_name(DIGEST) == DIGEST
    assert cipher.blob_names(DIGEST) == (DIGEST,)


@given(st.binary(max_size=200), st.integers(0, 2**40))
@settings(max_examples=50, deadline=None)
def test_encrypted_bytes_decrypt_to_the_plain_text_and_hide_it(data: bytes, index: int) -> None:
    cipher: Cipher = EncryptingCipher(NEW)
    sealed = cipher.encrypt("run", index, data)
    assert cipher.decrypt("run", index, sealed) == data
    assert sealed != cipher.encrypt("run", index, data)
    assert len(data) < 4 or data not in sealed


def test_encrypted_bytes_decrypt_in_their_own_place_only() -> None:
    cipher = EncryptingCipher(NEW)
    record, blob = (
        cipher.encrypt("run", 5, b"secret"),
        cipher.encrypt_blob("run", DIGEST, b"secret"),
    )
    attempts = [
        lambda: cipher.decrypt("run", 6, record),
        lambda: cipher.decrypt("other", 5, record),
        lambda: cipher.decrypt("run", 5, blob),
        lambda: cipher.decrypt_blob("run", b"e" * 32, blob),
        lambda: cipher.decrypt_blob("other", DIGEST, blob),
        lambda: cipher.decrypt_blob("run", DIGEST, record),
        lambda: cipher.decrypt("run", 5, b""),
        lambda: cipher.decrypt("run", 5, b"plain bytes that nobody sealed at all, long enough"),
        lambda: EncryptingCipher(OLD).decrypt("run", 5, record),
        lambda: NoCipher().decrypt("run", 5, record),
        lambda: NoCipher().decrypt_blob("run", DIGEST, blob),
    ]
    for attempt in attempts:
        with pytest.raises(LogCorrupted) as caught:
            attempt()
        assert "run" in str(caught.value) or "other" in str(caught.value)


def test_every_changed_bit_is_noticed() -> None:
    cipher = EncryptingCipher(NEW)
    sealed = cipher.encrypt("run", 0, b"ab")
    for position in range(len(sealed)):
        forged = bytearray(sealed)
        forged[position] ^= 1
        with pytest.raises(LogCorrupted):
            cipher.decrypt("run", 0, bytes(forged))


def test_after_a_change_of_keys_old_records_still_open_and_new_ones_use_the_new_key() -> None:
    old, both, new = EncryptingCipher(OLD), EncryptingCipher([NEW, OLD]), EncryptingCipher(NEW)
    assert both.decrypt("run", 0, old.encrypt("run", 0, b"x")) == b"x"
    assert new.decrypt("run", 0, both.encrypt("run", 0, b"x")) == b"x"
    assert both.blob_names(DIGEST) == (new.blob_name(DIGEST), old.blob_name(DIGEST))
    assert both.blob_name(DIGEST) == new.blob_name(DIGEST)
    with pytest.raises(LogCorrupted, match="key that was not given"):
        new.decrypt("run", 0, old.encrypt("run", 0, b"x"))


def test_keys_that_share_a_key_id_are_both_tried() -> None:
    first = os.urandom(32)
    want = EncryptingCipher(first)._ids[0]
    second = next(
        key
        for key in (os.urandom(32) for _ in range(100_000))
        if EncryptingCipher(key)._ids[0] == want
    )
    both = EncryptingCipher([first, second])
    assert both.decrypt("run", 0, EncryptingCipher(second).encrypt("run", 0, b"x")) == b"x"


def test_keys_may_be_base64_text() -> None:
    sealed = EncryptingCipher(NEW).encrypt("run", 0, b"x")
    for text in (
        base64.b64encode(NEW).decode(),
        base64.urlsafe_b64encode(NEW),
        base64.b64encode(NEW).decode().rstrip("=") + "\n",
    ):
        assert EncryptingCipher(text).decrypt("run", 0, sealed) == b"x"


@pytest.mark.parametrize(
    "key", [b"", b"short", "not base64 !!", base64.b64encode(b"x" * 31), [], "é" * 32, b"\xff" * 33]
)
def test_bad_keys_are_refused_without_showing_them(key: Any) -> None:
    with pytest.raises(InvalidConfig) as caught:
        EncryptingCipher(key)
    if key:
        assert str(key) not in str(caught.value)


def test_the_key_is_not_in_the_repr() -> None:
    assert repr(EncryptingCipher(NEW)) == "EncryptingCipher(1 key(s))"


def test_without_cryptography_the_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.ciphers.aead", None)
    with pytest.raises(InvalidConfig, match=r"agentraft-ray\[encryption\]"):
        EncryptingCipher(NEW)


def test_a_timestamp_that_is_none_is_damage_and_not_a_misfit() -> None:
    with pytest.raises(LogCorrupted):
        decode_output(b"\xd4\xff\x00")
