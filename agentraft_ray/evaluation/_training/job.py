"""The input and result of a training method, and the steps that the methods share."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from agentraft_ray._util.terminal import with_progress
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.dataset import (
    LabelledOutput,
)
from agentraft_ray.verifier._prompt import JudgeSources
from agentraft_ray.verifier.vllm._prompts import Prompter
from agentraft_ray.verifier.vllm._served_model import ServedModel


@dataclass(frozen=True)
class TrainingJob:
    """The settings of one training run.

    Attributes:
        model: The base model's folder or Hugging Face id.
        folder: The place for the trained model, inside a temporary folder.
        trainer_options: A command line for the training library.
    """

    model: str
    folder: Path
    max_prompt_tokens: int | None
    trainer_options: str

    def prompter(self) -> Prompter:
        """Return the saved model's prompter, or raise InvalidConfig if vLLM cannot serve it."""
        prompter = ServedModel(self.folder, None, {}).prompter()
        if prompter.form:
            raise InvalidConfig(
                f"--model must be a general instruct model, got the published judge {self.model}. "
                "Pass it to VLLMVerifier without training."
            )
        return replace(prompter, max_tokens=self.token_limit(prompter.max_tokens))

    def token_limit(self, context_tokens: int) -> int:
        """Return the longest prompt for a model with this context, or raise InvalidConfig."""
        if (self.max_prompt_tokens or 0) > context_tokens:
            raise InvalidConfig(
                f"--max-prompt-tokens must be at most {context_tokens} for {self.model}, got "
                f"{self.max_prompt_tokens}."
            )
        return self.max_prompt_tokens or context_tokens

    def parse_options(self, classes: list[type], defaults: Mapping[str, object]) -> list[Any]:
        """Return the library's settings: an instance of each of its dataclasses."""
        import torch  # noqa: PLC0415 - optional dependency
        import transformers  # noqa: PLC0415

        has_gpu = torch.cuda.is_available()
        parser = transformers.HfArgumentParser(classes, prog="--trainer-options", usage="%(prog)s")
        parser.set_defaults(
            output_dir=str(self.folder.with_name("trainer")),
            warmup_steps=0.1,
            logging_steps=0.1,
            bf16=has_gpu and torch.cuda.is_bf16_supported(),
            dataloader_pin_memory=has_gpu,
            disable_tqdm=False,
            save_strategy="no",
            report_to="none",
            **defaults,
        )
        try:
            found = parser.parse_args_into_dataclasses(
                shlex.split(self.trainer_options), look_for_args_file=False
            )
        except ValueError as error:
            raise InvalidConfig(f"--trainer-options is invalid: {error}") from None
        transformers.set_seed(found[0].seed)
        return list(found)


class Trained(NamedTuple):
    """The result of a training method.

    Attributes:
        scores: The scores of unseen outputs, from 0 (right) to 1 (wrong).
        cost: See `Stopwatch.per_verdict`.
        prompt: The version of the model's input texts.
        max_tokens: The limit on their length.
    """

    scores: list[float]
    cost: str
    prompt: str
    max_tokens: int


class Stopwatch:
    """A measurement of CPU time and elapsed time, which starts when it is created."""

    def __init__(self) -> None:
        self._cpu_s, self._elapsed_s = time.process_time(), time.perf_counter()

    def per_verdict(self, count: int) -> str:
        """Return the times so far, divided by `count`."""
        cpu_ms = 1000 * (time.process_time() - self._cpu_s) / count
        elapsed_ms = 1000 * (time.perf_counter() - self._elapsed_s) / count
        return f"{cpu_ms:.0f} ms of CPU ({elapsed_ms:.0f} ms elapsed)"


def encode(
    outputs: Sequence[LabelledOutput], prompter: Prompter, tokenize: Callable[[str], list[int]]
) -> list[list[list[int]]]:
    """Return the token ids of each window of each output, as the server would accept them.

    An output without windows is too long, and the verifier abstains on it.
    """
    limit = prompter.max_tokens - (prompter.mode == "generate")  # The reply takes one token.
    encoded: list[list[list[int]]] = [[] for _ in outputs]
    omissions = []
    for at, output in enumerate(with_progress("Building prompts", outputs)):
        request = output.case.request
        for question in prompter.questions(request.output, JudgeSources(request)):
            windows = [tokenize(text) for text in question.texts]
            if all(len(window) <= limit for window in windows):
                encoded[at] = windows
                if question.left_out:
                    omissions.append(question.left_out)
                break
    if omissions:
        print(f"{len(omissions)} prompts leave out part of the sources, such as {omissions[0]}.")
    return encoded


@contextmanager
def loading(model: str, kind: str) -> Iterator[None]:
    """Convert an error in loading the base model to InvalidConfig."""
    try:
        yield
    except Exception as error:  # The hub, templates and damaged files raise many types.
        reason = str(error).partition("\n")[0]
        raise InvalidConfig(
            f"--model must be a folder or a Hugging Face id of {kind}, got {model!r}: {reason}"
        ) from error
