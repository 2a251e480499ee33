"""Reads labelled outputs, and divides them into groups for training and testing."""

import hashlib
import itertools
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from agentraft_ray._util.display import format_count
from agentraft_ray.batch._quality.trained_rows import content_keys
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.evaluation._measurement.error_table import label_folds
from agentraft_ray.evaluation._measurement.groups import groups_of
from agentraft_ray.evaluation._measurement.report import MIN_GROUPS, Label
from agentraft_ray.evaluation._training.sampling import RowSampler
from agentraft_ray.evaluation._training.settings import MAX_ROWS
from agentraft_ray.verifier._prompt import PASS, JudgeSources, compact
from agentraft_ray.verifier.calibration._cases import (
    AUDIT,
    UNLABELLED,
    LabelledCase,
    numbered_cases,
)
from agentraft_ray.verifier.grounding._verifier import given_to

# The number of groups with a correct output, and of groups with a wrong output.
MIN_TRAINING_GROUPS = 10

_HOLDOUT_FOLDS = 4


class LabelledOutput(NamedTuple):
    """An output for training, with its label unless its origin is `UNLABELLED`.

    Attributes:
        place: The file and line, or the run, for messages.
        group: A key shared by outputs that must not test each other. `assign_groups` sets it.
        id_column: The input that identifies the row in its batch, if known.
        is_sampled: Whether the row belongs to the uniform sample of all rows.
        is_graded: False if only the case's `answer` can show whether its output is right.
        is_random: Whether the row belongs to a uniform sample of its batch's whole input, and has
            run without a first stage.
        is_from_stage: Whether the output is from a model that may abstain. Only a human's answer
            for such a row may train.
    """

    case: LabelledCase
    place: str = ""
    group: str = ""
    id_column: str | None = None
    is_sampled: bool = True
    is_graded: bool = True
    is_random: bool = False
    is_from_stage: bool = False

    @property
    def label(self) -> str:
        """The label that a model learns: ``PASS`` or an error type."""
        case = self.case
        # A human names no type, and the hint of the logged placeholder would mislead a retry.
        if case.expected is ErrorType.GOAL_DRIFT and case.origin in (AUDIT, "log:denied"):
            return ErrorType.HALLUCINATION.value
        return PASS if case.is_right else case.expected.value


class OutputData(NamedTuple):
    """The data of a model that reads outputs. Without test outputs, it is cross-validated."""

    training: Sequence[LabelledOutput]
    test: Sequence[LabelledOutput]

    @property
    def outputs(self) -> list[LabelledOutput]:
        """All outputs that train or test."""
        return [*self.training, *self.test]

    def check_fitting(self, fitting: Sequence[bool]) -> None:
        """Report the training outputs that are too long, and raise if too few others remain."""
        if not all(fitting):
            pairs = zip(self.training, fitting, strict=True)
            places = [output.place for output, fits in pairs if not fits]
            outputs = format_count(len(places), "output is", "outputs are")
            listed = "; ".join(places[:5]) + ("; ..." if places[5:] else "")
            print(f"{outputs} too long to train on: {listed}")
            print("Their sources count too. Shorten them, or use a --model with more context.")
            remaining = list(itertools.compress(self.training, fitting))
            check_labels("The remaining training data", remaining, MIN_TRAINING_GROUPS)


def read_outputs(path: Path | str, max_rows: int = MAX_ROWS) -> list[LabelledOutput]:
    """Return a sample of the outputs in a file. See `read_cases` for its format and the errors."""
    sampler = RowSampler[LabelledOutput](max_rows)
    for number, case in numbered_cases(path):
        place = f"{path}, line {number}"
        if not any(given_to(case.request)):
            raise InvalidConfig(f'{place}: the output has no sources. Add "inputs" or "sources".')
        sampler.add(
            LabelledOutput(case, place),
            is_labelled=case.is_representative,
            is_reviewed=case.is_reviewed and not case.is_representative,
        )
    return [one._replace(is_sampled=is_sampled) for one, is_sampled in sampler.rows(str(path))]


def of_step(outputs: Sequence[LabelledOutput], step: str | None) -> list[LabelledOutput]:
    """Return the outputs of a step, or all outputs for None, and print the numbers of others."""
    names = Counter(output.case.request.step.name for output in outputs)
    for name, count in names.items():
        if step not in (None, name):
            print(f"Skipped {format_count(count, 'output')} of the step {name!r}.")
    return [output for output in outputs if step in (None, output.case.request.step.name)]


def usable(
    outputs: Sequence[LabelledOutput],
    *,
    trust_verifiers: bool = False,
    method: str = "head",
) -> list[LabelledOutput]:
    """Return the outputs that train a model which reads them, and print why others do not."""
    found = []
    skipped = Counter[str]()
    for output in outputs:
        request = output.case.request
        if output.case.origin == UNLABELLED:
            skipped["without a label. Only --method classifier learns from them"] += 1
        elif not trust_verifiers and not output.case.is_reviewed:
            skipped["that only a verifier has labelled. --trust-verifiers includes them"] += 1
        elif request.is_unexpectedly_empty:
            skipped["that are empty, and are rejected without a model"] += 1
        elif method == "lora" and _is_rewritten(output.case):
            skipped["that a reviewer wrote, because the prompt would show the model's reply"] += 1
        elif JudgeSources(request).files:
            skipped["with a PDF, an image or another file that these models cannot read"] += 1
        else:
            found.append(output)
    for reason, count in skipped.items():
        print(f"Skipped the outputs {reason}: {count:,}.")
    _report_contradictions(found)
    return found


def _is_rewritten(case: LabelledCase) -> bool:
    """Return True if a judge could learn that outputs are right if they differ from the calls."""
    return case.origin == "log:corrected" and any(call.is_generated for call in case.request.calls)


def _report_contradictions(outputs: Sequence[LabelledOutput]) -> None:
    equal = defaultdict(list)
    for output in outputs:
        request = output.case.request
        equal[_digest([request.step.name, request.output, given_to(request)])].append(output)
    mixed = (same for same in equal.values() if len({one.case.is_right for one in same}) > 1)
    if places := [output.place for same in mixed for output in same]:
        subject = format_count(len(places), "output is", "outputs are")
        print(f"{subject} labelled as both correct and wrong. Check {'; '.join(places):.500}")


def row_keys(outputs: Sequence[LabelledOutput]) -> list[str]:
    """Return the key of each output's row, which copies under other ids share."""
    tasks = [output.case.request.task for output in outputs]
    return content_keys(tasks, {output.id_column for output in outputs})


def assign_groups(outputs: Sequence[LabelledOutput]) -> list[LabelledOutput]:
    """Return the outputs with their groups."""
    groups = groups_of([one.case for one in outputs], {one.id_column for one in outputs})
    return [output._replace(group=group) for output, group in zip(outputs, groups, strict=True)]


def folds(outputs: Sequence[LabelledOutput], count: int) -> list[int]:
    """Return each output's fold."""
    return label_folds([Label(not one.case.is_right, one.group) for one in outputs], count)


def split(
    outputs: Sequence[LabelledOutput],
    test: Sequence[LabelledOutput] | None,
    method: str,
    *,
    force: bool,
) -> OutputData:
    """Return the training and test outputs. A head is cheap enough for cross-validation."""
    everything = assign_groups([*outputs, *(test or ())])
    training = everything[: len(outputs)]
    held_out = everything[len(outputs) :]
    seen = {output.group for output in training}
    if leaked := [output for output in held_out if output.group in seen]:
        raise InvalidConfig(
            "--test must have other groups than the training data, got "
            f"{format_count(len(leaked), 'output')} with a known group or input. Remove them, "
            f"starting with {leaked[0].place}."
        )
    if test is None and method != "head":
        candidates = _representative(training) or training
        numbered = zip(candidates, folds(candidates, _HOLDOUT_FOLDS), strict=True)
        groups = {output.group for output, fold in numbered if fold == 0}
        held_out = [output for output in training if output.group in groups]
        training = [output for output in training if output.group not in groups]
    if method == "spans":
        training = _without_unmarked(training)
    check_labels("Training data", training, MIN_TRAINING_GROUPS)
    if test is not None or method != "head":
        check_labels("Test data", held_out, MIN_GROUPS)
    if not force and not has_labels(_representative(held_out or training), MIN_GROUPS):
        raise InvalidConfig(
            f"The gate must have at least {MIN_GROUPS} correct and {MIN_GROUPS} wrong outputs from "
            "an audit, known answers or a file, because reviews and verdicts only train. Run "
            "`agentraft batch audit`, or pass --force to save a model that is not measured."
        )
    return OutputData(training, held_out)


def _without_unmarked(outputs: Sequence[LabelledOutput]) -> list[LabelledOutput]:
    """Omit the wrong outputs whose wrong part is unknown, and print their number."""
    marked = [output for output in outputs if output.case.is_right or output.case.spans]
    if skipped := len(outputs) - len(marked):
        print(
            f"Skipped {format_count(skipped, 'wrong output')} without spans. To train on them, add "
            '"spans", or a correction that deletes or replaces only the wrong words.'
        )
    return marked


def _representative(outputs: Sequence[LabelledOutput]) -> list[LabelledOutput]:
    return [output for output in outputs if output.case.is_representative]


def has_labels(outputs: Sequence[LabelledOutput], min_groups: int) -> bool:
    """Return True if enough groups have a correct output, and enough have a wrong output."""
    right = {output.group for output in outputs if output.case.is_right}
    wrong = {output.group for output in outputs if not output.case.is_right}
    return min(len(right), len(wrong)) >= min_groups


def check_labels(part: str, outputs: Sequence[LabelledOutput], min_groups: int) -> None:
    """Print the number of labels, or raise InvalidConfig if either kind has too few groups."""
    right = [output.group for output in outputs if output.case.is_right]
    wrong = [output.group for output in outputs if not output.case.is_right]
    counts = (
        f"{len(right)} correct and {format_count(len(wrong), 'wrong output')} in "
        f"{len({*right, *wrong})} groups"
    )
    if not has_labels(outputs, min_groups):
        raise InvalidConfig(
            f"{part} must have at least {min_groups} correct and {min_groups} wrong outputs of "
            f"different groups, got {counts}. Label more rows. Outputs with the same inputs form "
            'one group, unless a file sets "group".'
        )
    print(f"{part}: {counts}.")


def _digest(value: object) -> str:
    return hashlib.sha256(compact(value).encode()).hexdigest()[:16]
