"""Fit the weights of `FaithfulnessVerifier`.

The weights are printed as code for ``agentraft_ray/verifier/faithfulness/_lexical.py``.

DIR holds labelled outputs in the format of ``python -m benchmarks verifiers --data``. The fit uses
the documents whose id has a SHA-256 with an even first byte, and is measured on the others. It
maximizes the likelihood of the outputs' labels and of the marked sentences. Each set has its own
bias, so that no weight learns which set an output is from.
"""

import asyncio
import gzip
import hashlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click
import numpy as np
from scipy.optimize import minimize
from scipy.special import expit
from scipy.stats import mannwhitneyu

from agentraft_ray.verifier import GroundingVerifier, LabelledCase
from agentraft_ray.verifier._evidence import Evidence, sentences
from agentraft_ray.verifier.faithfulness._lexical import (
    Features,
    output_score,
    score_sentences,
    sentence_risk,
)
from benchmarks.harness import options
from benchmarks.harness.terminal import table

__all__ = ["Output", "fit", "main", "output_of"]

_L2_PENALTY = 3.0
_SIZE = len(Features._fields)
_RECORD, _VALUE = map(Features._fields.index, ("from_record", "unknown_value"))


class Output(NamedTuple):
    """A labelled output with one row of `features` per sentence.

    For each sentence, `marked` is 1 if it was labelled wrong, 0 if not, and NaN if that is unknown.
    """

    set: str
    is_for_fitting: bool
    is_wrong: bool
    features: np.ndarray
    marked: np.ndarray


def output_of(row: dict[str, Any]) -> Output:
    """Compute the features of a row's sentences."""
    request = LabelledCase.of(
        row["output"], goal=row["goal"], step=row["set"], inputs=row["sources"]
    ).request
    found, grounding = sentences(request.output), asyncio.run(GroundingVerifier().verify(request))
    scored = score_sentences([sentence.text for sentence in found], Evidence.of(request), grounding)
    spans = row.get("spans") or []
    marked = [
        any(start < item.end and item.start < end for start, end, *_ in spans)
        if spans or not row["wrong"]
        else np.nan
        for item in found
    ]
    is_for_fitting = hashlib.sha256(row["group"].encode()).digest()[0] % 2 == 0
    return Output(
        row["set"],
        is_for_fitting,
        row["wrong"],
        np.array([item.features for item in scored], float),
        np.array(marked, float),
    )


def fit(outputs: Sequence[Output]) -> tuple[np.ndarray, float]:
    """Fit the model by maximum likelihood, and return its weights and bias."""
    sets = sorted({output.set for output in outputs})
    owner = np.repeat(np.arange(len(outputs)), [len(output.marked) for output in outputs])
    in_set = np.array([[output.set == name for name in sets] for output in outputs])
    inputs = np.hstack([np.vstack([output.features for output in outputs]), in_set[owner]])
    marked, is_wrong = (
        np.concatenate([output.marked for output in outputs]),
        np.array([output.is_wrong for output in outputs]),
    )
    is_known, marked = ~np.isnan(marked), np.nan_to_num(marked)
    penalty = np.r_[np.full(_SIZE, _L2_PENALTY), np.zeros(len(sets))]

    def loss_and_gradient(weights: np.ndarray) -> tuple[float, np.ndarray]:
        log_odds = inputs @ weights
        risks, probabilities = np.logaddexp(0, log_odds), expit(log_odds)
        # An output is right with probability exp(-total).
        total = np.bincount(owner, risks).clip(1e-9, 500)
        loss = (
            np.where(is_wrong, -np.log(-np.expm1(-total)), total).sum()
            + (risks - marked * log_odds) @ is_known
        )
        slopes = np.where(is_wrong, -1 / np.expm1(total), 1)[owner] * probabilities
        slopes += np.where(is_known, probabilities - marked, 0)
        return loss + penalty @ weights**2 / 2, inputs.T @ slopes + penalty * weights

    found = minimize(
        loss_and_gradient,
        np.r_[np.zeros(_SIZE), np.full(len(sets), -3.0)],
        jac=True,
        method="L-BFGS-B",
    ).x
    weights, biases = found[:_SIZE], found[_SIZE:]
    # `from_record` is constant within most sets, so their biases absorb it. Its weight is the
    # difference between the two kinds of set.
    has_records = np.array(
        [inputs[in_set[owner, at], _RECORD].mean() > 0.5 for at in range(len(sets))]
    )
    bias = float(np.median(biases if has_records.all() else biases[~has_records]))
    weights[_RECORD] += np.median(biases[has_records]) - bias if has_records.any() else 0.0
    return weights, bias


def _auroc(outputs: Sequence[Output], weights: np.ndarray, bias: float) -> str:
    scores = [
        output_score(
            map(
                sentence_risk,
                item.features @ weights + bias,
                item.features[:, _VALUE],
                strict=False,
            )
        )
        for item in outputs
    ]
    right, wrong = (
        [score for score, item in zip(scores, outputs, strict=True) if item.is_wrong == kind]
        for kind in (False, True)
    )
    return f"{mannwhitneyu(wrong, right).statistic / len(wrong) / len(right):.3f}"


def _read(folder: Path) -> list[Output]:
    files = sorted([*folder.glob("*.jsonl"), *folder.glob("*.jsonl.gz")])
    texts = (
        gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
        for file in files
    )
    rows = [json.loads(line) for text in texts for line in text.splitlines() if line.strip()]
    return [output_of(row) for row in rows if sentences(row["output"])]


@click.command(help=__doc__)
@click.argument("data", type=options.FOLDER, metavar="DIR")
def main(data: Path) -> None:
    """Fit the weights, and print them with the AUROC on held-out outputs."""
    outputs = _read(data)
    fitting = [output for output in outputs if output.is_for_fitting]
    weights, bias = fit(fitting)
    fields = "".join(
        f"    {name}={weight:.2f},\n"
        for name, weight in zip(Features._fields, weights, strict=True)
    )
    print(f"WEIGHTS = Features(\n{fields})\nBIAS = {bias:.2f}\n")
    rows = []
    for name in sorted({output.set for output in outputs}):
        unseen = [output for output in outputs if output.set == name and not output.is_for_fitting]
        others = [output for output in fitting if output.set != name]
        rows.append(
            [
                name,
                str(len(unseen)),
                _auroc(unseen, weights, bias),
                _auroc(unseen, *fit(others)) if others else "-",
            ]
        )
    print(table(("set", "unseen outputs", "AUROC", "fitted without the set"), rows))
