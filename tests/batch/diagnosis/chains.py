"""A chain of sums on a scripted server, whose models err at chosen steps."""

import json
import random
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from agentraft_ray import Pipeline, Price, Step, StepContext, llm
from agentraft_ray.testing.model_server import Reply

OWN, SECOND, STRONG = "openai:small", "openai:other", "openai:large"
MODELS: dict[str, Any] = {"second": SECOND, "strong": STRONG}
PRICES = {OWN: Price(1, 1), SECOND: Price(1, 1), STRONG: Price(10, 10)}


@dataclass
class Line:
    total: int
    note: str


@dataclass
class Sums:
    """The models, and a bank that the last step may pay.

    Attributes:
        errors: The rate at which each cheap model returns a wrong total, by the step's number.
        shared: The rate at which both cheap models return the same wrong total.
        hard: The rate at which each of the three models returns its own wrong total.
        notes: The rate at which a cheap model varies the field that no step reads.
    """

    length: int = 4
    errors: Mapping[int, float] = field(default_factory=dict)
    shared: Mapping[int, float] = field(default_factory=dict)
    hard: Mapping[int, float] = field(default_factory=dict)
    notes: Mapping[int, float] = field(default_factory=dict)
    calls: Counter[str] = field(default_factory=Counter)
    payments: list[int] = field(default_factory=list)

    def __call__(self, request: Any) -> Reply:
        found = re.search(r"Add (\d+) to (\d+)", json.dumps(request.body))
        assert found
        return Reply(text=json.dumps(self.answer(request.body["model"], *map(int, found.groups()))))

    def answer(self, model: str, step: int, value: int) -> dict[str, Any]:
        self.calls[model] += 1

        def happens(rates: Mapping[int, float], *key: str) -> bool:
            return random.Random(f"{step} {value} {key}").random() < rates.get(step, 0)

        is_cheap = model != "large"
        error = 100 * (is_cheap and happens(self.shared, "shared"))
        if (is_cheap and happens(self.errors, model)) or happens(self.hard, "hard", model):
            error += {"small": 200, "other": 300, "large": 400}[model]
        note = model if is_cheap and happens(self.notes, "note", model) else "done"
        return {"total": value + step + error, "note": note}

    def steps(self, url: str) -> list[Step]:
        def prompt(number: int) -> Any:
            source = f"s{number - 1}.total" if number > 1 else "start"
            text = f"Add {number} to {{{source}}}"
            return llm(text, output=Line, model=OWN, base_url=url, api_key="unused")

        return [Step(f"s{number}", prompt(number)) for number in range(1, self.length + 1)]

    def pipeline(self, url: str, *, pays: bool = False) -> Pipeline:
        async def total(ctx: StepContext) -> int:
            amount: int = ctx.outputs[f"s{self.length}"].total
            if pays:
                await ctx.once("pay", self.payments.append, amount)
            return amount

        return Pipeline([*self.steps(url), Step("total", total)])

    def table(self, size: int, *, has_answers: bool = True) -> dict[str, Any]:
        """Return the arguments of `Coordinator.batch`."""
        added = sum(range(self.length + 1))
        rows = [{"id": number, "start": 10_000 * (number + 1)} for number in range(size)]
        if has_answers:
            rows = [row | {"answer": row["start"] + added} for row in rows]
        column = "answer" if has_answers else None
        return {"rows": rows, "name": "sums", "id_column": "id", "answer_column": column}
