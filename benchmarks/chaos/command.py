"""`python -m benchmarks chaos`: does everything hold while processes are killed? The options, a
plan, its report.
"""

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
from benchmarks.terminal import paragraph

__all__ = ["main"]

_FAULTS, _RUNS, _KILLS, _CASCADE_RUNS = 1_000, 2_000, 100, 1_000
_QUICK_FAULTS, _QUICK_RUNS, _QUICK_KILLS, _QUICK_CASCADE_RUNS = 30, 150, 9, 100
_BROKEN_S, _QUICK_BROKEN_S = 12.0, 5.0


def main(arguments: Sequence[str] | None = None) -> int:
    """The program; 0 when all that must hold held, 1 otherwise."""
    options = _parser().parse_args(arguments)
    directory = Path(tempfile.mkdtemp(prefix="chaos-", dir=options.directory))
    found, lines, short = _carried_out(options, directory)
    print("\n".join(lines), flush=True)
    if options.json:
        Path(options.json).write_bytes(msgspec.json.format(msgspec.json.encode(found)) + b"\n")
    if short:
        print(f"what is left of it: {directory}", file=sys.stderr)
        return 1
    shutil.rmtree(directory)
    return 0


def _carried_out(
    options: argparse.Namespace, directory: Path
) -> tuple[msgspec.Struct, list[str], list[str]]:
    """(findings, the report, what did not hold) of the chosen plan."""

    def tell(text: str) -> None:
        print(text, flush=True)

    quick = options.quick
    if options.plan == "cascade":
        runs = options.runs or (_QUICK_CASCADE_RUNS if quick else _CASCADE_RUNS)
        played = cascade.play(
            directory, runs=runs, broken_s=_QUICK_BROKEN_S if quick else _BROKEN_S, tell=tell
        )
        short = cascade.shortfalls(played)
        return (
            played,
            [
                *cascade.lines(played),
                *(paragraph(f"NOT AS IT MUST BE: {one}", "  ") for one in short),
            ],
            short,
        )
    if options.plan == "kill9":
        kills = options.faults or (_QUICK_KILLS if quick else _KILLS)
        found = asyncio.run(kill9.run_kills(directory, kills=kills, seed=options.seed, tell=tell))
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
            tell=tell,
        )
    return found, list(campaign.lines(found)), campaign.shortfalls(found)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks chaos",
        description=(
            "Keeps runs under way while a plan of faults strikes, then judges the logs and an "
            "outside tally of executions: no run lost, no commit lost, doubled or unverified, no "
            "committed step run again. Plans: cluster (SIGKILL of every kind of process, a "
            "coordinator that wakes up after it was replaced, a store that stalls, steps that "
            "die, hang, return 10 MB or raise what does not pickle), kill9 (one process and its "
            "embedded server), cascade (one step of many runs breaks)."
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
        help=f"that hit work in flight (default {_FAULTS:,}; of kill9 {_KILLS})",
    )
    parser.add_argument(
        "--runs", type=int, help=f"at least (default {_RUNS:,}; of cascade {_CASCADE_RUNS:,})"
    )
    parser.add_argument(
        "--verifiers", type=int, choices=(1, 2), default=1, help="of the plan cluster (default 1)"
    )
    parser.add_argument("--seed", type=int, default=1, help="of the plan (default 1)")
    parser.add_argument(
        "--quick",
        action="store_true",
        help="a small one: 3 minutes on a cluster, half a minute otherwise",
    )
    parser.add_argument(
        "--directory",
        default=None,
        help="where the data directory goes (default: the system's temporary one)",
    )
    parser.add_argument("--json", metavar="FILE", help="write the findings there")
    return parser
