"""A load generator that measures the throughput and latency of concurrent verifications."""

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable

import msgspec

__all__ = ["Load", "load_of"]

_WARM_UP_S = 0.5


class Load(msgspec.Struct, frozen=True):
    """The throughput and latency of one setup with `in_flight` concurrent requests.

    `cpu_us` is this process's CPU time per verdict, in microseconds.
    """

    way: str
    in_flight: int
    per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float = 0.0


async def load_of(
    way: str, verdict: Callable[[], Awaitable[object]], in_flight: int, seconds: float
) -> Load:
    """Keep `in_flight` requests running for `seconds`, after a warm-up, and return the metrics."""
    await _run_load(verdict, in_flight, min(_WARM_UP_S, seconds))
    cpu, started = time.process_time(), time.perf_counter()
    latencies = sorted(await _run_load(verdict, in_flight, seconds))
    wall_s, cpu_s, count = time.perf_counter() - started, time.process_time() - cpu, len(latencies)
    p99 = latencies[min(count - 1, int(0.99 * count))]
    return Load(
        way,
        in_flight,
        count / wall_s,
        statistics.median(latencies) * 1e3,
        p99 * 1e3,
        cpu_s / count * 1e6,
    )


async def _run_load(
    verdict: Callable[[], Awaitable[object]], in_flight: int, seconds: float
) -> list[float]:
    latencies: list[float] = []
    ends_at = time.perf_counter() + seconds

    async def one() -> None:
        while time.perf_counter() < ends_at:
            started = time.perf_counter()
            await verdict()
            latencies.append(time.perf_counter() - started)

    await asyncio.gather(*(one() for _ in range(in_flight)))
    return latencies
