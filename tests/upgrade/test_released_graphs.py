"""Tests that continue the graphs of release 0.9.0, without running any node again."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import RedisCheckpointStore
from tests.checkpoint.servers import binaries, running
from tests.upgrade import dumps
from tests.upgrade.v0_9_graphs import support

pytestmark = pytest.mark.server


@pytest.fixture
async def store() -> AsyncIterator[RedisCheckpointStore]:
    support.calls.clear()
    with running(binaries()["bundled"]) as server, server.client() as client:
        dumps.restore(client, Path(support.__file__).with_name("store.txt").read_text())
        store = RedisCheckpointStore(server.url, limits=support.FOR_A_CENTURY)
        yield store
        await store.close()


def list_texts(goal: str) -> list[str]:
    return [goal, "plan", "x", "about x", "y", "about y", "draft", f"memo {goal}"]


def has_words(output: dict[str, Any]) -> bool:
    return bool(output["messages"][-1].content.split())


@pytest.mark.parametrize("run_id", ["open", "fork"])
async def test_open_run_finishes(store: RedisCheckpointStore, run_id: str) -> None:
    async with support.service(store) as service:
        [wait] = (await service.resume(run_id)).waits
        await service.accept(*wait.children[-1], by="reviewer")
        result = await service.resume(run_id)
    assert (result.output, support.calls) == (list_texts("reviewed"), [])


async def test_batch_finishes_and_is_checked_again(store: RedisCheckpointStore) -> None:
    async with support.service(store) as service:
        batch = service.batch(support.ROWS, name="memos").aio
        assert (await batch.run()).stale == 0
        [row] = await batch.rows(status="waiting")
        [wait] = (await service.result(row.run_id)).waits
        await service.accept(*wait.children[-1], by="reviewer")
        assert (await batch.run()).succeeded == 2
    async with support.service(store, has_words) as service:
        batch = service.batch(support.ROWS, name="memos").aio
        status = await batch.retry(stale=True)
        outputs = [row.output for row in await batch.rows()]
    assert (status.succeeded, status.stale, support.calls) == (2, 0, [])
    assert outputs == [list_texts("finished"), list_texts("reviewed")]
