"""Capturing and restoring the state that an agent's tools mutate."""

from __future__ import annotations

import datetime as dt
import enum
import subprocess
import sys
import threading
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import httpx
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from langchain_core.documents import Document

from agentraft_ray import NonRetryableError, StepContext, Task
from agentraft_ray.agents._state import AgentState

CTX = StepContext(Task("Go", {"customer": "Ada"}))


class Size(enum.Enum):
    LARGE = 2


@dataclass
class Cart:
    items: list[Any] = field(default_factory=list)
    note: Any = None


@dataclass(frozen=True)
class Frozen:
    items: Any


class Model(pydantic.BaseModel, extra="allow"):
    items: list[Any] = []
    note: Any = None
    _calls: int = 0


class Struct(msgspec.Struct):
    items: list[Any] = []
    note: Any = None


class Plain:
    def __init__(self) -> None:
        self.items: list[Any] = []
        self.note: Any = None

    @cached_property
    def lock(self) -> Any:
        return threading.Lock()


class Slotted:
    __slots__ = ("items", "note")

    def __init__(self) -> None:
        self.items: list[Any] = []


class Pair(NamedTuple):
    left: Any
    right: Any


def create(source: Any) -> AgentState:
    return AgentState.create(source, CTX, "deps")


def replay(factory: Any, *tools: Callable[[Any], Any]) -> Any:
    """Run the tools on one state, restore each snapshot into another, and return its value."""
    live, replayed = create(factory), create(factory)
    value = replayed.value
    for tool in tools:
        tool(live.value)
        snapshot = live.capture()
        assert snapshot is not None
        assert live.capture() is None
        replayed.restore(snapshot)
        assert replayed.capture() is None
    return value


@pytest.mark.parametrize(
    "kind", [Cart, Model, Struct, Plain, Slotted, lambda: SimpleNamespace(items=[])]
)
def test_attributes_and_new_instances_are_restored(kind: Any) -> None:
    value = replay(
        kind, lambda deps: deps.items.append("desk"), lambda deps: setattr(deps, "note", kind())
    )
    assert (value.items, type(value.note), value.note.items) == (["desk"], type(value), [])


@pytest.mark.parametrize(
    "item",
    [
        Size.LARGE,
        Decimal("1.10"),
        dt.datetime(2026, 3, 1, tzinfo=dt.UTC),
        (1, [2], ()),
        Pair(1, {2}),
        {(1, 2): b"x", Frozen(1): frozenset({3}), None: 2**80, Size.LARGE: 1.5},
        defaultdict(list, a=[1]),
        Counter("aab"),
        OrderedDict(b=1, a=2),
        deque([1], maxlen=2),
        bytearray(b"ab"),
        Model(note=Cart([1])),
        Document("text", metadata={"page": 1}),
    ],
    ids=lambda item: type(item).__name__,
)
def test_values_keep_their_types(item: Any) -> None:
    (restored,) = replay(Cart, lambda deps: deps.items.append(item)).items
    assert (restored, repr(restored)) == (item, repr(item))


def test_pydantic_private_extra_and_set_fields_are_restored() -> None:
    value = replay(
        Model,
        *(
            partial(lambda name, deps: setattr(deps, name, 1), name)
            for name in ("_calls", "coupon", "note")
        ),
    )
    assert (value._calls, value.model_dump(exclude_unset=True)) == (1, {"note": 1, "coupon": 1})


def test_data_class_of_a_library_is_tracked() -> None:
    assert replay(
        lambda: Cart(note=Document("text")), lambda deps: deps.note.metadata.update(page=1)
    ).note.metadata == {"page": 1}


def test_aliases_and_cycles_are_restored() -> None:
    def link(deps: Cart) -> None:
        new = Cart(note=deps)
        deps.items += [new, new]
        deps.note = deps.items[0]

    value = replay(lambda: Cart([Cart()]), link)
    assert value.note is value.items[0]
    assert value.items[1] is value.items[2]
    assert value.items[1].note is value


def test_only_changes_are_restored() -> None:
    made = []

    def factory() -> dict[str, Any]:
        made.append(token := uuid.uuid4().hex)
        return {"id": token, "log": [token], "seen": {token}, "old": 1}

    value = replay(
        factory,
        lambda deps: deps["log"].append("a"),
        lambda deps: deps["seen"].add("a"),
        lambda deps: deps.pop("old"),
    )
    assert value == {"id": made[1], "log": [made[1], "a"], "seen": {made[1], "a"}}


def test_reverted_change_is_restored() -> None:
    assert replay(Cart, lambda deps: deps.items.append(1), lambda deps: deps.items.pop()) == Cart()


def test_equal_value_of_another_type_is_a_change() -> None:
    assert replay(lambda: Cart(note=1), lambda deps: setattr(deps, "note", True)).note is True


def _edit(value: Any, path: list[int], action: int, item: Any) -> None:
    for choice in path:
        children = [
            element
            for element in (value.values() if isinstance(value, dict) else value)
            if isinstance(element, (dict, list))
        ]
        value = children[choice % len(children)] if children else value
    if isinstance(value, list):
        actions: list[Any] = [
            partial(value.append, item),
            partial(value.insert, 0, item),
            value.reverse,
            value.clear,
        ]
        actions[action]()
    elif action < 2:
        value["ab"[action]] = item
    elif value:
        moved = value.pop(key := next(iter(value)))
        value.update({key: moved} if action == 2 else {})


DATA = st.recursive(
    st.integers(0, 2) | st.booleans(),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from("abc"), inner),
)


@pytest.mark.slow
@given(
    DATA,
    st.lists(
        st.tuples(st.lists(st.integers(0, 3), max_size=3), st.integers(0, 3), DATA, st.booleans()),
        max_size=8,
    ),
)
def test_random_state_edits_are_restored_after_interruptions(
    initial: Any, edits: list[Any]
) -> None:
    def fresh(value: Any) -> Any:
        return msgspec.json.decode(msgspec.json.encode(value))

    bare, state, latest = fresh([initial]), create(lambda: fresh([initial])), None
    for path, action, item, is_interrupted in edits:
        _edit(bare, path, action, fresh(item))
        _edit(state.value, path, action, fresh(item))
        latest = state.capture() or latest
        if is_interrupted and latest is not None:
            state = create(lambda: fresh([initial]))
            state.restore(latest)
        assert repr(state.value) == repr(bare)


@pytest.mark.slow
def test_snapshot_is_restored_in_another_process() -> None:
    script = """
import sys, dataclasses
from agentraft_ray import StepContext, Task
from agentraft_ray.agents._state import AgentState
def main():
    @dataclasses.dataclass
    class Line:
        name: str
    state = AgentState.create(list, StepContext(Task("Go")), "deps")
    if sys.argv[1:]:
        state.restore(bytes.fromhex(sys.argv[1]))
        print(state.value == [Line("desk")])
    else:
        state.value.append(Line("desk"))
        print(state.capture().hex())
main()
"""
    run = partial(subprocess.check_output, text=True, cwd=Path(__file__).parents[2])
    assert (
        run([sys.executable, "-c", script, run([sys.executable, "-c", script]).strip()]) == "True\n"
    )


def test_opaque_objects_are_not_tracked() -> None:
    with httpx.Client() as client:
        factory = lambda ctx: Cart([threading.Lock(), print, ctx], client)
        live, replayed = create(factory), create(factory)
        lock = replayed.value.items[0]
        client.cookies.set("session", "1")
        assert live.capture() is None
        live.value.items.reverse()
        replayed.restore(live.capture() or b"")
        assert replayed.value.items == [CTX, print, lock]
        assert replayed.value.note is client


def test_cached_resource_is_not_a_change() -> None:
    state = create(Plain())
    with state.value.lock:
        assert state.capture() is None


@pytest.mark.parametrize(
    ("tool", "message"),
    [
        (
            lambda deps: setattr(deps, "note", threading.Lock()),
            "deps.note held a lock, which was replaced",
        ),
        (lambda deps: setattr(deps, "note", None), "deps.note held a lock, which was replaced"),
        (
            lambda deps: deps.items.append({"callback": len}),
            r"deps.items\[0\]\['callback'\] is a builtin_function",
        ),
        (lambda deps: deps.items.append({Plain()}), "compared by identity"),
    ],
)
def test_unrestorable_change_is_rejected(tool: Any, message: str) -> None:
    state = create(lambda: Cart(note=threading.Lock()))
    tool(state.value)
    with pytest.raises(NonRetryableError, match=f"{message}.*deps=lambda ctx: Cart"):
        state.capture()


@pytest.mark.parametrize(
    "source", [lambda cart: cart, lambda cart: lambda: cart, lambda cart: partial(Cart, cart.items)]
)
def test_change_to_shared_data_is_rejected(source: Any) -> None:
    state = create(source(Cart()))
    assert state.capture() is None
    state.value.items.append("desk")
    with pytest.raises(
        NonRetryableError,
        match=r"deps.items, which is shared by all runs.*deps=lambda ctx: Cart\(\)",
    ):
        state.capture()


def test_shared_service_is_neither_captured_nor_reset() -> None:
    database = Plain()
    value = replay(
        lambda: Cart(note=database),
        lambda deps: (deps.note.items.append("row"), deps.items.append("desk")),
    )
    assert (value.items, database.items) == (["desk"], ["row"])


def test_change_inside_a_frozen_value_is_rejected() -> None:
    state = create(lambda: Frozen([]))
    state.value.items.append(1)
    with pytest.raises(NonRetryableError, match="deps.items.*Frozen is immutable"):
        state.capture()


def test_restore_fails_if_factory_returns_a_different_structure() -> None:
    live = create(Cart)
    live.value.items.append(1)
    with pytest.raises(NonRetryableError, match="deps.items is missing"):
        create(dict).restore(live.capture() or b"")


class FrozenModel(pydantic.BaseModel, frozen=True):
    name: str = ""


@pytest.mark.parametrize(
    ("source", "is_mutable"),
    [
        (None, False),
        (Cart(), False),
        (Cart, True),
        (dict, True),
        (lambda: Frozen(1), False),
        (FrozenModel, False),
        (tuple, False),
        (str, False),
    ],
)
def test_state_is_mutable_depending_on_its_source(source: Any, is_mutable: bool) -> None:
    state = create(source)
    assert (state.is_mutable, state.capture()) == (is_mutable, None)


def test_factory_receives_the_context_only_if_it_takes_one() -> None:
    @dataclass
    class WithContext:
        step: StepContext

    assert create(lambda ctx: ctx.task.inputs["customer"]).value == "Ada"
    assert create(WithContext).value.step is CTX
    assert create(partial(Cart, note=1)).value == Cart(note=1)


def test_invalid_factory_is_rejected() -> None:
    @dataclass
    class Customer:
        name: str

    async def later() -> None: ...

    for source in (Customer, lambda a, b: None, later):
        with pytest.raises(NonRetryableError, match="The deps factory must"):
            create(source)
