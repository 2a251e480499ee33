"""What is simulated: how agents fail, how verifiers err and what the protocol may do about it; and
the draws of one trial.

`benchmarks/README.md` explains every knob; `formulas.py` has the formulas that belong to them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import Enum, IntEnum
from typing import Any, Final

from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.limits import Limits

__all__ = [
    "OUTPUT_TEXTS",
    "TRIALS_MAX",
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
"""The classes of faults and their shares."""

STEPS_MAX, ATTEMPTS_MAX = 4_096, 255  # what the counters of the random draws have room for
VERIFIERS_MAX = 16
_ROLLBACKS_MAX = Limits().max_rollbacks


class Outcome(str, Enum):
    """How a trial ended: all that it shipped is right; something that it shipped is wrong; it
    shipped nothing.
    """

    SUCCESS = "success"
    SILENT_CORRUPTION = "silent_corruption"
    CAUGHT_FAILURE = "caught_failure"


def check_share(name: str, value: float, *, below_one: bool = False) -> None:
    """Raise InvalidConfig unless `value` is a probability."""
    if not (0 <= value < 1 if below_one else 0 <= value <= 1):
        raise InvalidConfig(
            f"{name}={value!r} must be a share from 0 to {'just under 1' if below_one else '1'}"
        )


def check_count(name: str, value: int, least: int, most: int) -> None:
    """Raise InvalidConfig unless `value` is a whole number in the range."""
    if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
        raise InvalidConfig(f"{name}={value!r} must be a whole number from {least:,} to {most:,}")


@dataclass(frozen=True, slots=True)
class FaultConfig:
    """How agents fail.

    Attempt `a` of a step is wrong with probability `p_fail * retry_improvement ** a`: hints help by
    assumption, 1 means that they do not. `retry_correlation` is the correlation of faults within
    one step of one trial: its own error rate is drawn from a beta distribution around `p_fail`. A
    share `repeats` of steps returns at every attempt what it returned at first, right or wrong.

    Steps come in blocks of `upstream_distance` + 1. With probability `upstream` the right-looking
    output of a block's first step hides a flaw that its own verifier cannot see, and that makes
    every output of the block's last step wrong.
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
        check_count("upstream_distance", self.upstream_distance, 1, STEPS_MAX - 1)
        if not self.error_dist or ErrorType.NONE in self.error_dist:
            raise InvalidConfig("error_dist must name at least one class, and not NONE")
        if not all(weight >= 0 for weight in self.error_dist.values()) or not math.isclose(
            sum(self.error_dist.values()), 1.0
        ):
            raise InvalidConfig(
                "the shares of error_dist must add up to 1, not to "
                f"{sum(self.error_dist.values())!r}"
            )
        if self.upstream and (self.retry_correlation or self.repeats):
            raise InvalidConfig(
                "upstream faults are simulated alone: leave out retry_correlation and repeats"
            )


@dataclass(frozen=True, slots=True)
class Scenario:
    """One pipeline of `n_steps` steps, its agents, its verifiers, and the protocol's settings.

    `verifiers` judge every output one after the other, each with `recall` = P(flag | wrong) and
    `fpr` = P(flag | right); it is rejected when `reject_at` of them flag it (1 = any veto).
    `verifier_correlation` is that of their errors about one output. A generation costs 1, a verdict
    `verify_cost_ratio`.

    For upstream faults: a rejection at a block's last step blames its first with probability
    `blame_accuracy` where that is flawed, `false_blame` where it is not; judged again, a bad one
    falls with probability `recheck_recall`, a good one with `fpr`. `max_rollback_depth=0` switches
    deep rollback off.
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
    max_rollback_depth: int = 3
    blame_accuracy: float = 0.5
    false_blame: float = 0.0
    recheck_recall: float = 0.9

    def __post_init__(self) -> None:
        for name in ("recall", "fpr", "blame_accuracy", "false_blame", "recheck_recall"):
            check_share(name, getattr(self, name))
        check_share("verifier_correlation", self.verifier_correlation, below_one=True)
        check_count("n_steps", self.n_steps, 1, STEPS_MAX)
        check_count("verifiers", self.verifiers, 1, VERIFIERS_MAX)
        check_count("reject_at", self.reject_at, 1, self.verifiers)
        check_count("max_rollback_depth", self.max_rollback_depth, 0, STEPS_MAX)
        # A rolled back step keeps counting its attempts, and loses one number more.
        check_count(
            "max_retries",
            self.max_retries,
            0,
            ATTEMPTS_MAX // (_ROLLBACKS_MAX + 1) - 2 if self.fault.upstream else ATTEMPTS_MAX - 1,
        )
        if not 0 <= self.verify_cost_ratio < math.inf:
            raise InvalidConfig(
                f"verify_cost_ratio={self.verify_cost_ratio!r} must be a number from 0 up"
            )

    @property
    def max_rollbacks(self) -> int:
        """Deep rollbacks that one run may make."""
        return _ROLLBACKS_MAX if self.max_rollback_depth >= self.fault.upstream_distance else 0

    @property
    def blocks(self) -> int:
        """How many blocks may hide a flaw in their first step."""
        return self.n_steps // (self.fault.upstream_distance + 1) if self.fault.upstream else 0

    @property
    def right_unprotected(self) -> float:
        """The probability that all first attempts are right: `p^n`, and what else may go wrong."""
        fault = self.fault
        return float((1 - fault.p_fail) ** self.n_steps * (1 - fault.upstream) ** self.blocks)

    def settings(self) -> dict[str, Any]:
        """Everything that decides what happens, as plain data."""
        plain = asdict(self)
        plain["fault"]["error_dist"] = {
            kind.value: share for kind, share in self.fault.error_dist.items()
        }
        del plain["label"]
        return plain


# The trial model, one draw at a time: what an agent returns at an attempt, what the panel says
# about it, whom it blames.
#
# Randomness has no stream: every draw is a hash of (seed, trial, step, attempt, purpose). So what
# one part of a trial draws never moves what another part draws: the first attempt of a step is the
# same one with and without protection, under every setting and in whatever order trials run. The
# generator is SplitMix64 (Steele, Lea and Flood, 2014), read at random places: draw i of a seed is
# mix(key + i * GAMMA).

# A place is trial << 28 | step << 16 | attempt << 8 | purpose.
TRIAL: Final = 1 << 28
STEP: Final = 1 << 16
ATTEMPT: Final = 1 << 8
TRIALS_MAX: Final = 1 << 36

# Purposes. Verdicts take one each per verifier.
FAULT: Final = 0
CLASS: Final = 1
HIDDEN: Final = 2
REPEATS: Final = 3
BLAME: Final = 4
RECHECK: Final = 5
VERDICT: Final = 32

_MASK = (1 << 64) - 1
_GAMMA, _FIRST, _SECOND = 0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB
_BITS = 53  # as many as a float holds exactly, so that thresholds are exact
_DROPPED = 64 - _BITS


def key_of(seed: int) -> int:
    """Where the draws of a seed begin. Raises InvalidConfig for a seed that is not from 0 to 2**64
    - 1.
    """
    if isinstance(seed, bool) or not isinstance(seed, int) or not 0 <= seed <= _MASK:
        raise InvalidConfig(f"seed={seed!r} must be a whole number from 0 to 2**64 - 1")
    return draw(seed, 1) << _DROPPED | draw(seed, 2) >> _BITS - _DROPPED


def draw(key: int, place: int) -> int:
    """A number from 0 to 2**53 - 1, uniform, the same for the same key and place."""
    number = (key + place * _GAMMA) & _MASK
    number = ((number ^ number >> 30) * _FIRST) & _MASK
    number = ((number ^ number >> 27) * _SECOND) & _MASK
    return (number ^ number >> 31) >> _DROPPED


def below(share: float) -> int:
    """How many of the 2**53 values of a draw mean yes where yes has probability `share`."""
    return round(share * (1 << _BITS))


class Kind(IntEnum):
    """The truth about an output. FLAWED looks right, and makes the last step of its block wrong."""

    RIGHT = 0
    FLAWED = 1
    WRONG = 2


_RIGHT, _WRONG = Kind.RIGHT, Kind.WRONG

OUTPUT_TEXTS = tuple(
    tuple(f"{kind.name.lower()} {attempt}" for attempt in range(ATTEMPTS_MAX + 1)) for kind in Kind
)
"""[kind][attempt that it was made at]: an output. Attempts agree only where a function repeats
itself.
"""

TRUTH: dict[str, Kind] = {
    text: kind for kind, row in zip(Kind, OUTPUT_TEXTS, strict=True) for text in row
}
"""The kind of each output."""


def _fault_thresholds(scenario: Scenario) -> list[list[tuple[int, int]]]:
    """[attempt][faults before] -> (draws below it count as a fault, draws below it are a wrong
    output).

    Faults of one step are exchangeable with mean p and correlation rho (Polya's urn, whose shares
    are beta distributed): after j faults among a attempts the next has probability (p (1 - rho) +
    rho j) / (1 - rho + rho a). A hint lets a share of them go right.
    """
    fault = scenario.fault
    p, rho = fault.p_fail, fault.retry_correlation
    rows = []
    for attempt in range(ATTEMPTS_MAX + 1 if not rho else scenario.max_retries + 1):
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
    """[is wrong][verifiers before][flags before] -> draws below it are a flag; the same urn as
    between attempts.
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
    """What happens to the trials of one seed under a scenario."""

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
        self._recheck = (below(scenario.fpr), below(scenario.recheck_recall))
        shares = list(fault.error_dist.items())
        self._classes = [
            (below(sum(share for _, share in shares[: index + 1])), kind)
            for index, (kind, _) in enumerate(shares)
        ]
        self._block = fault.upstream_distance + 1 if fault.upstream else 0
        self._limits = (
            [] if self._block or self._is_correlated else [row[0][1] for row in self._faults]
        )

    def place(self, trial: int, step: int, attempt: int) -> int:
        """Where the draws of an attempt are."""
        return trial * TRIAL + step * STEP + attempt * ATTEMPT

    def source_of(self, step: int) -> int | None:
        """The step whose hidden flaw would spoil this one."""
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
        """Whether all first attempts of a trial are right, which is what the pipeline ships without
        protection.
        """
        return all(self.output(trial, step, 0) is _RIGHT for step in range(self.scenario.n_steps))

    def made_at(self, trial: int, step: int, attempt: int) -> int:
        """The attempt whose output this one returns: the first one's where the function repeats
        itself.
        """
        return (
            0
            if attempt
            and self._repeats
            and draw(self.key, self.place(trial, step, 0) | REPEATS) < self._repeats
            else attempt
        )

    def output(self, trial: int, step: int, attempt: int, is_spoilt: bool = False) -> Kind:
        """What the agent makes at an attempt; `is_spoilt`: it works from an output that hides a
        flaw.
        """
        place = trial * TRIAL + step * STEP + attempt * ATTEMPT
        if self._limits:  # nothing but independent faults
            return _WRONG if draw(self.key, place) < self._limits[attempt] else _RIGHT
        row = self._faults[attempt]
        before = self._faults_before(trial, step, attempt) if self._is_correlated else 0
        if draw(self.key, place | FAULT) < row[before][1] or is_spoilt:
            return Kind.WRONG
        if self._block and self._is_source(step) and draw(self.key, place | HIDDEN) < self._hidden:
            return Kind.FLAWED
        return Kind.RIGHT

    def _faults_before(self, trial: int, step: int, attempt: int) -> int:
        faults = 0
        for earlier in range(attempt):
            faults += (
                draw(self.key, self.place(trial, step, earlier) | FAULT)
                < self._faults[earlier][faults][0]
            )
        return faults

    def error_class(self, place: int) -> ErrorType:
        """What is wrong with the wrong output of the attempt at `place`."""
        drawn = draw(self.key, place | CLASS)
        return next((kind for limit, kind in self._classes if drawn < limit), self._classes[-1][1])

    def verdict(self, place: int, is_wrong: bool) -> tuple[bool, int]:
        """(whether the panel rejects, how many were asked until that was settled)."""
        flags, key = 0, self.key
        thresholds = self._flags[is_wrong]
        for asked in range(self.verifiers):
            if draw(key, place | VERDICT + asked) < thresholds[asked][flags]:
                flags += 1
                if flags == self.reject_at:
                    return True, asked + 1
            elif asked + 1 - flags == self.passes_at:
                return False, asked + 1
        raise AssertionError("the last verifier settles it")

    def blames(self, place: int, is_spoilt: bool) -> bool:
        """Whether a rejection at a block's last step names its first."""
        return draw(self.key, place | BLAME) < self._blame[is_spoilt]

    def falls(self, place: int, is_bad: bool) -> bool:
        """Whether the accused output of the attempt at `place` is rejected when it is judged again."""
        return draw(self.key, place | RECHECK) < self._recheck[is_bad]
