"""The settings of a managed vLLM server, and the interface that verifiers use to reach it."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from typing import Literal, Protocol, TypedDict

import msgspec

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import VerifierFault

__all__ = [
    "MAX_PROMPT_TOKENS",
    "EngineOptions",
    "EngineSettings",
    "Engines",
    "Mode",
    "Scaling",
    "Scores",
]

Mode = Literal["classify", "generate", "head"]
"""The kind of request. See `EngineSettings`."""

MAX_PROMPT_TOKENS = 8_192
"""The default limit on the length of a prompt, for models that accept longer ones."""

_MIN_PROMPT_TOKENS = 128


class Scaling(msgspec.Struct, frozen=True, kw_only=True):
    """The autoscaling settings for a model's replicas on a cluster.

    Attributes:
        min_replicas: The number of replicas without load. With 0, the first verdict waits for a
            server to start.
        max_replicas: The upper limit.
        target_queue_depth: The number of waiting and running requests that one replica should have.
        scale_up_after_s: How long the queue must stay too deep before replicas are added, in
            seconds.
        scale_down_after_s: How long a replica must stay unneeded before it is stopped gracefully,
            in seconds.

    Raises:
        InvalidConfig: A value is out of range.
    """

    min_replicas: int = 1
    max_replicas: int = 1
    target_queue_depth: int = 32
    scale_up_after_s: float = 10.0
    scale_down_after_s: float = 120.0

    def __post_init__(self) -> None:
        lowest = {"max_replicas": max(1, self.min_replicas), "target_queue_depth": 1}
        for name in self.__struct_fields__:
            if not getattr(self, name) >= lowest.get(name, 0):
                raise InvalidConfig(
                    f"{name} must be at least {lowest.get(name, 0)}, got {getattr(self, name)}."
                )


class EngineOptions(TypedDict, total=False):
    """The fields of `EngineSettings` that users set."""

    revision: str
    max_prompt_tokens: int
    dtype: str
    quantization: str
    eager: bool
    gpus: float
    max_requests: int
    kv_bytes: int
    max_lora_rank: int
    command: Sequence[str]
    server_args: Sequence[str]
    startup_timeout_s: float
    scaling: Scaling


class EngineSettings(msgspec.Struct, frozen=True, kw_only=True):
    """A model and the server that runs it. Settings with the same `key` share a server.

    Attributes:
        model: A directory, or the id of a model in the local Hugging Face cache. For an adapter,
            its base model.
        mode: "classify" for texts, "generate" for an instruct model,
            or "head" for a token classifier whose logits are averaged over the output.
        form: The name of a published judge's prompt format, or "".
        revision: The revision of a model from the hub.
        digest: The digest of the model's files. A server that finds other files does not start. ""
            accepts any.
        adapter: The directory of a LoRA adapter, or "" for the model itself.
        adapter_digest: The digest of the adapter's files.
        max_prompt_tokens: The maximum length of a prompt.
        dtype: As in vLLM. On a CPU, "auto" selects the fastest type that the processor supports.
        quantization: As in vLLM.
        eager: Whether to skip compilation. The server starts in a third of the time, and runs
            somewhat slower.
        gpus: GPUs per replica: a fraction of one GPU, or a whole number of GPUs on one machine.
            Use 0 if the server, but not this program, has the CPU build of vLLM.
        max_requests: The maximum number of prompts in a batch.
        kv_bytes: The size of the KV cache. By default, the rest of the GPU share, or 1 GiB on a
            CPU.
        max_lora_rank: The highest rank of the adapters that the server accepts, or 0 for a server
            without adapters.
        command: The `vllm` executable, with any leading arguments. By default, vLLM runs from this
            Python environment.
        server_args: Further arguments of ``vllm serve``.
        startup_timeout_s: The time limit for starting the server, in seconds.
        scaling: See `Scaling`. Ignored without a cluster.
    """

    model: str
    mode: Mode = "classify"
    form: str = ""
    revision: str = ""
    digest: str = ""
    adapter: str = ""
    adapter_digest: str = ""
    max_prompt_tokens: int = MAX_PROMPT_TOKENS
    dtype: str = "auto"
    quantization: str = ""
    eager: bool = True
    gpus: float = 1.0
    max_requests: int = 256
    kv_bytes: int | None = None
    max_lora_rank: int = 0
    command: tuple[str, ...] = ()
    server_args: tuple[str, ...] = ()
    startup_timeout_s: float = 600.0
    scaling: Scaling = Scaling()

    def check(self) -> None:
        """Raise InvalidConfig if a value is out of range."""
        for name in ("max_prompt_tokens", "max_requests", "kv_bytes", "startup_timeout_s"):
            if (value := getattr(self, name)) is not None and not value > 0:
                raise InvalidConfig(f"{name} must be positive, got {value}.")
        if not self.gpus >= 0 or (self.gpus > 1 and self.gpus != self.whole_gpus):
            raise InvalidConfig(
                f"gpus must be a fraction of one GPU or a whole number, got {self.gpus}."
            )
        if self.mode in ("classify", "head") and self.max_prompt_tokens < _MIN_PROMPT_TOKENS:
            raise InvalidConfig(
                f"max_prompt_tokens must be at least {_MIN_PROMPT_TOKENS}, got "
                f"{self.max_prompt_tokens}."
            )

    @property
    def whole_gpus(self) -> int:
        """The number of GPUs that a replica runs on."""
        return math.ceil(self.gpus)

    @property
    def flags(self) -> str:
        """All settings that can change a score, in one line."""
        return ", ".join([self.mode, self.dtype, *self.details])

    @property
    def details(self) -> list[str]:
        """The settings that can change a score, other than the mode and dtype, as strings."""
        parallel = f"{self.whole_gpus} GPUs" if self.gpus > 1 else ""
        parts = [
            f"{self.max_prompt_tokens} tokens",
            "eager" if self.eager else "compiled",
            self.quantization,
            parallel,
        ]
        return [part for part in (*parts, *self.server_args) if part]

    @property
    def server(self) -> EngineSettings:
        """The settings that identify the server, without the adapter and scaling fields."""
        return msgspec.structs.replace(self, adapter="", adapter_digest="", scaling=Scaling())

    @property
    def key(self) -> str:
        """A short hash of the settings that identify the server."""
        # Normalize the numbers, so that gpus=1 and gpus=1.0 name the same server.
        canonical = msgspec.convert(msgspec.to_builtins(self.server), EngineSettings)
        return hashlib.sha256(msgspec.msgpack.encode(canonical)).hexdigest()[:12]


class Scores(msgspec.Struct, frozen=True, array_like=True):
    """A model's response.

    Attributes:
        probabilities: For each input, the probability of each label.
        tokens: The number of tokens read and written.
        engine: The server's release and settings, or its address.
        top_labels: In mode "classify", the server's name for the most probable label of each input.
    """

    probabilities: list[list[float]]
    tokens: int
    engine: str
    top_labels: tuple[str, ...] = ()


class Engines(Protocol):
    """The servers of a process or a cluster. A server starts when it is first needed."""

    async def score(
        self, settings: EngineSettings, inputs: Sequence[str]
    ) -> Scores | VerifierFault:
        """Score the inputs.

        The caller sets the timeout. Cancellation aborts the request in the server.
        """
