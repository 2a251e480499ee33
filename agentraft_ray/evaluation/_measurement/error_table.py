"""The baseline for typed outputs: a table of error rates by class and by empty field."""

import hashlib
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Any

from agentraft_ray._values.classes import class_of
from agentraft_ray._values.content import fields_of
from agentraft_ray.evaluation._measurement.report import Label, Scored
from agentraft_ray.verifier._base import is_empty

_FOLDS = 10
_PRIOR_OUTPUTS = 4  # A rate is smoothed as if this many further outputs had the overall rate.

_Feature = tuple[str, str]


def table_scores(
    outputs: Sequence[Any], labels: Sequence[Label], class_fields: Collection[str]
) -> Scored:
    """Score each output by the error rates of similar outputs in the other folds.

    Args:
        outputs: The outputs.
        labels: The label of each output.
        class_fields: The paths of the classes in an output. Booleans are always classes.
    """
    features = [_features(output, "", class_fields) for output in outputs]
    numbers = label_folds(labels, _FOLDS)
    scores = [0.5] * len(outputs)
    for fold in set(numbers):
        if not (others := [at for at, number in enumerate(numbers) if number != fold]):
            continue
        sizes = Counter(one for at in others for one in features[at])
        errors = Counter(one for at in others if labels[at].is_wrong for one in features[at])
        overall = statistics.fmean(labels[at].is_wrong for at in others)
        for at in (at for at, number in enumerate(numbers) if number == fold):
            # The overall rate is subtracted, because it is lowest where a fold has most errors.
            excess = statistics.fmean(
                (errors[one] - overall * sizes[one]) / (sizes[one] + _PRIOR_OUTPUTS)
                for one in features[at]
            )
            scores[at] = round((1 + excess) / 2, 9)
    return Scored("table of error rates", scores)


def _features(value: Any, path: str, class_fields: Collection[str]) -> set[_Feature]:
    if (path in class_fields or isinstance(value, bool)) and (name := class_of(value)):
        return {(path, name)}
    if fields := fields_of(value):
        parts = [(f"{path}.{key}" if path else str(key), part) for key, part in fields.items()]
    elif isinstance(value, list | tuple) and value:
        parts = [(f"{path}[]", item) for item in value]
    else:
        return {(path, "empty" if is_empty(value) else "filled")}
    return {one for place, part in parts for one in _features(part, place, class_fields)}


def label_folds(labels: Sequence[Label], count: int) -> list[int]:
    """Return each output's fold. A group stays together, and the folds have similar labels."""
    kinds = defaultdict(set)
    for is_wrong, group in labels:
        kinds[group].add(is_wrong)

    def order(group: str) -> tuple[list[bool], bytes]:
        return sorted(kinds[group]), hashlib.sha256(ascii(group).encode()).digest()

    numbers = {group: at % count for at, group in enumerate(sorted(kinds, key=order))}
    return [numbers[label.group] for label in labels]
