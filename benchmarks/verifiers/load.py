"""So many verdicts at a time, for a while: how many a second, and how long each takes."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable

import msgspec

__all__ = ["Load", "load_of"]

_WARM_UP_S = 0.5


class Load(msgspec.Struct, frozen=True):
    """One way to a verdict, with `in_flight` at a time. CPU is that of this process, per verdict."""

    way: str
    in_flight: int
    per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float = 0.0


async def load_of(
    way: str, verdict: Callable[[], Awaitable[object]], in_flight: int, seconds: float
) -> Load:
    """Ask over and over, `in_flight` at a time."""
    await _ask(verdict, in_flight, min(_WARM_UP_S, seconds))
    cpu, began = time.process_time(), time.perf_counter()
    latencies = sorted(await _ask(verdict, in_flight, seconds))
    wall_s, cpu_s, count = time.perf_counter() - began, time.process_time() - cpu, len(latencies)
    p99 = latencies[min(count - 1, int(0.99 * count))]
    return Load(
        way,
        in_flight,
        count / wall_s,
        statistics.median(latencies) * 1e3,
        p99 * 1e3,
        cpu_s / count * 1e6,
    )


async def _ask(
    verdict: Callable[[], Awaitable[object]], in_flight: int, seconds: float
) -> list[float]:
    latencies: list[float] = []
    ends_at = time.perf_counter() + seconds

    async def one() -> None:
        while time.perf_counter() < ends_at:
            began = time.perf_counter()
            await verdict()
            latencies.append(time.perf_counter() - began)

    await asyncio.gather(*(one() for _ in range(in_flight)))
    return latencies
