"""`python -m benchmarks chaos`: check the guarantees while processes are being killed."""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import msgspec

from benchmarks.chaos import campaign, cascade, kill9
from benchmarks.harness.terminal import paragraph

__all__ = ["main"]

_FAULTS, _RUNS, _KILLS, _CASCADE_RUNS = 1_000, 2_000, 100, 1_000
_QUICK_FAULTS, _QUICK_RUNS, _QUICK_KILLS, _QUICK_CASCADE_RUNS = 30, 150, 9, 100
_BROKEN_S, _QUICK_BROKEN_S = 12.0, 5.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the selected chaos plan. Return 0 if all requirements hold, otherwise 1."""
    options = _parser().parse_args(arguments)
    directory = Path(tempfile.mkdtemp(prefix="chaos-", dir=options.directory))
    found, lines, short = _run_plan(options, directory)
    print("\n".join(lines), flush=True)
    if options.json:
        Path(options.json).write_bytes(msgspec.json.format(msgspec.json.encode(found)) + b"\n")
    if short:
        print(f"the data was kept for inspection in {directory}", file=sys.stderr)
        return 1
    shutil.rmtree(directory)
    return 0


def _run_plan(
    options: argparse.Namespace, directory: Path
) -> tuple[msgspec.Struct, list[str], list[str]]:
    """Run the selected plan, and return its findings, report lines and failed requirements."""

    def log(text: str) -> None:
        print(text, flush=True)

    quick = options.quick
    if options.plan == "cascade":
        runs = options.runs or (_QUICK_CASCADE_RUNS if quick else _CASCADE_RUNS)
        played = cascade.play(
            directory, runs=runs, broken_s=_QUICK_BROKEN_S if quick else _BROKEN_S, log=log
        )
        short = cascade.shortfalls(played)
        return (
            played,
            [
                *cascade.lines(played),
                *(paragraph(f"FAILED: {item}", "  ") for item in short),
            ],
            short,
        )
    if options.plan == "kill9":
        kills = options.faults or (_QUICK_KILLS if quick else _KILLS)
        found = asyncio.run(kill9.run_kills(directory, kills=kills, seed=options.seed, log=log))
    else:
        count, runs = (
            options.faults or (_QUICK_FAULTS if quick else _FAULTS),
            options.runs or (_QUICK_RUNS if quick else _RUNS),
        )
        found = campaign.run_campaign(
            directory,
            count=count,
            runs=runs,
            seed=options.seed,
            verifiers=options.verifiers,
            log=log,
        )
    return found, list(campaign.lines(found)), campaign.shortfalls(found)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks chaos",
        description=(
            "Inject faults while runs are in progress, then audit the logs against an independent "
            "tally of executions. No run may be lost, no commit may be lost, duplicated or "
            "unverified, and no committed step may run again. Plans: cluster (SIGKILL of every "
            "kind of process, a coordinator that wakes up after it was replaced, a stalled store, "
            "and steps that die, hang, return 10 MB or raise unpicklable errors), kill9 (one "
            "process and its embedded server), cascade (one step breaks in many runs)."
        ),
    )
    parser.add_argument(
        "--plan",
        choices=("cluster", "kill9", "cascade"),
        default="cluster",
        help="(default cluster)",
    )
    parser.add_argument(
        "--faults",
        type=int,
        help=(
            f"number of faults that must hit in-flight work (default {_FAULTS:,}; {_KILLS} for "
            "kill9)"
        ),
    )
    parser.add_argument(
        "--runs",
        type=int,
        help=f"minimum number of runs (default {_RUNS:,}; {_CASCADE_RUNS:,} for cascade)",
    )
    parser.add_argument(
        "--verifiers",
        type=int,
        choices=(1, 2),
        default=1,
        help="number of verifier actors in the cluster plan (default 1)",
    )
    parser.add_argument(
        "--seed", type=int, default=1, help="random seed for the faults (default 1)"
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run a short campaign: 3 minutes for cluster, 30 seconds for other plans",
    )
    parser.add_argument(
        "--directory",
        default=None,
        help="parent of the data directory (default: the system's temporary directory)",
    )
    parser.add_argument("--json", metavar="FILE", help="write the findings to FILE")
    return parser
