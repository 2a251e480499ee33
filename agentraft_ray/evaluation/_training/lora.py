"""Trains a LoRA adapter with TRL, to answer `VLLMVerifier`'s prompt with the label's letter.

An adapter names its base model by its Hugging Face id and commit, or by its URL. If the base is a
local folder and `--out` is a URL, the base is saved with the adapter.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import datasets
import msgspec
import peft
import torch
import transformers
import trl

from agentraft_ray._serving.addresses.folders import build_manifest
from agentraft_ray._serving.addresses.version import MANIFEST
from agentraft_ray._util.terminal import with_progress
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.dataset import OutputData
from agentraft_ray.evaluation._training.job import (
    Stopwatch,
    Trained,
    TrainingJob,
    encode,
    loading,
)
from agentraft_ray.evaluation._training.trainer import (
    OneGpu,
    default_dtype,
    parse_options,
    run_trainer,
)
from agentraft_ray.taxonomy import MAX_SCORE
from agentraft_ray.verifier._prompt import LABELS
from agentraft_ray.verifier.vllm._prompts import LETTERS, letter_request

# These suit a 7B model on one GPU. TRL enables gradient checkpointing.
_DEFAULTS = {
    "use_peft": True,
    "lora_target_modules": "all-linear",
    "learning_rate": 1e-4,
    "num_train_epochs": 2,
    "per_device_train_batch_size": 1,
    "gradient_accumulation_steps": 8,
    "completion_only_loss": True,
    "max_length": None,
    "save_steps": 0.05,
}


def train(job: TrainingJob, data: OutputData) -> Trained:
    """Save an adapter, and score the test outputs with it."""
    defaults = _DEFAULTS | {"dtype": default_dtype()}
    arguments, config = parse_options(job, [_Arguments, trl.ModelConfig], defaults)
    tokenizer, model = _load(job, arguments, config)
    model.save_pretrained(job.folder)  # An adapter that vLLM cannot serve fails before training.
    prompter = job.prompter()
    encoded = encode(data.outputs, prompter, partial(prompt_tokens, tokenizer))
    training = encoded[: len(data.training)]
    test = encoded[len(data.training) :]

    # A label does not say which window is wrong, and TRL would cut the letter off a long row.
    limit = arguments.max_length or prompter.max_tokens
    fitting = [len(windows) == 1 and len(windows[0]) < limit for windows in training]
    data.check_fitting(fitting)
    letters = tokenizer.convert_tokens_to_ids(list(LETTERS))
    rows = [
        {
            "input_ids": [*windows[0], letters[LABELS.index(output.label)]],
            "completion_mask": [0] * len(windows[0]) + [1],
        }
        for output, windows, fits in zip(data.training, training, fitting, strict=True)
        if fits
    ]
    dataset = datasets.Dataset.from_list(rows)
    trainer = trl.SFTTrainer(model, arguments, train_dataset=dataset, processing_class=tokenizer)
    run_trainer(job, trainer, _DEFAULTS, rows)
    model.eval().save_pretrained(job.folder)
    _name_base(job)

    stopwatch = Stopwatch()
    scores = [_score(model, windows, letters) for windows in with_progress("Testing", test)]
    return Trained(scores, stopwatch.per_verdict(len(test)), prompter.version, prompter.max_tokens)


class _Arguments(OneGpu, trl.SFTConfig):  # type: ignore[misc]
    pass


def _name_base(job: TrainingJob) -> None:
    """Make the saved adapter name its base by an address that the serving nodes can read."""
    base = job.base
    address = job.base.address
    if job.destination.is_remote and Path(address).is_absolute():
        print(f"Other machines may lack {address}, so it is saved with the adapter.")
        copy = job.folder / "base"
        address = f"{job.destination.url}/base"
        for name in base.model_files:
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            (copy / name).symlink_to(job.base_folder / name)
        (copy / MANIFEST).write_bytes(msgspec.json.encode(build_manifest(copy, base.model_files)))
    config = peft.PeftConfig.from_pretrained(str(job.folder))
    config.base_model_name_or_path = address
    config.revision = base.revision or None
    config.save_pretrained(str(job.folder))
    (job.folder / "README.md").unlink(missing_ok=True)  # PEFT's blank card names the local folder.


def prompt_tokens(tokenizer: Any, text: str) -> list[int]:
    """Return the token ids that vLLM derives from the verifier's request."""
    request = letter_request(text)
    encoded = tokenizer.apply_chat_template(
        request["messages"], add_generation_prompt=True, **request["chat_template_kwargs"]
    )
    return list(encoded["input_ids"])


def _load(job: TrainingJob, arguments: Any, config: Any) -> tuple[Any, Any]:
    if config.model_name_or_path or config.model_revision or arguments.chat_template_path:
        raise InvalidConfig(
            "--trainer-options must not change the base model or its chat template, because vLLM "
            "would serve the original. Pass a folder as --model."
        )
    name = str(job.base_folder)
    trust = {"trust_remote_code": False}
    options = {
        "dtype": config.dtype,
        "attn_implementation": config.attn_implementation,
        "quantization_config": trl.get_quantization_config(config),
        "device_map": {"": arguments.device},
    }
    given = {key: value for key, value in options.items() if value is not None}
    with loading(job.base, "an instruct model"):
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, **trust)
        prompt_tokens(tokenizer, "")  # This needs a chat template with a system role.
        model = transformers.AutoModelForCausalLM.from_pretrained(
            name, **trust | given | (arguments.model_init_kwargs or {})
        )
        return tokenizer, peft.get_peft_model(model, trl.get_peft_config(config))


@torch.inference_mode()  # type: ignore[untyped-decorator]
def _score(model: Any, windows: Sequence[list[int]], letters: list[int]) -> float:
    """Return the probability that the worst window of an output is wrong."""
    inputs = (torch.tensor([window], device=model.device) for window in windows)
    logits = (model(input_ids=ids, logits_to_keep=1).logits[0, -1, letters] for ids in inputs)
    return max((1 - float(row.float().softmax(-1)[0]) for row in logits), default=MAX_SCORE)
