"""Fine-tunes all layers of an encoder to find the unsupported tokens of an output.

The loss covers each token of the output. By default, training makes two passes in steps of 8
outputs, at a learning rate of 3e-5. It uses bfloat16 if the GPU supports that. `--model` may also
name a span model, whose training then continues. Its rows then test neither this training nor the
new model.

An output whose sources need several windows does not train, because a label does not say which
window supports it.
"""

import itertools
from collections.abc import Sequence

import torch
import transformers

from agentraft_ray._serving.encoders.encoder import Encoder
from agentraft_ray._serving.encoders.tokenizer import Tokenizer, output_start
from agentraft_ray._util.terminal import with_progress
from agentraft_ray.evaluation._training.dataset import LabelledOutput, OutputData
from agentraft_ray.evaluation._training.encoders import save_encoder
from agentraft_ray.evaluation._training.job import Stopwatch, Trained, TrainingJob
from agentraft_ray.evaluation._training.trainer import OneGpu, parse_options, run_trainer
from agentraft_ray.taxonomy import MAX_SCORE
from agentraft_ray.verifier.vllm._prompts import Prompter
from agentraft_ray.verifier.vllm._spans import SpanQuestion, UnreadableOutput, build_question

_LABELS = ("supported", "unsupported")
_NO_LOSS = -100  # PyTorch ignores tokens with this label.
_OUTPUTS_PER_STEP = 8
_SCORED_TOGETHER = 256
_DEFAULTS = {
    "learning_rate": 3e-5,
    "weight_decay": 0.01,
    "num_train_epochs": 2,
    "train_sampling_strategy": "group_by_length",
    "save_steps": 0.25,
}


class _Arguments(OneGpu, transformers.TrainingArguments):  # type: ignore[misc]
    pass


def train(job: TrainingJob, data: OutputData) -> Trained:
    """Save a span model, and score the test outputs with the saved files."""
    # A CPU gains nothing from a batch, and would spend time on its padding.
    batch_size = _OUTPUTS_PER_STEP if torch.cuda.is_available() else 1
    batches = {
        "per_device_train_batch_size": batch_size,
        "gradient_accumulation_steps": _OUTPUTS_PER_STEP // batch_size,
    }
    [arguments] = parse_options(job, [_Arguments], _DEFAULTS | batches)
    model = save_encoder(job, transformers.AutoModelForTokenClassification, _LABELS)
    prompter = job.prompter()
    tokenizer = Tokenizer((job.folder / "tokenizer.json").read_bytes())

    rows_by_output = [
        _training_rows(output, tokenizer, prompter)
        for output in with_progress("Building prompts", data.training)
    ]
    data.check_fitting(list(map(bool, rows_by_output)))
    rows = list(itertools.chain.from_iterable(rows_by_output))
    collator = transformers.DataCollatorForTokenClassification(
        transformers.AutoTokenizer.from_pretrained(job.folder)
    )
    trainer = transformers.Trainer(model, arguments, data_collator=collator, train_dataset=rows)
    trainer.model_accepts_loss_kwargs = False  # The loss of these models is already a mean.
    run_trainer(job, trainer, _DEFAULTS | batches, rows)
    model.save_pretrained(job.folder)

    encoder = Encoder(job.folder, "spans", "cuda" if torch.cuda.is_available() else "cpu")
    stopwatch = Stopwatch()
    scores = []
    groups = list(itertools.batched(data.test, _SCORED_TOGETHER, strict=False))
    for outputs in with_progress("Testing", groups):
        scores += _score(encoder, [_question(output, tokenizer, prompter) for output in outputs])
    cost = stopwatch.per_verdict(len(scores))
    return Trained(scores, cost, prompter.version, prompter.max_tokens)


def _question(
    output: LabelledOutput, tokenizer: Tokenizer, prompter: Prompter
) -> SpanQuestion | None:
    try:
        return build_question(output.case.request, tokenizer, prompter)
    except UnreadableOutput:
        return None


def _training_rows(
    output: LabelledOutput, tokenizer: Tokenizer, prompter: Prompter
) -> list[dict[str, list[int]]]:
    """Return one row for each part of an output, or none if its sources need several windows.

    A label does not say which window supports a token.
    """
    question = _question(output, tokenizer, prompter)
    if question is None or question.windows > 1:
        return []
    unsupported: set[int] = set()
    for start, end in output.case.spans:
        # A token includes the space before its word.
        first, stop = (
            len(tokenizer.encode_bare(question.text[:offset].rstrip())) for offset in (start, end)
        )
        unsupported.update(range(min(first, stop - 1), stop))
    labels = (int(position in unsupported) for position in range(len(question.tokens)))
    return [
        {
            "input_ids": ids,
            "labels": [
                *[_NO_LOSS] * output_start(ids),
                *itertools.islice(labels, len(part)),
                _NO_LOSS,
            ],
        }
        for ids, part in zip(question.inputs, question.parts, strict=True)
    ]


def _score(encoder: Encoder, questions: Sequence[SpanQuestion | None]) -> list[float]:
    """Return the highest risk of each output. The verifier abstains without a question."""
    inputs = [ids for question in filter(None, questions) for ids in question.inputs]
    rows = iter(encoder.outputs(inputs))
    return [
        max(question.risks([next(rows) for _ in question.inputs])) if question else MAX_SCORE
        for question in questions
    ]
