"""Chooses the threshold above which a classifier answers in place of the large model.

With enough random labels, it is the threshold with the fewest errors. Otherwise a binomial test
limits the rows that differ from the large model, as in BARGAIN (Zeighami, Shankar and Parameswaran,
arXiv 2509.02896). Every probability comes from a layer that was fitted without its row.
"""

import itertools
import json
import math
import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.plan import StepSpec
from agentraft_ray._serving.encoders.stage_record import StageRecord
from agentraft_ray._util.display import format_count
from agentraft_ray._util.intervals import Estimate, certified_count, clustered_change, percent
from agentraft_ray._values.shapes import Shape
from agentraft_ray.evaluation._training.class_examples import ClassData, Example
from agentraft_ray.pipeline._prompt import SPOT_CHECK_SHARE, TRAINED, may_abstain

_MIN_LABELS = 300
_MAX_DIFFERING_SHARE = 0.05
_RISK = 0.05
_DIGITS = 6  # The precision of the stored probabilities.
# A class is named if the stage takes half of its rows, or this share and this many.
_TAKEN_SHARE = 0.25
_TAKEN_ROWS = 3
_MAX_NAMED_CLASSES = 20


class _Row(NamedTuple):
    """A random row of the pilot, with the classifier's best class and its probability."""

    example: Example
    guess: str
    probability: float

    @property
    def differs(self) -> bool:
        return self.guess != self.example.output

    @property
    def added_errors(self) -> int:
        """1 if only the classifier errs on a labelled row, -1 if only the large model does, or 0.

        Without the correct class, the classifier counts as wrong too.
        """
        return (self.guess != self.example.correct) - bool(self.example.is_wrong)


@dataclass(frozen=True, kw_only=True)
class StageResult:
    """The expected effect of a classifier as the first stage of its step.

    Attributes:
        record: The part of the training record for that stage.
        basis: A description of the rule that chose the threshold.
        answered_share: The share of the pilot's random rows that it would answer, from 0 to 1.
        added_errors: Its share of wrong rows minus the large model's, or None without labels.
        is_optimistic: Whether the rows of `added_errors` have chosen the threshold.
        taken_classes: The large model's classes that it often replaces, each with the number of
            such rows and of all rows of the class.
        next_stages: The models of the pilot, in their stages.
    """

    record: StageRecord
    basis: str = ""
    answered_share: float = 0.0
    added_errors: Estimate | None = None
    is_optimistic: bool = False
    taken_classes: dict[str, tuple[int, int]] = field(default_factory=dict)
    next_stages: Sequence[Sequence[str]] = ()

    def lines(self, address: str) -> Iterator[str]:
        """Yield a report that ends with the code which adds the stage."""
        threshold = self.record.min_probability
        if threshold is None:
            yield f"It cannot answer as a first stage, because {self.record.problem}."
            return
        yield (
            f"As a first stage, it answers {percent(self.answered_share)} % of the pilot's "
            f"{self.record.rows:,} random rows. Its min_probability is {threshold:.3f}, "
            f"{self.basis}."
        )
        if (change := self.added_errors) is None or change.value is None:
            yield "Its effect on errors is unknown without labels. Audit a sample of its batch."
        else:
            yield (
                f"On the labelled rows, errors change by {100 * change.value:+.1f} points "
                f"({100 * change.low:+.1f} to {100 * change.high:+.1f})."
            )
        if self.is_optimistic:
            yield (
                "This change is optimistic, because the same rows have chosen min_probability. "
                "Confirm it with an audit of new rows."
            )
        if self.taken_classes:
            taken = [
                f"{json.loads(name)} ({count:,} of {total:,})"
                for name, (count, total) in self.taken_classes.items()
            ]
            yield (
                "Warning: it often answers with another class where the large model chose "
                f"{', '.join(taken)}. Check these classes, because a rare one can vanish."
            )
        saving = self.answered_share * (1 - SPOT_CHECK_SHARE)
        first = f"{TRAINED}:{address}"
        yield (
            f"Expect {100 * saving:.0f} % fewer calls of the large model. Add --model "
            f"{shlex.quote(first)} to a --prompt job, or in Python:"
        )
        if all(len(stage) == 1 for stage in self.next_stages):
            others = [stage[0] for stage in self.next_stages] or ["PROVIDER:MODEL"]
            yield f"  llm(..., model={json.dumps([first, *others], ensure_ascii=False)})"
        else:
            stages = json.dumps([[first], *self.next_stages], ensure_ascii=False)
            yield f"  Step(..., vote=Vote({stages}))"


def choose_stage(
    data: ClassData, guesses: Sequence[tuple[str, float]], step: StepSpec | None
) -> StageResult:
    """Return the stage of a classifier, from its best class and probability for each example.

    `step` is the step of the pilot, or None if the examples come from no batch.
    """
    rows = [
        _Row(example, guess, round(probability, _DIGITS))
        for example, (guess, probability) in zip(data.examples, guesses, strict=True)
        if example.source.is_random
    ]
    rows.sort(key=lambda row: -row.probability)
    stages = [[step.model]] if step and step.model else list(step.voters if step else ())
    stages = [list(stage) for stage in stages if not may_abstain(stage[0])]
    record = StageRecord(
        agreeing=tuple(row.probability for row in rows if not row.differs),
        differing=tuple(row.probability for row in rows if row.differs),
        prompt_id=step.prompt_id if step else "",
        models=tuple(dict.fromkeys(itertools.chain(*stages))),
    )
    labelled = [row for row in rows if row.example.is_test]
    has_enough_labels = len(labelled) >= _MIN_LABELS
    if has_enough_labels:
        threshold = _with_fewest_errors(labelled)
        basis = f"which has the fewest errors on {len(labelled):,} labelled rows"
        problem = "it adds errors at every threshold"
    else:
        threshold = _lowest_certified_threshold(rows)
        basis = (
            f"at which at most {100 * _MAX_DIFFERING_SHARE:.0f} % of all rows differ from the "
            f"large model, with {100 * (1 - _RISK):.0f} % confidence"
        )
        problem = _missing_evidence(len(rows))
    if step and data.field and Shape.decode(step.shape).parts.keys() != {data.field}:
        threshold = None
        problem = f"the step's output has other fields than {data.field!r}"
    if threshold is None:
        return StageResult(record=replace(record, problem=problem))
    answered = [row for row in rows if row.probability >= threshold]
    changes = [
        (row.example.key, row.added_errors if row.probability >= threshold else 0)
        for row in labelled
    ]
    return StageResult(
        record=replace(record, min_probability=threshold, problem=""),
        basis=basis,
        answered_share=len(answered) / len(rows),
        added_errors=clustered_change(changes) if changes else None,
        is_optimistic=has_enough_labels,
        taken_classes=_taken_classes(rows, answered),
        next_stages=stages,
    )


def _missing_evidence(rows: int) -> str:
    if not rows:
        return "no rows come from a complete batch or a sample= that ran without a first stage"
    if certified_count(rows, _MAX_DIFFERING_SHARE, _RISK) < 0:
        subject = format_count(rows, "random row is", "random rows are")
        return f"{subject} too few to choose a threshold"
    return "it differs from the large model too often, even on its surest rows"


def _groups(rows: Sequence[_Row]) -> Iterator[tuple[float, list[_Row]]]:
    """Yield each threshold, from the highest, with the rows that it adds to the answered ones."""
    for probability, group in itertools.groupby(rows, lambda row: row.probability):
        yield probability, list(group)


def _with_fewest_errors(labelled: Sequence[_Row]) -> float | None:
    """Return the lowest of the thresholds with the fewest errors, or None if all add errors."""
    best = None
    fewest = 0
    errors = 0
    for threshold, group in _groups(labelled):
        errors += sum(row.added_errors for row in group)
        if errors <= fewest:
            best = threshold
            fewest = errors
    return best


def _lowest_certified_threshold(rows: Sequence[_Row]) -> float | None:
    """Return the lowest threshold that passes the binomial test, or None.

    The differing rows only grow as the threshold falls, so the tests need no correction.
    """
    allowed = certified_count(len(rows), _MAX_DIFFERING_SHARE, _RISK)
    best = None
    for threshold, group in _groups(rows):
        allowed -= sum(row.differs for row in group)
        if allowed < 0:
            break
        best = threshold
    return best


def _taken_classes(rows: Sequence[_Row], answered: Sequence[_Row]) -> dict[str, tuple[int, int]]:
    totals = Counter(row.example.output for row in rows)
    taken = Counter(
        row.example.output for row in answered if row.differs and not row.example.is_wrong
    )
    often = {
        name: (count, totals[name])
        for name, count in taken.items()
        if count >= min(totals[name] / 2, max(_TAKEN_ROWS, math.ceil(_TAKEN_SHARE * totals[name])))
    }
    ranked = sorted(often.items(), key=lambda item: (-item[1][0] / item[1][1], item[0]))
    return dict(ranked[:_MAX_NAMED_CLASSES])
