"""The CPU time and memory of one typed prompt per row, in AgentRaft and its peers."""

import sys
import tempfile
from pathlib import Path
from statistics import median

import click

from agentraft_ray._util.open_files import raise_open_file_limit
from benchmarks.environments import CURATOR, make, python_of
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.rounds import in_rounds
from benchmarks.harness.terminal import table
from benchmarks.performance.rows import job, probe
from benchmarks.performance.rows.probe import Request, Sample
from benchmarks.performance.steps.systems import free_port, server

# Each row makes ten calls: as steps, or as child runs.
_CHAINS = {"ten-steps": "ours:ten_steps", "loop": "ours:loop", "fan-out": "ours:fan_out"}
_OURS = {
    "one-model": "ours:one_model",
    "three-voters": "ours:three_voters",
    "ray": "ours:on_ray",
    "long-input": "ours:long_input",
    **_CHAINS,
}
_SYSTEMS = {**_OURS, "sdk": "peers:sdk", "curator": "peers:curator"}
_IN_FLIGHT = 200


@benchmark(quick={"systems": ("one-model", "sdk"), "rows": 200, "repetitions": 1})
@click.option(
    "--system",
    "systems",
    type=click.Choice(list(_SYSTEMS)),
    metavar="NAME",
    multiple=True,
    default=[name for name in _SYSTEMS if name not in (*_CHAINS, "long-input")],
    help=f"One of {', '.join(_SYSTEMS)}. May be repeated. "
    "Curator is installed into .venv-curator. "
    "ten-steps, loop and fan-out make ten calls per row, the last two in child runs. "
    "long-input has rows of 20 KB, for a model with a prompt cache.",
)
@click.option("--rows", type=options.COUNT, default=4_000, help="Rows in each measurement.")
@click.option(
    "--in-flight",
    "levels",
    type=options.COUNT,
    multiple=True,
    default=[_IN_FLIGHT],
    help="Rows in progress. May be repeated.",
)
@options.repetitions(default=3)
@options.against()
def main(
    systems: tuple[str, ...],
    rows: int,
    levels: tuple[int, ...],
    repetitions: int,
    against: str | None,
) -> Results:
    """Measure the CPU time of all processes per row, against a model server on loopback."""
    if "curator" in systems:
        make(CURATOR)
    trials = [
        (system, in_flight, version)
        for system in systems
        for in_flight in levels
        for version in ([None, against] if against and system in _OURS else [None])
    ]
    samples: dict[str, list[Sample]] = {}
    port = free_port()
    raise_open_file_limit()
    with (
        tempfile.TemporaryDirectory(prefix="rows-") as directory,
        server([sys.executable, job.__file__, str(port)], Path(directory), port),
    ):
        for system, in_flight, version in in_rounds(trials, repetitions):
            # Replies slow down in proportion, or rows would wait for the CPU instead of the server.
            url = f"http://127.0.0.1:{port}/{in_flight / _IN_FLIGHT}/v1"
            python = str(python_of(CURATOR.path)) if system == "curator" else sys.executable
            name = f"{system}, {in_flight}" + (f", at {version}" if version else "")
            program = ProbeProgram(probe.__name__, version=version, python=python)
            with started_probes({name: program}) as probes:
                request = Request(_SYSTEMS[system], url, rows, in_flight)
                sample = probes[name].measure(request, Sample)
            samples.setdefault(name, []).append(sample)
            print(f"{name}: {sum(sample.cpu_ms.values()):.2f} ms", flush=True)
    print(report(samples))
    return Results({"samples": samples})


def report(samples: dict[str, list[Sample]]) -> str:
    """Format the medians of each system, and the range of its CPU time."""
    rows = []
    for name, found in samples.items():
        totals = [sum(sample.cpu_ms.values()) for sample in found]
        rows.append(
            (
                name,
                f"{median(totals):.2f}",
                f"{min(totals):.2f} to {max(totals):.2f}",
                f"{median(sample.rows_per_s for sample in found):.0f}",
                f"{median(sample.peak_mib for sample in found):.0f}",
            )
        )
    return table(("system, in flight", "CPU ms per row", "range", "rows/s", "peak MiB"), rows)
