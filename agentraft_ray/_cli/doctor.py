"""The `doctor` command, which checks the environment, and `bench`, which measures it."""

from __future__ import annotations

import asyncio
import os
import platform
import secrets
import statistics
import time
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.options import json_option, store_options
from agentraft_ray._cli.output import FAILED, OK, Printer
from agentraft_ray._util.terminal import table_text

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.checkpoint.base import RunStore

__all__ = ["bench", "doctor"]

_SIGNS = {"ok": "✓", "warning": "!", "missing": "✗"}


@click.command()
@json_option
@store_options
def doctor(printer: Printer, deployment: ClusterSettings) -> int:
    """Check this machine and the store, and suggest a fix for each problem.

    The checks cover versions, the store's durability, eviction policy and clock, runs without an
    owner, model provider credentials, GPUs, Ray and optional packages. Nothing is changed. The exit
    code is 1 if a requirement is missing.

    \b
    Examples:
      agentraft doctor
      agentraft doctor --store redis://db:6379/0 --json
    """  # noqa: D301
    from agentraft_ray._cli.checkup import checkup  # noqa: PLC0415

    findings = asyncio.run(checkup(deployment))
    is_healthy = all(finding.state != "missing" for finding in findings)
    if printer.as_json:
        printer.document({"is_healthy": is_healthy, "findings": findings})
        return OK if is_healthy else FAILED
    rows = []
    for check in findings:
        rows.append((f"{_SIGNS[check.state]} {check.what}", check.found))
        if check.fix:
            rows.append(("", f"→ {check.fix}"))
    printer.line(table_text(rows))
    return OK if is_healthy else FAILED


_WRITES = 50


@click.command()
@click.option(
    "--runs",
    type=click.IntRange(1),
    default=300,
    show_default=True,
    help="The total number of runs.",
)
@click.option(
    "--steps",
    type=click.IntRange(1),
    default=10,
    show_default=True,
    help="The number of trivial steps in each run.",
)
@click.option(
    "--concurrency",
    "concurrencies",
    multiple=True,
    type=click.IntRange(1),
    default=(1, 64),
    show_default=True,
    help="The number of concurrent runs. May be repeated.",
)
@json_option
@store_options
def bench(
    runs: int,
    steps: int,
    concurrencies: tuple[int, ...],
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """Measure the overhead of a verified, durable step on this machine.

    The command runs chains of trivial steps in this process, and times a single durable write for
    comparison. It removes the runs afterwards. For more benchmarks, run `python -m benchmarks` in a
    source checkout.

    \b
    Examples:
      agentraft bench
      agentraft bench --store redis://db:6379/0 --concurrency 256 --json
    """  # noqa: D301
    results = asyncio.run(_measure(deployment, runs, steps, concurrencies))
    if printer.as_json:
        printer.document(results)
        return
    printer.line(f"{results['store']}, {results['cpus']} CPUs, Python {platform.python_version()}")
    printer.line(f"one durable write: {results['write_ms']:.2f} ms (median of {_WRITES})")
    rows = [
        (
            load["max_concurrency"],
            f"{load['steps_per_s']:,.0f}",
            f"{load['step_ms']:.2f}",
            f"{load['cpu_us_per_step']:,.0f}",
        )
        for load in results["loads"]
    ]
    printer.table(("concurrency", "steps/s", "ms per step", "CPU us per step"), rows)


async def _measure(
    deployment: ClusterSettings, runs: int, steps: int, concurrencies: tuple[int, ...]
) -> dict[str, Any]:
    from agentraft_ray._settings import store_of  # noqa: PLC0415
    from agentraft_ray.checkpoint._key_record import KEY_TABLE  # noqa: PLC0415
    from agentraft_ray.checkpoint.redis._url import redact  # noqa: PLC0415

    store = store_of(deployment.model_copy(update={"prefix": f"{deployment.prefix}-bench"}))
    try:
        await store.open()
        writes = []
        for _ in range(_WRITES):
            started = time.perf_counter()
            await store.put_document("bench", b"")
            writes.append((time.perf_counter() - started) * 1e3)
        loads = [
            await _load(store, runs if concurrency > 1 else max(1, runs // 10), steps, concurrency)
            for concurrency in concurrencies
        ]
        await store.delete_table(KEY_TABLE)  # The next measurement may use another key.
    finally:
        await store.close()
    return {
        "store": redact(store.url),
        "cpus": os.cpu_count(),
        "write_ms": statistics.median(writes),
        "loads": loads,
    }


async def _load(store: RunStore, runs: int, steps: int, concurrency: int) -> dict[str, Any]:
    from agentraft_ray import Pipeline, RulesVerifier, Step, Task, wrap  # noqa: PLC0415

    pipeline = Pipeline(
        [Step(f"s{number}", lambda ctx: ctx.step_name) for number in range(steps)], name="bench"
    )
    slots, stem = asyncio.Semaphore(concurrency), f"bench-{secrets.token_hex(4)}"
    step_ms: list[float] = []
    async with wrap(pipeline, verifier=RulesVerifier(), store=store) as coordinator:  # type: ignore[arg-type]

        async def one(number: int) -> None:
            async with slots:
                started = time.perf_counter()
                await coordinator.run(Task("bench", id=f"{stem}-{number}"))
                step_ms.append((time.perf_counter() - started) * 1e3 / steps)

        await one(-1)
        step_ms.clear()
        started, cpu = time.perf_counter(), time.process_time()
        await asyncio.gather(*map(one, range(runs)))
        wall_s, cpu_s = time.perf_counter() - started, time.process_time() - cpu
    for number in range(-1, runs):
        await store.delete_run(f"{stem}-{number}")
    total_steps = runs * steps
    return {
        "max_concurrency": concurrency,
        "runs": runs,
        "steps": total_steps,
        "steps_per_s": total_steps / wall_s,
        "step_ms": statistics.median(step_ms),
        "cpu_us_per_step": cpu_s * 1e6 / total_steps,
    }
