"""Measures a verifier on labelled cases and chooses its threshold. `Calibration` holds the result and its conditions, also as a file."""

from __future__ import annotations

import asyncio
import hashlib
import json
import math
import pkgutil
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, Self

from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.limits import FreshCalibration
from agentraft_ray.taxonomy import FREE, Cost, VerdictKind, VerificationResult
from agentraft_ray.verifier._content import strict_json
from agentraft_ray.verifier.base import Verifier, ask
from agentraft_ray.verifier.calibration._cases import LabelledCase

__all__ = ["Calibration", "Proportion", "best_threshold", "verdicts_about", "verifier_at"]

_Z = 1.959963984540054  # 95%, two-sided


@dataclass(frozen=True, slots=True)
class Proportion:
    """`count` of `of` cases, with Wilson's 95% score interval (E. B. Wilson, JASA 22 (1927), 209-212).

    Cases of one group, such as several outputs for the same request, say little more than one of them; with fewer `groups` than
    cases the interval is that of so many cases, which is the widest that it can be.

    >>> Proportion(8, 10)
    8/10 = 80.0% (49.0 to 94.3)
    """

    count: int
    of: int
    groups: int | None = None

    @property
    def rate(self) -> float | None:
        """The share, None of nothing."""
        return self.count / self.of if self.of else None

    @property
    def low(self) -> float:
        """The lower bound."""
        return self._bounds()[0]

    @property
    def high(self) -> float:
        """The upper bound."""
        return self._bounds()[1]

    def _bounds(self) -> tuple[float, float]:
        share, size = self.rate, min(self.of, self.groups or self.of)
        if share is None:
            return 0.0, 1.0
        spread = _Z * math.sqrt(share * (1 - share) / size + (_Z / (2 * size)) ** 2)
        middle, scale = share + _Z**2 / (2 * size), 1 + _Z**2 / size
        # At the ends the bound is exact; rounding must not change it there.
        low = 0.0 if self.count == 0 else max(0.0, (middle - spread) / scale)
        return low, 1.0 if self.count == self.of else min(1.0, (middle + spread) / scale)

    def __str__(self) -> str:
        if self.rate is None:
            return "no cases"
        return f"{self.count}/{self.of} = {self.rate:.1%} ({100 * self.low:.1f} to {100 * self.high:.1f})"

    __repr__ = __str__


_DIGITS = 4


def best_threshold(right: Sequence[float | None], wrong: Sequence[float | None], false_positive_rate: float) -> float:
    """The threshold with the highest recall among those that reject at most `false_positive_rate` of the right outputs.

    `right` and `wrong` are the confidences with which right and wrong outputs passed, None for those that were rejected anyway. A pass
    under the threshold counts as a rejection. Of equally good ones it is the lowest, half-way between two confidences that were seen.

    Raises InvalidConfig where there is nothing to choose by, or no threshold is enough: the verifier itself rejects more than that.

    >>> best_threshold([0.9, 0.8, 0.95, 0.7], [0.6, 0.75, None], 0.0)
    0.65
    >>> best_threshold([0.9, 0.8, 0.95, 0.7], [0.6, 0.75, None], 0.25)
    0.775
    """
    if not right or not wrong:
        raise InvalidConfig(f"a threshold is chosen by verdicts about right and wrong outputs; there are {len(right)} and {len(wrong)}")
    seen = sorted({confidence for confidence in (*right, *wrong) if confidence is not None})
    candidates = [0.0, *(round((low + high) / 2, _DIGITS) for low, high in pairwise(seen))]
    allowed = [one for one in candidates if _rejected(right, one) <= false_positive_rate * len(right)]
    if not allowed:
        raise InvalidConfig(
            f"no threshold keeps false alarms within {false_positive_rate:.1%}: the verifier rejects {_rejected(right, 0.0)} of"
            f" {len(right)} right outputs whatever its confidence"
        )
    return max(allowed, key=lambda one: (_rejected(wrong, one), -one))


def _rejected(confidences: Sequence[float | None], threshold: float) -> int:
    return sum(confidence is None or confidence < threshold for confidence in confidences)


Progress = Callable[[int, int], object]
_JUDGED = (VerdictKind.PASS, VerdictKind.REJECT)


class Measurement(NamedTuple):
    """What was found, and the verifier that it was found of. The fields are those of `Calibration`."""

    verifier: Verifier
    confusion: dict[str, dict[str, int]]
    groups: dict[str, int]
    wrong_groups: int
    chosen_on: int
    cost: Cost


async def measure(
    verifier: Verifier,
    cases: Sequence[LabelledCase],
    false_positive_rate: float | None,
    max_concurrency: int,
    deadline_s: float,
    progress: Progress | None,
) -> Measurement:
    """See `Calibration.measure`."""
    counted = list(cases)
    deciding: list[LabelledCase] = []
    if false_positive_rate is not None:
        counted, deciding = _halves(cases)
        _check_labels(deciding)
    _check_labels(counted)
    asker = _Asker(max_concurrency, deadline_s, progress, len(cases))
    if false_positive_rate is not None:
        verdicts = await asker.ask(verifier.at_threshold(0.0), deciding)
        right, wrong = (_confidences(deciding, verdicts, is_right=is_right) for is_right in (True, False))
        verifier = verifier.at_threshold(best_threshold(right, wrong, false_positive_rate))
    verdicts = await asker.ask(verifier, counted)
    return Measurement(verifier, _confusion(counted, verdicts), *_groups(counted, verdicts), len(deciding), asker.cost)


async def verdicts_about(
    verifier: Verifier, cases: Sequence[LabelledCase], max_concurrency: int = 8, deadline_s: float = 120.0
) -> list[VerificationResult]:
    """What `verifier` says of each case, so many asked at a time."""
    return await _Asker(max_concurrency, deadline_s, None, len(cases)).ask(verifier, cases)


def verifier_at(path: str) -> Verifier:
    """The verifier at an import path, or what a function there makes. Raises InvalidConfig for anything else."""
    try:
        found = pkgutil.resolve_name(path)
    except (ValueError, ImportError, AttributeError) as problem:
        raise InvalidConfig(f"--verifier {path}: {problem}") from problem
    if not isinstance(found, Verifier) and callable(found):
        found = found()
    if not isinstance(found, Verifier):
        raise InvalidConfig(f"--verifier {path} is a {type(found).__name__}, not a Verifier")
    return found


class _Asker:
    """Asks about cases, so many at a time, and sums what that costs."""

    def __init__(self, max_concurrency: int, deadline_s: float, progress: Progress | None, total: int) -> None:
        if max_concurrency < 1:
            raise InvalidConfig(f"max_concurrency={max_concurrency} must be at least 1")
        self._room = asyncio.Semaphore(max_concurrency)
        self._deadline_s = deadline_s
        self._progress = progress
        self._total = total
        self._done = 0
        self.cost = FREE

    async def ask(self, verifier: Verifier, cases: Sequence[LabelledCase]) -> list[VerificationResult]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._one(verifier, case)) for case in cases]
        return [task.result() for task in tasks]

    async def _one(self, verifier: Verifier, case: LabelledCase) -> VerificationResult:
        async with self._room:
            verdict = await ask(verifier, replace(case.request, deadline_s=self._deadline_s))
        self.cost = self.cost + verdict.cost
        self._done += 1
        if self._progress is not None:
            self._progress(self._done, self._total)
        return verdict


def _halves(cases: Sequence[LabelledCase]) -> tuple[list[LabelledCase], list[LabelledCase]]:
    """Two halves with about as many right and wrong outputs each; a group is wholly in one of them."""
    groups: dict[str, list[LabelledCase]] = {}
    for position, case in enumerate(cases):
        groups.setdefault(case.group or f"\x00{position}", []).append(case)
    seen: Counter[frozenset[ErrorType]] = Counter()
    halves: tuple[list[LabelledCase], list[LabelledCase]] = [], []
    for members in groups.values():
        labels = frozenset(case.expected for case in members)
        halves[seen[labels] % 2].extend(members)
        seen[labels] += 1
    return halves


def _check_labels(cases: Sequence[LabelledCase]) -> None:
    right = sum(case.is_right for case in cases)
    if not 0 < right < len(cases):
        raise InvalidConfig(
            f"{len(cases)} cases with {right} right outputs among them cannot measure a verifier; it takes right and wrong ones,"
            " and two of each to choose a threshold"
        )


def _confidences(cases: Sequence[LabelledCase], verdicts: Sequence[VerificationResult], *, is_right: bool) -> list[float | None]:
    """With what confidence cases passed, None for a rejection; cases without a verdict are left out."""
    answered = [verdict for case, verdict in zip(cases, verdicts, strict=True) if case.is_right is is_right and verdict.kind in _JUDGED]
    return [verdict.confidence if verdict.passed else None for verdict in answered]


def _confusion(cases: Sequence[LabelledCase], verdicts: Sequence[VerificationResult]) -> dict[str, dict[str, int]]:
    found: dict[str, Counter[str]] = {}
    for case, verdict in zip(cases, verdicts, strict=True):
        assert verdict.kind is not None
        said = verdict.error_type.value if verdict.kind is VerdictKind.REJECT else verdict.kind.value
        found.setdefault(case.expected.value, Counter())[said] += 1
    return {label: dict(sorted(counts.items())) for label, counts in sorted(found.items())}


def _groups(cases: Sequence[LabelledCase], verdicts: Sequence[VerificationResult]) -> tuple[dict[str, int], int]:
    """How many groups got a verdict: by label, and with any label that is wrong."""
    found: dict[str, set[str]] = {case.expected.value: set() for case in cases}
    wrong: set[str] = set()
    for position, (case, verdict) in enumerate(zip(cases, verdicts, strict=True)):
        if verdict.kind in _JUDGED:
            name = case.group or f"\x00{position}"
            found[case.expected.value].add(name)
            if not case.is_right:
                wrong.add(name)
    return {label: len(names) for label, names in sorted(found.items())}, len(wrong)


_FORMAT = 2
_VERSION_CHARS = 12
_DAY_S = 24 * 3600.0
_RIGHT = ErrorType.NONE.value
_PASS = VerdictKind.PASS.value
_NO_VERDICT = (VerdictKind.ABSTAIN.value, VerdictKind.FAULT.value)
_KINDS = {_PASS, *_NO_VERDICT, *(kind.value for kind in ErrorType if kind is not ErrorType.NONE)}


@dataclass(frozen=True, slots=True)
class Calibration:
    """How often one verifier was right on labelled cases, and the threshold that it was measured with.

    It belongs to the verifier of that `identity` (model, prompt, settings, threshold) and to no other. `confusion` counts: what a case was
    labelled (``NONE`` = right) -> what the verifier said (``pass``, a class, ``abstain``, ``fault``). `groups` = groups of cases that got a
    verdict, by label; `wrong_groups` = those of them with wrong outputs, of any class; `chosen_on` = cases that the threshold was chosen
    on, which are none of the counted ones.
    """

    verifier: str
    identity: str
    measured_at: datetime
    threshold: float | None
    confusion: Mapping[str, Mapping[str, int]]
    groups: Mapping[str, int]
    wrong_groups: int
    chosen_on: int = 0
    wanted_false_positive_rate: float | None = None
    cost: Cost = field(default=FREE, compare=False)

    @classmethod
    async def measure(
        cls,
        verifier: Verifier,
        cases: Iterable[LabelledCase],
        *,
        false_positive_rate: float | None = None,
        max_concurrency: int = 8,
        deadline_s: float = 120.0,
        progress: Progress | None = None,
    ) -> Self:
        """Ask `verifier` about every case, `max_concurrency` of them at once, each within `deadline_s`; ``progress(done, of)`` after each.

        With `false_positive_rate`, half of the cases choose the threshold that catches most within that rate of false alarms, and
        the other half measure it; without, all of them measure the verifier as it is.

        Raises InvalidConfig for cases that lack right or wrong outputs, for a verifier without a threshold that one is wanted of, and
        where no threshold is enough.
        """
        found = await measure(verifier, list(cases), false_positive_rate, max_concurrency, deadline_s, progress)
        threshold = found.verifier.pass_threshold
        return cls(
            found.verifier.name,
            found.verifier.uncalibrated.identity,
            datetime.now(UTC).replace(microsecond=0),
            None if threshold is None else float(threshold),
            found.confusion,
            found.groups,
            found.wrong_groups,
            found.chosen_on,
            false_positive_rate,
            found.cost,
        )

    # --- what was measured ---------------------------------------------------------------------------------------------------

    @property
    def cases(self) -> int:
        """How many cases got a verdict that counts."""
        return sum(self._judged(label) for label in self.confusion)

    @property
    def unanswered(self) -> int:
        """How many cases got none: the verifier failed or abstained. They count neither way."""
        return sum(self.confusion[label].get(kind, 0) for label in self.confusion for kind in _NO_VERDICT)

    @property
    def recall(self) -> Proportion:
        """The share of wrong outputs that were rejected, with any class."""
        return self._rejected([label for label in self.confusion if label != _RIGHT], self.wrong_groups)

    @property
    def false_positives(self) -> Proportion:
        """The share of right outputs that were rejected."""
        return self._rejected([_RIGHT], self.groups.get(_RIGHT, 0))

    @property
    def recall_by_class(self) -> dict[ErrorType, Proportion]:
        """The same as `recall` for each class of wrong outputs there were."""
        return {ErrorType(label): self._rejected([label], self.groups[label]) for label in self.confusion if label != _RIGHT}

    @property
    def version(self) -> str:
        """A digest of all that counts, for identities and certificates."""
        text = json.dumps(self._measured(), sort_keys=True, ensure_ascii=False)
        return hashlib.sha256(text.encode()).hexdigest()[:_VERSION_CHARS]

    def flaw(self, wanted: FreshCalibration, now: float) -> str | None:
        """What this calibration lacks of what is `wanted` at the time `now` (seconds since the epoch), or None."""
        age_days = (now - self.measured_at.timestamp()) / _DAY_S
        if age_days > wanted.max_age_days or age_days < -1:
            return f"was measured on {self.measured_at:%Y-%m-%d}, not within the last {wanted.max_age_days:g} days"
        if self.cases < wanted.min_cases:
            return f"was measured on {self.cases} cases, fewer than {wanted.min_cases}"
        if self.recall.low < wanted.min_recall:
            return f"shows a recall of {self.recall}, whose lower bound is under {wanted.min_recall:.1%}"
        return None

    def report(self) -> str:
        """All of it in lines for people."""
        lines = [
            f"{self.verifier}, measured {self.measured_at:%Y-%m-%d} on {self.cases} cases, version {self.version}",
            f"threshold            {'none' if self.threshold is None else self.threshold}"
            + (f" (chosen on {self.chosen_on} others for at most {self.wanted_false_positive_rate:.1%})" if self.chosen_on else ""),
            f"recall               {self.recall}",
            *(f"  {kind.value:<18} {share}" for kind, share in self.recall_by_class.items()),
            f"false alarms         {self.false_positives}",
        ]
        if self.unanswered:
            lines.append(f"without a verdict    {self.unanswered}")
        money = "an unknown price" if self.cost.usd is None else f"${self.cost.usd:.4f}"
        least = f", at least ${self.cost.known_usd:.4f}" if self.cost.usd is None and self.cost.known_usd else ""
        lines.append(f"cost                 {self.cost.tokens:,} tokens, {money}{least}")
        return "\n".join(lines)

    # --- as a file -----------------------------------------------------------------------------------------------------------

    def save(self, path: Path | str) -> None:
        """Write it as JSON, all or nothing."""
        shares = {"all": self.recall, **{kind.value: share for kind, share in self.recall_by_class.items()}}
        figures = {
            "recall": {name: _figures(share) for name, share in shares.items()},
            "false_positives": _figures(self.false_positives),
            "unanswered": self.unanswered,
            "cost": {"tokens": self.cost.tokens, "usd": self.cost.usd, "usd_at_least": self.cost.usd_at_least},
        }
        text = json.dumps({"version": self.version, **self._measured(), "shown": figures}, indent=1, ensure_ascii=False)
        target = Path(path).resolve()  # a link stays one
        partial = target.with_name(f"{target.name}.partial")
        partial.write_text(text + "\n", encoding="utf-8")
        partial.replace(target)

    @classmethod
    def load(cls, path: Path | str) -> Self:
        """Read what `save` wrote. Raises InvalidConfig for anything else, also for a file that was changed by hand."""
        try:
            value = _contents(path)
            made = cls(
                str(value["verifier"]),
                str(value["identity"]),
                datetime.fromisoformat(value["measured_at"]),
                None if value["threshold"] is None else float(value["threshold"]),
                _counts(value["confusion"]),
                {str(ErrorType(label)): int(count) for label, count in value["groups"].items()},
                int(value["wrong_groups"]),
                int(value["chosen_on"]),
                value["wanted_false_positive_rate"],
            )
            is_whole = value["version"] == made.version and made.measured_at.tzinfo is not None
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as problem:
            raise InvalidConfig(f"{path} is no calibration that can be read: {type(problem).__name__}: {problem}") from problem
        if not is_whole:
            raise InvalidConfig(f"{path} was changed: its contents do not match its version; measure it again")
        return made

    def check(self, verifier: Verifier) -> None:
        """Raises InvalidConfig unless `verifier` is the one that was measured."""
        found = verifier.uncalibrated.identity
        if found != self.identity:
            raise InvalidConfig(
                f"this calibration is of another verifier: it was measured with {self.identity}, this one is {found}; measure it with"
                " `python -m agentraft_ray.verifier.calibration`, and load what that writes"
            )

    def _measured(self) -> dict[str, Any]:
        return {
            "format": _FORMAT,
            "verifier": self.verifier,
            "identity": self.identity,
            "measured_at": self.measured_at.isoformat(),
            "threshold": self.threshold,
            "cases": self.cases,
            "confusion": {label: dict(counts) for label, counts in self.confusion.items()},
            "groups": dict(self.groups),
            "wrong_groups": self.wrong_groups,
            "chosen_on": self.chosen_on,
            "wanted_false_positive_rate": self.wanted_false_positive_rate,
        }

    def _judged(self, label: str) -> int:
        return sum(count for kind, count in self.confusion[label].items() if kind not in _NO_VERDICT)

    def _rejected(self, labels: list[str], groups: int) -> Proportion:
        labels = [label for label in labels if label in self.confusion]
        judged = sum(self._judged(label) for label in labels)
        passed = sum(self.confusion[label].get(_PASS, 0) for label in labels)
        return Proportion(judged - passed, judged, groups)


def _contents(path: Path | str) -> Any:
    value = strict_json(Path(path).read_text(encoding="utf-8"))
    if value["format"] != _FORMAT:
        raise ValueError(f"it has format {value['format']!r}, not {_FORMAT}; measure it again")
    return value


def _counts(value: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, int]]:
    found = {str(ErrorType(label)): dict(counts) for label, counts in value.items()}
    for counts in found.values():
        if set(counts) - _KINDS or not all(type(count) is int and count >= 0 for count in counts.values()):
            raise ValueError("it has an unknown kind of verdict, or an invalid count")
    return found


def _figures(share: Proportion) -> dict[str, float | int | None]:
    return {"count": share.count, "of": share.of, "rate": share.rate, "low": round(share.low, 4), "high": round(share.high, 4)}
