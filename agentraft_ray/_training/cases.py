"""The commands on a file of labelled cases: create it from the logs of runs, review it, correct its
labels. No log is changed.
"""

from __future__ import annotations

import asyncio
import sys
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path

from agentraft_ray.client import Client
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.verifier._prompt import compact, request_text
from agentraft_ray.verifier.base import GIVEN
from agentraft_ray.verifier.calibration._cases import (
    PERSON,
    LabelledCase,
    is_in_doubt,
    keep_cases,
    keep_label,
    label_named,
    read_cases,
)
from agentraft_ray.verifier.calibration._measurement import Proportion, verdicts_about, verifier_at

__all__ = ["label_case", "logged_cases", "replay", "review", "show_cases", "write_logged_cases"]

_LINE_CHARS_MAX = 160
_READ_CHARS_MAX = 4_000  # of an output, and of what was given, where a person judges
_ANSWERS = {
    "r": ErrorType.NONE,
    **{kind.value[0].lower(): kind for kind in ErrorType if kind is not ErrorType.NONE},
}


def write_logged_cases(asked: Namespace) -> None:
    """``logs``: cases from the logs of a store. Labels that people have given in that file before
    are kept.
    """
    count = keep_cases(asked.out, asyncio.run(logged_cases(asked)))
    print(f"{count} labelled cases written to {asked.out}")


async def logged_cases(asked: Namespace) -> list[LabelledCase]:
    """The cases in the logs of all finished runs of a store, or of the named ones."""
    from agentraft_ray.cluster._stores import LOOK_S, cipher_of, settings_here, store_of  # noqa: PLC0415 - for this command alone

    options = {
        name: getattr(asked, name) for name in ("store", "directory", "prefix", "durability")
    }
    place = settings_here(**{name: value for name, value in options.items() if value is not None})
    runs = asked.runs.split(",") if asked.runs else None
    store = store_of(place, wait_s=LOOK_S)
    try:
        await store.open()
        return await Client(store, cipher_of(place)).labelled_cases(runs, trust_verifiers=True)
    finally:
        await store.close()


def show_cases(asked: Namespace) -> None:
    """``cases``: all cases, or those that a verifier sees otherwise than their label says. One of
    the two is wrong there.
    """
    cases = read_cases(asked.cases)
    if not asked.verifier:
        for case in cases:
            _show(case)
        return
    differing = _seen_otherwise(cases, asked.verifier)
    print(
        f"{len(differing)} of {len(cases)} cases are labelled otherwise than {asked.verifier} "
        "judges them"
    )


def replay(asked: Namespace) -> None:
    """``replay``: what another verifier would have decided about the outputs in the logs of runs."""
    cases = asyncio.run(logged_cases(asked))
    differing = _seen_otherwise(cases, asked.verifier)
    for is_right, would, were in ((True, "rejected", "committed"), (False, "let pass", "rejected")):
        judged, others = (
            [case for case in some if case.is_right is is_right] for some in (cases, differing)
        )
        if judged:
            share = Proportion(len(others), len(judged), len({case.group for case in judged}))
            print(f"would have {would:8} {share} of what was {were}")
        else:
            print(
                f"nothing that was {were} is in these "
                f"logs{'' if is_right else '; `agentraft run --keep-rejected` keeps it'}"
            )


def _seen_otherwise(cases: Sequence[LabelledCase], path: str) -> list[LabelledCase]:
    """The cases about which the verifier at `path` says something else than their label, printed
    with its reasons.
    """
    sys.path.insert(0, str(Path.cwd()))  # a console script does not have it on its path
    verdicts = asyncio.run(verdicts_about(verifier_at(path), cases))
    found = []
    for case, verdict in zip(cases, verdicts, strict=True):
        if verdict.kind in GIVEN and verdict.passed is not case.is_right:
            found.append(case)
            _show(case)
            said = "right" if verdict.passed else str(verdict.error_type)
            why = _start("; ".join(verdict.evidence) or verdict.reasoning)
            print(f"    {verdict.verifier}: {', '.join(filter(None, [said, why]))}")
    silent = [verdict for verdict in verdicts if verdict.kind not in GIVEN]
    if silent:
        print(f"{len(silent)} got no verdict: {_start(silent[0].reasoning)}")
    return found


def _show(case: LabelledCase) -> None:
    print(f"{_headline(case)}\n    {_start(compact(case.request.output))}")


def _headline(case: LabelledCase) -> str:
    run, step, attempt = case.place
    label = "right" if case.is_right else case.expected
    doubt = f"; {_start(case.doubt)}" if case.doubt else ""
    return f"{run}  {step}  attempt {attempt}: {label} ({case.origin or 'no origin'}{doubt})"


def _start(text: str) -> str:
    line = "".join(one if one.isprintable() else " " for one in text[: _LINE_CHARS_MAX + 1])
    return line if len(line) <= _LINE_CHARS_MAX else f"{line[:_LINE_CHARS_MAX]} ..."


def label_case(asked: Namespace) -> None:
    """``label``: a person's label for one output."""
    try:
        label = label_named(asked.label)
    except ValueError as problem:
        raise InvalidConfig(str(problem)) from None
    keep_label(asked.cases, asked.run, asked.step, label, asked.attempt)
    print(f"{asked.run}: what {asked.step} made is {'right' if label is ErrorType.NONE else label}")


def review(asked: Namespace) -> None:
    """``review``: outputs whose verdict is in doubt, one after the other, and what a person says of
    each. Labels are kept at once.
    """
    cases = read_cases(asked.cases)
    doubtful = [
        case for case in cases if is_in_doubt(case) or (asked.all and case.origin != PERSON)
    ]
    print(f"{len(doubtful)} of {len(cases)} cases need a review")
    keys = ", ".join(
        f"{key} {str(kind).lower().replace('_', ' ')}"
        for key, kind in _ANSWERS.items()
        if key != "r"
    )
    for case in doubtful:
        print(
            f"\n--- given:\n{_readable(request_text(case.request))}\n--- made:\n"
            f"{_readable(compact(case.request.output))}\n---"
        )
        print(_headline(case))
        answer = ""
        while answer not in (*_ANSWERS, "q"):
            try:
                answer = (
                    input(f"r right, or wrong: {keys}; Enter for the next, q to stop: ")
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
            run, step, attempt = case.place
            keep_label(asked.cases, run, step, _ANSWERS[answer], attempt)


def _readable(text: str) -> str:
    """A text for a terminal, without what would move its cursor."""
    clean = "".join(
        one if one.isprintable() or one == "\n" else " " for one in text[:_READ_CHARS_MAX]
    )
    return clean + f"\n... and {len(text) - _READ_CHARS_MAX} more characters" * (
        len(text) > _READ_CHARS_MAX
    )
