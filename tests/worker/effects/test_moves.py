"""Tests of effects that an edit or a setting moves to another step."""

from __future__ import annotations

import asyncio
import importlib
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import (
    Guard,
    InMemoryCheckpointStore,
    NonRetryableError,
    Pipeline,
    Step,
    StepContext,
    Task,
)
from tests.worker.helpers import TASK, coordinator_for

ROUTES = ("declared", "once", "child")


class Bank:
    def __init__(self) -> None:
        self.paid: list[int] = []
        self.store = InMemoryCheckpointStore()

    def step(self, name: str, amount: int, route: str = "declared", effect: str = "pay") -> Step:
        async def pay(amount: int) -> str:
            self.paid.append(amount)
            return "paid"

        function = Guard().effect(pay, name=effect) if route == "declared" else pay

        async def step(ctx: StepContext) -> str:
            if route == "child":
                return await ctx.run(Pipeline([self.step("inner", amount)]), Task(f"{amount}"))
            return await (
                ctx.once(f"pay {amount}", function, amount) if route == "once" else function(amount)
            )

        return Step(name, step)

    async def run(self, *steps: Step) -> None:
        async with coordinator_for(*steps, store=self.store) as coordinator:
            await coordinator.run(TASK)

    async def fork(self, at: str, *steps: Step, answer: str = "fail") -> int:
        """Fork the first run, and return the number of questions."""
        async with coordinator_for(*steps, store=self.store) as coordinator:
            fork, questions = await coordinator.fork(TASK.id, at), 0
            while (await coordinator.resume(fork)).status == "waiting":
                await coordinator.answer(fork, answer)
                questions += 1
            assert not (await coordinator.client.audit(fork)).problems
        return questions


def idle(name: str) -> Step:
    return Step(name, lambda ctx: "ready")


def broken(ctx: StepContext) -> str:
    raise NonRetryableError("a bug")


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("answer", "paid"), [("fail", [1]), ("continue", [1, 2])])
async def test_move_needs_an_answer(route: str, order: int, answer: str, paid: list[int]) -> None:
    bank = Bank()
    await bank.run(bank.step("a", 1, route))
    steps = [idle("a"), bank.step("b", 2, route)][::order]
    assert (await bank.fork(steps[0].name, *steps, answer=answer), bank.paid) == (1, paid)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("command", ["fork", "retry"])
async def test_move_out_of_a_step_that_is_kept(route: str, command: str) -> None:
    bank = Bank()
    await bank.run(bank.step("a", 1, route), Step("b", broken))

    def emptied(ctx: StepContext) -> str:
        return "ready"

    steps = Step("a", emptied), bank.step("b", 2, route)
    if command == "fork":
        assert await bank.fork("b", *steps) == 1
    else:
        async with coordinator_for(*steps, store=bank.store) as coordinator:
            assert (await coordinator.retry(TASK.id)).status == "waiting"
    assert bank.paid == [1]


async def test_move_before_a_fresh_retry() -> None:
    bank = Bank()

    async def first(ctx: StepContext) -> str:
        return "ready" if bank.paid else broken(await bank.step("a", 1).fn(ctx))

    async with coordinator_for(first, bank.step("b", 2)) as coordinator:
        await coordinator.run(TASK)
        assert ((await coordinator.retry(TASK.id, fresh=True)).status, bank.paid) == (
            "waiting",
            [1],
        )


async def test_dropped_effect_needs_one_answer_for_other_functions() -> None:
    bank = Bank()
    await bank.run(bank.step("a", 1))
    steps = idle("a"), bank.step("b", 2, effect="refund"), bank.step("c", 3, effect="mail")
    assert await bank.fork("a", *steps, answer="continue") == 1


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("at", ["a", "b"])
async def test_two_steps_may_call_the_same_function(route: str, at: str) -> None:
    bank = Bank()
    await bank.run(bank.step("a", 1, route), Step("b", broken))
    steps = bank.step("a", 1, route), bank.step("b", 2, route)
    # Only a step that runs again shows that it has kept its effect.
    questions = [await bank.fork(at, *steps, answer="continue") for _ in range(2)]
    assert (questions, bank.paid) == ([int(at == "b"), 0], [1, 2])


@pytest.mark.parametrize("route", ROUTES)
async def test_another_function_may_be_added_before_an_effect(route: str) -> None:
    bank = Bank()
    await bank.run(bank.step("a", 1, route))
    steps = bank.step("new", 2, effect="log"), bank.step("a", 1, route)
    assert (await bank.fork("new", *steps), bank.paid) == (0, [1, 2])


async def test_parallel_steps_may_call_the_same_function() -> None:
    bank, has_paid = Bank(), asyncio.Event()
    await bank.run(idle("root"), bank.step("a", 1))

    async def a(ctx: StepContext) -> str:
        await bank.step("a", 1).fn(ctx)
        has_paid.set()
        return "paid"

    async def b(ctx: StepContext) -> str:
        await has_paid.wait()
        return await bank.step("b", 2).fn(ctx)

    steps = (
        idle("root"),
        Step("a", a),
        Step("b", b, after=["root"]),
        replace(idle("end"), after=["a", "b"]),
    )
    assert (await bank.fork("root", *steps), bank.paid) == (0, [1, 2])


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("routes", [("declared", "child"), ("child", "declared")])
async def test_move_into_or_out_of_a_child(routes: tuple[str, str], order: int) -> None:
    bank = Bank()
    await bank.run(bank.step("a", 1, routes[0]))
    steps = [idle("a"), bank.step("b", 2, routes[1])][::order]
    assert (await bank.fork(steps[0].name, *steps), bank.paid) == (1, [1])


def failing(step: Step) -> Step:
    async def fail(ctx: StepContext) -> str:
        return broken(await step.fn(ctx))

    return Step(step.name, fail)


@pytest.mark.parametrize("route", ["declared", "once"])
@pytest.mark.parametrize("effect", ["pay", "renamed"])
async def test_permission_to_skip_is_not_permission_to_repeat(route: str, effect: str) -> None:
    bank = Bank()
    await bank.run(failing(bank.step("a", 1, route)), idle("b"))
    steps = idle("a"), bank.step("b", 2, effect=effect)
    async with coordinator_for(*steps, store=bank.store) as coordinator:
        [wait] = (await coordinator.retry(TASK.id)).waits
        assert "skips it" in wait.detail
        await coordinator.answer(TASK.id, "continue")
        assert (await coordinator.resume(TASK.id)).status == "waiting"
    assert (await bank.fork("b", *steps), bank.paid) == (1, [1])


async def test_child_moves_out_of_the_step_that_failed() -> None:
    bank = Bank()
    await bank.run(failing(bank.step("a", 1, "child")), idle("b"))
    steps = idle("a"), bank.step("b", 2, "child")
    async with coordinator_for(*steps, store=bank.store) as coordinator:
        assert ((await coordinator.retry(TASK.id)).status, bank.paid) == ("waiting", [1])


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("command", ["fork", "retry"])
async def test_move_that_the_code_does_not_show(route: str, command: str) -> None:
    bank = Bank()
    table = {"a": bank.step("a", 1, route), "b": Step("b", broken)}

    async def look_up(ctx: StepContext) -> str:
        return await table[ctx.step_name].fn(ctx)

    steps = Step("a", look_up), Step("b", look_up)
    await bank.run(*steps)
    table.update(a=idle("a"), b=bank.step("b", 2, route))
    if command == "fork":
        assert await bank.fork("b", *steps) == 1
    else:
        async with coordinator_for(*steps, store=bank.store) as coordinator:
            assert (await coordinator.retry(TASK.id)).status == "waiting"
    assert bank.paid == [1]


async def test_effect_moves_twice() -> None:
    bank = Bank()
    await bank.run(bank.step("a", 1), Step("b", broken), idle("c"))
    steps = idle("a"), bank.step("b", 1), Step("c", broken)
    async with coordinator_for(*steps, store=bank.store) as coordinator:
        await coordinator.retry(TASK.id)
        await coordinator.answer(TASK.id, "yes")
        assert (await coordinator.resume(TASK.id)).status == "failed"
    assert (await bank.fork("c", idle("a"), idle("b"), bank.step("c", 2)), bank.paid) == (1, [1])


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(("answer", "paid"), [("fail", [1]), ("continue", [1, 2, 3])])
async def test_effect_is_renamed_and_moved_out_of_a_kept_step(
    route: str, answer: str, paid: list[int]
) -> None:
    bank = Bank()
    await bank.run(bank.step("a", 1, route), Step("b", broken), idle("c"))

    @Guard().effect
    def transfer(amount: int) -> str:
        bank.paid.append(amount)
        return "paid"

    steps = idle("a"), Step("b", lambda ctx: transfer(2)), Step("c", lambda ctx: transfer(3))
    assert (await bank.fork("b", *steps, answer=answer), bank.paid) == (1, paid)


async def test_child_of_the_step_that_failed_becomes_another_effect() -> None:
    bank = Bank()
    await bank.run(failing(bank.step("a", 1, "child")), idle("b"))
    steps = idle("a"), bank.step("b", 2, effect="transfer")
    async with coordinator_for(*steps, store=bank.store) as coordinator:
        assert ((await coordinator.retry(TASK.id)).status, bank.paid) == ("waiting", [1])


async def test_kept_step_still_names_the_moved_effect() -> None:
    bank = Bank()
    old = bank.step("a", 1)
    await bank.run(old, Step("b", broken))

    async def only_if_urgent(ctx: StepContext) -> str:
        return await old.fn(ctx) if ctx.task.inputs.get("urgent") else "ready"

    steps = Step("a", only_if_urgent), bank.step("b", 2)
    assert (await bank.fork("b", *steps), bank.paid) == (1, [1])


class Switch:
    """Two steps with constant code, which pay if a setting or the task names them."""

    def __init__(self, route: str) -> None:
        self.paid = paid = list[int]()
        self.payers = payers = [0]
        self.faults = faults = [1]

        async def transfer(amount: int) -> str:
            paid.append(amount)
            return "paid"

        @Guard().effect(repeatable=route == "repeatable")
        async def pay(amount: int) -> str:
            return await transfer(amount)

        async def inner(ctx: StepContext) -> str:
            return await pay(1)

        child = Pipeline([inner], "payment")

        async def step(ctx: StepContext) -> str:
            index = "ab".index(ctx.step_name)
            if index in faults:
                broken(ctx)
            if index not in ctx.task.inputs.get("payers", payers):
                return "ready"
            match route.split()[-index]:
                case "child":
                    return await ctx.run(child, Task("Pay"))
                case "once":
                    return await ctx.once(ctx.step_name, transfer, 1)
                case "named":
                    return await ctx.once(ctx.step_name, pay, 1)
            return await pay(1)

        self.steps = Step("a", step), Step("b", step)


SWITCHED = (
    *ROUTES,
    "repeatable",
    "child declared",
    "declared child",
    "named declared",
    "declared named",
)


@pytest.mark.parametrize("route", SWITCHED)
@pytest.mark.parametrize("command", ["retry", "fresh", "a", "b"])
@pytest.mark.parametrize("is_same", [True, False])
async def test_move_by_a_setting(route: str, command: str, is_same: bool) -> None:
    switch, run_id = Switch(route), TASK.id
    async with coordinator_for(*switch.steps) as coordinator:
        await coordinator.run(TASK)
        switch.payers[:], switch.faults[:] = [1], []
        if command in ("a", "b"):
            result = await coordinator.resume(run_id := await coordinator.fork(run_id, command))
        else:
            result = await coordinator.retry(run_id, fresh=command == "fresh")
        assert (result.status, switch.paid) == ("waiting", [1])
        has_receipt = route in ("declared", "repeatable")
        answers = ("no", "yes") if has_receipt else ("continue", "fail")
        await coordinator.answer(run_id, answers[is_same])
        assert (await coordinator.resume(run_id)).success == (has_receipt or not is_same)
        assert not (await coordinator.client.audit(run_id)).problems
    assert switch.paid == ([1] if is_same else [1, 1])


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("cause", ["setting", "input"])
async def test_move_in_a_batch_row(route: str, cause: str) -> None:
    switch = Switch(route)

    def rows(payer: int) -> list[Task]:
        return [Task("Pay", {"payers": [payer]} if cause == "input" else {}, "row")]

    async with coordinator_for(*switch.steps) as coordinator:
        await coordinator.batch(rows(0), name="rows").aio.run()
        switch.payers[:], switch.faults[:] = [1], []
        status = await coordinator.batch(rows(1), name="rows").aio.retry(ids=["row"])
    assert (status.waiting, switch.paid) == (1, [1])


@pytest.mark.parametrize("route", SWITCHED)
async def test_two_steps_may_perform_equal_effects(route: str) -> None:
    switch = Switch(route)
    switch.payers[:], switch.faults[:] = [0, 1], []
    async with coordinator_for(*switch.steps) as coordinator:
        assert (await coordinator.run(TASK)).success
        for at in "ba":
            assert (await coordinator.resume(await coordinator.fork(TASK.id, at))).success
    assert switch.paid == [1, 1]


@pytest.mark.parametrize(("effect", "status"), [("pay", "waiting"), ("mail", "succeeded")])
async def test_resume_after_an_edit_of_a_later_step(effect: str, status: str) -> None:
    bank = Bank()
    earlier = bank.step("a", 1), replace(idle("review"), needs_approval=True)
    await bank.run(*earlier, idle("b"))
    edited = bank.step("b", 2, effect=effect)
    async with coordinator_for(*earlier, edited, store=bank.store) as coordinator:
        await coordinator.approve(TASK.id, "review")
        assert (await coordinator.resume(TASK.id)).status == status


APPLICATION = """
from agentraft_ray import Guard, NonRetryableError, Pipeline, Step

@Guard().effect
def {effect}(order):
    return "Paid."

def prepare():
    return {helper}

def first(ctx):
    return prepare()

def second(ctx):
    {second}

pipeline = Pipeline([Step("first", first, version={version!r}), Step("second", second)])
"""


@pytest.mark.parametrize(("version", "status"), [("", "waiting"), ("1", "succeeded")])
async def test_edited_helper_needs_an_answer_unless_the_step_declares_a_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, status: str
) -> None:
    store, module = InMemoryCheckpointStore(), f"shop_{status}"
    monkeypatch.syspath_prepend(tmp_path)

    def release(**parts: str) -> Any:
        (tmp_path / f"{module}.py").write_text(APPLICATION.format(version=version, **parts))
        importlib.invalidate_caches()
        monkeypatch.delitem(sys.modules, module, raising=False)
        return coordinator_for(*importlib.import_module(module).pipeline.steps, store=store)

    failing = "raise NonRetryableError('a bug')"
    async with release(effect="refund", helper="refund('A')", second=failing) as coordinator:
        await coordinator.run(TASK)
    moved = "return pay_back('A')"
    async with release(effect="pay_back", helper="'Ready.'", second=moved) as coordinator:
        assert (await coordinator.retry(TASK.id)).status == status
