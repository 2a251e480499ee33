"""Chains whose steps can be answered by three models, and the outcome of votes on them."""

import hashlib
import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from agentraft_ray import Pipeline, Step, StepContext

MODELS = OWN, SECOND, STRONG = ("own", "second", "strong")

type Stages = Sequence[Sequence[str]]


def number_of(*parts: object) -> int:
    """Return a random number of 48 bits that depends only on the arguments."""
    return int.from_bytes(hashlib.blake2b(repr(parts).encode(), digest_size=6).digest())


class Chain(Protocol):
    """Steps that each turn the previous output into a number. Step 0 receives the row's number."""

    @property
    def length(self) -> int:
        """The number of steps."""

    def answer(self, step: int, previous: int, model: str) -> tuple[int, float]:
        """Return a model's output, and its cost in US dollars."""

    def solve(self, step: int, previous: int) -> int:
        """Return the right output."""


@dataclass
class ScriptedChain:
    """A chain with planted errors, in which no step reads the last digit of an output.

    Three steps can be repaired: two err at random, and one always errs on the same inputs. One step
    only varies its last digit, and at one step all models err alike. Other steps err in 0.4 % of
    the rows. The strong model errs a tenth as often, and costs ten times as much.
    """

    seed: int
    length: int = 20
    planted: dict[int, tuple[str, float]] = field(init=False)
    _draws: Counter[object] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        kinds = [("random", 0.2), ("random", 0.12), ("systematic", 0.1)]
        kinds += [("harmless", 0.3), ("shared", 0.04)]
        steps = random.Random(self.seed).sample(range(self.length - 1), len(kinds))
        self.planted = dict(zip(steps, kinds, strict=True))

    def answer(self, step: int, previous: int, model: str) -> tuple[int, float]:
        """Return a model's output, and its cost in US dollars."""
        kind, rate = self.planted.get(step, ("random", 0.004))
        question = (self.seed, step, previous // 10)
        self._draws[question, model] += 1
        cause = {"shared": (), "systematic": (model,)}.get(
            kind, (model, self._draws[question, model])
        )
        if model == STRONG and kind in ("random", "systematic"):
            rate /= 10
        chance = random.Random(number_of(question, cause))
        error = chance.randint(1, 9) * (1 if kind == "harmless" else 10)
        output = self.solve(step, previous) + error * (chance.random() < rate)
        return output, 0.001 if model == STRONG else 0.0001

    def solve(self, step: int, previous: int) -> int:
        """Return the right output."""
        return number_of(self.seed, step, previous // 10) * 10


def build_pipeline(chain: Chain) -> Pipeline:
    """Return the chain as steps named s00, s01 and so on, which call the model in `ctx.voter`."""

    def build_step(position: int) -> Step:
        async def step(ctx: StepContext) -> int:
            async def ask(previous: int) -> int:
                output, usd = chain.answer(position, previous, ctx.voter or OWN)
                ctx.spend(tokens=100, usd=usd)
                return output

            given = ctx.outputs[f"s{position - 1:02}"] if position else ctx.task.inputs["start"]
            return await ctx.call(ask, given, name=ctx.voter or OWN, kind="model")

        return Step(f"s{position:02}", step)

    return Pipeline([build_step(position) for position in range(chain.length)])


def solve_row(chain: Chain, start: int) -> int:
    """Return the right result of a row."""
    for step in range(chain.length):
        start = chain.solve(step, start)
    return start


class Outcome(NamedTuple):
    """The shares of rows, and the cost of a row in US dollars.

    Attributes:
        right: The rows that end right, with a reviewer who is always right.
        reviewed: The rows in which the reviewer reads at least one output.
        unaided: The rows that end right without the reviewer.
    """

    right: float
    reviewed: float
    unaided: float
    usd: float


def replay(chain: Chain, votes: Mapping[int, Stages], starts: Sequence[int]) -> Outcome:
    """Return the outcome of unanimous votes. It needs no runtime, and so affords many rows."""
    right = reviewed = unaided = 0
    usd = 0.0
    for start in starts:
        value = start
        has_review = False
        for step in range(chain.length):
            for voters in votes.get(step, [[OWN]]):
                samples = [chain.answer(step, value, voter) for voter in voters]
                usd += sum(cost for _, cost in samples)
                if len({output for output, _ in samples}) == 1:
                    value = samples[0][0]
                    break
            else:
                has_review = True
                value = chain.solve(step, value)
        is_right = value == solve_row(chain, start)
        right += is_right
        reviewed += has_review
        unaided += is_right and not has_review
    return Outcome(*(total / len(starts) for total in (right, reviewed, unaided, usd)))
