"""Tests that work which derives from a run or batch keeps its redaction hook."""

from typing import Any

import pytest

from agentraft_ray import Pipeline, StepContext, Task, wrap
from agentraft_ray._runtime.compiled_pipeline import RunSettings
from agentraft_ray.checkpoint import InMemoryCheckpointStore
from agentraft_ray.cluster._pipeline_references import load_reference
from agentraft_ray.errors import CallFailed, FingerprintMismatch
from agentraft_ray.evaluation import evaluate
from tests.storage.scenario import CARD, PAYMENT, look_up, mask, pay

BARE = Pipeline([pay], "payment")


def mask_memo(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    return {**arguments, "memo": "***"}


async def test_writer_without_the_hook_is_rejected() -> None:
    store, rows = InMemoryCheckpointStore(), [Task("Pay", id="a"), Task("Pay", id="b")]
    async with wrap(PAYMENT, store=store) as first, wrap(BARE, store=store) as second:
        await first.run(Task("Pay", id="run"))
        await first.batch(rows[:1], name="rows").aio.run()
        before = set(store.table.runs)
        for write in (
            lambda: second.fork("run", "pay"),
            lambda: second.batch(rows, name="rows").aio.run(allow=["mixed_versions"]),
            lambda: second.batch(name="rows").aio.process(rows, allow=["mixed_versions"]),
            lambda: first.batch(name="rows").aio.fork("pay", pipeline=BARE),
        ):
            with pytest.raises(FingerprintMismatch, match="redact"):
                await write()
        assert set(store.table.runs) == before
        with pytest.raises(FingerprintMismatch, match="redact"):
            await evaluate(BARE, runs=["run"], source=first.client, confirm=True)


async def test_child_applies_its_own_hook_and_that_of_its_parent() -> None:
    async def delegate(ctx: StepContext) -> Any:
        return await ctx.run(PAYMENT, Task("Pay"))

    store = InMemoryCheckpointStore()
    async with wrap(Pipeline([delegate], redact=mask_memo), store=store) as parent:
        await parent.run(Task("Pay", id="run"))
    [child] = set(store.table.runs) - {"run"}
    async with wrap(PAYMENT, store=store) as alone:
        [call] = await alone.client.trace(child, "pay")
        assert call.arguments == {"card": "***", "amount": 5, "memo": "***"}
        with pytest.raises(FingerprintMismatch, match="redact"):
            await alone.fork(child, "pay")


def test_stored_import_path_cannot_replace_the_hook() -> None:
    settings = RunSettings(redact=f"{__name__}:mask_memo")
    hook = load_reference("tests.storage.scenario:PAYMENT", "", settings).compiled.redact
    assert hook is not None
    assert hook("pay", {"card": CARD})["card"] == "***"


async def test_step_and_its_replay_see_the_same_error() -> None:
    seen = []

    async def step(ctx: StepContext) -> str:
        try:
            await ctx.call(look_up, CARD)
        except CallFailed as error:
            seen.append(str(error))
        return await ctx.ask("Done?")

    async with wrap(Pipeline([step], redact=mask), store="memory") as coordinator:
        await coordinator.run(Task("Look", id="run"))
        await coordinator.client.answer("run", "It is done.")
        await coordinator.resume("run")
    live, replayed = seen
    assert live == replayed
    assert "no '[redacted]'" in live
