"""`python -m benchmarks` and `python -m benchmarks faults`: the options, the sweep, tables and
JSON.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from agentraft_ray.errors import AgentRaftError, InvalidConfig, VerifierUnavailable
from benchmarks.faults.measure import Engine, local_counts, measure
from benchmarks.faults.reports import DEFAULT, REPORTS, Report, findings_of, text_of
from benchmarks.faults.scenario import TRIALS_MAX, check_count, key_of
from benchmarks.terminal import progress_on

__all__ = ["main"]

_TRIALS, _QUICK_TRIALS, _LIVE_TRIALS = 400, 50, 20
_WORKERS_MAX = 1_024
_FAILED, _USAGE_ERROR, _INTERRUPTED = 1, 2, 130


def main(arguments: Sequence[str] | None = None) -> int:
    """The program: 0 when formulas and claims hold, 1 when one does not or nothing could be
    measured, 2 for options that cannot be.
    """
    words = list(sys.argv[1:] if arguments is None else arguments)
    if words[:1] == ["agents"]:
        from benchmarks.agents.command import main as main_of_agents  # noqa: PLC0415 - the runtime only where it is used

        return main_of_agents(words[1:])
    options = _parser().parse_args(words)
    try:
        return _run(options)
    except VerifierUnavailable as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return _FAILED
    except AgentRaftError as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return _USAGE_ERROR
    except KeyboardInterrupt:
        print("\nbenchmarks: stopped", file=sys.stderr)
        return _INTERRUPTED


def _run(options: argparse.Namespace) -> int:
    _check(options)
    reports = [_narrowed(REPORTS[name], options.only) for name in _names(options)]
    trials = options.trials or (
        _QUICK_TRIALS if options.quick else _LIVE_TRIALS if options.live else _TRIALS
    )
    if options.live:
        from benchmarks.faults.live import run_live  # noqa: PLC0415 - the runtime and providers only where they are used

        return run_live(options, reports, trials)
    scenarios = [cell.scenario for report in reports for cell in report.cells]
    with _engine(options) as engine, progress_on("trials") as progress:
        counts = measure(
            scenarios,
            seed=options.seed,
            trials=trials,
            engine=engine,
            workers=options.workers,
            progress=progress,
        )
    name = "cluster" if options.cluster else "local"
    findings = findings_of(reports, counts, seed=options.seed, trials=trials, engine=name)
    print(f"{trials:,} trials a case, seed {options.seed}, engine {name}\n")
    for text in text_of(findings):
        print(text)
    if options.json:
        options.json.write_bytes(findings.to_json())
        print(f"figures: {options.json}")
    return 0 if findings.hold else _FAILED


def _names(options: argparse.Namespace) -> list[str]:
    if not options.report:
        return list(DEFAULT)
    asked = [name for word in options.report for name in word.split(",") if name]
    unknown = [name for name in asked if name not in REPORTS and name != "all"]
    if unknown or not asked:
        raise InvalidConfig(
            f"--report {','.join(unknown) or '(nothing)'}: there is no such report; there are "
            f"all, {', '.join(REPORTS)}"
        )
    return list(REPORTS) if "all" in asked else [name for name in REPORTS if name in asked]


def _narrowed(report: Report, wanted: Sequence[str]) -> Report:
    """The cells of a report with the coordinates that were asked for."""
    pairs = [one.partition("=")[::2] for one in wanted]
    cells = tuple(
        cell
        for cell in report.cells
        if all(str(cell.at.get(name)) == value for name, value in pairs)
    )
    if not cells:
        there = "; ".join(
            sorted({f"{name}={value}" for cell in report.cells for name, value in cell.at.items()})
        )
        raise InvalidConfig(
            f"--only {' '.join(wanted)}: no case of report {report.name!r} is there; it has {there}"
        )
    return replace(report, cells=cells)


def _check(options: argparse.Namespace) -> None:
    """Raise InvalidConfig for options that cannot be, or do not go together."""
    if options.trials is not None:
        check_count("--trials", options.trials, 1, TRIALS_MAX)
    check_count("--workers", options.workers, 1, _WORKERS_MAX)
    key_of(options.seed)
    if (options.provider or options.model or options.base_url) and not options.live:
        raise InvalidConfig(
            "--provider, --model and --base-url choose a real verifier, which is measured with "
            "--live"
        )
    if sum((options.cluster, options.live, options.workers > 1)) > 1:
        raise InvalidConfig(
            "--cluster, --live and --workers are different ways to make trials: choose one"
        )
    if options.address and not options.cluster:
        raise InvalidConfig("--address names a Ray cluster for --cluster")
    if options.json is not None:
        _check_writable(options.json)


def _check_writable(path: Path) -> None:
    """Raise InvalidConfig where a result could not be written in the end."""
    was_there = path.exists()
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab"):
            pass
        if not was_there:
            path.unlink()
    except OSError as error:
        raise InvalidConfig(f"results cannot be written to {path}: {error}") from None


@contextmanager
def _engine(options: argparse.Namespace) -> Iterator[Engine]:
    """What makes the trials."""
    if options.cluster:
        from benchmarks.faults.cluster import on_cluster  # noqa: PLC0415 - Ray only where it is used

        with on_cluster(options.address) as engine:
            yield engine
    else:
        yield local_counts


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks [faults]",
        description=(
            "What the layer buys where agents and verifiers err at known rates. Every trial is a "
            "run on the evaluation engine; every figure is printed beside what a formula says, "
            "and a disagreement ends the program with exit code 1. Real agents in place of "
            "simulated ones: python -m benchmarks faults agents --help"
        ),
        epilog="reports: " + ", ".join(REPORTS) + "; benchmarks/README.md explains them",
    )
    what = parser.add_argument_group("what is measured")
    what.add_argument(
        "--report",
        action="append",
        metavar="NAMES",
        help=f"names with commas between, or all (default {','.join(DEFAULT)})",
    )
    what.add_argument(
        "--only",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="cases of that place alone, for instance steps=10",
    )
    what.add_argument(
        "--trials",
        type=int,
        metavar="N",
        help=f"of every case (default {_TRIALS}; with --live {_LIVE_TRIALS})",
    )
    what.add_argument("--quick", action="store_true", help=f"{_QUICK_TRIALS} trials")
    what.add_argument("--seed", type=int, default=1234, help="of all random draws (default 1234)")
    where = parser.add_argument_group("where trials are made")
    where.add_argument(
        "--workers", type=int, default=1, metavar="N", help="processes of this machine (default 1)"
    )
    where.add_argument(
        "--cluster",
        action="store_true",
        help="through live coordinators, workers and verifiers on a Ray cluster",
    )
    where.add_argument(
        "--address", help="of the Ray cluster (default RAY_ADDRESS, else one is started here)"
    )
    live = parser.add_argument_group("a real verifier")
    live.add_argument(
        "--live",
        action="store_true",
        help="measure a real verifier on texts, with a table of what it says to which error",
    )
    live.add_argument(
        "--provider",
        help=(
            "bedrock, openai, anthropic, gemini, or none for rules alone (default: what the "
            "environment names)"
        ),
    )
    live.add_argument("--model", help="the provider's model")
    live.add_argument(
        "--base-url",
        metavar="URL",
        help="of a server that speaks the provider's protocol: a model of your own, a gateway",
    )
    live.add_argument(
        "--confusion-samples",
        type=int,
        default=20,
        metavar="N",
        help="texts of every class (default 20)",
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures there")
    return parser
