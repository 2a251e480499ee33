"""The time to read the first page of the review inbox, by the number of waiting items."""

import asyncio
import contextlib
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator

import click

from agentraft_ray import Pipeline, RulesVerifier, Step, StepContext, wrap
from agentraft_ray.checkpoint import RedisCheckpointStore
from agentraft_ray.client import Client, ReviewFilter
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table

_FEW, _PAGE, _ROUNDS, _MAX_RATIO = 100, 25, 31, 2.0
# The filters match only the newest items, which a scan would reach last.
_FILTERS = {
    "none": ReviewFilter(),
    "cause": ReviewFilter(causes=["question"]),
    "batch": ReviewFilter(batch="ask"),
    "pipeline": ReviewFilter(pipelines=["ask"]),
}


async def _draft(ctx: StepContext) -> str:
    return f"The answer to request {ctx.task.inputs['id']}."


async def _ask(ctx: StepContext) -> str:
    return await ctx.ask("Which address?")


@contextlib.asynccontextmanager
async def _store_with(items: int) -> AsyncIterator[RedisCheckpointStore]:
    parts = [
        (Step("draft", _draft, needs_approval=True), items - _PAGE),
        (Step("ask", _ask), _PAGE),
    ]
    with tempfile.TemporaryDirectory(prefix="inbox-") as directory:
        store = RedisCheckpointStore.embedded(directory)
        try:
            for step, count in parts:
                pipeline = Pipeline([step], name=step.name)
                async with wrap(pipeline, verifier=RulesVerifier(), store=store) as coordinator:
                    rows = ({"id": number} for number in range(count))
                    await coordinator.batch(rows, name=step.name, goal="Answer").aio.run()
            if (listed := sum((await Client(store).reviews.page()).counts.values())) != items:
                raise RuntimeError(f"The inbox must have {items} items, got {listed}.")
            yield store
        finally:
            await store.close()


async def _median_ms(items: int) -> dict[str, list[float]]:
    samples = defaultdict[tuple[str, int], list[float]](list)
    async with _store_with(_FEW) as few, _store_with(items) as many:
        for name in [*_FILTERS] * _ROUNDS:
            for side, store in enumerate((few, many)):
                started = time.perf_counter()
                page = await Client(store).reviews.page(_FILTERS[name], limit=_PAGE)
                samples[name, side].append(1e3 * (time.perf_counter() - started))
                if len(page.entries) != _PAGE:
                    raise RuntimeError(f"The page must be full, got {len(page.entries)} items.")
    return {name: [statistics.median(samples[name, side]) for side in (0, 1)] for name in _FILTERS}


@benchmark(quick={"items": 2_000})
@click.option("--items", type=click.IntRange(min=_FEW), default=100_000, help="Waiting items.")
def main(items: int) -> Results:
    """Fill two embedded stores with waiting rows, and read their first pages in turn."""
    found = asyncio.run(_median_ms(items))
    rows = [
        (name, f"{few:.1f}", f"{many:.1f}", f"{many / few:.2f}")
        for name, (few, many) in found.items()
    ]
    print(table(("filter", f"{_FEW} items (ms)", f"{items:,} items (ms)", "ratio"), rows))
    shortfalls = [
        f"{name}: the first page takes more than {_MAX_RATIO:g} times as long"
        for name, (few, many) in found.items()
        if many > _MAX_RATIO * few
    ]
    return Results({"median_ms": found}, shortfalls)
