"""Labelled cases: outputs that are known to be right or wrong, their file of JSON lines, and the
labels that people add to it.

One form for all: `agentraft verifier logs` writes it, people correct its labels, verifiers are
measured with it and trained on it.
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

from agentraft_ray._private_files import open_private
from agentraft_ray._values.instances import json_value
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.pipeline import Criticality, Step, StepContext, Task
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._content import strict_json
from agentraft_ray.verifier.base import VerifyInput

__all__ = [
    "PERSON",
    "LabelledCase",
    "cases_in",
    "is_in_doubt",
    "keep_cases",
    "keep_label",
    "label_named",
    "read_cases",
    "with_attributes",
    "with_labels_of",
    "write_cases",
]

_TEXTS = ("run", "pipeline", "step", "step_goal", "goal", "criticality", "group", "origin", "doubt")
_KEYS = {"output", "label", "attempt", "inputs", "history", "calls", "may_be_empty", *_TEXTS}


@dataclass(frozen=True, slots=True)
class LabelledCase:
    """A request, and what the verdict about it should be: `expected` is NONE for a right output,
    else the class of what is wrong.

    Cases of one `group` belong together, such as several outputs for the same request: they count
    as one example in thresholds and intervals. "" = a separate group. `pipeline` is that of the
    step; `origin` is the source of the label:
    ``person``, or ``log:committed``, ``log:rejected`` ... from a run's log. `doubt`: why a person
    should check it.
    """

    request: VerifyInput
    expected: ErrorType = ErrorType.NONE
    group: str = ""
    pipeline: str = ""
    origin: str = ""
    doubt: str = ""

    @property
    def is_right(self) -> bool:
        """Whether the output is right."""
        return self.expected is ErrorType.NONE

    @property
    def is_reviewed(self) -> bool:
        """Whether the label comes from a human, not only from the verdict in a log."""
        return self.origin not in ("log:committed", "log:rejected", "log:rolled-back")

    @property
    def place(self) -> tuple[str, str, int]:
        """The run, step and attempt that made the output."""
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
        """Create a case. `goal` is the task's goal, `history` lists earlier outputs as (step,
        output), and `calls` is the trace.
        """
        judged = Step(
            step, _never_run, step_goal, Criticality(criticality), may_be_empty=may_be_empty
        )
        request = VerifyInput(
            Task(goal, dict(inputs or {}), run),
            judged,
            output,
            list(history or []),
            attempt,
            calls=tuple(calls),
        )
        return cls(request, label_named(label), group, pipeline, origin, doubt)

    @classmethod
    def from_dict(cls, value: Any) -> LabelledCase:
        """A case of one line of JSON. Raises ValueError or TypeError for keys, labels or types that
        are none of ours.
        """
        if not isinstance(value, Mapping) or "output" not in value or "label" not in value:
            raise ValueError('a case is an object with at least "output" and "label"')
        unknown = sorted(set(value) - _KEYS)
        if unknown:
            raise ValueError(
                f"unknown keys {', '.join(unknown)}; there are {', '.join(sorted(_KEYS))}"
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
        """The form that `from_dict` reads, with the output and label first; without empty fields."""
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
    """The class of errors of that name. Raises ValueError that names them all."""
    try:
        return ErrorType(name)
    except ValueError:
        raise ValueError(
            f"no label {name!r}; NONE says that the output is right, others what is wrong: "
            f"{', '.join(ErrorType)}"
        ) from None


def read_cases(path: Path | str) -> list[LabelledCase]:
    """The cases of a file with one JSON object a line; blank lines are skipped. Raises
    InvalidConfig that names the line.
    """
    return list(cases_in(path))


def cases_in(path: Path | str) -> Iterator[LabelledCase]:
    """As `read_cases`, one after the other: a file may hold more than is to be in memory."""
    with Path(path).open(encoding="utf-8") as lines:
        for number, line in enumerate(lines, 1):
            if line.strip():
                try:
                    yield LabelledCase.from_dict(strict_json(line))
                except (ValueError, TypeError) as problem:
                    raise InvalidConfig(f"{path}, line {number}: {problem}") from problem


def write_cases(path: Path | str, cases: Iterable[LabelledCase]) -> int:
    """Write `cases` to a file, all or nothing; returns how many. Outputs must be what JSON can
    hold.

    A new file can be read by its owner alone; one that exists stays as open as it is.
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
    raise ValueError('history is a list of pairs ["name of a step", its output]')


class _Record(dict[str, Any]):
    """An object of a file. Where a step returns instances of a class, its verifier reads their
    attributes: so it can here.
    """

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(
                f"this output has no {name!r}; it has {', '.join(self) or 'nothing'}"
            ) from None


def _with_numbers(value: Any) -> Any:
    """Return `value` with floats instead of decimals, which JSON would hold as text."""
    match value:
        case dict():
            return {key: _with_numbers(one) for key, one in value.items()}
        case list() | tuple():
            return [_with_numbers(one) for one in value]
        case Decimal():
            return float(value)
        case _:
            return value


def with_attributes(value: Any) -> Any:
    """Return `value` with dicts whose keys can also be read as attributes."""
    if isinstance(value, dict):
        return _Record((key, with_attributes(one)) for key, one in value.items())
    return type(value)(map(with_attributes, value)) if type(value) in (list, tuple) else value


def _never_run(_: StepContext) -> None:
    raise AssertionError("the step of a labelled case is judged, never run")


PERSON = "person"
"""The origin of a label that a person has given. It takes precedence over a label from a log."""


def is_in_doubt(case: LabelledCase) -> bool:
    """Whether a person should check the output, and none has."""
    return bool(case.doubt) and case.origin != PERSON


def keep_label(
    path: Path, run: str, step: str, label: ErrorType, attempt: int | None = None
) -> None:
    """Write into a file of cases what a person says of the output that `step` has made in `run`:
    the last one, or that of `attempt`.

    Several people and programs can do so at a time. Raises InvalidConfig if there is no such
    output, and OSError.
    """
    with _held(path):
        write_cases(path, _with_label(read_cases(path), run, step, label, attempt))


def keep_cases(path: Path, cases: Iterable[LabelledCase]) -> int:
    """Write the labels from logs into a file of cases; returns how many there are. Labels that
    people have given there before are kept.
    """
    if not path.exists():
        return write_cases(path, cases)
    with _held(path):
        return write_cases(path, with_labels_of(cases, read_cases(path)))


@contextmanager
def _held(path: Path) -> Iterator[None]:
    """Lock the file against other writers. A writer replaces the file by another one: then wait for
    the lock of that one.
    """
    while True:
        with path.open("r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if os.path.samestat(os.fstat(file.fileno()), path.stat()):
                yield
                return


def _with_label(
    cases: Sequence[LabelledCase], run: str, step: str, label: ErrorType, attempt: int | None = None
) -> list[LabelledCase]:
    made = [position for position, case in enumerate(cases) if case.place[:2] == (run, step)]
    if not made:
        raise InvalidConfig(
            f"no case is about step {step!r} of run {run!r}; `agentraft verifier cases FILE` "
            "lists them"
        )
    attempts = {cases[position].request.attempt: position for position in made}
    wanted = max(attempts) if attempt is None else attempt
    if wanted not in attempts:
        known = ", ".join(map(str, sorted(attempts)))
        raise InvalidConfig(
            f"step {step!r} of run {run!r} has no output of attempt {wanted} here; there are "
            f"those of {known}"
        )
    found = list(cases)
    found[attempts[wanted]] = replace(cases[attempts[wanted]], expected=label, origin=PERSON)
    return found


def with_labels_of(
    cases: Iterable[LabelledCase], earlier: Iterable[LabelledCase]
) -> list[LabelledCase]:
    """The cases, with the labels that people have given to the same outputs `earlier`; what they
    labelled and is gone now is kept.
    """
    by_people = {case.place: case for case in earlier if case.origin == PERSON}
    found = []
    for case in cases:
        known = by_people.pop(case.place, None)
        found.append(
            case if known is None else replace(case, expected=known.expected, origin=PERSON)
        )
    return [*found, *by_people.values()]
