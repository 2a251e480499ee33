"""The results, tokens, CPU time and storage of checked nodes."""

import asyncio
import contextlib
import functools
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any

import click
import msgspec
from openai import AsyncOpenAI

from agentraft_ray import Coordinator, RulesVerifier, Task, wrap
from agentraft_ray.testing.model_server import ModelServer
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark, is_quick
from benchmarks.harness.results import Results
from benchmarks.harness.rounds import in_rounds
from benchmarks.harness.terminal import heading, table
from benchmarks.nodes.analyst import Analyst
from benchmarks.nodes.storage import MESSAGE_BYTES, measure_storage
from benchmarks.nodes.warehouse import Question, ScriptedModel, Warehouse

MAX_TOKEN_SHARE = 0.3  # Of the whole graph's tokens per repair.
MAX_CPU_RATIO = 1.5  # To the split by hand.
MAX_STORAGE_GROWTH = 12  # For ten times as many visits.
MAX_STORAGE_RATIO = 5  # To the graph without listed nodes.

BARE = "bare"
WHOLE = "whole graph"
BY_HAND = "split by hand"
NODES = "checked nodes"

_Run = Callable[[Question], Awaitable[Any]]


class Outcomes(msgspec.Struct):
    """The results of one variant on one seed.

    Attributes:
        by_task: "right", "wrong" or "failed" for each task.
        repair_tokens: For each task that drew an error and ended right, its tokens above those of
            a run without errors.
        cpu_s: The CPU time of this process, which includes the model's server.
    """

    by_task: list[str] = []
    repair_tokens: list[int] = []
    cpu_s: float = 0.0

    @property
    def tokens_per_repair(self) -> float:
        """The mean of `repair_tokens`, or 0."""
        return sum(self.repair_tokens) / (len(self.repair_tokens) or 1)


class Storage(msgspec.Struct):
    """The stored bytes of a loop with a given number of visits."""

    visits: int
    unlisted_bytes: int
    listed_bytes: int


@benchmark(quick={"tasks": 12, "seeds": (2,), "visits": 2})
@click.option("--tasks", type=options.COUNT, default=300, help="Tasks for each seed.")
@click.option(
    "--seed", "seeds", type=int, multiple=True, default=(2, 3), help="A random seed. Repeatable."
)
@click.option(
    "--error-rate",
    type=click.FloatRange(0, 1),
    default=0.08,
    help="The share of wrong replies of the model.",
)
@click.option(
    "--visits",
    type=options.COUNT,
    default=20,
    help="Visits of the short loop. The long loop has ten times as many.",
)
def main(tasks: int, seeds: Sequence[int], error_rate: float, visits: int) -> Results:
    """Compare checked nodes with checks on the whole graph, and with a split by hand.

    All variants have the same checks, and their scripted model makes the same errors. A quick run
    checks only that checked nodes and the split have equal results.
    """
    # The variants log each rejected output, and the model has no price.
    logging.disable(logging.ERROR)
    try:
        comparisons = {seed: asyncio.run(_compare(tasks, error_rate, seed)) for seed in seeds}
        short, long = (asyncio.run(_measure_loop(count)) for count in (visits, 10 * visits))
    finally:
        logging.disable(logging.NOTSET)
    missed = []
    for seed, variants in comparisons.items():
        print(heading(f"Seed {seed}", f"{tasks} tasks; tokens per repair, CPU ms per task"))
        print(_format_outcomes(variants))
        if variants[NODES].by_task != variants[BY_HAND].by_task:
            missed.append(f"seed {seed}: checked nodes and the split have different results")
        if not is_quick():
            missed += [f"seed {seed}: {text}" for text in cost_shortfalls(variants)]
    print(heading("Storage", f"bytes of a loop that adds {MESSAGE_BYTES:,} bytes in each visit"))
    print(_format_storage([short, long]))
    if not is_quick():
        missed += storage_shortfalls(short, long)
    return Results({"comparisons": comparisons, "storage": [short, long]}, missed)


def cost_shortfalls(variants: Mapping[str, Outcomes]) -> Iterator[str]:
    """Yield a description of each target for tokens and CPU time that checked nodes miss."""
    nodes = variants[NODES]
    if (
        share := nodes.tokens_per_repair / (variants[WHOLE].tokens_per_repair or 1)
    ) > MAX_TOKEN_SHARE:
        yield f"a repair takes {share:.2f} of the whole graph's tokens, above {MAX_TOKEN_SHARE}"
    if (ratio := nodes.cpu_s / variants[BY_HAND].cpu_s) > MAX_CPU_RATIO:
        yield f"checked nodes take {ratio:.2f} times the split's CPU, above {MAX_CPU_RATIO}"


def storage_shortfalls(short: Storage, long: Storage) -> Iterator[str]:
    """Yield a description of each target for storage that checked nodes miss."""
    if (growth := long.listed_bytes / short.listed_bytes) > MAX_STORAGE_GROWTH:
        yield f"the storage grows {growth:.1f} times, above {MAX_STORAGE_GROWTH}"
    for loop in (short, long):
        if (ratio := loop.listed_bytes / loop.unlisted_bytes) > MAX_STORAGE_RATIO:
            yield (
                f"{loop.visits} visits store {ratio:.1f} times as much as the unlisted graph, "
                f"above {MAX_STORAGE_RATIO}"
            )


async def _compare(tasks: int, error_rate: float, seed: int) -> dict[str, Outcomes]:
    """Run each task in all variants before the next, so that other load affects them equally."""
    async with contextlib.AsyncExitStack() as stack:
        warehouse = stack.enter_context(contextlib.closing(Warehouse()))
        server = await stack.enter_async_context(ModelServer(record_requests=False))
        client = AsyncOpenAI(base_url=server.base_url("openai"), api_key="unused")
        analyst = Analyst(await stack.enter_async_context(client), warehouse)
        runs: dict[str, _Run] = {BARE: functools.partial(_run_bare, analyst)}
        for name, pipeline in (
            (WHOLE, analyst.with_one_check()),
            (BY_HAND, analyst.split_by_hand()),
            (NODES, analyst.with_checked_nodes()),
        ):
            wrapped = wrap(pipeline, store="memory", verifier=RulesVerifier(), on_undecided="fail")
            runs[name] = functools.partial(_run_checked, await stack.enter_async_context(wrapped))

        questions = warehouse.questions(tasks)
        server.script = ScriptedModel(0, seed)
        for run in runs.values():  # This warms up imports and caches.
            await run(questions[0])
        server.script = flawless = ScriptedModel(0, seed)
        for question in questions:
            await runs[BARE](question)

        models = {name: ScriptedModel(error_rate, seed) for name in runs}
        variants = {name: Outcomes() for name in runs}
        for name in in_rounds(runs, tasks):
            outcomes = variants[name]
            question = questions[len(outcomes.by_task)]
            server.script = model = models[name]
            started = time.process_time()
            state = await runs[name](question)
            outcomes.cpu_s += time.process_time() - started
            outcomes.by_task.append(_grade(state, question))
            if outcomes.by_task[-1] == "right" and model.errors[question.number]:
                extra = model.tokens[question.number] - flawless.tokens[question.number]
                outcomes.repair_tokens.append(extra)
        return variants


async def _run_bare(analyst: Analyst, question: Question) -> Any:
    with contextlib.suppress(IndexError):  # A reply that a node cannot parse.
        return await analyst.graph.ainvoke({"question": question.text})
    return None


async def _run_checked(coordinator: Coordinator, question: Question) -> Any:
    result = await coordinator.run(Task(question.text))
    return result.output if result.success else None


def _grade(state: Any, question: Question) -> str:
    if state is None:
        return "failed"
    return "right" if state["report"] == question.report else "wrong"


async def _measure_loop(visits: int) -> Storage:
    return Storage(
        visits,
        unlisted_bytes=await measure_storage(visits, is_listed=False),
        listed_bytes=await measure_storage(visits, is_listed=True),
    )


def _format_outcomes(variants: Mapping[str, Outcomes]) -> str:
    rows = [
        [
            name,
            *(str(outcomes.by_task.count(kind)) for kind in ("right", "wrong", "failed")),
            "" if name == BARE else f"{outcomes.tokens_per_repair:,.0f}",
            f"{1_000 * outcomes.cpu_s / len(outcomes.by_task):.1f}",
        ]
        for name, outcomes in variants.items()
    ]
    return table(["variant", "right", "wrong", "failed", "tokens", "CPU ms"], rows)


def _format_storage(loops: Sequence[Storage]) -> str:
    rows = [[str(it.visits), f"{it.unlisted_bytes:,}", f"{it.listed_bytes:,}"] for it in loops]
    return table(["visits", "unlisted", "listed"], rows)
