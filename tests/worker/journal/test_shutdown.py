"""Tests that a step ends when its event loop cancels all tasks, as `asyncio.run` does at exit."""

from __future__ import annotations

import asyncio

import pytest

from agentraft_ray import Step, StepContext, Task, wrap
from agentraft_ray._engine.executor import LocalRecorder


async def test_step_does_not_wait_for_a_cancelled_write(monkeypatch: pytest.MonkeyPatch) -> None:
    tasks, is_writing = [], asyncio.Event()

    async def stall(*_: object) -> None:
        tasks.append(asyncio.current_task())
        is_writing.set()
        await asyncio.Event().wait()

    async def count(ctx: StepContext) -> int:
        tasks.append(asyncio.current_task())
        return await ctx.call(len, "text")

    monkeypatch.setattr(LocalRecorder, "record", stall)
    async with wrap(Step("count", count, max_retries=0)) as coordinator:
        await coordinator.submit(Task("Count"))
        await is_writing.wait()
        for task in tasks:
            task.cancel()
        _, pending = await asyncio.wait(tasks, timeout=10)
    assert not pending
