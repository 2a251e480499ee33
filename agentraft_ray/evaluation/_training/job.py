"""The input and result of a training method, and the steps that the methods share."""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from agentraft_ray._serving.addresses import ModelVersion
from agentraft_ray._serving.model_files import TRAINING_RECORD
from agentraft_ray._util.display import format_count
from agentraft_ray._util.terminal import with_progress
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.dataset import (
    LabelledOutput,
)
from agentraft_ray.evaluation._training.destination import ModelDestination
from agentraft_ray.verifier._prompt import JudgeSources
from agentraft_ray.verifier.vllm._judge import open_judge
from agentraft_ray.verifier.vllm._prompts import Prompter


@dataclass(frozen=True)
class TrainingJob:
    """The settings of one training run.

    Attributes:
        base: The base model.
        base_folder: Its files on this machine.
        folder: The place for the trained model, inside a temporary folder.
        trainer_options: A command line for the training library.
    """

    base: ModelVersion
    base_folder: Path
    folder: Path
    destination: ModelDestination
    max_prompt_tokens: int | None
    trainer_options: str

    def read_base_rows(self) -> list[str]:
        """Return the keys of the rows that have trained the base model, if it has such a record."""
        has_record = TRAINING_RECORD in self.base
        return list(self.base.json(TRAINING_RECORD).get("rows", [])) if has_record else []

    def prompter(self) -> Prompter:
        """Return the saved model's prompter, or raise InvalidConfig if vLLM cannot serve it."""
        prompter = open_judge(self.folder, None).prompter()
        if prompter.form:
            raise InvalidConfig(
                f"--model must be a general instruct model, got the published judge {self.base}. "
                "Pass it to VLLMVerifier without training."
            )
        return replace(prompter, max_tokens=self.token_limit(prompter.max_tokens))

    def token_limit(self, context_tokens: int) -> int:
        """Return the longest prompt for a model with this context, or raise InvalidConfig."""
        if (self.max_prompt_tokens or 0) > context_tokens:
            raise InvalidConfig(
                f"--max-prompt-tokens must be at most {context_tokens} for {self.base}, got "
                f"{self.max_prompt_tokens}."
            )
        return self.max_prompt_tokens or context_tokens


class Trained(NamedTuple):
    """The result of a training method.

    Attributes:
        scores: The scores of unseen outputs, from 0 (right) to 1 (wrong).
        cost: See `Stopwatch.per_verdict`.
        prompt: The version of the model's input texts.
        max_tokens: The limit on their length.
        guesses: For a classifier, the result of `Classifier.best` for each example.
    """

    scores: list[float]
    cost: str
    prompt: str
    max_tokens: int
    guesses: Sequence[tuple[str, float]] = ()


class Stopwatch:
    """A measurement of CPU time and elapsed time, which starts when it is created."""

    def __init__(self) -> None:
        self._cpu_s = time.process_time()
        self._elapsed_s = time.perf_counter()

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
        prompts = format_count(len(omissions), "prompt leaves", "prompts leave")
        print(f"{prompts} out part of the sources, such as {omissions[0]}.")
    return encoded


@contextmanager
def loading(model: str | ModelVersion, kind: str) -> Iterator[None]:
    """Convert an error in loading the base model to InvalidConfig."""
    try:
        yield
    except Exception as error:  # The hub, templates and damaged files raise many types.
        reason = str(error).partition("\n")[0]
        raise InvalidConfig(
            f"--model must be a folder, a Hugging Face id or the URL of {kind}, got {model}: "
            f"{reason}"
        ) from error


@contextmanager
def quiet_libraries() -> Iterator[None]:
    """Turn off TRL's report of each run, and the warnings of Transformers, during training.

    Both libraries read their environment variables only once, when they are imported.
    """
    import transformers  # noqa: PLC0415 - optional dependency
    from huggingface_hub import constants  # noqa: PLC0415

    verbosity = transformers.logging.get_verbosity()
    was_disabled = constants.HF_HUB_DISABLE_TELEMETRY
    if "TRANSFORMERS_VERBOSITY" not in os.environ:
        transformers.logging.set_verbosity_error()
    if "HF_HUB_DISABLE_TELEMETRY" not in os.environ:
        constants.HF_HUB_DISABLE_TELEMETRY = True
    try:
        yield
    finally:
        transformers.logging.set_verbosity(verbosity)
        constants.HF_HUB_DISABLE_TELEMETRY = was_disabled
