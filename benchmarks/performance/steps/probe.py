"""The subprocess that measures one system.

Usage: `python -m benchmarks.performance.steps.probe SYSTEM DIRECTORY`
"""

import asyncio
import importlib
import secrets
import sys
import time
from collections.abc import Awaitable
from pathlib import Path

import msgspec
from pydantic_core import to_jsonable_python

from benchmarks.harness.probes import serve_measurements
from benchmarks.harness.processes import CpuMeter
from benchmarks.performance.loads import LOADS, STEPS
from benchmarks.performance.steps.systems import SYSTEMS, System

__all__ = ["Request", "Sample", "measure"]


class Request(msgspec.Struct, frozen=True):
    """A request to keep `concurrency` runs of a load in progress for `seconds`."""

    load: str
    concurrency: int
    seconds: float


class Sample(msgspec.Struct, frozen=True):
    """The result of a measurement.

    Attributes:
        steps: The number of committed steps.
        seconds: The time from the start of the first run to the end of the last.
        cpu_s: The CPU seconds by role in that time.
        idle_cores: The CPU seconds per second by role just before, without any runs.
    """

    steps: int
    seconds: float
    cpu_s: dict[str, float]
    idle_cores: dict[str, float]

    def cpu_ms(self, role: str | None = None, *, with_idle: bool = False) -> float:
        """Return the CPU milliseconds per step of one role, or of all processes."""
        roles = self.cpu_s if role is None else [role]
        idle_s = 0 if with_idle else self.seconds
        return (
            1000
            * sum(self.cpu_s[item] - self.idle_cores[item] * idle_s for item in roles)
            / self.steps
        )


async def measure(system: System, request: Request) -> Sample:
    """Measure the idle system, then the load.

    Raises:
        RuntimeError: A run returned a wrong output.
    """
    meter, runs = CpuMeter(system.roles, rest="other"), 0

    async def keep_running(deadline: float) -> tuple[str, object]:
        nonlocal runs
        while True:
            run_id = f"run-{secrets.token_hex(6)}"
            output = await system.run(request.load, run_id)
            runs += 1
            if time.perf_counter() >= deadline:
                return run_id, output

    async def load() -> tuple[str, object]:
        deadline = time.perf_counter() + request.seconds
        return (
            await asyncio.gather(*(keep_running(deadline) for _ in range(request.concurrency)))
        )[0]

    _, idle_s, idle_cpu_s = await _metered(meter, asyncio.sleep(request.seconds))
    (run_id, output), seconds, cpu_s = await _metered(meter, load())
    if to_jsonable_python(output) != to_jsonable_python(
        LOADS[request.load].output(run_id, STEPS - 1)
    ):
        raise RuntimeError(
            f"Run {run_id} must return the output of its last step, got {output!r:.200}."
        )
    return Sample(
        runs * STEPS, seconds, cpu_s, {role: used / idle_s for role, used in idle_cpu_s.items()}
    )


async def _metered[T](meter: CpuMeter, work: Awaitable[T]) -> tuple[T, float, dict[str, float]]:
    """Await `work` and return its result, its wall time and the CPU seconds by role.

    The cost of reading the meter is excluded.
    """
    before, started, program_before = meter.read(), time.perf_counter(), time.process_time()
    result = await work
    program_s, seconds = time.process_time() - program_before, time.perf_counter() - started
    return result, seconds, meter.used(before, meter.read()) | {"program": program_s}


async def _serve(name: str, directory: Path) -> None:
    module, _, function = SYSTEMS[name].partition(":")
    async with getattr(importlib.import_module(f"benchmarks.performance.steps.{module}"), function)(
        directory
    ) as system:
        await serve_measurements(
            Request, lambda request: measure(system, request), system.description
        )


if __name__ == "__main__":
    asyncio.run(_serve(sys.argv[1], Path(sys.argv[2])))
