"""The pipeline of `make run`, beside the same prompts without verification."""

import asyncio
from dataclasses import astuple, replace
from pathlib import Path
from typing import Any

import click

from agentraft_ray import Pipeline, Step, Task, Vote, wrap
from agentraft_ray.batch import AnswerCounts, BatchReport
from agentraft_ray.testing.model_server import ModelServer
from benchmarks.chains.replies import Replies, cached_replies
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table
from examples.local_model import SMALL

_UNVERIFIED, _LOOP = "two steps, unverified", "two steps, retries and blame"
_HINTS = "four retries with hints"
_SEARCH = "four retries with candidates"


@benchmark(quick={"rows": 8}, is_timed=False)
@click.option("--start", type=click.IntRange(0), default=1500, help="The first address.")
@click.option("--rows", type=options.COUNT, default=150, help="The number of addresses.")
@click.option("--model", default=SMALL, help="A local model, provider:name or openai:name@URL.")
@click.option("--cache", type=Path, default="build/chains.jsonl", help="The file of past replies.")
@click.option(
    "--candidates", type=click.IntRange(2), help="Also compare retries with this many samples."
)
def main(start: int, rows: int, model: str, cache: Path, candidates: int | None) -> Results:
    """Count the addresses that are right, wrong or in review. Needs the packages of `make run`."""
    # The example is imported late, so that --help works without its packages.
    from examples.addresses import job  # noqa: PLC0415
    from examples.addresses.data import records  # noqa: PLC0415

    addresses = sorted(records()[start : start + rows], key=lambda row: len(row["text"]))
    if not addresses:
        raise click.UsageError(f"--start must be below {len(records())}, got {start}.")
    with cached_replies(model, model, [job.Parts, job.Place], cache) as replies:
        reports, calls = asyncio.run(_measure(addresses, replies, candidates))
    counts = {name: it.with_verification for name, it in reports.items() if it.with_verification}
    lines = [(name, *map(str, astuple(one)[:3]), str(calls[name])) for name, one in counts.items()]
    print(table(("pipeline", "right", "wrong", "in review", "calls"), lines))
    print(reports[_LOOP])
    shortfalls = []
    if counts[_LOOP].right < 0.6 * len(addresses):
        shortfalls.append("at least 60 % of the rows must ship right")
    if 2 * counts[_LOOP].wrong > counts[_UNVERIFIED].wrong:
        shortfalls.append("verification must halve the wrong rows")
    if candidates:
        shortfalls += _search_shortfalls(reports[_HINTS], reports[_SEARCH])
    return Results({"model": model, "rows": counts, "calls": calls}, shortfalls)


def _search_shortfalls(hints: BatchReport, search: BatchReport) -> list[str]:
    hinted = hints.retried or AnswerCounts()
    found = search.retried or AnswerCounts()
    print(f"Right / wrong after a retry: {hinted.right} / {hinted.wrong} with hints,", end=" ")
    print(f"{found.right} / {found.wrong} with candidates")
    shortfalls = []
    if found.right < 2 * hinted.right:
        shortfalls.append("candidates must repair twice as many rows as hints")
    if 3 * found.wrong > found.right:
        shortfalls.append("candidates must pass at most one wrong row for three right ones")
    return shortfalls


async def _measure(
    addresses: list[dict[str, Any]], replies: Replies, candidates: int | None
) -> tuple[dict[str, BatchReport], dict[str, int]]:
    """Return the report and the number of model calls of each pipeline."""
    from examples.addresses import job  # noqa: PLC0415

    def is_right(output: job.Address | job.Parts, answer: dict[str, str]) -> bool:
        expected = job.Address(**answer)
        return job.same_address(output, Task("")) == job.same_address(expected, Task(""))

    reports = {}
    calls: dict[str, int] = {}
    async with ModelServer(replies) as server:
        model = f"openai:small@{server.base_url('openai')}"
        loop = job.build(model).block
        checked = [replace(step, vote=Vote(["openai:small"])) for step in loop]
        unverified = [replace(step, verifier=None) for step in checked]
        policies: dict[str, list[Step]] = {
            "best single prompt, unverified": unverified[:1],
            _UNVERIFIED: unverified,
            "two steps, checks only": checked,
            _LOOP: [*loop],
        }
        if candidates:
            policies[_HINTS] = [*job.build(",".join([model] * 5)).block]
            policies[_SEARCH] = [*job.build(model, candidates).block]
        for name, steps in policies.items():
            click.echo(f"measuring: {name}", err=True)
            async with wrap(Pipeline(steps), store="memory") as coordinator:
                batch = coordinator.batch(
                    addresses,
                    name="addresses",
                    goal="Split the address",
                    answer_column="answer",
                    max_concurrency=48,
                    max_failure_rate=1,
                ).aio
                await batch.run()
                reports[name] = await batch.report(compare=is_right)
            calls[name] = len(server.requests) - sum(calls.values())
    return reports, calls
