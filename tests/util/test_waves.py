"""The gathering of replies into waves."""

import asyncio

import pytest

from agentraft_ray._util import waves
from agentraft_ray._util.waves import WAVE_ROWS, Gathering, in_wave, next_stage


@pytest.fixture
def patient(monkeypatch):
    """Let no wave become overdue."""
    monkeypatch.setattr(waves, "_MAX_WAIT_SHARE", 1e9)
    monkeypatch.setattr(waves, "_MAX_WAIT_S", 600)


async def start_rows(count):
    in_wave.set(True)
    gathering = Gathering()
    replies = [asyncio.Future() for _ in range(count)]
    rows = [asyncio.create_task(gathering.run(reply)) for reply in replies]
    await asyncio.sleep(0.01)
    return replies, rows


@pytest.mark.usefixtures("patient")
async def test_full_wave_leaves_without_the_other_rows():
    replies, rows = await start_rows(WAVE_ROWS + 1)
    for number in range(WAVE_ROWS - 1):
        replies[number].set_result(number)
    await asyncio.sleep(0.01)
    assert not any(row.done() for row in rows)
    replies[-2].set_result(WAVE_ROWS - 1)
    assert await asyncio.gather(*rows[:-1]) == list(range(WAVE_ROWS))
    rows[-1].cancel()


async def test_slow_row_does_not_hold_its_wave():
    replies, rows = await start_rows(2)
    replies[0].set_result("quick")
    assert await asyncio.wait_for(rows[0], 30) == "quick"
    rows[1].cancel()


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("end", ["reply", "error", "cancellation"])
async def test_wave_leaves_when_no_row_can_join_it(end):
    replies, rows = await start_rows(3)
    replies[0].set_result("first")
    replies[1].set_result("unwanted")
    await asyncio.sleep(0.01)
    rows[1].cancel()
    if end == "reply":
        replies[2].set_result("last")
    elif end == "error":
        replies[2].set_exception(OSError())
    else:
        rows[2].cancel()
    assert await asyncio.wait_for(rows[0], 30) == "first"
    await asyncio.gather(*rows, return_exceptions=True)


@pytest.mark.parametrize(("is_in_wave", "order"), [(True, "aabb"), (False, "abab")])
async def test_rows_pass_each_stage_together(is_in_wave, order):
    stages = []

    async def row():
        stages.append("a")
        await next_stage()
        stages.append("b")

    in_wave.set(is_in_wave)
    await asyncio.gather(row(), row())
    assert "".join(stages) == order
