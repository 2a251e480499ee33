"""The model bill of four verified jobs, on a scripted server or at the providers."""

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any
from unittest import mock

import click

from agentraft_ray import Budget
from agentraft_ray._providers import PROVIDERS, Completion, ProviderConfig, sdk_client
from agentraft_ray._providers.base import completion_of
from agentraft_ray._providers.responses import Wire
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.testing.model_server import Bill, ModelServer, ProviderRequest, Reply
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import paragraph, table
from benchmarks.performance.bill.jobs import JOBS, PRICES, Job
from benchmarks.performance.bill.systems import batch_with_jobs, plain_loop, verified_batch

_System = Callable[[Job, int], Awaitable[object]]

_LIVE_ROWS = 20
_LIVE_USD = 0.24  # For each job. A batch may exceed its budget by one response.
_COLUMNS = ("succeeded", "requests", "input", "read", "written", "output")


async def _verified(job: Job, rows: int, run: _System = verified_batch) -> None:
    succeeded = await run(job, rows)
    expected = rows if len(job.models) == 1 else rows - rows // 10  # Disputed rows wait.
    if succeeded != expected:
        raise RuntimeError(f"{expected} rows must succeed, got {succeeded}.")


_cached_loop = partial(plain_loop, uses_cache=True)
# Each system, with the share of the requests that hit the cache.
_SYSTEMS: dict[str, tuple[_System, float]] = {
    "plain loop": (partial(plain_loop, uses_cache=False), 1.0),
    "plain loop with marks": (_cached_loop, 1.0),
    "verified batch": (_verified, 1.0),
    "verified batch with jobs": (partial(_verified, run=batch_with_jobs), 1.0),
    "plain loop with marks, half hit": (_cached_loop, 0.5),
    "verified batch, half hit": (_verified, 0.5),
}


@benchmark(quick={"rows": 30}, is_timed=False)
@click.option("--rows", type=options.COUNT, default=300, help="Rows of each scripted job.")
@click.option(
    "--live",
    is_flag=True,
    help=f"Send {_LIVE_ROWS} rows of each job to Anthropic and OpenAI with your keys, under a "
    "budget of one dollar, and print their counts.",
)
def main(rows: int, live: bool) -> Results:
    """Price four verified jobs, beside unverified loops on the providers' SDKs.

    --live has been run only against the scripted server.
    """
    # The keys would otherwise select a default judge for the vote.
    with mock.patch.dict(os.environ, AGENTRAFT_VERIFIER_PROVIDER="none"):
        return _live() if live else _scripted(rows)


def _scripted(rows: int) -> Results:
    usd = {
        system: {name: asyncio.run(_usd(run, job, rows, hit_rate)) for name, job in JOBS.items()}
        for system, (run, hit_rate) in _SYSTEMS.items()
    }
    lines = [(system, *(f"{it:.3f}" for it in found.values())) for system, found in usd.items()]
    print(table(("USD per 1,000 rows", *JOBS), lines))
    print(
        paragraph(
            "No provider was called. A scripted server applied the published rules and list "
            "prices to synthetic text. Its cache never misses, except in the last two lines. The "
            "loops verify nothing. To see the providers' own counts, pass --live."
        )
    )
    return Results({"rows": rows, "usd_per_1000_rows": usd})


async def _usd(run: _System, job: Job, rows: int, hit_rate: float) -> float:
    """Return the scripted server's bill for 1,000 rows."""
    is_loop = getattr(run, "func", None) is plain_loop

    def reply(request: ProviderRequest) -> Reply:
        scripted = job.reply(request)
        # Only concurrent requests can miss an entry that is still being written.
        return replace(scripted, delay_s=0) if is_loop else scripted

    bill = Bill(hit_rate)
    async with ModelServer(reply, record_requests=False, bill=bill) as server:
        environment = {
            "ANTHROPIC_BASE_URL": server.base_url("anthropic"),
            "OPENAI_BASE_URL": server.base_url("openai"),
            "ANTHROPIC_API_KEY": "none",
            "OPENAI_API_KEY": "none",
        }
        # The server stands for the providers' own, which are never probed for truncated prompts.
        with (
            mock.patch.dict(os.environ, environment),
            mock.patch.object(ProviderConfig, "is_third_party", False),
        ):
            await run(job, rows)
    return 1_000 * bill.usd(PRICES) / rows


def _live() -> Results:
    for provider in ("anthropic", "openai"):
        if problem := PROVIDERS[provider].missing(os.environ):
            raise InvalidConfig(f"--live needs both providers, but {provider} {problem}.")
    counts = {name: asyncio.run(_reported_counts(job)) for name, job in JOBS.items()}
    lines = [(name, *(f"{found[it]:,}" for it in _COLUMNS)) for name, found in counts.items()]
    print(table((f"{_LIVE_ROWS} rows", *_COLUMNS), lines))
    print(
        paragraph(
            "The tokens are the providers' own counts. The input includes the tokens that were "
            "read from the cache and written to it."
        )
    )
    unread = [name for name, job in JOBS.items() if job.shared and not counts[name]["read"]]
    return Results({"counts": counts}, [f"{name} must read from the cache" for name in unread])


async def _reported_counts(job: Job) -> Counter[str]:
    """Run a job at the providers, and return the sums of the usage in their responses."""
    counts = Counter[str]()

    def counted(wire: Wire, body: Mapping[str, Any]) -> Completion:
        reply = completion_of(wire, body)
        counts.update(
            requests=1,
            input=reply.tokens_in,
            read=reply.tokens_cached,
            written=reply.tokens_cache_write,
            output=reply.tokens_out,
        )
        return reply

    with mock.patch.object(sdk_client, "completion_of", counted):
        counts["succeeded"] = await verified_batch(job, _LIVE_ROWS, budget=Budget(usd=_LIVE_USD))
    return counts
