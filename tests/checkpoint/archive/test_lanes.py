"""Tests that a run in a lane behaves like any other run, for its owner and for other processes."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agentraft_ray import Step, StepContext, wrap
from agentraft_ray._util.identity import GENESIS, NO_OWNER, OwnerToken, chain
from agentraft_ray.checkpoint import InMemoryCheckpointStore, RedisCheckpointStore
from agentraft_ray.checkpoint._retention import OWN_ROW, Retention
from agentraft_ray.checkpoint._run_store import AnswerKind, Command, NewRun, RunStore
from agentraft_ray.client import Client
from agentraft_ray.errors import StoreError
from tests.checkpoint.archive.sealing_store import BATCH, SealingStore, row_run_id
from tests.checkpoint.servers import LossyProxy, TestServer, binaries, running
from tests.support.conformance.stores import LogWriter

pytestmark = pytest.mark.server

OWNER = OwnerToken(1, "owner")
HELD = Retention(600, 600, (OWN_ROW,))


def new_row(store: RunStore, run_id: str) -> tuple[NewRun, LogWriter]:
    """Return a row's admission with its claim, and the writer that continues its log."""
    writer = LogWriter(store, run_id, OWNER, 1, chain(GENESIS, b"admitted"))
    claim = writer.entry(b"claimed", claim=NO_OWNER)
    new = NewRun(run_id, b"task", b"admitted", writer.head, (), b"", claim, b"label", HELD)
    writer.index, writer.head = 2, claim.new_head
    return new, writer


def places(server: TestServer, store: Any, run_id: str) -> set[str]:
    with server.client() as client:
        fields = client.hkeys(store.keys.lane(BATCH))
        is_in_lane = any(field.decode().startswith(run_id[-24:]) for field in fields)
        is_ordinary = client.exists(*store.keys.core(run_id)[:2])
    return {place for place, has in (("lane", is_in_lane), ("ordinary", is_ordinary)) if has}


@pytest.fixture
async def store(server: TestServer) -> AsyncIterator[RedisCheckpointStore]:
    opened = RedisCheckpointStore(server.url)
    yield opened
    await opened.close()


async def start_row(store: RunStore) -> LogWriter:
    new, writer = new_row(store, row_run_id())
    assert (await store.admit(new)).created
    await writer.write(b"called")
    return writer


# --- Generated histories, with the in-memory store as the judge ---

_OWN = ("append", "append", "append", "succeed", "succeed", "fail", "park", "blob", "repeat")
_FOREIGN = ("admit", "claim", "reopen", "push", "hold", "delete", "erase", "seal", "archive")
_STEPS = st.tuples(st.sampled_from(_OWN + _OWN + _FOREIGN), st.integers(0, 2))
_APPENDS: dict[str, dict[str, Any]] = {
    "append": {"committed": 3},
    "succeed": {"status": "finished", "outcome": "succeeded"},
    "fail": {"status": "finished", "outcome": "failed"},
    "park": {"status": "parked"},
    "blob": {"blobs": ((b"name", b"data"),)},
}


class History:
    """Three rows with their owner, and another process that reads and changes them."""

    def __init__(self, url: str, archive: Path) -> None:
        self.model = InMemoryCheckpointStore()
        self.owner = RedisCheckpointStore(url, archive=archive)
        self.other = SealingStore(url, archive)
        self.rows = [new_row(self.model, row_run_id()) for _ in range(3)]
        self.last: dict[str, Any] = {}

    async def both(self, real: Any, call: Any) -> Any:
        answers = []
        for store in (real, self.model):
            try:
                answers.append(await call(store))
            except StoreError as error:
                answers.append(type(error))
        assert answers[0] == answers[1]
        return answers[0]

    async def append(self, real: Any, entry: Any) -> AnswerKind:
        answer, expected = await real.append(entry), await self.model.append(entry)
        assert (answer.kind, answer.token) == (expected.kind, expected.token)
        return answer.kind

    async def play(self, action: str, row: int, number: int) -> None:
        new, writer = self.rows[row]
        run_id, record = new.run_id, b"%d" % number
        meta = await self.model.meta(run_id)
        assert meta is not None
        if action in _OWN:
            entry = self.last.get(run_id) if action == "repeat" else None
            entry = self.last[run_id] = entry or writer.entry(record, **_APPENDS.get(action, {}))
            if await self.append(self.owner, entry) is AnswerKind.APPENDED:
                writer.index, writer.head = entry.index + 1, entry.new_head
        elif action in ("claim", "reopen"):
            token = OwnerToken(meta.token.epoch + 1, "other")
            rival = LogWriter(self.model, run_id, token, meta.index, meta.head)
            claim = rival.entry(record, claim=meta.token, reopens=action == "reopen")
            await self.append(self.other.real, claim)
        elif action == "seal" and meta.status == "finished":
            await self.other.seal([run_id])
        elif action == "archive":
            await self.other.archive_finished()
        elif action != "seal":
            calls = {
                "admit": lambda store: store.admit(new),
                "push": lambda store: store.push_command(run_id, Command(str(number), b"body")),
                "hold": lambda store: store.hold_run(run_id),
                "delete": lambda store: store.delete_run(run_id),
                "erase": lambda store: store.erase_runs([run_id]),
            }
            await self.both(self.other, calls[action])

    async def read(self, store: Any) -> Any:
        run_ids = [new.run_id for new, _ in self.rows]
        metas = dict(zip(run_ids, await store.metas(run_ids), strict=True))
        logged = [run_id for run_id, meta in metas.items() if not meta.expired]
        located = await getattr(store, "real", store).metas(logged)
        lives = await store.lifetimes(logged)
        return (
            metas,
            [(await store.read(run), store.read_blocking(run, 1, 2)) for run in logged],
            await store.read_first(logged, 3),
            await store.briefs(list(zip(logged, located, strict=True))),
            {run: (life.retention, life.age_s is None) for run, life in lives.items()},
            sorted(await store.open_runs()),
            sorted(label for _, label in await store.list_labels("unfinished", 9)),
            [await store.inbox(run) for run in logged if metas[run].status != "finished"],
        )


@pytest.mark.slow
@given(steps=st.lists(_STEPS, min_size=3, max_size=16))
@settings(max_examples=int(os.environ.get("AGENTRAFT_LANE_EXAMPLES", "40")))
def test_lanes_match_the_memory_store(shared_server: TestServer, steps: list[Any]) -> None:
    async def run(history: History) -> None:
        try:
            for new, _ in history.rows:
                await history.both(history.owner, lambda store, new=new: store.admit(new))
                assert places(shared_server, history.owner, new.run_id) == {"lane"}
            for number, (action, row) in enumerate(steps):
                await history.play(action, row, number)
                await history.both(history.other, history.read)
                assert len(places(shared_server, history.owner, history.rows[row][0].run_id)) < 2
        finally:
            await history.owner.close()
            await history.other.close()

    shared_server.flush()
    with TemporaryDirectory() as folder:
        asyncio.run(run(History(shared_server.url, Path(folder))))


# --- Faults ---


async def test_lost_replies_write_nothing_twice(server: TestServer) -> None:
    async with LossyProxy(server) as proxy:
        store = RedisCheckpointStore(proxy.url)
        new, writer = new_row(store, row_run_id())
        proxy.lose(b"admitted")
        assert (await store.admit(new)).created
        proxy.lose(b"the end")
        await writer.write(b"the end", status="finished", outcome="succeeded")
        assert proxy.lost == 2
        assert await store.read(new.run_id) == [b"admitted", b"claimed", b"the end"]
        assert places(server, store, new.run_id) == {"lane"}
        await store.close()


async def test_concurrent_admissions_create_one_run(server: TestServer, store: Any) -> None:
    rival = RedisCheckpointStore(server.url)
    new, _ = new_row(store, row_run_id())
    answers = await asyncio.gather(store.admit(new), rival.admit(new), store.admit(new))
    await rival.close()
    assert sorted(answer.created for answer in answers) == [False, False, True]
    assert await store.read(new.run_id) == [b"admitted", b"claimed"]


@pytest.mark.parametrize("change", ["push", "erase"])
async def test_seal_fails_if_a_run_leaves_its_lane_meanwhile(
    server: TestServer, tmp_path: Path, change: str
) -> None:
    store = SealingStore(server.url, tmp_path)
    writer = await start_row(store.real)
    await writer.write(b"end", status="finished", outcome="succeeded")
    switch = store.pages._switch

    async def change_and_switch(*arguments: Any) -> bool:
        if change == "push":
            await store.push_command(writer.run_id, Command("late", b""))
        else:
            await store.erase_runs([writer.run_id])
        return await switch(*arguments)

    store.pages._switch = change_and_switch
    with pytest.raises(AssertionError):
        await store.seal([writer.run_id])
    assert len(await store.read(writer.run_id)) == {"push": 4, "erase": 0}[change]
    await store.close()


async def test_erasure_empties_the_lane_despite_foreign_data(
    server: TestServer, store: Any
) -> None:
    writer = await start_row(store)
    with server.client() as client:
        client.set(store.keys.run(writer.run_id).log, "foreign")
    await store.erase_runs([writer.run_id])
    assert not places(server, store, writer.run_id)
    assert (await writer.write(b"late")).kind is AnswerKind.FENCED


@pytest.mark.parametrize("records", [[b"small"] * 300, [bytes(150_000)] * 2])
async def test_large_run_leaves_its_lane(server: TestServer, store: Any, records: Any) -> None:
    writer = await start_row(store)
    for record in records:
        await writer.write(record)
    assert places(server, store, writer.run_id) == {"ordinary"}
    assert await store.read(writer.run_id, 3) == records


@pytest.mark.slow
@pytest.mark.parametrize("binary", list(binaries()))
async def test_lane_survives_a_kill_of_its_server(binary: str) -> None:
    with running(binaries()[binary]) as server:
        store = RedisCheckpointStore(server.url)
        staying, moved = await start_row(store), await start_row(store)
        await store.push_command(moved.run_id, Command("cancel", b""))
        server.kill()
        server.start()
        for writer, place in ((staying, "lane"), (moved, "ordinary")):
            await writer.write(b"end", status="finished", outcome="succeeded")
            assert places(server, store, writer.run_id) == {place}
            assert await store.read(writer.run_id, 2) == [b"called", b"end"]
        await store.close()


# --- Batches ---


def echo(ctx: StepContext) -> str:
    return str(ctx.task.inputs["text"])


@pytest.mark.slow
async def test_only_a_row_that_waits_leaves_the_lane(server: TestServer, store: Any) -> None:
    step = Step("echo", echo, needs_approval=lambda output: output == "waits")
    rows = [{"text": "passes"}, {"text": "waits"}]
    async with wrap(step, store=store) as coordinator:
        batch = coordinator.batch(rows, name=BATCH, id_column="text", goal="Echo").aio
        await batch.run()
        run_ids = {row.id: row.run_id for row in await batch.rows()}
        found = {row_id: places(server, store, run_id) for row_id, run_id in run_ids.items()}
        assert found == {"passes": {"lane"}, "waits": {"ordinary"}}

    reader = RedisCheckpointStore(server.url)
    timeline = await Client(reader).timeline(run_ids["passes"])
    await reader.close()
    assert [entry.kind for entry in timeline.entries][-2:] == ["committed", "finished"]
