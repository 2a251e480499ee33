"""CPU overhead and log size for short and long agents."""

import asyncio
import functools
import gc
import logging
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from typing import Any

import click
import msgspec

from agentraft_ray import Coordinator, Pipeline, RedisCheckpointStore, Step, Task, wrap
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark, is_quick
from benchmarks.harness.results import Results
from benchmarks.harness.rounds import in_rounds
from benchmarks.harness.terminal import paragraph, table
from benchmarks.performance.long_agent.frameworks import ANSWER, FRAMEWORKS, PAGE_BYTES, PROMPT

MAX_GROWTH = 1.5
MAX_LOG_BYTES_PER_TURN = 12_500  # 2.5 MB for 200 turns


class Measurement(msgspec.Struct):
    """The samples for an agent with a given number of turns.

    Times are CPU milliseconds per turn. Samples at the same index were measured back to back.
    """

    turns: int
    bare_ms: list[float] = []
    wrapped_ms: list[float] = []
    log_bytes: int = 0

    @property
    def added_ms(self) -> list[float]:
        """The difference within each pair of samples."""
        return [wrapped - bare for bare, wrapped in zip(self.bare_ms, self.wrapped_ms, strict=True)]


class Comparison(msgspec.Struct):
    """The short and the long agent of one framework."""

    framework: str
    short: Measurement
    long: Measurement

    @property
    def growth(self) -> float | None:
        """The long agent's median overhead per turn divided by the short agent's.

        It is None if the short agent's overhead is lost in noise.
        """
        short, long = (
            statistics.median(measurement.added_ms) for measurement in (self.short, self.long)
        )
        return long / short if short > 0 else None


@benchmark(quick={"turns": (2, 10), "repetitions": 1})
@click.option(
    "--framework",
    "frameworks",
    type=click.Choice(list(FRAMEWORKS)),
    multiple=True,
    default=list(FRAMEWORKS),
    help="A framework to measure. Repeatable.",
)
@click.option(
    "--turns",
    nargs=2,
    type=int,
    default=(10, 200),
    metavar="SHORT LONG",
    help="Turns of the two agents.",
)
@options.repetitions(default=9)
def main(frameworks: Sequence[str], turns: tuple[int, int], repetitions: int) -> Results:
    """Measure the log size and the CPU time per turn that AgentRaft adds to an agent.

    A short and a long agent run alternately in their bare framework and as a step with the embedded
    store. A quick run does not check the targets.
    """
    if not 0 < turns[0] < turns[1]:
        raise click.UsageError(f"--turns must be positive and increasing, got {turns}.")
    with (
        tempfile.TemporaryDirectory(prefix="long-agent-") as directory,
        EmbeddedServer(directory) as url,
        _without_warnings(),
    ):
        comparisons = [asyncio.run(_compare(name, turns, repetitions, url)) for name in frameworks]
    print("\n".join(_lines(comparisons, repetitions)))
    missed = [text for comparison in comparisons for text in shortfalls(comparison)]
    return Results({"comparisons": comparisons}, [] if is_quick() else missed)


def shortfalls(comparison: Comparison) -> Iterator[str]:
    """Yield a description of each target that a framework misses."""
    name, growth, long = comparison.framework, comparison.growth, comparison.long
    if growth is None:
        yield f"{name}: noise hides the added time of the short agent; repeat on an idle machine"
    elif growth > MAX_GROWTH:
        yield f"{name}: the added time per turn grows {growth:.2f} times, more than {MAX_GROWTH}"
    if long.log_bytes > MAX_LOG_BYTES_PER_TURN * long.turns:
        yield (
            f"{name}: the log has {long.log_bytes:,} bytes, more than "
            f"{MAX_LOG_BYTES_PER_TURN * long.turns:,}"
        )


async def _compare(framework: str, turns: Sequence[int], repetitions: int, url: str) -> Comparison:
    """Measure a short and a long agent, each with and without AgentRaft.

    The four series are interleaved, so that changes in machine load affect them equally.
    """
    comparison = Comparison(framework, *map(Measurement, turns))
    async with AsyncExitStack() as stack:
        store = RedisCheckpointStore(url)
        stack.push_async_callback(store.close)
        series: list[tuple[Measurement, Callable[[], Awaitable[Any]], list[float]]] = []
        for measurement in (comparison.short, comparison.long):
            bare, step = FRAMEWORKS[framework](measurement.turns)
            coordinator = await stack.enter_async_context(
                wrap(Pipeline([Step("agent", step)], framework), store=store)
            )
            await bare()  # these two runs also warm up the imports and caches
            meta = await store.meta((await coordinator.run(Task(PROMPT))).run_id)
            assert meta is not None
            measurement.log_bytes = meta.size_bytes
            series += [
                (measurement, bare, measurement.bare_ms),
                (measurement, functools.partial(_run, coordinator), measurement.wrapped_ms),
            ]
        for measurement, run, samples in in_rounds(series, repetitions):
            # Every sample covers about the same number of turns.
            runs = turns[1] // measurement.turns
            samples.append(await _cpu_ms(run, runs) / (runs * measurement.turns))
    return comparison


async def _run(coordinator: Coordinator) -> Any:
    result = await coordinator.run(Task(PROMPT))
    result.raise_for_error()
    return result.output


async def _cpu_ms(run: Callable[[], Awaitable[Any]], runs: int) -> float:
    gc.collect()
    started = time.process_time()
    for _ in range(runs):
        if (answer := await run()) != ANSWER:
            raise RuntimeError(f"the agent's answer must be {ANSWER!r}, got {answer!r}")
    return 1_000 * (time.process_time() - started)


@contextmanager
def _without_warnings() -> Iterator[None]:
    """Hide the warning that the scripted models have no price."""
    logger = logging.getLogger("agentraft_ray")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)


def _lines(comparisons: Sequence[Comparison], repetitions: int) -> Iterator[str]:
    rows = []
    yield paragraph(
        f"CPU ms per turn, median of {repetitions}; each tool result has {PAGE_BYTES:,} bytes"
    )
    for comparison in comparisons:
        growth = "-" if comparison.growth is None else f"{comparison.growth:.2f}"
        rows += [
            [comparison.framework, *_cells(comparison.short), ""],
            ["", *_cells(comparison.long), growth],
        ]
    yield table(
        ["framework", "turns", "bare", "added", "range of added", "log bytes", "growth"], rows
    )


def _cells(measurement: Measurement) -> list[str]:
    bare, added = statistics.median(measurement.bare_ms), measurement.added_ms
    spread = f"{min(added):.2f} to {max(added):.2f}"
    return [
        str(measurement.turns),
        f"{bare:.2f}",
        f"{statistics.median(added):.2f}",
        spread,
        f"{measurement.log_bytes:,}",
    ]
