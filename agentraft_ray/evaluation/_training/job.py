"""The input and result of a training method, and the steps that the methods share."""

from __future__ import annotations

import itertools
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.dataset import (
    MIN_TRAINING_GROUPS,
    LabelledOutput,
    check_labels,
)
from agentraft_ray.evaluation._training.gate import Scored
from agentraft_ray.verifier._prompt import JudgeSources
from agentraft_ray.verifier.vllm._prompts import Prompter
from agentraft_ray.verifier.vllm._served_model import ServedModel

T = TypeVar("T")


@dataclass(frozen=True)
class TrainingJob:
    """The data and settings of one training run.

    Attributes:
        model: The base model's folder or Hugging Face id.
        folder: The place for the trained model, inside a temporary folder.
        trainer_options: A command line for the training library.
    """

    training: Sequence[LabelledOutput]
    test: Sequence[LabelledOutput]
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
        if (self.max_prompt_tokens or 0) > prompter.max_tokens:
            raise InvalidConfig(
                f"--max-prompt-tokens must be at most {prompter.max_tokens} for {self.model}, got "
                f"{self.max_prompt_tokens}."
            )
        return replace(prompter, max_tokens=self.max_prompt_tokens or prompter.max_tokens)

    def check_fitting(self, fitting: Sequence[bool]) -> None:
        """Report the training outputs that are too long, and raise if too few others remain."""
        if not all(fitting):
            pairs = zip(self.training, fitting, strict=True)
            places = [output.place for output, fits in pairs if not fits]
            print(f"{len(places)} outputs are too long to train on: {'; '.join(places):.500}")
            remaining = list(itertools.compress(self.training, fitting))
            check_labels("The remaining training data", remaining, MIN_TRAINING_GROUPS)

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
    """The scores of a saved model on unseen outputs, and its prompter for `VLLMVerifier`."""

    scored: Scored
    prompter: Prompter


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
                omissions += [question.left_out] * bool(question.left_out)
                break
    if omissions:
        print(f"{len(omissions)} prompts leave out part of the sources, such as {omissions[0]}.")
    return encoded


def with_progress(title: str, items: Sequence[T]) -> Iterator[T]:
    """Yield the items, and show how many have been taken."""
    bar = ProgressLine()
    try:
        for done, item in enumerate(items):
            bar.update(f"{title}: {done} of {len(items)}", done, len(items))
            yield item
    finally:
        bar.erase()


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
