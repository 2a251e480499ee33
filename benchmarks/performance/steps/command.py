"""The CPU time of a step, by load and system."""

import itertools
import os
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import click
import msgspec

from agentraft_ray._util.extras import require_extra
from benchmarks import environments
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import (
    Probe,
    ProbeProgram,
    interleaved,
    started_probes,
)
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import heading, paragraph, table
from benchmarks.performance.loads import LOADS
from benchmarks.performance.steps.probe import Request, Sample
from benchmarks.performance.steps.systems import OURS, PEERS, SYSTEMS

_LEGEND = (
    "Medians. CPU is in ms per step, for all processes including clients and servers. Net CPU "
    "excludes what the same processes use when idle. The ratio compares net CPU with that of the "
    "first row in the same repetition."
)


@benchmark(quick={"repetitions": 1, "seconds": 0.2})
@click.option(
    "--load",
    "loads",
    type=click.Choice(list(LOADS)),
    multiple=True,
    default=list(LOADS),
    help="A load to measure. Repeatable.",
)
@click.option(
    "--system",
    "systems",
    type=click.Choice(list(SYSTEMS)),
    multiple=True,
    default=["cluster", "process"],
    metavar="NAME",
    help=f"One of {', '.join(SYSTEMS)}. Repeatable.",
)
@click.option("--peers", is_flag=True, help="Add all peers to the systems. Needs `make peers-env`.")
@click.option(
    "--concurrency",
    type=options.COUNT,
    multiple=True,
    default=[64],
    help="Runs in progress. Repeatable.",
)
@options.repetitions(default=5)
@options.seconds(default=1)
@options.against()
@options.directory()
def main(
    loads: Sequence[str],
    systems: Sequence[str],
    peers: bool,
    concurrency: Sequence[int],
    repetitions: int,
    seconds: float,
    against: str | None,
    directory: Path,
) -> Results:
    """Measure the CPU time of a verified, durable step in chains of ten.

    All systems and versions are interleaved.
    """
    if "cluster" in systems:
        require_extra("python -m benchmarks performance --system cluster", "cluster")
    results = []
    with _probes([*systems, *PEERS] if peers else systems, against, directory) as probes:
        descriptions = {name: probe.description for name, probe in probes.items()}
        for name, text in descriptions.items():
            print(paragraph(f"{name}: {text}", "  "))
        print(paragraph(_LEGEND))
        for load, runs in itertools.product(loads, concurrency):
            interleaved(probes, Request(load, runs, 0), Sample, 1)  # Warm-up.
            request = Request(load, runs, seconds)
            samples = interleaved(probes, request, Sample, repetitions)
            results.append(
                {"request": request, "machine_load": os.getloadavg()[0], "samples": samples}
            )
            print(report(request, samples), flush=True)
    print(f"\nload at the end: {os.getloadavg()[0]:.1f}")
    return Results({"systems": descriptions, "results": results})


@contextmanager
def _probes(
    systems: Sequence[str], against: str | None, directory: Path
) -> Iterator[dict[str, Probe]]:
    """Start a probe for each system and version, each with its own data directory."""
    peers_python = environments.python_of(environments.PEERS.path)
    if PEERS.keys() & systems and not peers_python.exists():
        raise FileNotFoundError("The peers need the environment .venv-peers. Run `make peers-env`.")
    with ExitStack() as stack:

        def program(system: str, version: str | None) -> ProbeProgram:
            data = stack.enter_context(tempfile.TemporaryDirectory(prefix="steps-", dir=directory))
            python = str(peers_python) if system in PEERS else sys.executable
            return ProbeProgram(
                "benchmarks.performance.steps.probe", [system, data], version, python
            )

        programs = {}
        for system in systems:
            programs[system] = program(system, None)
            if against and system in OURS:
                programs[f"{system} (other)"] = program(system, against)
        yield stack.enter_context(started_probes(programs))


def report(request: Request, samples: Mapping[str, Sequence[Sample]]) -> str:
    """Return the table of one load, with a row for each system."""
    samples = {name: _with_median_idle(own) for name, own in samples.items()}
    first, rows = next(iter(samples.values())), []
    for name, own in samples.items():
        ratios = [
            sample.cpu_ms() / reference.cpu_ms()
            for sample, reference in zip(own, first, strict=True)
        ]
        rows.append(
            (
                name,
                f"{median(sample.steps / sample.seconds for sample in own):,.0f}",
                f"{median(sample.cpu_ms(with_idle=True) for sample in own):.2f}",
                f"{median(sample.cpu_ms() for sample in own):.2f}",
                f"{median(sample.cpu_ms('coordinator') for sample in own):.2f}"
                if "coordinator" in own[0].cpu_s
                else "-",
                f"{median(ratios):.2f}",
                f"{min(ratios):.1f} to {max(ratios):.1f}",
            )
        )
    title = heading(
        f"{request.load}: {LOADS[request.load].summary}, concurrency {request.concurrency:,}"
    )
    return (
        f"{title}\n"
        f"{table(('', 'steps/s', 'CPU', 'net CPU', 'coordinator', 'ratio', 'range'), rows)}"
    )


def _with_median_idle(samples: Sequence[Sample]) -> list[Sample]:
    """Replace each idle CPU rate with the median, because one sample can include leftover work."""
    idle_cores = {
        role: median(sample.idle_cores[role] for sample in samples)
        for role in samples[0].idle_cores
    }
    return [msgspec.structs.replace(sample, idle_cores=idle_cores) for sample in samples]
