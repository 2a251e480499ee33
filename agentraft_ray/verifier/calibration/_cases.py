"""Labelled cases, which are outputs known to be correct or wrong, and their JSONL files.

`agentraft verifier cases --collect` writes this format, reviewers correct its labels, and
verifiers are measured and trained on it.
"""

from __future__ import annotations

import fcntl
import json
import os
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from decimal import Decimal
from pathlib import Path
from typing import Any

from agentraft_ray._util.private_files import open_private
from agentraft_ray._values.content import strict_json
from agentraft_ray._values.instances import json_value
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.pipeline import Criticality, Step, StepContext, Task
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier.base import VerifyInput

__all__ = [
    "AUDIT",
    "MANUAL",
    "LabelledCase",
    "is_in_doubt",
    "label_named",
    "read_cases",
    "save_cases",
    "save_label",
    "save_reviewed",
    "with_attributes",
    "with_labels_of",
    "write_cases",
]

_TEXTS = ("run", "pipeline", "step", "step_goal", "goal", "criticality", "group", "origin", "doubt")
_KEYS = {"output", "label", "attempt", "inputs", "history", "calls", "may_be_empty", *_TEXTS}


@dataclass(frozen=True, slots=True)
class LabelledCase:
    """A verifier request with its expected verdict.

    Attributes:
        request: The output and its context.
        expected: NONE for a correct output, or else the type of its error.
        group: Cases with the same group, such as several outputs for one request, count as one
            example in thresholds and intervals. "" puts the case in its own group.
        pipeline: The name of the step's pipeline.
        origin: The source of the label:
            ``person`` or ``audit`` for a reviewer, or a value such as ``log:committed`` or
            ``log:rejected`` for a run's log.
        doubt: The reason why a reviewer should check the label, if any.
    """

    request: VerifyInput
    expected: ErrorType = ErrorType.NONE
    group: str = ""
    pipeline: str = ""
    origin: str = ""
    doubt: str = ""

    @property
    def is_right(self) -> bool:
        """Whether the output is labelled as correct."""
        return self.expected is ErrorType.NONE

    @property
    def is_reviewed(self) -> bool:
        """Whether the label comes from a human, not only from the verdict in a log."""
        return self.origin not in ("log:committed", "log:rejected", "log:rolled-back")

    @property
    def output_key(self) -> tuple[str, str, int]:
        """The run ID, step name and attempt that produced the output."""
        return self.request.task.id, self.request.step.name, self.request.attempt

    @classmethod
    def of(
        cls,
        output: Any,
        label: ErrorType | str = ErrorType.NONE,
        *,
        goal: str = "",
        step: str = "step",
        step_goal: str | None = None,
        inputs: Mapping[str, Any] | None = None,
        history: list[tuple[str, Any]] | None = None,
        calls: Sequence[TracedCall] = (),
        criticality: Criticality | str = Criticality.MEDIUM,
        group: str = "",
        run: str = "",
        attempt: int = 0,
        pipeline: str = "",
        origin: str = "",
        doubt: str = "",
        may_be_empty: bool = False,
    ) -> LabelledCase:
        """Create a case from an output and its label.

        Args:
            output: The step's output.
            label: NONE for a correct output, or else the type of its error.
            goal: The task's goal.
            step: The step's name.
            step_goal: The step's goal.
            inputs: The task's inputs.
            history: Earlier outputs, as ``(step name, output)``.
            calls: The step's trace.
            criticality: The step's criticality.
            group: A key shared by cases that count as one example.
            run: The run's ID.
            attempt: The number of the attempt, starting at 0.
            pipeline: The pipeline's name.
            origin: The source of the label.
            doubt: The reason why a reviewer should check the label.
            may_be_empty: Whether the step allows an empty output.

        Raises:
            ValueError: The label or criticality is unknown.
        """
        placeholder_step = Step(
            step, _never_run, step_goal, Criticality(criticality), may_be_empty=may_be_empty
        )
        request = VerifyInput(
            Task(goal, dict(inputs or {}), run),
            placeholder_step,
            output,
            list(history or []),
            attempt,
            calls=tuple(calls),
        )
        return cls(request, label_named(label), group, pipeline, origin, doubt)

    @classmethod
    def from_dict(cls, value: Any) -> LabelledCase:
        """Create a case from one decoded line of a JSONL file.

        Raises:
            ValueError: A key is missing or unknown, or the label is unknown.
            TypeError: A value has the wrong type.
        """
        if not isinstance(value, Mapping) or "output" not in value or "label" not in value:
            raise ValueError(
                'a case must be a JSON object with at least the keys "output" and "label"'
            )
        unknown = sorted(set(value) - _KEYS)
        if unknown:
            raise ValueError(
                f"unknown keys {', '.join(unknown)}. Valid keys are {', '.join(sorted(_KEYS))}."
            )
        kinds: dict[str, type] = {
            "inputs": dict,
            "attempt": int,
            "may_be_empty": bool,
            **dict.fromkeys(_TEXTS, str),
        }
        rest = {key: found for key, found in value.items() if key in kinds and found is not None}
        wrong = [key for key, found in rest.items() if type(found) is not kinds[key]]
        if wrong:
            raise TypeError(
                f"{wrong[0]} must be "
                f"{'an object' if wrong == ['inputs'] else f'of type {kinds[wrong[0]].__name__}'}"
            )
        history = [_pair(item) for item in value.get("history") or ()]
        calls = [TracedCall.from_dict(item) for item in value.get("calls") or ()]
        return cls.of(
            with_attributes(value["output"]), value["label"], history=history, calls=calls, **rest
        )

    def to_dict(self) -> dict[str, Any]:
        """Return the case in the format that `from_dict` reads, omitting empty fields."""
        request = self.request
        found: dict[str, Any] = {
            "label": self.expected.value,
            "origin": self.origin,
            "doubt": self.doubt,
            "run": request.task.id,
            "pipeline": self.pipeline,
            "step": request.step.name,
            "attempt": request.attempt,
            "output": request.output,
            "goal": request.task.goal,
            "step_goal": request.step.goal,
            "inputs": request.task.inputs,
            "history": [list(pair) for pair in request.history],
            "calls": [call.to_dict() for call in request.calls],
            "criticality": request.step.criticality.value,
            "may_be_empty": request.step.may_be_empty,
            "group": self.group,
        }
        return {
            key: json_value(_with_numbers(value))
            for key, value in found.items()
            if value or key in ("label", "output")
        }


def label_named(name: ErrorType | str) -> ErrorType:
    """Return the `ErrorType` with this name, or raise ValueError listing the valid names."""
    try:
        return ErrorType(name)
    except ValueError:
        raise ValueError(
            f"label must be one of {', '.join(ErrorType)}, got {name!r}. Use NONE for a correct "
            "output."
        ) from None


def read_cases(path: Path | str) -> list[LabelledCase]:
    """Read labelled cases from a JSONL file, skipping blank lines.

    Raises:
        InvalidConfig: A line is invalid. The message gives its number.
    """
    cases = []
    with Path(path).open(encoding="utf-8") as lines:
        for number, line in enumerate(lines, 1):
            if line.strip():
                try:
                    cases.append(LabelledCase.from_dict(strict_json(line)))
                except (ValueError, TypeError) as problem:
                    raise InvalidConfig(f"{path}, line {number}: {problem}") from problem
    return cases


def write_cases(path: Path | str, cases: Iterable[LabelledCase]) -> int:
    """Write cases to a JSONL file atomically, and return their number.

    Outputs must be JSON-serializable. A new file is readable only by its owner, and an existing
    file keeps its permissions.
    """
    count, whole = 0, Path(path)
    partial = whole.with_name(f"{whole.name}.partial")
    with open_private(partial, "wb") as file:
        os.fchmod(file.fileno(), stat.S_IMODE(whole.stat().st_mode) if whole.exists() else 0o600)
        for case in cases:
            file.write(
                json.dumps(case.to_dict(), ensure_ascii=False, allow_nan=False).encode() + b"\n"
            )
            count += 1
    partial.replace(whole)
    return count


def _pair(item: Any) -> tuple[str, Any]:
    if isinstance(item, list) and len(item) == 2 and isinstance(item[0], str):
        return item[0], with_attributes(item[1])
    raise ValueError('history must be a list of ["step name", output] pairs')


class _Record(dict[str, Any]):
    """A dict whose keys can also be read as attributes.

    This lets a verifier that expects class instances run on cases loaded from JSON.
    """

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(
                f"The output has no field {name!r}. Its fields are: {', '.join(self) or 'none'}."
            ) from None


def _with_numbers(value: Any) -> Any:
    """Return `value` with floats instead of decimals, which JSON would hold as text."""
    match value:
        case dict():
            return {key: _with_numbers(item) for key, item in value.items()}
        case list() | tuple():
            return [_with_numbers(item) for item in value]
        case Decimal():
            return float(value)
        case _:
            return value


def with_attributes(value: Any) -> Any:
    """Return `value` with dicts whose keys can also be read as attributes."""
    if isinstance(value, dict):
        return _Record((key, with_attributes(item)) for key, item in value.items())
    return type(value)(map(with_attributes, value)) if type(value) in (list, tuple) else value


def _never_run(_: StepContext) -> None:
    raise AssertionError("The step of a labelled case is a placeholder and must not be run.")


PERSON, AUDIT = "person", "audit"
MANUAL = (PERSON, AUDIT)
"""The origins of labels set by reviewers. They take precedence over labels from a log."""


def _identity(case: LabelledCase) -> tuple[object, ...]:
    """Return a key that also distinguishes an edit from its original, which shares its attempt."""
    return *case.output_key, json.dumps(
        json_value(_with_numbers(case.request.output)), sort_keys=True
    )


def is_in_doubt(case: LabelledCase) -> bool:
    """Return whether a case is flagged for review and has not been reviewed yet."""
    return bool(case.doubt) and case.origin not in MANUAL


def save_label(
    path: Path, run: str, step: str, label: ErrorType, attempt: int | None = None
) -> None:
    """Record a reviewer's label for a step's output in a file of cases.

    The label applies to the final output of `attempt`, by default of the last attempt. Concurrent
    writers are safe.

    Raises:
        InvalidConfig: The file has no such output.
        OSError: The file cannot be read or written.
    """
    with _locked(path):
        write_cases(path, _with_label(read_cases(path), run, step, label, attempt))


def save_reviewed(path: Path, case: LabelledCase, label: ErrorType) -> None:
    """Record a reviewer's label for exactly this case. Concurrent writers are safe."""
    reviewed = replace(case, expected=label, origin=PERSON)
    with _locked(path):
        write_cases(path, with_labels_of(read_cases(path), [reviewed]))


def save_cases(path: Path, cases: Iterable[LabelledCase]) -> int:
    """Write cases to a file, keeping its reviewer labels. Return the number of cases."""
    if not path.exists():
        return write_cases(path, cases)
    with _locked(path):
        return write_cases(path, with_labels_of(cases, read_cases(path)))


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Lock the file against other writers, retrying if one of them replaces the file."""
    while True:
        with path.open("r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if os.path.samestat(os.fstat(file.fileno()), path.stat()):
                yield
                return


def _with_label(
    cases: Sequence[LabelledCase], run: str, step: str, label: ErrorType, attempt: int | None = None
) -> list[LabelledCase]:
    positions = [
        position for position, case in enumerate(cases) if case.output_key[:2] == (run, step)
    ]
    if not positions:
        raise InvalidConfig(
            f"The file has no case for step {step!r} of run {run!r}. List its cases with "
            "`agentraft verifier cases FILE`."
        )
    attempts = {cases[position].request.attempt: position for position in positions}
    wanted = max(attempts) if attempt is None else attempt
    if wanted not in attempts:
        known = ", ".join(map(str, sorted(attempts)))
        raise InvalidConfig(
            f"The file has no output for attempt {wanted} of step {step!r} in run {run!r}. "
            f"Available attempts: {known}."
        )
    found = list(cases)
    found[attempts[wanted]] = replace(cases[attempts[wanted]], expected=label, origin=PERSON)
    return found


def with_labels_of(
    cases: Iterable[LabelledCase], earlier: Iterable[LabelledCase]
) -> list[LabelledCase]:
    """Return `cases` with the reviewer labels from `earlier` applied.

    Reviewed cases that are missing from `cases` are appended.
    """
    reviewed = {_identity(case): case for case in earlier if case.origin in MANUAL}
    found = []
    for case in cases:
        known = reviewed.pop(_identity(case), None)
        found.append(
            case if known is None else replace(case, expected=known.expected, origin=known.origin)
        )
    return [*found, *reviewed.values()]
