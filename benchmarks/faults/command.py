"""`python -m benchmarks faults`: run fault-injection sweeps and report them as text or JSON."""

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace

import click

from agentraft_ray.errors import InvalidConfig
from benchmarks.faults.cluster import on_cluster
from benchmarks.faults.live import LIVE_REPORTS, model_verifier, run_live
from benchmarks.faults.measure import local_counts, measure
from benchmarks.faults.reports import DEFAULT, REPORTS, Report, findings_of, text_of
from benchmarks.faults.scenario import MAX_TRIALS, key_of
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import progress_on

_TRIALS, _LIVE_TRIALS = 400, 20


@benchmark(quick={"trials": 50}, is_timed=False)
@click.option(
    "--report",
    "names",
    multiple=True,
    metavar="NAMES",
    show_default=",".join(DEFAULT),
    help=f"Comma-separated reports: all, {', '.join(REPORTS)}.",
)
@click.option(
    "--only",
    multiple=True,
    metavar="NAME=VALUE",
    help="Run only the matching cases, for example steps=10.",
)
@click.option(
    "--trials",
    type=click.IntRange(1, MAX_TRIALS),
    show_default=f"{_TRIALS}, or {_LIVE_TRIALS} with --live",
    help="Trials per case.",
)
@options.seed(default=1234)
@options.workers(default=1)
@click.option("--cluster", is_flag=True, help="Run the trials on a Ray cluster.")
@click.option(
    "--address",
    show_default="RAY_ADDRESS, or a new local cluster",
    help="Address of the Ray cluster.",
)
@click.option("--live", is_flag=True, help="Measure a real verifier on generated texts.")
@click.option(
    "--provider",
    show_default="detected from the environment",
    help="bedrock, openai, anthropic, gemini, or none to use only rules.",
)
@click.option("--model", help="The provider's model.")
@click.option("--base-url", metavar="URL", help="A server or gateway with the provider's API.")
@click.option(
    "--confusion-samples",
    type=click.IntRange(1, 10_000),
    default=20,
    help="Texts per error type with --live.",
)
def main(
    names: Sequence[str],
    only: Sequence[str],
    trials: int | None,
    seed: int,
    workers: int,
    cluster: bool,
    address: str | None,
    live: bool,
    provider: str | None,
    model: str | None,
    base_url: str | None,
    confusion_samples: int,
) -> Results:
    """Measure how much AgentRaft helps when agents and verifiers err at known rates.

    Every trial is a run on the evaluation engine. Each result is compared with a formula, and the
    exit code is 1 if they disagree. benchmarks/faults/__init__.py explains the method.
    """
    key_of(seed)
    if (provider or model or base_url) and not live:
        raise InvalidConfig(
            "--provider, --model and --base-url select a real verifier and require --live."
        )
    if sum((cluster, live, workers > 1)) > 1:
        raise InvalidConfig("--cluster, --live and --workers are mutually exclusive. Choose one.")
    if address and not cluster:
        raise InvalidConfig("--address requires --cluster.")
    reports = [_narrowed(REPORTS[name], only) for name in _names(names, live=live)]
    trials = trials or (_LIVE_TRIALS if live else _TRIALS)
    if live:
        verifier = model_verifier(provider, model, base_url)
        work = run_live(verifier, reports, trials=trials, samples=confusion_samples, seed=seed)
        return Results(asyncio.run(work))
    scenarios = [cell.scenario for report in reports for cell in report.cells]
    with (
        on_cluster(address) if cluster else nullcontext(local_counts) as engine,
        progress_on("trials") as progress,
    ):
        counts = measure(
            scenarios, seed=seed, trials=trials, engine=engine, workers=workers, progress=progress
        )
    name = "cluster" if cluster else "local"
    findings = findings_of(reports, counts, seed=seed, trials=trials, engine=name)
    print(f"{trials:,} trials per case, seed {seed}, engine {name}\n")
    print("\n".join(text_of(findings)))
    return Results(
        findings.document(), [] if findings.hold else ["a formula or a claim does not hold"]
    )


def _names(words: Sequence[str], *, live: bool) -> list[str]:
    if not words:
        return list(LIVE_REPORTS if live else DEFAULT)
    requested = [name for word in words for name in word.split(",") if name]
    unknown = [name for name in requested if name not in REPORTS and name != "all"]
    if unknown or not requested:
        raise InvalidConfig(
            f"--report must be one of all, {', '.join(REPORTS)}, got "
            f"{','.join(unknown) or '(nothing)'}."
        )
    names = [name for name in REPORTS if name in requested or "all" in requested]
    if live and (unsupported := [name for name in names if name not in LIVE_REPORTS]):
        raise InvalidConfig(
            f"--live supports only the reports {' and '.join(LIVE_REPORTS)}, got "
            f"{', '.join(unsupported)}. The others vary a simulated verifier."
        )
    return names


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
