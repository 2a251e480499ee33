"""Groups of labelled outputs that must not test each other, such as the copies of a row."""

from collections.abc import Collection, Sequence

from agentraft_ray._util.identity import digest
from agentraft_ray._values.comparison import canonical_bytes
from agentraft_ray.batch._quality.trained_rows import content_keys
from agentraft_ray.verifier.calibration._cases import LabelledCase


def groups_of(cases: Sequence[LabelledCase], id_columns: Collection[str | None] = ()) -> list[str]:
    """Return each case's declared group, or else a digest of its sources.

    Repetitions of a request stay together, whichever ids and groups they declare.
    """
    keys = content_keys([case.request.task for case in cases], id_columns)
    first_groups: dict[str, str] = {}
    groups = []
    for case, key in zip(cases, keys, strict=True):
        request = case.request
        row = key.partition(":")[0]
        sources = [output for _, output in request.history]
        sources += [call.result for call in request.calls if call.is_source]
        document = _digest(sources) if sources and not request.task.inputs else row
        question = _digest([request.task.goal, request.step.goal, row, sources])
        # The group of a logged case distinguishes questions about one document.
        declared = "" if case.pipeline else case.group
        groups.append(first_groups.setdefault(question, declared or document))
    return groups


def _digest(value: object) -> str:
    return digest(canonical_bytes(value)).hex()[:16]
