"""Reads labelled outputs, and divides them into groups for training and testing."""

from __future__ import annotations

import hashlib
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from agentraft_ray._util.numbered_lines import numbered_lines
from agentraft_ray._values.content import strict_json
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.evaluation._audit.trained_rows import content_keys
from agentraft_ray.verifier._prompt import PASS, JudgeSources, compact
from agentraft_ray.verifier.calibration._cases import AUDIT, LabelledCase
from agentraft_ray.verifier.grounding import given_to

# The number of groups with a correct output, and of groups with a wrong output.
MIN_TRAINING_GROUPS, MIN_TEST_GROUPS = 10, 5

_METADATA = ("id", "set", "model", "spans")
_LABELS = {"supported": ErrorType.NONE, "unsupported": ErrorType.HALLUCINATION}


class LabelledOutput(NamedTuple):
    """A labelled case for training.

    Attributes:
        place: The file and line, or the run, for messages.
        group: A key shared by outputs that must not test each other. `grouped` sets it.
        id_column: The input that identifies the row in its batch, if known.
    """

    case: LabelledCase
    place: str = ""
    group: str = ""
    id_column: str | None = None

    @property
    def label(self) -> str:
        """The label that a model learns: ``PASS`` or an error type."""
        case = self.case
        # A human names no type, and the hint of the logged placeholder would mislead a retry.
        if case.expected is ErrorType.GOAL_DRIFT and case.origin in (AUDIT, "log:denied"):
            return ErrorType.HALLUCINATION.value
        return PASS if case.is_right else case.expected.value


def read_outputs(path: Path) -> list[LabelledOutput]:
    """Return the outputs in a JSONL file, which may be compressed with gzip.

    Raises:
        InvalidConfig: A line is invalid, or the compressed data is damaged.
        OSError: The file cannot be read.
    """
    outputs = []
    for number, line in numbered_lines(path):
        place = f"{path}, line {number}"
        try:
            outputs.append(_output(strict_json(line.decode("utf-8-sig")))._replace(place=place))
        except (ValueError, TypeError) as error:
            raise InvalidConfig(f"{place}: {error}") from None
    return outputs


def _output(row: Any) -> LabelledOutput:
    if not isinstance(row, dict) or "output" not in row or ("label" in row) == ("wrong" in row):
        raise ValueError('a line must be an object with "output" and either "label" or "wrong".')
    fields = {
        key: value for key, value in row.items() if key not in (*_METADATA, "sources", "wrong")
    }
    if "wrong" in row:
        if not isinstance(row["wrong"], bool):
            raise TypeError(f'"wrong" must be true or false, got {row["wrong"]!r:.40}.')
        fields["label"] = "unsupported" if row["wrong"] else "supported"
    label = str(fields["label"])
    if label not in (*_LABELS, *ErrorType):
        raise ValueError(
            f'"label" must be one of {", ".join([*_LABELS, *ErrorType])}, got '
            f"{fields['label']!r:.40}."
        )
    fields["label"] = _LABELS.get(label, label)
    if "sources" in row:
        if "inputs" in row or not row["sources"]:
            raise ValueError(
                '"sources" must be a non-empty text, list or object, and cannot be combined with '
                '"inputs".'
            )
        fields["inputs"] = (
            row["sources"] if isinstance(row["sources"], dict) else {"sources": row["sources"]}
        )
    case = LabelledCase.from_dict(fields)
    if not any(given_to(case.request)):
        raise ValueError('the output has no sources to be compared with. Add "sources".')
    return LabelledOutput(case)


def usable(
    outputs: Sequence[LabelledOutput],
    *,
    step: str | None = None,
    trust_verifiers: bool = False,
    method: str = "head",
) -> list[LabelledOutput]:
    """Return the outputs that a model can learn from, and print why others are skipped."""
    found, skipped = [], Counter[str]()
    for output in outputs:
        request = output.case.request
        if step not in (None, request.step.name):
            skipped[f"of the step {request.step.name!r}"] += 1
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
        print(f"Skipped {count} outputs {reason}.")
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
        print(
            f"{len(places)} outputs are labelled as both correct and wrong. Check "
            f"{'; '.join(places):.500}"
        )


def row_keys(outputs: Sequence[LabelledOutput]) -> list[str]:
    """Return the key of each output's row, which copies under other ids share."""
    tasks = [output.case.request.task for output in outputs]
    return content_keys(tasks, {output.id_column for output in outputs})


def grouped(outputs: Sequence[LabelledOutput]) -> list[LabelledOutput]:
    """Set each output's group to the declared one, or else to a digest of its sources.

    Repetitions of a request stay together, whichever ids and groups they declare.
    """
    first_groups: dict[str, str] = {}
    found = []
    for output, key in zip(outputs, row_keys(outputs), strict=True):
        case = output.case
        sources = given_to(case.request)
        if case.request.task.inputs:
            document = sources[2] = key.partition(":")[0]
        else:
            document = _digest(sources[2:] if any(sources[2:]) else sources)
        # The group of a logged case distinguishes questions about one document.
        declared = "" if case.pipeline else case.group
        group = first_groups.setdefault(_digest(sources), declared or document)
        found.append(output._replace(group=group))
    return found


def folds(outputs: Sequence[LabelledOutput], count: int) -> list[int]:
    """Return each output's fold. A group stays together, and the folds have similar labels."""
    labels = defaultdict(set)
    for output in outputs:
        labels[output.group].add(output.case.is_right)
    ordered = sorted(labels, key=lambda group: (sorted(labels[group]), _digest(group)))
    numbers = {group: at % count for at, group in enumerate(ordered)}
    return [numbers[output.group] for output in outputs]


def check_labels(part: str, outputs: Sequence[LabelledOutput], min_groups: int) -> None:
    """Print the number of labels, or raise InvalidConfig if either kind has too few groups."""
    right = [output.group for output in outputs if output.case.is_right]
    wrong = [output.group for output in outputs if not output.case.is_right]
    counts = (
        f"{len(right)} correct and {len(wrong)} wrong outputs in {len({*right, *wrong})} groups"
    )
    if min(len(set(right)), len(set(wrong))) < min_groups:
        raise InvalidConfig(
            f"{part} must have at least {min_groups} correct and {min_groups} wrong outputs of "
            f"different groups, got {counts}. Label more rows. Outputs with the same inputs form "
            'one group, unless a file sets "group".'
        )
    print(f"{part}: {counts}.")


def _digest(value: object) -> str:
    return hashlib.sha256(compact(value).encode()).hexdigest()[:16]
