"""Replays recorded extractions through votes by field, and measures how alignment scales."""

import asyncio
import gzip
import random
import time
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
from benchmarks.consensus import labels

RECORD_SETS = ("documents", "lists", "rows", "pages", "papers", "topics", "technology")
_STEP = "read"
_TICK_S = 0.001


class _Sample(msgspec.Struct):
    output: Any
    usd: float


class _Recorded(msgspec.Struct):
    gold: Any
    fields: int
    samples: list[_Sample]


@dataclass
class FieldTotals:
    """The results of two voters and a reviewer on one set.

    Attributes:
        reviews: The number of records that waited for the reviewer.
        read: The number of fields that the reviewer was asked about.
        alone: The wrong fields of the first voter.
        wrong: The wrong fields after the review.
        missed: The records that shipped without a review, and have a wrong field.
        usd_alone: The cost of the first voter, in US dollars.
        usd: The cost of the samples that the vote drew.
    """

    records: int = 0
    fields: int = 0
    reviews: int = 0
    read: int = 0
    alone: int = 0
    wrong: int = 0
    missed: int = 0
    usd_alone: float = 0.0
    usd: float = 0.0


def _arranged(gold: Any, shown: Any) -> Any:
    """Return the expected value and its own parts, for each name or index of a shown value."""
    if isinstance(gold, dict) and isinstance(shown, dict):
        return {name: (gold[name], _arranged(gold[name], shown.get(name))) for name in gold}
    if isinstance(gold, list) and isinstance(shown, list):
        found = labels.match_items(shown, gold)
        return {at: (gold[to], _arranged(gold[to], shown[at])) for at, to in found.items()}
    return {}


def _wrap(step: Step) -> Coordinator:
    return wrap(Pipeline([step]), verifier=TieredVerifier(), store="memory", cooldown_seconds=0)


async def replay(folder: Path, name: str, limit: int | None) -> FieldTotals:
    """Run a set through a vote without a key, and answer only what the vote asks."""
    lines = gzip.decompress((folder / f"{name}.jsonl.gz").read_bytes())
    tasks = msgspec.json.Decoder(_Recorded).decode_lines(lines)[:limit]
    totals = FieldTotals(len(tasks))

    async def read(ctx: StepContext) -> dict[str, Any] | list[Any] | str | None:
        sample = tasks[int(ctx.task.id)].samples[int(ctx.voter or "")]
        totals.usd += sample.usd
        return sample.output  # type: ignore[no-any-return]

    vote = Vote(["0", "2" if name == "documents" else "1"], key=keys.any_order())
    async with _wrap(Step(_STEP, read, vote=vote)) as coordinator:
        for number, task in enumerate(tasks):
            result = await coordinator.run(Task("Extract the record", id=str(number)))
            output = result.output
            if not result.success:
                output, size = await _review(coordinator, result.run_id, task)
                totals.reviews += 1
                totals.read += size
            totals.fields += task.fields
            totals.alone += labels.count_wrong_fields(task.gold, task.samples[0].output)
            totals.usd_alone += task.samples[0].usd
            wrong = labels.count_wrong_fields(task.gold, output)
            totals.wrong += wrong
            totals.missed += result.success and wrong > 0
    return totals


async def _review(coordinator: Coordinator, run_id: str, task: _Recorded) -> tuple[Any, int]:
    """Return the output after a perfect review, and the number of fields that were read."""
    wait = await coordinator.client.wait_at(run_id, _STEP)
    item = await coordinator.client.reviews.item(run_id, wait.id)
    if not item.disputes:  # A class, or a missing reply: the reviewer reads everything.
        return task.gold, task.fields
    expected, answers, size = _arranged(task.gold, item.merged), {}, 0
    for dispute in item.disputes:
        value, parts = None, expected
        for part in dispute.path:
            value, parts = parts.get(part, (None, {}))
        answers[dispute.field] = value
        size += max(1, *map(labels.count_fields, [value, *dispute.values]))
    await coordinator.accept(run_id, _STEP, fields=answers)
    result = await coordinator.resume(run_id)
    if not result.success:
        raise RuntimeError(f"a reviewed record must ship, got {result.error}")
    return result.output, size


@dataclass(frozen=True)
class Scaling:
    """The CPU time of a vote on two lists, and the most that it delayed the event loop."""

    records: int
    differing: float
    cpu_s: float
    stall_s: float


async def scaling(size: int, differing: float) -> Scaling:
    """Vote on a list and a shuffled copy, in which a share of the records has a wrong field."""
    rng = random.Random(size)
    first = [
        {"item": f"Item {at}", "unit": "kg", "count": at % 7, "price": rng.randrange(999) / 10}
        for at in range(size)
    ]
    changed = round(size * differing)
    second = [{**row, "price": -1.0} for row in first[:changed]] + first[changed:]
    rng.shuffle(second)

    async def read(ctx: StepContext) -> list[dict[str, Any]]:
        return first if ctx.voter == "a" else second

    vote = Vote(["a", "b"], key=keys.any_order())
    async with _wrap(Step(_STEP, read, vote=vote)) as coordinator:
        start, stall_s = time.process_time(), 0.0
        running = asyncio.create_task(coordinator.run(Task("Extract the list", id="list")))
        while not running.done():
            before = time.process_time()
            await asyncio.sleep(_TICK_S)
            stall_s = max(stall_s, time.process_time() - before)
        cpu_s = time.process_time() - start
        if (found := len(await coordinator.disputes("list", _STEP))) != changed:
            raise RuntimeError(f"the vote must find {changed} disputes, got {found}")
    return Scaling(size, differing, cpu_s, stall_s)
