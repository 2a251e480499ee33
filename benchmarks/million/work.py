"""Towers of Hanoi as one run: the puzzle, errors at known rates, and the pipeline and verifiers,
which every process imports by name.

`benchmarks.million.work:hanoi_20_3` = 20 discs, votes that need 3 ahead;
`benchmarks.million.work:panel_3_2` = 3 verifiers, 2 must pass. A position is one character a disc,
the smallest first: the peg, "0", "1" or "2", that it is on. All discs go from peg 0 to peg 2.
Errors are drawn by hashing what they are about: the same attempt errs alike wherever and however
often it runs. A sample is billed one token and a verifier's verdict one dollar, so that the log
itself tells how many of each there were.
"""

from __future__ import annotations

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
SAMPLES_MAX = 64
_DOLLAR = Cost(usd=1.0)
_PASS = 0.9  # the confidence of whatever a verifier says, well above where a tier would hand on


class Move(NamedTuple):
    """The disc (0 is the smallest) that goes from one peg to another."""

    disc: int
    source: int
    target: int


def moves_of(discs: int) -> int:
    """How many moves the puzzle takes: the steps of its pipeline."""
    return (1 << discs) - 1


def start(discs: int) -> str:
    """All discs on peg 0."""
    return "0" * discs


def next_move(pegs: str, number: int) -> Move:
    """Move `number` (from 1 up) by the rule that needs nothing but the pegs: every other move is
    the smallest disc's, always the same way round; the others are the only ones that leave it where
    it is. Raises ValueError where there is no such move.

    >>> next_move("000", 1), next_move("200", 2)
    (Move(disc=0, source=0, target=2), Move(disc=1, source=0, target=1))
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
    """Whether the disc lies on top of the peg it is said to be on, and may be put on the other."""
    below = pegs[: move.disc]
    return (
        move.source != move.target
        and pegs[move.disc] == str(move.source)
        and not {str(move.source), str(move.target)} & set(below)
    )


def after(pegs: str, move: Move) -> str:
    """The position after a move, legal or not."""
    return f"{pegs[: move.disc]}{move.target}{pegs[move.disc + 1 :]}"


def solution_move(number: int, discs: int) -> Move:
    """Move `number` (from 1 up) of the shortest solution, in closed form from the binary digits of
    the number alone.

    >>> [solution_move(number, 2) for number in (1, 2, 3)]
    [Move(disc=0, source=0, target=1), Move(disc=1, source=0, target=2), Move(disc=0, source=1, target=2)]
    """
    disc = (number & -number).bit_length() - 1
    source, target = (number & (number - 1)) % 3, ((number | (number - 1)) + 1) % 3
    # The textbook form ends on peg 2 for an odd number of discs and on peg 1 for an even one:
    # there, the two change places.
    return Move(disc, source, target) if discs % 2 else Move(disc, -source % 3, -target % 3)


class Rates(msgspec.Struct, frozen=True):
    """How often who errs; it travels as the task's inputs.

    A sample is wrong with probability `wrong`, in a burst with `burst_wrong`; a share `burst_share`
    of the run, in pieces of `burst_steps` steps, is burst. Of two wrong samples of a step each
    gives that step's favourite wrong answer with probability `agree` (in a burst always).
    `malformed` = a sample that is no answer at all. A verifier finds what is wrong with probability
    `recall`, and takes right for wrong with probability `false_alarm`.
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
        """Whether step `number` lies in a burst."""
        return chance(self.seed, "burst", number // self.burst_steps) < self.burst_share

    def wrong_at(self, number: int) -> float:
        """How likely a sample of step `number` is wrong."""
        return self.burst_wrong if self.is_burst(number) else self.wrong

    def vote_errs(self, k: int, *, burst: bool) -> float:
        """How likely the vote of one step ends wrong, were all its wrong samples alike: the
        gambler's ruin, 1 / (1 + (q/p)^k).
        """
        wrong = self.burst_wrong if burst else self.wrong
        return (
            0.0 if not wrong else 1.0 if wrong >= 1 else 1.0 / (1.0 + ((1.0 - wrong) / wrong) ** k)
        )

    def panel_errs(self, members: int, needed: int, *, on_wrong: bool) -> float:
        """How likely a panel passes a wrong output, or (`on_wrong=False`) does not pass a right
        one.
        """
        passes = 1.0 - self.recall if on_wrong else 1.0 - self.false_alarm
        passed = sum(
            math.comb(members, n) * passes**n * (1 - passes) ** (members - n)
            for n in range(needed, members + 1)
        )
        return passed if on_wrong else 1.0 - passed

    def expected_wrong(self, steps: int, k: int, members: int, needed: int) -> float:
        """How many wrong outputs are to be expected in the log of so many steps, at the most: every
        wrong vote is counted as one that all wrong samples agreed on.
        """
        wrong_votes = sum(share * self.vote_errs(k, burst=burst) for share, burst in self._parts())
        return steps * wrong_votes * self.panel_errs(members, needed, on_wrong=True)

    def expected_samples(self, k: int) -> float:
        """Samples per step: those of a walk that ends k ahead or k behind, over the share that is
        an answer at all.
        """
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


def chance(*what: Any) -> float:
    """A number in [0, 1) that looks random and is always the same for the same `what`."""
    text = "/".join(map(str, what)).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=7).digest(), "big") / 2**56


def output_of(move: Move, pegs: str) -> dict[str, Any]:
    """What a step returns: the move, and the position after it."""
    return {"move": list(move), "pegs": pegs}


def right_output(pegs: str, number: int) -> dict[str, Any]:
    """The right answer of step `number` from the position that it is given."""
    move = next_move(pegs, number)
    return output_of(move, after(pegs, move))


@cache
def rates_in(**inputs: Any) -> Rates:
    """The rates that a task carries."""
    return Rates(**inputs)


def __getattr__(name: str) -> Any:
    kind, *numbers = name.split("_")
    if (
        kind not in {"hanoi", "panel"}
        or len(numbers) != 2
        or not all(number.isdigit() for number in numbers)
    ):
        raise AttributeError(name)
    made = _pipeline if kind == "hanoi" else _panel
    return made(*map(int, numbers))


@cache
def _pipeline(discs: int, k: int) -> Pipeline:
    async def move(ctx: StepContext) -> dict[str, Any]:
        """One answer of a worker that is told the position and which move it is."""
        number = _number(ctx.step_name)
        ctx.spend(tokens=1)
        pegs = start(discs) if number == 1 else ctx.outputs[f"{MOVE}[{number - 2}]"]["pegs"]
        return _answer(rates_in(**ctx.task.inputs), ctx, number, pegs)

    step = Step(
        MOVE,
        move,
        goal="Make the next move",
        criticality=Criticality.LOW,
        vote=Vote(margin=k, max_samples=SAMPLES_MAX),
    )
    return Pipeline.repeat(step, moves_of(discs), name=f"hanoi{discs}")


def _number(step_name: str) -> int:
    return int(step_name[len(MOVE) + 1 : -1]) + 1


def _answer(rates: Rates, ctx: StepContext, number: int, pegs: str) -> dict[str, Any]:
    draw = chance(rates.seed, ctx.run_id, "sample", number, ctx.lineage, ctx.attempt, ctx.sample)
    if draw < rates.malformed:
        raise ValueError("the reply holds no move")
    if draw >= rates.malformed + rates.wrong_at(number):
        return right_output(pegs, number)
    agrees = (
        rates.is_burst(number)
        or chance(rates.seed, ctx.run_id, "agree", number, ctx.attempt, ctx.sample) < rates.agree
    )
    which = 0 if agrees else 1 + int(draw * 1e9) % (2 * len(pegs))
    return _wrong_output(pegs, number, which)


def _wrong_output(pegs: str, number: int, which: int) -> dict[str, Any]:
    """The step's favourite wrong answer (0: the right disc goes to the wrong peg), or another one
    (a disc is said to be elsewhere).
    """
    move = next_move(pegs, number)
    if not which:
        wrong = move._replace(target=3 - move.source - move.target)
        return output_of(wrong, after(pegs, wrong))
    disc, turn = (which - 1) % len(pegs), 1 + (which - 1) // len(pegs)
    right = after(pegs, move)
    return output_of(move, after(right, Move(disc, 0, (int(right[disc]) + turn) % 3)))


class NoisyVerifier(Verifier):
    """Knows the right answer, and says what is so only as often as the task's rates let it."""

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
    """A quorum, and another one of other verifiers for second opinions: what was rejected once is
    not judged by the same again.
    """

    def quorum(name: str) -> QuorumVerifier:
        return QuorumVerifier(
            [NoisyVerifier(f"{name}{n}") for n in range(1, members + 1)],
            k=needed,
            rule="k_of_n",
            name=name,
        )

    return TieredVerifier(l1=quorum("panel"), l2=quorum("appeal"))
