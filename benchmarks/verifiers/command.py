"""`python -m benchmarks verifiers`: measure the accuracy and speed of verifiers."""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from agentraft_ray import Verifier
from agentraft_ray._training.train import training_documents
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.verifier import FaithfulnessVerifier, GroundingVerifier, RulesVerifier
from agentraft_ray.verifier.calibration._measurement import verifier_at
from benchmarks.environments import ROOT, VLLM, python_of
from benchmarks.harness.results import write_results
from benchmarks.harness.terminal import heading, paragraph, table
from benchmarks.verifiers.hosted import model_server, package_alone, verifier_of
from benchmarks.verifiers.load import Load, load_of
from benchmarks.verifiers.outputs import Row, grouped, is_tuning, load_rows, verify_rows
from benchmarks.verifiers.quality import (
    VerifierScores,
    judged,
    table_of,
    table_of_twins,
    values,
    words,
)
from benchmarks.verifiers.report import tables

__all__ = ["main", "text_of"]

_PROVIDERS = ("openai", "anthropic", "bedrock", "gemini")
_IN_FLIGHT = (1, 16, 256)
# The numbers of pairs with a wrong value and with a wrong statement. No verifier was developed with
# these pairs.
_PAIRS, _QUICK_PAIRS = (40, 120), (4, 4)
_QUICK_ROWS = 20
_BUILT_IN: dict[str, Callable[[], Verifier]] = {
    "rules": RulesVerifier,
    "grounding": GroundingVerifier,
    "faithfulness": FaithfulnessVerifier,
}
_LEGEND = (
    "All figures are percentages, with 95% intervals over source documents. Stopped is any "
    "verdict but PASS. 'At 10%' is the share stopped after calibrating each set for 10% false "
    "alarms; 'ungrouped' does so as if outputs about one document were independent. Thresholds "
    "come from the tuning part and are measured on the reporting part. Other figures use the "
    "part: {part}."
)
_FLOOR = "openai's package alone"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and return its exit code.

    The code is 1 if a measurement fails, and 2 if the arguments are invalid or vLLM is missing.
    """
    args = list(sys.argv[2:] if arguments is None else arguments)
    options = _parser().parse_args(args)
    seconds = 0.5 if options.quick else options.seconds
    results: Sequence[object]
    try:
        if options.served:
            if importlib.util.find_spec("vllm") is None:
                return _rerun_with_vllm(args)
            from benchmarks.verifiers.served import served_loads  # noqa: PLC0415 - needs vLLM

            results = loads = list(
                _with_progress(served_loads(options.model, options.in_flight, seconds))
            )
            print(
                text_of(
                    "A self-hosted model, served by vLLM",
                    "The bare engine receives all texts in one batch.",
                    loads,
                )
            )
        elif options.hosted:
            results = loads = asyncio.run(_hosted(options.providers, options.in_flight, seconds))
            description = (
                "The fake model responds immediately, so all time is spent in the provider's SDK "
                "and in the verifier."
            )
            print(text_of("Models behind a provider's API", description, loads))
        elif options.data:
            _labelled_outputs(options)
            return 0
        else:
            results = _measure_pairs(
                _verifiers(options), *(_QUICK_PAIRS if options.quick else _PAIRS)
            )
    except (AgentRaftError, RuntimeError, OSError) as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return 2 if isinstance(error, InvalidConfig) else 1
    write_results(results, options.json)
    return 0


def _verifiers(options: argparse.Namespace) -> dict[str, Verifier]:
    """Return the selected verifiers by column name."""
    selected = {name: create() for name, create in _BUILT_IN.items() if name in options.only}
    if options.model:
        selected["with model"] = FaithfulnessVerifier(model=options.model)
    for verifier in map(verifier_at, options.verifier):
        selected[
            verifier.name
            if verifier.name not in selected
            else f"{verifier.name} {len(selected) + 1}"
        ] = verifier
    if not selected:
        raise InvalidConfig("--only must name a verifier, unless --model or --verifier is given.")
    return selected


def _labelled_outputs(options: argparse.Namespace) -> None:
    rows = _selected_rows(options)
    verdicts = {
        name: asyncio.run(verify_rows(name, verifier, rows))
        for name, verifier in _verifiers(options).items()
    }
    if options.json:
        write_results(verdicts, options.json)
    print(paragraph(_LEGEND.format(part=options.part)))
    for text in tables(verdicts, options.part):
        print(text)


def _selected_rows(options: argparse.Namespace) -> list[Row]:
    def matches(row: Row, patterns: Sequence[str]) -> bool:
        return any(fnmatchcase(row.set, pattern) for pattern in patterns)

    max_rows = _QUICK_ROWS if options.quick else options.max_rows
    if max_rows is not None and max_rows < 1:
        raise InvalidConfig(f"--max-rows must be at least 1, got {max_rows}.")
    rows = [
        row
        for row in load_rows(options.data)
        if matches(row, options.sets) and not matches(row, options.skip_sets)
    ]
    if seen := training_documents(Path(options.model)) if options.model else set():
        print(
            paragraph(
                f"Leaving out {sum(row.group in seen for row in rows)} outputs of documents that "
                "the model was trained on."
            )
        )
        rows = [row for row in rows if row.group not in seen]
    parts = grouped(
        (f"{row.set} {is_tuning(row.group)}", row)
        for row in rows
        if options.part != "tune" or is_tuning(row.group)
    )
    if not parts:
        raise InvalidConfig("--sets, --skip-sets and --part must leave at least one row, got none.")
    return [row for part in parts.values() for row in part[:max_rows]]


def _measure_pairs(
    judges: Mapping[str, Verifier], max_values: int, max_words: int
) -> list[VerifierScores]:
    """Run the verifiers on the invented pairs, and print the results."""
    of_values, of_words = values(max_values), words(max_words)
    found = []
    for name, judge in judges.items():
        print(f"{name} ...", file=sys.stderr, flush=True)
        found.append(judged(name, judge, of_values, of_words))
    description = (
        "The first three columns count outputs that were not passed: those with a wrong value, "
        "those with a wrong statement (words), and correct ones (alarms). Next are the AUROC for "
        "both kinds of error and the ms per verdict. The last column is the share of ten-step "
        "runs that deliver an error, if a tenth of all outputs are wrong (half of each kind) and "
        "rejected outputs are retried."
    )
    print(heading("Errors caught by each verifier", description))
    print(table_of(found))
    print(
        heading(
            "Wrong statements alone",
            "No verifier was developed with these documents. Brackets show 95% intervals.",
        )
    )
    print(table_of_twins(found))
    return found


async def _hosted(providers: Sequence[str], in_flight: Sequence[int], seconds: float) -> list[Load]:
    loads = []
    with model_server() as address:
        async with package_alone(address) as verdict:
            loads += [await load_of(_FLOOR, verdict, count, seconds) for count in in_flight]
        for provider in providers:
            verdict = verifier_of(provider, address)
            loads += [
                await load_of(f"{provider}, verified", verdict, count, seconds)
                for count in in_flight
            ]
    return loads


def _with_progress(loads: Iterable[Load]) -> Iterator[Load]:
    for load in loads:
        print(
            f"{load.way}, {load.in_flight} in flight: {load.per_s:,.1f} verdicts/s",
            file=sys.stderr,
            flush=True,
        )
        yield load


def text_of(title: str, description: str, loads: Sequence[Load]) -> str:
    """Format throughput and latency measurements as a table."""
    rows = []
    for load in loads:
        times = [f"{ms:,.{int(ms < 100)}f} ms" if ms else "-" for ms in (load.p50_ms, load.p99_ms)]
        rows.append(
            (
                load.way,
                f"{load.in_flight:,}",
                f"{load.per_s:,.1f}",
                *times,
                f"{load.cpu_us:,.0f} us" if load.cpu_us else "-",
            )
        )
    return (
        f"{heading(title, description)}\n"
        f"{table(('', 'in flight', 'verdicts/s', 'p50', 'p99', 'CPU'), rows)}"
    )


def _rerun_with_vllm(words: Sequence[str]) -> int:
    """Run this benchmark again in the vLLM environment, and return its exit code."""
    python = python_of(VLLM.path)
    if not python.exists():
        print(
            "vLLM is not installed. Run `make vllm-env`, and this command will use that "
            "environment.",
            file=sys.stderr,
        )
        return 2
    return subprocess.run(  # noqa: S603
        [str(python), "-m", "benchmarks", "verifiers", *words], cwd=ROOT, check=False
    ).returncode


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks verifiers",
        description=(
            "Measure verifiers on real outputs with human labels (--data), or by default on "
            "invented pairs."
        ),
    )
    parser.add_argument(
        "--data", type=Path, metavar="DIR", help="labelled outputs; see benchmarks/README.md"
    )
    parser.add_argument(
        "--part",
        choices=("report", "tune", "all"),
        default="report",
        help="the documents to report (default: report)",
    )
    parser.add_argument(
        "--sets", nargs="+", default=["*"], metavar="GLOB", help="use only these sets"
    )
    parser.add_argument(
        "--skip-sets", nargs="+", default=[], metavar="GLOB", help="leave out these sets"
    )
    parser.add_argument(
        "--max-rows", type=int, metavar="N", help="use at most N rows of each part of each set"
    )
    parser.add_argument(
        "--only",
        nargs="*",
        choices=_BUILT_IN,
        default=list(_BUILT_IN),
        metavar="NAME",
        help=f"run only some, or none, of {', '.join(_BUILT_IN)}",
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="use a few documents, and run each load for half a second",
    )
    parser.add_argument(
        "--in-flight",
        nargs="+",
        type=int,
        default=_IN_FLIGHT,
        metavar="N",
        help="numbers of concurrent verifications (default 1 16 256)",
    )
    parser.add_argument(
        "--seconds", type=float, default=3.0, help="duration of each load (default 3)"
    )
    parser.add_argument(
        "--providers",
        nargs="+",
        choices=_PROVIDERS,
        default=_PROVIDERS,
        metavar="NAME",
        help=f"providers to measure: {', '.join(_PROVIDERS)}",
    )
    parser.add_argument(
        "--verifier",
        action="append",
        default=[],
        metavar="MODULE:NAME",
        help="also measure this verifier",
    )
    parser.add_argument(
        "--hosted",
        action="store_true",
        help="measure the overhead of `LLMVerifier` over a provider's SDK, against a local server",
    )
    parser.add_argument(
        "--served",
        action="store_true",
        help="measure the speed of a self-hosted model; requires vLLM",
    )
    parser.add_argument(
        "--model",
        help=(
            "add FaithfulnessVerifier with this model (a name or a folder); with --served, the "
            "model to serve"
        ),
    )
    parser.add_argument(
        "--json", metavar="FILE", help="write the results to FILE; with --data, write every verdict"
    )
    return parser
