"""The steps that heads and classifiers share: a frozen encoder, and a linear layer on its mean."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import safetensors.numpy
import torch
import transformers
from numpy.typing import ArrayLike, NDArray
from sklearn.linear_model import LogisticRegression
from sklearn.preprocessing import StandardScaler
from threadpoolctl import threadpool_limits

from agentraft_ray._serving.encoders.classifier import UNSEEN_BIAS
from agentraft_ray._serving.encoders.encoder import Encoder
from agentraft_ray._serving.model_files import ENCODER_TYPES
from agentraft_ray._serving.settings import Mode
from agentraft_ray._util.batching import MAX_BATCH
from agentraft_ray._util.terminal import with_progress
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.job import TrainingJob, loading

_CHECKPOINTS = 10


class Layer(NamedTuple):
    """Weights of shape (labels, hidden size), and biases of shape (labels,)."""

    weight: NDArray[np.float64]
    bias: NDArray[np.float64]


def save_encoder(job: TrainingJob, auto_class: Any, labels: Sequence[str] = ()) -> Any:
    """Save the base model and its tokenizer in the job's folder, and return the model."""
    transformers.logging.disable_progress_bar()
    with loading(job.base, "an encoder"):
        config = transformers.AutoConfig.from_pretrained(job.base_folder, trust_remote_code=False)
    if config.model_type not in ENCODER_TYPES:
        raise InvalidConfig(
            f"--model must be an encoder that vLLM serves ({', '.join(ENCODER_TYPES)}), got "
            f"{config.model_type}. For an instruct model, pass --method lora."
        )
    if labels:
        config.id2label = dict(enumerate(labels))
        config.label2id = {label: at for at, label in enumerate(labels)}
    with loading(job.base, "an encoder"):
        tokenizer = transformers.AutoTokenizer.from_pretrained(
            job.base_folder,
            model_input_names=["input_ids", "attention_mask"],
            trust_remote_code=False,
        )
        model = auto_class.from_pretrained(
            job.base_folder,
            config=config,
            dtype=torch.float32,
            ignore_mismatched_sizes=True,
            use_safetensors=True,
        )
    model.save_pretrained(job.folder)
    tokenizer.save_pretrained(job.folder)
    return model


def mean_vectors(job: TrainingJob, mode: Mode, inputs: Sequence[list[int]]) -> NDArray[np.float32]:
    """Return the saved encoder's vectors for token ids, with the shape (inputs, hidden size)."""
    encoder = Encoder(job.folder, mode, "cuda" if torch.cuda.is_available() else "cpu")
    means = np.zeros((len(inputs), encoder.hidden_size), np.float32)
    order = sorted(range(len(inputs)), key=lambda at: len(inputs[at]))  # Padding costs time.
    batches = [order[at : at + MAX_BATCH] for at in range(0, len(order), MAX_BATCH)]
    checkpoints = job.destination.checkpoints(job.base.digest, mode, inputs)
    file = job.folder.with_name("checkpoint") / "means.safetensors"
    file.parent.mkdir()
    if done := checkpoints.restore(file.parent):
        means[:] = safetensors.numpy.load_file(file)["means"]
    interval = math.ceil(len(batches) / _CHECKPOINTS)
    for number, batch in enumerate(with_progress("Encoding batches", batches[done:]), done + 1):
        means[batch] = encoder.means([inputs[at] for at in batch]).cpu().numpy()
        if number % interval == 0:
            safetensors.numpy.save_file({"means": means}, file)
            checkpoints.save(number, file.parent)
    return means


def fit_layer(
    vectors: NDArray[np.float32],
    labels: ArrayLike,
    weights: ArrayLike,
    label_count: int,
    *,
    inverse_penalty: float,
    is_balanced: bool = False,
) -> Layer:
    """Fit a logistic regression on standardized vectors, and return its layer for raw vectors."""
    scaler = StandardScaler().fit(exact := vectors.astype(np.float64))
    regression = LogisticRegression(
        C=inverse_penalty, max_iter=1_000, class_weight="balanced" if is_balanced else None
    )
    # The matrices are small, so further threads would mostly wait for each other.
    with threadpool_limits(1):
        regression.fit(scaler.transform(exact), labels, sample_weight=weights)
    # With two labels, only the second has weights.
    layer = Layer(np.zeros((label_count, vectors.shape[1])), np.full(label_count, UNSEEN_BIAS))
    layer.bias[regression.classes_] = 0.0
    fitted = regression.classes_[-len(regression.coef_) :]
    layer.weight[fitted] = regression.coef_ / scaler.scale_
    layer.bias[fitted] = regression.intercept_ - layer.weight[fitted] @ scaler.mean_
    return layer
