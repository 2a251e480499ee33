"""Fits a classifier from a step's inputs to its class, on the mean vector of a frozen encoder.

Each fold has a linear layer that was fitted without it, so no row is scored by weights that saw it.

A classifier learns from the batch's own outputs, so it also works without labels. A digest of its
inputs assigns each row to one of ten folds, so the training batch is checked as strictly as new
rows are.
"""

import re
from collections.abc import Sequence

import numpy as np
import transformers

from agentraft_ray._serving.encoders.classifier import (
    FOLDS,
    INPUT_VERSION,
    Classifier,
    ClassifierConfig,
    fold_of,
)
from agentraft_ray._serving.encoders.tokenizer import Tokenizer
from agentraft_ray._serving.model_files import context_tokens
from agentraft_ray._util.terminal import with_progress
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.class_examples import ClassData
from agentraft_ray.evaluation._training.encoders import fit_layer, mean_vectors, save_encoder
from agentraft_ray.evaluation._training.job import Stopwatch, Trained, TrainingJob

_INVERSE_PENALTY = 0.002  # scikit-learn's C, for standardized vectors
_MULTILINGUAL_MODEL = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
_MAX_TOKENS_PER_WORD = 1.7  # The default encoder needs up to 1.3 for English.
_WORD = re.compile(r"[^\W\d_]+")
_MAX_SCANNED_CHARS = 2_000
_SAMPLED_WORDS = 20_000


def train(job: TrainingJob, data: ClassData) -> Trained:
    """Save a classifier, and return the score of each example."""
    config = save_encoder(job, transformers.AutoModel).config
    max_tokens = job.token_limit(context_tokens(config.to_dict()))
    examples = data.examples
    classes = data.classes
    stopwatch = Stopwatch()
    tokenizer = Tokenizer((job.folder / "tokenizer.json").read_bytes())
    encoded = [tokenizer.encode_start(example.text, max_tokens) for example in examples]
    if cut := sum(is_cut for _, is_cut in encoded):
        print(
            f"Warning: {cut:,} of {len(examples):,} inputs are cut after {max_tokens} tokens. "
            "Choose shorter --inputs, or a --model with a longer context."
        )
    _warn_about_language(job, tokenizer, [example.text for example in examples])
    vectors = mean_vectors(job, "embed", [tokens for tokens, _ in encoded])
    cost = stopwatch.per_verdict(len(examples))

    numbers = {name: at for at, name in enumerate(classes)}
    targets = np.array([numbers.get(example.target, -1) for example in examples])
    weights = np.array([example.weight for example in examples])
    folds = np.array([fold_of(example.key) for example in examples])
    layers = []
    for fold in with_progress("Fitting folds", range(FOLDS)):
        used = (folds != fold) & (weights > 0)
        if len(set(targets[used])) < 2:
            raise InvalidConfig(
                "A classifier must have several rows of at least two classes, got almost only "
                f"{classes[targets[used][0]]}. Add rows of other classes."
            )
        layers.append(
            fit_layer(
                vectors[used],
                targets[used],
                weights[used],
                len(classes),
                inverse_penalty=_INVERSE_PENALTY,
                is_balanced=True,
            )
        )
    classifier = Classifier(
        ClassifierConfig(data.field, data.inputs, tuple(classes)),
        np.stack([layer.weight for layer in layers]).astype(np.float32),
        np.stack([layer.bias for layer in layers]).astype(np.float32),
    )
    classifier.save(job.folder)
    scores = [
        classifier.doubt(vector, example.key, example.output).score
        for example, vector in zip(examples, vectors, strict=True)
    ]
    guesses = [
        classifier.best(vector, example.key)
        for example, vector in zip(examples, vectors, strict=True)
    ]
    return Trained(scores, cost, INPUT_VERSION, max_tokens, guesses)


def _warn_about_language(job: TrainingJob, tokenizer: Tokenizer, texts: Sequence[str]) -> None:
    """Warn if the encoder's vocabulary lacks the words of the inputs."""
    words = [word for text in texts for word in _WORD.findall(text[:_MAX_SCANNED_CHARS])]
    words = words[:: max(1, len(words) // _SAMPLED_WORDS)]
    tokens = len(tokenizer.encode(" ".join(words))) - len(tokenizer.encode(""))
    if tokens > _MAX_TOKENS_PER_WORD * len(words) and "multilingual" not in job.base.address:
        print(
            f"Warning: the encoder needs {tokens / len(words):.1f} tokens per word, so it may not "
            "know the language of the inputs, and the classifier may be useless on new rows. "
            f"Train with --model {_MULTILINGUAL_MODEL}."
        )
