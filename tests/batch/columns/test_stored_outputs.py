"""Outputs that already fit their columns skip their classes, which must change no table."""

import datetime as dt
import enum
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict

import pytest

from agentraft_ray import InMemoryCheckpointStore, Step, StepContext
from tests.batch.shop import batch_of, coordinator_of, tickets

pytestmark = pytest.mark.usefixtures("fast_polling")


@dataclass
class Line:
    price: Decimal
    count: int


@dataclass
class Order:
    day: dt.date
    lines: list[Line]
    note: str | None


class Pair(NamedTuple):
    left: int
    right: float


class Partial(TypedDict, total=False):
    left: int
    right: int


def returning(kind: Any, values: list[Any]) -> Step:
    async def read(ctx: StepContext) -> Any:
        return values[ctx.task.inputs["id"]]

    read.__annotations__["return"] = kind
    return Step("read", read)


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (Order | None, [Order(dt.date.min, [Line(Decimal("1E-12"), 1)], None), None]),
        (Line, [Line(Decimal("1.5"), 2**63), Line(Decimal(1), -(2**63))]),
        (Line, [Line(Decimal("NaN"), 1), Line(Decimal("1E+80"), 1)]),
        (Pair, [Pair(1, 2.0), Pair(1, 2)]),
        (Partial, [{"right": 2, "left": 1}, {"left": 1}]),
        (str, ["", "text"]),
        (list[bool], [[], [False]]),
    ],
)
async def test_cells_equal_those_that_are_built_from_classes(kind: Any, values: list[Any]) -> None:
    async with coordinator_of(returning(kind, values)) as coordinator:
        batch = batch_of(coordinator, tickets(len(values)))
        await batch.run()
        table = await batch.to_arrow()
        from_classes = await batch.to_arrow(bookkeeping=True)
    assert table.equals(from_classes.select(table.column_names))


async def test_enum_member_has_its_present_value() -> None:
    def grading(value: str) -> Step:
        grade: Any = enum.Enum("grade", {"GOOD": value})  # type: ignore[misc]
        review = make_dataclass("Review", [("grade", grade)])
        return returning(review, [review(grade.GOOD)])

    store = InMemoryCheckpointStore()
    async with coordinator_of(grading("good"), store=store) as coordinator:
        await batch_of(coordinator, tickets(1)).run()
    async with coordinator_of(grading("fine"), store=store) as coordinator:
        table = await batch_of(coordinator, tickets(1)).to_arrow()
    assert table["grade"].to_pylist() == ["fine"]
