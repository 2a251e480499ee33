"""The requests that a server counts in each sliding minute."""

import asyncio
import bisect
import random
import secrets
import statistics
import time
from collections.abc import Sequence

import click
import msgspec

from agentraft_ray import Coordinator, RateLimit, RulesVerifier, Task, wrap
from agentraft_ray.cluster import Cluster
from agentraft_ray.testing.model_server import ModelServer, ProviderRequest, Reply
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table

_MINUTE_S = 60.0
_MIN_SHARE = 0.9  # The share of the limit that must be used in every minute under full load.
# The share of requests that get a 429, which the client retries automatically.
_REJECTED_SHARE = 0.05
_ROWS_IN_FLIGHT = 200
_INTERACTIVE_EVERY_S = 3.0


class Measurement(msgspec.Struct):
    """The result of one measurement. `most` and `fewest` are requests in a sliding minute."""

    requests: int
    rejected: int
    most: int
    fewest: int
    row_s: float
    interactive_s: float


@benchmark(quick={"seconds": 70})
@options.seconds(default=180, type=click.FloatRange(min=_MINUTE_S))
@options.workers(default=4)
@click.option("--limit", type=options.COUNT, default=600, help="Requests per minute.")
@click.option("--latency", default=0.15, help="Seconds for each response.")
def main(seconds: float, workers: int, limit: int, latency: float) -> Results:
    """Keep a rate limit under full load on a local cluster, and count requests at the server."""
    with Cluster.launch(workers=workers, worker_cpus=0) as cluster:
        limits = {"openai": RateLimit(requests_per_minute=limit)}
        coordinator = wrap(
            "benchmarks.performance.rate_limits.work:pipeline",
            cluster=cluster,
            verifier=RulesVerifier(),
            rate_limits=limits,
        )
        found = asyncio.run(_measure(coordinator, seconds, latency))
    rows = [
        ("requests in total", f"{found.requests:,}"),
        ("  answered with 429", f"{found.rejected:,}"),
        ("most in any minute", f"{found.most:,}"),
        ("fewest in any minute", f"{found.fewest:,}"),
        ("median seconds for a row of the batch", f"{found.row_s:.2f}"),
        ("median seconds for an interactive run", f"{found.interactive_s:.2f}"),
    ]
    print(table((f"{limit} requests per minute, {workers} workers", ""), rows))
    is_met = _MIN_SHARE * limit <= found.fewest <= found.most <= limit
    return Results(
        {"limit": limit, "workers": workers, "measurement": found},
        [] if is_met else [f"each minute must use {_MIN_SHARE:.0%} to 100% of the limit"],
    )


async def _measure(coordinator: Coordinator, seconds: float, latency_s: float) -> Measurement:
    arrivals: list[float] = []
    statuses: list[int] = []
    chance = random.Random(0)

    def script(_: ProviderRequest) -> Reply:
        arrivals.append(time.monotonic())
        statuses.append(429 if chance.random() < _REJECTED_SHARE else 200)
        return Reply(text="An answer.", status=statuses[-1], delay_s=latency_s)

    async def repeat(prefix: str, pause_s: float, durations: list[float]) -> None:
        while not arrivals or time.monotonic() < arrivals[0] + seconds:
            await asyncio.sleep(pause_s)
            started, task = (
                time.monotonic(),
                Task(
                    "Answer", {"url": server.base_url("openai")}, f"{prefix}{secrets.token_hex(12)}"
                ),
            )
            (await coordinator.run(task)).raise_for_error()
            durations.append(time.monotonic() - started)

    rows: list[float] = []
    interactive: list[float] = []
    async with ModelServer(script, record_requests=False) as server:
        # These ids have the form of a batch's run ids.
        batch = [repeat("batch.", 0.0, rows) for _ in range(_ROWS_IN_FLIGHT)]
        await asyncio.gather(*batch, repeat("chat-", _INTERACTIVE_EVERY_S, interactive))
    most, fewest = per_minute(arrivals, arrivals[0] + seconds)
    medians = statistics.median(rows), statistics.median(interactive)
    return Measurement(len(arrivals), statuses.count(429), most, fewest, *medians)


def per_minute(arrivals: Sequence[float], loaded_until: float) -> tuple[int, int]:
    """Return the highest request count in any minute, and the lowest under full load."""
    ends = [bisect.bisect_left(arrivals, start + _MINUTE_S) for start in arrivals]
    loaded = [
        end - index - 1
        for index, end in enumerate(ends)
        if arrivals[index] + _MINUTE_S <= loaded_until
    ]
    return max(end - index for index, end in enumerate(ends)), min(loaded)
