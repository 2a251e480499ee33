"""Replays recorded outputs through batches and chains, with default settings."""

import gzip
import json
import random
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from agentraft_ray import (
    Coordinator,
    Pipeline,
    Step,
    StepContext,
    Task,
    TieredVerifier,
    Vote,
    keys,
    wrap,
)
from benchmarks.consensus import answers

SETS = ("gsm8k", "math", "crux", "sql", "code")
CHEAP, STRONGEST, STAGED, THREE = "cheap model", "strongest model", "staged", "three cheap voters"
# A voter is the position of its sample. Five cheap models come first, and then two strong models.
POLICIES = {
    CHEAP: [["0"]],
    STRONGEST: [["6"]],
    STAGED: [["0", "1", "2"], ["5", "6"]],
    THREE: [["0", "1", "2"]],
}


class Sample(msgspec.Struct):
    """A model's output, with its label and cost."""

    output: str
    wrong: bool
    usd: float


class Recorded(msgspec.Struct):
    """A task with the output of each model."""

    id: str
    goal: str
    inputs: dict[str, Any]
    samples: list[Sample]

    def reply(self, ctx: StepContext, default: str) -> str:
        """Charge and return the output of the context's voter."""
        sample = self.samples[int(ctx.voter or default)]
        ctx.spend(usd=sample.usd)
        return sample.output

    def is_wrong(self, output: str) -> bool:
        """Return the label of an output."""
        return next(sample.wrong for sample in self.samples if sample.output == output)


@dataclass(frozen=True)
class Totals:
    """The results of a policy. Every task that did not ship counts as a review."""

    tasks: int
    wrong: int
    review: int
    usd: float


def _wrap(steps: Sequence[Step]) -> Coordinator:
    # These are the defaults without environment variables, which could select a paid judge.
    return wrap(Pipeline(steps), verifier=TieredVerifier(), store="memory")


def _vote(policy: str, key: keys.Key) -> Vote | None:
    return None if policy in (CHEAP, STRONGEST) else Vote(voters=POLICIES[policy], key=key)


def key_of_set(name: str, data: Path, scratch: Path) -> keys.Key:
    """Return the key of a set. Its databases are created in `scratch`."""
    if name == "code":
        answers.check_sandbox()
        return answers.behavior
    if name != "sql":
        return answers.literal if name == "crux" else answers.number
    scripts = json.loads(gzip.decompress((data / "databases.json.gz").read_bytes()))
    paths = {database: scratch / f"{at}.db" for at, database in enumerate(scripts)}
    for database, script in scripts.items():
        with closing(sqlite3.connect(paths[database])) as connection:
            connection.executescript(f"PRAGMA synchronous=OFF; {script}")
    return keys.sql_rows(lambda task: paths[task.inputs["database"]])


class TaskSet:
    """The tasks of one file, and their key."""

    def __init__(self, name: str, data: Path, scratch: Path, limit: int | None) -> None:
        lines = gzip.decompress((data / f"{name}.jsonl.gz").read_bytes())
        found = msgspec.json.Decoder(Recorded).decode_lines(lines)[:limit]
        self.tasks = {task.id: task for task in found}
        self.key = key_of_set(name, data, scratch)

    def _step(self, vote: Vote | None, model: str = "") -> Step:
        tasks = self.tasks

        async def answer(ctx: StepContext) -> str:
            return tasks[ctx.task.id].reply(ctx, model)

        # A model has one recorded output per task, so a retry would only be charged twice.
        return Step("answer", answer, vote=vote, max_retries=0, version="1")

    async def _batch(self, coordinator: Coordinator) -> Totals:
        tasks = [
            Task(one.goal, {**one.inputs, "known": one.id}, one.id) for one in self.tasks.values()
        ]
        batch = coordinator.batch(tasks, name="tasks", answer_column="known").aio
        status = await batch.run()
        if status.state not in ("finished", "waiting"):
            raise RuntimeError(f"the batch must finish, got {status.state}: {status.reason}")
        rows = await batch.rows(status="succeeded")
        wrong = sum(self.tasks[row.answer].is_wrong(row.output) for row in rows)
        return Totals(len(tasks), wrong, len(tasks) - len(rows), status.cost.usd_at_least)

    async def run(self, policy: str) -> Totals:
        """Run all tasks as a batch."""
        step = self._step(_vote(policy, self.key), POLICIES[policy][0][0])
        async with _wrap([step]) as coordinator:
            return await self._batch(coordinator)


async def chains(
    sets: Sequence[TaskSet], policy: str, length: int, runs: int
) -> tuple[float, float]:
    """Return the share of runs with a silent error, and the mean number of reviews.

    Each step solves a random task. A step that needs a review continues, and is no silent error.
    """
    pool = [(task, one.key) for one in sets for task in one.tasks.values()]

    def step(at: int) -> Step:
        async def answer(ctx: StepContext) -> str:
            return pool[int(ctx.task.inputs["tasks"][at])][0].reply(ctx, "")

        def key(output: str, run: Task) -> object:
            task, set_key = pool[run.inputs["tasks"][at]]
            return set_key(output, Task(task.goal, task.inputs))

        # A single voter's rejected output waits for a review instead of failing the chain.
        return Step(str(at), answer, vote=_vote(policy, key) or Vote(voters=POLICIES[policy]))

    rng, silent, reviews = random.Random(length), 0, 0
    async with _wrap(list(map(step, range(length)))) as coordinator:
        for _ in range(runs):
            chosen, reviewed = rng.choices(range(len(pool)), k=length), set()
            result = await coordinator.run(task := Task("Solve the tasks", {"tasks": chosen}))
            while result.status == "waiting" and result.verified_count not in reviewed:
                reviewed.add(at := result.verified_count)
                first, *_ = await coordinator.candidates(task.id, str(at))
                await coordinator.accept(task.id, str(at), first.output, note="Checked")
                result = await coordinator.resume(task.id)
                if result.verified_count == at:  # The rules have rejected the candidate.
                    await coordinator.accept(task.id, str(at), note="Checked")
                    result = await coordinator.resume(task.id)
            if not result.success:
                raise RuntimeError(f"a chain must finish, got {result.error}")
            reviews += len(reviewed)
            silent += any(
                at not in reviewed and pool[index][0].is_wrong(result.steps[at].output)
                for at, index in enumerate(chosen)
            )
    return silent / runs, reviews / runs
