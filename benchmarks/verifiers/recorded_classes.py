"""Runs real batches on a set of classes, against a local server that returns recorded replies."""

import json
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import msgspec

from agentraft_ray import Coordinator, Step, Verifier, Vote, llm, wrap
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.protocol.data.values import Answers, StageCounts
from agentraft_ray._files.tables.base import Columns
from agentraft_ray._files.tables.files import file_at, read_table
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import Audit, TrainingResult, train_verifier
from agentraft_ray.testing.model_server import ModelServer, Reply
from agentraft_ray.verifier import RulesVerifier

STRONG = "openai:strong"
CHEAP = "openai:cheap"
Stages = Sequence[Sequence[str]]

_MODELS = (STRONG, CHEAP)  # in the order of a row's samples
_BATCH = "rows"


class _Sample(msgspec.Struct):
    output: str | None


class _Inputs(msgspec.Struct):
    text: str


class Row(msgspec.Struct):
    """One line of a set. Equal texts share a `group`."""

    group: str
    inputs: _Inputs
    gold: str
    samples: list[_Sample]


@dataclass(frozen=True)
class BatchRun:
    """The results of one batch.

    Attributes:
        is_wrong: Whether each result that ships without a review is wrong, by the row's number.
        cost: The cost of all calls, in calls of the strong model.
        warnings: The warnings of the batch's status.
        predictions: The counts of the first stage for each row that it has seen.
    """

    is_wrong: dict[int, bool]
    cost: float
    warnings: Sequence[str]
    predictions: dict[int, StageCounts]


def read_rows(path: Path) -> list[Row]:
    """Return the rows for which both models gave a class. The output type stops the others."""
    rows = []
    for number, record in read_table(file_at(path), Columns(is_verbatim=True), "jsonl"):
        try:
            rows.append(msgspec.convert(record, Row))
        except msgspec.DecodeError as error:
            raise InvalidConfig(f"{path}, line {number}: {error}") from None
    return [row for row in rows if sum(one.output is not None for one in row.samples[:2]) == 2]


def classifier_first(result: TrainingResult) -> Stages:
    """Return the stages with a trained classifier first, unless it has no threshold for that."""
    if result.min_probability is None:
        return [[STRONG]]
    return [[f"trained:{result.address}"], [STRONG]]


class Replay:
    """The batches of one set, which run while `server` is open. Rows are known by their number."""

    def __init__(self, rows: Sequence[Row], cheap_price: float = 0.0) -> None:
        self.rows = rows
        self.server = ModelServer(self._reply)
        self._prices = {STRONG: 1.0, CHEAP: cheap_price}
        self._calls = Counter[str]()

    def _reply(self, request: Any) -> Reply:
        model = f"openai:{request.body['model']}"
        messages = json.dumps(request.body["messages"])
        row = self.rows[int(re.findall(r"Classify row (\d+):", messages)[0])]
        self._calls[model] += 1
        return Reply(text=json.dumps(row.samples[_MODELS.index(model)].output))

    def coordinator(self, stages: Stages, verifier: Verifier | None = None) -> Coordinator:
        """Return a coordinator with a store of its own, whose step knows all classes of the set."""
        classes = {row.gold for row in self.rows}
        classes |= {str(sample.output) for row in self.rows for sample in row.samples[:2]}
        prompt = llm(
            "Classify row {id}: {text}",
            output=Literal[tuple(sorted(classes))],
            base_url=self.server.base_url("openai"),
        )
        step = Step("classify", prompt, vote=Vote(stages), verifier=verifier)
        return wrap(step, verifier=RulesVerifier(), store="memory")

    async def run(self, coordinator: Coordinator, numbers: Sequence[int]) -> BatchRun:
        """Run rows as the coordinator's only batch."""
        self._calls.clear()
        rows = [{"id": at, "text": self.rows[at].inputs.text} for at in numbers]
        batch = coordinator.batch(rows, name=_BATCH, id_column="id", max_failure_rate=1.0).aio
        status = await batch.run()
        shipped = {
            int(str(row.id)): row.output for row in await batch.rows() if row.status == "succeeded"
        }
        in_review = [entry async for entry in coordinator.client.reviews.entries()]
        if len(shipped) + len(in_review) != len(rows):
            raise RuntimeError(f"Every row must ship or wait for review: {await batch.causes()}")
        predictions = {}
        async for entries in BatchTable(coordinator.client.logs, _BATCH).scan():
            for entry in entries:
                for use in (entry.answers or Answers()).stages.values():
                    if use.watch is not None:
                        predictions[int(str(entry.id))] = use.counts
        return BatchRun(
            is_wrong={at: output != self.rows[at].gold for at, output in shipped.items()},
            cost=sum(self._prices[model] * count for model, count in self._calls.items()),
            warnings=status.warnings,
            predictions=predictions,
        )

    async def train(
        self, pilot: Coordinator, labelled: Sequence[int], out: Path, encoder: str | None
    ) -> TrainingResult:
        """Train a classifier on the pilot's batch. It is saved even if the gate rejects it."""
        await Audit(pilot, _BATCH).add_answers({at: self.rows[at].gold for at in labelled})
        return await train_verifier(
            out, batch=_BATCH, client=pilot, inputs="text", model=encoder, force=True
        )
