"""The time and storage of a step that edits a folder, compared with `git worktree add`."""

import asyncio
import os
import random
import resource
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import click

from agentraft_ray import Coordinator, Folder, Step, SyncStepContext, Task, edits, wrap
from agentraft_ray.verifier import RulesVerifier
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.rounds import in_rounds
from benchmarks.harness.terminal import table

CALLS = 10
EDITED = "package0/module0.py"
MAX_ATTEMPT_RATIO = 1.0
MAX_CALL_RATIO = 0.15
MAX_EDIT_BYTES = 2_000
WORKTREE = "git worktree add"
WORKTREE_AND_REMOVAL = "git worktree add and remove"
ATTEMPT = "attempt"
TOOL_CALL = "tool call"


class Sample(NamedTuple):
    """The elapsed time, and the CPU time of this process and of the programs that it ran."""

    elapsed_s: float
    cpu_s: float


Samples = defaultdict[str, list[Sample]]


def _now() -> Sample:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return Sample(time.perf_counter(), time.process_time() + children.ru_utime + children.ru_stime)


@contextmanager
def _timed(samples: list[Sample]) -> Iterator[None]:
    began = _now()
    yield
    ended = _now()
    samples.append(Sample(ended.elapsed_s - began.elapsed_s, ended.cpu_s - began.cpu_s))


def _git(root: Path, *arguments: str) -> None:
    settings = ["-c", "user.name=a", "-c", "user.email=a@example.com", "-c", "gc.auto=0"]
    subprocess.run(["git", *settings, *arguments], cwd=root, check=True, capture_output=True)  # noqa: S603, S607


def generate_repository(root: Path, files: int) -> Path:
    """Commit Python modules of about 2 kB, with 25 in each package."""
    draw = random.Random(0)
    words = [
        "".join(draw.choices("abcdefghiklmnoprstu", k=draw.randint(3, 9))) for _ in range(3000)
    ]
    template = "def {}({}, {}):\n    return {}.{}({})\n\n"
    for number in range(files):
        own = draw.choices(words, k=25)
        module = root / f"package{number // 25}/module{number}.py"
        module.parent.mkdir(parents=True, exist_ok=True)
        module.write_text("".join(template.format(*draw.choices(own, k=6)) for _ in range(35)))
    (root / ".gitignore").write_text("".join(f"*.{word}\n{word}/\n" for word in words[:25]))
    for arguments in (["init"], ["add", "."], ["commit", "-m", "Start"], ["gc"]):
        _git(root, *arguments)
    return root


def _edit(ctx: SyncStepContext) -> None:
    with (ctx.workdir / EDITED).open("a") as file:
        file.write("# edited\n")


def _coordinator(step: Step, store: Path) -> Coordinator:
    return wrap(step, verifier=RulesVerifier(), store=store, archive="off")


async def _stored_bytes(coordinator: Coordinator, task: Task) -> int:
    result = await coordinator.run(task)
    result.raise_for_error()
    meta = await coordinator.connection.call(coordinator.client.store.meta(result.run_id))
    assert meta is not None
    return meta.size_bytes


async def measure(directory: Path, files: int, repetitions: int) -> tuple[Samples, dict[str, int]]:
    """Return the interleaved times for one repository, and the stored bytes."""
    repository = generate_repository(directory / "repository", files)
    samples: Samples = defaultdict(list)
    folder = Folder(repository)
    plain_edit = edits(_edit)

    def call_tools(ctx: SyncStepContext) -> None:
        for _ in range(CALLS):
            with _timed(samples[TOOL_CALL]):
                ctx.call(lambda: _edit(ctx), name="tool")

    def timed_edit(ctx: Any) -> Any:
        # This reads the base from the store, writes the copy, finds the changes and removes it.
        with _timed(samples[ATTEMPT]):
            return plain_edit(ctx)

    functions = {"base": lambda _: "Done.", ATTEMPT: timed_edit, TOOL_CALL: edits(call_tools)}
    stored = {}
    for name in in_rounds([WORKTREE, "capture", *functions], repetitions):
        if name == WORKTREE:
            with _timed(samples[WORKTREE_AND_REMOVAL]):
                with _timed(samples[WORKTREE]):
                    _git(repository, "worktree", "add", "--detach", "../worktree")
                _git(repository, "worktree", "remove", "--force", "../worktree")
        elif name == "capture":
            with _timed(samples[name]):
                Folder(repository)
        else:
            async with _coordinator(Step("edit", functions[name]), directory / "store") as running:
                stored[name] = await _stored_bytes(running, Task("Edit", {"repo": folder}))
    return samples, {"base": stored["base"], "edit": stored[ATTEMPT] - stored["base"]}


def count_leftovers(directory: Path, rows: int) -> int:
    """Run a batch on one repository, and return the number of working copies that remain."""
    folder = Folder(generate_repository(directory / "repository", 100), keep_in=directory / "bases")
    seen = []

    def edit(ctx: SyncStepContext) -> None:
        seen.append(ctx.workdir)
        ctx.call(lambda: _edit(ctx), name="tool")

    with _coordinator(Step("edit", edits(edit)), directory / "store") as coordinator:
        inputs = [{"id": number, "repo": folder} for number in range(rows)]
        batch = coordinator.batch(inputs, name="edits", id_column="id", goal="Edit")
        batch.run()
        assert [row.status for row in batch.rows()] == ["succeeded"] * rows
    return sum(os.path.lexists(path.parent) for path in seen)


def _median(samples: list[Sample]) -> Sample:
    return Sample(*map(statistics.median, zip(*samples, strict=True)))


@benchmark(quick={"repetitions": 1, "files": (100,), "rows": 5})
@options.repetitions(default=7)
@click.option("--files", multiple=True, default=(1_000, 10_000), help="The sizes to measure.")
@click.option("--rows", default=200, help="The rows of the batch that must leave no copy.")
def main(repetitions: int, files: tuple[int, ...], rows: int) -> Results:
    """Measure an attempt and a tool call of `edits`, interleaved with `git worktree add`."""
    data: dict[str, object] = {}
    shortfalls = []
    for count in files:
        with tempfile.TemporaryDirectory() as directory:
            samples, stored = asyncio.run(measure(Path(directory), count, repetitions))
        medians = {name: _median(each) for name, each in samples.items()}
        # An attempt includes the removal of its copy.
        baseline_s = medians[WORKTREE_AND_REMOVAL].elapsed_s
        ratios = {name: it.elapsed_s / baseline_s for name, it in medians.items()}
        lines = [
            (name, f"{it.elapsed_s * 1e3:.1f}", f"{it.cpu_s * 1e3:.1f}", f"{ratios[name]:.2f}")
            for name, it in sorted(medians.items())
        ]
        print(table((f"{count:,} files", "ms", "CPU ms", "ratio"), lines))
        print(f"Stored: {stored['base']:,} bytes once, and {stored['edit']:,} for an edit.\n")
        data[str(count)] = {"samples": dict(samples), "stored_bytes": stored}
        for name, limit in ((ATTEMPT, MAX_ATTEMPT_RATIO), (TOOL_CALL, MAX_CALL_RATIO)):
            if ratios[name] > limit and count >= 1_000:
                shortfalls.append(f"{count:,} files: the ratio of one {name} exceeds {limit}.")
        if stored["edit"] >= MAX_EDIT_BYTES:
            shortfalls.append(f"{count:,} files: an edit stores {MAX_EDIT_BYTES:,} bytes or more.")
    with tempfile.TemporaryDirectory() as directory:
        data["leftovers"] = leftovers = count_leftovers(Path(directory), rows)
    print(f"Working copies after a batch of {rows} rows: {leftovers}.")
    if leftovers:
        shortfalls.append("The batch has left working copies behind.")
    return Results(data, shortfalls)
