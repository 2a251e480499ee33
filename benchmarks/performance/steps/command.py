"""`python -m benchmarks performance`: the CPU time of a step, by load and system."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import msgspec

from agentraft_ray._util.extras import require_extra
from benchmarks import environments
from benchmarks.harness.machine import describe_machine
from benchmarks.harness.probes import Checkout, Probe, interleaved
from benchmarks.harness.results import write_results
from benchmarks.harness.terminal import heading, paragraph, table
from benchmarks.performance.loads import LOADS
from benchmarks.performance.steps.probe import Request, Sample
from benchmarks.performance.steps.systems import OURS, PEERS

__all__ = ["main", "report"]

_LEGEND = (
    "Medians. CPU is in ms per step, for all processes including clients and servers. Net CPU "
    "excludes what the same processes use when idle. The ratio compares net CPU with that of the "
    "first row in the same repetition."
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and return the exit code."""
    options = _parser().parse_args(arguments)
    if "cluster" in options.system:
        require_extra("python -m benchmarks performance --system cluster", "cluster")
    repetitions, seconds = (1, 0.2) if options.quick else (options.repetitions, options.seconds)
    machine, results = describe_machine(Path(options.directory)), []
    print(
        f"{machine.cores} cores, load {machine.load:.1f}, {machine.fsync_us:,.0f} us per write "
        "and fdatasync"
    )
    try:
        with _probes(options) as probes:
            systems = {name: probe.description for name, probe in probes.items()}
            print(
                *(paragraph(f"{name}: {text}", "  ") for name, text in systems.items()),
                paragraph(_LEGEND),
                sep="\n",
            )
            for request in (
                Request(load, concurrency, seconds)
                for load in options.load
                for concurrency in options.concurrency
            ):
                # Warm-up.
                interleaved(probes, Request(request.load, request.concurrency, 0), Sample, 1)
                samples = interleaved(probes, request, Sample, repetitions)
                results.append(
                    {"request": request, "machine_load": os.getloadavg()[0], "samples": samples}
                )
                print(report(request, samples), flush=True)
    except (FileNotFoundError, RuntimeError) as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return 1
    print(f"\nload at the end: {os.getloadavg()[0]:.1f}")
    if options.json:
        write_results({"machine": machine, "systems": systems, "results": results}, options.json)
    return 0


@contextmanager
def _probes(options: argparse.Namespace) -> Iterator[dict[str, Probe]]:
    """Start a probe for each system, one after another."""
    peers = list(PEERS) if options.peers == [] else options.peers or []
    peers_python = environments.python_of(environments.PEERS.path)
    if peers and not peers_python.exists():
        raise FileNotFoundError("--peers needs the environment .venv-peers. Run `make peers-env`.")
    with ExitStack() as stack:
        versions = {"": stack.enter_context(Checkout.opened())}
        if options.against is not None:
            versions[" (other)"] = stack.enter_context(Checkout.opened(options.against))
            print(paragraph(f"other = {versions[' (other)'].name}"))

        def start(python: str | Path, system: str, checkout: Checkout) -> Probe:
            directory = stack.enter_context(
                tempfile.TemporaryDirectory(
                    prefix="performance-", dir=Path(options.directory).resolve()
                )
            )
            return stack.enter_context(
                Probe.started(
                    [str(python), "-m", "benchmarks.performance.steps.probe", system, directory],
                    checkout,
                )
            )

        ours = {
            system + label: start(sys.executable, system, version)
            for system in options.system
            for label, version in versions.items()
        }
        yield ours | {system: start(peers_python, system, versions[""]) for system in peers}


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


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks performance",
        description=(
            "Measure the CPU time of a verified, durable step in chains of ten. All systems and "
            "versions are interleaved."
        ),
    )

    def choose(
        option: str,
        choices: Mapping[str, object],
        default: list[str] | None,
        text: str,
        nargs: str = "+",
    ) -> None:
        parser.add_argument(
            option,
            nargs=nargs,
            choices=choices,
            default=default,
            metavar="NAME",
            help=f"{', '.join(choices)} ({text})",
        )

    choose("--load", LOADS, list(LOADS), "default: all")
    choose(
        "--system",
        OURS,
        ["cluster", "process"],
        "default: cluster process; shards is one process on a Redis Cluster",
    )
    choose("--peers", PEERS, None, "all if none is named; needs `make peers-env`", nargs="*")
    parser.add_argument(
        "--against",
        metavar="VERSION",
        help="also measure the library of another checkout or commit",
    )
    parser.add_argument(
        "--concurrency",
        nargs="+",
        type=int,
        default=[64],
        metavar="N",
        help="runs in progress (default: 64)",
    )
    parser.add_argument(
        "--repetitions",
        type=int,
        default=5,
        metavar="N",
        help="measurements per load and system (default: 5)",
    )
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="minimum length of a measurement (default: 1)"
    )
    parser.add_argument("--quick", action="store_true", help="take one short measurement")
    parser.add_argument(
        "--directory",
        default=tempfile.gettempdir(),
        help="where the stores write (default: the temporary directory)",
    )
    parser.add_argument("--json", metavar="FILE", help="write all samples to FILE")
    return parser
