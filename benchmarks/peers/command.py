"""`python -m benchmarks peers`: the same chain of trivial steps in LangGraph, in DBOS and here, each in a process of its own."""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec

from benchmarks.environments import PEERS, ROOT, installed, make, python_of
from benchmarks.figures_file import write_figures
from benchmarks.machine import Machine, describe_machine
from benchmarks.peers.postgres import PostgresUnavailable, find_postgres, postgres_server
from benchmarks.terminal import paragraph, table

__all__ = [
    "OURS",
    "SYSTEMS",
    "Answer",
    "Comparison",
    "Figures",
    "main",
    "promise_of",
    "ratio_at",
    "ratio_of_bests",
    "reasons_to_skip",
    "report",
]

COMMON_RUNS = 64  # the number of runs at a time at which all are compared, beside everybody's own best one
OURS = "AgentRaft"
_RUNS = (1, 16, COMMON_RUNS, 256)
_OURS_RUNS = (1_000, 2_000)  # ours alone: the peers are at their best with fewer, and a round of them would take minutes
_PROBE_S_MAX = 900
_STORES = ("none", "memory", "sqlite", "postgres")
_CALLS_AIMS = {1: 2, COMMON_RUNS: 10}  # by runs at a time: recorded calls a second / the steps a second of the best that is durable
_DURABLE = ("sqlite", "postgres")
_LOAD_PER_CORE_MAX = 3.0  # one peer and its server make about one per core, our actors two
_PROGRAMS = "benchmarks.peers.programs"
_PLAIN = str.maketrans(" ", "-", "()")


class System(msgspec.Struct, frozen=True):
    """One way to run the chain: a program and what it stores in. `needs` = the distributions without which it is skipped.

    `calls`: it is one step that makes recorded calls.
    """

    name: str
    store: str
    module: str
    needs: tuple[str, ...] = ()
    calls: bool = False

    @property
    def label(self) -> str:
        if self.name == OURS:
            return f"{OURS} (calls)" if self.calls else OURS
        return f"{self.name} ({self.store})"


SYSTEMS = (
    System(OURS, "", f"{_PROGRAMS}.agentraft_chain"),
    System(OURS, "", f"{_PROGRAMS}.agentraft_calls", calls=True),
    System("LangGraph", "none", f"{_PROGRAMS}.langgraph_chain", ("langgraph",)),
    System("LangGraph", "memory", f"{_PROGRAMS}.langgraph_chain", ("langgraph",)),
    System("LangGraph", "sqlite", f"{_PROGRAMS}.langgraph_chain", ("langgraph", "langgraph-checkpoint-sqlite")),
    System("LangGraph", "postgres", f"{_PROGRAMS}.langgraph_chain", ("langgraph", "langgraph-checkpoint-postgres", "psycopg")),
    System("DBOS", "sqlite", f"{_PROGRAMS}.dbos_chain", ("dbos",)),
    System("DBOS", "postgres", f"{_PROGRAMS}.dbos_chain", ("dbos", "psycopg")),
)


class Answer(msgspec.Struct, frozen=True):
    """What a program found at one number of runs at a time: one figure a repetition, and the settings that it read back."""

    steps_per_s: tuple[float, ...]
    settings: dict[str, str]

    @property
    def median(self) -> float:
        return statistics.median(self.steps_per_s)

    @property
    def spread(self) -> float:
        """(fastest - slowest repetition) / median."""
        return (max(self.steps_per_s) - min(self.steps_per_s)) / self.median


class Figures(msgspec.Struct, frozen=True):
    """One system at every number of runs at a time that was measured; never empty."""

    system: System
    by_runs: dict[int, Answer]

    @property
    def best_runs(self) -> int:
        """The number of runs at a time with the highest median."""
        return max(self.by_runs, key=lambda runs: self.by_runs[runs].median)

    @property
    def best(self) -> Answer:
        return self.by_runs[self.best_runs]

    @property
    def promise(self) -> str:
        """What survives, as its settings say."""
        return promise_of(self.system.store, self.best.settings)


class Comparison(msgspec.Struct, frozen=True):
    """Everything that one call of the program found; the JSON that it writes. `missing` = why a system has no figures."""

    machine: Machine
    load_after: float
    seconds: float
    steps_per_run: int
    figures: tuple[Figures, ...]
    missing: dict[str, str]

    @property
    def ours(self) -> Figures | None:
        return self._ours(OURS)

    @property
    def calls(self) -> Figures | None:
        return self._ours(f"{OURS} (calls)")

    def _ours(self, label: str) -> Figures | None:
        return next((one for one in self.figures if one.system.label == label), None)


def ratio_of_bests(ours: Figures | None, theirs: Figures) -> float | None:
    """Our throughput / theirs, each at its own best number of runs at a time; None without ours, and for ours itself."""
    return None if ours is None or theirs.system.name == OURS else ours.best.median / theirs.best.median


def ratio_at(runs: int, ours: Figures | None, theirs: Figures) -> float | None:
    """Our throughput / theirs at the same number of runs at a time; None where either was not measured there, and for ours itself."""
    if ours is None or theirs.system.name == OURS or runs not in ours.by_runs or runs not in theirs.by_runs:
        return None
    return ours.by_runs[runs].median / theirs.by_runs[runs].median


def promise_of(store: str, settings: Mapping[str, str]) -> str:
    """What a finished step survives, as the settings that were read back say; "?" where they say too little."""
    match store:
        case "none":
            return "nothing (it is not stored)"
        case "memory":
            return "nothing (it is in the process)"
        case "sqlite":
            return _sqlite_promise(settings.get("journal_mode", ""), settings.get("synchronous", ""))
        case "postgres":
            return _postgres_promise(settings.get("fsync", ""), settings.get("synchronous_commit", ""))
        case _:
            durability = settings.get("durability", "")
            return _POWER if durability == "fsync" else durability or "?"


_POWER = "kill -9 and a power cut (fsync)"
_PROCESS = "kill -9, no power cut"


def _sqlite_promise(journal: str, synchronous: str) -> str:
    """https://www.sqlite.org/pragma.html#pragma_synchronous: 0 OFF and 1 NORMAL may lose commits; 2 FULL syncs every commit, but with a
    rollback journal not the removal of the journal, which is what commits; 3 EXTRA syncs that too."""
    match synchronous:
        case "0" | "1":
            return _PROCESS
        case "2":
            return _POWER if journal == "wal" else "kill -9; a power cut but for the last commit"
        case "3":
            return _POWER
        case _:
            return "?"


def _postgres_promise(fsync: str, synchronous_commit: str) -> str:
    """https://www.postgresql.org/docs/current/runtime-config-wal.html: without fsync the operating system may not crash; with
    synchronous_commit off even a crash of the server takes the last moments."""
    if not fsync or not synchronous_commit:
        return "?"
    if synchronous_commit == "off":
        return "kill -9 of the client only"
    return _POWER if fsync == "on" else _PROCESS


class _Plan(msgspec.Struct, frozen=True):
    """What one call of the program was asked to do."""

    python: Path
    runs_at_a_time: tuple[int, ...]
    ours_at: tuple[int, ...]
    steps: int
    repetitions: int
    seconds: float


def main(arguments: Sequence[str] | None = None) -> int:
    """The program; 0 when everything that is installed could be measured, 1 when one broke."""
    options = _parser().parse_args(arguments)
    if options.install:
        make(PEERS)
    runs = tuple(options.runs_at_a_time or ((16, COMMON_RUNS) if options.quick else _RUNS))
    repetitions, seconds = (1, 0.5) if options.quick else (options.repetitions, options.seconds)
    ours_at = () if options.quick or options.runs_at_a_time else _OURS_RUNS
    plan = _Plan(python_of(PEERS.place), runs, ours_at, options.steps, repetitions, seconds)
    chosen = [one for one in SYSTEMS if one.name.lower() in options.only and (one.name == OURS or one.store in options.store)]
    missing = reasons_to_skip(chosen, installed(PEERS.place))
    for label, reason in missing.items():
        print(f"benchmarks: {label} is skipped: {reason}", file=sys.stderr)
    base = Path(options.directory).resolve()
    base.mkdir(parents=True, exist_ok=True)
    started = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="peers-", dir=base) as work:
        Path(work).chmod(0o711)  # Postgres runs as another user when we are root, and must come through
        machine = describe_machine(Path(work))
        measurable = [one for one in chosen if one.label not in missing]
        figures, broken = _measure_all(plan, measurable, Path(work))
    taken = time.perf_counter() - started
    found = Comparison(machine, os.getloadavg()[0], taken, plan.steps, figures, missing | broken)
    print("\n".join(report(found)))
    write_figures(found, options.json)
    return 1 if broken else 0


def reasons_to_skip(systems: Iterable[System], there: Mapping[str, str]) -> dict[str, str]:
    """Why some of the systems cannot be measured here, in one line each, by their labels."""
    reasons = {}
    try:
        find_postgres()
        postgres = ""
    except PostgresUnavailable as error:
        postgres = str(error)
    for one in systems:
        absent = [name for name in one.needs if name not in there]
        if absent:
            reasons[one.label] = f"{', '.join(absent)} not installed: run make peers-env, or add --install"
        elif one.store == "postgres" and postgres:
            reasons[one.label] = postgres
    return reasons


def _measure_all(plan: _Plan, systems: Sequence[System], work: Path) -> tuple[tuple[Figures, ...], dict[str, str]]:
    """The figures, and what broke. All systems at one number of runs follow each other, so that they see the same machine."""
    answers: dict[System, dict[int, Answer]] = {one: {} for one in systems}
    broken: dict[str, str] = {}
    for runs in (*plan.runs_at_a_time, *plan.ours_at):
        for one in systems:
            if one.label in broken or (one.name != OURS and runs not in plan.runs_at_a_time):
                continue
            print(f"measuring {one.label} at {runs:,} ...", file=sys.stderr, flush=True)
            directory = work / f"{one.label}-{runs}".lower().translate(_PLAIN)
            directory.mkdir(mode=0o711)
            try:
                answers[one][runs] = _measure(plan, one, runs, directory)
            except PostgresUnavailable as error:
                broken[one.label] = str(error)
            except (subprocess.CalledProcessError, subprocess.TimeoutExpired, msgspec.DecodeError, IndexError) as error:
                broken[one.label] = f"broke at {runs:,} runs: {error}"
    return tuple(Figures(one, found) for one, found in answers.items() if found), broken


def _measure(plan: _Plan, system: System, runs: int, directory: Path) -> Answer:
    """One process, on a database of its own that is gone afterwards."""
    with ExitStack() as stack:
        where = str(directory / "database.db" if system.store == "sqlite" else directory)
        if system.store == "postgres":
            where = stack.enter_context(postgres_server(directory))
        asked: dict[str, object] = {"runs_at_a_time": runs, "steps": plan.steps, "repetitions": plan.repetitions, "seconds": plan.seconds}
        asked |= {"store": system.store, "where": where}
        python = sys.executable if system.name == OURS else str(plan.python)
        command = [python, "-m", system.module, msgspec.json.encode(asked).decode()]
        done = subprocess.run(  # noqa: S603 - our own arguments, no shell
            command, stdout=subprocess.PIPE, env=_environment(system, directory), timeout=_PROBE_S_MAX, check=True
        )
    return msgspec.json.decode(done.stdout.splitlines()[-1], type=Answer)


def _environment(system: System, directory: Path) -> dict[str, str]:
    """Ours as it is; the peers see this repository for the closed loop, none of our packages, and report to nobody."""
    if system.name == OURS:
        paths = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        return {**os.environ, "PYTHONPATH": paths, "AGENTRAFT_HOME": str(directory)}  # on the disk that the others get
    return {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONNOUSERSITE": "1", "LANGSMITH_TRACING": "false", "LANGCHAIN_TRACING_V2": "false"}


def _parser() -> argparse.ArgumentParser:
    names = sorted({one.name.lower() for one in SYSTEMS})
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks peers",
        description="Runs of 10 trivial steps in LangGraph (durability sync), in DBOS and here, one after another on this machine: steps "
        "per second, each at its own best number of runs at a time and all at 64, the ratios, and what each promises to survive. About "
        "20 minutes. The peers run in an environment of their own (make peers-env, or --install); what is not installed is skipped.",
    )
    parser.add_argument("--quick", action="store_true", help="one short repetition at 16 and 64 runs: a minute, rough")
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="NAME", help=f"some of: {', '.join(names)}")
    parser.add_argument(
        "--store", nargs="+", choices=_STORES, default=list(_STORES), metavar="NAME", help=f"the peers' stores: {', '.join(_STORES)}"
    )
    parser.add_argument("--runs-at-a-time", nargs="+", type=int, metavar="N", help=f"default: {' '.join(map(str, _RUNS))}")
    parser.add_argument("--steps", type=int, default=10, help="of a run (default 10)")
    parser.add_argument("--repetitions", type=int, default=3, help="of each (default 3)")
    parser.add_argument("--seconds", type=float, default=2.0, help="that a repetition lasts at least, in whole rounds (default 2)")
    parser.add_argument("--install", action="store_true", help="first make the peers' environment; needs a package index")
    parser.add_argument("--directory", default="build/peers", help="whose disk the databases write to (default: build/peers here)")
    parser.add_argument("--json", metavar="FILE", help="write the samples there instead of printing them on the last line")
    return parser


def report(found: Comparison) -> Iterator[str]:
    """The comparison for people, in 80 columns."""
    machine = found.machine
    yield paragraph(f"{machine.cores} cores ({machine.cpu}), load {machine.load:.1f} before and {found.load_after:.1f} at the end", "  ")
    yield f"{machine.python}; {machine.disk} with {machine.fsync_us:,.0f} us per fdatasync; measured in {found.seconds:,.0f} s"
    if max(machine.load, found.load_after) > machine.cores * _LOAD_PER_CORE_MAX:
        yield paragraph("others used this machine while it was measured: these figures say little, measure again when it is free")
    yield f"\nSteps per second in runs of {found.steps_per_run} trivial steps, medians"
    yield paragraph(
        f"{OURS} also judges every step and fences its log; the others record what a step returned. Compare the ratios, not the figures. "
        "ours: our steps per second over its."
    )
    rows = [_row(one, found) for one in found.figures if not one.system.calls]
    common = f"at {COMMON_RUNS}"
    yield "\n" + table(("", "best", "runs", "ours", common, "ours"), rows)
    yield from _call_lines(found)
    yield "\nA finished step survives (by the settings that each one read back)"
    for one in found.figures:
        settings = ", ".join(f"{name} {value}" for name, value in one.best.settings.items()) or "none stated"
        yield paragraph(f"  {one.system.label}: {one.promise}; {settings}", "    ")
    yield from (paragraph(f"  {label}: {reason}", "    ") for label, reason in found.missing.items())


def _call_lines(found: Comparison) -> Iterator[str]:
    """Recorded calls a second, and the quotient of those and the steps a second of everybody else."""
    ours = found.calls
    if ours is None:
        return
    yield "\n" + paragraph(
        f"Recorded calls per second: one step here that makes {found.steps_per_run} of them, in one process, beside the steps of the others"
    )
    others = [one for one in found.figures if one.system.name != OURS]
    rows = []
    for one in (ours, *others):
        rates = [f"{one.by_runs[runs].median:,.0f}" if runs in one.by_runs else "-" for runs in _CALLS_AIMS]
        ratios = [_times(ratio_at(runs, ours, one)) for runs in _CALLS_AIMS]
        rows.append((one.system.label, *(text for pair in zip(rates, ratios, strict=True) for text in pair)))
    yield "\n" + table(("", *(text for runs in _CALLS_AIMS for text in (f"at {runs}", "ours"))), rows)
    for runs, aim in _CALLS_AIMS.items():
        known = [ratio_at(runs, ours, one) for one in others if one.system.store in _DURABLE]
        if quotients := [one for one in known if one is not None]:
            verdict = "MET" if min(quotients) >= aim else "NOT MET"
            yield f"  aim: {aim} times the best that is stored, at {runs}: {verdict} ({_times(min(quotients))})"


def _row(one: Figures, found: Comparison) -> tuple[str, ...]:
    common = one.by_runs.get(COMMON_RUNS)
    best, at_common = _times(ratio_of_bests(found.ours, one)), _times(ratio_at(COMMON_RUNS, found.ours, one))
    median = f"{common.median:,.0f}" if common else "-"
    return (one.system.label, f"{one.best.median:,.0f}", f"{one.best_runs:,}", best, median, at_common)


def _times(ratio: float | None) -> str:
    if ratio is None:
        return "-"
    return f"{ratio:.1f}x" if ratio >= 1 else f"{ratio:.2f}x"
