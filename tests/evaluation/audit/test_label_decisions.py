"""A label is a decision: it has an author, reaches the table, and holds for later runs."""

import asyncio
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, PositiveInt

from agentraft_ray import Pipeline, Step, StepContext, Task, Vote, wrap
from agentraft_ray.batch import BatchRow
from agentraft_ray.errors import AgentRaftError, InvalidConfig, WaitEnded
from agentraft_ray.evaluation import Audit
from tests.support.expiry import delete_finished


class Receipt(BaseModel):
    total: PositiveInt


class Job:
    """An audited batch whose model reads every total as `total`."""

    total = 70

    def __init__(self, *later: Step, rows: int = 1, has_pipeline: bool = True, **options: Any):
        async def read(_: StepContext) -> Receipt:
            return Receipt(total=self.total)

        self.coordinator = wrap(Pipeline([Step("read", read, **options), *later]), store="memory")
        self.batch = self.coordinator.batch([{"n": n} for n in range(rows)], name="b", goal="R").aio
        self.audit = Audit(self.coordinator if has_pipeline else self.coordinator.client, "b")

    async def draw(self) -> str:
        await self.batch.run()
        await self.audit.draw(step="read")
        return (await self.row()).run_id

    async def row(self) -> BatchRow:
        return (await self.batch.rows())[0]


@pytest.mark.parametrize("vote", [None, Vote(["mini", "flash"])])
@pytest.mark.parametrize("has_pipeline", [True, False])
async def test_value_corrects_the_row_but_not_the_estimate(vote: Any, has_pipeline: bool) -> None:
    run_id = await (job := Job(vote=vote, has_pipeline=has_pipeline)).draw()
    await job.audit.label(run_id, fields={"total": "60"}, by="ann")
    if not has_pipeline:
        assert (await job.row()).cause == "CorrectionPending:read"
        await job.batch.run()
    row = await job.row()
    assert (row.output, row.edited_by, row.reason) == (Receipt(total=60), "read: ann", "")
    for again in (False, True, True):
        await job.audit.draw(again=again)
        estimate = await job.audit.estimate()
        assert (estimate.wrong, estimate.is_outdated) == (1, False)
    assert (await job.batch.fork("read")).succeeded == 1
    assert (await job.row()).output == Receipt(total=60)
    await job.audit.draw(again=True)
    assert (await job.audit.estimate()).wrong == 1


async def test_invalid_value_is_rejected_with_its_label() -> None:
    run_id = await (job := Job()).draw()
    with pytest.raises(InvalidConfig, match="total"):
        await job.audit.label(run_id, fields={"total": "-1"})
    assert len(await job.audit.unlabelled()) == 1


async def test_invalid_value_without_the_pipeline_stays_in_the_reason() -> None:
    run_id = await (job := Job(has_pipeline=False)).draw()
    await job.audit.label(run_id, fields={"total": "-1"})
    await job.batch.run()
    row = await job.row()
    assert (row.output, row.cause) == (Receipt(total=70), "LabelledWrong:read")
    assert "invalid" in row.reason
    assert row.answer is None


@pytest.mark.parametrize("has_pipeline", [True, False])
@pytest.mark.parametrize("first", [{"label": "wrong"}, {"fields": {"total": "60"}}], ids=str)
@pytest.mark.parametrize("second", ["right", "unsure", "wrong"])
async def test_only_the_author_revises(has_pipeline: bool, first: Any, second: Any) -> None:
    run_id = await (job := Job(has_pipeline=has_pipeline)).draw()
    await job.audit.label(run_id, by="ann", **first)
    with pytest.raises(WaitEnded, match="ann has already labelled"):
        await job.audit.label(run_id, "right", by="bob")
    await job.audit.label(run_id, second, by="ann")
    await job.batch.run()
    row = await job.row()
    assert (row.output, bool(row.reason)) == (Receipt(total=70), second == "wrong")
    assert (await job.batch.fork("read")).waiting == (second == "wrong")


@pytest.mark.parametrize("state", ["succeeded", "waiting", "failed"])
async def test_wrong_earlier_step_is_shown_and_waits_next_time(state: str) -> None:
    async def book(_: StepContext) -> str:
        assert state != "failed"
        return "Booked."

    run_id = await (job := Job(Step("book", book, needs_approval=state == "waiting"))).draw()
    await job.audit.label(run_id, fields={"total": "60"}, by="ann")
    assert (await job.row()).status == state
    if state == "waiting":
        assert await job.batch.accept() == 0
        await job.batch.run()
        [entry] = (await job.coordinator.client.reviews.page()).entries
        assert all("ann has labelled" in it for it in (entry.finding, (await job.row()).reason))
        await job.coordinator.accept(run_id, "book")
    if state == "failed":
        with pytest.raises(AgentRaftError, match="Fork"):
            await job.coordinator.retry(run_id)
        await job.batch.retry()
    else:
        await job.batch.run()
        assert (await job.row()).reason == "ann has labelled the output of 'read' as wrong."
        await job.batch.fork("book")
    assert (await job.row()).cause == "approval:read"


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("gate", ["approve_before", "needs_approval"])
async def test_bulk_approval_skips_child_runs_after_a_wrong_step(gate: str, depth: int) -> None:
    def in_child_run(inner: Step) -> Step:
        async def delegate(ctx: StepContext) -> str:
            return await ctx.run(Pipeline([inner], name="child"), Task("Book"))

        return Step("delegate", delegate)

    step = Step("book", lambda _: "Booked.", **{gate: True})
    for _ in range(depth):
        step = in_child_run(step)
    run_id = await (job := Job(step, rows=2)).draw()
    await job.audit.label(run_id, "wrong", by="ann")
    assert await job.batch.accept() == 1
    assert (await job.batch.run()).waiting == 1
    assert await job.batch.accept() == 0
    [entry] = (await job.coordinator.client.reviews.page()).entries
    assert "ann has labelled" in entry.finding
    await job.coordinator.accept(entry.wait.run_id, "book")
    assert (await job.batch.run()).succeeded == 2


async def test_waiting_output_that_is_wrong_is_skipped_in_bulk() -> None:
    run_id = await (job := Job(needs_approval=True)).draw()
    await job.audit.label(run_id, fields={"total": "60"}, by="ann")
    [entry] = (await job.coordinator.client.reviews.page()).entries
    item = await job.coordinator.client.reviews.item(run_id, entry.wait.id)
    assert [(it.by, it.value) for it in item.decided] == [("ann", {"total": 60})]
    assert (await job.batch.accept(), (await job.batch.run()).waiting) == (0, 1)


async def test_label_does_not_replace_another_humans_correction() -> None:
    run_id = await (job := Job()).draw()
    await job.coordinator.correct(run_id, Receipt(total=65), by="bob")
    await job.audit.label(run_id, fields={"total": "60"}, by="ann")
    await job.batch.run()
    row = await job.row()
    assert (row.output, row.cause) == (Receipt(total=65), "LabelledWrong:read")


async def test_label_reaches_a_row_that_has_run_again() -> None:
    run_id = await (job := Job()).draw()
    await job.batch.fork("read")
    await job.audit.label(run_id, fields={"total": "60"})
    assert (await job.row()).output == Receipt(total=60)
    await job.audit.draw(again=True)
    assert (await job.audit.estimate()).wrong == 1


async def test_label_of_an_earlier_output_does_not_count_against_a_correct_rerun() -> None:
    run_id = await (job := Job()).draw()
    job.total = 60
    await job.batch.fork("read")
    await job.audit.label(run_id, fields={"total": "60"})
    assert (await job.audit.estimate()).wrong == 1
    await job.audit.draw(again=True)
    assert (await job.audit.estimate()).wrong == 0


async def test_auditors_get_different_rows() -> None:
    await (job := Job(rows=2)).draw()
    items = await asyncio.gather(*map(job.audit.claim_next, ["ann", "bob", "eve"]))
    assert len({item and item.run_id for item in items}) == 3
    assert await job.audit.claim_next("ann") == items[0]


async def test_row_without_a_log_is_marked() -> None:
    run_id = await (job := Job()).draw()
    await delete_finished(job.coordinator.client.store)
    await job.audit.label(run_id, fields={"total": "60"})
    assert (await job.row()).cause == "LabelledWrong:read"


class Parsed(BaseModel):
    euros: Annotated[float, BeforeValidator(lambda cents: cents / 100)]
    weight: Annotated[float, BeforeValidator(lambda text: float(text.replace(",", ".")))]
    shop: Annotated[str, AfterValidator(str.title)]


async def test_parsers_never_read_an_auditors_value() -> None:
    async def read(_: StepContext) -> Parsed:
        return Parsed(euros=150, weight="0,5", shop="mill")

    coordinator = wrap(Step("read", read), store="memory")
    await (batch := coordinator.batch([{"n": 1}], name="b", goal="Read").aio).run()
    await (audit := Audit(coordinator, "b")).draw()
    [item] = await audit.unlabelled()
    with pytest.raises(InvalidConfig, match="would change"):
        await audit.label(item.run_id, fields={"shop": "MILL"})
    await audit.label(item.run_id, fields={"euros": 150})
    assert ((await batch.rows())[0].output.euros, (await audit.estimate()).wrong) == (150, 1)


@pytest.mark.parametrize("route", ["earlier step", "waiting", "expired"])
async def test_invalid_value_is_rejected_even_if_it_corrects_no_result(route: str) -> None:
    later = [Step("book", lambda _: "Booked.")] if route == "earlier step" else []
    run_id = await (job := Job(*later, needs_approval=route == "waiting")).draw()
    if route == "expired":
        await delete_finished(job.coordinator.client.store)
    with pytest.raises(InvalidConfig, match=r"total: .*greater than 0"):
        await job.audit.label(run_id, fields={"total": "-1"})
    assert len(await job.audit.unlabelled()) == 1
