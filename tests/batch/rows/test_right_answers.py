"""A row has one right answer, whoever has supplied it."""

import contextlib
from dataclasses import dataclass
from typing import Any, Literal

import pytest
from pydantic import BaseModel, Field

from agentraft_ray import InMemoryCheckpointStore, Pipeline, Step, StepContext, Vote, wrap
from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.right_answers import LAST_STEP
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray.batch import AnswerCounts, AsyncBatch
from agentraft_ray.batch._quality import corrections
from agentraft_ray.batch._rows.right_answers import add_label, digest_output
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import Audit, ComparisonAudit
from tests.batch.versions import Desk, enter_teams, team
from tests.support.expiry import delete_finished

pytestmark = pytest.mark.usefixtures("fast_polling")

VOTES = [None, Vote(["mini", "flash"])]


async def wrong_ids(batch: AsyncBatch) -> list[int]:
    return [int(row.id or "") for row in await batch.rows(wrong=True)]


@dataclass
class Sorted:
    value: Any


@pytest.mark.parametrize(
    ("value", "cells", "counts"),
    [
        ("cards", ["cards", "cash", '{"value": "cards"}'], (2, 1, 0, 0)),
        (7, ["7", 7.0, 8], (2, 1, 0, 0)),
        (True, ["TRUE", "false"], (1, 1, 0, 0)),
        ("cards", [3], (0, 0, 0, 1)),
    ],
)
async def test_plain_answer_is_the_only_field(value: Any, cells: list[Any], counts: Any) -> None:
    def sort(_: StepContext) -> Sorted:
        return Sorted(value)

    rows = [{"n": n, "gold": cell} for n, cell in enumerate(cells)]
    async with wrap(Step("sort", sort), store="memory") as coordinator:
        batch = coordinator.batch(rows, name="b", goal="Sort", answer_column="gold").aio
        await batch.run()
        report = await batch.report()
    assert report.with_verification == AnswerCounts(*counts)
    assert ("whole output or its only field" in str(report)) == bool(counts[3])


@pytest.mark.slow
@pytest.mark.parametrize("vote", VOTES)
@pytest.mark.parametrize("has_pipeline", [True, False])
async def test_labels_protect_and_grade_every_later_version(vote: Any, has_pipeline: bool) -> None:
    desk = Desk(12)
    old = desk.version("a", wrong={0, 1}, vote=vote)
    batch = await desk.run(old)
    await enter_teams(Audit(old if has_pipeline else old.client, "week"))
    assert await wrong_ids(batch) == await wrong_ids(AsyncBatch(old.client, "week")) == [0, 1]

    new = desk.version("b", wrong={1, 5, 6}, vote=vote)
    status = await (batch := desk.batch(new)).retry(stale=True)
    assert status.waiting == 2
    assert "human" not in {row.accepted for row in await batch.rows(ids=[2, 3, 4])}
    assert [row.output for row in await batch.rows()] == [team(n) for n in range(12)]
    assert await wrong_ids(batch) == await wrong_ids(AsyncBatch(new.client, "week")) == [1, 5, 6]
    report = await batch.report()
    assert (report.with_verification, report.before_review) == (
        AnswerCounts(10, 2),
        AnswerCounts(9, 3),
    )
    await (audit := Audit(new, "week")).draw(again=True)
    estimate = await audit.estimate()
    assert (estimate.labels, estimate.wrong, estimate.unlabelled) == (12, 3, 0)


async def test_newest_human_value_wins_over_a_column_that_changes_no_row() -> None:
    desk = Desk(2, has_answers=True)
    coordinator = desk.version("a", wrong={0, 1})
    batch = await desk.run(coordinator)
    assert [row.output for row in await batch.rows(wrong=True)] == [team(1), team(2)]
    await (audit := Audit(coordinator, "week")).draw()
    first, _ = await batch.rows()
    await audit.label(first.run_id, "right")
    assert await wrong_ids(batch) == [1]
    await coordinator.correct(first.run_id, "loans", by="ann")
    await batch.run()
    assert [row.answer for row in await batch.rows()] == ["loans", team(1)]
    assert (await batch.to_arrow())["gold"].to_pylist() == [team(0), team(1)]
    assert "1 answer is from reviews" in str(await batch.report())
    await audit.draw()
    assert (await audit.estimate()).wrong == 2


async def test_reviewer_may_replace_a_confirmed_value_by_accepting_the_new_output() -> None:
    desk = Desk(1)
    await desk.run(old := desk.version("a"))
    await enter_teams(Audit(old, "week"))
    batch = desk.batch(new := desk.version("b", wrong={0}))
    await batch.retry(stale=True)
    assert await batch.accept() == 0
    await new.accept((await batch.rows())[0].run_id, "sort", by="bob")
    await batch.run()
    [row] = await batch.rows()
    assert (row.status, row.output, row.answer) == ("succeeded", team(1), team(1))
    assert await wrong_ids(batch) == []


async def test_confirmed_output_can_be_approved_in_bulk_and_keeps_its_approval() -> None:
    desk = Desk(2)
    batch = await desk.run(old := desk.version("a", needs_approval=True))
    await old.accept((await batch.rows())[0].run_id, "sort", by="bob")
    await batch.run()
    await enter_teams(Audit(old, "week"))
    assert await batch.accept() == 1
    assert (await batch.run()).succeeded == 2
    batch = desk.batch(desk.version("b", needs_approval=True))
    await batch.retry(stale=True)
    assert (await batch.rows())[0].status == "succeeded"


async def test_answer_belongs_to_the_input_that_was_labelled() -> None:
    desk = Desk(20)
    batch = await desk.run(coordinator := desk.version("a"))
    await (audit := Audit(coordinator, "week")).add_answers({0: "loans", 1: "loans"})
    assert await wrong_ids(batch) == [0, 1]
    assert (await AsyncBatch(coordinator.client, "week").report()).with_verification.wrong == 2
    desk.rows[0]["text"] = "Another message"
    batch = await desk.run(coordinator)
    assert await wrong_ids(batch) == [1]
    await audit.draw()
    assert (await audit.estimate()).unlabelled == 19


async def test_answers_outlive_a_dropped_column() -> None:
    desk = Desk(2)
    await desk.run(coordinator := desk.version("a", wrong={1}))
    await Audit(coordinator, "week").add_answers({1: team(1)})
    assert await wrong_ids(await desk.run(coordinator, columns=["id"])) == [1]


async def test_row_that_is_marked_wrong_without_a_value_is_listed() -> None:
    desk = Desk(2)
    batch = await desk.run(coordinator := desk.version("a"))
    await (audit := Audit(coordinator.client, "week")).draw()
    run_id = (await batch.rows())[1].run_id
    await audit.label(run_id, "wrong")
    assert await wrong_ids(batch) == [1]
    await audit.label(run_id, "unsure")
    assert await wrong_ids(batch) == []


async def test_table_value_that_an_auditor_marks_wrong_is_no_answer() -> None:
    desk = Desk(2)
    batch = await desk.run(coordinator := desk.version("a"))
    await (audit := Audit(coordinator, "week")).draw()
    await audit.label((await batch.rows())[1].run_id, "wrong")
    await audit.add_answers({0: team(0), 1: team(1)})
    assert [row.answer for row in await batch.rows()] == [team(0), None]


async def test_reviewers_value_counts_in_an_audit_that_draws_its_row() -> None:
    desk = Desk(1)
    batch = await desk.run(coordinator := desk.version("a", wrong={0}))
    await coordinator.correct((await batch.rows())[0].run_id, team(0), by="ann")
    await (audit := Audit(coordinator, "week")).draw()
    assert ((await audit.estimate()).wrong, await wrong_ids(batch)) == (0, [0])
    await desk.batch(desk.version("b", wrong={0})).retry(stale=True)
    await audit.draw(again=True)
    estimate = await audit.estimate()
    assert (estimate.labels, estimate.wrong, estimate.unlabelled) == (1, 1, 0)


LONG = ("The card has not yet been delivered", "The card was swallowed by a machine")


@pytest.mark.parametrize(("annotation", "counts"), [(str, (0, 1)), (Literal[LONG], (1, 0))])
async def test_other_free_text_differs_and_is_not_wrong(annotation: Any, counts: Any) -> None:
    def version(number: int) -> Step:
        def reply(_: StepContext) -> Any:
            return LONG[number]

        reply.__annotations__["return"] = annotation
        return Step("reply", reply, version=str(number))

    desk = Desk(1)
    await desk.run(old := wrap(version(0), store=desk.store))
    await (audit := Audit(old, "week")).draw()
    await audit.label((await audit.unlabelled())[0].run_id, "right")
    batch = desk.batch(new := wrap(version(1), store=desk.store))
    assert (await batch.retry(stale=True)).waiting == 1
    for opened in (AsyncBatch(new.client, "week"), batch):
        found = (await opened.report()).with_verification
        assert (found.wrong, found.differs) == counts
    await audit.draw(again=True)
    estimate = await audit.estimate()
    assert (estimate.wrong, estimate.unlabelled) == counts


async def test_wrong_label_outlives_an_expired_log_until_it_is_withdrawn() -> None:
    desk = Desk(1)
    batch = await desk.run(coordinator := desk.version("a"))
    await delete_finished(desk.store)
    await (audit := Audit(coordinator, "week")).draw()
    [row] = await batch.rows()
    await audit.label(row.run_id, "wrong")
    [row] = await batch.rows()
    assert (row.status, row.output, row.cause) == ("succeeded", team(0), "LabelledWrong:")
    assert row.reason == (
        "A reviewer has labelled the output of the last step as wrong. Its log has expired, so it "
        "cannot be corrected."
    )
    await audit.label(row.run_id, "right")
    [row] = await batch.rows()
    assert (row.cause, row.reason, await wrong_ids(batch)) == ("", "", [])


@pytest.mark.parametrize(("is_labelled", "status"), [(True, "waiting"), (False, "succeeded")])
async def test_label_on_an_expired_log_makes_the_next_output_wait(
    is_labelled: bool, status: str
) -> None:
    desk = Desk(1)
    batch = await desk.run(old := desk.version("a"))
    await delete_finished(desk.store)
    if is_labelled:
        await (audit := Audit(old, "week")).draw()
        await audit.label((await batch.rows())[0].run_id, "right")
    await desk.batch(desk.version("b", wrong={0})).retry(stale=True)
    assert [row.status for row in await batch.rows()] == [status]


async def test_invalid_value_of_an_auditor_without_the_pipeline_replaces_no_result() -> None:
    def count(ctx: StepContext) -> int:
        return 7

    async with wrap(Step("count", count), store="memory") as coordinator:
        batch = coordinator.batch([{"n": 0}], name="b", goal="Count").aio
        await batch.run()
        await (audit := Audit(coordinator.client, "b")).draw()
        [row] = await batch.rows()
        await audit.label(row.run_id, value="seven")
        assert [row.cause for row in await batch.rows()] == ["CorrectionPending:count"]
        await batch.run()
        [row] = await batch.rows()
    assert (row.output, row.cause) == (7, "LabelledWrong:count")
    assert "The value is invalid" in row.reason


class Receipt(BaseModel):
    total: int = Field(gt=0)


@pytest.mark.slow
@pytest.mark.parametrize("total", [120, -120])
@pytest.mark.parametrize("has_pipeline", [False, True])
@pytest.mark.parametrize("is_comparison", [False, True])
@pytest.mark.parametrize("place", ["waiting", "expired", "earlier"])
async def test_invalid_value_that_corrects_no_result_is_no_right_answer(
    place: str, is_comparison: bool, has_pipeline: bool, total: int
) -> None:
    store = InMemoryCheckpointStore()

    def build(version: int) -> Any:
        def read(ctx: StepContext) -> Receipt:
            return Receipt(total=version)

        steps = [Step("read", read, version=str(version), needs_approval=place != "expired")]
        steps += [Step("book", lambda _: "Booked.")] * (place == "earlier")
        return wrap(Pipeline(steps), store=store)

    async with build(1) as old, build(2) as new:
        settings = {"name": "b", "id_column": "id", "goal": "Read"}
        batch = old.batch([{"id": 1}], **settings).aio
        await batch.run()
        [row] = await batch.rows()
        if place == "earlier":
            await old.accept(row.run_id, "read", *[Receipt(total=3)] * is_comparison)
            await batch.run()
        audit: Any
        if is_comparison:
            name = (await new.batch([{"id": 1}], **settings).aio.experiment()).new.name
            await (audit := ComparisonAudit(old if has_pipeline else old.client, "b", name)).draw(1)
        else:
            await (audit := Audit(old if has_pipeline else old.client, "b")).draw(step="read")
        if place == "expired":
            await delete_finished(store)
        with contextlib.suppress(InvalidConfig):
            await audit.label(row.id if is_comparison else row.run_id, value={"total": total})
        await batch.run()
        [entry] = await BatchTable(old.client.logs, "b").entries([0])
    answer = entry.right_answer("read" if place == "earlier" else LAST_STEP)
    value = answer and answer.value and decode_output(answer.value)
    assert value == ({"total": total} if total > 0 else None)


@pytest.mark.parametrize("is_amended", [False, True])
async def test_invalid_value_is_no_right_answer_after_a_kill(
    is_amended: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count(ctx: StepContext) -> int:
        return 7

    async def amend_and_die(*arguments: Any) -> None:
        monkeypatch.setattr(corrections, "_amend", amend)
        if is_amended:
            await amend(*arguments)
        raise InterruptedError

    amend = corrections._amend
    async with wrap(Step("count", count), store="memory") as coordinator:
        batch = coordinator.batch([{"n": 0}], name="b", goal="Count").aio
        await batch.run()
        await (audit := Audit(coordinator.client, "b")).draw()
        await audit.label((await batch.rows())[0].run_id, value="seven")
        monkeypatch.setattr(corrections, "_amend", amend_and_die)
        with pytest.raises(InterruptedError):
            await batch.run()
        await batch.run()
        [row] = await batch.rows()
    assert (row.output, row.cause, row.answer) == (7, "LabelledWrong:count", None)


@pytest.mark.parametrize(("judged", "is_kept"), [("cards", False), ("loans", True)])
def test_value_is_dropped_only_when_a_later_label_finds_it_wrong(
    judged: str, is_kept: bool
) -> None:
    cards, wrong = encode_output("cards"), encode_output(judged)
    entry = add_label(Entry(0, "0", "0", b""), cards, {}, source="audit", at=1.0)
    entry = add_label(entry, None, {digest_output(wrong, []): False}, source="comparison", at=2.0)
    assert entry.right_answer().value == (cards if is_kept else None)
