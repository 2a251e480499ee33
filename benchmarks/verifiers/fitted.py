"""How good are judges that are fitted to a few labels? On answers of small models to six short tasks, and to questions on documents."""

from __future__ import annotations

import gzip
import json
import random
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np

from agentraft_ray._training.fitting import fit
from agentraft_ray.verifier import LabelledCase
from agentraft_ray.verifier.entailment import READER, ModelName
from agentraft_ray.verifier.fitted import Head, right_shares

__all__ = ["Fitted", "fitted_figures"]

_DATA = Path(__file__).resolve().parents[1] / "data"
_LABELS = (10, 40)  # of each kind
_CHANCE = 0.5


class Fitted(msgspec.Struct, frozen=True):
    """Judges fitted to at most `labels` right and as many wrong outputs, over all tasks and splits; a step without one counts as chance.
    `seconds` = of processor time for the slowest fit, its readings included."""

    outputs: str
    labels: int
    auroc: float
    by_task: dict[str, float]
    without_judge: int
    fits: int
    seconds: float

    @property
    def row(self) -> tuple[str, ...]:
        refused = f"{self.without_judge} of {self.fits}"
        return self.outputs, f"{self.labels} + {self.labels}", f"{self.auroc:.3f}", refused, f"{self.seconds:.1f}"


def fitted_figures(splits: int) -> list[Fitted]:
    """Labels from half of each task's requests, tested on the other half; the mean of so many splits."""
    sets = {"six short tasks": _short_tasks(), "questions on documents": _questions_on_documents()}
    return [_figures(outputs, tasks, labels, splits) for outputs, tasks in sets.items() for labels in _LABELS]


def _short_tasks() -> dict[str, list[LabelledCase]]:
    tasks: dict[str, list[LabelledCase]] = defaultdict(list)
    with gzip.open(_DATA / "verifier_test_canaries.jsonl.gz", "rt", encoding="utf-8") as lines:
        for one in map(json.loads, lines):
            label = "NONE" if one["truth"] == "PASS" else one["truth"]
            case = LabelledCase.of(one["output"], label, step=one["family"], inputs={"request": one["request"]}, group=one["request"])
            tasks[one["family"]].append(case)
    return tasks


def _questions_on_documents() -> dict[str, list[LabelledCase]]:
    """One step. All questions on a document are one group, so that no judge is tested on a document that it was fitted to."""
    documents = {one["id"]: one["sources"] for one in json.loads((_DATA / "twins.json").read_text(encoding="utf-8"))}
    cases = [
        LabelledCase.of(
            one["answer"],
            "NONE" if one["is_right"] else "CONTRADICTION",
            goal=one["question"],
            step="answer",
            inputs={"document": documents[one["document"]]},
            group=one["document"],
        )
        for one in map(json.loads, (_DATA / "document_answers.jsonl").read_text(encoding="utf-8").splitlines())
    ]
    return {"answer": cases}


def _figures(outputs: str, tasks: dict[str, list[LabelledCase]], labels: int, splits: int) -> Fitted:
    found: dict[str, list[float]] = defaultdict(list)
    seconds, without = 0.0, 0
    for task, cases in tasks.items():
        for split in range(splits):
            seen, unseen = _halves(cases, split)
            chosen = [one for is_right in (True, False) for one in [case for case in seen if case.is_right is is_right][:labels]]
            began = time.process_time()
            heads, refused = fit(chosen)
            seconds = max(seconds, time.process_time() - began)
            without += len(refused)
            found[task].append(_auroc(heads.heads.get(task), unseen))
    by_task = {task: round(statistics.fmean(one), 3) for task, one in found.items()}
    mean = round(statistics.fmean(by_task.values()), 3)
    return Fitted(outputs, labels, mean, by_task, without, splits * len(tasks), round(seconds, 1))


def _halves(cases: Sequence[LabelledCase], split: int) -> tuple[list[LabelledCase], list[LabelledCase]]:
    """Two halves that share no request, in an order drawn by the number of the split."""
    chance = random.Random(split)
    requests = sorted({case.group for case in cases})
    chance.shuffle(requests)
    first = set(requests[: len(requests) // 2])
    mixed = chance.sample(list(cases), len(cases))
    return [case for case in mixed if case.group in first], [case for case in mixed if case.group not in first]


def _auroc(head: Head | None, cases: Sequence[LabelledCase]) -> float:
    """How often a right output is taken for better than a wrong one; half for a tie."""
    if head is None:
        return _CHANCE
    shares = right_shares(ModelName.of(READER), head, [case.request for case in cases])
    is_right = np.array([case.is_right for case in cases])
    return float(np.sign(shares[is_right][:, None] - shares[~is_right][None, :]).mean() / 2 + 0.5)
