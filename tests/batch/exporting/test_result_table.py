"""The table of results, which repeats the columns, types, index and order of the input."""

import datetime as dt
import shutil
from collections.abc import AsyncIterator
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pandas.testing import assert_frame_equal

from agentraft_ray import Coordinator, File, InMemoryCheckpointStore, Step, StepContext, Task, wrap
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.batch._exporting import result_table
from agentraft_ray.errors import InvalidConfig
from tests.batch.shop import Shop, batch_of, coordinator_of, tickets

ADDED = ["total", "status", "reason"]


@dataclass
class Receipt:
    total: int


async def read(ctx: StepContext) -> Receipt:
    return Receipt(10 * ctx.task.inputs.get("id", 0))


@pytest.fixture
async def coordinator() -> AsyncIterator[Coordinator]:
    async with coordinator_of(Step("read", read)) as opened:
        yield opened


def stored(coordinator: Coordinator) -> AsyncBatch:
    return AsyncBatch(coordinator.client, "tickets")


def frame_of(index: Any = None) -> pd.DataFrame:
    frame = pd.DataFrame(
        {
            "id": pd.array([1, 2, 3], "int32"),
            "large": pd.array([2**60 + 1, None, 3], "Int64"),
            "share": pd.array([0.1, None, 2], "float32"),
            "kind": pd.Categorical(["a", "b", "a"]),
            "text": ["x", None, "z"],
            "day": pd.date_range("2026-01-01", periods=3),
            "at": pd.date_range("2026-01-01", periods=3, tz="Europe/Berlin"),
            "price": [Decimal("1.50"), Decimal("12.25"), None],
            "is_paid": [True, False, True],
        }
    )
    return frame if index is None else frame.set_axis(index)


@pytest.mark.slow
@pytest.mark.parametrize(
    "index",
    [
        None,
        ["x", "x", "y"],
        pd.Index([7, 8, 9], name="number"),
        pd.Index([1, 2, 3], name="id"),
        pd.to_datetime(["2026-01-01", "2026-03-01", "2026-02-01"]),
        pd.MultiIndex.from_tuples([("a", 1), ("a", 2), ("b", 1)], names=["shop", None]),
    ],
)
async def test_frame_keeps_its_types_index_and_order(coordinator: Coordinator, index: Any) -> None:
    whole = frame_of(index)
    for frame in (whole[1:], whole, whole.iloc[[2, 0, 1]], whole[:2]):
        await (batch := batch_of(coordinator, frame)).run()
        for table in (await batch.to_pandas(), await stored(coordinator).to_pandas()):
            assert list(table) == [*frame, *ADDED]
            assert_frame_equal(table[list(frame)], frame)
            assert list(table["total"]) == list(10 * frame["id"])
    for handle in (batch, stored(coordinator)):
        assert (await handle.to_pandas(ids=[2], inputs=["text"])).index.equals(whole.index[1:2])
        assert (await handle.to_pandas(status="failed")).empty


async def test_frame_is_edited_after_its_run(coordinator: Coordinator) -> None:
    frame = frame_of()
    await (batch := batch_of(coordinator, frame)).run()
    frame["total"] = (await batch.to_pandas())["total"]
    for name in frame:
        frame[name] = frame[name].array[::-1]
    frame.loc[1, "text"] = "edited"
    table = await batch.to_pandas()
    assert list(table["total"].fillna(0)) == [30, 0, 10]
    assert list(table["status"]) == ["succeeded", "pending", "succeeded"]


async def test_parquet_keeps_its_types(coordinator: Coordinator, tmp_path: Path) -> None:
    columns = {
        "id": pa.array([1, 1, None], pa.uint8()),  # Two rows are invalid.
        "price": pa.array([Decimal("1.5"), None, 2], pa.decimal128(9, 2)),
        "empty": pa.array([None] * 3, pa.date32()),
        "lines": pa.array([[{"on": dt.date(2026, 1, 1)}], [], None]),
    }
    pq.write_table(source := pa.table(columns), tmp_path / "in.parquet")
    await batch_of(coordinator, tmp_path / "in.parquet").run()
    (tmp_path / "in.parquet").unlink()
    await stored(coordinator).export(tmp_path / "out.parquet")
    table = pq.read_table(tmp_path / "out.parquet")
    assert table.drop_columns(ADDED) == source
    assert await batch_of(coordinator, source).to_arrow() == table


async def test_late_row_changes_no_value(coordinator: Coordinator, tmp_path: Path) -> None:
    last = {"id": 300, "amount": 1.5, "code": "x", "new": [1], "empty": {}}
    batch = batch_of(coordinator, iter([*[{"id": 0, "amount": 1, "code": 7}] * 300, last]))
    await batch.run(output=tmp_path / "out.parquet")
    rows = pq.read_table(tmp_path / "out.parquet").drop_columns(ADDED).to_pylist()
    assert rows[0] == {"id": 0, "amount": 1, "code": "7", "new": None, "empty": None}
    assert rows[-1] == last | {"empty": "{}"}


@pytest.mark.slow
@pytest.mark.parametrize("convert", [list, pd.DataFrame])
async def test_no_column_is_overwritten(
    coordinator: Coordinator, convert: Any, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    row = {"id": 1, "total": 2, "output_total": 3, "status": "open"}
    await (batch := batch_of(coordinator, convert([row]))).run(output=tmp_path / "out.csv")
    [found] = (await batch.to_pandas(bookkeeping=True)).to_dict("records")
    added = {"output_output_total": 10, "row_status": "succeeded", "row_id": "1"}
    assert {name: found[name] for name in row | added} == row | added
    assert "'status' to 'row_status'" in caplog.text
    assert await batch.export(tmp_path / "out.csv") == 1


@pytest.mark.parametrize(
    "text", ["id,status,reason\n1,failed,\n", "total,status,reason\n1,open,\n"]
)
async def test_similar_file_is_not_replaced(
    coordinator: Coordinator, tmp_path: Path, text: str
) -> None:
    (tmp_path / "own.csv").write_text(text)
    with pytest.raises(InvalidConfig, match="not written by batch"):
        await batch_of(coordinator, tickets(1)).run(output=tmp_path / "own.csv")


@pytest.mark.slow
async def test_partial_input_is_appended(coordinator: Coordinator) -> None:
    for ids, allow in (([1, 2], ()), ([2, 1], ()), ([3, 1], ("partial_input",))):
        await batch_of(coordinator, [{"id": number} for number in ids]).run(allow=allow)
    assert (await stored(coordinator).to_arrow())["id"].to_pylist() == [2, 1, 3]


async def test_held_row_never_shows_its_new_input_with_its_old_output() -> None:
    async with coordinator_of(*Shop().steps()) as coordinator:
        for amount in (5, 6):
            await (batch := batch_of(coordinator, pd.DataFrame(tickets(1, amount=amount)))).run()
        own, old = (await batch.to_pandas()).iloc[0], (await batch.to_arrow()).to_pylist()[0]
    assert (own["amount"], own["status"], pd.isna(own["text"])) == (6, "failed", True)
    assert (old["amount"], "outdated" in old["reason"]) == (5, True)


async def test_tasks_and_known_answers_are_columns(coordinator: Coordinator) -> None:
    tasks = [Task("Read", {"label": {"total": 0}}, "a")]
    await (batch := batch_of(coordinator, tasks, id_column=None, answer_column="label")).run()
    table = (await batch.to_arrow()).drop_columns(ADDED)
    assert table.to_pylist() == [{"id": "a", "goal": "Read", "label": {"total": 0}}]


async def test_file_is_shown_at_its_latest_location(
    coordinator: Coordinator, tmp_path: Path
) -> None:
    for folder in (tmp_path / "inbox", tmp_path / "done"):
        folder.mkdir()
        (folder / "a.txt").write_text("Total: 10")
        paths = [str(folder / "a.txt"), str(folder / "missing.txt")]
        frame = pd.DataFrame({"id": [1, 2], "scan": map(File, paths)}, index=[5, 6])
        await (batch := batch_of(coordinator, frame)).run()
        shutil.rmtree(folder)
        table = await batch.to_pandas()
        assert table["scan"].to_dict() == {5: paths[0], 6: paths[1]}
        assert list(table["status"]) == ["succeeded", "failed"]


def test_output_of_an_earlier_version_is_marked_until_it_is_retried() -> None:
    def reasons(version: str, *, retries: bool = False) -> list[str | None]:
        with wrap(Step("greet", lambda _: "Hello.", version=version), store=store) as coordinator:
            batch = coordinator.batch([{"id": 1}], name="greetings", goal="Greet")
            batch.retry(stale=True) if retries else batch.run()
            return batch.to_arrow()["reason"].to_pylist()

    store = InMemoryCheckpointStore()
    assert reasons("1") == [None]
    assert "another version" in reasons("2")[0]
    assert reasons("2", retries=True) == [None]


@pytest.mark.parametrize("max_block_bytes", [1, 2**20])
async def test_rows_of_several_chunks_follow_a_shuffled_input(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch, max_block_bytes: int
) -> None:
    monkeypatch.setattr(result_table, "CHUNK_ROWS", 4)
    monkeypatch.setattr(result_table, "_MAX_BLOCK_BYTES", max_block_bytes)
    await batch_of(coordinator, tickets(10)).run()
    ids = [7, 2, 10, 9, 0, 5, 3, 8, 1, 6, 4]
    rows = [{"id": id_, "late": "x"} if id_ == 10 else {"id": id_} for id_ in ids]
    await batch_of(coordinator, rows).run()
    table = await stored(coordinator).to_arrow()
    assert table["id"].to_pylist() == ids
    assert table["total"].to_pylist() == [10 * id_ for id_ in ids]
    assert table["late"].to_pylist() == [row.get("late") for row in rows]
