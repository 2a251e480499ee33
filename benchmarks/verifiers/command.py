"""`python -m benchmarks verifiers`: measure the accuracy of verifiers."""

import asyncio
import sys
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import click

from agentraft_ray import Verifier
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier import FaithfulnessVerifier, GroundingVerifier, RulesVerifier
from agentraft_ray.verifier.calibration._measurement import verifier_at
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark, is_quick
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import heading, paragraph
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

# The numbers of pairs with a wrong value and with a wrong statement. No verifier was developed with
# these pairs.
_PAIRS, _QUICK_PAIRS = (40, 120), (4, 4)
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


@benchmark(quick={"max_rows": 20})
@click.option("--data", type=options.FOLDER, help="The folder of labelled outputs.")
@click.option(
    "--part",
    type=click.Choice(["report", "tune", "all"]),
    default="report",
    help="The documents to report.",
)
@click.option(
    "--sets", multiple=True, default=["*"], metavar="GLOB", help="Use only these sets. Repeatable."
)
@click.option("--skip-sets", multiple=True, metavar="GLOB", help="Omit these sets. Repeatable.")
@click.option("--max-rows", type=options.COUNT, help="Maximum rows of each part of each set.")
@click.option(
    "--only",
    type=click.Choice([*_BUILT_IN, "none"]),
    multiple=True,
    default=list(_BUILT_IN),
    help="A built-in verifier to measure. Repeatable.",
)
@click.option(
    "--verifier",
    "paths",
    multiple=True,
    metavar="MODULE:NAME",
    help="Also measure this verifier. Repeatable.",
)
def main(
    data: Path | None,
    part: str,
    sets: Sequence[str],
    skip_sets: Sequence[str],
    max_rows: int | None,
    only: Sequence[str],
    paths: Sequence[str],
) -> Results:
    """Measure verifiers on real outputs with human labels (--data), or on invented pairs.

    --data holds *.jsonl or *.jsonl.gz files with one output per line. Other keys than the following
    are ignored.

    `id` is a unique name, and `set` is the task that the output belongs to. The verifier sees the
    set as the step's name. `group` is the source document, which is the unit of the split and of
    the intervals. `goal` is the task's goal, and `sources` is an object with its inputs. `output`
    is the model's output, and `wrong` is whether a human found an unsupported or contradicted claim
    in it.

    A document is in the tuning part if the first byte of the SHA-256 of its `group` is even, and
    otherwise in the reporting part. Develop with `--part tune`, which never verifies the reporting
    part. `--part all` suits data that no verifier was developed on. Sets with the same name before
    the first hyphen are also pooled.

    An output is stopped by any verdict but PASS.
    """
    verifiers = _verifiers(only, paths)
    if data is None:
        pairs = _QUICK_PAIRS if is_quick() else _PAIRS
        return Results({"scores": _measure_pairs(verifiers, *pairs)})
    rows = _selected_rows(data, part, sets, skip_sets, max_rows)
    verdicts = {
        name: asyncio.run(verify_rows(name, verifier, rows)) for name, verifier in verifiers.items()
    }
    print(paragraph(_LEGEND.format(part=part)))
    for text in tables(verdicts, part):
        print(text)
    return Results({"verdicts": verdicts})


def _verifiers(only: Sequence[str], paths: Sequence[str]) -> dict[str, Verifier]:
    """Return the selected verifiers by column name."""
    selected = {name: create() for name, create in _BUILT_IN.items() if name in only}
    for verifier in map(verifier_at, paths):
        selected[
            verifier.name
            if verifier.name not in selected
            else f"{verifier.name} {len(selected) + 1}"
        ] = verifier
    if not selected:
        raise InvalidConfig("--only must name a verifier, unless --verifier is given.")
    return selected


def _selected_rows(
    data: Path,
    part: str,
    sets: Sequence[str],
    skip_sets: Sequence[str],
    max_rows: int | None,
) -> list[Row]:
    def matches(row: Row, patterns: Sequence[str]) -> bool:
        return any(fnmatchcase(row.set, pattern) for pattern in patterns)

    rows = [row for row in load_rows(data) if matches(row, sets) and not matches(row, skip_sets)]
    parts = grouped(
        (f"{row.set} {is_tuning(row.group)}", row)
        for row in rows
        if part != "tune" or is_tuning(row.group)
    )
    if not parts:
        raise InvalidConfig("--sets, --skip-sets and --part must leave at least one row, got none.")
    return [row for some in parts.values() for row in some[:max_rows]]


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
