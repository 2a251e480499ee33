"""Fine-tunes an encoder to classify (evidence, sentence) pairs, using transformers."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.dataset import Example, Schedule

if TYPE_CHECKING:
    import torch

__all__ = ["Settings", "finetune"]

_LABELS = ("supported", "unsupported")
_MAX_TOKENS = 512
_BATCHES_SORTED_TOGETHER = 8
# Scale the logits down, because NLI models are overconfident on real outputs.
_INITIAL_LOGIT_SCALE = 0.5


class Settings(NamedTuple):
    """The hyperparameters. Only the last `layers` encoder layers are trained."""

    model: str = "cross-encoder/nli-MiniLM2-L6-H768"
    epochs: int = 2
    layers: int = 3
    learning_rate: float = 1e-4
    batch_size: int = 12
    seed: int = 0


def finetune(schedule: Schedule, out: Path, settings: Settings) -> None:
    """Fine-tune on all local GPUs, or the CPU, and save the model and tokenizer to `out`.

    Raises:
        InvalidConfig: The base model cannot be loaded.
    """
    import torch  # noqa: PLC0415 - optional dependency

    if (gpus := torch.cuda.device_count()) > 1:
        from agentraft_ray.cluster._gpus import run_on_gpus  # noqa: PLC0415 - imports Ray

        # Ray Train changes the working directory.
        folder, base = out.resolve(), Path(settings.model).resolve()
        located = settings._replace(model=str(base)) if base.is_dir() else settings
        run_on_gpus(lambda: _train(schedule, folder, located), gpus)
    else:
        _train(schedule, out, settings)


def _train(schedule: Schedule, out: Path, settings: Settings) -> None:
    import torch  # noqa: PLC0415 - optional dependency
    import transformers  # noqa: PLC0415

    transformers.set_seed(settings.seed)
    tokenizer, model = _load(settings.model)
    _freeze(model, settings.layers)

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
        args=_arguments(out, settings),
        train_dataset=_batches(
            schedule.examples,
            settings.batch_size,
            random.Random(settings.seed),
        ),
        data_collator=collate,
        compute_loss_func=lambda outputs, labels, **_: _loss(
            outputs.logits, labels, schedule.log_odds_shift
        ),
    )
    trainer.train()
    if trainer.is_world_process_zero():
        trainer.accelerator.unwrap_model(trainer.model).save_pretrained(out)
        tokenizer.save_pretrained(out)


def _arguments(out: Path, settings: Settings) -> Any:
    import torch  # noqa: PLC0415 - optional dependency
    import transformers  # noqa: PLC0415

    has_gpu = torch.cuda.is_available()
    return transformers.TrainingArguments(
        output_dir=str(out),
        num_train_epochs=1,  # the schedule contains all epochs
        per_device_train_batch_size=1,  # each item is a batch
        learning_rate=settings.learning_rate,
        warmup_steps=0.1,
        logging_steps=0.1,
        bf16=has_gpu and torch.cuda.is_bf16_supported(),
        dataloader_pin_memory=has_gpu,
        remove_unused_columns=False,
        save_strategy="no",
        report_to="none",
        seed=settings.seed,
    )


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
    import torch  # noqa: PLC0415 - optional dependency

    log_odds = (logits[:, 1] - logits[:, 0]).float()
    pooled = torch.stack([part.logsumexp(0) for part in log_odds.split(labels[:, 0].tolist())])
    return torch.nn.functional.binary_cross_entropy_with_logits(
        pooled + shift, labels[:, 1].float()
    )


def _load(name: str) -> tuple[Any, Any]:
    """Load the tokenizer and a classifier with the labels supported and unsupported.

    The head of an NLI model is converted, and any other head is replaced.
    """
    import torch  # noqa: PLC0415 - optional dependency
    import transformers  # noqa: PLC0415

    classifier = transformers.AutoModelForSequenceClassification
    labels = {
        "id2label": dict(enumerate(_LABELS)),
        "label2id": {label: at for at, label in enumerate(_LABELS)},
    }
    try:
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
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise InvalidConfig(
            f"--model must be a folder or a Hugging Face id of an encoder, got {name!r}: {reason}"
        ) from error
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
    import torch  # noqa: PLC0415 - optional dependency

    head = [module for module in model.modules() if isinstance(module, torch.nn.Linear)][-1]
    others = [at for at in range(head.out_features) if at != entailment]
    for name, values in list(head.named_parameters()):
        merged = torch.stack([values[entailment], values[others].mean(0)]).detach()
        setattr(head, name, torch.nn.Parameter(_INITIAL_LOGIT_SCALE * merged))
    head.out_features = model.num_labels = len(_LABELS)


def _freeze(model: Any, trained_layers: int) -> None:
    """Freeze the embeddings and all layers but the last `trained_layers`."""
    import torch  # noqa: PLC0415 - optional dependency

    layers = max(
        (module for module in model.modules() if isinstance(module, torch.nn.ModuleList)), key=len
    )
    layers[:-trained_layers].requires_grad_(False)
    for name, parameter in model.base_model.named_parameters():
        if "embeddings" in name:
            parameter.requires_grad_(False)
