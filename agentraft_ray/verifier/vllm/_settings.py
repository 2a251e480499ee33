"""The settings of an engine, and the port `Engines`: engines run in a child process, in an actor of the cluster, or behind HTTP."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Literal, Protocol

import msgspec

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import VerifierFault

__all__ = ["TOKENS_MAX", "EngineSettings", "Engines", "Mode", "Scores"]

Mode = Literal["classify", "generate"]

TOKENS_MAX = 8_192
"""The longest text, in tokens, that a model is given by default. Many read less, and get less."""

_TOKENS_MIN = 128
_GIB = 1024**3


class EngineSettings(msgspec.Struct, frozen=True, kw_only=True):
    """One model in one engine.

    `model` is a directory, or the id of a model that was fetched from a hub; `revision` names a version of the latter. `digest` names the
    weights that must be found there, "" for any: an engine that finds others does not start. `max_prompt_tokens` is the longest prompt;
    longer outputs are shown in parts. `max_requests` = prompts in one batch,
    `kv_bytes` = memory for keys and values, on a GPU or off it.
    `eager` starts in a third of the time and runs somewhat slower. `dtype` "auto" leaves the choice to vLLM on a GPU; without one it is
    what the processor computes with.

    `tensor_parallel` = GPUs of one machine that share the model; without GPUs it counts as 1.
    """

    model: str
    mode: Mode = "classify"
    revision: str = ""
    digest: str = ""
    max_prompt_tokens: int = TOKENS_MAX
    dtype: str = "auto"
    quantization: str = ""
    eager: bool = True
    tensor_parallel: int = 1
    max_requests: int = 256
    kv_bytes: int = _GIB
    startup_timeout_s: float = 600.0

    def check(self) -> None:
        """Raises InvalidConfig for a value that is out of range."""
        if self.mode not in ("classify", "generate"):
            raise InvalidConfig(
                f"mode={self.mode!r} is unknown: use 'classify' (a head over the classes) or 'generate' (any instruct model)"
            )
        for name in ("max_prompt_tokens", "tensor_parallel", "max_requests", "kv_bytes", "startup_timeout_s"):
            if getattr(self, name) <= 0:
                raise InvalidConfig(f"{name}={getattr(self, name)} must be over 0")
        if self.mode == "classify" and self.max_prompt_tokens < _TOKENS_MIN:
            raise InvalidConfig(
                f"max_prompt_tokens={self.max_prompt_tokens} must be at least {_TOKENS_MIN}: less shows a model scraps of an output"
            )

    @property
    def flags(self) -> str:
        """All that can change a score, in one line."""
        return ", ".join([self.mode, self.dtype, *self.details])

    @property
    def details(self) -> list[str]:
        """The same without mode and dtype, which others name more exactly."""
        found = [f"{self.max_prompt_tokens} tokens", "eager" if self.eager else "compiled"]
        found += [self.quantization] if self.quantization else []
        return found + ([f"{self.tensor_parallel} GPUs"] if self.tensor_parallel > 1 else [])

    @property
    def key(self) -> str:
        """A short name of exactly these settings, fit for a process or an actor."""
        return hashlib.sha256(msgspec.msgpack.encode(self)).hexdigest()[:12]


class Scores(msgspec.Struct, frozen=True, array_like=True):
    """A model's scores for some texts: for each, a probability per label, in the order of the model's head (of `LABELS` in mode
    "generate"). `tokens` = read and written, `engine` = the program and device that it ran on."""

    probabilities: list[list[float]]
    tokens: int
    engine: str


class Engines(Protocol):
    """Engines by their settings; one is started when it is first asked."""

    async def score(self, settings: EngineSettings, texts: Sequence[str]) -> Scores | VerifierFault:
        """Score texts, in one batch with other requests. Cancelling it takes its work back from the engine.

        There is no time-out here: the caller sets one. What goes wrong with the engine is a fault, never raised.
        """
