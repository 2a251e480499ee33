"""Fits a linear head on a frozen encoder's mean vector of the output's tokens.

The head is saved as a token classifier. The mean of its logits equals the head applied to the mean
vector, so vLLM serves it without custom code.
"""

import itertools
from collections.abc import Sequence

import numpy as np
import torch
import transformers
from numpy.typing import NDArray

from agentraft_ray._serving.encoders.tokenizer import Tokenizer
from agentraft_ray.evaluation._training.dataset import OutputData, folds
from agentraft_ray.evaluation._training.encoders import Layer, fit_layer, mean_vectors, save_encoder
from agentraft_ray.evaluation._training.job import (
    Stopwatch,
    Trained,
    TrainingJob,
    encode,
)
from agentraft_ray.taxonomy import MAX_SCORE
from agentraft_ray.verifier._prompt import LABELS

_FOLDS = 10
_INVERSE_PENALTY = 0.02  # scikit-learn's C, for standardized vectors

Vectors = NDArray[np.float32]  # (windows of one output, hidden size)


def train(job: TrainingJob, data: OutputData) -> Trained:
    """Save a head that is fitted on all training outputs. Without test outputs, cross-validate."""
    names = sorted({output.label for output in data.training}, key=LABELS.index)
    model = save_encoder(job, transformers.AutoModelForTokenClassification, names)
    prompter = job.prompter()
    stopwatch = Stopwatch()
    tokenizer = Tokenizer((job.folder / "tokenizer.json").read_bytes())
    encoded = encode(data.outputs, prompter, tokenizer.encode)
    data.check_fitting([bool(windows) for windows in encoded[: len(data.training)]])
    means = mean_vectors(job, "head", list(itertools.chain(*encoded)))
    vectors = np.split(means, list(itertools.accumulate(map(len, encoded)))[:-1])
    cost = stopwatch.per_verdict(len(encoded))
    examples = [(vectors[at], names.index(one.label)) for at, one in enumerate(data.training)]

    head = _fit(examples, len(names))
    model.classifier.load_state_dict({key: torch.tensor(it) for key, it in head._asdict().items()})
    model.save_pretrained(job.folder)
    if data.test:
        scores = [_score(head, found) for found in vectors[len(examples) :]]
    else:
        numbers = folds(data.training, _FOLDS)
        heads = {
            fold: _fit([one for at, one in enumerate(examples) if numbers[at] != fold], len(names))
            for fold in set(numbers)
        }
        scores = [_score(heads[fold], found) for fold, found in zip(numbers, vectors, strict=True)]
    return Trained(scores, cost, prompter.version, prompter.max_tokens)


def _fit(examples: Sequence[tuple[Vectors, int]], label_count: int) -> Layer:
    """Fit a layer. The windows of an output share its label and its weight."""
    return fit_layer(
        np.concatenate([found for found, _ in examples]),
        [label for found, label in examples for _ in found],
        [1 / len(found) for found, _ in examples for _ in found],
        label_count,
        inverse_penalty=_INVERSE_PENALTY,
    )


def _score(head: Layer, vectors: Vectors) -> float:
    """Return the probability that the worst window of an output is wrong. Label 0 is PASS."""
    shares = torch.from_numpy(vectors @ head.weight.T + head.bias).softmax(-1)
    return max((1 - shares[:, 0]).tolist(), default=MAX_SCORE)
