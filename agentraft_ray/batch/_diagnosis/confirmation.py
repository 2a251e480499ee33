"""Grades the experiment that confirms a plan on the rows that have not chosen it.

Labels of the rows that differ give the gain, but no success rate. Each repaired or broken row
counts for the first measured step whose output differs. One draw of labels thus shows which lines
help and which harm. These counts stop at the first measured node of a graph.

An effect that the plan changes returns an empty value, in place of a result such as the receipt of
a corrected payment. Probes therefore run three rows of each effect without its stored result. If
that changes no row's result, the confirmation counts as usual. Otherwise, these rules apply to its
rows with a changed effect:

- A row that matches its known answer is right.
- A row with another output is unjudged until a human labels it by the arguments of its effects.
  That output never becomes a right answer.
- A row that fails is left out of both sides. It widens the intervals, and prevents a success rate.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Grade
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.worker.output_keys import agree
from agentraft_ray._util.intervals import Estimate, Proportion, paired_change
from agentraft_ray.batch._diagnosis.findings import NO_TASK, StepFinding
from agentraft_ray.batch._diagnosis.stored_rows import MIN_ROWS, read_row
from agentraft_ray.batch._quality.audit_ranks import AuditRanks
from agentraft_ray.batch._quality.comparer import is_graded
from agentraft_ray.batch._quality.comparison import BatchComparison
from agentraft_ray.batch._quality.pairs import Pair, PairReader
from agentraft_ray.client import Client
from agentraft_ray.errors import RunExpired, RunNotFound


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


class StepChanges(NamedTuple):
    """The numbers of judged rows that the plan has repaired and broken, starting at one step."""

    repaired: int
    broken: int


class _GradedRow(NamedTuple):
    old: Grade
    new: Grade
    is_in_review: bool
    is_audited: bool
    step: str

    @property
    def is_graded(self) -> bool:
        return is_graded((self.old, self.new))

    @property
    def change(self) -> int:
        """1 if the row is known to be repaired, -1 if it is known to be broken, or else 0."""
        return (self.new == "right") - (self.old == "right") if self.is_graded else 0


async def grade_confirmation(
    client: Client,
    comparison: BatchComparison,
    protected: CompiledPipeline,
    findings: Sequence[StepFinding],
) -> tuple[ConfirmedRates | None, dict[str, StepChanges]]:
    """Return the rates if a random sample of rows is judged, and the changes by step.

    That sample is all rows, or else the rows that an audit of the batch has drawn. The rows that
    happen to have an answer are no random sample, so they give no rate.
    """
    reader = await PairReader.open(client, comparison.old.name, comparison.new.name, protected)
    audit = await AuditRanks.read(reader.old)
    rows = []
    async for pairs in reader.chunks():
        for pair in pairs:
            # A vote's key may ignore free text, so the stored grades may follow other rules.
            sides = (side._replace(entry=replace(side.entry, grades=None)) for side in pair)
            old, new = await reader.grade_pair(Pair(*sides))
            is_audited = pair.old.entry.position in audit.ranks
            row = _GradedRow(old, new, pair.new.own.status == "in_review", is_audited, "")
            if row.change and not row.is_in_review:  # A review does not break a row.
                row = row._replace(
                    step=await _find_first_dispute(reader, pair, protected, findings)
                )
            rows.append(row)
    counts = Counter((row.step, row.change) for row in rows if row.step)
    changes = {step: StepChanges(counts[step, 1], counts[step, -1]) for step, _ in counts}
    if comparison.unfinished or comparison.unknown:
        return None, changes
    audited = [row for row in rows if row.is_audited]
    for sample in (rows, audited if len(audited) >= MIN_ROWS else []):
        if sample and all(row.is_graded for row in sample):
            return _count_rates(sample), changes
    return None, changes


async def _find_first_dispute(
    reader: PairReader, pair: Pair, protected: CompiledPipeline, findings: Sequence[StepFinding]
) -> str:
    """Return the first measured step whose two outputs disagree, or "" if that is unknown."""
    try:
        old = await read_row(reader.client, reader.old, pair.old.entry)
        new = await read_row(reader.client, reader.new, pair.new.entry)
    except RunExpired, RunNotFound:
        return ""
    # A step has more ancestors than each of its ancestors.
    for finding in sorted(
        findings, key=lambda finding: len({*protected.plan.ancestors(finding.subject.position)})
    ):
        subject = finding.subject
        if subject.step._is_node:  # The visits of two runs need not correspond.
            return ""
        outputs = old.outputs.get(subject.position), new.outputs.get(subject.position)
        if any(outputs) and not await agree(finding.function, NO_TASK, *outputs):
            return subject.name
    return ""


def _count_rates(rows: Sequence[_GradedRow]) -> ConfirmedRates:
    size = len(rows)
    changes = Counter(row.change for row in rows)
    changed = changes[1] + changes[-1]
    return ConfirmedRates(
        right_before=Proportion(sum(row.old == "right" for row in rows), size),
        right=Proportion(sum(row.new == "right" for row in rows), size),
        wrong=Proportion(sum(row.new == "wrong" for row in rows), size),
        in_review=Proportion(sum(row.is_in_review for row in rows), size),
        gain=paired_change(changes[1], changes[-1], changed, changed, size),
    )
