"""Tests of which calls need a human's answer after an unknown outcome on an entity."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest

from agentraft_ray import Guard, StepContext
from agentraft_ray.errors import CallFailed
from tests.worker.helpers import TASK, Service, coordinator_for, run_with_answers


def refunding(service: Service) -> Any:
    @Guard().effect(entity="order")
    async def refund(order: str, amount: int, idempotency_key: str = "") -> str:
        return await service(order)

    return refund


@pytest.mark.slow
@pytest.mark.parametrize("error", [TimeoutError, KeyError])
@pytest.mark.parametrize("route", ["direct", "replayed", "parallel", "once"])
@pytest.mark.parametrize("order", ["a", "b"])
async def test_only_the_same_entity_needs_an_answer(
    error: type[Exception], route: str, order: str
) -> None:
    service = Service(a=[error()])
    refund = refunding(service)

    async def step(ctx: StepContext) -> str:
        async def call(*args: Any) -> None:
            with contextlib.suppress(error, CallFailed):
                await (ctx.once(str(args), refund, *args) if route == "once" else refund(*args))

        first = asyncio.create_task(call("a", 5))
        await (asyncio.sleep(0) if route == "parallel" else first)
        if route == "replayed":
            await ctx.ask("Go on?")
        await asyncio.gather(first, call(order, 6))
        return "done"

    answers = ["yes"] if route == "replayed" else []
    if order == "a":
        answers += ["yes", "continue"]
    elif error is TimeoutError:  # The other entity has not waited, but the commit does.
        answers += ["yes", "R-1"]
    result = await run_with_answers(coordinator_for(step), *answers)
    assert (result.output, service.calls) == ("done", ["a", order])


@pytest.mark.parametrize("answers", [["yes", "R-1"], ["no"]])
async def test_resolved_effect_needs_no_further_answer(answers: list[str]) -> None:
    refund = refunding(Service(a=[KeyError()]))

    async def step(ctx: StepContext) -> Any:
        await refund("a", 5)
        return await refund("a", 6)

    async with coordinator_for(step) as coordinator:
        await coordinator.run(TASK)
        await coordinator.retry(TASK.id)
        for answer in answers:
            await coordinator.answer(TASK.id, answer)
            result = await coordinator.resume(TASK.id)
        assert result.success
