"""The options and checkpoints of the methods that use the trainer of Transformers."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import transformers
from torch.nn.attention import SDPBackend, sdpa_kernel

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.destination import Checkpoints
from agentraft_ray.evaluation._training.job import TrainingJob

_DEFAULTS = {
    "warmup_steps": 0.1,
    "logging_steps": 0.1,
    "save_total_limit": 1,
    "disable_tqdm": False,
    "report_to": "none",
}
# cuDNN's attention, which PyTorch prefers on an H200, gives ModernBERT NaN gradients.
_ATTENTION = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]


class OneGpu:
    """A mixin for a trainer's settings. Transformers would multiply the batch by all GPUs."""

    @property
    def n_gpu(self) -> int:
        """The number of GPUs to use."""
        return min(1, int(super().n_gpu))  # type: ignore[misc]


def default_dtype() -> str:
    """Return the type in which this machine computes fastest."""
    if not torch.cuda.is_available():
        return "float32"
    # An older GPU, such as the T4, only emulates bfloat16.
    return "bfloat16" if torch.cuda.is_bf16_supported(including_emulation=False) else "float16"


def parse_options(
    job: TrainingJob, classes: Sequence[type], defaults: Mapping[str, Any]
) -> tuple[Any, ...]:
    """Return an instance of each class of settings, and seed the random numbers.

    Raises:
        InvalidConfig: The job's `trainer_options` are invalid.
    """
    dtype = default_dtype()
    parser = transformers.HfArgumentParser(classes, prog="--trainer-options", usage="%(prog)s")
    parser.set_defaults(
        output_dir=str(job.folder.with_name("trainer")),
        bf16=dtype == "bfloat16",
        fp16=dtype == "float16",
        dataloader_pin_memory=torch.cuda.is_available(),
        **_DEFAULTS | dict(defaults),
    )
    try:
        arguments, *others = parser.parse_args_into_dataclasses(
            shlex.split(job.trainer_options), look_for_args_file=False
        )
    except (ValueError, SystemExit) as error:  # The parser has printed the reason for an exit.
        raise InvalidConfig(f"--trainer-options is invalid: {error}") from None
    if arguments.resume_from_checkpoint or getattr(arguments, "trust_remote_code", False):
        raise InvalidConfig(
            "--trainer-options must not have --resume_from_checkpoint or --trust_remote_code. "
            "A repeated command resumes by itself, and a model's own code never runs."
        )
    transformers.set_seed(arguments.seed)
    return arguments, *others


def run_trainer(job: TrainingJob, trainer: Any, defaults: Mapping[str, Any], rows: object) -> None:
    """Train, and continue from a checkpoint that has the same model, options and rows.

    Raises:
        InvalidConfig: The GPU has too little memory.
    """
    checkpoints = job.destination.checkpoints(job.base.digest, job.trainer_options, defaults, rows)
    trainer.add_callback(_Upload(checkpoints))
    restored = job.folder.with_name("checkpoint")
    try:
        with sdpa_kernel(_ATTENTION):
            trainer.train(str(restored) if checkpoints.restore(restored) else None)
    except torch.OutOfMemoryError as error:
        raise InvalidConfig(
            "The GPU has too little free memory. Lower --max-prompt-tokens, or pass "
            '--trainer-options "--gradient_checkpointing --per_device_train_batch_size 1 '
            '--gradient_accumulation_steps 8".'
        ) from error


class _Upload(transformers.TrainerCallback):  # type: ignore[misc]
    """A callback that copies each of the trainer's checkpoints to the destination."""

    def __init__(self, checkpoints: Checkpoints) -> None:
        self._checkpoints = checkpoints

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        step = state.global_step
        self._checkpoints.save(step, Path(args.output_dir, f"checkpoint-{step}"))
