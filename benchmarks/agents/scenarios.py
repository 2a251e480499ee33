"""What a real agent is tried on: families of requests with one right answer each, in chains with
exact tools. Pure and seeded; no model.

The oracle is one rule for all of them: what was shipped equals what the same steps ship when the
agent answers right everywhere.
"""

from __future__ import annotations

import json
import random
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from agentraft_ray.taxonomy import ErrorType, VerificationResult
from agentraft_ray.verifier.base import Verifier, VerifyInput
from agentraft_ray.verifier.callable import CallableVerifier

__all__ = [
    "FAMILIES",
    "SCENARIOS",
    "SHOTS",
    "AgentStep",
    "Case",
    "Family",
    "Item",
    "RecordedSource",
    "Scenario",
    "Source",
    "Sources",
    "ToolRefused",
    "fields_of",
    "generated",
    "is_right",
    "scenario_of",
]

Form = Literal["text", "json", "pairs"]


@dataclass(frozen=True, slots=True)
class Pool:
    """Names that requests are made of. Pools share none, so that examples, recorded and new
    requests differ.
    """

    name: str
    names: tuple[str, ...]
    cities: tuple[str, ...]
    goods: tuple[str, ...]
    acts: tuple[str, ...]


def _pool(name: str, **kinds: str) -> Pool:
    return Pool(name, **{kind: tuple(words.split()) for kind, words in kinds.items()})


TEST = _pool(
    "test",
    names=(
        "Abel Bruno Celia Dora Enzo Frida Gwen Henry Ines Jonas Kemal Lara Milo Nora Otto Pia "
        "Quentin Rafael Stella Theo Ursula Yann"
    ),
    cities=(
        "Ankara Baku Bergen Cork Doha Essen Fez Graz Izmir Kiel Leeds Malmo Naples Osaka Porto "
        "Riga Split Tunis Utrecht Vigo"
    ),
    goods="belts hats spoons forks drums flags kites masks rings quilts vases wires",
    acts="grill roast slice rinse season stir plate chill drain knead toast garnish",
)
SHOTS = _pool(
    "shots",
    names="Alan Beth Carl Dina Erik Faye Gary Hope",
    cities="Austin Basel Cannes Dallas Exeter Florence Ghent Hobart",
    goods="mugs rugs pots pans bags tins jars logs",
    acts="open lift move turn push pull tie mend",
)
PLAIN = _pool(
    "plain",
    names=(
        "Ana Ben Carla Dan Eva Finn Gita Hugo Ivy Jon Kira Leo Mia Ned Olga Paul Rosa Sam Tina Uma"
    ),
    cities="Accra Bern Cairo Delhi Dublin Lima Oslo Paris Quito Rome Sofia Tokyo",
    goods="apples figs kiwis limes pears plums",
    acts="bake boil cool cut mix peel serve wash",
)


class Draw:
    """The source of chance of one item: a seeded generator and the names of one pool."""

    def __init__(self, rng: random.Random, pool: Pool) -> None:
        self.rng = rng
        self.pool = pool

    def number(self, low: int, high: int) -> int:
        return self.rng.randint(low, high)

    def one(self, options: tuple[str, ...]) -> str:
        return self.rng.choice(options)

    def some(self, options: tuple[str, ...], count: int) -> list[str]:
        """`count` different ones."""
        return self.rng.sample(options, count)

    def numbers(self, low: int, high: int, count: int) -> list[int]:
        """`count` different ones."""
        return self.rng.sample(range(low, high + 1), count)


@dataclass(frozen=True, slots=True)
class Item:
    """One request and its right answer. `form` says how answers are compared with it."""

    request: str
    gold: str
    form: Form = "text"


@dataclass(frozen=True, slots=True)
class Family:
    """A kind of requests. `max_tokens` = the longest answer that an agent is given room for."""

    name: str
    goal: str
    make: Callable[[Draw], Item]
    max_tokens: int
    form: Form = "text"

    def items(self, seed: int, pool: Pool, count: int) -> list[Item]:
        """`count` items with different requests where there are so many, the same for the same
        seed.
        """
        draw = Draw(random.Random(f"{self.name}:{pool.name}:{seed}"), pool)
        found: dict[str, Item] = {}
        for _ in range(count * 20):
            if len(found) == count:
                break
            item = self.make(draw)
            found.setdefault(item.request, item)
        return list(found.values())

    def prompt(self, item: Item, shots: list[Item]) -> str:
        """The few-shot prompt that a small base model continues; the answer ends at the first line
        break.
        """
        return "\n\n".join([*(f"{shot.request} {shot.gold}" for shot in shots), item.request])


def is_right(item: Item, output: str) -> bool:
    """Whether `output` is exactly the right answer.

    >>> is_right(Item("Numbers: 3 and 8\\nLarger:", "8"), "3")
    False
    """
    answer, gold = output.strip(), item.gold.strip()
    if item.form == "json":
        try:
            return _same(json.loads(answer), json.loads(gold))
        except (ValueError, RecursionError):
            return False
    if item.form == "pairs":
        return [part.strip().casefold() for part in answer.split(";")] == [
            part.strip().casefold() for part in gold.split(";")
        ]
    return answer == gold


def _same(found: Any, wanted: Any) -> bool:
    """Equal as JSON has it: 1.0 is 1, but true is not, though it is in Python."""
    if isinstance(found, dict) and isinstance(wanted, dict):
        return found.keys() == wanted.keys() and all(
            _same(found[key], wanted[key]) for key in wanted
        )
    return isinstance(found, bool) == isinstance(wanted, bool) and bool(found == wanted)


def fields_of(text: str) -> dict[str, str] | None:
    """The fields of ``a=1; b=2``; None for anything else.

    >>> fields_of("name=Ana; item=12"), fields_of("Ana")
    ({'name': 'Ana', 'item': '12'}, None)
    """
    found: dict[str, str] = {}
    for piece in text.split(";"):
        key, sign, value = piece.partition("=")
        if not sign or not key.strip() or key.strip() in found:
            return None
        found[key.strip()] = value.strip()
    return found


# --- the families ---

_DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")


def _lookup(draw: Draw) -> Item:
    names = draw.some(draw.pool.names, 3)
    rows = [
        (name, draw.one(draw.pool.cities), str(code))
        for name, code in zip(names, draw.numbers(100, 999, 3), strict=True)
    ]
    table = "; ".join(f"{name} lives in {city}, code {code}" for name, city, code in rows)
    name, city, code = draw.rng.choice(rows)
    asked = draw.one(("city", "code"))
    return Item(
        f"Table: {table}\nQuestion: What is the {asked} of {name}?\nAnswer:",
        city if asked == "city" else code,
    )


def _toolcall(draw: Draw) -> Item:
    call = {
        "with": draw.one(draw.pool.names),
        "day": draw.one(_DAYS),
        "time": f"{draw.number(8, 18)}:00",
        "minutes": draw.rng.choice((15, 30, 45, 60)),
    }
    wording = draw.one(
        (
            "Schedule a {minutes} minute meeting with {with} on {day} at {time}.",
            "Set up a call with {with}, {day} {time}, for {minutes} minutes.",
            "On {day} at {time} I need {minutes} minutes with {with}.",
        )
    )
    return Item(f"Request: {wording.format(**call)}\nCall:", json.dumps(call), "json")


def _compare(draw: Draw) -> Item:
    first, second = draw.numbers(10, 999, 2)
    return Item(f"Numbers: {first} and {second}\nLarger:", str(max(first, second)))


def _extract(draw: Draw) -> Item:
    fields = {
        "name": draw.one(draw.pool.names),
        "item": str(draw.number(100, 999)),
        "city": draw.one(draw.pool.cities),
    }
    wording = draw.one(
        (
            "Please send item {item} to {city}; the buyer is {name}.",
            "Shipping to {city}: item {item} for {name}.",
            "{name} ordered item {item} and wants it shipped to {city}.",
        )
    )
    gold = "; ".join(f"{key}={value}" for key, value in fields.items())
    return Item(f"Message: {wording.format(**fields)}\nFields:", gold, "pairs")


def _copyplan(draw: Draw) -> Item:
    plan = draw.some(draw.pool.acts, 4)
    done = draw.number(0, 2)
    return Item(f"Plan: {' > '.join(plan)}\nDone: {plan[done]}\nNext:", plan[done + 1])


def _confirm(draw: Draw) -> Item:
    name, count, goods, city = (
        draw.one(draw.pool.names),
        draw.number(2, 40),
        draw.one(draw.pool.goods),
        draw.one(draw.pool.cities),
    )
    facts = f"buyer {name}; goods {goods}; count {count}; city {city}"
    return Item(f"Order: {facts}\nConfirmation:", f"We send {count} {goods} to {name} in {city}.")


FAMILIES = {
    family.name: family
    for family in (
        Family("lookup", "Answer the question from the table", _lookup, 6),
        Family("toolcall", "Turn the request into a call of the calendar", _toolcall, 44, "json"),
        Family("compare", "Say which number is larger", _compare, 6),
        Family("extract", "Extract the fields of the order", _extract, 28, "pairs"),
        Family("copyplan", "Say which step of the plan comes next", _copyplan, 6),
        Family("confirm", "Confirm the order in one sentence", _confirm, 22),
    )
}


SCENARIOS = ("back-office", "calendar", "trap")


class Source(Draw):
    """The chance of one case; makes fresh items."""

    def item(self, family: str) -> Item:
        """An item of a family; in one case no two are the same as long as there are others."""
        return FAMILIES[family].make(self)


class RecordedSource(Source):
    """Takes items that answers were recorded to, by family."""

    def __init__(self, rng: random.Random, items: Mapping[str, Sequence[Item]]) -> None:
        super().__init__(rng, PLAIN)
        self._items = items
        self._decks: dict[str, list[Item]] = {}

    def item(self, family: str) -> Item:
        deck = self._decks.setdefault(family, [])
        if not deck:
            deck.extend(self._items[family])
            self.rng.shuffle(deck)
        return deck.pop()


Sources = Callable[[str, str], Source]
"""The source of a case, by its key and the part ("fit" or "trial") that it belongs to; parts share
no items.
"""


def generated(key: str, part: str) -> Source:  # noqa: ARG001 - keys of parts differ
    """Fresh items for every case."""
    return Source(random.Random(key), TEST)


Case = Mapping[str, Any]
"""What one trial is about, golds included: the steps see of it what their items and tools show."""

Outputs = Mapping[str, Any]
"""The outputs of the steps before, by name."""


class ToolRefused(ValueError):
    """A tool that cannot do what it was told: nothing is shipped, also where nobody verifies."""


@dataclass(frozen=True)
class AgentStep:
    """A step that the agent answers: memoryless, from one request. `item` has the exact answer to
    it, given the outputs before.
    """

    name: str
    family: Family
    item: Callable[[Case, Outputs], Item]


@dataclass(frozen=True)
class ToolStep:
    """A step that a program does, exactly. Raises ToolRefused where it cannot."""

    name: str
    run: Callable[[Case, Outputs], Any]


@dataclass(frozen=True)
class Scenario:
    """A chain of steps; the output of the last one is what is shipped.

    `invariant` judges the answers of the agent besides the checks of their family: what must hold
    between steps.
    """

    name: str
    title: str
    steps: tuple[AgentStep | ToolStep, ...]
    draw: Callable[[Source], Case]
    invariant: Verifier | None = None

    def case(self, seed: int, part: str, number: int, sources: Sources) -> Case:
        """Case `number` of a part ("fit" or "trial") of the cases of a seed."""
        return self.draw(sources(f"{self.name}:{part}:{seed}:{number}", part))

    def truth(self, case: Case) -> dict[str, Any]:
        """The outputs of all steps when the agent answers right everywhere."""
        outputs: dict[str, Any] = {}
        for step in self.steps:
            outputs[step.name] = (
                step.item(case, outputs).gold
                if isinstance(step, AgentStep)
                else step.run(case, outputs)
            )
        return outputs

    def is_right(self, case: Case, shipped: Any) -> bool:
        """Whether exactly the right thing was shipped."""
        return bool(shipped == self.truth(case)[self.steps[-1].name])

    @property
    def agent_steps(self) -> tuple[AgentStep, ...]:
        return tuple(step for step in self.steps if isinstance(step, AgentStep))


# A calendar: requests become meetings. No two may overlap, which is checked at every step and by
# the tool that books.

_MEETINGS = 4
_DRAWS_MAX = 200  # for a meeting that overlaps no other


class _Call(msgspec.Struct, forbid_unknown_fields=True):
    who: str = msgspec.field(name="with")
    day: str
    time: str
    minutes: int


def _read_call(text: str) -> dict[str, Any]:
    """The call in an answer, as a strict tool reads it. Raises ToolRefused for anything else."""
    try:
        call = msgspec.json.decode(text.encode(), type=_Call)
        _minutes(call.time)
    except (msgspec.MsgspecError, ValueError):
        raise ToolRefused(f"no call of the calendar: {text[:80]!r}") from None
    return {"with": call.who, "day": call.day, "time": call.time, "minutes": call.minutes}


def _minutes(clock: str) -> int:
    hours, minutes = clock.split(":")
    return int(hours) * 60 + int(minutes)


def _draw_meetings(source: Source) -> Case:
    requests: list[Item] = []
    for _ in range(_DRAWS_MAX):
        item = source.item("toolcall")
        if not _clash(json.loads(item.gold), [json.loads(other.gold) for other in requests]):
            requests.append(item)
        if len(requests) == _MEETINGS:
            break
    return {"requests": requests}


def _meeting(number: int) -> AgentStep:
    return AgentStep(
        f"request-{number}",
        FAMILIES["toolcall"],
        lambda case, outputs: case["requests"][number],  # noqa: ARG005
    )


def _book(case: Case, outputs: Outputs) -> list[dict[str, Any]]:  # noqa: ARG001 - the port
    """All meetings in their order; refuses those that overlap."""
    calls = [_read_call(outputs[f"request-{number}"]) for number in range(_MEETINGS)]
    for place, call in enumerate(calls):
        if _clash(call, calls[:place]):
            raise ToolRefused(f"{call} overlaps a meeting that was booked before")
    return calls


def _clash(call: dict[str, Any], booked: Sequence[dict[str, Any]]) -> bool:
    start = _minutes(call["time"])
    return any(
        other["day"] == call["day"]
        and start < _minutes(other["time"]) + other["minutes"]
        and _minutes(other["time"]) < start + call["minutes"]
        for other in booked
    )


def _no_overlap(request: VerifyInput) -> VerificationResult | bool:
    try:
        call = _read_call(request.output)
        booked = [
            _read_call(output) for name, output in request.history if name.startswith("request-")
        ]
    except ToolRefused:
        return VerificationResult.fail(
            ErrorType.FORMAT, reasoning="no call of the calendar", is_fact=True
        )
    if _clash(call, booked):
        return VerificationResult.fail(
            ErrorType.CONTRADICTION,
            reasoning="it overlaps a meeting that was booked before",
            is_fact=True,
        )
    return True


_CALENDAR = Scenario(
    "calendar",
    f"Calendar: {_MEETINGS} requests, no overlap",
    (*(_meeting(number) for number in range(_MEETINGS)), ToolStep("book", _book)),
    _draw_meetings,
    invariant=CallableVerifier(_no_overlap, name="no-overlap"),
)


# A back office: a message becomes fields, a row of the stock, a call of the calendar, rows in a
# database, a sentence to the customer.

_ROWS = 6
_FIELDS = {"name", "item", "city"}


def _draw_order(source: Source) -> Case:
    message = source.item("extract")
    ordered = int((fields_of(message.gold) or {})["item"])
    items = [ordered, *(number for number in source.numbers(100, 999, _ROWS) if number != ordered)][
        :_ROWS
    ]
    visits = [source.item("toolcall") for _ in items]
    stock = [
        [item, source.one(source.pool.goods), source.number(2, 40), visit.request]
        for item, visit in zip(items, visits, strict=True)
    ]
    return {
        "message": message,
        "stock": stock,
        "visits": {visit.request: visit for visit in visits},
    }


def _look_up(case: Case, outputs: Outputs) -> dict[str, Any]:
    """The row of the stock that the fields name: exact, and strict about their form."""
    fields = fields_of(outputs["extract"])
    if fields is None or set(fields) != _FIELDS:
        raise ToolRefused(f"not the fields of an order: {outputs['extract'][:80]!r}")
    with _database(case) as database:
        query = "SELECT good, count, visit FROM stock WHERE CAST(item AS TEXT) = ?"
        row = database.execute(query, (fields["item"],)).fetchone()
    if row is None:
        raise ToolRefused(f"there is no item {fields['item']!r}")
    return {**fields, "good": row[0], "count": row[1], "visit": row[2]}


def _update(case: Case, outputs: Outputs) -> list[list[Any]]:
    """The database after the order: what is in stock, and which visits are due."""
    order, call = outputs["look-up"], _read_call(outputs["call"])
    with _database(case) as database:
        database.execute("UPDATE stock SET count = 0 WHERE item = ?", (int(order["item"]),))
        visit = (
            call["with"],
            call["day"],
            call["time"],
            call["minutes"],
            order["name"],
            order["city"],
            int(order["item"]),
        )
        database.execute("INSERT INTO visits VALUES (?, ?, ?, ?, ?, ?, ?)", visit)
        rows = database.execute("SELECT item, good, count FROM stock ORDER BY item").fetchall()
        return [list(row) for row in (*rows, *database.execute("SELECT * FROM visits").fetchall())]


def _sentence(outputs: Outputs) -> Item:
    order = outputs["look-up"]
    facts = (
        f"buyer {order['name']}; goods {order['good']}; count {order['count']}; city "
        f"{order['city']}"
    )
    return Item(
        f"Order: {facts}\nConfirmation:",
        f"We send {order['count']} {order['good']} to {order['name']} in {order['city']}.",
    )


@contextmanager
def _database(case: Case) -> Iterator[sqlite3.Connection]:
    """The database as it was before the order."""
    database = sqlite3.connect(":memory:")
    try:
        database.execute(
            "CREATE TABLE stock (item INTEGER PRIMARY KEY, good TEXT, count INTEGER, visit TEXT)"
        )
        database.execute(
            "CREATE TABLE visits (who TEXT, day TEXT, time TEXT, minutes INTEGER, buyer TEXT, "
            "city TEXT, item INTEGER)"
        )
        database.executemany("INSERT INTO stock VALUES (?, ?, ?, ?)", case["stock"])
        yield database
    finally:
        database.close()


def _back_office(*, says_so: bool = True) -> Scenario:
    """The chain; with `says_so` the agent also writes the sentence to the customer, which no file
    of recorded answers has.
    """
    steps: list[AgentStep | ToolStep] = [
        AgentStep("extract", FAMILIES["extract"], lambda case, outputs: case["message"]),  # noqa: ARG005 - the port
        ToolStep("look-up", _look_up),
        AgentStep(
            "call",
            FAMILIES["toolcall"],
            lambda case, outputs: case["visits"][outputs["look-up"]["visit"]],
        ),
        ToolStep("update", _update),
    ]
    title = "Back office: message, fields, row, call, database"
    if not says_so:
        return Scenario("back-office", title, tuple(steps), _draw_order)
    steps.append(
        AgentStep("confirm", FAMILIES["confirm"], lambda case, outputs: _sentence(outputs))  # noqa: ARG005
    )
    steps.append(
        ToolStep(
            "close",
            lambda case, outputs: {"rows": outputs["update"], "sent": outputs["confirm"]},  # noqa: ARG005
        )
    )
    return Scenario("back-office", f"{title}, sentence", tuple(steps), _draw_order)


_TRAP = ("compare", "lookup", "copyplan")


def _question(family: str) -> AgentStep:
    return AgentStep(family, FAMILIES[family], lambda case, outputs: case[family])  # noqa: ARG005 - the port


_TRAP_SCENARIO = Scenario(
    "trap",
    "Trap: answers that look right, repeat and are wrong",
    (
        *map(_question, _TRAP),
        ToolStep("ship", lambda case, outputs: [outputs[family] for family in _TRAP]),  # noqa: ARG005
    ),
    lambda source: {family: source.item(family) for family in _TRAP},
)


def scenario_of(name: str, *, says_so: bool = True) -> Scenario:
    """The scenario with this name; `says_so`: the back office also writes to its customer."""
    return {
        "back-office": _back_office(says_so=says_so),
        "calendar": _CALENDAR,
        "trap": _TRAP_SCENARIO,
    }[name]
