"""Tests that sealed runs and entries conform to `RunStore`, and match the in-memory store."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agentraft_ray._util.identity import OwnerToken, digest
from agentraft_ray.checkpoint import InMemoryCheckpointStore, RedisCheckpointStore
from agentraft_ray.checkpoint._archive.files import open_dataset
from agentraft_ray.checkpoint._pages import PAGE_ROWS
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.checkpoint._tables import TableChange
from agentraft_ray.checkpoint.redis._file_erasure import _FileErasure
from tests.checkpoint.archive.sealing_store import BATCH, TABLE, SealingStore, row_run_id
from tests.checkpoint.redis.test_redis import STEPS, Twins
from tests.checkpoint.servers import TestServer, is_ours
from tests.support.conformance import stores

pytestmark = [pytest.mark.server, pytest.mark.slow]


def without_batch(delete: Callable[..., Any]) -> Callable[..., Any]:
    async def call(store: SealingStore, **options: Any) -> Any:
        if await store.finished_runs():
            await store.delete_batch()
        return await delete(store, **options)

    return call


class TestSealedStore(stores.StoreConformance):
    spacing = 1

    @pytest.fixture(autouse=True, params=["", ".1"], ids=["first run", "second run"])
    def _on(
        self,
        request: pytest.FixtureRequest,
        server: TestServer,
        tmp_path: Path,
        monkeypatch: pytest.MonkeyPatch,
    ) -> None:
        self.server = server
        self.archive = tmp_path
        monkeypatch.setattr(stores, "new_run_id", partial(row_run_id, request.param))
        monkeypatch.setattr(stores, "prune", without_batch(stores.prune))
        monkeypatch.setattr(stores, "sweep", without_batch(stores.sweep))

    async def make_store(self) -> Any:
        self.server.flush()
        return SealingStore(self.server.url, self.archive, self.spacing)

    async def foreign_keys(self, store: Any) -> list[str]:
        with self.server.client() as client:
            keys = [key.decode() for key in client.scan_iter()]
        return [key for key in keys if not is_ours(store.keys, key)]

    async def test_held_run_lives_as_long_as_its_holder(self) -> None:
        self.spacing = PAGE_ROWS  # A page expires as a whole.
        await super().test_held_run_lives_as_long_as_its_holder()


# --- Differential tests against the in-memory store ---

_ENDS = st.fixed_dictionaries(
    {
        "op": st.just("end"),
        "run": st.sampled_from(["r0", "r1"]),
        "status": st.sampled_from(["finished", "finished", "open"]),
    }
)


class SealedTwins(Twins):
    def __init__(self, real: Any, model: RunStore) -> None:
        super().__init__(real, model)
        self.run_ids = {"r0": row_run_id(), "r1": row_run_id(".1")}

    async def end(self, run: str, status: str, number: int) -> None:
        """Finish or reopen a run, which few generated appends do, and compare all its data."""
        run_id = self.run_ids[run]
        meta = await stores.get_meta(self.stores[1], run_id)
        token = OwnerToken(meta.token.epoch + 1, "other")
        writer = stores.LogWriter(self.stores[1], run_id, token, meta.index, meta.head)
        entry = self.last[run_id] = writer.entry(
            b"%d" % number,
            claim=meta.token,
            status=status,
            outcome="succeeded" if status == "finished" else "",
            reopens=meta.status == "finished",
        )
        await self.both(lambda store: store.append(entry))
        await self.both(lambda store: store.count_finished())
        for other in self.run_ids.values():
            await self.both(partial(self._data, other))

    async def _data(self, run_id: str, store: RunStore) -> tuple[Any, ...]:
        first = await store.read_first([run_id], 2)
        return await store.meta(run_id), first, store.read_blocking(run_id, 0, 99)


@given(first=_ENDS, steps=st.lists(_ENDS | STEPS | _ENDS, min_size=5, max_size=25))
@settings(max_examples=20)
def test_sealed_runs_match_the_memory_store(
    shared_server: TestServer, first: dict[str, Any], steps: list[dict[str, Any]]
) -> None:
    async def run(store: SealingStore) -> None:
        twins = SealedTwins(store, InMemoryCheckpointStore())
        try:
            for name in twins.run_ids:
                await twins.run({"op": "admit", "run": name, "token": OwnerToken(1, "a")}, 0)
            for number, step in enumerate([first | {"status": "finished"}, *steps]):
                if step["op"] == "end":
                    await twins.end(step["run"], step["status"], number)
                else:
                    await twins.run(step, number)
        finally:
            await store.close()

    shared_server.flush()
    with TemporaryDirectory() as folder:
        asyncio.run(run(SealingStore(shared_server.url, Path(folder))))


_KEYS = {position: digest(b"%d" % position).hex()[:24] for position in (0, 1, PAGE_ROWS)}
_ENTRIES = st.dictionaries(
    st.sampled_from([f"r{position}" for position in _KEYS]), st.sampled_from([b"old", b"new"])
)
_CHANGES = st.tuples(_ENTRIES, _ENTRIES).map(lambda pair: TableChange(*pair))
_SEALS = st.sets(st.sampled_from(list(_KEYS)), min_size=1)


async def seal_entries(store: RedisCheckpointStore, positions: set[int]) -> None:
    for number in (0, 1):
        rows = await store.pages.open_rows(BATCH, number)
        assert rows is not None
        if keys := {position: _KEYS[position] for position in positions & rows.entries.keys()}:
            assert await store.pages.seal(rows, keys)
    assert await store.table_fields(TABLE, "r") == [] or positions != _KEYS.keys()


@given(first=_SEALS, steps=st.lists(_CHANGES | _SEALS, min_size=3, max_size=12))
@settings(max_examples=20)
def test_sealed_entries_match_the_memory_store(
    shared_server: TestServer, first: set[int], steps: list[TableChange | set[int]]
) -> None:
    values = {f"r{position}": b"old" for position in _KEYS}
    values |= {f"k{key}": b"%d" % position for position, key in _KEYS.items()}
    fields = [*values, "r2", f"r{2 * PAGE_ROWS}", f"k{2:024x}"]

    async def run(real: RedisCheckpointStore) -> None:
        twins = Twins(real, InMemoryCheckpointStore())
        try:
            await twins.both(lambda store: store.write_table(TABLE, b"", b"one", values))
            await real.pages.enable(BATCH)
            for step in (first, *steps, set(_KEYS)):
                if isinstance(step, set):
                    await seal_entries(real, step)
                else:
                    await twins.both(lambda store, step=step: store.change_table(TABLE, step))
                await twins.both(lambda store: store.read_table(TABLE, fields))
        finally:
            await real.close()

    shared_server.flush()
    with TemporaryDirectory() as folder:
        asyncio.run(run(RedisCheckpointStore(shared_server.url, archive=folder)))


# --- Races ---


@pytest.fixture
async def store(server: TestServer, tmp_path: Path) -> AsyncIterator[Any]:
    store = SealingStore(server.url, tmp_path)
    yield store
    await store.close()


async def sealed_run(store: Any) -> stores.LogWriter:
    writer = await stores.create_run(store, run_id=row_run_id())
    await writer.write(b"end", status="finished", outcome="succeeded")
    return writer


def after_first_call(owner: object, name: str, action: Callable[[], Awaitable[object]]) -> None:
    method = getattr(owner, name)

    async def call(*args: Any) -> Any:
        setattr(owner, name, method)
        result = await method(*args)
        await action()
        return result

    setattr(owner, name, call)


async def test_list_has_the_runs_of_a_page_that_is_sealed_again_meanwhile(
    server: TestServer, store: Any, tmp_path: Path
) -> None:
    run_id = (await sealed_run(store)).run_id
    reader = RedisCheckpointStore(server.url, archive=tmp_path)
    after_first_call(reader._archived.catalog, "survey", lambda: store.seal([run_id]))
    listed = await reader.finished_runs()
    await reader.close()
    assert listed == [run_id]


@pytest.mark.parametrize("method", ["delete", "delete_logs"])
async def test_stalled_sweep_spares_a_later_batch_of_the_same_name(
    server: TestServer, store: Any, tmp_path: Path, method: str
) -> None:
    [page] = (await store.pages.containing([(await sealed_run(store)).run_id])).values()
    await store.delete_batch()
    await store.pages.delete(page)
    later = SealingStore(server.url, tmp_path)
    run_id = (await sealed_run(later)).run_id
    await later.close()
    await getattr(store.pages, method)(page)
    assert len(await store.read(run_id)) == 3


async def test_sweep_keeps_the_log_of_a_run_whose_retry_has_just_started(store: Any) -> None:
    writer = await sealed_run(store)
    run_id = writer.run_id
    [page] = (await store.pages.containing([run_id])).values()
    await store.delete_batch()
    after_first_call(store._archiver, "is_referenced", lambda: store._sealed.release(run_id))
    await store.pages.delete_logs(page)
    store._archived.clear_caches()
    await writer.write(b"again", claim=writer.token, reopens=True)
    assert (await store.read(run_id))[2:] == [b"end", b"again"]


async def test_erasure_covers_a_seal_that_ends_between_two_of_its_files(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    erased = (await sealed_run(store)).run_id
    kept = (await sealed_run(store)).run_id
    registered, released = asyncio.Event(), asyncio.Event()
    seals: list[asyncio.Task[None]] = []
    all_files, search = store._archived.all_files, _FileErasure.run

    async def stall() -> None:
        registered.set()
        await released.wait()

    async def list_during_a_seal() -> list[Any]:
        if not seals:
            after_first_call(store._archived.catalog, "announce", stall)
            seals.append(asyncio.create_task(store.seal([kept])))
            await registered.wait()
        return (await all_files())[::-1]

    async def search_and_finish_the_seal(*args: Any, **options: Any) -> list[str]:
        remaining = await search(*args, **options)
        released.set()
        await asyncio.gather(*seals, return_exceptions=True)
        return remaining

    monkeypatch.setattr(store._archived, "all_files", list_during_a_seal)
    monkeypatch.setattr(_FileErasure, "run", search_and_finish_the_seal)
    await store.erase_runs([erased])
    await store.erase_files([erased], dry_run=False)
    assert open_dataset(tmp_path).to_table()["run_id"].to_pylist() == [kept]


async def test_prune_reports_a_page_that_has_just_changed_as_kept(store: Any) -> None:
    run_id = (await sealed_run(store)).run_id
    await store.delete_batch()
    after_first_call(store._archiver, "is_referenced", lambda: store._sealed.release(run_id))
    report = await stores.prune(store)
    assert (report.run_ids, report.kept) == ((), 1)
    assert len(await store.read(run_id)) == 3


@pytest.mark.parametrize("change", ["none", "erase", "delete", "seal", "expire"])
async def test_first_records_of_a_page_match_single_reads(store: Any, change: str) -> None:
    run_ids = [(await sealed_run(store)).run_id for _ in range(3)]
    await store.read_first(run_ids, 1)  # The cached file must not hide a change.
    if change == "erase":
        await store.erase_runs(run_ids[:1])
    elif change == "delete":
        await store.delete_batch()
        await store.delete_run(run_ids[0])
    elif change == "seal":
        run_ids.append((await sealed_run(store)).run_id)
    elif change == "expire":
        [page] = (await store.pages.containing(run_ids[:1])).values()
        await store.delete_batch()
        await store.pages.delete_logs(page)
    singly = {}
    for run_id in run_ids:
        singly |= await store.read_first([run_id], 1)
    assert len(singly) == {"none": 3, "seal": 4, "expire": 0}.get(change, 2)
    assert await store._sealed.read_admissions(run_ids) == singly
    assert await store.read_first(run_ids, 1) == singly
