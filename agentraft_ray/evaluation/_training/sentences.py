"""Fine-tunes an encoder to classify (evidence, sentence) pairs, using transformers."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Any

import torch
import transformers

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.gate import score
from agentraft_ray.evaluation._training.job import Trained, TrainingJob, loading
from agentraft_ray.evaluation._training.sentence_pairs import Example, examples_of, schedule
from agentraft_ray.verifier.faithfulness import FaithfulnessVerifier

_DEFAULTS = {
    "num_train_epochs": 2,
    "learning_rate": 1e-4,
    "per_device_train_batch_size": 12,
    "seed": 0,
}
_TRAINED_LAYERS = 3
_LABELS = ("supported", "unsupported")
_MAX_TOKENS = 512
_BATCHES_SORTED_TOGETHER = 8
# Scale the logits down, because NLI models are overconfident on real outputs.
_INITIAL_LOGIT_SCALE = 0.5


def train(job: TrainingJob) -> Trained:
    """Save the model stage of a `FaithfulnessVerifier`, and score the test outputs with it."""
    (arguments,) = job.parse_options([transformers.TrainingArguments], _DEFAULTS)
    tokenizer, model = _load(job.model)
    _freeze(model, _TRAINED_LAYERS)
    examples = [example for output in job.training for example in examples_of(output)]
    plan = schedule(examples, math.ceil(arguments.num_train_epochs), random.Random(arguments.seed))
    size = arguments.per_device_train_batch_size
    # The schedule contains all epochs, and each item is a batch.
    arguments.num_train_epochs = arguments.per_device_train_batch_size = 1
    arguments.remove_unused_columns = False

    def collate(batches: list[list[Example]]) -> dict[str, Any]:
        (batch,) = batches
        evidence, sentences = zip(
            *(pair for example in batch for pair in example.pairs), strict=True
        )
        limit = min(_MAX_TOKENS, tokenizer.model_max_length)
        tokens = tokenizer(
            list(evidence),
            list(sentences),
            truncation=True,
            max_length=limit,
            padding=True,
            return_tensors="pt",
        )
        return {
            **tokens,
            "labels": torch.tensor(
                [[len(example.pairs), example.is_unsupported] for example in batch]
            ),
        }

    trainer = transformers.Trainer(
        model=model,
        args=arguments,
        train_dataset=_batches(plan.examples, size, random.Random(arguments.seed)),
        data_collator=collate,
        compute_loss_func=lambda outputs, labels, **_: _loss(
            outputs.logits, labels, plan.log_odds_shift
        ),
    )
    trainer.train()
    model.save_pretrained(job.folder)
    tokenizer.save_pretrained(job.folder)
    return Trained(score(FaithfulnessVerifier(job.folder), job.test))


def _batches(examples: Sequence[Example], size: int, rng: random.Random) -> list[list[Example]]:
    """Return random batches of examples of similar length, which need little padding."""
    shuffled, step = rng.sample(examples, len(examples)), size * _BATCHES_SORTED_TOGETHER
    chunks = (
        sorted(shuffled[at : at + step], key=lambda example: len("".join(example.pairs[0])))
        for at in range(0, len(shuffled), step)
    )
    return [chunk[at : at + size] for chunk in chunks for at in range(0, len(chunk), size)]


def _loss(logits: torch.Tensor, labels: torch.Tensor, shift: float) -> torch.Tensor:
    """Return the cross-entropy of a batch.

    Each row of `labels` holds an example's number of pairs and its label. The odds of an example
    are the sum of the odds of its pairs, so one unsupported sentence explains a wrong output.
    Adding `shift` here makes the saved model predict probabilities for the original data instead of
    the sample.
    """
    log_odds = (logits[:, 1] - logits[:, 0]).float()
    pooled = torch.stack([part.logsumexp(0) for part in log_odds.split(labels[:, 0].tolist())])
    return torch.nn.functional.binary_cross_entropy_with_logits(
        pooled + shift, labels[:, 1].float()
    )


def _load(name: str) -> tuple[Any, Any]:
    """Load the tokenizer and a classifier with the labels supported and unsupported.

    The head of an NLI model is converted, and any other head is replaced.
    """
    classifier = transformers.AutoModelForSequenceClassification
    labels = {
        "id2label": dict(enumerate(_LABELS)),
        "label2id": {label: at for at, label in enumerate(_LABELS)},
    }
    with loading(name, "an encoder"):
        # vLLM passes no token types to a model with two labels.
        tokenizer = transformers.AutoTokenizer.from_pretrained(
            name, model_input_names=["input_ids", "attention_mask"]
        )
        known = [
            label.lower()
            for _, label in sorted(transformers.AutoConfig.from_pretrained(name).id2label.items())
        ]
        if "entailment" in known:
            model = classifier.from_pretrained(name, dtype=torch.float32)
            _convert_head(model, known.index("entailment"))
            model.config.update(labels)
        else:
            model = classifier.from_pretrained(
                name, dtype=torch.float32, ignore_mismatched_sizes=True, **labels
            )
    if tokenizer.pad_token is None:
        raise InvalidConfig(
            f"--model must be an encoder whose tokenizer has a padding token, got {name!r}."
        )
    for module in model.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0  # dropout is slow on a CPU, and a short run needs none
    return tokenizer, model


def _convert_head(model: Any, entailment: int) -> None:
    """Keep the entailment logit as "supported", and average the other logits as "unsupported"."""
    head = [module for module in model.modules() if isinstance(module, torch.nn.Linear)][-1]
    others = [at for at in range(head.out_features) if at != entailment]
    for name, values in list(head.named_parameters()):
        merged = torch.stack([values[entailment], values[others].mean(0)]).detach()
        setattr(head, name, torch.nn.Parameter(_INITIAL_LOGIT_SCALE * merged))
    head.out_features = model.num_labels = len(_LABELS)


def _freeze(model: Any, trained_layers: int) -> None:
    """Freeze the embeddings and all layers but the last `trained_layers`."""
    layers = max(
        (module for module in model.modules() if isinstance(module, torch.nn.ModuleList)), key=len
    )
    layers[:-trained_layers].requires_grad_(False)
    for name, parameter in model.base_model.named_parameters():
        if "embeddings" in name:
            parameter.requires_grad_(False)
