"""`python -m benchmarks verifiers`: how well are outputs judged, and how fast?"""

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
from benchmarks.figures_file import write_figures
from benchmarks.intervals import grouped
from benchmarks.terminal import heading, paragraph, table
from benchmarks.verifiers.hosted import model_server, package_alone, verifier_of
from benchmarks.verifiers.load import Load, load_of
from benchmarks.verifiers.outputs import Row, is_tuning, load_rows, verify_rows
from benchmarks.verifiers.quality import Judged, judged, table_of, table_of_twins, values, words
from benchmarks.verifiers.report import tables

__all__ = ["main", "text_of"]

_PROVIDERS = ("openai", "anthropic", "bedrock", "gemini")
_IN_FLIGHT = (1, 16, 256)
# With a wrong value; with a wrong statement: those that no judge was made with.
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
    """The program; 0 when it could measure, 1 when something failed, 2 for invalid arguments or
    without vLLM.
    """
    said = list(sys.argv[2:] if arguments is None else arguments)
    options = _parser().parse_args(said)
    seconds = 0.5 if options.quick else options.seconds
    figures: Sequence[object]
    try:
        if options.served:
            if importlib.util.find_spec("vllm") is None:
                return _in_its_environment(said)
            from benchmarks.verifiers.served import served_loads  # noqa: PLC0415 - needs vLLM

            figures = loads = list(_told(served_loads(options.model, options.in_flight, seconds)))
            print(
                text_of(
                    "A model of your own, served by vLLM",
                    "The bare engine gets all texts at once.",
                    loads,
                )
            )
        elif options.hosted:
            figures = loads = asyncio.run(_hosted(options.providers, options.in_flight, seconds))
            what = (
                "The model answers at once: all of this is the provider's package, and what the "
                "verifier adds to it."
            )
            print(text_of("Models behind a provider's API", what, loads))
        elif options.data:
            _labelled_outputs(options)
            return 0
        else:
            figures = _judges(_verifiers(options), *(_QUICK_PAIRS if options.quick else _PAIRS))
    except (AgentRaftError, RuntimeError, OSError) as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return 2 if isinstance(error, InvalidConfig) else 1
    write_figures(figures, options.json)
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
        write_figures(verdicts, options.json)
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


def _judges(judges: Mapping[str, Verifier], values_max: int, words_max: int) -> list[Judged]:
    """Run the verifiers on the invented pairs, and print the results."""
    of_values, of_words = values(values_max), words(words_max)
    found = []
    for name, judge in judges.items():
        print(f"{name} ...", file=sys.stderr, flush=True)
        found.append(judged(name, judge, of_values, of_words))
    what = (
        "So many outputs are not passed: with a wrong value, with right values and a wrong "
        "statement (words), and right ones (alarms). AUROC of both kinds, ms of a verdict. Last: "
        "runs of ten steps that ship an error, where a tenth of all outputs is wrong, half of "
        "them in either way, and what is caught is made anew."
    )
    print(heading("What judges catch", what))
    print(table_of(found))
    print(
        heading(
            "Wrong statements alone",
            "No judge was made with these documents. In brackets: 95% intervals.",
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


def _told(loads: Iterable[Load]) -> Iterator[Load]:
    for load in loads:
        print(
            f"{load.way}, {load.in_flight} in flight: {load.per_s:,.1f} verdicts/s",
            file=sys.stderr,
            flush=True,
        )
        yield load


def text_of(title: str, what: str, loads: Sequence[Load]) -> str:
    """The table for people."""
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
        f"{heading(title, what)}\n"
        f"{table(('', 'in flight', 'verdicts/s', 'p50', 'p99', 'CPU'), rows)}"
    )


def _in_its_environment(words: Sequence[str]) -> int:
    """Run again where vLLM is."""
    python = python_of(VLLM.place)
    if not python.exists():
        print(
            "vLLM is not installed here: `make vllm-env` makes an environment, in which this then "
            "runs",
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
        "--quick", action="store_true", help="a few documents, and half a second of each load"
    )
    parser.add_argument(
        "--in-flight",
        nargs="+",
        type=int,
        default=_IN_FLIGHT,
        metavar="N",
        help="verdicts at a time (default 1 16 256)",
    )
    parser.add_argument("--seconds", type=float, default=3.0, help="of each load (default 3)")
    parser.add_argument(
        "--providers",
        nargs="+",
        choices=_PROVIDERS,
        default=_PROVIDERS,
        metavar="NAME",
        help=f"some of: {', '.join(_PROVIDERS)}",
    )
    parser.add_argument(
        "--verifier",
        action="append",
        default=[],
        metavar="MODULE:NAME",
        help="another judge for the table",
    )
    parser.add_argument(
        "--hosted",
        action="store_true",
        help="what `LLMVerifier` adds to a provider's package, against a local server",
    )
    parser.add_argument(
        "--served", action="store_true", help="the speed of a model of your own; needs vLLM"
    )
    parser.add_argument(
        "--model",
        help=(
            "add FaithfulnessVerifier with this model (a name or a folder); with --served, the "
            "model to serve"
        ),
    )
    parser.add_argument(
        "--json", metavar="FILE", help="write the figures to this file; with --data, every verdict"
    )
    return parser
