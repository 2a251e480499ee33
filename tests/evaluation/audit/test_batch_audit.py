"""Audits of real batches."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from agentraft_ray import Coordinator, Pipeline, Step, StepContext, VerificationResult, VerifyInput
from agentraft_ray.errors import BatchNotFound, InvalidConfig
from agentraft_ray.evaluation import BatchAudit
from agentraft_ray.verifier import Calibration, CallableVerifier
from tests.batch.shop import batch_of, coordinator_of, tickets
from tests.expiry import delete_finished

pytestmark = pytest.mark.usefixtures("fast_polling")


async def pay(amount: int) -> str:
    return "paid"


async def reply(ctx: StepContext) -> str:
    await ctx.once("pay", pay, ctx.task.inputs["id"])
    return f"reply {ctx.task.inputs['id']}"


def doubts_first_two(request: VerifyInput) -> VerificationResult:
    return VerificationResult.ok(confidence=0.75 if request.task.inputs["id"] < 2 else 1)


@pytest.fixture
async def coordinator() -> AsyncIterator[Coordinator]:
    async with coordinator_of(
        Step("read", lambda _: "text"),
        Step("reply", reply),
        verifier=CallableVerifier(doubts_first_two),
    ) as found:
        await batch_of(found, tickets(20)).run()
        yield found


async def test_redraw_keeps_the_seed_so_that_labels_still_count(coordinator: Coordinator) -> None:
    audit = BatchAudit(coordinator.client, "tickets")
    await audit.draw(seed=5)
    for item in await audit.unlabelled(8):
        await audit.label(item.run_id, "right")
    await audit.draw(again=True)
    assert (await audit.estimate()).labels == 8


async def test_labels_are_stored_and_feed_calibration(coordinator: Coordinator) -> None:
    audit = BatchAudit(coordinator.client, "tickets")
    await audit.draw()
    items = await audit.unlabelled(30)
    assert items[0].output in ("reply 0", "reply 1")
    assert items[0].effects == (f'pay {{"amount": {items[0].output[-1]}}}: succeeded',)
    assert "read: text" in items[0].given

    reviewers = [BatchAudit(coordinator.client, "tickets") for _ in items]
    labels = (
        reviewer.label(item.run_id, "wrong" if item.output == "reply 7" else "right")
        for reviewer, item in zip(reviewers, items, strict=True)
    )
    await asyncio.gather(*labels)
    await audit.draw(seed=1)  # keeps the sample
    assert await audit.unlabelled() == []
    assert str(await audit.estimate()).startswith("5.0 % (5.0 to 5.0) of 20 outputs are wrong.")

    cases = await audit.cases()
    assert [case.request.output for case in cases if not case.is_right] == ["reply 7"]
    calibration = await Calibration.measure(
        CallableVerifier(doubts_first_two), cases, max_false_alarm_rate=0.2
    )
    assert list(calibration.steps) == ["reply"]
    assert calibration.steps["reply"].false_alarms.of == 19


async def test_new_rows_require_a_new_sample_that_keeps_labels(coordinator: Coordinator) -> None:
    audit = BatchAudit(coordinator.client, "tickets")
    await audit.draw()
    for item in await audit.unlabelled(5):
        await audit.label(item.run_id, "right")
    assert not (await audit.estimate()).is_outdated
    await batch_of(coordinator, tickets(22)).run()
    assert (await audit.estimate()).is_outdated
    await audit.draw(again=True)
    found = await audit.estimate()
    assert (found.outputs, found.labels + found.waiting, found.is_outdated) == (22, 5, False)


async def test_expired_run_still_shows_its_output(coordinator: Coordinator) -> None:
    await delete_finished(coordinator.client.store)
    audit = BatchAudit(coordinator.client, "tickets")
    await audit.draw()
    [item] = await audit.unlabelled()
    assert "expired" in item.given
    assert item.output.startswith("reply")
    await audit.label(item.run_id, "right")
    assert await audit.cases(representative=False) == []


async def test_audit_rejects_missing_batch_or_sample_and_invalid_labels(
    coordinator: Coordinator,
) -> None:
    with pytest.raises(BatchNotFound):
        await BatchAudit(coordinator.client, "other").draw()
    audit = BatchAudit(coordinator.client, "tickets")
    with pytest.raises(InvalidConfig, match="Draw a sample first"):
        await audit.estimate()
    await audit.draw()
    with pytest.raises(InvalidConfig, match="must be in the audit sample"):
        await audit.label("another-run", "right")
    with pytest.raises(InvalidConfig, match="must be one of right"):
        await audit.label((await audit.unlabelled())[0].run_id, "fine")  # type: ignore[arg-type]
    await coordinator.batch([], name="empty", goal="Answer").aio.run()
    with pytest.raises(InvalidConfig, match="has no successful rows"):
        await BatchAudit(coordinator.client, "empty").draw()


@pytest.mark.parametrize("repair", ["fork", "retry", "input"])
async def test_repair_leads_to_an_independent_sample(repair: str) -> None:
    async def answer(ctx: StepContext) -> str:
        return str(ctx.task.inputs["id"])

    rows = [{"id": number} for number in range(40)]
    async with coordinator_of(Step("reply", answer)) as coordinator:
        await (batch := batch_of(coordinator, rows)).run()
        audit = BatchAudit(coordinator.client, "tickets")
        await audit.draw(seed=5)
        for version in ("2", "3"):
            wrong, *rest = await audit.unlabelled(40)
            await audit.label(wrong.run_id, "wrong")
            fixed = Pipeline(
                [Step("reply", answer, version=version)], coordinator.compiled.pipeline.name
            )
            if repair == "fork":
                await batch.fork("reply", ids=[wrong.output])
            elif repair == "retry":
                await batch.retry(status="succeeded", ids=[wrong.output], pipeline=fixed)
            else:
                rows[int(wrong.output)]["version"] = int(version)
                await batch_of(coordinator, rows).run()
            assert "No estimate: rows have changed" in str(await audit.estimate())
            await BatchAudit(coordinator.client, "tickets").draw(seed=5)
            assert [item for item in await audit.unlabelled(40) if item in rest] != rest
            found = await audit.estimate()
            assert (found.outputs, found.waiting, found.is_outdated) == (40, 0, False)


async def test_output_stays_in_the_audit_if_its_repair_fails(coordinator: Coordinator) -> None:
    broken = Pipeline(
        [Step("read", lambda _: 1 / 0), Step("reply", reply)], coordinator.compiled.pipeline.name
    )
    assert (await batch_of(coordinator, tickets(20)).fork("read", pipeline=broken, ids=[7])).failed
    audit = BatchAudit(coordinator.client, "tickets")
    await audit.draw()
    assert "reply 7" in [item.output for item in await audit.unlabelled(20)]
