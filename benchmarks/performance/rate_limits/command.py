"""`python -m benchmarks rate-limits`: the requests that a server counts in each sliding minute."""

from __future__ import annotations

import argparse
import asyncio
import bisect
import os
import random
import secrets
import statistics
import time
from collections.abc import Sequence

import msgspec

from agentraft_ray import Coordinator, RateLimit, RulesVerifier, Task, wrap
from agentraft_ray.cluster import Cluster
from agentraft_ray.testing.model_server import ModelServer, ProviderRequest, Reply
from benchmarks.harness.results import write_results
from benchmarks.harness.terminal import table

__all__ = ["main", "per_minute"]

_MINUTE_S = 60.0
_MIN_SHARE = 0.9  # The share of the limit that must be used in every minute under full load.
# The share of requests that get a 429, which the client retries automatically.
_REJECTED_SHARE = 0.05
_ROWS_IN_FLIGHT = 200
_INTERACTIVE_EVERY_S = 3.0


class Measurement(msgspec.Struct):
    """The result of one measurement. `most` and `fewest` are requests in a sliding minute."""

    limit: int
    workers: int
    requests: int
    rejected: int
    most: int
    fewest: int
    row_s: float
    interactive_s: float
    load: float


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return 1 if the limit was exceeded, or less than 90% of it was used."""
    options = _parser().parse_args(arguments)
    with Cluster.launch(
        name=f"limits-{secrets.token_hex(4)}", workers=options.workers, worker_cpus=0
    ) as cluster:
        limits = {"openai": RateLimit(requests_per_minute=options.limit)}
        coordinator = wrap(
            "benchmarks.performance.rate_limits.work:pipeline",
            cluster=cluster,
            verifier=RulesVerifier(),
            rate_limits=limits,
        )
        found = asyncio.run(_measure(coordinator, options))
    rows = [
        ("requests in total", f"{found.requests:,}"),
        ("  answered with 429", f"{found.rejected:,}"),
        ("most in any minute", f"{found.most:,}"),
        ("fewest in any minute", f"{found.fewest:,}"),
        ("median seconds for a row of the batch", f"{found.row_s:.2f}"),
        ("median seconds for an interactive run", f"{found.interactive_s:.2f}"),
    ]
    print(
        table(
            (
                (
                    f"{found.limit} requests per minute, {found.workers} workers, load "
                    f"{found.load:.1f}"
                ),
                "",
            ),
            rows,
        )
    )
    write_results(found, options.json)
    return int(not _MIN_SHARE * found.limit <= found.fewest <= found.most <= found.limit)


async def _measure(coordinator: Coordinator, options: argparse.Namespace) -> Measurement:
    arrivals: list[float] = []
    statuses: list[int] = []
    chance = random.Random(0)

    def script(_: ProviderRequest) -> Reply:
        arrivals.append(time.monotonic())
        statuses.append(429 if chance.random() < _REJECTED_SHARE else 200)
        return Reply(text="An answer.", status=statuses[-1], delay_s=options.latency)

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

    seconds = 70.0 if options.quick else options.seconds
    rows: list[float] = []
    interactive: list[float] = []
    async with ModelServer(script, record_requests=False) as server:
        # These ids have the form of a batch's run ids.
        batch = [repeat("batch.", 0.0, rows) for _ in range(_ROWS_IN_FLIGHT)]
        await asyncio.gather(*batch, repeat("chat-", _INTERACTIVE_EVERY_S, interactive))
    most, fewest = per_minute(arrivals, arrivals[0] + seconds)
    medians = statistics.median(rows), statistics.median(interactive)
    return Measurement(
        options.limit,
        options.workers,
        len(arrivals),
        statuses.count(429),
        most,
        fewest,
        *medians,
        os.getloadavg()[0],
    )


def per_minute(arrivals: Sequence[float], loaded_until: float) -> tuple[int, int]:
    """Return the highest request count in any minute, and the lowest under full load."""
    ends = [bisect.bisect_left(arrivals, start + _MINUTE_S) for start in arrivals]
    loaded = [
        end - index - 1
        for index, end in enumerate(ends)
        if arrivals[index] + _MINUTE_S <= loaded_until
    ]
    return max(end - index for index, end in enumerate(ends)), min(loaded)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks rate-limits",
        description=(
            "Keep a rate limit under full load on a local cluster, and count the requests at the "
            "server."
        ),
    )
    parser.add_argument("--quick", action="store_true", help="measure for 70 seconds")
    parser.add_argument(
        "--seconds",
        type=float,
        default=180.0,
        help="duration of the full load, at least 60 (default 180)",
    )
    parser.add_argument("--limit", type=int, default=600, help="requests per minute (default 600)")
    parser.add_argument("--workers", type=int, default=4, help="number of workers (default 4)")
    parser.add_argument(
        "--latency", type=float, default=0.15, help="seconds for each response (default 0.15)"
    )
    parser.add_argument(
        "--json",
        metavar="FILE",
        help="write the result to FILE instead of printing it on the last line",
    )
    return parser
