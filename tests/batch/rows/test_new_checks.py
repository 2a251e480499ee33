"""New verifiers run on the stored outputs of a batch."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest

from agentraft_ray import (
    ErrorType,
    Limits,
    NonRetryableError,
    OutputRejected,
    Pipeline,
    RulesVerifier,
    Step,
    StepContext,
    VerificationResult,
    Vote,
    wrap,
)
from agentraft_ray.batch import AsyncBatch, BatchPlan, BatchRow
from agentraft_ray.checkpoint import InMemoryCheckpointStore
from agentraft_ray.client import Client, Decision, ReviewFilter, WaitView
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import Audit, evaluate
from agentraft_ray.verifier import CallableVerifier, QuorumVerifier


class Office:
    """A batch that reads and pays invoices. Without a hint, 20 is misread as 200."""

    batch: AsyncBatch

    def __init__(self) -> None:
        self.store = InMemoryCheckpointStore()
        self.client, self.coordinators = Client(self.store), []
        self.calls, self.bank, self.hints = Counter[str](), list[int](), []
        self.totals = [10, 20]

    async def read(self, ctx: StepContext) -> int:
        self.calls[ctx.voter or "read"] += 1
        self.hints.append(ctx.hint)
        total = ctx.task.inputs["total"]
        return 200 if total == 20 and not ctx.hint and ctx.voter != "large" else total

    async def book(self, ctx: StepContext) -> str:
        self.calls["book"] += 1
        return f"booked {ctx.outputs['read']}"

    async def pay(self, ctx: StepContext) -> str:
        async def transfer(amount: int) -> str:
            self.bank.append(amount)
            return f"paid {amount}"

        self.calls["pay"] += 1
        return await ctx.once("pay", transfer, ctx.outputs["read"])

    def steps(self, verifier: Any = None, last: str = "book", **options: Any) -> list[Step]:
        first = Step("read", self.read, verifier=verifier, **options)
        return [first, Step(last, getattr(self, last))] if last else [first]

    def counted(self, name: str, version: str = "") -> CallableVerifier:
        return CallableVerifier(lambda _: not self.calls.update([name]), name, version=version)

    async def open(self, steps: list[Step], **options: Any) -> AsyncBatch:
        """Open the batch in a new coordinator, and start counting calls."""
        await self.close()
        options.setdefault("verifier", RulesVerifier())
        self.coordinators.append(wrap(Pipeline(steps), store=self.store, **options))
        rows = [{"id": total, "total": total} for total in self.totals]
        settings = {"name": "invoices", "id_column": "id", "goal": "Pay", "max_failure_rate": 1}
        self.batch = self.coordinators[0].batch(rows, **settings).aio
        self.calls.clear()
        return self.batch

    async def run(self, steps: list[Step]) -> None:
        await (await self.open(steps)).run()

    async def check(self, steps: list[Step], **options: Any) -> BatchPlan:
        plan = await (await self.open(steps)).plan("retry", stale=True)
        await self.batch.retry(stale=True, **options)
        assert not await self.batch.rows(stale=True)
        return plan

    async def waits(self) -> list[WaitView]:
        return [entry.wait async for entry in self.client.reviews.entries()]

    async def decide(self, *decision: Any, applies: bool = True) -> None:
        """Make the same decision on all waiting items."""
        waits = await self.waits()
        assert waits
        for wait in waits:
            await self.client.decide(Decision(wait.run_id, wait.id, *decision, note="Seen."))
        if applies:
            await self.batch.run()

    async def results(self) -> list[Any]:
        def result(row: BatchRow) -> Any:
            known = {"succeeded": row.output, "waiting": "waiting"}
            return known.get(row.status, row.reason)

        rows = await self.batch.rows()
        for row in rows:
            assert not (await self.client.audit(row.run_id)).problems
            await self.client.view(row.run_id)
        return list(map(result, rows))

    async def close(self) -> None:
        while self.coordinators:
            await self.coordinators.pop().close()


@pytest.fixture
async def office() -> AsyncIterator[Office]:
    made = Office()
    yield made
    await made.close()
    await made.client.close()


def is_small(output: int) -> bool:
    """Mind the decimal point."""
    return output < 100


def doubts(output: int) -> bool | VerificationResult:
    return output < 100 or VerificationResult.abstain("It is large.")


def classifier(limit: float, scale: int = 1_000) -> CallableVerifier:
    def classify(request: Any) -> VerificationResult:
        if (score := request.output / scale) <= limit:
            return VerificationResult.ok(score=score)
        return VerificationResult.fail(
            ErrorType.GOAL_DRIFT, reasoning="It is unusual.", score=score, is_retryable=False
        )

    return CallableVerifier(classify, version=f"{limit}/{scale}")


@pytest.mark.smoke
async def test_only_the_rejected_row_runs_again(office: Office) -> None:
    await office.run(office.steps())
    plan = await office.check(office.steps(is_small))
    assert (plan.checked, plan.again) == (2, 0)
    assert "2 only to check" in plan.summary
    assert await office.results() == ["booked 10", "booked 20"]
    assert office.calls == {"read": 1, "book": 1}
    passed = (await office.batch.rows())[0]
    assert (passed.accepted, passed.attempts) == ("at once", 2)


@pytest.mark.slow
async def test_only_added_and_changed_members_run(office: Office) -> None:
    first, second, third = map(office.counted, "abc")
    await office.run(office.steps(first, "pay"))
    for members, expected in [
        ([first, second], "b"),
        ([third, [second, first]], "c"),
        ([first, office.counted("b", "it's (2, 3")], "b"),
        (first, ""),
        (QuorumVerifier([first, third], k=1), "ac"),
        (first, "a"),
        (None, ""),
    ]:
        await office.check(office.steps(members, "pay"))
        assert office.calls == dict.fromkeys(expected, 2)
        assert await office.results() == ["paid 10", "paid 200"]


async def test_new_verifier_of_the_pipeline_checks_each_step(office: Office) -> None:
    steps = office.steps(office.counted("own"))
    await office.run(steps)
    await (await office.open(steps, verifier=office.counted("all"))).retry(stale=True)
    assert office.calls == {"all": 4}


async def test_steps_may_precede_their_parents(office: Office) -> None:
    book, pay = Step("book", office.book, after=["read"]), Step("pay", office.pay, after=["book"])
    await office.run([book, *office.steps(None, "", after=[]), pay])
    await office.check([book, *office.steps(office.counted("new"), "", after=[]), pay])
    assert (await office.results(), office.calls) == (["paid 10", "paid 200"], {"new": 2})


async def test_check_receives_the_stored_trace(office: Office) -> None:
    read, pay = office.steps(last="pay")
    await office.run([read, pay])
    await office.check([read, replace(pay, verifier=lambda request: len(request.calls) == 1)])
    assert (await office.results(), office.calls) == (["paid 10", "paid 200"], {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("decision", "result", "calls"),
    [
        (["accept"], "booked 200", {}),
        (["accept", 21], "booked 21", {"book": 1}),
        (["reject"], "booked 20", {"read": 1, "book": 1}),
    ],
)
@pytest.mark.parametrize(("check", "on_reject"), [(is_small, "review"), (doubts, "retry")])
async def test_review(
    office: Office, decision: Any, result: str, calls: Any, check: Any, on_reject: str
) -> None:
    await office.run(office.steps())
    await office.check(office.steps(check), on_reject=on_reject)
    assert (await office.results(), office.calls) == (["booked 10", "waiting"], {})
    await office.decide(*decision)
    assert (await office.results(), office.calls) == (["booked 10", result], calls)
    await office.check(office.steps([check, office.counted("next")]))
    assert (await office.results(), office.calls) == (["booked 10", result], {"next": 2})


@pytest.mark.slow
@pytest.mark.parametrize("decision", [None, ["accept", 20], ["reject"]])
@pytest.mark.parametrize("answer", ["undone", "no"])
async def test_rollback_past_an_effect_asks(office: Office, decision: Any, answer: str) -> None:
    await office.run(office.steps(last="pay"))
    await office.check(office.steps(is_small, "pay"), on_reject="review" if decision else "retry")
    if decision:
        await office.decide(*decision)
    [question] = await office.waits()
    assert (len(question.effects), office.calls) == (1, {})
    await office.decide("answer", answer)
    if answer == "no":
        await office.decide("accept")
    assert office.bank[2:] == ([] if answer == "no" else [20])
    await office.check(office.steps([is_small, office.counted("next")], "pay"))
    assert await office.results() == ["paid 10", "paid 200" if answer == "no" else "paid 20"]
    assert office.calls == {"next": 2}


async def test_approvals_stand_and_a_human_value_is_not_replaced(office: Office) -> None:
    gates = {"needs_approval": True, "approve_before": True}
    await office.run(office.steps(**gates))
    await office.decide("accept")
    await office.decide("accept")
    await office.check(office.steps(is_small, **gates))
    assert await office.results() == ["booked 10", "waiting"]
    await office.decide("accept")
    assert (await office.results(), office.calls) == (["booked 10", "booked 200"], {})


async def test_waiting_output_of_a_dependent_is_kept(office: Office) -> None:
    book = Step("book", office.book, needs_approval=True)
    await office.run([*office.steps(last=""), book])
    plan = await office.check([*office.steps(doubts, ""), book])
    assert sorted(wait.step for wait in await office.waits()) == ["book", "read"]
    await office.decide("accept")
    await office.decide("accept")
    assert await office.results() == ["booked 10", "booked 200"]
    assert (plan.checked, office.calls) == (2, {})


@pytest.mark.parametrize("verifier", [doubts, lambda output: 1 / (200 - output) > 0])
async def test_waiting_output_before_the_new_check_is_kept(office: Office, verifier: Any) -> None:
    limits = Limits(_verifier_retry_delay_s=0.001)
    read, book = office.steps(verifier, max_retries=0)
    await (await office.open([read, book], limits=limits)).run()
    checked = Step("book", office.book, verifier=office.counted("new"))
    batch = await office.open([read, checked], limits=limits)
    assert (await batch.plan("retry", stale=True)).checked == 2
    await batch.retry(stale=True)
    assert (await office.results(), office.calls) == (["booked 10", "waiting"], {"new": 1})
    await office.decide("accept")
    assert await office.results() == ["booked 10", "booked 200"]
    assert office.calls == {"new": 2, "book": 1}


async def test_finding_stands_until_its_verifier_is_removed(office: Office) -> None:
    other = office.counted("other")
    await office.run(office.steps(doubts, max_retries=0))
    await office.check(office.steps([doubts, other], max_retries=0))
    assert (await office.results(), office.calls) == (["booked 10", "waiting"], {"other": 2})
    await office.check(office.steps(other, max_retries=0))
    assert (await office.results(), office.calls["read"]) == (["booked 10", "booked 200"], 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("decision", "result"), [(["accept", 21], "booked 21"), (["accept"], "booked 200")]
)
async def test_unapplied_decision_survives(office: Office, decision: Any, result: str) -> None:
    await office.run(office.steps())
    await office.check(office.steps(classifier(0.1)))
    await office.close()
    await office.decide(*decision, applies=False)
    await office.check(office.steps(classifier(0.11)))
    assert (await office.results(), office.calls["read"]) == (["booked 10", result], 0)


async def test_failed_row_is_checked_before_it_continues(office: Office) -> None:
    async def closed(ctx: StepContext) -> str:
        raise NonRetryableError("the bank is closed")

    await office.run([*office.steps(last=""), Step("pay", closed)])
    await office.batch.retry()
    await (await office.open(office.steps(is_small, "pay"))).retry()
    assert (sorted(office.bank), office.calls["read"]) == ([10, 20], 1)


async def test_later_edit_and_fork_keep_the_checked_step(office: Office) -> None:
    await office.run(office.steps(last="pay"))
    read, pay = office.steps(office.counted("new"), "pay")
    await office.check([read, pay])
    plan = await office.check([read, replace(pay, version="2")])
    assert (plan.checked, plan.again, office.calls) == (0, 2, {"pay": 2})
    await office.batch.fork("read")
    assert (office.calls, sorted(office.bank)) == ({"read": 2, "new": 2, "pay": 4}, [10, 200])


async def test_new_check_blames_an_earlier_step(office: Office) -> None:
    def adds_up(read: int, total: int) -> bool:
        if read != total:
            raise OutputRejected("Read it again.", blame="read")
        return True

    read, book = office.steps()
    await office.run([read, book])
    await office.check([read, replace(book, verifier=adds_up)])
    assert await office.results() == ["booked 10", "booked 20"]


async def test_rejection_has_fresh_retries(office: Office) -> None:
    office.totals = [20]
    await office.run(office.steps(is_small, max_retries=1))
    await office.check(office.steps(lambda output: office.calls["read"] > 0, max_retries=1))
    assert (await office.results(), office.calls["read"]) == (["booked 20"], 1)


async def test_check_that_raises_is_no_pass(office: Office) -> None:
    await office.run(office.steps())
    steps = office.steps(lambda output: 1 / (200 - output) > 0)
    await (await office.open(steps, limits=Limits(_max_verifier_faults=1))).retry(stale=True)
    assert (await office.results(), office.calls) == (["booked 10", "waiting"], {})


async def test_undecided_check_can_fail_the_row(office: Office) -> None:
    await office.run(office.steps())
    await (await office.open(office.steps(doubts), on_undecided="fail")).retry(stale=True)
    assert (await office.batch.status()).failed == 1
    await office.decide("accept")
    assert (await office.results(), office.calls) == (["booked 10", "booked 200"], {})


@pytest.mark.parametrize(("check", "voter"), [(is_small, "mini"), (classifier(0.1), "large")])
async def test_vote_escalates(office: Office, check: Any, voter: str) -> None:
    vote = Vote([["mini", "flash"], ["mini"], ["large"]])
    await office.run(office.steps(vote=vote))
    await office.check(office.steps(check, vote=vote))
    assert await office.results() == ["booked 10", "booked 20"]
    assert (office.calls, bool(office.hints[-1])) == ({voter: 1, "book": 1}, voter == "mini")
    assert (await office.batch.rows())[0].accepted == "agreed"


async def test_classifier_neither_retries_nor_reopens(office: Office) -> None:
    await office.run(office.steps(last=""))
    await office.check(office.steps(classifier(0.1), ""))
    assert (await office.results(), office.calls) == ([10, "waiting"], {})
    await office.decide("accept", 300)
    await office.check(office.steps(classifier(0.05), ""))
    assert (await office.results(), office.calls) == ([10, 300], {})


async def test_rows_have_the_scores_of_their_present_verifiers(office: Office) -> None:
    await office.run(office.steps())
    for verifier, scores, finding in [
        ([classifier(0.1), office.counted("a")], [0.01, 0.2], "It is unusual."),
        ([classifier(0.1), office.counted("b")], [0.01, 0.2], "It is unusual."),
        (classifier(0.1, 10_000), [0.001, 0.02], ""),
    ]:
        await office.check(office.steps(verifier))
        table = (await office.batch.to_arrow(bookkeeping=True)).to_pydict()
        assert (table["score"], table["finding"][0]) == (scores, None)
        assert (table["finding"][1] or "").rpartition(": ")[2] == finding


async def test_inbox_lists_the_most_suspect_first(office: Office) -> None:
    office.totals = [30, 10, 20, 50, 40]
    await office.run(office.steps(classifier(0.015)))
    inbox, wanted = office.client.reviews, ReviewFilter(order="score")
    first = await inbox.page(wanted, limit=2)
    assert [entry.score for entry in first.entries] == [0.2, 0.05]
    assert [it.row_id async for it in inbox.entries(wanted, after=first.next)] == ["40", "30"]
    claimed = await inbox.claim_next("ann", wanted)
    assert (await inbox.claim_next("ann", wanted, after=claimed.cursor)).row_id == "50"
    await office.decide("accept", applies=False)
    assert not [entry async for entry in inbox.entries(wanted)]


@pytest.mark.slow
@pytest.mark.parametrize("on_reject", ["retry", "review"])
async def test_questions_before_rollbacks_keep_the_score(office: Office, on_reject: str) -> None:
    def suspects(output: int) -> VerificationResult:
        return VerificationResult.fail(ErrorType.GOAL_DRIFT, score=output / 100)

    office.totals = [30, 50, 40]
    await office.run(office.steps(last="pay"))
    await office.check(office.steps(suspects, "pay"), on_reject=on_reject)
    if on_reject == "review":
        await office.decide("accept", 1)
    entries = (await office.client.reviews.page(ReviewFilter(order="score"))).entries
    assert {entry.wait.about for entry in entries} == {"question"}
    assert [row.score for row in await office.batch.rows()] == [0.3, 0.5, 0.4]
    assert [entry.score for entry in entries] == [0.5, 0.4, 0.3]


def mapped(office: Office, verifier: Any, depth: int) -> list[Step]:
    def parent_of(child: Step, name: str) -> Step:
        async def split(total: int) -> list[int]:
            office.calls["split"] += 1
            return [total, 0]

        async def add(ctx: StepContext) -> int:
            parts = await ctx.call(split, ctx.task.inputs["total"], name="split")

            async def read_part(part: int) -> int:
                return await ctx.run(child, {"total": part})

            nested = ctx.call(read_part, parts[0], name="part")
            total = sum(await asyncio.gather(nested, read_part(parts[1])))
            return (await ctx.call(split, total, name="summary"))[0]

        return Step(name, add, children=[child])

    step = Step("page", office.read, verifier=verifier)
    for name in ["chapter", "read"][-depth:]:
        step = parent_of(step, name)
    return [step, Step("book", office.book)]


@pytest.mark.slow
@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("on_reject", ["retry", "review"])
async def test_declared_child_is_checked(office: Office, depth: int, on_reject: str) -> None:
    await office.run(mapped(office, None, depth))
    assert (await office.results())[0] == "booked 10"
    plan = await office.check(mapped(office, is_small, depth), on_reject=on_reject)
    assert plan.checked == 2
    is_retried = on_reject == "retry"
    assert office.calls == ({"read": 1, "book": 1, "split": depth} if is_retried else {})
    await office.check(mapped(office, [is_small, office.counted("next")], depth))
    if not is_retried:
        await office.decide("accept")
    assert await office.results() == ["booked 10", "booked 20" if is_retried else "booked 200"]
    assert office.calls == {"next": 2 * 2**depth}


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["question", "failure"])
async def test_unfinished_step_keeps_its_calls_and_children(office: Office, stop: str) -> None:
    async def draft() -> str:
        office.calls["draft"] += 1
        return "draft"

    async def transfer(amount: int) -> None:
        office.bank.append(amount)

    def steps(verifier: Any) -> list[Step]:
        page = Step("page", office.read, verifier=verifier)

        async def pay(ctx: StepContext) -> int:
            await ctx.call(draft, name="draft")
            total: int = await ctx.run(page, {"total": 10})
            await ctx.once("pay", transfer, total)
            if stop == "question":
                await ctx.ask("Is that all?")
            elif not office.calls["new"]:
                raise NonRetryableError("the printer is off")
            return total

        return [Step("pay", pay, children=[page])]

    office.totals = [10]
    await office.run(steps(None))
    await (await office.open(steps(office.counted("new")))).retry(stale=stop == "question")
    if stop == "question":
        await office.decide("answer", "yes")
    assert (await office.results(), office.calls, office.bank) == ([10], {"new": 1}, [10])


async def test_expired_row_runs_again(office: Office) -> None:
    await office.run(office.steps())
    del office.store.table.runs[(await office.batch.rows())[0].run_id]
    plan = await office.check(office.steps(office.counted("new")))
    assert (plan.checked, plan.again, plan.expired) == (1, 1, 1)
    assert "log has expired" in str(plan)
    assert office.calls == {"read": 1, "book": 1, "new": 2}


@pytest.mark.parametrize("options", [{"on_reject": "ask"}, {"on_reject": "review", "fresh": True}])
async def test_invalid_options(office: Office, options: Any) -> None:
    with pytest.raises(InvalidConfig, match="on_reject must be"):
        await (await office.open(office.steps())).retry(stale=True, **options)


@pytest.mark.slow
async def test_labels_and_the_estimate_survive(office: Office) -> None:
    office.totals = [10, 20, 30]
    await office.run(office.steps())
    audit = Audit(office.coordinators[0], "invoices")
    await audit.draw()
    labels = {"10": {"label": "right"}, "20": {"value": "booked 20"}, "30": {"label": "wrong"}}
    for item in await audit.unlabelled(None):
        await audit.label(item.run_id, **labels[item.row_id])

    async def labelled() -> Any:
        rows = await office.batch.rows()
        reviewed = await office.client.labelled_cases([row.run_id for row in rows])
        counts = len(await audit.cases()), len(reviewed)
        return (await audit.estimate()).rate, counts, [(row.output, row.cause) for row in rows]

    before = await labelled()
    await office.check([replace(step, verifier=office.counted("new")) for step in office.steps()])
    audit = Audit(office.coordinators[0], "invoices")
    await audit.draw(again=True)
    assert (await labelled(), office.calls) == (before, {"new": 6})


@pytest.mark.slow
async def test_checked_rows_are_outside_any_bound(office: Office) -> None:
    async def calibrate() -> Any:
        audit = Audit(office.coordinators[0], "invoices")
        await audit.draw(office.coordinators[0], again=True)
        for item in await audit.unlabelled(None):
            await audit.label(item.run_id, "right")
        return await audit.calibrate(max_error_rate=0.5)

    office.totals, vote = [1, 2], Vote([["mini", "flash"]])
    await office.run(office.steps(None, "", vote=vote, version="1"))
    await office.check(steps := office.steps(is_small, "", vote=vote, version="1"))
    with pytest.raises(InvalidConfig, match="only checked again"):
        await calibrate()
    office.totals = [*range(1, 20)]
    await office.run(steps)
    bound = (await calibrate()).bound
    assert bound.review.of == 17
    await office.check([replace(steps[0], vote=replace(vote, calibration=bound))])
    assert [row.id for row in await office.batch.rows() if row.accepted == "redrawn"] == ["1", "2"]


@pytest.mark.slow
async def test_evaluation_uses_the_runs_before_the_check(office: Office) -> None:
    await office.run(office.steps())
    await office.check(steps := office.steps(is_small))
    report = await evaluate(Pipeline(steps), office.batch, faults=[], controls=0)
    skipped = ["after a new check" in repr(run) for run in report.evaluation.clean_runs]
    assert skipped == [False, True]
