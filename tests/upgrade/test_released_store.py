"""Tests that finish the batches which releases left behind. See each folder's `write.py`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from agentraft_ray import Budget
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.testing.model_server import ModelServer
from tests.checkpoint.servers import binaries, running
from tests.upgrade import dumps, models
from tests.upgrade.v0_4 import shop
from tests.upgrade.v0_5 import bank
from tests.upgrade.v0_5_bound import insurer
from tests.upgrade.v0_6 import payables

RELEASED = Path(shop.__file__).parent
BOUND = RELEASED / "bound.json"


@pytest.fixture
def release() -> str:
    return "v0_4"


@pytest.fixture
def url(release: str) -> Iterator[str]:
    with running(binaries()["bundled"]) as server, server.client() as client:
        dumps.restore(client, (RELEASED.with_name(release) / "store.txt").read_text())
        yield server.url


@pytest.fixture
async def provider(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModelServer]:
    async with ModelServer(models.reply) as server:
        monkeypatch.setenv("OPENAI_BASE_URL", server.base_url("openai"))
        monkeypatch.setenv("OPENAI_API_KEY", "test")
        yield server


@pytest.fixture
def effects(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    happened: list[str] = []
    monkeypatch.setattr(shop, "listeners", [happened.append])
    return happened


@pytest.mark.slow
@pytest.mark.server
@pytest.mark.usefixtures("_with_token_limit", "provider")
async def test_export_makes_one_backup(url: str, tmp_path: Path) -> None:
    (folder := tmp_path / "exports").mkdir()
    async with shop.coordinator(url, BOUND) as coordinator:
        batch = coordinator.batch(name="claims").aio
        for output, name, pattern in (
            (folder / "out.csv", "out.csv", "out.csv.*.backup"),
            (folder, "part-00001.parquet", "_part-*.backup"),
        ):
            (folder / name).write_text("earlier")
            await batch.export(output)
            await batch.export(output)
            (folder / name).write_text("edited")
            with pytest.raises(InvalidConfig, match="overwrite"):
                await batch.export(output)
            assert [path.read_text() for path in folder.glob(pattern)] == ["earlier"]


@pytest.mark.smoke
@pytest.mark.server
@pytest.mark.usefixtures("_with_token_limit")
async def test_batch_finishes(url: str, provider: ModelServer, effects: list[str]) -> None:
    async with shop.coordinator(url, BOUND) as coordinator:
        client, batch = coordinator.client, coordinator.batch(shop.ROWS, name="claims").aio
        assert not (await client.prune()).run_ids  # The batch keeps its runs, however old.
        status = await batch.status(refresh=False)
        assert (status.succeeded, status.waiting, status.running, status.pending) == (2, 2, 1, 1)
        assert (status.cost.tokens, status.budget_tokens) == (8_000, 16_000)

        # The queued decision applies. The unknown refund needs a human, and holds its account.
        status = await batch.run()
        assert (status.total, status.stale, status.input_changed) == (6, 0, 0)
        runs = {row.id: row.run_id for row in await batch.rows()}
        assert {
            claim: (wait.cause, wait.about)
            for claim, run_id in runs.items()
            for wait in await client.waits(run_id)
        } == {
            "disputed-open": ("disagreement", "output"),
            "killed": ("unknown_effect", "question"),
            "same-account": ("unknown_effect", "entity"),
        }
        assert sorted(effects) == [
            "notify disputed-queued",
            "notify same-account",
            "refund 88 to cy",
        ]

        effects.clear()
        await client.accept(runs["disputed-open"], "read", 99, by="tom")
        await client.answer(runs["killed"], "yes", by="tom")
        await batch.run()
        assert (await batch.run()).succeeded == 6  # The first call may only release the account.
        paid = [row.output.text for row in await batch.rows()]
        assert paid == [f"paid {amount}" for amount in (10, 77, 88, 99, 10, 10)]
        assert sorted(effects) == ["notify disputed-open", "refund 10 to eve", "refund 99 to dee"]

        # Forks reuse the stored samples and effects, and the answers to their disputes.
        effects.clear()
        await batch.fork("read")
        assert [row.output.text for row in await batch.rows(status="succeeded")] == paid
        status = await batch.run()
        assert (status.succeeded, status.cost.tokens, effects) == (6, 12_000, [])
        assert {row.run_id for row in await batch.rows()}.isdisjoint(runs.values())
        assert [request.user for request in provider.requests] == ["Amount of same-account"] * 2

        # The budget has room for two more rows, and the bound excludes the large model.
        more = [{"claim": f"disputed-{number}", "account": "fay"} for number in range(4)]
        status = await coordinator.batch([*shop.ROWS, *more], name="claims").aio.run()
        assert (status.pause_kind, status.cost.tokens, effects) == ("budget", 16_000, [])
        assert sorted(it.model for it in provider.requests) == ["medium"] * 3 + ["small"] * 3


@pytest.mark.smoke
@pytest.mark.server
@pytest.mark.usefixtures("provider")
async def test_stale_prompt_keeps_its_decisions_and_effects(url: str, effects: list[str]) -> None:
    with pytest.raises(InvalidConfig, match="is void"):
        shop.coordinator(url, BOUND)
    async with shop.coordinator(url) as coordinator:
        client = coordinator.client
        batch = coordinator.batch(shop.ROWS, name="claims", budget=Budget(tokens=10**6)).aio
        assert (await batch.run(allow=["mixed_versions"])).stale
        runs = {row.id: row.run_id for row in await batch.rows()}
        await client.accept(runs["disputed-open"], "read", 99, by="tom")
        await client.answer(runs["killed"], "yes", by="tom")
        for _ in range(2):
            await batch.run(allow=["mixed_versions"])
        status = await batch.retry(stale=True)
        assert (status.succeeded, status.waiting) == (3, 3)  # No model overrides a human's value.
        paid = [row.output.text for row in await batch.rows()]
    assert paid == [f"paid {amount}" for amount in (10, 77, 88, 99, 10, 10)]
    refunds = sorted(effect for effect in effects if effect.startswith("refund"))
    assert refunds == ["refund 10 to eve", "refund 88 to cy", "refund 99 to dee"]


@pytest.mark.usefixtures("_with_token_limit")
def test_bound_is_void_after_an_edit() -> None:
    with pytest.raises(InvalidConfig, match="have changed: prompt or model settings"):
        shop.coordinator("memory", BOUND, prompt="Total of {claim}")


@pytest.mark.smoke
@pytest.mark.server
@pytest.mark.parametrize("release", ["v0_5"])
async def test_rollbacks_children_and_refusals_continue(
    url: str, provider: ModelServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bank, "payments", [])
    monkeypatch.setattr(bank, "watched", set())  # Only the stored refusal can stop the transfer.
    async with bank.coordinator(url) as coordinator:
        client, batch = coordinator.client, coordinator.batch(bank.ROWS, name="statements").aio
        status = await batch.run()
        assert (status.succeeded, status.waiting, status.failed, status.stale) == (1, 2, 1, 0)
        runs = {row.id: row.run_id for row in await batch.rows()}
        repaired = await coordinator.result(runs["repaired"])
        assert (repaired.rollbacks, repaired.steps[0].output) == (1, [10, -5])

        [part] = await client.waits(runs["child"])
        assert part.run_id != runs["child"]
        await client.accept(part.run_id, "page", 20, by="tom")
        await client.accept(runs["blamed"], "read", [10, -3], by="tom")
        await batch.retry()
        [refused] = await batch.rows(status="waiting")
        [wait] = await client.waits(refused.run_id)
        assert "rita has refused" in wait.question

        assert (await batch.fork("pay", ids=["repaired"])).succeeded == 3
    assert sorted(bank.payments) == [("blamed", 7), ("child", 30)]
    assert not provider.requests


@pytest.mark.smoke
@pytest.mark.server
@pytest.mark.parametrize("release", ["v0_5_bound"])
async def test_bounded_batch_continues_without_stale_rows(url: str, provider: ModelServer) -> None:
    insurer.payments.clear()
    rows = [*insurer.ROWS, {"claim": "new", "receipt": "plain"}]
    bound = Path(insurer.__file__).with_name("bound.json")
    async with insurer.coordinator(url, bound) as coordinator:
        client, batch = coordinator.client, coordinator.batch(rows, name="claims").aio
        status = await batch.run()
        assert (status.succeeded, status.waiting, status.stale) == (4, 2, 0)
        waiting = await batch.rows(status="waiting")
        for row, step, value in zip(waiting, ("read", "fee"), (80, 4), strict=True):
            [wait] = await client.waits(row.run_id)
            await client.accept(wait.run_id, step, value, by="tom")
        await batch.run()
        status = await batch.retry(stale=True)
        assert (status.succeeded, status.stale) == (6, 0)
        asked = sorted(request.user for request in provider.requests)
        assert asked == ["Amount of new"] * 2 + ["Fee on plain"] * 4

        await batch.fork("read")
        paid = [row.output for row in await batch.rows(status="succeeded")]
    assert paid == [f"paid {amount}" for amount in (20, 80, 90, 13, 14, 20)]
    assert sorted(insurer.payments) == [("child-open", 14), ("disputed-open", 90), ("new", 20)]


@pytest.mark.smoke
@pytest.mark.server
@pytest.mark.parametrize("release", ["v0_6"])
async def test_undone_and_kept_effects_continue(url: str) -> None:
    payables.payments.clear()
    async with payables.coordinator(url) as coordinator:
        batch = coordinator.batch(payables.rows("Tuesday"), name="invoices").aio
        status = await batch.run()
        assert (status.succeeded, status.waiting) == (2, 2)
        assert (status.stale, status.input_changed) == (0, 0)
        undone, _, *waiting = [row.run_id for row in await batch.rows()]
        result = await coordinator.result(undone)
        assert [effect.status for effect in result.effects] == ["undone", "succeeded"]

        for run_id in waiting:
            await coordinator.answer(run_id, "undone", by="tom")
        await batch.run()
        await batch.fork("pay")  # The stored answers last, so nothing is asked or paid again.
        assert [row.output for row in await batch.rows(status="succeeded")] == ["paid 100"] * 4
    assert sorted(payables.payments) == [("first-question", 100), ("second-question", 100)]
