"""Tests of folders in stores, batches and evaluations."""

import asyncio
import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Folder, Pipeline, Step, StepContext, Task, edits, wrap
from agentraft_ray.errors import FileUnavailable, RunIdConflict
from agentraft_ray.evaluation import evaluate
from tests.folders.trees import append, copies, job, output_of, run, write

NOISE = os.urandom(300_000)  # Compression leaves it as it is, so a search can find it.


def note(ctx: StepContext) -> None:
    ctx.call(append, ctx.workdir / "log.txt", "x")


def has_base(output: Folder, task: Task) -> bool:
    return output.read("price.txt") == task.inputs["repo"].read("price.txt")


NOTE = Step("note", edits(note), verifier=has_base)


async def stored_bytes(coordinator: Any) -> int:
    store = coordinator.client.store

    async def count() -> int:
        return sum([(await store.meta(it)).size_bytes for it in await store.finished_runs()])

    return await coordinator.connection.call(count())


async def test_base_above_the_payload_limit_outlives_store_and_directory(
    shop: Path, tmp_path: Path
) -> None:
    data = os.urandom(17 * 1024**2)
    task = job(write(shop, {"big.bin": data}))
    shutil.rmtree(shop)
    first = await output_of([NOTE], task, store=tmp_path / "store")
    async with wrap(Pipeline([NOTE]), store=tmp_path / "store") as coordinator:
        fork = await coordinator.fork("job", "note")
        await coordinator.connection.call(coordinator.client.store.delete_run("job"))
        assert (await coordinator.resume(fork)).success
        later = await coordinator.result(fork)
    assert first.read("big.bin") == later.output.read("big.bin") == data


@pytest.mark.parametrize("is_input", [True, False])
async def test_steps_and_children_store_the_base_once(shop: Path, is_input: bool) -> None:
    write(shop, {"noise": NOISE})

    async def parent(ctx: StepContext) -> Folder:
        return await ctx.run(NOTE, {"repo": await ctx.run(NOTE, {"repo": ctx.outputs["a"]})})

    steps = [
        Step("a", edits(note)),
        Step("parent", parent, children=[NOTE]),
        Step("b", edits(note)),
    ]
    if not is_input:
        steps.insert(0, Step("clone", lambda ctx: Folder(shop)))
    async with wrap(Pipeline(steps), store="memory") as coordinator:
        result = await coordinator.run(job(shop) if is_input else Task("Edit", id="job"))
        assert result.success, result.error
        assert await stored_bytes(coordinator) < 1.2 * len(NOISE)
        fork = await coordinator.resume(await coordinator.fork("job", "b"))
    assert (fork.output.read("log.txt"), fork.output.read("noise")) == (b"xxxx", NOISE)


async def test_child_may_edit_a_folder_that_its_parent_has_captured(shop: Path) -> None:
    async def parent(ctx: StepContext) -> Folder:
        return await ctx.run(NOTE, {"repo": Folder(shop)})

    steps = [Step("parent", parent, children=[NOTE]), Step("b", edits(note))]
    folder = await output_of(steps, Task("Edit"))
    assert (folder.read("log.txt"), folder.read("price.txt")) == (b"xx", b"100")


async def test_keep_in_stores_no_base_in_the_run(shop: Path, tmp_path: Path) -> None:
    task = job(write(shop, {"noise": NOISE}), keep_in=tmp_path / "bases")
    async with wrap(NOTE, store="memory") as coordinator:
        assert (await coordinator.run(task)).output.read("noise") == NOISE
        assert await stored_bytes(coordinator) < 10_000
    shutil.rmtree(tmp_path / "bases")
    assert "cannot be read" in (await run([NOTE], task)).error


async def test_task_is_the_same_until_its_files_change(shop: Path, tmp_path: Path) -> None:
    async with wrap(NOTE, store="memory") as coordinator:
        first = await coordinator.run(job(shop))
        moved = shop.rename(tmp_path / "moved")
        assert (await coordinator.run(job(moved))).output == first.output
        with pytest.raises(RunIdConflict, match="input 'repo' differs"):
            await coordinator.run(job(write(moved, {"log.txt": "mine"})))


@pytest.mark.parametrize("key", [None, bytes(32)])
async def test_encryption_audit_archive_and_erasure(
    shop: Path, tmp_path: Path, key: bytes | None
) -> None:
    def agent(ctx: StepContext) -> None:
        ctx.call(lambda: (ctx.workdir / "out").write_bytes(NOISE[150_000:]), name="tool")

    def found() -> list[bool]:
        files = [path.read_bytes() for path in store.rglob("*") if path.is_file()]
        return [any(NOISE[at : at + 32] in data for data in files) for at in (1_000, 200_000)]

    store = tmp_path / "store"
    async with wrap(Step("fix", edits(agent)), store=store, encryption_key=key) as coordinator:
        await coordinator.run(job(write(shop, {"in": NOISE[:150_000]})))
        assert found() == [key is None] * 2
        call, client = coordinator.connection.call, coordinator.client
        assert not (await call(client.audit("job"))).problems
        await call(client.archive())
        folder = (await coordinator.result("job")).output
        assert folder.read("in") + folder.read("out") == NOISE
        fork = await coordinator.fork("job", "fix")
        assert (await coordinator.resume(fork)).success
        await call(client.erase(fork))
        await call(client.erase("job"))
    assert found() == [False, False]


@pytest.mark.parametrize("is_shared", [False, True])
def test_batch_runs_exports_and_notices_a_changed_folder(
    shop: Path, tmp_path: Path, temporary: Path, is_shared: bool
) -> None:
    def rows() -> list[dict[str, Any]]:
        folder = Folder(shop, keep_in=tmp_path / "bases" if is_shared else None)
        return [{"id": number, "repo": folder} for number in range(6)]

    with wrap(NOTE, store="memory") as coordinator:

        def run_batch() -> Any:
            batch = coordinator.batch(rows(), name="notes", id_column="id", goal="Edit")
            batch.run()
            return batch

        batch = run_batch()
        assert [row.output.read("price.txt") for row in batch.rows()] == [b"100"] * 6
        batch.export(tmp_path / "out.jsonl")
        batch.export(tmp_path / "out.parquet")
        exported = json.loads((tmp_path / "out.jsonl").read_text().splitlines()[0])
        assert exported["repo"] == str(shop)
        assert "+++ b/log.txt\n" in exported["diff"]
        assert [row.attempts for row in run_batch().rows()] == [1] * 6
        write(shop, {"price.txt": "200"})
        assert [row.output.read("price.txt") for row in run_batch().rows()] == [b"200"] * 6
    assert copies(temporary) == []


async def test_evaluation_keeps_the_files_of_calls_whose_results_it_changes(shop: Path) -> None:
    def update(path: Path) -> str:
        append(path, "x")
        return "The price is 110."

    def agent(ctx: StepContext) -> None:
        write(ctx.workdir, {"new.txt": ctx.call(update, ctx.workdir / "log.txt", name="update")})

    def is_right(output: Folder) -> bool:
        found = [output.read(name) for name in ("price.txt", "log.txt", "new.txt")]
        seen.add(found[1])
        return found == [b"100", b"x", b"The price is 110."]

    seen: set[bytes] = set()
    report = await evaluate(
        Step("fix", edits(agent), verifier=is_right),
        [job(shop)],
        faults=["empty_result", "killed_worker"],
        read_only=["update"],
        scorer=is_right,
        store="memory",
    )
    outcomes = [trial.verified.outcome for trial in report.evaluation.trials]
    assert (len(outcomes), "silent" in outcomes, seen) == (2, False, {b"x"})


@pytest.mark.parametrize("mode", ["detect", "full"])
async def test_evaluation_finds_a_check_that_misses_a_wrong_edit(shop: Path, mode: Any) -> None:
    def step(name: str, check: Any) -> Step:
        edit = edits(lambda ctx: write(ctx.workdir, {name: "The price is 110 EUR.\n"}))
        return Step(name, edit, verifier=check)

    strict = step("strict", lambda output: output.read("strict") == b"The price is 110 EUR.\n")
    report = await evaluate(
        Pipeline([strict, step("blind", has_base)]),
        [job(shop)],
        faults=["changed_number"],
        mode=mode,
        store="memory",
    )
    outcomes = {it.step: it.verified.outcome for it in report.evaluation.trials}
    expected = ("detected", "missed") if mode == "detect" else ("recovered", "silent")
    assert (outcomes["strict"], outcomes["blind"]) == expected


async def test_row_of_a_deleted_run_keeps_only_its_changes(shop: Path) -> None:
    step = Step("note", edits(note))
    async with wrap(step, store="memory") as coordinator:
        batch = coordinator.batch([{"repo": Folder(shop)}], name="notes", goal="Edit")
        await asyncio.to_thread(batch.run)
        [row] = await asyncio.to_thread(lambda: list(batch.rows()))
        await coordinator.connection.call(coordinator.client.erase(row.run_id))
        with pytest.raises(FileUnavailable, match="no longer in the store"):
            row.output.read("price.txt")
        assert row.output.apply_to(shop) == ["log.txt"]
