"""The text that a reviewer sees parses back to a value with the digest that they approve."""

import datetime as dt
import struct
import unicodedata
import zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from math import inf, nan
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel

from agentraft_ray import InMemoryCheckpointStore, Pipeline, Step, Task, wrap
from agentraft_ray._util.identity import digest
from agentraft_ray._values.codec import encode_output
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.client import Client
from agentraft_ray.client._outputs import display_text


class Way(Enum):
    BANK = "bank"
    CASH = 1

    def __call__(self, value: Any) -> Way:
        """Parse the displayed form of an enum member, which includes its value."""
        assert value == self.value
        return self


@dataclass
class Payment:
    to: str
    total: Any
    way: Way = Way.BANK


def pay(ctx: Any) -> Payment | list[Payment]:
    raise NotImplementedError


PAYMENT = OutputType(pay)


def _datetime(text: str, zone: str = "", is_key: bool = False, fold: int = 0) -> dt.datetime:
    found = dt.datetime.fromisoformat(text)
    return found.replace(tzinfo=zoneinfo.ZoneInfo(zone) if is_key else found.tzinfo, fold=fold)


NAMES = {
    "nan": nan,
    "inf": inf,
    "Decimal": Decimal,
    "datetime": _datetime,
    "date": dt.date.fromisoformat,
    "timedelta": dt.timedelta,
    "time": dt.time.fromisoformat,
    "OrderedDict": OrderedDict,
    "Counter": Counter,
    "set": set,
    "frozenset": frozenset,
    "deque": lambda parts: deque(parts[1], parts[0]),
    "bytearray": bytearray,
    "Payment": Payment,
    "defaultdict": lambda parts: defaultdict({"": None, "int": int}[parts[0]], parts[1]),
    "Way": Way,
}


class Names(dict[str, Any]):
    """The names in displayed text. An unknown name is a NaN with the given bits."""

    def __missing__(self, name: str) -> Any:
        return struct.unpack(">d", bytes.fromhex(name.removeprefix("nan_")))[0]


def read_back(text: str, *, is_text: bool) -> Any:
    """Parse displayed text back into a value."""
    return text if is_text else eval(text, {"__builtins__": {}}, Names(NAMES))


hidden = st.sampled_from(
    "\u202e\u202c\u2066\u2069\u200b\u200d\u200c\ufeff\xad\x1b\x00\r\n"
    "\t\u2028\u3164\U000e0041\\\"'[{"
)
texts = st.text(st.characters(exclude_categories=["Cs"]) | hidden)
keys = st.one_of(
    texts,
    st.integers(),
    st.booleans(),
    st.none(),
    st.floats(allow_nan=False),
    st.tuples(st.integers(), texts),
)
leaves = st.one_of(
    keys,
    st.floats(),
    st.binary(),
    st.decimals(allow_nan=False),
    st.datetimes(
        timezones=st.none() | st.just(dt.UTC) | st.just(zoneinfo.ZoneInfo("Europe/Berlin"))
    ),
    st.dates(),
    st.timedeltas(),
    st.frozensets(keys, max_size=3),
    st.sets(keys, max_size=3),
    st.builds(bytearray, st.binary()),
)


def _around(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    lists = st.lists(inner, max_size=4)
    dicts = st.dictionaries(keys, inner, max_size=4)
    return st.one_of(lists, lists.map(tuple), lists.map(deque), dicts, dicts.map(OrderedDict))


@pytest.mark.slow
@given(st.recursive(leaves, _around, max_leaves=12))
def test_displayed_value_round_trips_to_same_digest(value: Any) -> None:
    data = encode_output(value)
    found = display_text(data)
    assert digest(encode_output(read_back(found.text, is_text=found.is_text))) == digest(data), (
        found.text
    )


@given(st.builds(Payment, texts, leaves, st.sampled_from(Way)))
def test_instances_show_class_and_all_fields(payment: Payment) -> None:
    data = encode_output([payment], PAYMENT)
    assert encode_output(read_back(display_text(data).text, is_text=False), PAYMENT) == data


@given(texts, st.booleans())
def test_invisible_and_bidi_characters_are_escaped(text: str, is_alone: bool) -> None:
    seen = display_text(encode_output(text if is_alone else [text])).text.replace("\r\n", "\n")
    joiners = "\u200c\u200d\ufe0e\ufe0f"  # Some scripts and emoji need these.
    assert [
        char
        for char in seen
        if unicodedata.category(char) in {"Cc", "Cf", "Cn", "Co"}
        and char not in "\n" + "\t" + joiners
    ] == []


@given(st.recursive(leaves, _around, max_leaves=6), st.integers(1, 20))
def test_pages_of_displayed_output_concatenate_to_full_text(value: Any, count: int) -> None:
    data, found, start = encode_output(value), "", 0
    while start is not None:
        part = display_text(data, start, count)
        assert len(part.text) <= count
        found, start = found + part.text, part.next  # type: ignore[assignment]
    assert found == display_text(data).text


def test_similar_values_are_displayed_differently() -> None:
    alike = [
        {1: "a"},
        {"1": "a"},
        [1],
        (1,),
        {1},
        "[1]",
        "1",
        1,
        1.0,
        True,
        "91",
        "\u202e19",
        "a",
        "a\u200b",
        b"a",
        Decimal("1.0"),
        None,
        "None",
    ]
    seen = {(found.text, found.is_text) for found in map(display_text, map(encode_output, alike))}
    assert len(seen) == len(alike)


@pytest.mark.slow
async def test_large_output_is_read_in_parts_before_approval() -> None:
    rows = {"rows": ["x" * 90] * 20_000, 1: "one", "1": "another"}
    store = InMemoryCheckpointStore()
    coordinator = wrap(Pipeline([Step("pay", lambda ctx: rows, needs_approval=True)]), store=store)
    await coordinator.run(Task("t", id="r"))
    client, found, start = Client(store), "", 0
    while start is not None:
        part = await client.output("r", "pay", start=start, count=500_000)
        found, start = found + part.text, part.next  # type: ignore[assignment]
    assert read_back(found, is_text=part.is_text) == rows
    [wait] = (await client.view("r")).waits
    assert digest(encode_output(read_back(found, is_text=False))).hex() == part.digest
    await client.accept("r", "pay", wait_id=wait.id)
    assert (await coordinator.resume("r")).output == rows


def test_deeply_nested_value_is_displayed() -> None:
    value: Any = ()
    for _ in range(199):
        value = (value,)
    assert display_text(encode_output(value)).text.count("(") == 200


@pytest.mark.parametrize("digits", [100, 10_000])
def test_long_integers_are_displayed(digits: int) -> None:
    data = encode_output(10**digits + 1)
    assert encode_output(read_back(display_text(data).text, is_text=False)) == data


def test_state_of_a_model_has_pydantics_names() -> None:
    class Message(BaseModel, extra="allow"):
        text: str
        role: str = "user"

    shown = display_text(OutputType.of_annotation(Message).encode(Message(text="Hi"))).text
    assert 'model_fields_set=["text"]' in shown
