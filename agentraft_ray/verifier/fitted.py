"""A judge for each step, fitted in seconds to outputs that people have labelled: a head on the vectors of an entailment model."""

from __future__ import annotations

import hashlib
import math
import os
import re
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import msgspec

from agentraft_ray._blocking import in_thread
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.taxonomy import Cost, VerificationResult
from agentraft_ray.verifier._content import windows
from agentraft_ray.verifier._prompt import compact, request_text
from agentraft_ray.verifier._threshold import ThresholdVerifier
from agentraft_ray.verifier.base import VerifyInput, nonblocking, settable
from agentraft_ray.verifier.calibration import Calibration
from agentraft_ray.verifier.calibration._measurement import Proportion
from agentraft_ray.verifier.entailment import ModelName, evidence_about, hint_about, missing_packages, passages, worst_claim

if TYPE_CHECKING:
    import numpy as np

__all__ = ["FittedVerifier", "Head", "Heads", "right_shares", "step_of", "vectors_of"]

_FORMAT = 2
_WINDOW_CHARS, _WINDOWS_MAX = 400, 16
_REPEAT = re.compile(r"\[\d+\]$")


class Head(msgspec.Struct, frozen=True):
    """How the outputs of one step are judged. `error_type` = what most of its wrong outputs were.

    `recall` and `false_alarms` are (count, of, groups), measured on outputs to requests that the head had not seen (cross-validation).
    """

    weights: list[float]
    bias: float
    error_type: ErrorType
    recall: tuple[int, int, int]
    false_alarms: tuple[int, int, int]

    def __str__(self) -> str:
        return f"recall {Proportion(*self.recall)}, false alarms {Proportion(*self.false_alarms)}"


class Heads(msgspec.Struct, frozen=True):
    """The file of `agentraft verifier fit`: a head for each step, and the model that they belong to."""

    model: str
    revision: str
    heads: dict[str, Head]
    format: int = _FORMAT

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write it as JSON, all or nothing."""
        target = Path(path).resolve()
        partial = target.with_name(f"{target.name}.partial")
        partial.write_bytes(msgspec.json.encode(self) + b"\n")
        partial.replace(target)

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Self:
        """Read what `save` wrote. Raises InvalidConfig for anything else."""
        try:
            found = msgspec.json.decode(Path(path).read_bytes(), type=cls)
        except (OSError, msgspec.MsgspecError) as problem:
            raise InvalidConfig(f"{path} is no fitted judge ({problem}); `agentraft verifier fit` writes one") from None
        if found.format != _FORMAT or not all(math.isfinite(sum(head.weights, head.bias)) for head in found.heads.values()):
            raise InvalidConfig(f"{path} was written by another version, or is damaged; fit it again")
        return found

    @property
    def digest(self) -> str:
        """Identifies exactly these heads."""
        return hashlib.sha256(msgspec.json.encode(self, order="sorted")).hexdigest()[:12]


class FittedVerifier(ThresholdVerifier):
    """Judges steps by the heads in a file of ``agentraft verifier fit``. It abstains on steps without one.

    An output is rejected when the probability that it is right is under `pass_threshold`. The hint names the claim that fits least to what
    the step was given. The file holds numbers and no code; the entailment model that they belong to is loaded with the first verdict.

    Raises InvalidConfig for a file that is none.
    """

    def __init__(
        self, heads: str | os.PathLike[str] | Heads, *, pass_threshold: float | None = None, calibration: Calibration | None = None
    ) -> None:
        self._heads = heads if isinstance(heads, Heads) else Heads.load(heads)
        self._model = ModelName(self._heads.model, self._heads.revision)
        self._set_threshold(pass_threshold, calibration)

    @settable
    def name(self) -> str:
        return f"fitted@{self._heads.digest}"

    @property
    def identity(self) -> str:
        calibration = f", calibration={self.calibration.version}" if self.calibration else ""
        return f"{self.name}({self._model}, pass_threshold={self._threshold:g}{calibration})"

    def missing(self) -> tuple[str, ...]:
        return missing_packages()

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        if request.says_nothing:
            return VerificationResult.fail(ErrorType.INCOMPLETE, reasoning="the output is empty", verifier=self.name, is_fact=True)
        head = self._heads.heads.get(step_of(request))
        if head is None:
            known = ", ".join(self._heads.heads)
            return VerificationResult.abstain(f"it was fitted to {known}, not to {request.step.name}", verifier=self.name)
        started = time.perf_counter()
        verdict: VerificationResult = await in_thread(self._judge, head, request)
        return replace(verdict, cost=Cost(0, 0.0, time.perf_counter() - started))

    def _judge(self, head: Head, request: VerifyInput) -> VerificationResult:
        right = float(right_shares(self._model, head, [request])[0])
        facts: dict[str, Any] = {
            "verifier": self.name,
            "reasoning": f"right with probability {right:.2f}",
            "calibration": self.calibration.version if self.calibration else "",
        }
        if right >= self._threshold:
            return VerificationResult.ok(confidence=right, **facts)
        worst = worst_claim(self._model, request).claim
        return VerificationResult.fail(
            head.error_type, confidence=1.0 - right, hint=hint_about(worst), evidence=(evidence_about(worst),), **facts
        )


def right_shares(model: ModelName, head: Head, requests: Sequence[VerifyInput]) -> np.ndarray:
    """The probability that each output is right, if half of all are. Blocks."""
    import numpy as np  # noqa: PLC0415 - takes a while, and most processes judge without

    wrong: np.ndarray = vectors_of(model, requests) @ np.array(head.weights) + head.bias
    shares: np.ndarray = 1.0 / (1.0 + np.exp(wrong.clip(-500.0, 500.0)))
    return shares


def step_of(request: VerifyInput) -> str:
    """The step's name; the repeats of a block are one step."""
    return _REPEAT.sub("", request.step.name)


def vectors_of(model: ModelName, requests: Sequence[VerifyInput]) -> np.ndarray:
    """One vector for each output: the mean over its windows, each read beside what the step was given. Blocks."""
    import numpy as np  # noqa: PLC0415

    pairs: list[tuple[str, str]] = []
    places: list[slice] = []
    for request in requests:
        given = request_text(request)
        parts = list(windows(compact(request.output), _WINDOW_CHARS, 0))[:_WINDOWS_MAX]
        places.append(slice(len(pairs), len(pairs) + len(parts)))
        pairs += [(passages(given, said), said) for said in (_question(request) + part for part in parts)]
    vectors = np.array([reading.vector for reading in model.read(pairs)])
    return np.array([vectors[place].mean(0) for place in places])


def _question(request: VerifyInput) -> str:
    """The goal, if it is a question, as a prefix for the output: "Oslo" alone says nothing that a source could contradict."""
    goals = ((goal or "").strip() for goal in (request.step.goal, request.task.goal))
    return next((f"{goal[-_WINDOW_CHARS:]} " for goal in goals if goal.endswith(("?", "？"))), "")
