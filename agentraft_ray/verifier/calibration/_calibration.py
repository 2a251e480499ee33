"""`Calibration`: the thresholds and error rates of one verifier, for each step."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path
from typing import Self

from agentraft_ray._util.calibration_files import load_calibration, save_calibration, version_of
from agentraft_ray._util.display import price_text
from agentraft_ray._util.intervals import Proportion
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import FreshCalibration
from agentraft_ray.taxonomy import FREE, Cost, VerdictKind, VerificationResult
from agentraft_ray.verifier.base import Verifier
from agentraft_ray.verifier.calibration._cases import LabelledCase
from agentraft_ray.verifier.calibration._conformal import (
    MAX_SCORE,
    conformal_threshold,
    min_examples,
    score_of,
)
from agentraft_ray.verifier.calibration._measurement import verify_cases

__all__ = ["Calibration", "StepCalibration"]

_DAY_S = 24 * 3600.0
_REPEAT = re.compile(r"\[\d+\]$")
_Judged = tuple[LabelledCase, VerificationResult]


@dataclass(frozen=True)
class StepCalibration:
    """The calibration of one step.

    An output is *stopped* if the verifier rejects it or abstains.

    Attributes:
        threshold: Outputs with a higher score are stopped. None if the verifier was only measured.
        false_alarms: The proportion of correct outputs that were stopped. If these outputs set the
            threshold, this does not estimate the rate on new outputs.
        recall: The proportion of wrong outputs that were stopped. Wrong outputs never influence the
            threshold.
        faults: The number of cases that were left out because the verifier failed.
    """

    threshold: float | None
    false_alarms: Proportion
    recall: Proportion
    faults: int = 0


@dataclass(frozen=True)
class Calibration:
    """The thresholds and error rates of one verifier, for each step.

    Apply it with `CalibratedVerifier`.

    Attributes:
        verifier: The verifier's name.
        identity: The verifier's identity. The calibration is valid only for this identity.
        measured_at: The time of the measurement.
        max_false_alarm_rate: The bound that the thresholds guarantee, or None if the verifier was
            only measured.
        steps: The calibrated steps, by name.
        skipped: The steps that could not be calibrated, each with the reason.
        cost: The cost of all verdicts.
    """

    verifier: str
    identity: str
    measured_at: datetime
    max_false_alarm_rate: float | None
    steps: dict[str, StepCalibration]
    skipped: dict[str, str]
    cost: Cost = FREE

    @classmethod
    async def measure(
        cls,
        verifier: Verifier,
        cases: Iterable[LabelledCase],
        *,
        max_false_alarm_rate: float | None = None,
        max_concurrency: int = 8,
        deadline_s: float = 120.0,
        progress: Callable[[int, int], object] | None = None,
    ) -> Self:
        """Verify labelled outputs, and set a threshold for each step.

        Thresholds come from split conformal prediction on the correct outputs. If new correct
        outputs are exchangeable with the labelled ones, at most `max_false_alarm_rate` of them are
        stopped, on average over calibration sets. Cases with the same `group` count as one example.

        Args:
            verifier: The verifier. A threshold requires a single verifier, not a panel or tiers.
            cases: The labelled outputs. Wrong outputs are optional, and measure the recall.
            max_false_alarm_rate: The fraction of correct outputs that may be stopped. A step needs
                ``ceil(1 / rate) - 1`` correct outputs. None measures the verifier without setting
                thresholds.
            max_concurrency: The number of verdicts in flight.
            deadline_s: The timeout of one verdict, in seconds.
            progress: Called as ``progress(finished, total)`` after each verdict.

        Returns:
            The calibration.

        Raises:
            InvalidConfig: An argument is invalid, or no step can be calibrated.
        """
        rate = _checked_rate(verifier, max_false_alarm_rate)
        by_step = _by_step(cases)
        skipped = {
            name: reason for name, some in by_step.items() if (reason := _too_few(some, rate))
        }
        selected = [case for name, some in by_step.items() if name not in skipped for case in some]
        verdicts = await verify_cases(verifier, selected, max_concurrency, deadline_s, progress)
        steps = {}
        for name in sorted(by_step.keys() - skipped):
            judged = [
                (case, verdict)
                for case, verdict in zip(selected, verdicts, strict=True)
                if _block_name(case.request.step.name) == name
            ]
            if isinstance(found := _calibrate(judged, rate), str):
                skipped[name] = found
            else:
                steps[name] = found
        if not steps:
            reasons = " ".join(f"{name}: {reason}" for name, reason in skipped.items())
            raise InvalidConfig(
                f"No step could be calibrated. {reasons or 'There are no labelled cases.'}"
            )
        cost = sum((verdict.cost for verdict in verdicts), FREE)
        return cls(
            verifier.name,
            verifier.identity,
            datetime.now(UTC).replace(microsecond=0),
            rate,
            steps,
            skipped,
            cost,
        )

    def step(self, name: str) -> StepCalibration | None:
        """Return the calibration of a step, or None.

        Repetitions of a step, such as ``draft[3]``, share one calibration.
        """
        return self.steps.get(_block_name(name))

    @cached_property
    def version(self) -> str:
        """A digest of the calibration, which is logged with the verdicts that use it."""
        return version_of(self)

    def flaw(self, wanted: FreshCalibration, step: str, now: float) -> str | None:
        """Check the calibration of a step against a requirement.

        Args:
            wanted: The required age, number of cases and recall.
            step: The step's name.
            now: The current time, in seconds since the epoch.

        Returns:
            A description of the unmet requirement, or None if all are met.
        """
        found = self.step(step)
        if found is None:
            return f"does not cover step {step!r}"
        if not -1 <= (now - self.measured_at.timestamp()) / _DAY_S <= wanted.max_age_days:
            return (
                f"was measured on {self.measured_at:%Y-%m-%d}, not within the last "
                f"{wanted.max_age_days:g} days"
            )
        if (cases := found.false_alarms.of + found.recall.of) < wanted.min_cases:
            return f"was measured on {cases} cases, fewer than {wanted.min_cases}"
        if found.recall.low < wanted.min_recall:
            return (
                f"shows a recall of {found.recall}, whose lower bound is under "
                f"{wanted.min_recall:.1%}"
            )
        return None

    def report(self) -> str:
        """Return a summary for humans. Parentheses hold 95 % intervals."""
        lines = [f"{self.verifier}, measured {self.measured_at:%Y-%m-%d}, version {self.version}"]
        for name, step in self.steps.items():
            alarms = str(step.false_alarms)
            if step.threshold is not None:
                alarms = (
                    f"at most {self.max_false_alarm_rate:.1%} (threshold {step.threshold:.3g}, "
                    f"{step.false_alarms.of} correct outputs)"
                )
            lines += [name, f"  false alarms  {alarms}", f"  recall        {step.recall}"]
            if step.faults:
                lines.append(f"  faults        {step.faults}, left out")
        lines += [f"{name}\n  not calibrated: {reason}" for name, reason in self.skipped.items()]
        if self.cost.tokens:
            lines.append(f"cost: {self.cost.tokens:,} tokens, {price_text(self.cost.view())}")
        return "\n".join(lines)

    def save(self, path: Path | str) -> None:
        """Write the calibration to a JSON file, atomically. The file contains no outputs."""
        save_calibration(self, path)

    @classmethod
    def load(cls, path: Path | str) -> Self:
        """Read a file that `save` wrote.

        Raises:
            InvalidConfig: The file is unreadable, is not a calibration, or was edited.
        """
        return load_calibration(cls, path)


def _checked_rate(verifier: Verifier, rate: float | None) -> float | None:
    if rate is None:
        return None
    if not 0 < rate < 1:
        raise InvalidConfig(
            f"max_false_alarm_rate must be above 0 and below 1, got {rate}. Pass 0.1 for 10%."
        )
    if not verifier.has_score:
        raise InvalidConfig(
            f"A threshold requires a single, uncalibrated verifier, got {verifier.name}. "
            "Calibrate one member, then combine it with the others. Without a false alarm rate, "
            "any verifier can be measured."
        )
    return float(rate)


def _block_name(step: str) -> str:
    return _REPEAT.sub("", step)


def _by_step(cases: Iterable[LabelledCase]) -> dict[str, list[LabelledCase]]:
    """Return the cases by step name. Each case without a `group` is put in a new group."""
    steps = defaultdict(list)
    for position, case in enumerate(cases):
        steps[_block_name(case.request.step.name)].append(
            replace(case, group=case.group or f"\0{position}")
        )
    for name, some in steps.items():
        if len(pipelines := sorted({case.pipeline for case in some} - {""})) > 1:
            raise InvalidConfig(
                f"The cases of step {name!r} must come from one pipeline, got "
                f"{', '.join(pipelines)}. Select one with --pipeline, or filter by "
                "LabelledCase.pipeline."
            )
    return steps


def _too_few(cases: Iterable[LabelledCase], rate: float | None) -> str | None:
    count = len({case.group for case in cases if case.is_right})
    if rate is None or count >= (needed := min_examples(rate)):
        return None
    return (
        f"A false alarm rate of {rate:.1%} requires correct outputs for {needed} different "
        f"requests, got {count}. Label {needed - count} more."
    )


def _calibrate(cases: Sequence[_Judged], rate: float | None) -> StepCalibration | str:
    """Return the calibration of one step, or the reason why there is none."""
    judged = [(case, verdict) for case, verdict in cases if verdict.kind is not VerdictKind.FAULT]
    faults = [verdict for _, verdict in cases if verdict.kind is VerdictKind.FAULT]
    if not judged or _too_few((case for case, _ in judged), rate):
        return (
            f"The verifier failed on {len(faults)} of {len(cases)} cases, which leaves too few. "
            f"First failure: {faults[0].reasoning}"
        )
    right, wrong = (
        [entry for entry in judged if entry[0].is_right is is_right] for is_right in (True, False)
    )
    threshold = None
    if rate is not None:
        groups = defaultdict(list)
        for case, verdict in right:
            groups[case.group].append(score_of(verdict))
        threshold = conformal_threshold(groups.values(), rate)
        tied = [
            case.group
            for case, verdict in right
            if not verdict.passed and score_of(verdict) == threshold
        ]
        if threshold >= MAX_SCORE or (
            len(set(tied)) > 1 and all(score_of(verdict) <= threshold for _, verdict in judged)
        ):
            return (
                f"The verifier gives {len(tied)} of {len(right)} correct outputs its highest "
                f"score, so no useful threshold keeps false alarms under {rate:.1%}. Label more "
                "outputs, allow more false alarms, or change the verifier."
            )
    return StepCalibration(
        threshold, _stopped(right, threshold), _stopped(wrong, threshold), len(faults)
    )


def _stopped(judged: Sequence[_Judged], threshold: float | None) -> Proportion:
    count = sum(
        not verdict.passed if threshold is None else score_of(verdict) > threshold
        for _, verdict in judged
    )
    return Proportion(count, len(judged), len({case.group for case, _ in judged}))
