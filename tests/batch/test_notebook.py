"""The HTML tables that notebooks display."""

from __future__ import annotations

from typing import Any
from xml.etree import ElementTree as ET

from agentraft_ray import NonRetryableError, Step, SyncStepContext, Task
from tests.batch.shop import coordinator_of

MARKUP = "<script>alert('$1 & $2')</script>"


def reply(ctx: SyncStepContext) -> str:
    ctx.once(MARKUP, str, MARKUP)
    if ctx.task.inputs.get("fails"):
        raise NonRetryableError(MARKUP)
    return MARKUP + "!" * 10_000


def cells_of(value: Any) -> list[str]:
    root = ET.fromstring(f"<div>{value._repr_html_()}</div>")
    assert {element.tag for element in root.iter()} <= {"div", "table", "caption", "tr", "th", "td"}
    return list(root.itertext())


def test_run_result_is_escaped_and_shortened() -> None:
    cells = cells_of(coordinator_of(Step(MARKUP, reply)).run_sync(Task("Reply", id="one")))
    assert cells[:5] == ["run", "one", "status", "succeeded", "output"]
    assert cells[5].startswith(MARKUP)
    assert len(cells[5]) < 600
    assert {"1 of 1 steps verified", "Effects: 1", MARKUP} <= set(cells)


async def test_batch_shows_status_causes_and_first_rows() -> None:
    rows = [{"id": f"{MARKUP}{number}", "fails": number == 1} for number in range(12)]
    batch = coordinator_of(Step("reply", reply)).batch(
        rows, name="tickets", id_column="id", goal="Reply"
    )
    assert batch._repr_html_() is None  # displaying a batch does not run it
    status = cells_of(batch.run())
    assert status == [
        "batch",
        "tickets",
        "state",
        "finished",
        "rows ended",
        "12 of 12",
        "succeeded",
        "11",
        "failed",
        "1",
        "cost",
        "$0.00",
    ]
    cells = cells_of(batch)
    assert cells[: len(status)] == status
    assert {"NonRetryableError:reply", f"{MARKUP}9"} <= set(cells)
    assert f"{MARKUP}10" not in cells
