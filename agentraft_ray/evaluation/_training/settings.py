"""The options of a training run."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from agentraft_ray.errors import InvalidConfig

Method = Literal["classifier", "head", "spans", "lora"]

BASE_MODELS: dict[Method, str] = {
    "classifier": "sentence-transformers/all-MiniLM-L6-v2",
    "head": "cross-encoder/nli-MiniLM2-L6-H768",
    "spans": "answerdotai/ModernBERT-base",
    "lora": "Qwen/Qwen2.5-7B-Instruct",
}
"""The default base of each method. A method is a module that has a function ``train``."""

FINE_TUNING_METHODS = ("spans", "lora")
"""The methods that change a model's own weights, and therefore take long."""

MAX_ROWS = 10_000
_MIN_PROMPT_TOKENS = 128


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The arguments of `train_verifier`. Raises InvalidConfig if one is invalid."""

    out: str
    batches: Sequence[str] = ()
    files: Sequence[str | Path] = ()
    test: str | Path | None = None
    step: str | None = None
    field: str | None = None
    inputs: Sequence[str] = ()
    method: Method | None = None
    model: str | None = None
    max_rows: int = MAX_ROWS
    max_prompt_tokens: int | None = None
    trust_verifiers: bool = False
    trainer_options: str = ""
    force: bool = False

    def __post_init__(self) -> None:
        if self.method not in (None, *BASE_MODELS):
            raise InvalidConfig(
                f"--method must be one of {', '.join(BASE_MODELS)}, got {self.method!r}."
            )
        if self.method not in FINE_TUNING_METHODS and self.trainer_options:
            raise InvalidConfig("--trainer-options requires --method spans or lora.")
        if (self.field or self.inputs) and self.method not in (None, "classifier"):
            raise InvalidConfig("--field and --inputs require --method classifier.")
        if self.max_rows < 1:
            raise InvalidConfig(f"--max-rows must be positive, got {self.max_rows}.")
        if self.max_prompt_tokens is not None and self.max_prompt_tokens < _MIN_PROMPT_TOKENS:
            raise InvalidConfig(
                f"--max-prompt-tokens must be at least {_MIN_PROMPT_TOKENS}, got "
                f"{self.max_prompt_tokens}."
            )
