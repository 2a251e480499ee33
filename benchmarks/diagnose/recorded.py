"""Chains of the recorded answers of real models, in which each output selects the next question."""

import gzip
import json
import random
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from agentraft_ray import Task
from benchmarks.consensus import labels
from benchmarks.consensus.measure import key_of_set
from benchmarks.diagnose.chains import MODELS, number_of

# The positions of the samples that serve as the own, the second and the strong model.
_SETS = {
    "samples/gsm8k": (0, 1, 6),
    "samples/crux": (0, 1, 5),
    "samples/math": (0, 1, 6),
    "samples/sql": (0, 2, 6),
    "records/rows": (2, 1, 6),
    "records/technology": (0, 1, 6),
    "records/topics": (0, 1, 6),
    "classes/banking": (1, 2, 0),
    "classes/products2": (1, 3, 2),
}
_ASSUMED_USD = (1e-4, 1e-4, 1e-3)  # For the samples whose cost was not recorded.
_EASY = (
    "driver_mvr_packet",
    "driver_schedule_sparse",
    "ifta_mileage_by_vehicle",
    "ifta_multisection_return",
    "ifta_tax_inquiry",
    "ifta_tax_summary",
    "loss_run_external",
)
MIXES = {
    "checkable": (("crux", "math", "ifta_return_schedule"), "gsm8k"),
    "subjective": (("sql", "banking", "topics", "products2"), "technology"),
}
"""The hard families and the middling family of each kind of chain."""
_BLOCK_STEPS = 5


class Question(NamedTuple):
    """A question with each model's answer and cost. 0 is right, and equal answers are equal."""

    group: str
    answers: tuple[int, ...]
    usd: tuple[float, ...]


def read_families(data: Path) -> dict[str, list[Question]]:
    """Return the questions of each family of tasks."""
    families = defaultdict(list)
    for path, roles in _SETS.items():
        folder, name = path.split("/")
        lines = gzip.decompress((data / f"{path}.jsonl.gz").read_bytes()).splitlines()
        with tempfile.TemporaryDirectory() as scratch:
            key = key_of_set(name, data / folder, Path(scratch)) if folder == "samples" else _plain
            for item in map(json.loads, lines):
                samples = [item["samples"][role] for role in roles]
                task = Task("", item.get("inputs") or {})
                wrong = [
                    key(sample["output"], task) if sample["wrong"] else None for sample in samples
                ]
                answers = [
                    sample["wrong"] * (1 + (role if value is None else wrong.index(value)))
                    for role, (sample, value) in enumerate(zip(samples, wrong, strict=True))
                ]
                costs = zip(samples, _ASSUMED_USD, strict=True)
                usd = tuple(sample.get("usd") or assumed for sample, assumed in costs)
                family = task.inputs["family"] if name == "rows" else name
                group = item["id"] if name == "rows" else item["group"]
                families[family].append(Question(str(group), tuple(answers), usd))
    return families


def _plain(output: Any, _: Task | None) -> object:
    return labels.canonical_text(output)


@dataclass(frozen=True)
class RecordedChain:
    """A chain with one family of tasks for each step.

    Attributes:
        halves: The questions of each step: those for the diagnosis, and those that it never sees.
    """

    seed: int
    halves: Sequence[tuple[list[Question], list[Question]]]
    is_unseen: bool = False

    @classmethod
    def draw(
        cls, families: Mapping[str, list[Question]], mix: str, length: int, seed: int
    ) -> RecordedChain:
        """Return a chain with a hard, a middling and three easy families in each five steps."""
        chance = random.Random(seed)
        hard, middling = MIXES[mix]
        halves = []
        for block in range(-(-length // _BLOCK_STEPS)):
            names = [hard[(seed + block) % len(hard)], middling, *chance.sample(_EASY, 3)]
            for name in chance.sample(names, _BLOCK_STEPS):
                parts: tuple[list[Question], list[Question]] = ([], [])
                for question in families[name]:
                    parts[number_of(seed, question.group) % 2].append(question)
                halves.append(parts)
        return cls(seed, halves[:length])

    @property
    def length(self) -> int:
        """The number of steps."""
        return len(self.halves)

    @property
    def unseen(self) -> RecordedChain:
        """The same chain on the other half of the questions."""
        return replace(self, is_unseen=True)

    def answer(self, step: int, previous: int, model: str) -> tuple[int, float]:
        """Return a model's output, and its cost in US dollars."""
        questions = self.halves[step][self.is_unseen]
        right = self.solve(step, previous)
        question = questions[right // 10 % len(questions)]
        role = MODELS.index(model)
        return right + question.answers[role], question.usd[role]

    def solve(self, step: int, previous: int) -> int:
        """Return the right output."""
        return number_of(self.seed, step, previous) * 10
