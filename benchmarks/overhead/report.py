"""The figures as tables for people. Nothing is measured here, and nothing that was measured is left out."""

from __future__ import annotations

import statistics
import textwrap
from collections.abc import Callable, Iterator, Sequence

from benchmarks.machine import Machine
from benchmarks.overhead.figures import Figures, LiveRuns, Load, LongRun, PlainSteps, RecordedCalls, Sample, Storage

__all__ = ["AIM_CALL_US", "AIM_PLAIN_RATIO", "AIM_RUNS", "AIM_STEPS_PER_S", "LINEAR_WITHIN", "report"]

AIM_STEPS_PER_S = 10_000  # verified and fsync-durable, at AIM_RUNS runs at a time, on two free cores
AIM_RUNS = 1_000
LINEAR_WITHIN = 0.10
AIM_PLAIN_RATIO = 3
AIM_CALL_US = 1_200  # at p50, for a lone call on a durable store

_WIDTH = 80

_MIB = 1024 * 1024


def report(machine: Machine, figures: Sequence[Figures]) -> str:
    """All of it, in 80 columns."""
    lines = [
        f"{machine.cores} cores ({machine.cpu}), load {machine.load:.1f} before the start",
        f"{machine.python}; {machine.disk} with {machine.fsync_us:,.0f} us per small write and fdatasync",
        *(["this disk is memory: nothing here is durable, the figures show the software alone"] if machine.disk == "tmpfs" else []),
        *_load_lines([one for one in figures if isinstance(one, Load)]),
        *_call_lines([one for one in figures if isinstance(one, RecordedCalls)], machine.fsync_us),
        *_plain_lines([one for one in figures if isinstance(one, PlainSteps)]),
        *_storage_lines([one for one in figures if isinstance(one, Storage)]),
        *_memory_lines([one for one in figures if isinstance(one, LiveRuns)], [one for one in figures if isinstance(one, LongRun)]),
    ]
    return "\n".join(line for text in lines for line in _wrapped(text))


def _wrapped(text: str) -> Iterator[str]:
    for line in text.split("\n"):
        yield from textwrap.wrap(line, _WIDTH, subsequent_indent=" " * 4) if len(line) > _WIDTH else [line]


def _load_lines(loads: Sequence[Load]) -> Iterator[str]:
    if not loads:
        return
    yield "\nThroughput: chains of trivial async steps, each verified by rules and logged."
    yield "Medians. The baseline is a loop without this library: bare steps and verdicts,"
    yield "and for a durable store one unfenced RPUSH per step on the same server."
    yield f"{'store':<9} {'runs':>5} {'steps/s':>8} {'spread':>6} {'p50/step':>10} {'p99/step':>10} {'baseline':>9} {'ours/its':>8}"
    for load in loads:
        yield (
            f"{_short(load.store):<9} {load.runs_at_a_time:>5,} {load.steps_per_s:>8,.0f} {load.spread:>6.0%} "
            f"{_us(load.ours, lambda s: s.p50_us):>10} {_us(load.ours, lambda s: s.p99_us):>10} "
            f"{_median(load.baseline, lambda s: s.steps_per_s):>9,.0f} {load.ratio:>7.2f}x"
        )
    yield "\nCPU per step"
    yield f"{'store':<9} {'runs':>5} {'Python':>10} {'of it GC':>10} {'server':>10} {'baseline, Python':>18}"
    for load in loads:
        yield (
            f"{_short(load.store):<9} {load.runs_at_a_time:>5,} {_us(load.ours, lambda s: s.python_cpu_us):>10} "
            f"{_us(load.ours, lambda s: s.gc_us):>10} {_us(load.ours, lambda s: s.server_cpu_us):>10} "
            f"{_us(load.baseline, lambda s: s.python_cpu_us):>18}"
        )
    yield from _server_lines(loads)
    yield from _aim_lines(loads)


def _call_lines(found: Sequence[RecordedCalls], fsync_us: float) -> Iterator[str]:
    if not found:
        return
    yield "\nRecorded calls (`ctx.call`) of one step, beside as many committed steps"
    yield f"{'store':<9} {'runs':>5} {'calls/s':>8} {'p50/call':>10} {'p50/step':>10} {'CPU/call':>9} {'CPU/step':>9} {'ratio':>6}"
    for one in found:
        yield (
            f"{_short(one.store):<9} {one.runs_at_a_time:>5,} {_median(one.calls, lambda s: s.steps_per_s):>8,.0f} "
            f"{_us(one.calls, lambda s: s.p50_us):>10} {_us(one.commits, lambda s: s.p50_us):>10} "
            f"{_us(one.calls, lambda s: s.python_cpu_us):>9} {_us(one.commits, lambda s: s.python_cpu_us):>9} {one.ratio:>5.2f}x"
        )
    yield f"  the same call, bare: {statistics.median(one.bare_us for one in found):.1f} us"
    for one in found:
        if one.store != "memory":
            name = f"  {_short(one.store)} at {one.runs_at_a_time}"
            yield f"{name}: aim: a call costs no more than a committed step: {_verdict(one.ratio <= 1)}"
            if one.runs_at_a_time == 1:
                alone = f"a write and fdatasync alone {fsync_us:,.0f}"
                yield f"{name}: aim: at most {AIM_CALL_US:,} us at p50: {_verdict(one.p50_us <= AIM_CALL_US)} ({one.p50_us:,.0f}; {alone})"


def _verdict(is_met: bool) -> str:
    return "MET" if is_met else "NOT MET"


def _plain_lines(found: Sequence[PlainSteps]) -> Iterator[str]:
    if found:
        yield "\nCPU per step of plain `def` functions beside `async def` ones, memory store"
        yield f"{'runs':>5} {'def':>10} {'async def':>10} {'ratio':>7}"
    for one in found:
        plain, coroutines = _us(one.plain, lambda s: s.python_cpu_us), _us(one.coroutines, lambda s: s.python_cpu_us)
        verdict = _verdict(one.ratio <= AIM_PLAIN_RATIO)
        yield f"{one.runs_at_a_time:>5,} {plain:>10} {coroutines:>10} {one.ratio:>6.1f}x  aim: at most {AIM_PLAIN_RATIO}x: {verdict}"


def _server_lines(loads: Sequence[Load]) -> Iterator[str]:
    for load in loads:
        if load.server is not None:
            yield (
                f"  {_short(load.store)} at {load.runs_at_a_time:,}: {load.server.version}, appendfsync {load.server.appendfsync}, "
                f"{load.server.connections} connections, {load.server.rejected} rejected"
            )


def _aim_lines(loads: Sequence[Load]) -> Iterator[str]:
    for load in loads:
        if load.runs_at_a_time != AIM_RUNS or load.server is None or load.server.appendfsync != "always":
            continue
        python_us = _median(load.ours, lambda s: s.python_cpu_us)
        server_us = _median(load.ours, lambda s: s.server_cpu_us)
        verdict = _verdict(load.steps_per_s >= AIM_STEPS_PER_S)
        yield (
            f"  aim: {AIM_STEPS_PER_S:,} fsync-durable steps/s at {AIM_RUNS:,} runs at a time: {verdict} ({load.steps_per_s:,.0f}); by CPU "
            f"alone, a core for Python allows {1e6 / python_us:,.0f}"
            + (f" and one for the server {1e6 / server_us:,.0f}" if server_us else "")
        )


def _storage_lines(storages: Sequence[Storage]) -> Iterator[str]:
    if storages:
        yield "\nStorage of one run: records and blobs, and the server's append-only file"
    for storage in storages:
        for steps, size in sorted(storage.log_bytes.items()):
            on_disk = f", {storage.file_bytes[steps] / steps:,.0f} on disk" if storage.file_bytes[steps] else ""
            yield f"  {_short(storage.store):<10} {steps:>6,} steps: {size:>9,} bytes, {size / steps:,.0f} per step{on_disk}"
        low, high = storage.slopes
        verdict = "PASS" if abs(high / low - 1) <= LINEAR_WITHIN else "FAIL"
        yield f"  {_short(storage.store):<10} {low:,.1f} bytes per further step, then {high:,.1f} ({high / low - 1:+.1%})"
        yield f"  {'':<10} linear within {LINEAR_WITHIN:.0%}: {verdict}"


def _memory_lines(live_runs: Sequence[LiveRuns], longs: Sequence[LongRun]) -> Iterator[str]:
    if live_runs or longs:
        yield "\nMemory of the Python process"
    for live in live_runs:
        yield (f"  {_short(live.store):<10} {live.bytes_per_run / 1024:,.1f} KiB per live run ({live.runs:,} runs, halfway)")
    for long in longs:
        (first, _, before), (last, _, after) = long.marks[0], long.marks[-1]
        yield f"  {_short(long.store):<10} one run of {long.steps:,} steps, {long.python_cpu_us:,.0f} us Python CPU per step"
        for steps, seconds, rss in long.marks:
            yield f"  {'':<10} at {steps:>7,}: {rss / _MIB:,.1f} MiB, {seconds:,.1f} s"
        yield (
            f"  {'':<10} {(after - before) / _MIB:+,.1f} MiB from the first mark to the last, "
            f"{(after - before) / (last - first):,.0f} bytes per step"
        )


def _short(store: str) -> str:
    return store if "://" not in store else "server"


def _median(samples: Sequence[Sample], of: Callable[[Sample], float]) -> float:
    return statistics.median(map(of, samples))


def _us(samples: Sequence[Sample], of: Callable[[Sample], float]) -> str:
    return f"{_median(samples, of):,.0f} us"
