"""The types of the cells in an exported workbook."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import openpyxl

from agentraft_ray import Step, StepContext
from tests.batch.shop import batch_of, coordinator_of, tickets


@dataclass
class Parcel:
    is_late: bool
    kilos: float
    sent_at: datetime


def track(_: StepContext) -> Parcel:
    return Parcel(True, 2.5, datetime.fromisoformat("2026-06-01T01:30+02:00"))


async def test_cells_have_their_types_and_times_are_in_utc(tmp_path: Path) -> None:
    async with coordinator_of(Step("track", track)) as shop:
        await batch_of(shop, tickets(1)).run(output=tmp_path / "out.xlsx")
    header, row = openpyxl.load_workbook(tmp_path / "out.xlsx").worksheets[0].rows
    cells = {name.value: cell for name, cell in zip(header, row, strict=True)}
    assert cells["is_late"].value is True
    assert cells["kilos"].value == 2.5
    assert cells["sent_at"].value.isoformat() == "2026-05-31T23:30:00"
    assert "UTC" in cells["sent_at"].number_format
