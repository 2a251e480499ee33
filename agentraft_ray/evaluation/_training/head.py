"""Fits a linear head on a frozen encoder's mean vector of the output's tokens.

The head is saved as a token classifier. The mean of its logits equals the head applied to the mean
vector, so vLLM serves it without custom code.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
import transformers
from numpy.typing import NDArray
from sklearn.linear_model import LogisticRegression
from sklearn.preprocessing import StandardScaler

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.dataset import folds
from agentraft_ray.evaluation._training.gate import Scored, Stopwatch
from agentraft_ray.evaluation._training.job import (
    Trained,
    TrainingJob,
    encode,
    loading,
    with_progress,
)
from agentraft_ray.taxonomy import MAX_SCORE
from agentraft_ray.verifier._prompt import LABELS
from agentraft_ray.verifier.vllm._prompts import output_start

_SERVED_TYPES = ("bert", "modernbert", "roberta", "xlm-roberta")  # token classifiers of vLLM 0.32
_FOLDS = 10
_BATCH_SIZE = 8
_INVERSE_PENALTY = 0.02  # scikit-learn's C, for standardized vectors

Vectors = NDArray[np.float32]  # (windows of one output, hidden size)


class _Head(NamedTuple):
    """Weights of shape (labels, hidden size), and biases of shape (labels,). Label 0 is PASS."""

    weight: NDArray[np.float64]
    bias: NDArray[np.float64]

    def score(self, vectors: Vectors) -> float:
        """Return the probability that the worst window of an output is wrong."""
        shares = torch.from_numpy(vectors @ self.weight.T + self.bias).softmax(-1)
        return max((1 - shares[:, 0]).tolist(), default=MAX_SCORE)


def train(job: TrainingJob) -> Trained:
    """Save a head that is fitted on all training outputs. Without test outputs, cross-validate."""
    names = sorted({output.label for output in job.training}, key=LABELS.index)
    tokenizer, model = _load(job.model, names)
    model.save_pretrained(job.folder)
    tokenizer.save_pretrained(job.folder)
    prompter, outputs, stopwatch = job.prompter(), [*job.training, *job.test], Stopwatch()
    vectors = _vectors(model, tokenizer, encode(outputs, prompter, tokenizer.encode))
    cost = stopwatch.per_verdict(len(outputs))
    examples = [(vectors[at], names.index(one.label)) for at, one in enumerate(job.training)]
    job.check_fitting([len(found) > 0 for found, _ in examples])

    head = _fit(examples, len(names))
    model.classifier.load_state_dict({key: torch.tensor(it) for key, it in head._asdict().items()})
    model.save_pretrained(job.folder)
    if job.test:
        return Trained(Scored(list(map(head.score, vectors[len(examples) :])), cost), prompter)
    numbers = folds(job.training, _FOLDS)
    heads = {
        fold: _fit([one for at, one in enumerate(examples) if numbers[at] != fold], len(names))
        for fold in set(numbers)
    }
    scores = [heads[fold].score(found) for fold, found in zip(numbers, vectors, strict=True)]
    return Trained(Scored(scores, cost), prompter)


def _load(name: str, labels: Sequence[str]) -> tuple[Any, Any]:
    with loading(name, "an encoder"):
        config = transformers.AutoConfig.from_pretrained(name)
    if config.model_type not in _SERVED_TYPES:
        raise InvalidConfig(
            f"--model must be an encoder that vLLM serves ({', '.join(_SERVED_TYPES)}), got "
            f"{config.model_type}. For an instruct model, pass --method lora."
        )
    config.id2label = dict(enumerate(labels))
    config.label2id = {label: at for at, label in enumerate(labels)}
    with loading(name, "an encoder"):
        tokenizer = transformers.AutoTokenizer.from_pretrained(
            name, model_input_names=["input_ids", "attention_mask"], padding_side="right"
        )
        model = transformers.AutoModelForTokenClassification.from_pretrained(
            name, config=config, dtype=torch.float32, ignore_mismatched_sizes=True
        )
    return tokenizer, model.to("cuda" if torch.cuda.is_available() else "cpu")


def _vectors(model: Any, tokenizer: Any, encoded: Sequence[Sequence[list[int]]]) -> list[Vectors]:
    """Return the classifier's mean input for each window of each output."""
    windows = list(itertools.chain(*encoded))
    means = np.empty((len(windows), model.classifier.in_features), np.float32)
    order = sorted(range(len(windows)), key=lambda at: len(windows[at]))  # Padding costs time.
    batches = [order[at : at + _BATCH_SIZE] for at in range(0, len(order), _BATCH_SIZE)]
    hook = model.classifier.register_forward_hook(lambda _module, inputs, _logits: inputs[0])
    with hook, torch.inference_mode():
        for batch in with_progress("Encoding batches", batches):
            padded = tokenizer.pad(
                {"input_ids": [windows[at] for at in batch]}, return_tensors="pt"
            )
            for at, states in zip(batch, model(**padded.to(model.device)).logits, strict=True):
                means[at] = states[output_start(windows[at]) : len(windows[at])].mean(0).tolist()
    return np.split(means, list(itertools.accumulate(map(len, encoded)))[:-1])


def _fit(examples: Sequence[tuple[Vectors, int]], label_count: int) -> _Head:
    """Fit a logistic regression. The windows of an output share its label and its weight."""
    vectors = np.concatenate([found for found, _ in examples]).astype(np.float64)
    labels = [label for found, label in examples for _ in found]
    weights = [1 / len(found) for found, _ in examples for _ in found]
    scaler = StandardScaler().fit(vectors)
    regression = LogisticRegression(C=_INVERSE_PENALTY, max_iter=1_000)
    regression.fit(scaler.transform(vectors), labels, sample_weight=weights)
    # A label without examples is never predicted. With two labels, only the second has weights.
    head = _Head(np.zeros((label_count, vectors.shape[1])), np.full(label_count, -1e4))
    head.bias[regression.classes_] = 0.0
    fitted = regression.classes_[-len(regression.coef_) :]
    head.weight[fitted] = regression.coef_ / scaler.scale_
    head.bias[fitted] = regression.intercept_ - head.weight[fitted] @ scaler.mean_
    return head
