"""A trained classifier's inputs, linear layers and score, for both training and verdicts.

The classifier predicts a step's class from the step's inputs. An engine only supplies the mean of
the encoder's token vectors.

The score compares the probability of the output's class with that of the best other class. Above
0.5, the classifier would have answered differently.
"""

import heapq
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from agentraft_ray._serving.addresses import ModelVersion
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._values.comparison import content_digest
from agentraft_ray._values.content import files_in, leaves

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray


CLASSIFIER_CONFIG = "classifier/config.json"
CLASSIFIER_LAYERS = "classifier/layers.safetensors"
FOLDS = 10
INPUT_VERSION = "inputs-1"
"""Change this with the text, the key or the fold of a row. Older classifiers are then rejected."""

UNSEEN_BIAS = -1e4
"""The bias of a label without examples, which is therefore never predicted."""

# With these files of sentence-transformers, any vLLM server returns the mean of the token vectors.
MEAN_POOLING = {
    "modules.json": [
        {"idx": 0, "name": "0", "path": "", "type": "sentence_transformers.models.Transformer"},
        {
            "idx": 1,
            "name": "1",
            "path": "1_Pooling",
            "type": "sentence_transformers.models.Pooling",
        },
    ],
    "1_Pooling/config.json": {"pooling_mode_mean_tokens": True},
}


def read_config(version: ModelVersion) -> ClassifierConfig:
    """Read the settings of a saved classifier, which requires no extra."""
    return msgspec.convert(version.json(CLASSIFIER_CONFIG), ClassifierConfig)


class ClassInputs(msgspec.Struct, frozen=True):
    """The inputs of a classifier. Its methods take the values by name, as plain data.

    Attributes:
        names: The inputs that form the text, in order.
        key_names: The inputs that copies of a row share, which exclude ids.
        constants: The name and the `content_digest` of each placeholder that the classifier
            ignores, because it had one value in all training rows.
    """

    names: tuple[str, ...]
    key_names: tuple[str, ...]
    constants: tuple[tuple[str, str], ...] = ()

    def flaw(self, values: Mapping[str, Any]) -> str:
        """Return the reason why the classifier cannot read a row, or ""."""
        if missing := [name for name in self.names if name not in values]:
            return f"the classifier reads {missing[0]!r}, which is no input or earlier step"
        if files_in(values):
            return "the classifier cannot read files"
        return "" if self.text(values) else "the classifier's inputs are empty"

    def text(self, values: Mapping[str, Any]) -> str:
        """Return the encoder's input. Only numbers and booleans need their names to be read."""
        parts = [
            leaf if isinstance(leaf, str) else f"{path}: {leaf}"
            for path, leaf in leaves({name: values[name] for name in self.names})
            if leaf is not None
        ]
        return " ".join(" ".join(parts).split())

    def key(self, values: Mapping[str, Any]) -> str:
        """Return a digest that copies of a row share."""
        return content_digest(values, self.key_names)


def fold_of(key: str) -> int:
    """Return the fold of the rows with this `ClassInputs.key`."""
    return int(key, 16) % FOLDS


class ClassifierConfig(msgspec.Struct, frozen=True):
    """The path of the class in an output, the inputs, and each class as JSON text."""

    field: str
    inputs: ClassInputs
    classes: tuple[str, ...]


class Doubt(NamedTuple):
    """An output's score from 0 to 1, and the best other class, or None for an unseen class."""

    score: float
    rival: str | None


@dataclass(frozen=True)
class Classifier:
    """One linear layer for each fold, which was fitted on the rows of the other folds.

    Attributes:
        weight: The shape is (folds, classes, hidden size).
        bias: The shape is (folds, classes).
    """

    config: ClassifierConfig
    weight: NDArray[np.float32]
    bias: NDArray[np.float32]

    @classmethod
    def read(cls, version: ModelVersion) -> Classifier:
        """Read a saved classifier, without its encoder."""
        with importing_extra("A trained verifier", "vllm-client"):
            import safetensors.numpy  # noqa: PLC0415 - optional dependency

        config = read_config(version)
        return cls(config, **safetensors.numpy.load(version.read(CLASSIFIER_LAYERS)))

    def save(self, folder: Path) -> None:
        """Add the classifier's files to the folder of its encoder."""
        import safetensors.numpy  # noqa: PLC0415 - optional dependency

        files = {CLASSIFIER_CONFIG: msgspec.to_builtins(self.config), **MEAN_POOLING}
        for name, content in files.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")
        layers = safetensors.numpy.save({"weight": self.weight, "bias": self.bias})
        (folder / CLASSIFIER_LAYERS).write_bytes(layers)

    def doubt(self, vector: Sequence[float], key: str, output: str) -> Doubt:
        """Return ``p(rival) / (p(rival) + p(output))`` for a row's mean vector, key and class."""
        logits = self._logits(vector, key)
        if (own := logits.pop(output, None)) is None:
            return Doubt(1.0, None)
        rival = max(logits, key=logits.__getitem__)
        return Doubt(_share(logits[rival], own), rival)

    def best(self, vector: Sequence[float], key: str) -> tuple[str, float]:
        """Return a row's best class, and ``p1 / (p1 + p2)`` for that class and the runner-up."""
        logits = self._logits(vector, key)
        first, second = heapq.nlargest(2, logits, key=logits.__getitem__)
        return first, _share(logits[first], logits[second])

    def _logits(self, vector: Sequence[float], key: str) -> dict[str, float]:
        """Return the logit of each class that the row's fold has learned."""
        fold = fold_of(key)
        every_logit = self.weight[fold] @ vector + self.bias[fold]
        return {
            name: float(every_logit[at])
            for at, name in enumerate(self.config.classes)
            if self.bias[fold, at] != UNSEEN_BIAS
        }


def _share(logit: float, other: float) -> float:
    """Return the probability of the first of two classes, in a form that cannot overflow."""
    return (1 + math.tanh((logit - other) / 2)) / 2
