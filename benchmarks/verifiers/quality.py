"""The recall, false alarms and latency of verifiers on pairs of correct and wrong outputs."""

import asyncio
import json
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from agentraft_ray import Step, Task, VerificationResult, Verifier, VerifyInput
from agentraft_ray.evaluation._measurement.report import auroc
from agentraft_ray.verifier import Proportion
from agentraft_ray.verifier._calling import ask
from benchmarks.harness.terminal import table
from benchmarks.verifiers.outputs import rank_of

__all__ = ["Pair", "VerifierScores", "judged", "table_of", "table_of_twins", "values", "words"]

_DATA = Path(__file__).resolve().parents[1] / "data"
_EVERY = 4  # Take every fourth document, because the documents are sorted by kind.
_STEPS, _WRONG = 10, 0.1


class Pair(NamedTuple):
    """A correct and a wrong output for the same sources."""

    right: VerifyInput
    wrong: VerifyInput


class VerifierScores(msgspec.Struct, frozen=True):
    """The results of one verifier. Any verdict other than a pass counts as a detection.

    Attributes:
        values: The detections among outputs with a wrong value.
        words: The detections among outputs with a wrong statement.
        alarms: The false alarms among all correct outputs.
        orders_values: The AUROC on the pairs with a wrong value.
        orders_words: The AUROC on the pairs with a wrong statement.
        ms: The mean wall time of a verdict in milliseconds, excluding the first.
        alarms_words: The false alarms among the correct twins of wrong statements.
    """

    judge: str
    values: Proportion
    words: Proportion
    alarms: Proportion
    orders_values: float
    orders_words: float
    ms: float
    alarms_words: Proportion

    @property
    def ships_errors(self) -> float:
        """The expected share of ten-step runs that deliver an error.

        This assumes that a tenth of all outputs are wrong and that rejected outputs are retried.
        """
        missed = 1 - ((self.values.rate or 0.0) + (self.words.rate or 0.0)) / 2
        right, wrong = (1 - _WRONG) * (1 - (self.alarms.rate or 0.0)), _WRONG * missed
        return 1 - (right / (right + wrong)) ** _STEPS if right else 0.0


def values(max_pairs: int) -> list[Pair]:
    """Return pairs in which one value is wrong, from documents of many kinds and languages."""
    documents = tomllib.loads((_DATA / "documents.toml").read_text(encoding="utf-8"))["documents"]
    chosen = documents[::_EVERY][:max_pairs]
    return [
        _pair(item["task"], item["source"], right, right.replace(old, new))
        for item in chosen
        for right, old, new in item["pairs"][:1]
    ]


def words(max_pairs: int) -> list[Pair]:
    """Return pairs with correct values but a wrong statement, newest first."""
    twins = json.loads((_DATA / "twins.json").read_text(encoding="utf-8"))
    return [
        _pair(item["task"], item["sources"], item["right"], item["wrong"])
        for item in twins[:max_pairs]
    ]


def _pair(task: str, sources: object, *outputs: str) -> Pair:
    given = Task(task, sources if isinstance(sources, dict) else {"source": sources})
    return Pair(*(VerifyInput(given, Step("write", str, task), output) for output in outputs))


def judged(
    name: str, verifier: Verifier, of_values: Sequence[Pair], of_words: Sequence[Pair]
) -> VerifierScores:
    """Verify both outputs of every pair, one at a time, and return the verifier's results."""
    taken: list[float] = []

    async def verify_cases(pairs: Sequence[Pair]) -> list[list[VerificationResult]]:
        found: list[list[VerificationResult]] = [[], []]
        for pair in pairs:
            for side, request in zip(found, pair, strict=True):
                started = time.perf_counter()
                side.append(await ask(verifier, request))
                taken.append(time.perf_counter() - started)
        return found

    async def verify_all() -> tuple[list[list[VerificationResult]], ...]:
        return await verify_cases(of_values), await verify_cases(of_words)

    (right, wrong_values), (also_right, wrong_words) = asyncio.run(verify_all())
    caught, also_caught, alarms, alarms_words = (
        Proportion(sum(not item.passed for item in some), len(some))
        for some in (wrong_values, wrong_words, right + also_right, also_right)
    )
    ordered, also_ordered = (
        round(_auroc(right, wrong_values), 3),
        round(_auroc(also_right, wrong_words), 3),
    )
    ms = round(1_000 * sum(taken[1:]) / max(1, len(taken) - 1), 2)
    return VerifierScores(
        name, caught, also_caught, alarms, ordered, also_ordered, ms, alarms_words
    )


def _auroc(right: Sequence[VerificationResult], wrong: Sequence[VerificationResult]) -> float:
    return auroc(map(rank_of, right), [rank_of(item) for item in wrong])


def table_of(found: Sequence[VerifierScores]) -> str:
    """Format a table with one row per verifier and a baseline row without a verifier."""
    nothing = Proportion(0, 1)
    baseline = VerifierScores("", nothing, nothing, nothing, 0.5, 0.5, 0.0, nothing)
    rows = [
        [
            "no judge",
            "-",
            "-",
            "-",
            "-",
            "-",
            f"{baseline.ships_errors:.0%}",
        ]
    ]
    for item in found:
        shares = [f"{share.count}/{share.of}" for share in (item.values, item.words, item.alarms)]
        rows.append(
            [
                item.judge,
                *shares,
                f"{item.orders_values:.2f}, {item.orders_words:.2f}",
                f"{item.ms:,.1f}",
                f"{item.ships_errors:.0%}",
            ]
        )
    return table(("", "values", "words", "alarms", "AUROC", "ms", "with errors"), rows)


def table_of_twins(found: Sequence[VerifierScores]) -> str:
    """Format the recall and false alarms on wrong statements and their correct twins."""
    return table(
        ("", "caught", "false alarms"),
        [[item.judge, str(item.words), str(item.alarms_words)] for item in found],
    )
