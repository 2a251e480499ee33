"""An exported time keeps its hour and its zone."""

import dataclasses
import datetime as dt

import pytest

from agentraft_ray import Step, wrap

LOCAL = dt.datetime.fromisoformat("2027-03-01T09:30")
PARIS = LOCAL.replace(tzinfo=dt.timezone(dt.timedelta(hours=1)))


@dataclasses.dataclass
class Appointment:
    starts: dt.datetime
    reminders: list[dt.datetime]


@pytest.mark.parametrize("is_typed", [True, False])
@pytest.mark.parametrize(
    ("times", "cells"),
    [
        ([LOCAL], [LOCAL]),
        ([PARIS], [PARIS]),
        ([LOCAL, PARIS], ["2027-03-01T09:30:00", "2027-03-01T09:30:00+01:00"]),
    ],
)
async def test_time_keeps_its_meaning(times, cells, is_typed):
    def typed(ctx) -> Appointment:
        return Appointment(**untyped(ctx))

    def untyped(ctx):
        time = times[ctx.task.inputs["id"]]
        return {"starts": time, "reminders": [time]}

    async with wrap(Step("read", typed if is_typed else untyped), store="memory") as coordinator:
        rows = [{"id": number} for number in range(len(times))]
        batch = coordinator.batch(rows, name="letters", goal="Read the time").aio
        await batch.run()
        prefix = "" if is_typed else "output."
        table = await batch.to_arrow(explode=f"{prefix}reminders")
    for name in ("starts", "reminders"):
        assert table[prefix + name].to_pylist() == cells
