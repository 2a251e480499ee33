"""`python -m benchmarks throughput`: ours and the bare loop by turns in one Ray session, on one server; a table and JSON."""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from urllib.parse import unquote, urlsplit

import msgspec

from agentraft_ray.checkpoint.embedded import EmbeddedServer
from benchmarks.by_turns import Checkout, compared, comparison_lines, pairs_by_turns
from benchmarks.figures_file import write_figures
from benchmarks.machine import Machine, describe_machine
from benchmarks.terminal import paragraph, table
from benchmarks.throughput.bare_loop import LoopSample, bare_loop
from benchmarks.throughput.load import LoadSample, Request, our_load

__all__ = ["main"]

_RUNS = (1, 64, 256, 1_000, 4_000)
_AIM_SHARES = {1: 1.0, 64: 0.5, 1_000: 0.22}  # of the bare loop's steps/s, by runs at a time
_AIM_LONE_SHARE = 0.6  # of the bare loop's mean time for a lone step


class Measurement(msgspec.Struct, frozen=True):
    """Everything that one call of the program found; the JSON that it writes."""

    machine: Machine
    load_after: float
    steps_per_run: int
    ours: dict[int, tuple[LoadSample, ...]]  # by runs at a time
    bare: dict[int, tuple[LoopSample, ...]]


def main(arguments: Sequence[str] | None = None) -> int:
    """The program; 0 when it could measure."""
    options = _parser().parse_args(arguments)
    base = Path(options.directory)
    base.mkdir(parents=True, exist_ok=True)
    repetitions, seconds = (1, 0.5) if options.quick else (options.repetitions, options.seconds)
    if options.against is not None:
        return _compare(options, seconds)
    runs = options.runs_at_a_time or (_RUNS[:4] if options.quick else _RUNS)
    with tempfile.TemporaryDirectory(prefix="throughput-", dir=base) as work:
        machine = describe_machine(Path(work))
        ours, bare = _side_by_side(Path(work) / "side", runs, options.steps, repetitions, seconds)
    measured = Measurement(machine, os.getloadavg()[0], options.steps, ours, bare)
    for text in lines_of(measured):
        print(text if "\n" in text else paragraph(text, "  "))
    write_figures(measured, options.json)
    return 0


def _compare(options: argparse.Namespace, seconds: float) -> int:
    """This checkout and another one, each with a cluster of its own, by turns."""
    found = []
    try:
        with Checkout.opened() as here, Checkout.opened(options.against) as there:
            for runs in options.runs_at_a_time or _AIM_SHARES:
                _say(f"{runs:,} runs at a time, by turns")
                request, name = Request(runs, options.steps, seconds), f"{runs:,} runs on a cluster"
                pairs = pairs_by_turns((here, there), "benchmarks.throughput.load", request, LoadSample, max(5, options.repetitions))
                found.append(compared(name, "steps/s", pairs, _rate))
                found.append(compared(name, "CPU us a step", pairs, _own_cpu_us))
                found.append(compared(name, "p50 us a step", pairs, lambda sample: sample.p50_ms * 1000))
            print("\n".join(comparison_lines(here, there, found)))
    except (FileNotFoundError, RuntimeError) as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return 1
    write_figures(found, options.json)
    return 0


def _own_cpu_us(sample: LoadSample) -> float:
    """Without what Ray does by itself, which two idle clusters do all the time."""
    return sum(used for role, used in sample.cpu_us.items() if role != "rest of Ray")


def _side_by_side(
    directory: Path, runs: Iterable[int], steps: int, repetitions: int, seconds: float
) -> tuple[dict[int, tuple[LoadSample, ...]], dict[int, tuple[LoopSample, ...]]]:
    """Ours, then the bare loop, over and over, so that what else the machine does falls on all of them."""
    ours: dict[int, tuple[LoadSample, ...]] = {}
    bare: dict[int, tuple[LoopSample, ...]] = {}
    with our_load(directory) as load:
        socket = unquote(urlsplit(EmbeddedServer(directory).url).path)
        with bare_loop(socket) as loop:
            for max_concurrency in runs:
                _say(f"{max_concurrency:,} runs at a time, beside the bare loop")
                for _ in range(repetitions):
                    ours[max_concurrency] = (*ours.get(max_concurrency, ()), load.repetition(max_concurrency, steps, seconds=seconds))
                    bare[max_concurrency] = (*bare.get(max_concurrency, ()), loop.repetition(max_concurrency, steps, seconds=seconds))
    return ours, bare


def lines_of(measured: Measurement) -> Iterator[str]:
    """The tables for people."""
    machine = measured.machine
    yield f"{machine.cores} cores ({machine.cpu}), load {machine.load:.1f} before and {measured.load_after:.1f} at the end"
    yield f"{machine.python}; {machine.disk} with {machine.fsync_us:,.0f} us per small write and fdatasync"
    yield f"\nVerified, fenced, fsync-durable steps on a local cluster; runs of {measured.steps_per_run} steps"
    yield _load_table(measured)
    yield "\nCPU us per step, and messages and trips to the store per step"
    yield _cost_table(measured)
    yield from _aim_lines(measured)


def _load_table(measured: Measurement) -> str:
    rows = []
    for runs, samples in measured.ours.items():
        rate, bare, rates = _middle(samples, _rate), _middle(measured.bare[runs], _rate), [sample.steps_per_s for sample in samples]
        p50, p99 = _middle(samples, lambda one: one.p50_ms), _middle(samples, lambda one: one.p99_ms)
        shares = f"{(max(rates) - min(rates)) / rate:.0%}", f"{bare:,.0f}", f"{rate / bare:.2f}"
        rows.append((f"{runs:,}", f"{rate:,.0f}", *shares, f"{p50:.2f} ms", f"{p99:.1f} ms"))
    return table(("runs at a time", "steps/s", "spread", "bare loop", "share", "p50 a step", "p99"), rows)


def _cost_table(measured: Measurement) -> str:
    rows = []
    for runs, samples in measured.ours.items():
        used = {role: _middle(samples, lambda one, role=role: one.cpu_us[role]) for role in samples[0].cpu_us}
        bare = _middle(measured.bare[runs], lambda one: sum(one.cpu_us.values()))
        messages = _middle(samples, lambda one: one.worker_messages + one.store_messages)
        trips = _middle(samples, lambda one: one.store_round_trips)
        actors = [f"{used.get(role, 0.0):,.0f}" for role in ("coordinators", "workers", "server")]
        rows.append((f"{runs:,}", *actors, f"{sum(used.values()):,.0f}", f"{bare:,.0f}", f"{messages:.3f}", f"{trips:.3f}"))
    return table(("runs", "coordinator", "workers", "server", "all", "bare loop", "messages", "trips"), rows)


def _aim_lines(measured: Measurement) -> Iterator[str]:
    yield ""
    for runs, wanted in _AIM_SHARES.items():
        if runs in measured.ours:
            share = _middle(measured.ours[runs], _rate) / _middle(measured.bare[runs], _rate)
            yield f"aim: {wanted} of the bare loop's steps/s at {runs:,} runs at a time: {_met(share >= wanted)} ({share:.2f})"
    if 1 in measured.ours:
        lone = _middle(measured.ours[1], lambda one: one.p50_ms) / 1000 * _middle(measured.bare[1], _rate)
        yield f"aim: p50 of a lone step at most {_AIM_LONE_SHARE} of the bare loop's: {_met(lone <= _AIM_LONE_SHARE)} ({lone:.2f})"


def _met(is_met: bool) -> str:
    return "MET" if is_met else "NOT MET"


def _rate(sample: LoadSample | LoopSample) -> float:
    return sample.steps_per_s


def _middle(samples: Sequence[LoadSample] | Sequence[LoopSample], figure: Callable[..., float]) -> float:
    return statistics.median(figure(sample) for sample in samples)


def _say(what: str) -> None:
    print(f"measuring {what} ...", file=sys.stderr, flush=True)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks throughput",
        description="Steps per second, latency, messages, store round trips and CPU per step of the actor runtime on a local Ray "
        "cluster with a durable store, beside a loop without any feature in the same session; in about five minutes. Best on a "
        "machine that does nothing else.",
    )
    parser.add_argument("--quick", action="store_true", help="one short repetition, up to 1,000 runs at a time")
    parser.add_argument("--runs-at-a-time", nargs="+", type=int, metavar="N", help=f"default: {' '.join(map(str, _RUNS))}")
    parser.add_argument("--steps", type=int, default=10, help="of a run (default 10)")
    parser.add_argument("--repetitions", type=int, default=5, help="of each (default 5)")
    parser.add_argument("--seconds", type=float, default=2.0, help="that a repetition lasts at least (default 2)")
    parser.add_argument("--directory", default=".agentraft", help="whose disk the server writes to (default: .agentraft here)")
    parser.add_argument("--against", metavar="VERSION", help="compare with another checkout or a commit, interleaved")
    parser.add_argument("--json", metavar="FILE", help="write the samples there instead of printing them on the last line")
    return parser


if __name__ == "__main__":
    sys.exit(main())
