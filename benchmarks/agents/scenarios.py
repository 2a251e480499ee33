"""Scenarios for a real agent: chains of exact tools and requests with one correct answer.

The scenarios are pure, seeded and need no model. A final output is correct if it equals the output
that the same steps produce when the agent answers every request correctly.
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
    "ToolInputError",
    "fields_of",
    "generated",
    "is_right",
    "scenario_of",
]

Form = Literal["text", "json", "pairs"]


@dataclass(frozen=True, slots=True)
class Pool:
    """The vocabulary for generated requests.

    Pools are disjoint, so few-shot examples, recorded requests and new requests all differ.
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
    """A seeded random generator together with the vocabulary that it draws from."""

    def __init__(self, rng: random.Random, pool: Pool) -> None:
        self.rng = rng
        self.pool = pool

    def number(self, low: int, high: int) -> int:
        return self.rng.randint(low, high)

    def one(self, options: tuple[str, ...]) -> str:
        return self.rng.choice(options)

    def some(self, options: tuple[str, ...], count: int) -> list[str]:
        """Return `count` distinct random options."""
        return self.rng.sample(options, count)

    def numbers(self, low: int, high: int, count: int) -> list[int]:
        """Return `count` distinct random integers from `low` to `high`, inclusive."""
        return self.rng.sample(range(low, high + 1), count)


@dataclass(frozen=True, slots=True)
class Item:
    """A request and its correct answer. `form` selects how answers are compared."""

    request: str
    gold: str
    form: Form = "text"


@dataclass(frozen=True, slots=True)
class Family:
    """A type of request. `max_tokens` limits the length of the agent's answer."""

    name: str
    goal: str
    make: Callable[[Draw], Item]
    max_tokens: int
    form: Form = "text"

    def items(self, seed: int, pool: Pool, count: int) -> list[Item]:
        """Return up to `count` items with distinct requests, determined by `seed`."""
        draw = Draw(random.Random(f"{self.name}:{pool.name}:{seed}"), pool)
        found: dict[str, Item] = {}
        for _ in range(count * 20):
            if len(found) == count:
                break
            item = self.make(draw)
            found.setdefault(item.request, item)
        return list(found.values())

    def prompt(self, item: Item, shots: list[Item]) -> str:
        """Return the few-shot prompt for a base model, whose answer ends at the first newline."""
        return "\n\n".join([*(f"{shot.request} {shot.gold}" for shot in shots), item.request])


def is_right(item: Item, output: str) -> bool:
    r"""Return whether `output` is exactly the correct answer.

    >>> is_right(Item("Numbers: 3 and 8\nLarger:", "8"), "3")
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
    """Compare two values by JSON rules: 1.0 equals 1 but, unlike in Python, true does not."""
    if isinstance(found, dict) and isinstance(wanted, dict):
        return found.keys() == wanted.keys() and all(
            _same(found[key], wanted[key]) for key in wanted
        )
    return isinstance(found, bool) == isinstance(wanted, bool) and bool(found == wanted)


def fields_of(text: str) -> dict[str, str] | None:
    """Parse text of the form `a=1; b=2`, or return None if it has another form.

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


# --- Request families ---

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
    """A random generator of new items for one case."""

    def item(self, family: str) -> Item:
        """Return an item of a family, avoiding repeats within a case where possible."""
        return FAMILIES[family].make(self)


class RecordedSource(Source):
    """A source that draws only items with recorded answers."""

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
"""A function that returns the source for a case, given its key and its split ("fit" or "trial").

The two splits share no items.
"""


def generated(key: str, part: str) -> Source:  # noqa: ARG001 - keys of parts differ
    """Return a source that generates new items for a case."""
    return Source(random.Random(key), TEST)


Case = Mapping[str, Any]
"""The data of one trial, including the correct answers, which the agent does not see."""

Outputs = Mapping[str, Any]
"""The outputs of the earlier steps, by name."""


class ToolInputError(ValueError):
    """A tool rejected its input. The run then delivers nothing, even without verifiers."""


@dataclass(frozen=True)
class AgentStep:
    """A step in which the agent answers one request, with no memory of earlier ones.

    `item` returns the request and its correct answer, given the earlier outputs.
    """

    name: str
    family: Family
    item: Callable[[Case, Outputs], Item]


@dataclass(frozen=True)
class ToolStep:
    """A step that runs a deterministic tool, which raises `ToolInputError` for invalid input."""

    name: str
    run: Callable[[Case, Outputs], Any]


@dataclass(frozen=True)
class Scenario:
    """A chain of steps whose last output is the final result.

    `invariant` verifies conditions that span steps, in addition to the checks of each request
    family.
    """

    name: str
    title: str
    steps: tuple[AgentStep | ToolStep, ...]
    draw: Callable[[Source], Case]
    invariant: Verifier | None = None

    def case(self, seed: int, part: str, number: int, sources: Sources) -> Case:
        """Return case `number` of the "fit" or "trial" split for a seed."""
        return self.draw(sources(f"{self.name}:{part}:{seed}:{number}", part))

    def truth(self, case: Case) -> dict[str, Any]:
        """Return the outputs of all steps when the agent answers every request correctly."""
        outputs: dict[str, Any] = {}
        for step in self.steps:
            outputs[step.name] = (
                step.item(case, outputs).gold
                if isinstance(step, AgentStep)
                else step.run(case, outputs)
            )
        return outputs

    def is_right(self, case: Case, shipped: Any) -> bool:
        """Return whether `shipped` is exactly the correct final output."""
        return bool(shipped == self.truth(case)[self.steps[-1].name])

    @property
    def agent_steps(self) -> tuple[AgentStep, ...]:
        return tuple(step for step in self.steps if isinstance(step, AgentStep))


# The calendar scenario turns requests into meetings. Every step and the booking tool check that no
# two meetings overlap.

_MEETINGS = 4
_MAX_DRAWS = 200  # Attempts to draw meetings that do not overlap.


class _Call(msgspec.Struct, forbid_unknown_fields=True):
    who: str = msgspec.field(name="with")
    day: str
    time: str
    minutes: int


def _read_call(text: str) -> dict[str, Any]:
    """Parse an answer strictly as a calendar call, or raise `ToolInputError`."""
    try:
        call = msgspec.json.decode(text.encode(), type=_Call)
        _minutes(call.time)
    except (msgspec.MsgspecError, ValueError):
        raise ToolInputError(f"not a valid calendar call: {text[:80]!r}") from None
    return {"with": call.who, "day": call.day, "time": call.time, "minutes": call.minutes}


def _minutes(clock: str) -> int:
    hours, minutes = clock.split(":")
    return int(hours) * 60 + int(minutes)


def _draw_meetings(source: Source) -> Case:
    requests: list[Item] = []
    for _ in range(_MAX_DRAWS):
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
    """Return all meetings in order, or raise `ToolInputError` if two overlap."""
    calls = [_read_call(outputs[f"request-{number}"]) for number in range(_MEETINGS)]
    for index, call in enumerate(calls):
        if _clash(call, calls[:index]):
            raise ToolInputError(f"{call} overlaps a meeting that was booked before")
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
    except ToolInputError:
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


# The back-office scenario extracts an order from a message, looks up the stock, schedules a visit,
# updates a database and writes a confirmation.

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
    """Return the stock row for the extracted fields, which must be well-formed."""
    fields = fields_of(outputs["extract"])
    if fields is None or set(fields) != _FIELDS:
        raise ToolInputError(f"expected the fields of an order, got {outputs['extract'][:80]!r}")
    with _database(case) as database:
        query = "SELECT good, count, visit FROM stock WHERE CAST(item AS TEXT) = ?"
        row = database.execute(query, (fields["item"],)).fetchone()
    if row is None:
        raise ToolInputError(f"unknown item {fields['item']!r}")
    return {**fields, "good": row[0], "count": row[1], "visit": row[2]}


def _update(case: Case, outputs: Outputs) -> list[list[Any]]:
    """Apply the order to the database, and return the stock rows and the scheduled visits."""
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
    """Open an in-memory database with the stock as it was before the order."""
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


def _back_office(*, confirms: bool = True) -> Scenario:
    """Return the back-office scenario.

    With `confirms`, the agent also writes a confirmation to the customer. That step has no recorded
    answers.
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
    if not confirms:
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


def scenario_of(name: str, *, confirms: bool = True) -> Scenario:
    """Return a scenario by name. With `confirms`, the back office also writes to the customer."""
    return {
        "back-office": _back_office(confirms=confirms),
        "calendar": _CALENDAR,
        "trap": _TRAP_SCENARIO,
    }[name]
