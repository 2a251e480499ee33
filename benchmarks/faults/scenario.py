"""The simulation model: error rates of agents and verifiers, and the random draws of a trial.

The package's docstring explains the simulation, and `formulas.py` has the matching predictions.
"""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import Enum, IntEnum
from typing import Any, Final

from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.limits import Limits

__all__ = [
    "MAX_TRIALS",
    "OUTPUT_TEXTS",
    "TRUTH",
    "FaultConfig",
    "Kind",
    "Outcome",
    "Scenario",
    "TrialModel",
    "below",
    "draw",
    "key_of",
]

ERROR_DIST: Mapping[ErrorType, float] = {
    ErrorType.GOAL_DRIFT: 0.30,
    ErrorType.HALLUCINATION: 0.25,
    ErrorType.INCOMPLETE: 0.20,
    ErrorType.CONTRADICTION: 0.15,
    ErrorType.SCOPE_CREEP: 0.10,
}
"""The default share of each error type among faults."""

MAX_STEPS, MAX_ATTEMPTS = 4_096, 255  # Limited by the bit fields in the index of a random draw.
MAX_VERIFIERS = 16
_MAX_ROLLBACKS = Limits().max_rollbacks


class Outcome(str, Enum):
    """The outcome of a trial: a correct result, an undetected wrong result, or no result."""

    SUCCESS = "success"
    SILENT_CORRUPTION = "silent_corruption"
    CAUGHT_FAILURE = "caught_failure"


def check_share(name: str, value: float, *, below_one: bool = False) -> None:
    """Raise InvalidConfig unless `value` is a probability."""
    if not (0 <= value < 1 if below_one else 0 <= value <= 1):
        raise InvalidConfig(
            f"{name} must be at least 0 and {'less than 1' if below_one else 'at most 1'}, got "
            f"{value!r}."
        )


def check_count(name: str, value: int, least: int, most: int) -> None:
    """Raise InvalidConfig unless `value` is an integer from `least` to `most`."""
    if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
        raise InvalidConfig(f"{name} must be an integer from {least:,} to {most:,}, got {value!r}.")


@dataclass(frozen=True, slots=True)
class FaultConfig:
    """The error model of the simulated agents.

    Attributes:
        p_fail: The probability that a first attempt is wrong.
        error_dist: The share of each error type among wrong outputs.
        retry_improvement: The assumed effect of hints. Attempt `a` is wrong with probability
            `p_fail * retry_improvement ** a`, so 1 means that hints do not help.
        retry_correlation: The correlation between faults of one step in one trial. The step's error
            rate is drawn from a beta distribution around `p_fail`.
        repeats: The share of steps that return their first output on every attempt.
        upstream: The probability that the first output of a block has a hidden flaw. Its own
            verifier cannot see the flaw, which makes every output of the block's last step wrong.
        upstream_distance: The distance from the first to the last step of a block.
    """

    p_fail: float = 0.10
    error_dist: Mapping[ErrorType, float] = field(default_factory=lambda: dict(ERROR_DIST))
    retry_improvement: float = 0.45
    retry_correlation: float = 0.0
    repeats: float = 0.0
    upstream: float = 0.0
    upstream_distance: int = 1

    def __post_init__(self) -> None:
        for name in ("p_fail", "retry_improvement", "repeats", "upstream"):
            check_share(name, getattr(self, name))
        check_share("retry_correlation", self.retry_correlation, below_one=True)
        check_count("upstream_distance", self.upstream_distance, 1, MAX_STEPS - 1)
        if not self.error_dist or ErrorType.NONE in self.error_dist:
            raise InvalidConfig(
                "error_dist must contain at least one error type, and must not contain NONE."
            )
        if not all(weight >= 0 for weight in self.error_dist.values()) or not math.isclose(
            sum(self.error_dist.values()), 1.0
        ):
            raise InvalidConfig(
                "error_dist must have non-negative shares that add up to 1, got a sum of "
                f"{sum(self.error_dist.values())!r}."
            )
        if self.upstream and (self.retry_correlation or self.repeats):
            raise InvalidConfig(
                "upstream cannot be combined with retry_correlation or repeats. Set those to 0."
            )


@dataclass(frozen=True, slots=True)
class Scenario:
    """A simulated pipeline, with the error rates of its agents and verifiers and its retry limits.

    Attributes:
        recall: The probability that a verifier flags a wrong output.
        fpr: The probability that a verifier flags a correct output.
        verify_cost_ratio: The cost of a verdict relative to that of a generation.
        verifiers: The number of verifiers, which check each output in turn.
        reject_at: The number of flags that reject an output.
        verifier_correlation: The correlation between the verifiers' errors on one output.
        rolls_back: Whether blame rolls back an earlier step.
        blame_accuracy: The probability that a rejection at a block's last step blames the first
            step when that step is flawed.
        false_blame: The same probability when the first step is not flawed.
    """

    n_steps: int = 10
    fault: FaultConfig = field(default_factory=FaultConfig)
    recall: float = 0.90
    fpr: float = 0.03
    max_retries: int = 3
    verify_cost_ratio: float = 0.08
    label: str = ""
    verifiers: int = 1
    reject_at: int = 1
    verifier_correlation: float = 0.0
    rolls_back: bool = True
    blame_accuracy: float = 0.5
    false_blame: float = 0.0

    def __post_init__(self) -> None:
        for name in ("recall", "fpr", "blame_accuracy", "false_blame"):
            check_share(name, getattr(self, name))
        check_share("verifier_correlation", self.verifier_correlation, below_one=True)
        check_count("n_steps", self.n_steps, 1, MAX_STEPS)
        check_count("verifiers", self.verifiers, 1, MAX_VERIFIERS)
        check_count("reject_at", self.reject_at, 1, self.verifiers)
        # Attempt numbers continue across rollbacks, and each rollback skips one number.
        check_count(
            "max_retries",
            self.max_retries,
            0,
            MAX_ATTEMPTS // (_MAX_ROLLBACKS + 1) - 2 if self.fault.upstream else MAX_ATTEMPTS - 1,
        )
        if not 0 <= self.verify_cost_ratio < math.inf:
            raise InvalidConfig(
                "verify_cost_ratio must be a finite, non-negative number, got "
                f"{self.verify_cost_ratio!r}."
            )

    @property
    def max_rollbacks(self) -> int:
        """The maximum number of rollbacks to earlier steps in one run."""
        return _MAX_ROLLBACKS if self.rolls_back else 0

    @property
    def blocks(self) -> int:
        """The number of blocks whose first step can have a hidden flaw."""
        return self.n_steps // (self.fault.upstream_distance + 1) if self.fault.upstream else 0

    @property
    def right_unprotected(self) -> float:
        """The probability that all first attempts are correct and have no hidden flaw."""
        fault = self.fault
        return float((1 - fault.p_fail) ** self.n_steps * (1 - fault.upstream) ** self.blocks)

    def settings(self) -> dict[str, Any]:
        """Return the parameters that affect the simulation, as plain data."""
        plain = asdict(self)
        plain["fault"]["error_dist"] = {
            kind.value: share for kind, share in self.fault.error_dist.items()
        }
        del plain["label"]
        return plain


# The trial model decides what an agent returns on each attempt, whether the verifiers reject it,
# and which step they blame.
#
# Every random draw is a hash of (seed, trial, step, attempt, purpose), so no draw affects another.
# The first attempt of a step is therefore the same with and without AgentRaft, under every setting
# and in any order of trials. The generator is SplitMix64 (Steele, Lea and Flood, 2014) with random
# access: draw i of a seed is mix(key + i * GAMMA).

# The index of a draw is trial << 28 | step << 16 | attempt << 8 | purpose.
TRIAL: Final = 1 << 28
STEP: Final = 1 << 16
ATTEMPT: Final = 1 << 8
MAX_TRIALS: Final = 1 << 36

# The purposes of draws. Each verifier uses its own, starting at VERDICT.
FAULT: Final = 0
CLASS: Final = 1
HIDDEN: Final = 2
REPEATS: Final = 3
BLAME: Final = 4
VERDICT: Final = 32

_MASK = (1 << 64) - 1
_GAMMA, _FIRST, _SECOND = 0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB
_BITS = 53  # The precision of a float, so that thresholds are exact.
_DROPPED = 64 - _BITS


def key_of(seed: int) -> int:
    """Return the generator key for a seed.

    Raises:
        InvalidConfig: The seed is not an integer from 0 to 2**64 - 1.
    """
    if isinstance(seed, bool) or not isinstance(seed, int) or not 0 <= seed <= _MASK:
        raise InvalidConfig(f"seed must be an integer from 0 to 2**64 - 1, got {seed!r}.")
    return draw(seed, 1) << _DROPPED | draw(seed, 2) >> _BITS - _DROPPED


def draw(key: int, draw_index: int) -> int:
    """Return a uniform random integer below 2**53, determined by the key and the index."""
    number = (key + draw_index * _GAMMA) & _MASK
    number = ((number ^ number >> 30) * _FIRST) & _MASK
    number = ((number ^ number >> 27) * _SECOND) & _MASK
    return (number ^ number >> 31) >> _DROPPED


def below(share: float) -> int:
    """Return the threshold below which a draw falls with probability `share`."""
    return round(share * (1 << _BITS))


class Kind(IntEnum):
    """The true quality of an output. FLAWED looks correct but breaks its block's last step."""

    RIGHT = 0
    FLAWED = 1
    WRONG = 2


_RIGHT, _WRONG = Kind.RIGHT, Kind.WRONG

OUTPUT_TEXTS = tuple(
    tuple(f"{kind.name.lower()} {attempt}" for attempt in range(MAX_ATTEMPTS + 1)) for kind in Kind
)
"""The simulated output texts, indexed by kind and by the attempt that produced them."""

TRUTH: dict[str, Kind] = {
    text: kind for kind, row in zip(Kind, OUTPUT_TEXTS, strict=True) for text in row
}
"""The true kind of each output text."""


def _fault_thresholds(scenario: Scenario) -> list[list[tuple[int, int]]]:
    """Return the (fault, wrong output) thresholds, indexed by attempt and by earlier faults.

    The faults of one step are exchangeable with mean p and correlation rho (Polya's urn). After j
    faults in a attempts, the next has probability (p (1 - rho) + rho j) / (1 - rho + rho a). Hints
    prevent some faults from producing a wrong output.
    """
    fault = scenario.fault
    p, rho = fault.p_fail, fault.retry_correlation
    rows = []
    for attempt in range(MAX_ATTEMPTS + 1 if not rho else scenario.max_retries + 1):
        chances = [
            (p * (1 - rho) + rho * before) / (1 - rho + rho * attempt)
            for before in range(attempt + 1 if rho else 1)
        ]
        rows.append(
            [
                (below(chance), below(chance * fault.retry_improvement**attempt))
                for chance in chances
            ]
        )
    return rows


def _flag_thresholds(scenario: Scenario) -> list[list[list[int]]]:
    """Return the thresholds for a verifier's flag, using the same urn model as for faults.

    They are indexed by whether the output is wrong, by earlier verifiers and by earlier flags.
    """
    rho = scenario.verifier_correlation
    return [
        [
            [
                below((mean * (1 - rho) + rho * flags) / (1 - rho + rho * before))
                for flags in range(before + 1)
            ]
            for before in range(scenario.verifiers)
        ]
        for mean in (scenario.fpr, scenario.recall)
    ]


class TrialModel:
    """The deterministic random events in the trials of one scenario and seed."""

    def __init__(self, scenario: Scenario, seed: int) -> None:
        self.scenario = scenario
        self.key = key_of(seed)
        self.verifiers, self.reject_at = scenario.verifiers, scenario.reject_at
        self.passes_at = scenario.verifiers - scenario.reject_at + 1
        fault = scenario.fault
        self._faults = _fault_thresholds(scenario)
        self._flags = _flag_thresholds(scenario)
        self._is_correlated = bool(fault.retry_correlation)
        self._repeats, self._hidden = below(fault.repeats), below(fault.upstream)
        self._blame = (below(scenario.false_blame), below(scenario.blame_accuracy))
        shares = list(fault.error_dist.items())
        self._classes = [
            (below(sum(share for _, share in shares[: index + 1])), kind)
            for index, (kind, _) in enumerate(shares)
        ]
        self._block = fault.upstream_distance + 1 if fault.upstream else 0
        self._limits = (
            [] if self._block or self._is_correlated else [row[0][1] for row in self._faults]
        )

    def draw_index(self, trial: int, step: int, attempt: int) -> int:
        """Return the base index of an attempt's random draws."""
        return trial * TRIAL + step * STEP + attempt * ATTEMPT

    def source_of(self, step: int) -> int | None:
        """Return the step whose hidden flaw would make `step` wrong, or None."""
        if not self._block or step % self._block != self._block - 1:
            return None
        return step - self._block + 1

    def _is_source(self, step: int) -> bool:
        return (
            bool(self._block)
            and step % self._block == 0
            and step + self._block <= self.scenario.n_steps
        )

    def right_unprotected(self, trial: int) -> bool:
        """Return whether all first attempts of a trial are correct, as the baseline requires."""
        return all(self.output(trial, step, 0) is _RIGHT for step in range(self.scenario.n_steps))

    def made_at(self, trial: int, step: int, attempt: int) -> int:
        """Return the attempt whose output is returned: 0 if the step repeats itself."""
        return (
            0
            if attempt
            and self._repeats
            and draw(self.key, self.draw_index(trial, step, 0) | REPEATS) < self._repeats
            else attempt
        )

    def output(self, trial: int, step: int, attempt: int, is_spoilt: bool = False) -> Kind:
        """Return the kind of an attempt's output. `is_spoilt` means that its input is flawed."""
        draw_index = trial * TRIAL + step * STEP + attempt * ATTEMPT
        if self._limits:  # The fast path for independent faults.
            return _WRONG if draw(self.key, draw_index) < self._limits[attempt] else _RIGHT
        row = self._faults[attempt]
        before = self._faults_before(trial, step, attempt) if self._is_correlated else 0
        if draw(self.key, draw_index | FAULT) < row[before][1] or is_spoilt:
            return Kind.WRONG
        if (
            self._block
            and self._is_source(step)
            and draw(self.key, draw_index | HIDDEN) < self._hidden
        ):
            return Kind.FLAWED
        return Kind.RIGHT

    def _faults_before(self, trial: int, step: int, attempt: int) -> int:
        faults = 0
        for earlier in range(attempt):
            faults += (
                draw(self.key, self.draw_index(trial, step, earlier) | FAULT)
                < self._faults[earlier][faults][0]
            )
        return faults

    def error_class(self, draw_index: int) -> ErrorType:
        """Return the error type of the wrong output of the attempt at `draw_index`."""
        drawn = draw(self.key, draw_index | CLASS)
        return next((kind for limit, kind in self._classes if drawn < limit), self._classes[-1][1])

    def verdict(self, draw_index: int, is_wrong: bool) -> tuple[bool, int]:
        """Return whether the panel rejects an output, and how many verifiers it called."""
        flags, key = 0, self.key
        thresholds = self._flags[is_wrong]
        for asked in range(self.verifiers):
            if draw(key, draw_index | VERDICT + asked) < thresholds[asked][flags]:
                flags += 1
                if flags == self.reject_at:
                    return True, asked + 1
            elif asked + 1 - flags == self.passes_at:
                return False, asked + 1
        raise AssertionError("unreachable: the last verifier always decides the verdict")

    def blames(self, draw_index: int, is_spoilt: bool) -> bool:
        """Return whether a rejection at a block's last step blames its first step."""
        return draw(self.key, draw_index | BLAME) < self._blame[is_spoilt]
