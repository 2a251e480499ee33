"""What the API reports about verifiers: counts from the logs, figures from calibration files, and
doubtful cases that people label.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path

from agentraft_ray._blocking import runtime_threads
from agentraft_ray.client import VerifierScore
from agentraft_ray.errors import ErrorType
from agentraft_ray.serve._schemas import Label, Refusal
from agentraft_ray.verifier._prompt import compact, request_text
from agentraft_ray.verifier._untrusted_text import coded, written_out
from agentraft_ray.verifier.calibration import Calibration
from agentraft_ray.verifier.calibration._cases import (
    LabelledCase,
    cases_in,
    is_in_doubt,
    keep_label,
)
from agentraft_ray.verifier.calibration._measurement import Proportion

__all__ = ["CasePage", "MeasuredScore", "calibrations_of", "doubtful", "label", "measured_scores"]


@dataclass(frozen=True, slots=True)
class ShareView:
    """A share of `cases` with its 95% interval."""

    rate: float
    low: float
    high: float
    cases: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredScore(VerifierScore):
    """A score, with what the calibration that its certificates name has measured; None where this
    server has not got that file. `is_complete`: all logs of the store are counted.
    """

    recall: ShareView | None = None
    false_positives: ShareView | None = None
    measured_at: float = 0.0
    is_complete: bool = True


def calibrations_of(files: Iterable[Path]) -> dict[str, Calibration]:
    """Calibrations by their versions. Raises InvalidConfig for a file that is none."""
    return {found.version: found for found in map(Calibration.load, files)}


def measured_scores(
    scores: Iterable[VerifierScore],
    calibrations: Mapping[str, Calibration],
    *,
    is_complete: bool = True,
) -> list[MeasuredScore]:
    """Scores beside what was measured."""
    return [_measured(score, calibrations.get(score.calibration), is_complete) for score in scores]


def _measured(
    score: VerifierScore, calibration: Calibration | None, is_complete: bool
) -> MeasuredScore:
    words = {field.name: getattr(score, field.name) for field in fields(score)} | {
        "is_complete": is_complete
    }
    if calibration is None:
        return MeasuredScore(**words)
    return MeasuredScore(
        **words,
        recall=_share([step.recall for step in calibration.steps.values()]),
        # Right outputs that set a threshold do not estimate its false alarms.
        false_positives=_share(
            [step.false_alarms for step in calibration.steps.values() if step.threshold is None]
        ),
        measured_at=calibration.measured_at.timestamp(),
    )


def _share(steps: list[Proportion]) -> ShareView | None:
    """Pool the shares of several steps. Steps of one run are not independent, so the interval uses
    the largest step's groups.
    """
    groups = max((step.groups or step.of for step in steps), default=0)
    share = Proportion(sum(step.count for step in steps), sum(step.of for step in steps), groups)
    return None if share.rate is None else ShareView(share.rate, share.low, share.high, share.of)


_CHARS_MAX = 16_000  # of an output, and of what was given


@dataclass(frozen=True, slots=True, kw_only=True)
class CaseView:
    """An output in doubt. `label`: what is wrong with it, or NONE, as `origin` says; `given` = what
    its step was to do, and with what. `is_cut`: one of the texts is longer than what is shown.
    """

    run_id: str
    pipeline: str
    step: str
    attempt: int
    label: ErrorType
    origin: str
    doubt: str
    given: str
    output: str
    is_cut: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CasePage:
    """Some of the outputs in doubt, and where the next ones begin, None after the last. `total` =
    all that are in doubt. `has_file`: there is a file of cases.
    """

    cases: tuple[CaseView, ...] = ()
    next: int | None = None
    total: int = 0
    has_file: bool = True


async def doubtful(file: Path | None, start: int, limit: int) -> CasePage:
    """`limit` of the outputs in doubt, from the case at `start` in the file on. Raises
    InvalidConfig for a file that holds other things.
    """
    try:
        return (
            CasePage(has_file=False)
            if file is None
            else await runtime_threads.run(_page, file, start, limit)
        )
    except FileNotFoundError:  # the file does not exist yet
        return CasePage(has_file=False)


def _page(file: Path, start: int, limit: int) -> CasePage:
    found: list[CaseView] = []
    total, next_start = 0, None
    for position, case in enumerate(cases_in(file)):
        if is_in_doubt(case):
            total += 1
            if position >= start and len(found) < limit:
                found.append(_view(case))
            elif position >= start and next_start is None:
                next_start = position
    return CasePage(cases=tuple(found), next=next_start, total=total)


def _view(case: LabelledCase) -> CaseView:
    run, step, attempt = case.place
    given, output = request_text(case.request), compact(case.request.output)
    return CaseView(
        run_id=run,
        pipeline=case.pipeline,
        step=step,
        attempt=attempt,
        label=case.expected,
        origin=case.origin,
        doubt=_excerpt(case.doubt),
        given=_excerpt(given),
        output=_excerpt(output),
        is_cut=max(len(given), len(output)) > _CHARS_MAX,
    )


def _excerpt(text: str) -> str:
    return written_out(text[:_CHARS_MAX].replace("\r\n", "\n"), coded)


async def label(file: Path | None, run_id: str, said: Label) -> None:
    """Write a person's label into the file, as `agentraft verifier label` does. Raises Refusal, and
    InvalidConfig for no such output.
    """
    missing = Refusal(
        404, "no-cases", "this server has no file of cases; `cases` under [serve] names one"
    )
    if file is None:
        raise missing
    try:
        await runtime_threads.run(keep_label, file, run_id, said.step, said.label, said.attempt)
    except FileNotFoundError:
        raise missing from None
    except OSError as error:
        raise Refusal(
            500, "cases", f"the file of cases cannot be changed: {error.strerror}"
        ) from None
