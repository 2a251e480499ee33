"""Tests that a step does not commit while the reply of one of its effects is lost."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Step, StepContext
from agentraft_ray.errors import CallFailed
from tests.worker.helpers import HttpError, coordinator_for, run_with_answers

each_truth = pytest.mark.parametrize("has_paid", [True, False])


class Bank:
    """A bank whose first payment raises `error`, after it has paid if `has_paid` is set."""

    def __init__(self, error: Exception | None = None, *, has_paid: bool = True) -> None:
        self.payments: list[str] = []
        self.answer = "yes" if has_paid else "no"
        self._errors = [error or TimeoutError()]

    async def pay(self, invoice: str, idempotency_key: str = "") -> None:
        is_known = bool(idempotency_key) and invoice in self.payments
        if not is_known and (self.answer == "yes" or not self._errors):
            self.payments.append(invoice)
        if self._errors:
            raise self._errors.pop()

    def step(self, *, keyed: bool = False) -> Callable[[StepContext], Any]:
        async def settle(ctx: StepContext) -> str:
            try:
                await ctx.once("pay", self.pay, "88", keyed=keyed)
            except CallFailed:
                return "not paid"
            return "paid"

        return settle


@each_truth
@pytest.mark.parametrize(
    "error",
    [
        TimeoutError(),
        ConnectionResetError(),
        *map(HttpError, (502, 503, 504)),
        ExceptionGroup("tasks", [KeyError(), TimeoutError()]),
    ],
    ids=repr,
)
async def test_caught_error_waits_for_the_answer(error: Exception, has_paid: bool) -> None:
    bank = Bank(error, has_paid=has_paid)
    step = Step("settle", bank.step(), max_errors=0)
    result = await run_with_answers(coordinator_for(step), bank.answer)
    assert (result.output, bank.payments) == ("paid", ["88"])
    assert result.effects[-1].status == "succeeded"


@pytest.mark.parametrize("error", [KeyError(), HttpError(409), HttpError(500)], ids=repr)
async def test_other_error_commits_with_an_unknown_effect(error: Exception) -> None:
    result = await run_with_answers(coordinator_for(Bank(error).step()))
    assert (result.output, result.effects[0].status) == ("not paid", "unknown")


@each_truth
async def test_key_settles_the_effect_without_a_question(has_paid: bool) -> None:
    bank = Bank(has_paid=has_paid)
    result = await run_with_answers(coordinator_for(bank.step(keyed=True)))
    assert (result.output, bank.payments) == ("paid", ["88"])


@each_truth
async def test_calls_after_the_lost_reply_run_again(has_paid: bool) -> None:
    bank, reads = Bank(has_paid=has_paid), []

    async def read(what: str) -> int:
        reads.append(what)
        return len(bank.payments)

    async def step(ctx: StepContext) -> list[Any]:
        before = await ctx.call(read, "before", name="read")
        status = await ctx.call(lambda: bank.step()(ctx), name="tool")
        return [before, status, await ctx.call(read, "after", name="read")]

    result = await run_with_answers(coordinator_for(step), bank.answer)
    assert (result.output, reads) == ([0, "paid", 1], ["before", "after", "after"])


@each_truth
async def test_no_effect_replaces_the_payment_before_the_answer(has_paid: bool) -> None:
    bank, vouchers = Bank(has_paid=has_paid), []

    async def step(ctx: StepContext) -> str:
        if (status := await bank.step()(ctx)) == "not paid":
            await ctx.once("voucher", vouchers.append, 10)
        return status

    result = await run_with_answers(coordinator_for(step), bank.answer)
    assert (result.output, bank.payments, vouchers) == ("paid", ["88"], [])


async def test_each_lost_reply_is_asked_about_once() -> None:
    first, second = Bank(), Bank(has_paid=False)

    async def step(ctx: StepContext) -> list[str]:
        paid = []
        for name, bank in (("first", first), ("second", second)):
            with contextlib.suppress(CallFailed):
                await ctx.once(name, bank.pay, name)
                paid.append(name)
        return paid

    result = await run_with_answers(coordinator_for(step), "yes", "no")
    assert result.output == first.payments + second.payments == ["first", "second"]


@each_truth
async def test_effect_that_the_step_has_left_running_is_awaited(has_paid: bool) -> None:
    bank, has_started, may_end = Bank(has_paid=has_paid), asyncio.Event(), asyncio.Event()

    async def pay() -> None:
        has_started.set()
        await may_end.wait()
        await bank.pay("88")

    async def step(ctx: StepContext) -> str:
        paying = asyncio.ensure_future(ctx.once("pay", pay))
        if may_end.is_set():
            await paying
            return "paid"
        await has_started.wait()
        paying.cancel()
        await asyncio.wait([paying])
        asyncio.get_running_loop().call_soon(may_end.set)
        return "not paid"

    result = await run_with_answers(coordinator_for(step), bank.answer)
    assert (result.output, bank.payments) == ("paid", ["88"])


@each_truth
async def test_effect_around_the_lost_reply_runs_again(has_paid: bool) -> None:
    bank = Bank(has_paid=has_paid)

    async def step(ctx: StepContext) -> str:
        async def order() -> None:
            await ctx.once("pay", bank.pay, "88")

        try:
            await ctx.once("order", order)
        except CallFailed:
            return "not paid"
        return "paid"

    result = await run_with_answers(coordinator_for(step), bank.answer, "no")
    assert (result.output, bank.payments) == ("paid", ["88"])


@each_truth
async def test_error_that_an_effect_has_caught_is_asked_about(has_paid: bool) -> None:
    bank = Bank(has_paid=has_paid)

    async def step(ctx: StepContext) -> Any:
        return await ctx.once("order", lambda: bank.step()(ctx))

    result = await run_with_answers(coordinator_for(step), bank.answer)
    statuses = {effect.name: effect.status for effect in result.effects}
    assert result.success
    assert statuses.get("pay", "failed") == ("succeeded" if has_paid else "failed")
    assert len(bank.payments) == has_paid


@each_truth
async def test_child_run_waits_for_the_answer(has_paid: bool) -> None:
    bank = Bank(has_paid=has_paid)
    child = Step("settle", bank.step())

    async def parent(ctx: StepContext) -> Any:
        return await ctx.run(child, {"invoice": "88"})

    result = await run_with_answers(coordinator_for(parent), bank.answer)
    assert (result.output, bank.payments) == ("paid", ["88"])


@each_truth
async def test_parent_of_a_failed_child_waits_for_the_answer(has_paid: bool) -> None:
    bank = Bank(has_paid=has_paid)

    async def settle(ctx: StepContext) -> None:
        await ctx.once("pay", bank.pay, "88")

    async def parent(ctx: StepContext) -> str:
        with contextlib.suppress(CallFailed):
            await ctx.run(Step("settle", settle, max_errors=0), {"invoice": "88"})
        return "done"

    result = await run_with_answers(coordinator_for(parent), bank.answer)
    paid = [effect for effect in result.effects if effect.status in ("succeeded", "unknown")]
    assert result.success
    assert [effect.status for effect in paid] == ["succeeded"] * len(bank.payments)
    assert len(bank.payments) == has_paid


@pytest.mark.parametrize("is_effect", [False, True])
@pytest.mark.parametrize("has_cause", [False, True])
async def test_member_that_is_raised_from_its_group_fails_the_step(
    is_effect: bool, has_cause: bool
) -> None:
    async def unwrap() -> None:
        try:
            raise ExceptionGroup("tasks", [ValueError("declined")])
        except ExceptionGroup as group:
            if has_cause:
                raise group.exceptions[0] from group
            raise group.exceptions[0]  # noqa: B904 - the group becomes its context

    async def step(ctx: StepContext) -> None:
        await (ctx.once("pay", unwrap) if is_effect else unwrap())

    result = await run_with_answers(coordinator_for(Step("settle", step, max_errors=0)))
    assert result.status == "failed"
    assert "ValueError: declined" in result.error


@pytest.mark.slow
@each_truth
async def test_batch_row_waits_for_the_answer(has_paid: bool) -> None:
    bank = Bank(has_paid=has_paid)
    async with coordinator_for(bank.step()) as coordinator:
        batch = coordinator.batch([{"invoice": "88"}], name="invoices", goal="Pay").aio
        await batch.run()
        [row] = await batch.rows()
        assert row.status == "waiting"
        await coordinator.answer(row.run_id, bank.answer)
        await batch.run()
        [row] = await batch.rows()
    assert (row.output, bank.payments) == ("paid", ["88"])


PROGRAM = """
import asyncio
import sys
from pathlib import Path
from agentraft_ray import Pipeline, RulesVerifier, Task, wrap
from agentraft_ray.errors import CallFailed

ledger, (has_paid, *answers) = Path("ledger"), sys.argv[1:]

def pay() -> None:
    if answers or has_paid == "True":
        ledger.write_text(ledger.read_text() + "88 ")
    if not answers:
        raise TimeoutError

def settle(ctx):
    try:
        ctx.once("pay", pay)
    except CallFailed:
        return "not paid"
    return "paid"

async def main():
    pipeline = Pipeline([settle], "bank")
    async with wrap(pipeline, verifier=RulesVerifier(), store=Path("store")) as own:
        for answer in answers:
            await own.answer("r", answer)
        result = await (own.resume("r") if answers else own.run(Task("Pay", id="r")))
        print(result.output or result.status)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.server
@each_truth
def test_another_process_continues_after_the_answer(tmp_path: Path, has_paid: bool) -> None:
    def run(*answers: str) -> str:
        command = [sys.executable, "pay.py", str(has_paid), *answers]
        return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120).strip()

    (tmp_path / "pay.py").write_text(PROGRAM)
    (tmp_path / "ledger").touch()
    assert run() == "waiting"
    assert run("yes" if has_paid else "no") == "paid"
    assert (tmp_path / "ledger").read_text().split() == ["88"]
