"""The commands that list, review and relabel cases (labelled step outputs).

These commands never modify a run's log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.verifier._prompt import compact, request_text
from agentraft_ray.verifier.base import GIVEN
from agentraft_ray.verifier.calibration._cases import (
    MANUAL,
    LabelledCase,
    is_in_doubt,
    label_named,
    read_cases,
    save_label,
    save_reviewed,
)
from agentraft_ray.verifier.calibration._measurement import verifier_at, verify_cases

_MAX_LINE_CHARS = 160
_MAX_REVIEW_CHARS = 4_000  # the limit for showing an output or its inputs to a reviewer
_ANSWERS = {
    "r": ErrorType.NONE,
    **{kind.value[0].lower(): kind for kind in ErrorType if kind is not ErrorType.NONE},
}


def show_cases(cases: Sequence[LabelledCase], verifier: str | None) -> None:
    """List all cases, or those on which a verifier and the label disagree."""
    if not verifier:
        for case in cases:
            _show(case)
        return
    differing = _disagreements(cases, verifier)
    print(f"{verifier} disagrees with the label on {len(differing)} of {len(cases)} cases")


def _disagreements(cases: Sequence[LabelledCase], path: str) -> list[LabelledCase]:
    """Print and return the cases on which the verifier at `path` disagrees with the label."""
    add_project_to_path()
    verdicts = asyncio.run(verify_cases(verifier_at(path), cases))
    found = []
    for case, verdict in zip(cases, verdicts, strict=True):
        if verdict.kind in GIVEN and verdict.passed is not case.is_right:
            found.append(case)
            _show(case)
            decision = "right" if verdict.passed else str(verdict.error_type)
            why = _first_line("; ".join(verdict.evidence) or verdict.reasoning)
            print(f"    {verdict.verifier}: {', '.join(filter(None, [decision, why]))}")
    silent = [verdict for verdict in verdicts if verdict.kind not in GIVEN]
    if silent:
        print(f"{len(silent)} cases got no verdict: {_first_line(silent[0].reasoning)}")
    return found


def _show(case: LabelledCase) -> None:
    print(f"{_headline(case)}\n    {_first_line(compact(case.request.output))}")


def _headline(case: LabelledCase) -> str:
    run, step, attempt = case.output_key
    label = "right" if case.is_right else case.expected
    doubt = f"; {_first_line(case.doubt)}" if case.doubt else ""
    return f"{run}  {step}  attempt {attempt}: {label} ({case.origin or 'no origin'}{doubt})"


def _first_line(text: str) -> str:
    line = "".join(
        character if character.isprintable() else " " for character in text[: _MAX_LINE_CHARS + 1]
    )
    return line if len(line) <= _MAX_LINE_CHARS else f"{line[:_MAX_LINE_CHARS]} ..."


def label_case(file: Path, run: str, step: str, name: str, attempt: int | None) -> None:
    """Record a reviewer's label for one output."""
    try:
        label = label_named(name)
    except ValueError as problem:
        raise InvalidConfig(str(problem)) from None
    save_label(file, run, step, label, attempt)
    print(
        f"{run}: labelled the output of {step} as {'correct' if label is ErrorType.NONE else label}"
    )


def review(file: Path, *, is_all: bool) -> None:
    """Prompt for a label for each output flagged for review.

    Each label is saved immediately.
    """
    cases = read_cases(file)
    doubtful = [
        case for case in cases if is_in_doubt(case) or (is_all and case.origin not in MANUAL)
    ]
    print(f"{len(doubtful)} of {len(cases)} cases need a review")
    keys = ", ".join(
        f"{key} {str(kind).lower().replace('_', ' ')}"
        for key, kind in _ANSWERS.items()
        if key != "r"
    )
    for case in doubtful:
        print(
            f"\n--- inputs:\n{_readable(request_text(case.request))}\n--- output:\n"
            f"{_readable(compact(case.request.output))}\n---"
        )
        print(_headline(case))
        answer = ""
        while answer not in (*_ANSWERS, "q"):
            try:
                answer = (
                    input(f"Label the output: r right, {keys}. Press Enter to skip or q to quit: ")
                    .strip()
                    .lower()[:1]
                )
            except EOFError:
                answer = "q"
            if not answer:
                break
        if answer == "q":
            return
        if answer:
            save_reviewed(file, case, _ANSWERS[answer])


def _readable(text: str) -> str:
    """Truncate text for display, and replace terminal control characters."""
    clean = "".join(
        character if character.isprintable() or character == "\n" else " "
        for character in text[:_MAX_REVIEW_CHARS]
    )
    return clean + f"\n... and {len(text) - _MAX_REVIEW_CHARS} more characters" * (
        len(text) > _MAX_REVIEW_CHARS
    )
