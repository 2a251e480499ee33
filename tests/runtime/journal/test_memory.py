"""A process keeps nothing of the calls of a finished run."""

from __future__ import annotations

import gc
import weakref
from typing import Any

from agentraft_ray import StepContext
from tests.runtime.journal.helpers import TASK, coordinator_for


async def test_nested_function_of_a_call_is_released() -> None:
    functions: list[weakref.ref[Any]] = []

    async def read(ctx: StepContext) -> str:
        async def page(number: int) -> str:
            return f"Page {number}."

        functions.append(weakref.ref(page))
        return await ctx.call(page, 1)

    async with coordinator_for(read) as coordinator:
        assert (await coordinator.run(TASK)).output == "Page 1."
    gc.collect()
    assert [function() for function in functions] == [None]
