"""Grades the experiment that confirms a plan on the rows that have not chosen it."""

from collections import Counter
from dataclasses import dataclass

from msgspec.structs import replace

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._util.intervals import Estimate, Proportion, paired_change
from agentraft_ray.batch._quality.comparer import is_graded
from agentraft_ray.batch._quality.comparison import BatchComparison
from agentraft_ray.batch._quality.pairs import Pair, PairReader
from agentraft_ray.client import Client

__all__ = ["ConfirmedRates", "grade_confirmation"]


@dataclass(frozen=True, slots=True)
class ConfirmedRates:
    """The outcomes of the confirmation's rows, before any human's decision.

    Attributes:
        right_before: The rows that are right in the batch.
        right: The rows that are right with the plan.
        wrong: The rows that ship a wrong result with the plan, unseen by any human.
        in_review: The rows that a human must read with the plan.
        gain: The change in the share of right rows, from -1 to 1.
    """

    right_before: Proportion
    right: Proportion
    wrong: Proportion
    in_review: Proportion
    gain: Estimate


async def grade_confirmation(
    client: Client, comparison: BatchComparison, protected: CompiledPipeline
) -> ConfirmedRates | None:
    """Return the rates, or None unless every row has ended and has a known answer.

    The rows that happen to have an answer are no random sample, so they give no rate.
    """
    if comparison.unfinished or comparison.unknown or not comparison.rows:
        return None
    reader = await PairReader.open(client, comparison.old.name, comparison.new.name, protected)
    old = Counter[str]()
    new = Counter[str]()
    changes = Counter[int]()
    async for pairs in reader.chunks():
        for pair in pairs:
            # A vote's key may ignore free text, so the stored grades may follow other rules.
            sides = (side._replace(entry=replace(side.entry, grades=None)) for side in pair)
            grades = await reader.grade_pair(Pair(*sides))
            if not is_graded(grades):
                return None
            old[grades[0]] += 1
            new[grades[1]] += 1
            changes[(grades[1] == "right") - (grades[0] == "right")] += 1
    rows = new.total()
    changed = changes[1] + changes[-1]
    return ConfirmedRates(
        right_before=Proportion(old["right"], rows),
        right=Proportion(new["right"], rows),
        wrong=Proportion(new["wrong"], rows),
        in_review=Proportion(comparison.new.in_review, rows),
        gain=paired_change(changes[1], changes[-1], changed, changed, rows),
    )
