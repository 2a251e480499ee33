"""The CPU time and memory of each feature through each interface, at two sizes."""

import contextlib
import ctypes
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click

from agentraft_ray.cluster import Cluster
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import in_new_process
from benchmarks.harness.processes import CpuMeter, descendants, peak_rss_bytes, rss_bytes
from benchmarks.harness.results import Results
from benchmarks.harness.rounds import in_rounds
from benchmarks.harness.terminal import table
from benchmarks.performance.interfaces import drivers
from benchmarks.performance.interfaces.features import FEATURES
from benchmarks.performance.rows import job
from benchmarks.performance.steps.systems import free_port, server

INTERFACES = ("python", "command", "http", "ray")
FACTOR = 10
MAX_RATIO = 15
_WARM_UP_SIZE = 2
# A smaller measurement counts as this much, because it is mostly noise.
_MIN_CPU_S = 0.01
_MIN_BYTES = 5 * 2**20
_SET_CHILD_SUBREAPER = 36  # prctl(2)
_ROOT = Path(__file__).resolve().parents[3]


class Sample(NamedTuple):
    """The cost of one operation in all processes. `peak_bytes` is the growth of their memory."""

    cpu_s: float
    elapsed_s: float
    peak_bytes: int


Pair = tuple[Sample, Sample]


def _cost(work: Callable[[], object]) -> Sample:
    meter = CpuMeter({"program": [os.getpid()]}, rest="others")
    resident = {}
    for pid in (os.getpid(), *descendants(os.getpid())):
        with contextlib.suppress(OSError):
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # This resets the peak.
            resident[pid] = rss_bytes(pid)
    before, started = meter.read(), time.perf_counter()
    work()
    elapsed_s, used = time.perf_counter() - started, meter.used(before, meter.read())
    grown = 0
    for pid, size in resident.items():
        with contextlib.suppress(OSError):
            grown += peak_rss_bytes(pid) - size
    return Sample(sum(used.values()), elapsed_s, grown)


def measure(interface: str, features: Sequence[str], model_url: str) -> dict[str, Pair]:
    """Measure the features that an interface offers. Call this in a process of its own."""
    ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1)  # The store's server detaches itself.
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="interfaces-"))
        stack.enter_context(contextlib.chdir(directory))
        os.environ.update(
            AGENTRAFT_DIRECTORY=f"{directory}/store",
            AGENTRAFT_STORE="embedded",
            AGENTRAFT_VERIFIER_PROVIDER="none",
            OPENAI_API_KEY="scripted",
            OPENAI_BASE_URL=model_url,
            PYTHONPATH=str(_ROOT),
        )
        cluster = None
        if interface == "ray":
            cluster = stack.enter_context(Cluster.launch(workers=1, log_to_driver=False))
        python = stack.enter_context(contextlib.closing(drivers.PythonDriver(cluster)))
        python.run("reply", {})  # The store's server now outlives each command.
        driver: object = python
        if interface == "command":
            driver = drivers.CommandLineDriver()
        elif interface == "http":
            driver = stack.enter_context(drivers.served())

        def sample(name: str, size: int) -> Sample:
            feature = FEATURES[name]
            with feature.prepare(python, size) as arguments:
                cost = _cost(partial(getattr(driver, feature.method), *arguments))
            if isinstance(driver, drivers.CommandLineDriver):
                return cost._replace(peak_bytes=cost.peak_bytes + driver.peak_bytes)
            return cost

        pairs = {}
        for name in features:
            if hasattr(driver, FEATURES[name].method):
                usual = FEATURES[name].size
                sample(name, _WARM_UP_SIZE)
                pairs[name] = sample(name, usual), sample(name, FACTOR * usual)
        return pairs


def _least(samples: Sequence[Sample]) -> Sample:
    return Sample(*map(min, zip(*samples, strict=True)))


@benchmark(quick={"repetitions": 1, "interfaces": ("python",), "features": ("steps", "calls")})
@options.repetitions(default=2)
@click.option(
    "--interface",
    "interfaces",
    type=click.Choice(INTERFACES),
    multiple=True,
    default=INTERFACES,
    help="May be repeated.",
)
@click.option(
    "--feature",
    "features",
    type=click.Choice(list(FEATURES)),
    metavar="NAME",
    multiple=True,
    default=list(FEATURES),
    help=f"One of {', '.join(FEATURES)}. May be repeated.",
)
def main(repetitions: int, interfaces: Sequence[str], features: Sequence[str]) -> Results:
    """Measure each feature through each interface, at a usual size and at ten times that."""
    found: dict[tuple[str, str], list[Pair]] = {}
    port = free_port()
    with (
        tempfile.TemporaryDirectory() as directory,
        server([sys.executable, job.__file__, str(port)], Path(directory), port),
    ):
        for interface in in_rounds(interfaces, repetitions):
            pairs = in_new_process(measure, interface, features, f"http://127.0.0.1:{port}/0/v1")
            for name, pair in pairs.items():
                found.setdefault((name, interface), []).append(pair)
    rows, shortfalls, data = [], [], {}
    for name, interface in sorted(found, key=lambda key: features.index(key[0])):
        usual, large = map(_least, zip(*found[name, interface], strict=True))
        data[f"{name}, {interface}"] = usual, large
        cpu_ratio = large.cpu_s / max(usual.cpu_s, _MIN_CPU_S)
        memory_ratio = large.peak_bytes / max(usual.peak_bytes, _MIN_BYTES)
        rows.append(
            (
                f"{FEATURES[name].size} {name}",
                interface,
                *(f"{seconds:.2f}" for seconds in (usual.cpu_s, large.cpu_s)),
                f"{cpu_ratio:.1f}",
                f"{large.elapsed_s:.2f}",
                f"{large.peak_bytes / 2**20:.0f}",
                f"{memory_ratio:.1f}",
            )
        )
        if max(cpu_ratio, memory_ratio) > MAX_RATIO:
            shortfalls.append(f"{name}, {interface}: the cost grows more than {MAX_RATIO} times.")
    print(table(("usual size", "", "CPU s", "x10", "ratio", "elapsed s", "MiB", "ratio"), rows))
    return Results({"samples": data}, shortfalls)
