"""Verifier data for the HTTP API: verdict counts, calibration results, and cases to label."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.intervals import Proportion
from agentraft_ray._util.untrusted_text import coded, written_out
from agentraft_ray.client import VerifierScore
from agentraft_ray.errors import ErrorType
from agentraft_ray.serve._schemas import Label, Refusal
from agentraft_ray.verifier._prompt import compact, request_text
from agentraft_ray.verifier.calibration import Calibration
from agentraft_ray.verifier.calibration._cases import (
    LabelledCase,
    cases_in,
    is_in_doubt,
    save_label,
)

__all__ = ["CasePage", "MeasuredScore", "calibrations_of", "doubtful", "label", "measured_scores"]


@dataclass(frozen=True, slots=True)
class ShareView:
    """A rate measured on `cases` cases, with its 95% confidence interval."""

    rate: float
    low: float
    high: float
    cases: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredScore(VerifierScore):
    """A verifier's verdict counts, with the results of its calibration.

    `recall` and `false_positives` are null if the server does not have the calibration file.
    `is_complete` is true once all logs in the store have been counted.
    """

    recall: ShareView | None = None
    false_positives: ShareView | None = None
    measured_at: float = 0.0
    is_complete: bool = True


def calibrations_of(files: Iterable[Path]) -> dict[str, Calibration]:
    """Load calibration files, keyed by version. Raises InvalidConfig for an invalid file."""
    return {found.version: found for found in map(Calibration.load, files)}


def measured_scores(
    scores: Iterable[VerifierScore],
    calibrations: Mapping[str, Calibration],
    *,
    is_complete: bool = True,
) -> list[MeasuredScore]:
    """Combine each verifier's verdict counts with the results of its calibration."""
    return [_measured(score, calibrations.get(score.calibration), is_complete) for score in scores]


def _measured(
    score: VerifierScore, calibration: Calibration | None, is_complete: bool
) -> MeasuredScore:
    score_fields = {field.name: getattr(score, field.name) for field in fields(score)} | {
        "is_complete": is_complete
    }
    if calibration is None:
        return MeasuredScore(**score_fields)
    return MeasuredScore(
        **score_fields,
        recall=_share([step.recall for step in calibration.steps.values()]),
        # Correct outputs that were used to set a threshold cannot also estimate its false alarms.
        false_positives=_share(
            [step.false_alarms for step in calibration.steps.values() if step.threshold is None]
        ),
        measured_at=calibration.measured_at.timestamp(),
    )


def _share(steps: list[Proportion]) -> ShareView | None:
    """Combine the rates measured on several steps into one rate with a confidence interval.

    Steps of the same run are not independent, so the interval assumes only as many independent
    samples as the step that has the most.
    """
    groups = max((step.groups or step.of for step in steps), default=0)
    share = Proportion(sum(step.count for step in steps), sum(step.of for step in steps), groups)
    return None if share.rate is None else ShareView(share.rate, share.low, share.high, share.of)


_MAX_CHARS = 16_000  # The character limit for a displayed output, and for its step's input.


@dataclass(frozen=True, slots=True, kw_only=True)
class CaseView:
    """An output whose verdict is in doubt.

    `label` is the current error type or NONE, and `origin` is the source of that label. `given`
    holds the step's goal and inputs. `is_cut` is true if `given` or `output` was truncated.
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
    """A page of outputs whose verdicts are in doubt.

    `next` is the start of the next page, or null at the end. `total` counts all doubtful outputs.
    `has_file` is false if the server has no cases file.
    """

    cases: tuple[CaseView, ...] = ()
    next: int | None = None
    total: int = 0
    has_file: bool = True


async def doubtful(file: Path | None, start: int, limit: int) -> CasePage:
    """Return up to `limit` doubtful cases, starting at position `start` in the cases file.

    Raises InvalidConfig if the file is not a cases file.
    """
    try:
        return (
            CasePage(has_file=False)
            if file is None
            else await runtime_threads.run(_page, file, start, limit)
        )
    except FileNotFoundError:  # The file does not exist yet.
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
    run, step, attempt = case.output_key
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
        is_cut=max(len(given), len(output)) > _MAX_CHARS,
    )


def _excerpt(text: str) -> str:
    return written_out(text[:_MAX_CHARS].replace("\r\n", "\n"), coded)


async def label(file: Path | None, run_id: str, posted: Label) -> None:
    """Write a reviewer's label to the cases file, like `agentraft verifier label`.

    Raises Refusal if the file is missing or not writable, and InvalidConfig for an unknown output.
    """
    missing = Refusal(404, "no-cases", "This server has no cases file. Set `cases` under [serve].")
    if file is None:
        raise missing
    try:
        await runtime_threads.run(
            save_label, file, run_id, posted.step, posted.label, posted.attempt
        )
    except FileNotFoundError:
        raise missing from None
    except OSError as error:
        raise Refusal(500, "cases", f"The cases file cannot be written: {error.strerror}") from None
