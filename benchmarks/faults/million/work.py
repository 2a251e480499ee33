"""Towers of Hanoi as a pipeline whose workers and verifiers err at known rates.

Every process imports the pipeline and verifiers by name. For example, `hanoi_20_3` has 20 discs and
a vote margin of 3, and `panel_3_2` has 3 verifiers, of which 2 must pass.

A position is a string with the peg ("0", "1" or "2") of each disc, smallest disc first. All discs
must move from peg 0 to peg 2.

Errors are derived from a hash of the attempt, so an attempt behaves the same wherever and however
often it runs. A sample costs one token and a verdict costs one dollar, so the log counts both.
"""

import hashlib
import math
from functools import cache
from typing import Any, NamedTuple

import msgspec

from agentraft_ray import (
    Cost,
    Criticality,
    ErrorType,
    Pipeline,
    Step,
    StepContext,
    TieredVerifier,
    VerificationResult,
    Verifier,
    VerifyInput,
    Vote,
)
from agentraft_ray.verifier import QuorumVerifier

__all__ = [
    "Rates",
    "after",
    "chance",
    "is_legal",
    "moves_of",
    "next_move",
    "right_output",
    "solution_move",
    "start",
]

MOVE = "move"
MAX_SAMPLES = 64
_DOLLAR = Cost(usd=1.0)
_PASS = 0.9  # The confidence of every verdict, high enough that no tier escalates.


class Move(NamedTuple):
    """A move of one disc between two pegs. Disc 0 is the smallest."""

    disc: int
    source: int
    target: int


def moves_of(discs: int) -> int:
    """Return the number of moves in the shortest solution."""
    return (1 << discs) - 1


def start(discs: int) -> str:
    """Return the starting position, with all discs on peg 0."""
    return "0" * discs


def next_move(pegs: str, number: int) -> Move:
    """Return move `number` (starting at 1), computed from the current position.

    Odd moves advance the smallest disc, always in the same direction. Even moves make the only
    legal move of another disc.

    >>> next_move("000", 1), next_move("200", 2)
    (Move(disc=0, source=0, target=2), Move(disc=1, source=0, target=1))

    Raises:
        ValueError: The position has no such move.
    """
    if number % 2:
        source = int(pegs[0])
        return Move(0, source, (source + (2 if len(pegs) % 2 else 1)) % 3)
    others = [peg for peg in "012" if peg != pegs[0]]
    tops = sorted((disc, peg) for peg in others if (disc := pegs.find(peg)) >= 0)
    if not tops:
        raise ValueError(
            f"in {pegs} only the smallest disc can be moved, and it is not its turn at move "
            f"{number}"
        )
    disc, peg = tops[0]
    return Move(disc, int(peg), int(others[0] if others[1] == peg else others[1]))


def is_legal(pegs: str, move: Move) -> bool:
    """Return whether the disc is on top of its source peg and may be placed on the target."""
    below = pegs[: move.disc]
    return (
        move.source != move.target
        and pegs[move.disc] == str(move.source)
        and not {str(move.source), str(move.target)} & set(below)
    )


def after(pegs: str, move: Move) -> str:
    """Return the position after a move, without checking that the move is legal."""
    return f"{pegs[: move.disc]}{move.target}{pegs[move.disc + 1 :]}"


def solution_move(number: int, discs: int) -> Move:
    """Return move `number` (starting at 1) of the shortest solution, in closed form.

    >>> [tuple(solution_move(number, 2)) for number in (1, 2, 3)]
    [(0, 0, 1), (1, 0, 2), (0, 1, 2)]
    """
    disc = (number & -number).bit_length() - 1
    source, target = (number & (number - 1)) % 3, ((number | (number - 1)) + 1) % 3
    # The textbook formula ends on peg 1 for an even number of discs, so swap pegs 1 and 2 then.
    return Move(disc, source, target) if discs % 2 else Move(disc, -source % 3, -target % 3)


class Rates(msgspec.Struct, frozen=True):
    """The error rates of workers and verifiers, passed as the task's inputs.

    Attributes:
        wrong: The probability that a sample is wrong.
        agree: The probability that a wrong sample gives the step's most common wrong answer. In a
            burst it always does.
        malformed: The probability that a sample contains no answer.
        burst_share: The share of steps that lie in bursts of errors.
        burst_steps: The number of steps in a burst.
        burst_wrong: The probability that a sample in a burst is wrong.
        recall: The probability that a verifier rejects a wrong output.
        false_alarm: The probability that a verifier rejects a correct output.
    """

    seed: int = 1
    wrong: float = 0.01
    agree: float = 0.5
    malformed: float = 0.002
    burst_share: float = 0.01
    burst_steps: int = 50
    burst_wrong: float = 0.1
    recall: float = 0.98
    false_alarm: float = 0.005

    def is_burst(self, number: int) -> bool:
        """Return whether step `number` lies in a burst of errors."""
        return chance(self.seed, "burst", number // self.burst_steps) < self.burst_share

    def wrong_at(self, number: int) -> float:
        """Return the probability that a sample of step `number` is wrong."""
        return self.burst_wrong if self.is_burst(number) else self.wrong

    def vote_errs(self, k: int, *, burst: bool) -> float:
        """Return the probability that a vote picks the wrong answer if all wrong samples agree.

        This is the gambler's ruin formula, 1 / (1 + (q/p)^k).
        """
        wrong = self.burst_wrong if burst else self.wrong
        return (
            0.0 if not wrong else 1.0 if wrong >= 1 else 1.0 / (1.0 + ((1.0 - wrong) / wrong) ** k)
        )

    def panel_errs(self, members: int, needed: int, *, on_wrong: bool) -> float:
        """Return the probability that a panel errs on a wrong output, or on a correct one."""
        passes = 1.0 - self.recall if on_wrong else 1.0 - self.false_alarm
        passed = sum(
            math.comb(members, n) * passes**n * (1 - passes) ** (members - n)
            for n in range(needed, members + 1)
        )
        return passed if on_wrong else 1.0 - passed

    def expected_wrong(self, steps: int, k: int, members: int, needed: int) -> float:
        """Return an upper bound on the expected number of wrong outputs in `steps` steps.

        The bound assumes that all wrong samples of a step agree.
        """
        wrong_votes = sum(share * self.vote_errs(k, burst=burst) for share, burst in self._parts())
        return steps * wrong_votes * self.panel_errs(members, needed, on_wrong=True)

    def expected_samples(self, k: int) -> float:
        """Return the expected samples per step for vote margin `k`, including malformed ones."""
        return sum(share * self._walk(k, burst=burst) for share, burst in self._parts()) / (
            1.0 - self.malformed
        )

    def _walk(self, k: int, *, burst: bool) -> float:
        wrong = self.burst_wrong if burst else self.wrong
        drift = 1.0 - 2.0 * wrong
        return (
            float(k * k) if not drift else k / drift * (1.0 - 2.0 * self.vote_errs(k, burst=burst))
        )

    def _parts(self) -> tuple[tuple[float, bool], tuple[float, bool]]:
        return (1.0 - self.burst_share, False), (self.burst_share, True)


def chance(*parts: Any) -> float:
    """Hash the arguments to a pseudorandom number in [0, 1)."""
    text = "/".join(map(str, parts)).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=7).digest(), "big") / 2**56


def output_of(move: Move, pegs: str) -> dict[str, Any]:
    """Return a step's output: the move and the resulting position."""
    return {"move": list(move), "pegs": pegs}


def right_output(pegs: str, number: int) -> dict[str, Any]:
    """Return the correct output of step `number` for the given position."""
    move = next_move(pegs, number)
    return output_of(move, after(pegs, move))


@cache
def rates_in(**inputs: Any) -> Rates:
    """Return the error rates from a task's inputs."""
    return Rates(**inputs)


def __getattr__(name: str) -> Any:
    kind, *numbers = name.split("_")
    if (
        kind not in {"hanoi", "panel"}
        or len(numbers) != 2
        or not all(number.isdigit() for number in numbers)
    ):
        raise AttributeError(name)
    build = _pipeline if kind == "hanoi" else _panel
    return build(*map(int, numbers))


async def _whole_move(output: object, _task: object) -> object:
    """Compare moves whole, as the formulas assume. An async key needs no thread."""
    return output


@cache
def _pipeline(discs: int, k: int) -> Pipeline:
    async def move(ctx: StepContext) -> dict[str, Any]:
        """Return one sample of the next move, which is wrong at the configured rate."""
        number = _number(ctx.step_name)
        ctx.spend(tokens=1)
        pegs = start(discs) if number == 1 else ctx.outputs[f"{MOVE}[{number - 2}]"]["pegs"]
        return _answer(rates_in(**ctx.task.inputs), ctx, number, pegs)

    step = Step(
        MOVE,
        move,
        goal="Make the next move",
        criticality=Criticality.LOW,
        vote=Vote(key=_whole_move, margin=k, max_samples=MAX_SAMPLES),
    )
    return Pipeline.repeat(step, moves_of(discs), name=f"hanoi{discs}")


def _number(step_name: str) -> int:
    return int(step_name[len(MOVE) + 1 : -1]) + 1


def _answer(rates: Rates, ctx: StepContext, number: int, pegs: str) -> dict[str, Any]:
    draw = chance(rates.seed, ctx.run_id, "sample", number, ctx.lineage, ctx.attempt, ctx.sample)
    if draw < rates.malformed:
        raise ValueError("the reply contains no move")
    if draw >= rates.malformed + rates.wrong_at(number):
        return right_output(pegs, number)
    agrees = (
        rates.is_burst(number)
        or chance(rates.seed, ctx.run_id, "agree", number, ctx.attempt, ctx.sample) < rates.agree
    )
    which = 0 if agrees else 1 + int(draw * 1e9) % (2 * len(pegs))
    return _wrong_output(pegs, number, which)


def _wrong_output(pegs: str, number: int, which: int) -> dict[str, Any]:
    """Return a wrong output for a step.

    If `which` is 0, the correct disc moves to the wrong peg, which is the most common error.
    Otherwise the position misplaces one disc.
    """
    move = next_move(pegs, number)
    if not which:
        wrong = move._replace(target=3 - move.source - move.target)
        return output_of(wrong, after(pegs, wrong))
    disc, turn = (which - 1) % len(pegs), 1 + (which - 1) // len(pegs)
    right = after(pegs, move)
    return output_of(move, after(right, Move(disc, 0, (int(right[disc]) + turn) % 3)))


class NoisyVerifier(Verifier):
    """A verifier that knows the correct answer but errs at the rates in the task's inputs."""

    is_judge = True

    def __init__(self, name: str) -> None:
        self._name = name

    @property
    def name(self) -> str:
        return self._name

    def uses_model(self, criticality: Criticality) -> bool:
        return False

    async def verify(self, request: VerifyInput) -> VerificationResult:
        return self.verify_now(request)

    def verify_now(self, request: VerifyInput) -> VerificationResult:
        rates = rates_in(**request.task.inputs)
        number = _number(request.step.name)
        pegs = request.history[-1][1]["pegs"] if number > 1 else start(len(request.output["pegs"]))
        is_right = request.output == right_output(pegs, number)
        about = (rates.seed, request.task.id, number, request.attempt)
        flags = chance(*about, self._name, str(request.output)) < (
            rates.false_alarm if is_right else rates.recall
        )
        if flags:
            return VerificationResult.fail(
                ErrorType.CONTRADICTION, confidence=_PASS, verifier=self._name, cost=_DOLLAR
            )
        return VerificationResult.ok(confidence=_PASS, verifier=self._name, cost=_DOLLAR)


@cache
def _panel(members: int, needed: int) -> Verifier:
    """Return a quorum of verifiers, backed by an independent quorum for second opinions."""

    def quorum(name: str) -> QuorumVerifier:
        return QuorumVerifier(
            [NoisyVerifier(f"{name}{n}") for n in range(1, members + 1)],
            k=needed,
            rule="k_of_n",
            name=name,
        )

    return TieredVerifier(l1=quorum("panel"), l2=quorum("appeal"))
