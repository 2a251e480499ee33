"""A subprocess that runs the job in one system, from Parquet to Parquet, and measures its cost."""

import asyncio
import os
import pkgutil
import resource
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.harness.probes import serve_measurements
from benchmarks.harness.processes import CpuMeter
from benchmarks.performance.rows.job import ANSWER, TEXT

_WARM_UP_ROWS = 100


class Request(msgspec.Struct, frozen=True):
    """A measurement. `system` names a context manager that yields a `System`."""

    system: str
    url: str
    rows: int
    in_flight: int


class System(NamedTuple):
    """A running system.

    Attributes:
        run: Reads the first Parquet file, and writes the results to the second.
        roles: Process ids by role. Descendants of the probe are counted without being listed.
        text: The input of each row, after the row's number.
    """

    run: Callable[[str, str], None]
    roles: Mapping[str, Sequence[int]] = {}
    text: str = TEXT


class Sample(msgspec.Struct, frozen=True):
    """The CPU milliseconds per row of each kind of process, and the program's peak memory."""

    cpu_ms: dict[str, float]
    rows_per_s: float
    peak_mib: float


def _table(name: str, rows: int, text: str) -> str:
    texts = [f"{name} {n} {text}" for n in range(rows)]
    pq.write_table(pa.table({"id": range(rows), "text": texts}), f"{name}.parquet")
    return f"{name}.parquet"


def _measure(request: Request) -> Sample:
    os.environ.update(
        OPENAI_BASE_URL=request.url, OPENAI_API_KEY="none", AGENTRAFT_VERIFIER_PROVIDER="none"
    )
    with pkgutil.resolve_name(f"{__package__}.{request.system}")(request.in_flight) as system:
        system.run(_table("warm", _WARM_UP_ROWS, system.text), "warmed.parquet")
        source = _table("rows", request.rows, system.text)
        meter = CpuMeter({"program": [os.getpid()], **system.roles}, rest="other")
        before, started = meter.read(), time.monotonic()
        system.run(source, "results.parquet")
        seconds, used = time.monotonic() - started, meter.used(before, meter.read())
        peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    right = sum(ANSWER.city in row.values() for row in pq.read_table("results.parquet").to_pylist())
    if right != request.rows:
        raise RuntimeError(f"All {request.rows} rows must have a result, got {right}.")
    cpu_ms = {role: 1000 * cpu_s / request.rows for role, cpu_s in used.items()}
    return Sample(cpu_ms, request.rows / seconds, peak_mib)


if __name__ == "__main__":
    asyncio.run(serve_measurements(Request, lambda request: asyncio.to_thread(_measure, request)))
