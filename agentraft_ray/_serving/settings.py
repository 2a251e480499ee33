"""The settings of a managed vLLM server, and the interface through which it is reached."""

import functools
import hashlib
import json
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal, Protocol, TypedDict

import msgspec

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerifierFault

Mode = Literal["classify", "embed", "generate", "head", "spans"]
"""The kind of request. See `EngineSettings`."""

ENCODER_MODES = ("embed", "head", "spans")
"""The modes of trained classifiers, heads and span models."""

MAX_PROMPT_TOKENS = 8_192
"""The default limit on the length of a prompt, for models that accept longer ones."""

_MIN_PROMPT_TOKENS = 128
_RETRY_AFTER_S = 2.0
_PLAIN_WORD = re.compile(r"(\w[\w-]*)?")
_RAY_OPTIONS = (
    "accelerator_type",
    "fallback_strategy",
    "label_selector",
    "memory",
    "num_cpus",
    "resources",
    "runtime_env",
)


class LabelRequest(msgspec.Struct, frozen=True):
    """A finished Chat Completions request, whose reply is one of several labels.

    Attributes:
        body_json: The request, without the model's name and the sampling options.
        labels: The possible answers. A label in lower case matches any case.
        after: The text that precedes the answer, or None if the reply is a single token.
    """

    body_json: str
    labels: tuple[str, ...]
    after: str | None = None


Input = str | list[int] | LabelRequest
"""A text in mode "classify", token ids in `ENCODER_MODES`, or a request in mode "generate"."""


class Scaling(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The autoscaling settings for a model's replicas on a cluster.

    A batch adds rows until your replicas deliver nearly their full throughput, which makes other
    users of the model wait several times as long. To leave them room, set the batch's
    `max_concurrency` to the number of replicas times the load that gives an acceptable latency,
    divided by the parallel requests of one row. A very large fleet needs more than the default
    ceiling of 4,000 rows.

    Give your GPU nodes the Ray label `agentraft.io/gpu-only=true` (`ray start --labels`). Workers
    that request no particular resource then stay off them, so the autoscaler can remove a node as
    soon as its models have stopped.

    Attributes:
        min_replicas: The number of replicas without load. By default, a deployed verifier keeps
            one, and any other model releases its GPUs after the cluster's `group_idle_s`.
        max_replicas: The upper limit.
        target_queue_depth: The number of waiting and running requests that one replica should have.
        scale_up_after_s: How long the queue must stay too deep before replicas are added, in
            seconds.
        scale_down_after_s: How long a replica must stay unneeded before it is stopped gracefully,
            in seconds.

    Raises:
        InvalidConfig: A value is out of range.
    """

    min_replicas: int | None = None
    max_replicas: int = 1
    target_queue_depth: int = 32
    scale_up_after_s: float = 10.0
    scale_down_after_s: float = 120.0

    def __post_init__(self) -> None:
        lowest = {"max_replicas": max(1, self.min_replicas or 0), "target_queue_depth": 1}
        for name in self.__struct_fields__:
            if not (getattr(self, name) or 0) >= lowest.get(name, 0):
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
    ray_options: Mapping[str, Any]
    max_requests: int
    kv_bytes: int
    max_lora_rank: int
    command: Sequence[str]
    server_args: Sequence[str]
    startup_timeout_s: float
    scaling: Scaling


PROGRAM_OPTIONS = ("command", "ray_options", "server_args")
"""The options that can run a program or load code, and must therefore never come from a store."""


class EngineSettings(msgspec.Struct, frozen=True, kw_only=True):
    """A model and the server that runs it. Settings with the same `key` share a server.

    Attributes:
        model: A folder, a Hugging Face id, or the URL of an object store. For an adapter, its base
            model.
        mode: "classify" for texts, "generate" for an instruct model, "embed" for the mean vector of
            a classifier's encoder, "head" for a token classifier whose logits are averaged over the
            output, or "spans" for a token classifier that scores each token of the output.
        form: The name of the only prompt format that the model accepts, or "".
        revision: The branch, tag or commit of a model from the hub.
        digest: The digest of the model's files. A server that finds other files does not start. ""
            accepts any.
        adapter: The address of a LoRA adapter, or "" for the model itself.
        adapter_revision: The commit of an adapter from the hub.
        adapter_digest: The digest of the adapter's files.
        max_prompt_tokens: The maximum length of a prompt and its reply.
        dtype: As in vLLM. On a CPU, "auto" selects the fastest type that the processor supports.
        quantization: As in vLLM.
        eager: Whether to skip compilation and CUDA graphs. The server then starts sooner and needs
            less memory, but runs slower. By default, only a server on whole GPUs compiles.
        gpus: GPUs per replica: a fraction of one GPU, or a whole number of GPUs on one machine.
            Use 0 if the server, but not this program, has the CPU build of vLLM.
            Defaults to 0.25 for a trained encoder of up to 1 GiB, and to 1 otherwise.
        ray_options: Ray's options for each replica, such as `accelerator_type`, `resources`,
            `label_selector` and `runtime_env`. They are stored as JSON.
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
        context_tokens: The server's context, if it exceeds the `max_prompt_tokens` with which a
            judge was trained. Otherwise 0.
        probe: In mode "generate", a request whose labels a working model can score, or None if the
            model only has to generate text.
    """

    model: str
    mode: Mode = "classify"
    form: str = ""
    revision: str = ""
    digest: str = ""
    adapter: str = ""
    adapter_revision: str = ""
    adapter_digest: str = ""
    max_prompt_tokens: int = MAX_PROMPT_TOKENS
    dtype: str = "auto"
    quantization: str = ""
    eager: bool | None = None
    gpus: float = 1.0
    ray_options: str = "{}"
    max_requests: int = 256
    kv_bytes: int | None = None
    max_lora_rank: int = 0
    command: tuple[str, ...] = ()
    server_args: tuple[str, ...] = ()
    startup_timeout_s: float = 600.0
    scaling: Scaling = Scaling()
    context_tokens: int = 0
    probe: LabelRequest | None = None

    def check(self) -> None:
        """Raise InvalidConfig if a value is out of range."""
        for name in ("max_prompt_tokens", "max_requests", "kv_bytes", "startup_timeout_s"):
            if (value := getattr(self, name)) is not None and not value > 0:
                raise InvalidConfig(f"{name} must be positive, got {value}.")
        for name in ("dtype", "quantization"):  # They become arguments of ``vllm serve``.
            if not _PLAIN_WORD.fullmatch(value := getattr(self, name)):
                raise InvalidConfig(f"{name} must be a name that vLLM knows, got {value!r:.100}.")
        if not self.gpus >= 0 or (self.gpus > 1 and self.gpus != self.whole_gpus):
            raise InvalidConfig(
                f"gpus must be a fraction of one GPU or a whole number, got {self.gpus}."
            )
        if self.mode != "generate" and self.max_prompt_tokens < _MIN_PROMPT_TOKENS:
            raise InvalidConfig(
                f"max_prompt_tokens must be at least {_MIN_PROMPT_TOKENS}, got "
                f"{self.max_prompt_tokens}."
            )

    @property
    def is_generator(self) -> bool:
        """True if the model is used only to generate text."""
        return self.mode == "generate" and self.probe is None

    @property
    def whole_gpus(self) -> int:
        """The number of GPUs that a replica runs on."""
        return math.ceil(self.gpus)

    @property
    def flags(self) -> str:
        """The settings that belong to a step's version, in one line.

        Placement, scaling, memory, timeouts and `eager` change a score only by rounding.
        """
        return ", ".join([self.mode, self.dtype, *self.details])

    @property
    def version(self) -> str:
        """The digests of the model's files, and `flags`."""
        return f"{self.digest}+{self.adapter_digest}({self.flags})"

    @property
    def details(self) -> list[str]:
        """The parts of `flags` other than the mode and dtype."""
        parts = [f"{self.max_prompt_tokens} tokens", self.quantization, *self.server_args]
        return [part for part in parts if part]

    @property
    def server(self) -> EngineSettings:
        """The settings of the server, without the fields in which its users may differ."""
        return msgspec.structs.replace(
            self,
            adapter="",
            adapter_revision="",
            adapter_digest="",
            scaling=Scaling(),
            max_prompt_tokens=self.context_tokens or self.max_prompt_tokens,
            context_tokens=0,
            probe=self.probe if self.form else None,
        )

    @property
    def key(self) -> str:
        """A short hash of the settings that identify the server."""
        return _key(self)


@functools.lru_cache(maxsize=1_024)
def _key(settings: EngineSettings) -> str:
    fields = msgspec.to_builtins(settings.server)
    del fields["revision"], fields["startup_timeout_s"]  # The digest identifies the files.
    # Normalize the numbers, so that gpus=1 and gpus=1.0 name the same server.
    canonical = msgspec.convert(fields, EngineSettings)
    return hashlib.sha256(msgspec.msgpack.encode(canonical)).hexdigest()[:12]


def encode_ray_options(options: Mapping[str, Any]) -> str:
    """Return the value of `EngineSettings.ray_options`, or raise `InvalidConfig`."""
    if unknown := options.keys() - _RAY_OPTIONS:
        raise InvalidConfig(
            f"The ray_options of a model must be among {', '.join(_RAY_OPTIONS)}, got "
            f"{', '.join(sorted(unknown))}. Set its GPUs with gpus=."
        )
    try:
        return json.dumps(options, sort_keys=True)
    except TypeError as error:
        raise InvalidConfig(f"ray_options must contain only JSON values: {error}.") from None


class Scores(msgspec.Struct, frozen=True, array_like=True):
    """A model's response.

    Attributes:
        probabilities: For each input, the probability of each label. In mode "embed", its vector.
            In mode "spans", the probability of the second label for each token of the output.
        tokens: The number of tokens read and written.
        engine: The server's release and settings, or its address.
        top_labels: In mode "classify", the server's name for the most probable label of each input.
    """

    probabilities: list[list[float]]
    tokens: int
    engine: str
    top_labels: tuple[str, ...] = ()


def not_ready(message: str, source: str = "vllm") -> VerifierFault:
    """Return the outage of a server that is starting or waiting for a GPU."""
    # AgentRaft runs this server, so the short timeout for a mistyped address does not apply.
    return VerifierFault(FaultKind.BUSY, message, source, _RETRY_AFTER_S, has_answered=True)


def is_not_ready(fault: VerifierFault) -> bool:
    """Return whether a fault that a verifier has just returned is that of `not_ready`."""
    return fault.kind is FaultKind.BUSY and fault.has_answered


class Engines(Protocol):
    """The servers of a process or a cluster. A server starts when it is first needed."""

    async def score(
        self, settings: EngineSettings, inputs: Sequence[Input]
    ) -> Scores | VerifierFault:
        """Score the inputs.

        The caller sets the timeout. Cancellation aborts the request in the server.
        """

    async def chat(
        self, settings: EngineSettings, body: Mapping[str, Any]
    ) -> Mapping[str, Any] | VerifierFault:
        """Like `score`, for a Chat Completions request. `settings` selects the model."""

    async def ready(self, settings: EngineSettings) -> VerifierFault | None:
        """Wait until a model has a server, or return the reason why it cannot start."""

    def outage(self, settings: EngineSettings) -> VerifierFault | None:
        """Return the reason why requests for a model are waiting, if its server is not ready."""
