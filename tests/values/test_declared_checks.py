"""Tests that declared checks run once, and never change a reviewer's or a vote's value."""

import dataclasses
import datetime as dt
import json
from collections import deque
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict

import annotated_types
import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field

from agentraft_ray import Pipeline, Step, Task, Vote, llm, wrap
from agentraft_ray._core.log.edits import typed_edit
from agentraft_ray._core.protocol.data.command_types import Edit
from agentraft_ray._values.codec import output_as_json
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import AgentRaftError, OutputMismatch
from agentraft_ray.testing.model_server import ModelServer, Reply
from agentraft_ray.verifier import CallableVerifier


def known(code: str) -> str:
    if code.upper() not in ("EUR", "USD"):
        raise ValueError("unknown currency")
    return code.upper()


def day_first(text: str) -> dt.date:
    return dt.date(*map(int, reversed(text.split("."))))


Currency = Annotated[str, AfterValidator(known)]
Cents = Annotated[int, Field(ge=0), AfterValidator(lambda euros: euros * 100)]
Day = Annotated[dt.date, BeforeValidator(day_first)]
NOON = "2026-02-03T12:00:00Z"
FAMILIES = {
    "dataclass": lambda fields: dataclasses.make_dataclass("Row", fields.items()),
    "typed dict": lambda fields: TypedDict("Row", {n: NotRequired[t] for n, t in fields.items()}),
    "struct": lambda fields: msgspec.defstruct("Row", list(fields.items())),
    "model": lambda fields: pydantic.create_model("Row", **fields),
    "pydantic dataclass": lambda fields: pydantic.dataclasses.dataclass(
        dataclasses.make_dataclass("Row", fields.items())
    ),
}
FIELDS = {"day": Day, "cents": Cents, "currency": Currency}
PRINTED = {"day": "13.02.2026", "cents": 5, "currency": "eur"}
READ = {"day": "2026-02-13", "cents": 500, "currency": "EUR"}


def shipped(annotation: Any, value: Any) -> Any:
    data = OutputType.of_annotation(annotation).encode(value)
    return OutputType.of_annotation(annotation).decode(data, is_new=True)


def entered(annotation: Any, value: Any, old: Any = None) -> Any:
    declared = OutputType.of_annotation(annotation)
    data = b"" if old is None else declared.encode(old)
    command = Edit("c", text=json.dumps(value), shown=data)
    edit = typed_edit(command, declared, 9_999)
    return edit.problem or declared.decode(edit.data, is_new=True)


def returning(annotation: Any, fn: Any, name: str = "read", **options: Any) -> Step:
    fn.__annotations__["return"] = annotation
    return Step(name, fn, **options)


def running(*steps: Step) -> Any:
    return wrap(Pipeline(list(steps)), store="memory", verifier=CallableVerifier(lambda _: True))


@pytest.mark.slow
@pytest.mark.parametrize("family", ["dataclass", "typed dict", "struct", "mapping"])
@pytest.mark.parametrize(
    ("hint", "bad", "good", "expected"),
    [
        (Currency, "TOTAL", "eur", "EUR"),
        (list[Cents] | None, [-1], [5], [500]),
        (Cents, "5", 5, 500),
        (Day, "soon", "03.02.2026", "2026-02-03"),
        (pydantic.AwareDatetime, "last Tuesday", NOON, NOON),
        (pydantic.AwareDatetime | None, "2026", NOON, NOON),
        (pydantic.PastDate, "2999-01-01", "1999-01-01", "1999-01-01"),
        (pydantic.FiniteFloat, "inf", 1.5, 1.5),
        (Annotated[dt.date, pydantic.Strict()], 3, "1999-01-01", "1999-01-01"),
        (Annotated[dt.datetime, msgspec.Meta(tz=True)], NOON[:-1], NOON, NOON),
        (Annotated[Decimal | None, Field(decimal_places=2)], "1.234", 1.25, "1.25"),
        (pydantic.constr(strip_whitespace=True, min_length=1), " ", " a ", "a"),
        (Annotated[str, annotated_types.Predicate(str.isupper)], "a", "A", "A"),
        (Annotated[str, pydantic.WrapValidator(lambda v, h: known(h(v)))], "x", "eur", "EUR"),
        (Annotated[str, pydantic.PlainValidator(known)], "x", "eur", "EUR"),
        (pydantic.Json[list[int]], "[", "[1]", [1]),
    ],
)
def test_check_runs_anywhere(family: str, hint: Any, bad: Any, good: Any, expected: Any) -> None:
    row = dict[str, hint] if family == "mapping" else FAMILIES[family]({"it": hint})
    assert output_as_json(shipped(row, {"it": good})) == {"it": expected}
    with pytest.raises(OutputMismatch, match=": it"):
        shipped(row, {"it": bad})
    assert output_as_json(entered(row, {"it": expected})) == {"it": expected}
    assert "must be" in entered(row, {"it": bad})


@pytest.mark.parametrize("family", FAMILIES)
async def test_validator_runs_once(family: str) -> None:
    seen: list[int] = []
    counted = Annotated[int, AfterValidator(lambda n: seen.append(n) or n + 1)]
    row = FAMILIES[family]({"numbers": list[counted]})
    read = returning(row, lambda _: {"numbers": [1]})
    async with running(read, Step("show", lambda ctx: repr(ctx.outputs["read"]))) as coordinator:
        assert "[2]" in (await coordinator.run(Task("t"))).output
    assert seen == [1]


@pytest.mark.slow
async def test_reply_that_fails_a_check_is_retried_with_the_reason() -> None:
    amount = Annotated[Decimal, Field(gt=0, decimal_places=2)]
    replies = ['["TOTAL", 1.5, 1.5]', '["eur", 12345678901234567.89, 1.5]']
    async with ModelServer(lambda _: Reply(text=replies.pop(0))) as server:
        output, url = tuple[Currency, amount, pydantic.StrictFloat], server.base_url("openai")
        read = llm("{goal}", output=output, model="openai:m", api_key="key", base_url=url)
        async with running(Step("read", read)) as coordinator:
            result = await coordinator.run(Task("t"))
        assert "unknown currency" in str(server.requests[-1])
    assert result.output == ("EUR", Decimal("12345678901234567.89"), 1.5)


async def test_output_of_a_child_is_not_converted_again() -> None:
    child = Pipeline([returning(list[Cents], lambda _: [5])], name="child")

    async def parent(ctx: Any) -> Any:
        return await ctx.run(child, Task("t"), returns=list[Cents])

    async with running(Step("parent", parent)) as coordinator:
        assert (await coordinator.run(Task("t"))).output == [500]


def test_optional_value_names_its_failed_check() -> None:
    with pytest.raises(OutputMismatch, match=r"(str\]|None): Value error, unknown currency"):
        shipped(Currency | None, "TOTAL")


def test_instance_is_checked_but_not_converted_again() -> None:
    row = FAMILIES["dataclass"](FIELDS)
    assert output_as_json(shipped(row, shipped(row, PRINTED))) == READ
    assert output_as_json(shipped(row, row("13.02.2026", 500, "eur"))) == READ
    with pytest.raises(OutputMismatch, match="unknown currency"):
        shipped(row, row(dt.date.min, 5, "TOTAL"))


@dataclass
class Stay:
    start: int
    end: int = Field(lt=100)

    @pydantic.field_validator("end")
    @classmethod
    def is_later(cls, end: int, info: pydantic.ValidationInfo) -> int:
        assert end > info.data["start"], "too early"
        return end


def test_rules_of_a_standard_dataclass_run() -> None:
    assert shipped(Stay, {"start": 1, "end": 2}) == shipped(Stay, Stay(1, 2)) == Stay(1, 2)
    for bad in ({"start": 2, "end": 1}, Stay(2, 1), Stay(1, 100)):
        with pytest.raises(OutputMismatch, match="end"):
            shipped(Stay, bad)
    assert "too early" in entered(Stay, {"start": 3, "end": 2}, Stay(1, 2))
    assert entered(Stay, {"start": 0, "end": 2}, Stay(1, 2)) == Stay(0, 2)


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("old", [None, [PRINTED], [PRINTED | {"currency": "TOTAL"}]])
def test_entered_value_is_exact_or_rejected(family: str, old: Any) -> None:
    rows = list[FAMILIES[family](FIELDS)]
    for change in ({"day": "2026-02-03"}, {"cents": 5}, {"currency": "USD"}):
        for value in ([READ | change], [READ | change, READ]):
            assert output_as_json(entered(rows, value, old)) == value
    for name, bad in [("currency", "TOTAL"), ("currency", "usd"), ("cents", -1), ("day", "3.2.26")]:
        assert f"[0].{name}" in entered(rows, [READ | {name: bad}], old)


@pytest.mark.parametrize("family", FAMILIES)
async def test_merged_record_is_not_converted_again(family: str) -> None:
    slips = {"a": {"day": "18.02.2026"}, "b": {"cents": 6}, "c": {"currency": "usd"}}
    row, vote = FAMILIES[family](FIELDS), Vote([*"abcd"], margin=2)
    read = returning(row, lambda ctx: PRINTED | slips.get(ctx.voter, {}), vote=vote)
    async with running(read) as coordinator:
        assert output_as_json((await coordinator.run(Task("t"))).output) == READ


@pytest.mark.parametrize("family", FAMILIES)
async def test_rule_around_a_merged_record_runs(family: str) -> None:
    fields = dict.fromkeys("abcd", Cents)
    is_paid = annotated_types.Predicate(lambda row: 0 in output_as_json(row).values())
    for rule, status in ((is_paid, "waiting"), ("no rule", "succeeded")):
        row, vote = Annotated[FAMILIES[family](fields), rule], Vote([*fields], margin=2)
        read = returning(row, lambda ctx: {n: int(n != ctx.voter) for n in fields}, vote=vote)
        async with running(read) as coordinator:
            result = await coordinator.run(Task("t"))
        assert result.status == status
    assert output_as_json(result.output) == dict.fromkeys(fields, 100)


class Part(BaseModel, strict=True, extra="allow"):
    cents: Cents = Field(alias="Price")
    parts: list[Part] = []
    _source: str = ""

    @pydantic.model_validator(mode="after")
    def adds_up(self) -> Part:
        assert not self.parts or self.cents == sum(one.cents for one in self.parts), "wrong sum"
        return self


def test_edit_runs_record_rules_and_keeps_hidden_state() -> None:
    old = Part(Price=3, parts=[Part(Price=1, name="a"), Part(Price=2, name="b")])
    old.parts[1]._source = "scan"
    value = {"cents": 7, "parts": [{"cents": 7, "parts": [], "name": "b"}]}
    edited = entered(Part, value, old)
    assert (edited.model_dump(), edited.parts[0]._source) == (value, "scan")
    assert "wrong sum" in entered(Part, value | {"cents": 8}, old)


class Cat(BaseModel):
    kind: Literal["cat"]


class Dog(BaseModel):
    kind: Literal["dog"]


class Price(NamedTuple):
    cents: Cents


Pet = Annotated[Cat | Dog, pydantic.Discriminator("kind")]
Prices = pydantic.RootModel[list[Cents]]


@pytest.mark.parametrize(
    ("annotation", "old", "value", "expected"),
    [
        (Pet, {"kind": "cat"}, {"kind": "dog"}, Dog(kind="dog")),
        (Prices, [1], {"root": [200]}, Prices([2])),
        (Price, [1], [2], Price(2)),
        (dict[int, Cents], {1: 1}, {"1": 100, "2": 3}, {1: 100, 2: 3}),
        (Cents, 1, 2, 2),
    ],
)
def test_other_shapes_are_exact(annotation: Any, old: Any, value: Any, expected: Any) -> None:
    assert entered(annotation, value, old) == entered(annotation, value) == expected


async def test_model_is_accepted_and_corrects_a_result() -> None:
    read = returning(Part, lambda _: {"Price": 1}, needs_approval=True)
    async with running(read) as coordinator:
        await coordinator.run(Task("t", id="r"))
        await coordinator.accept("r", "read", value=Part(Price=2))
        assert (await coordinator.resume("r")).output.cents == 200
        await coordinator.correct("r", Part(Price=3))
        assert (await coordinator.resume("r")).output.cents == 300
        with pytest.raises(AgentRaftError, match="class"):
            await coordinator.correct("r", Cat(kind="cat"))


def model_of(field: Any) -> Any:
    return pydantic.create_model("Outer", it=field)


# The places in which pydantic parses a time: the type around it, and the data around its text.
PLACES: dict[str, tuple[Any, Any]] = {
    "field": (model_of, lambda text: {"it": text}),
    "alias": (
        lambda time: model_of((time, Field(validation_alias="When"))),
        lambda text: {"When": text},
    ),
    "alias choice": (
        lambda time: model_of((time, Field(validation_alias=pydantic.AliasChoices("a", "b")))),
        lambda text: {"b": text},
    ),
    "root": (lambda time: pydantic.RootModel[time], lambda text: text),
    "dataclass": (
        lambda time: model_of(FAMILIES["dataclass"]({"at": time})),
        lambda text: {"it": {"at": text}},
    ),
    "named tuple": (
        lambda time: model_of(NamedTuple("Row", [("at", time)])),
        lambda text: {"it": {"at": text}},
    ),
    "deque": (lambda time: model_of(deque[time]), lambda text: {"it": [text]}),
    "set": (lambda time: model_of(set[time]), lambda text: {"it": [text]}),
    "key": (lambda time: model_of(dict[time, int]), lambda text: {"it": {text: 1}}),
    "by number": (lambda time: model_of(dict[int, time]), lambda text: {"it": {"1": text}}),
}


@pytest.mark.parametrize("place", PLACES)
def test_number_in_text_is_not_read_as_a_unix_time(place: str) -> None:
    type_around, data_around = PLACES[place]
    declared = type_around(dt.datetime)
    for text in ("2026", "20260203", "03.02", "2.5e1"):
        with pytest.raises(OutputMismatch, match="expected a datetime in RFC 3339 format"):
            shipped(declared, data_around(text))
    for text in (NOON, "1970-01-01T00:33:46Z", "1770000000.000200"):
        assert shipped(declared, data_around(text)) == declared.model_validate(data_around(text))


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("text", ["20260201", "01022026", "02.2026", "payday"])
def test_parser_may_read_a_date_without_separators(place: str, text: str) -> None:
    type_around, data_around = PLACES[place]
    declared = type_around(Annotated[dt.date, BeforeValidator(lambda _: dt.date(2026, 2, 1))])
    assert "date(2026, 2, 1)" in repr(shipped(declared, data_around(text)))
