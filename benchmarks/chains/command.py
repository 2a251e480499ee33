"""The `chains` command."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import click

from agentraft_ray import wrap
from agentraft_ray.testing.model_server import ModelServer
from benchmarks.chains.replies import Replies, cached_replies
from benchmarks.chains.statements import LENGTHS, Figure, Statement, load, pipeline
from benchmarks.datasets.command import default_folder
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table
from examples.local_model import LARGE, SMALL

_MAX_RUNS = 32  # The runs share their event loop with the proxy, whose requests can time out.
_CANDIDATES = 8
_USUAL_POLICIES = ("unverified", "checks only", "resampling", "specific hint")
# The model of each attempt at a line.
_POLICIES = {
    "unverified": ["small"],
    "checks only": ["small"],
    "resampling": ["small", "resampled"],
    "specific hint": ["small", "small"],
    "escalation": ["small", "large"],
    "candidates": ["small"],
}


@benchmark(quick={"statements": 1}, is_timed=False)
@click.option(
    "--data", type=options.FOLDER, help="The folder of statements.jsonl (default: download it)."
)
@click.option(
    "--statements", type=options.COUNT, help="Use only this many statements of each length."
)
@click.option("--model", default=SMALL, help="A local model, provider:name or openai:name@URL.")
@click.option("--larger-model", help=f"Also measure escalation to this model, such as {LARGE}.")
@click.option("--cache", type=Path, default="build/chains.jsonl", help="The file of past replies.")
@click.option(
    "--policy",
    "chosen",
    type=click.Choice([*_USUAL_POLICIES, "candidates"]),
    multiple=True,
    default=_USUAL_POLICIES,
    help="A policy to measure. Repeat it for several.",
)
@click.option("--lines", type=click.Choice([*LENGTHS]), help="Use only statements of this length.")
def main(
    *,
    data: Path | None,
    statements: int | None,
    model: str,
    larger_model: str | None,
    cache: Path,
    chosen: tuple[str, ...],
    lines: str | None,
) -> Results:
    """Count the right, silently wrong and stopped runs of a real model, by length of the chain."""
    groups = load(data or default_folder("statements"), statements)
    groups = {lines: groups[lines]} if lines else groups
    policies = [*chosen, "escalation"] if larger_model else [*chosen]
    runs, calls = {}, {}
    with (
        cached_replies(model, larger_model or model, [Figure], cache) as replies,
        asyncio.Runner() as runner,
    ):
        for policy in policies:
            click.echo(f"measuring: {policy}", err=True)
            runs[policy], calls[policy] = runner.run(_measure(policy, groups, replies))
    rows = [
        (policy, length, *map(str, runs[policy][length].values()))
        for length in groups
        for policy in policies
    ]
    print(table(("policy", "lines", "right", "silently wrong", "stopped"), rows), end="\n\n")
    print(table(("policy", "calls"), [(name, str(calls[name].total())) for name in policies]))
    return Results({"models": [model, larger_model], "runs": runs, "calls": calls})


async def _measure(
    policy: str, groups: dict[str, list[Statement]], replies: Replies
) -> tuple[dict[str, Counter[str]], Counter[str]]:
    """Return a policy's outcomes by length, and its calls by model."""
    counts = {name: Counter(right=0, wrong=0, stopped=0) for name in groups}
    slots = asyncio.Semaphore(_MAX_RUNS)

    async def run(group: str, statement: Statement) -> None:
        chain = pipeline(
            len(statement.lines),
            _POLICIES[policy],
            server.base_url("openai"),
            is_verified=policy != "unverified",
            candidates=_CANDIDATES if policy == "candidates" else None,
        )
        async with slots, wrap(chain, store="memory", on_undecided="fail") as coordinator:
            result = await coordinator.run(statement.task())
        if not result.success:
            counts[group]["stopped"] += 1
        else:
            counts[group]["right" if result.output == statement.answer else "wrong"] += 1

    async with ModelServer(replies) as server:
        await asyncio.gather(*(run(name, one) for name, group in groups.items() for one in group))
    return counts, Counter(request.body["model"] for request in server.requests)
