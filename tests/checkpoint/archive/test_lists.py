"""Tests of run lists, filters and totals, and of the expiry of the index that they read."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from agentraft_ray import Limits, Pipeline, RedisCheckpointStore, Step, Task, wrap
from agentraft_ray.checkpoint import embedded
from agentraft_ray.client import Client, RunFilter
from agentraft_ray.errors import InvalidConfig
from tests.checkpoint.servers import TestServer
from tests.support.conformance.stores import create_run, until

pytestmark = pytest.mark.server


@pytest.fixture
async def store(server: TestServer) -> AsyncIterator[RedisCheckpointStore]:
    store = RedisCheckpointStore(server.url)
    yield store
    await store.close()


async def test_list_transfers_no_inputs_or_outputs(
    server: TestServer, store: RedisCheckpointStore
) -> None:
    steps = [
        Step("read", lambda ctx: "word " * 10_000),
        Step("end", lambda ctx: 1 // ctx.task.inputs["divisor"], max_retries=0),
    ]
    async with wrap(Pipeline(steps, name="contracts"), store=store) as coordinator:
        for number in range(3):
            await coordinator.run(
                Task(
                    f"Contract {number}.",
                    {"text": "x" * 200_000, "divisor": number},
                    id=f"r{number}",
                )
            )
    with server.client() as client:
        before = client.info("stats")["total_net_output_bytes"]
        page = await Client(store).page(RunFilter(pipeline="contracts", text="CONTRACT"))
        assert client.info("stats")["total_net_output_bytes"] - before < 20_000
    assert [(run.run_id, run.status, run.committed) for run in page.runs] == [
        ("r2", "succeeded", 2),
        ("r1", "succeeded", 2),
        ("r0", "failed", 1),
    ]
    assert "ZeroDivisionError" in str(page.runs[2].error)


async def test_search_finds_the_end_of_a_long_goal(store: RedisCheckpointStore) -> None:
    async with wrap(Pipeline([Step("one", lambda ctx: 1)]), store=store) as coordinator:
        for word in ("needle", "hay"):
            await coordinator.run(Task("word " * 1_000 + word, id=f"r-{word[0]}"))
    assert [run.run_id for run in (await Client(store).page(RunFilter(text="needle"))).runs] == [
        "r-n"
    ]


@pytest.mark.slow
async def test_index_entry_uses_retention_of_the_store_that_wrote_it(
    server: TestServer, store: RedisCheckpointStore
) -> None:
    brief = RedisCheckpointStore(server.url, limits=Limits(retention_s=1, idempotency_ttl_s=1))
    alone = RedisCheckpointStore(server.url, prefix="alone", limits=brief.limits)
    pens = [await create_run(item) for item in (store, brief, alone, store)]
    for writer in pens[:3]:
        await writer.write(b"end", status="finished", outcome="failed")
    with server.client() as client:
        await until(
            lambda: asyncio.to_thread(lambda: client.keys("alone:*") == [b"alone:{runs}:format"]),
            "all keys of an idle store except its mark to expire",
        )
        await pens[3].write(b"end", status="finished", outcome="failed")
        for key in set(store.keys.index) - {store.keys.open, store.keys.parts["cancelled"]}:
            assert client.zrange(key, 0, -1) == [pens[0].run_id.encode(), pens[3].run_id.encode()]
    await brief.close()
    await alone.close()


async def test_parts_of_the_index_expire_together(
    server: TestServer, store: RedisCheckpointStore
) -> None:
    brief = RedisCheckpointStore(server.url, limits=Limits(retention_s=60))
    lasting, failed, succeeded = [await create_run(writer) for writer in (store, brief, brief)]
    await lasting.write(b"end", status="finished", outcome="succeeded")
    await failed.write(b"end", status="finished", outcome="failed")
    await store.delete_run(lasting.run_id)
    await store.count_finished()
    await succeeded.write(b"end", status="finished", outcome="succeeded")
    with server.client() as client:
        assert 0 < client.ttl(store.keys.parts["failed"]) <= 60
    await brief.close()


def test_embedded_memory_limit_follows_cgroup_or_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "limited").write_text("600000000\n")
    (tmp_path / "unlimited").write_text("max\n")
    monkeypatch.setattr(
        "agentraft_ray._util.memory._CGROUP_LIMITS",
        (tmp_path / "limited", tmp_path / "unlimited", tmp_path / "missing"),
    )
    words = list(embedded.settings(tmp_path, tmp_path / "socket"))
    assert words[words.index("--maxmemory") + 1] == "300000000"
    monkeypatch.setenv("AGENTRAFT_EMBEDDED_MEMORY_MB", "256")
    assert embedded.max_memory_bytes() == 256_000_000
    monkeypatch.setenv("AGENTRAFT_EMBEDDED_MEMORY_MB", "1GB")
    with pytest.raises(InvalidConfig, match="AGENTRAFT_EMBEDDED_MEMORY_MB must be"):
        embedded.max_memory_bytes()
