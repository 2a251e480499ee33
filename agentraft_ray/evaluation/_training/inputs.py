"""Converts labelled outputs to the tokens that `VLLMVerifier` sends to a model."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, TypeVar

from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier._engine_settings import EngineOptions
from agentraft_ray.verifier._prompt import Sources
from agentraft_ray.verifier.base import VerifyInput
from agentraft_ray.verifier.vllm._prompts import Prompter
from agentraft_ray.verifier.vllm._served_model import ServedModel

T = TypeVar("T")


class Encoded(NamedTuple):
    """The token ids of each window of an output, and whether sources were left out.

    An output without windows is too long, and the verifier abstains on it.
    """

    windows: list[list[int]]
    is_shortened: bool


def prompter_of(folder: Path, max_prompt_tokens: int | None) -> Prompter:
    """Return the prompter of a saved model, or raise InvalidConfig if vLLM cannot serve it."""
    options: EngineOptions = {"max_prompt_tokens": max_prompt_tokens} if max_prompt_tokens else {}
    model = ServedModel(folder, None, options)
    if model.form:
        raise InvalidConfig(
            f"--model must be a general instruct model, got the published judge {model.form.name}. "
            "Pass that judge to VLLMVerifier without training."
        )
    return model.prompter()


def encode(
    request: VerifyInput, prompter: Prompter, tokenize: Callable[[str], list[int]]
) -> Encoded:
    """Return the first question that the server would accept."""
    limit = prompter.max_tokens - (prompter.mode == "generate")  # The reply takes one token.
    for question in prompter.questions(request.output, Sources(request)):
        windows = [tokenize(text) for text in question.texts]
        if all(len(window) <= limit for window in windows):
            return Encoded(windows, bool(question.left_out))
    return Encoded([], is_shortened=False)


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
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise InvalidConfig(
            f"--model must be a folder or a Hugging Face id of {kind}, got {model!r}: {reason}"
        ) from error
