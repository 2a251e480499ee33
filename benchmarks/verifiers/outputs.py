"""Loading of human-labelled model outputs, and recording of a verifier's verdicts on them."""

import gzip
import hashlib
import random
import re
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from agentraft_ray import VerificationResult, Verifier
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import MAX_SCORE, score_of
from agentraft_ray.verifier import LabelledCase, VerdictKind
from agentraft_ray.verifier._calling import GIVEN, ask
from benchmarks.harness.terminal import progress_on

__all__ = [
    "Row",
    "Verdict",
    "grouped",
    "is_tuning",
    "load_rows",
    "rank_of",
    "spoil_calculation",
    "verify_rows",
]


_NUMBER = r"\d+(?:,\d{3})*(?:\.\d+)?"
_UNIT = r"(?: ?(?:%|thousand|million|billion))?"
_OPERATION = r"[ )]*(?:[-+*/×÷−]|x|\\times|\\div|\}\{)[ (\\$€£-]*\d"
_CALCULATION = re.compile(
    rf"\d{_UNIT}{_OPERATION}[\d,.]*{_UNIT}[ )}}]*\s*(?:=|≈|\\approx)[ "
    rf"*\\$€£-]*(?P<result>(?>{_NUMBER}))(?!{_UNIT}{_OPERATION})"
)


class Row(msgspec.Struct, frozen=True):
    """One labelled output. `group` identifies its source document."""

    id: str
    set: str
    group: str
    goal: str
    sources: dict[str, Any]
    output: Any
    wrong: bool
    spans: list[Any] | None = None


class Verdict(msgspec.Struct, frozen=True):
    """The verdict on one row.

    `rank` is the score used for AUROC. `spoiled_kind` is the verdict on a copy of the output with a
    corrupted calculation, if there is one.
    """

    id: str
    set: str
    group: str
    wrong: bool
    kind: VerdictKind
    score: float
    rank: float
    cpu_s: float
    reasoning: str = ""
    spoiled_kind: VerdictKind | None = None


def rank_of(verdict: VerificationResult) -> float:
    """Return a verdict's score for AUROC.

    A fault or an abstention without a score ranks between passes and rejections.
    """
    score = score_of(verdict)
    return 0.5 if verdict.kind not in GIVEN and score == MAX_SCORE else score


def is_tuning(group: str) -> bool:
    """Return whether a source document is in the tuning split instead of the reporting split."""
    return hashlib.sha256(group.encode()).digest()[0] % 2 == 0


def load_rows(directory: Path) -> list[Row]:
    """Return the rows of all files in a fixed random order. Raises InvalidConfig."""
    rows = [
        row
        for pattern in ("*.jsonl", "*.jsonl.gz")
        for file in directory.glob(pattern)
        for row in _read(file)
    ]
    if not rows:
        raise InvalidConfig(
            f"--data must be a directory with *.jsonl or *.jsonl.gz files, got {directory}. See "
            "--help."
        )
    return sorted(rows, key=lambda row: hashlib.sha256(row.id.encode()).digest())


def _read(file: Path) -> Iterator[Row]:
    with gzip.open(file) if file.suffix == ".gz" else file.open("rb") as lines:
        for number, line in enumerate(lines, 1):
            try:
                if line.strip():
                    yield msgspec.json.decode(line, type=Row)
            except msgspec.MsgspecError as error:
                raise InvalidConfig(f"{file}, line {number}: {error}. See --help.") from error


def spoil_calculation(output: str, seed: str) -> str | None:
    """Change the result of the last calculation by 5 to 30 %, including its later repetitions.

    Return None if the output contains no calculation.
    """
    matches = list(_CALCULATION.finditer(output))
    if not matches:
        return None
    result, start, generator = (
        matches[-1]["result"],
        matches[-1].start("result"),
        random.Random(seed),
    )
    value, decimals = float(result.replace(",", "")), len(result.partition(".")[2])
    # More than a rounding error.
    change = max(value * generator.uniform(0.05, 0.3), 2 * 10**-decimals)
    spoiled = value - change if change < value and generator.random() < 0.5 else value + change
    separator = "," if "," in result else ""
    text = f"{spoiled:{separator}.{decimals}f}"
    return output[:start] + re.sub(
        rf"(?<!\d)(?<!\d[.,]){re.escape(result)}(?![.,]?\d)", text, output[start:]
    )


async def verify_rows(name: str, verifier: Verifier, rows: Sequence[Row]) -> list[Verdict]:
    """Verify the rows one at a time.

    The verifier sees the row's set as the step's name, and never sees the label.

    Raises:
        RuntimeError: The verifier fails on a trivial output, for example because its model cannot
            be loaded.
    """
    warm_up = await ask(
        verifier,
        LabelledCase.of("Ann paid 3 EUR to a shop.", inputs={"note": "Ann paid 3 EUR."}).request,
    )
    if warm_up.kind is VerdictKind.FAULT:
        raise RuntimeError(f"{name} failed: {warm_up.reasoning}")
    verdicts = []
    with progress_on(name) as progress:
        for row in rows:
            verdicts.append(await _verify(verifier, row))
            progress(len(verdicts), len(rows))
    return verdicts


async def _verify(verifier: Verifier, row: Row) -> Verdict:
    request = LabelledCase.of(row.output, goal=row.goal, step=row.set, inputs=row.sources).request
    started = time.process_time()
    verdict = await ask(verifier, request)
    cpu_s, spoiled_kind = time.process_time() - started, None
    can_spoil = (
        isinstance(row.output, str) and not row.wrong and verdict.kind is not VerdictKind.REJECT
    )
    if can_spoil and (spoiled := spoil_calculation(row.output, row.id)):
        spoiled_kind = (await ask(verifier, replace(request, output=spoiled))).kind
    assert verdict.kind is not None
    return Verdict(
        row.id,
        row.set,
        row.group,
        row.wrong,
        verdict.kind,
        score_of(verdict),
        rank_of(verdict),
        cpu_s,
        verdict.reasoning,
        spoiled_kind,
    )


def grouped[T](pairs: Iterable[tuple[str, T]]) -> dict[str, list[T]]:
    """Return the values of each key, sorted by key."""
    groups = defaultdict(list)
    for key, value in pairs:
        groups[key].append(value)
    return dict(sorted(groups.items()))
