"""A diagnosis of functions, branches, tools and child runs, whose models are recorded calls."""

import enum
import random
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest

from agentraft_ray import Pipeline, Price, Step, StepContext, SyncStepContext, Task, wrap
from agentraft_ray.batch import Diagnosis
from agentraft_ray.errors import InvalidConfig

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fast_polling")]


def model_step(name: str, answer: Callable[[StepContext, bool], Any], **options: Any) -> Step:
    """Return a step whose model's reply is `answer(ctx, is_own_model)`."""

    async def step(ctx: StepContext) -> Any:
        async def ask() -> Any:
            ctx.spend(tokens=10, usd=0.1 if ctx.voter == "strong" else 0.01)
            return answer(ctx, ctx.voter in (None, "own"))

        return await ctx.call(ask, name=ctx.voter or "own", kind="model")

    return Step(name, step, **options)


def errs_in_half(ctx: StepContext, is_own: bool) -> int:
    number: int = ctx.task.inputs["id"]
    return 10 * number + 10 + (is_own and number % 2)


async def diagnose(steps: list[Step], *calls: dict[str, Any], **columns: Any) -> Diagnosis:
    prices = {"second": Price(1, 1), "strong": Price(10, 10)}
    async with wrap(Pipeline(steps), store="memory", prices=prices) as coordinator:
        rows = [{"id": number, **columns} for number in range(20)]
        batch = coordinator.batch(rows, name="rows", id_column="id", goal="Go", max_concurrency=1)
        assert (await batch.aio.run()).succeeded == 20
        for call in calls or [{}]:
            with pytest.raises(InvalidConfig) if call.pop("fails", False) else nullcontext():
                found = await batch.aio.diagnose(second="second", strong="strong", sample=0, **call)
    return found


async def test_harmless_step_before_a_noisy_one_is_left_alone() -> None:
    chance = random.Random(0)

    def noisy(ctx: StepContext, is_own: bool) -> int:
        error = chance.randint(1, 1000) if is_own and chance.random() < 0.7 else 0
        return int(ctx.outputs["harmless"] // 10 + error)

    found = await diagnose([model_step("harmless", errs_in_half), model_step("noisy", noisy)])
    assert [*found.plan] == ["noisy"]
    assert (found.steps[1].followed, found.steps[1].harmful) == (10, 0)


async def test_branch_counts_only_if_the_result_or_an_effect_depends_on_it() -> None:
    paid = list[int]()
    runs = Counter[str]()

    async def pay(ctx: StepContext) -> str:
        await ctx.once("pay", paid.append, ctx.outputs["amount"])
        return "done"

    def unaffected(ctx: StepContext, _: bool) -> int:
        runs[ctx.voter or "own"] += 1
        return 1

    steps = [
        Step(
            "result_of", lambda ctx: ctx.outputs["used"], after="used"
        ),  # Listed before its parent.
        model_step("used", errs_in_half, after=()),
        model_step("unused", errs_in_half, after=()),
        model_step("amount", errs_in_half, after=()),
        Step("pay", pay, after="amount"),
        model_step("unaffected", unaffected, after=["used", "unused"]),
        Step(
            "join", lambda ctx: ctx.outputs["result_of"], after=["result_of", "unaffected", "pay"]
        ),
    ]
    found = await diagnose(steps)
    assert ([*found.plan], len(paid), runs["own"]) == (["used", "amount"], 20, 20)
    assert [*found.unmeasured] == ["result_of", "pay", "join"]


class Colour(enum.Enum):
    RED = "red"


async def test_sync_step_sees_its_name_and_task_and_other_steps_are_unmeasured() -> None:
    def sync(ctx: SyncStepContext) -> int:
        assert (ctx.step_name, ctx.task.goal) == ("sync", "Go")
        assert ctx.task.inputs["colour"] is Colour.RED
        is_own = ctx.voter is None
        return ctx.call(lambda: errs_in_half(ctx, is_own), name=ctx.voter or "own", kind="model")

    async def fixed(ctx: StepContext) -> int:
        return await ctx.call(lambda: 1, name="own", kind="model")

    child = model_step("child", errs_in_half)

    async def parent(ctx: StepContext) -> Any:
        return await ctx.run(child, Task("Go", {"id": 1}))

    def fails(_: StepContext, is_own: bool) -> int:
        return 1 // is_own

    steps = [Step("fixed", fixed), Step("parent", parent), model_step("fails", fails)]
    found = await diagnose([*steps, Step("sync", sync)], colour=Colour.RED)
    assert [*found.plan] == ["sync"]
    assert found.unmeasured["fixed"] == "it does not call the model in ctx.voter"
    assert "child runs" in found.unmeasured["parent"]
    assert "ZeroDivisionError" in found.unmeasured["fails"]


async def test_tool_runs_again_only_if_it_is_confirmed() -> None:
    calls = Counter[str]()
    inner = model_step("read", errs_in_half)

    async def read(ctx: StepContext) -> Any:
        # Only the other models choose the second tool.
        for tool in ("look_up", "search")[: 2 if ctx.voter else 1]:
            await ctx.call(calls.update, [tool], name=tool)
        return await inner.execute(ctx)

    steps = [Step("read", read)]
    for allowed, unknown in (([], "look_up"), (["look_up"], "search")):
        with pytest.raises(InvalidConfig, match=f"effects or read-only, got {unknown}"):
            await diagnose(steps, {"read_only": allowed})
    assert not calls["search"]
    found = await diagnose(steps, {"confirm": lambda _: True})
    assert ([*found.plan], bool(calls["search"])) == (["read"], True)
    # No row has called the second tool, so its name is known only from the stopped probes.
    stopped = {"read_only": ["look_up"], "fails": True}
    both = {"read_only": ["look_up", "search"]}
    assert [*(await diagnose(steps, stopped, both, both)).plan] == ["read"]


async def test_approved_outputs_are_probed_and_edited_ones_are_not() -> None:
    prices = {"second": Price(1, 1), "strong": Price(10, 10)}
    step = model_step("read", errs_in_half, needs_approval=True)
    async with wrap(step, store="memory", prices=prices) as coordinator:
        rows = [{"id": number} for number in range(21)]
        batch = coordinator.batch(rows, name="rows", id_column="id").aio
        await batch.run()
        [first] = await batch.rows(ids=["0"])
        await coordinator.accept(first.run_id, "read", 77, by="ann")
        await batch.accept(by="ann")
        assert (await batch.run()).succeeded == 21
        found = await batch.diagnose(second="second", strong="strong", sample=0)
    assert [(step.rows, step.overruled) for step in found.steps] == [(20, 0.5)]
