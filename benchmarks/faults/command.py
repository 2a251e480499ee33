"""`python -m benchmarks faults`: run fault-injection sweeps and report them as text or JSON."""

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
from benchmarks.faults.scenario import MAX_TRIALS, check_count, key_of
from benchmarks.harness.terminal import progress_on

__all__ = ["main"]

_TRIALS, _QUICK_TRIALS, _LIVE_TRIALS = 400, 50, 20
_MAX_WORKERS = 1_024
_FAILED, _USAGE_ERROR, _INTERRUPTED = 1, 2, 130


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and return its exit code.

    The code is 0 if all predictions and claims hold, 1 if one fails or nothing could be measured,
    and 2 for invalid options.
    """
    args = list(sys.argv[1:] if arguments is None else arguments)
    options = _parser().parse_args(args)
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
    print(f"{trials:,} trials per case, seed {options.seed}, engine {name}\n")
    for text in text_of(findings):
        print(text)
    if options.json:
        options.json.write_bytes(findings.to_json())
        print(f"results: {options.json}")
    return 0 if findings.hold else _FAILED


def _names(options: argparse.Namespace) -> list[str]:
    if not options.report:
        return list(DEFAULT)
    requested = [name for word in options.report for name in word.split(",") if name]
    unknown = [name for name in requested if name not in REPORTS and name != "all"]
    if unknown or not requested:
        raise InvalidConfig(
            f"--report must be one of all, {', '.join(REPORTS)}, got "
            f"{','.join(unknown) or '(nothing)'}."
        )
    return list(REPORTS) if "all" in requested else [name for name in REPORTS if name in requested]


def _narrowed(report: Report, wanted: Sequence[str]) -> Report:
    """Return the report with only the cells that match every NAME=VALUE filter."""
    pairs = [item.partition("=")[::2] for item in wanted]
    cells = tuple(
        cell
        for cell in report.cells
        if all(str(cell.at.get(name)) == value for name, value in pairs)
    )
    if not cells:
        available = "; ".join(
            sorted({f"{name}={value}" for cell in report.cells for name, value in cell.at.items()})
        )
        raise InvalidConfig(
            f"--only {' '.join(wanted)} matches no case of report {report.name!r}. Choose from: "
            f"{available}"
        )
    return replace(report, cells=cells)


def _check(options: argparse.Namespace) -> None:
    """Raise InvalidConfig for invalid or conflicting options."""
    if options.trials is not None:
        check_count("--trials", options.trials, 1, MAX_TRIALS)
    check_count("--workers", options.workers, 1, _MAX_WORKERS)
    key_of(options.seed)
    if (options.provider or options.model or options.base_url) and not options.live:
        raise InvalidConfig(
            "--provider, --model and --base-url select a real verifier and require --live."
        )
    if sum((options.cluster, options.live, options.workers > 1)) > 1:
        raise InvalidConfig("--cluster, --live and --workers are mutually exclusive. Choose one.")
    if options.address and not options.cluster:
        raise InvalidConfig("--address requires --cluster.")
    if options.json is not None:
        _check_writable(options.json)


def _check_writable(path: Path) -> None:
    """Raise InvalidConfig if the results file is not writable, before any trial runs."""
    existed = path.exists()
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab"):
            pass
        if not existed:
            path.unlink()
    except OSError as error:
        raise InvalidConfig(f"cannot write results to {path}: {error}") from None


@contextmanager
def _engine(options: argparse.Namespace) -> Iterator[Engine]:
    """Yield the engine that runs the trials: a cluster or this process."""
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
            "Measure how much AgentRaft helps when agents and verifiers err at known rates. Every "
            "trial is a run on the evaluation engine. Each result is compared with a formula, and "
            "the exit code is 1 if they disagree."
        ),
        epilog="reports: " + ", ".join(REPORTS) + "; benchmarks/README.md explains them",
    )
    measurement = parser.add_argument_group("measurement")
    measurement.add_argument(
        "--report",
        action="append",
        metavar="NAMES",
        help=f"comma-separated report names, or all (default {','.join(DEFAULT)})",
    )
    measurement.add_argument(
        "--only",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="run only the matching cases, for example steps=10",
    )
    measurement.add_argument(
        "--trials",
        type=int,
        metavar="N",
        help=f"trials per case (default {_TRIALS}, or {_LIVE_TRIALS} with --live)",
    )
    measurement.add_argument("--quick", action="store_true", help=f"{_QUICK_TRIALS} trials")
    measurement.add_argument("--seed", type=int, default=1234, help="random seed (default 1234)")
    where = parser.add_argument_group("execution")
    where.add_argument(
        "--workers", type=int, default=1, metavar="N", help="number of local processes (default 1)"
    )
    where.add_argument(
        "--cluster",
        action="store_true",
        help="run the trials on a Ray cluster",
    )
    where.add_argument(
        "--address",
        help="address of the Ray cluster (default: RAY_ADDRESS, or a new local cluster)",
    )
    live = parser.add_argument_group("a real verifier")
    live.add_argument(
        "--live",
        action="store_true",
        help="measure a real verifier on generated texts, and print its results by error type",
    )
    live.add_argument(
        "--provider",
        help=(
            "bedrock, openai, anthropic, gemini, or none to use only rules (default: detected "
            "from the environment)"
        ),
    )
    live.add_argument("--model", help="the provider's model")
    live.add_argument(
        "--base-url",
        metavar="URL",
        help="URL of a server with the provider's API, such as a self-hosted model or a gateway",
    )
    live.add_argument(
        "--confusion-samples",
        type=int,
        default=20,
        metavar="N",
        help="texts per error type (default 20)",
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to FILE")
    return parser
