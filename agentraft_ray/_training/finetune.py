"""Fine-tuning a classifier on labelled cases, with transformers' own trainer; the result is a directory that `VLLMVerifier` serves.

Any base works: an encoder, or an instruct model, which gets a head over the classes in place of its own.
"""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.extras import require_extra
from agentraft_ray.verifier._prompt import PASS, classifier_texts
from agentraft_ray.verifier.calibration import LabelledCase
from agentraft_ray.verifier.calibration._measurement import Proportion

if TYPE_CHECKING:
    import numpy as np

__all__ = ["BASE", "Settings", "finetune"]

BASE = "answerdotai/ModernBERT-base"
"""150M weights, Apache-2.0; reads 8,192 tokens."""

_TEST_SHARE = 0.2  # of the requests
_MEASURED = "measured.json"


class Settings(NamedTuple):
    """How a model is trained. `rank` = of the LoRA, 0 trains all weights; `max_prompt_tokens` = the longest text that is read."""

    base: str = BASE
    epochs: float = 3.0
    learning_rate: float = 2e-4
    batch: int = 8
    rank: int = 16
    max_prompt_tokens: int = 2_048
    seed: int = 0


class Evaluation(NamedTuple):
    """The quality of the model on requests that it was not trained on."""

    recall: Proportion
    false_alarms: Proportion


class _Example(NamedTuple):
    text: str
    label: str
    group: str


def finetune(cases: Sequence[LabelledCase], out: Path, settings: Settings) -> Evaluation:
    """Train on four fifths of the requests, measure on the others, and write the model to `out`. Uses all GPUs of this machine; blocks.

    Raises InvalidConfig for cases that lack right or wrong outputs, MissingExtra without the extra `train`.
    """
    require_extra("Training a verifier", "train")
    import torch  # noqa: PLC0415 - an extra

    train, test = _halves(_examples(cases, settings.max_prompt_tokens), settings.seed)
    for part in (train, test):
        if len({example.label == PASS for example in part}) < 2:
            raise InvalidConfig(f"{len(cases)} cases are too few, or all of one kind; label right and wrong outputs to ten requests")
    if (gpus := torch.cuda.device_count()) > 1:
        from agentraft_ray.cluster._gpus import run_on_gpus  # noqa: PLC0415 - Ray Train, where there is more than one GPU

        run_on_gpus(lambda: _train(train, test, out.resolve(), settings), gpus)
    else:
        _train(train, test, out, settings)
    found = json.loads((out / _MEASURED).read_text(encoding="utf-8"))
    return Evaluation(Proportion(*found["recall"]), Proportion(*found["false_alarms"]))


def _examples(cases: Sequence[LabelledCase], max_prompt_tokens: int) -> list[_Example]:
    """One text for each case. A wrong output that makes several is left out: it is unknown which part is wrong."""
    found = []
    for at, case in enumerate(cases):
        texts = classifier_texts(case.request, max_prompt_tokens)
        if case.is_right or len(texts) == 1:
            found += [_Example(text, PASS if case.is_right else case.expected.value, case.group or f"\0{at}") for text in texts]
    return found


def _halves(examples: Sequence[_Example], seed: int) -> tuple[list[_Example], list[_Example]]:
    groups = sorted({example.group for example in examples})
    random.Random(seed).shuffle(groups)  # noqa: S311
    test = set(groups[: max(1, round(len(groups) * _TEST_SHARE))])
    return [one for one in examples if one.group not in test], [one for one in examples if one.group in test]


def _train(train: Sequence[_Example], test: Sequence[_Example], out: Path, settings: Settings) -> None:
    """In one process, or in one of several that Ray Train has started: the trainer sees that by itself."""
    import torch  # noqa: PLC0415 - an extra
    import transformers  # noqa: PLC0415

    labels = [PASS, *sorted({example.label for example in (*train, *test)} - {PASS})]
    tokenizer = transformers.AutoTokenizer.from_pretrained(settings.base)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    model: Any = transformers.AutoModelForSequenceClassification.from_pretrained(
        settings.base,
        dtype=torch.float32,
        id2label=dict(enumerate(labels)),
        label2id={label: at for at, label in enumerate(labels)},
        pad_token_id=tokenizer.pad_token_id,
    )
    if settings.rank:
        model = _with_adapter(model, settings.rank)

    def encoded(examples: Sequence[_Example]) -> list[dict[str, Any]]:
        tokens = tokenizer([one.text for one in examples], truncation=True, max_length=settings.max_prompt_tokens)["input_ids"]
        return [{"input_ids": ids, "labels": labels.index(one.label)} for ids, one in zip(tokens, examples, strict=True)]

    right = sum(example.label == PASS for example in train)
    weights = torch.tensor([len(train) / right, *[len(train) / (len(train) - right)] * (len(labels) - 1)])

    def loss(outputs: Any, wanted: Any, num_items_in_batch: Any = None) -> Any:  # noqa: ARG001 - the trainer's port
        """Right and wrong outputs count the same, however many there are."""
        return torch.nn.functional.cross_entropy(outputs.logits, wanted, weights.to(outputs.logits))

    options = transformers.TrainingArguments(
        output_dir=str(out / "checkpoints"),
        num_train_epochs=settings.epochs,
        learning_rate=settings.learning_rate,
        per_device_train_batch_size=settings.batch,
        per_device_eval_batch_size=settings.batch,
        warmup_steps=0.1,
        bf16=torch.cuda.is_available(),
        dataloader_pin_memory=torch.cuda.is_available(),
        save_strategy="no",
        report_to="none",
        seed=settings.seed,
    )
    collate = transformers.DataCollatorWithPadding(tokenizer)
    trainer = transformers.Trainer(model=model, args=options, train_dataset=encoded(train), data_collator=collate, compute_loss_func=loss)
    trainer.train()
    logits = trainer.predict(encoded(test)).predictions
    if trainer.is_world_process_zero():
        whole = trainer.accelerator.unwrap_model(trainer.model)
        (whole.merge_and_unload() if settings.rank else whole).save_pretrained(out)
        tokenizer.save_pretrained(out)
        (out / _MEASURED).write_text(json.dumps(_measured(logits, test)) + "\n", encoding="utf-8")


def _with_adapter(model: Any, rank: int) -> Any:
    """LoRA on all linear layers of the base; the head is trained whole."""
    import peft  # noqa: PLC0415 - an extra
    import torch  # noqa: PLC0415

    base = model.base_model_prefix
    layers = [f"{base}.{name}" for name, one in model.base_model.named_modules() if isinstance(one, torch.nn.Linear)]
    head = [name for name, one in model.named_children() if name != base and any(True for _ in one.parameters())]
    return peft.get_peft_model(
        model, peft.LoraConfig(task_type="SEQ_CLS", r=rank, lora_alpha=2 * rank, target_modules=layers, modules_to_save=head)
    )


def _measured(logits: np.ndarray, test: Sequence[_Example]) -> dict[str, tuple[int, int, int]]:
    """How many of the wrong and of the right outputs are rejected at the default threshold, as (count, of, requests)."""
    import numpy as np  # noqa: PLC0415

    shares = np.exp(logits - logits.max(-1, keepdims=True))
    rejected = shares[:, 0] / shares.sum(-1) < 0.5
    is_right = np.array([one.label == PASS for one in test])

    def share(chosen: np.ndarray) -> tuple[int, int, int]:
        groups = {one.group for one, is_chosen in zip(test, chosen, strict=True) if is_chosen}
        return int(rejected[chosen].sum()), int(chosen.sum()), len(groups)

    return {"recall": share(~is_right), "false_alarms": share(is_right)}
