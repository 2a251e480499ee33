"""Generated step programs that pay invoices, judged only by a bank's ledger.

A program pays each invoice once if nothing fails. The bank declines, is slow or loses its reply, a
check rejects an output, and a clerk answers each question from the ledger. Set PROGRAMS to a range
such as 1000:3000 to run other seeds.
"""

import asyncio
import contextlib
import itertools
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from agentraft_ray import Guard, Step, Task, wrap
from agentraft_ray.errors import CallFailed, EffectNotPerformed

pytestmark = pytest.mark.slow

SEEDS = range(*map(int, os.environ.get("PROGRAMS", "0:120").split(":")))
FAULTS = ["none", "none", "declined", "slow reply", "slow booking", "lost reply", "lost request"]
PATIENCE_S = 0.04
MAX_QUESTIONS = 40


class Bank:
    def __init__(self, seed):
        self.seed, self.receipts, self.requests = seed, [], []

    def pay(self, invoice: str, way: str) -> str:
        self.requests.append(way)
        tries = self.requests.count(way)
        fault = random.Random(f"{self.seed} {way} {tries}").choice(FAULTS) if tries < 3 else "none"
        if fault == "declined":
            raise EffectNotPerformed("The payment was declined.")
        receipt = f"{invoice}:{way}:{tries}"
        time.sleep(3 * PATIENCE_S * (fault == "slow booking"))
        if fault != "lost request":
            self.receipts.append(receipt)
        time.sleep(3 * PATIENCE_S * (fault == "slow reply"))
        if fault.startswith("lost"):
            raise RuntimeError("The reply is missing.")
        return receipt

    def find(self, arguments):
        start = f"{arguments.get('invoice')}:{arguments.get('way')}:"
        return [receipt for receipt in self.receipts if receipt.startswith(start)]


def send_mail(about: str) -> None:
    pass


class Programs:
    """A generator of functions that return a receipt, or raise if they believe they have none."""

    def __init__(self, seed, bank):
        self.random, self.bank, self.numbers = random.Random(seed), bank, itertools.count()
        self.transfer = Guard().effect(lambda invoice, way: bank.pay(invoice, way), name="transfer")  # noqa: PLW0108

    def payment(self, invoice):
        way = f"way{next(self.numbers)}"
        return self.random.choice(
            [
                lambda ctx: ctx.once(way, self.bank.pay, invoice, way),
                lambda ctx: asyncio.to_thread(self.transfer, invoice, way),
            ]
        )

    def impatient(self, invoice):
        """Return a payment whose caller may cancel it, or stop waiting for it."""
        pay = self.payment(invoice)
        if self.random.random() < 0.3:
            pay = self.as_child(invoice, pay)

        async def wait_for(ctx):
            return await asyncio.wait_for(pay(ctx), PATIENCE_S)

        async def race(ctx):
            task = asyncio.ensure_future(pay(ctx))
            await asyncio.wait([task], timeout=PATIENCE_S)
            if task.cancel():
                raise TimeoutError
            return task.result()

        async def leave(ctx):
            task = asyncio.ensure_future(pay(ctx))
            await asyncio.wait([task], timeout=PATIENCE_S)
            if not task.done():
                task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
                raise TimeoutError
            return task.result()

        async def shield(ctx):
            return await asyncio.wait_for(asyncio.shield(pay(ctx)), PATIENCE_S)

        async def gather(ctx):
            await asyncio.gather(pay(ctx), fail(PATIENCE_S))

        return self.random.choice([wait_for, race, leave, shield, gather])

    def as_child(self, invoice, pay, *, fails=False):
        name = f"child{next(self.numbers)}"

        async def work(ctx):
            receipt = await pay(ctx)
            if fails:
                raise ValueError("The confirmation could not be written.")
            return receipt

        step = Step(name, work, max_retries=0, max_errors=0)
        return lambda ctx: ctx.run(step, {"invoice": invoice}, name=name)

    def program(self, invoice, depth):
        if depth == 0:
            return self.random.choice([self.payment, self.impatient])(invoice)
        first, second = self.program(invoice, depth - 1), self.program(invoice, 0)
        name = f"mail{next(self.numbers)}"

        async def fall_back(ctx):
            with contextlib.suppress(Exception):
                return await first(ctx)
            return await second(ctx)

        async def change_after_hint(ctx):
            return await (second if ctx.hint else first)(ctx)

        async def mail_before_change(ctx):
            if ctx.hint:
                await ctx.once(name, send_mail, invoice)
            return await change_after_hint(ctx)

        children = [self.as_child(invoice, first, fails=fails) for fails in (False, True)]
        return self.random.choice([fall_back, change_after_hint, mail_before_change, *children])

    def step(self):
        invoices = "AB"[: self.random.randint(1, 2)]
        ways = {
            invoice: [self.program(invoice, self.random.randint(0, 2)) for _ in range(2)]
            for invoice in invoices
        }
        is_parallel, rejections = self.random.random() < 0.4, [self.random.random() < 0.5]

        async def pay(ctx, invoice):
            for way in ways[invoice]:
                with contextlib.suppress(Exception):
                    return await way(ctx)
            return "unpaid"

        async def settle(ctx):
            if is_parallel:
                return list(await asyncio.gather(*(pay(ctx, invoice) for invoice in invoices)))
            return [await pay(ctx, invoice) for invoice in invoices]

        def check(output) -> bool:
            """Write the report again."""
            return not (rejections and rejections.pop())

        return invoices, Step("settle", settle, verifier=check)


def clerk(wait, bank, choose):
    """Return a true answer to a question, and the effects that it selects."""
    if "fail" not in wait.options:
        ways = [way for way in bank.requests if f"way: {way})" in wait.question]
        found = [receipt for receipt in bank.receipts if receipt.split(":")[1] in ways]
        return ("yes" if found else choose(["no", "error"])), found
    call = wait.new_call
    paid = [effect for effect in wait.effects if bank.find(effect.arguments)]
    if call is not None:
        invoice = call.arguments.get("invoice")
        paid = [effect for effect in paid if effect.arguments["invoice"] == invoice]
    if not paid:
        return "continue", []
    answer = choose([option for option in wait.options if option != "continue"])
    if answer == "undone":
        for effect in paid:
            bank.receipts.remove(*bank.find(effect.arguments))
    return answer, {"same": paid[:1], "undone": paid, "fail": []}[answer]


@pytest.mark.parametrize("seed", SEEDS)
async def test_ledger_agrees_with_the_committed_output(seed):
    bank = Bank(seed)
    invoices, step = Programs(seed, bank).step()
    choose, history, confirmed = random.Random(seed).choice, [], {}
    async with wrap(step, store="memory") as shop, asyncio.timeout(120):
        result = await shop.run(Task("Settle the invoices", id="r"))
        while result.status == "waiting":
            assert len(history) < MAX_QUESTIONS, history
            await asyncio.sleep(4 * PATIENCE_S)  # The bank finishes its requests.
            wait = (await shop.client.waits("r"))[0]
            if not wait.options:  # The receipt of a payment that the clerk has confirmed.
                way = wait.question.split("'")[1]
                answer, ids = next(it for key, it in confirmed.items() if way in key), []
            else:
                answer, subjects = clerk(wait, bank, choose)
                ids = [effect.id for effect in subjects] if "fail" in wait.options else []
                if answer == "yes":
                    confirmed = {wait.question: subjects[-1]} | confirmed
            history.append(f"{wait.question} -> {answer}")
            await shop.answer(wait.run_id, answer, question=wait.id, effects=ids)
            result = await shop.resume("r")
    ledger = [[it for it in bank.receipts if it.startswith(invoice)] for invoice in invoices]
    assert all(len(receipts) <= 1 for receipts in ledger), history
    if result.success:
        assert result.output == [receipts[0] if receipts else "unpaid" for receipts in ledger], (
            history
        )


@pytest.mark.parametrize("is_in_thread", [False, True])
async def test_receipt_in_the_cleanup_of_a_cancelled_task_is_unknown(is_in_thread):
    paid = []

    @Guard().effect
    def transfer(way: str) -> None:
        paid.append(way)

    async def clean_up(ctx):
        try:
            await asyncio.Event().wait()
        finally:
            await (
                asyncio.to_thread(transfer, "card")
                if is_in_thread
                else ctx.once("card", paid.append, "card")
            )

    async def settle(ctx):
        task = asyncio.ensure_future(clean_up(ctx))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        await ctx.once("wire", paid.append, "wire")
        return "paid by wire"

    async with wrap(Step("settle", settle), store="memory") as shop:
        result = await shop.run(Task("Pay"))
    assert (result.status, paid) == ("waiting", ["card"]), result.error


@pytest.mark.usefixtures("fast_polling")
async def test_retry_receives_the_payment_that_a_timeout_has_cancelled():
    paid, has_timed_out = [], asyncio.Event()

    async def charge() -> str:
        paid.append("card")
        await has_timed_out.wait()
        return "R-1"

    async def settle(ctx):
        async def pay():
            return await ctx.once("card", charge)

        try:
            return await ctx.call(pay, name="pay", timeout_s=1)
        finally:
            has_timed_out.set()

    async with wrap(Step("settle", settle), store="memory") as shop:
        result = await shop.run(Task("Pay"))
    assert (result.output, paid) == ("R-1", ["card"])


async def pay_and_fail(ctx, bank):
    async def work(ctx):
        await ctx.once("card", bank.append, "card")
        raise ValueError("The confirmation could not be written.")

    with contextlib.suppress(CallFailed):
        await ctx.run(Step("card", work, max_retries=0, max_errors=0), {}, name="card")


async def test_fallback_runs_once_a_failed_childs_payment_is_undone():
    bank = []

    async def settle(ctx):
        await pay_and_fail(ctx, bank)
        await ctx.once("wire", bank.append, "wire")
        return "paid by wire"

    async with wrap(Step("settle", settle), store="memory") as shop:
        await shop.run(Task("Pay", id="r"))
        bank.remove("card")
        await shop.answer("r", "undone")
        assert ((await shop.resume("r")).output, bank) == ("paid by wire", ["wire"])


async def test_answer_covers_only_the_output_that_it_shows():
    bank, clock = [], itertools.count()

    async def settle(ctx):
        await pay_and_fail(ctx, bank)
        return "nothing was paid" if ctx.hint else f"perhaps paid at {next(clock)}"

    def check(output) -> bool:
        """Be definite."""
        return "perhaps" not in output

    async with wrap(Step("settle", settle, verifier=check), store="memory") as shop:
        assert "perhaps paid at 0" in (await shop.run(Task("Pay", id="r"))).waiting_for[0]
        await shop.answer("r", "continue")
        assert "nothing was paid" in (await shop.resume("r")).waiting_for[0]
    assert bank == ["card"]


async def fail(after_s):
    await asyncio.sleep(after_s)
    raise LookupError


async def gather_fails_first(pay):
    await asyncio.gather(asyncio.to_thread(pay), fail(PATIENCE_S))


async def gather_fails_last(pay):
    task = asyncio.ensure_future(asyncio.to_thread(pay))

    async def fail_afterwards():
        await asyncio.wait([task])
        raise LookupError

    await asyncio.gather(task, fail_afterwards())


async def outer_gather_fails(pay):
    await asyncio.gather(asyncio.gather(asyncio.to_thread(pay)), fail(PATIENCE_S))


async def group_fails_last(pay):
    try:
        async with asyncio.TaskGroup() as group:
            await asyncio.wait([group.create_task(asyncio.to_thread(pay))])
            group.create_task(fail(0))
    except ExceptionGroup:
        raise LookupError from None


async def shield_times_out(pay):
    async def pay_in_task():
        await asyncio.create_task(asyncio.to_thread(pay))

    await asyncio.wait_for(asyncio.shield(pay_in_task()), PATIENCE_S)


async def job_times_out(pay):
    await asyncio.to_thread(lambda: ThreadPoolExecutor(1).submit(pay).result(PATIENCE_S))


async def wait_times_out(pay):
    await asyncio.wait([asyncio.create_task(asyncio.to_thread(pay))], timeout=PATIENCE_S)


async def timer_wins_the_race(pay):
    work = [asyncio.to_thread(pay), asyncio.sleep(PATIENCE_S)]
    await asyncio.wait(map(asyncio.create_task, work), return_when=asyncio.FIRST_COMPLETED)


async def iteration_times_out(pay):
    for result in asyncio.as_completed([asyncio.to_thread(pay)], timeout=PATIENCE_S):
        await result


async def wait_begins_late(pay):
    task = asyncio.create_task(asyncio.to_thread(pay))
    await asyncio.sleep(PATIENCE_S)
    await asyncio.wait([task], timeout=0)


async def gather_begins_late(pay):
    task = asyncio.create_task(asyncio.to_thread(pay))
    await asyncio.sleep(PATIENCE_S)
    await asyncio.gather(task, fail(0))


async def task_is_polled(pay):
    pending = [asyncio.create_task(asyncio.to_thread(pay))]
    while pending:
        _, pending = await asyncio.wait(pending, timeout=PATIENCE_S / 2)


async def task_is_awaited_after_a_timeout(pay):
    task = asyncio.create_task(asyncio.to_thread(pay))
    await asyncio.wait([task], timeout=PATIENCE_S)
    await task


async def shield_is_awaited_again(pay):
    task = asyncio.ensure_future(asyncio.to_thread(pay))
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(asyncio.shield(task), PATIENCE_S)
    await task


async def gathered_task_is_read(pay):
    task = asyncio.ensure_future(asyncio.to_thread(pay))
    with contextlib.suppress(LookupError):
        await asyncio.gather(task, fail(PATIENCE_S))
    await asyncio.wait([task])
    task.result()


async def job_is_polled(pay):
    def poll():
        job = ThreadPoolExecutor(1).submit(pay)
        with contextlib.suppress(TimeoutError):
            job.result(PATIENCE_S)
        job.result()

    await asyncio.to_thread(poll)


async def body_of_group_catches_an_error(pay):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(pay))
        with contextlib.suppress(LookupError):
            await asyncio.create_task(fail(PATIENCE_S))


async def finished_job_is_read(pay):
    def read():
        with ThreadPoolExecutor(1) as pool:
            jobs = [pool.submit(pay)]
        jobs.pop().result()

    await asyncio.to_thread(read)


FAILED_WAITS = [
    gather_fails_first,
    gather_fails_last,
    outer_gather_fails,
    group_fails_last,
    shield_times_out,
    job_times_out,
    wait_times_out,
    timer_wins_the_race,
    iteration_times_out,
    wait_begins_late,
    gather_begins_late,
]
REPAIRED_WAITS = [
    task_is_polled,
    task_is_awaited_after_a_timeout,
    shield_is_awaited_again,
    gathered_task_is_read,
    job_is_polled,
    finished_job_is_read,
    body_of_group_catches_an_error,
]


@pytest.mark.parametrize("falls_back", [False, True])
@pytest.mark.parametrize("wait", FAILED_WAITS + REPAIRED_WAITS)
async def test_receipt_behind_a_failed_wait_is_unknown(wait, falls_back):
    paid = []

    @Guard().effect
    def transfer() -> None:
        time.sleep(4 * PATIENCE_S)
        paid.append("card")

    async def settle(ctx):
        with contextlib.suppress(LookupError, TimeoutError):
            await wait(transfer)
        while not paid:
            await asyncio.sleep(PATIENCE_S)
        await asyncio.sleep(4 * PATIENCE_S)  # The receipt reaches its task.
        if falls_back:
            await ctx.once("wire", paid.append, "wire")
        return "done"

    async with wrap(Step("settle", settle), store="memory") as shop:
        result = await shop.run(Task("Settle the invoice"))
    if wait in FAILED_WAITS:
        assert (result.status, paid) == ("waiting", ["card"]), result.error
    else:
        assert (result.status, len(paid)) == ("succeeded", 1 + falls_back)


async def test_task_that_was_left_before_its_call_does_not_pay_after_the_fallback():
    paid, has_fallen_back = [], asyncio.Event()

    async def pay_by_card(ctx):
        await has_fallen_back.wait()
        await ctx.once("card", paid.append, "card")

    async def settle(ctx):
        task = asyncio.create_task(pay_by_card(ctx))
        await asyncio.wait([task], timeout=0)
        await ctx.once("wire", paid.append, "wire")
        has_fallen_back.set()
        await asyncio.sleep(10 * PATIENCE_S)
        return "paid"

    async with wrap(Step("settle", settle), store="memory") as shop:
        await shop.run(Task("Settle the invoice"))
    assert paid == ["wire"]


async def test_parallel_tool_acts_between_two_waits_without_a_question():
    paid, has_paid, is_between_waits = [], asyncio.Event(), asyncio.Event()

    async def pay_first(ctx):
        await ctx.once("first", paid.append, "first")
        has_paid.set()
        await asyncio.sleep(4 * PATIENCE_S)

    async def pay_second(ctx):
        await is_between_waits.wait()
        await ctx.once("second", paid.append, "second")

    async def settle(ctx):
        pending = list(map(asyncio.create_task, [pay_first(ctx), pay_second(ctx), has_paid.wait()]))
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            is_between_waits.set()
            for task in done:
                await asyncio.sleep(PATIENCE_S, task.result())
        return "paid"

    async with wrap(Step("settle", settle), store="memory") as shop:
        result = await shop.run(Task("Settle the invoices"))
    assert (result.status, paid) == ("succeeded", ["first", "second"]), result.waiting_for


@pytest.mark.parametrize("uses_wait", [False, True])
async def test_parallel_payments_are_reported_one_by_one_without_a_question(uses_wait):
    mailed, turns = [], [asyncio.Event() for _ in range(4)]

    async def pay(number):
        await turns[number].wait()
        return number

    async def settle(ctx):
        async def mail(number):
            await ctx.once(f"mail {number}", mailed.append, number)
            turns[number + 1].set()

        pending = [asyncio.ensure_future(ctx.once(f"pay {n}", pay, n)) for n in range(3)]
        turns[0].set()
        while uses_wait and pending:
            [done], pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            await mail(done.result())
        for result in asyncio.as_completed(pending):
            await mail(await result)
        return "paid"

    async with wrap(Step("settle", settle), store="memory") as shop:
        result = await shop.run(Task("Settle the invoices"))
    assert (result.status, mailed) == ("succeeded", [0, 1, 2]), result.waiting_for


@pytest.mark.parametrize("is_child", [False, True])
async def test_cancelled_thread_job_starts_no_effect_after_the_fallback(is_child):
    paid, has_fallen_back, has_ended = [], threading.Event(), threading.Event()

    def pay_by_card(ctx):
        return ctx.once("card", paid.append, "card") or "paid"

    def pay_late(ctx):
        try:
            has_fallen_back.wait(60)
            return ctx.run(Step("card", pay_by_card)) if is_child else pay_by_card(ctx)
        finally:
            has_ended.set()

    async def settle(ctx):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(pay_late, ctx), 5 * PATIENCE_S)
        await ctx.once("wire", paid.append, "wire")
        has_fallen_back.set()
        await asyncio.to_thread(has_ended.wait, 60)
        return "paid"

    async with wrap(Step("settle", settle), store="memory") as shop:
        result = await shop.run(Task("Settle the invoice"))
    assert (result.status, paid) == ("succeeded", ["wire"])


async def test_receipt_in_the_cleanup_after_a_timeout_is_unknown():
    paid = []

    async def settle(ctx):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PATIENCE_S):
                try:
                    await asyncio.Event().wait()
                finally:
                    await ctx.once("card", paid.append, "card")
        return "unpaid"

    async with wrap(Step("settle", settle), store="memory") as shop:
        result = await shop.run(Task("Settle the invoice"))
    assert (result.status, paid) == ("waiting", ["card"])


@pytest.mark.parametrize("turns", [*range(0, 60, 3), None])
@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize("is_shielded", [False, True])
async def test_task_behind_a_failed_wait_does_not_pay_beside_the_fallback(
    is_shielded, is_child, turns
):
    """The task pays `turns` turns of the event loop after the wait, or after the fallback."""
    paid, has_failed, has_fallen_back = [], asyncio.Event(), asyncio.Event()

    async def pay(way):
        paid.append(way)
        return way

    async def pay_by_card(ctx):
        return await ctx.once("card", pay, "card")

    async def pay_late(ctx):
        await (has_fallen_back if turns is None else has_failed).wait()
        for _ in range(turns or 0):
            await asyncio.sleep(0)
        await (ctx.run(Step("card", pay_by_card)) if is_child else pay_by_card(ctx))

    async def settle(ctx):
        task = asyncio.ensure_future(pay_late(ctx))
        with contextlib.suppress(LookupError, TimeoutError):
            if is_shielded:
                await asyncio.wait_for(asyncio.shield(task), PATIENCE_S)
            else:
                await asyncio.gather(task, fail(0))
        has_failed.set()
        for _ in range(15):
            await asyncio.sleep(0)
        await ctx.once("wire", pay, "wire")
        has_fallen_back.set()
        await asyncio.sleep(4 * PATIENCE_S)
        return "paid"

    async with wrap(Step("settle", settle), store="memory") as shop:
        result = await shop.run(Task("Settle the invoice"))
    assert len(paid) == 1, (paid, result.status, result.error)


@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize("falls_back", [False, True])
@pytest.mark.parametrize("is_shielded", [False, True])
async def test_undone_payment_behind_a_failed_wait_is_not_repeated(
    is_shielded, falls_back, is_child
):
    paid, has_paid = [], asyncio.Event()

    async def pay(way):
        paid.append(way)
        has_paid.set()
        await asyncio.sleep(4 * PATIENCE_S)
        return way

    async def pay_by_card(ctx):
        return await ctx.once("card", pay, "card")

    async def decline():
        await has_paid.wait()
        await fail(PATIENCE_S)

    async def settle(ctx):
        task = asyncio.ensure_future(
            ctx.run(Step("card", pay_by_card)) if is_child else pay_by_card(ctx)
        )
        with contextlib.suppress(LookupError, TimeoutError):
            if is_shielded:
                shielded = asyncio.shield(task)
                await has_paid.wait()
                return await asyncio.wait_for(shielded, PATIENCE_S)
            return await asyncio.gather(task, decline())
        await asyncio.wait([task])
        return await ctx.once("wire", pay, "wire") if falls_back else "unpaid"

    async with wrap(Step("settle", settle), store="memory") as shop:
        assert (await shop.run(Task("Pay", id="r"))).status == "waiting"
        await shop.answer("r", "undone")
        result = await shop.resume("r")
    assert (result.status, paid) == ("succeeded", ["card", "wire"][: 1 + falls_back]), result.error


async def test_step_asks_before_it_repeats_a_fallback_that_was_undone_for_a_late_task():
    paid, has_fallen_back = [], asyncio.Event()

    async def pay_late(ctx):
        await has_fallen_back.wait()
        await ctx.once("card", paid.append, "card")

    async def settle(ctx):
        has_fallen_back.clear()
        task = asyncio.ensure_future(pay_late(ctx))
        with contextlib.suppress(LookupError):
            await asyncio.gather(task, fail(0))
        await ctx.once("wire", paid.append, "wire")
        has_fallen_back.set()
        await asyncio.wait([task])
        return "paid"

    async with wrap(Step("settle", settle), store="memory") as shop:
        await shop.run(Task("Pay", id="r"))
        await shop.answer("r", "undone")
        assert "an equal effect was undone" in (await shop.resume("r")).waiting_for[0]
    assert paid == ["wire"]
