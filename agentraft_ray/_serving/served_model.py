"""A model on a vLLM server: its files, its identity and the routing of its requests."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from agentraft_ray._providers.connections import VerdictScope, current_verdict_scope, has_fleet
from agentraft_ray._providers.limited_calls import model_names
from agentraft_ray._serving.model_files import (
    Kind,
    ModelFiles,
    context_tokens,
    label_of,
    open_model,
)
from agentraft_ray._serving.settings import (
    ENCODER_MODES,
    EngineOptions,
    EngineSettings,
    Input,
    Scores,
    encode_ray_options,
)
from agentraft_ray._serving.vllm.client import ServerClient
from agentraft_ray._serving.vllm.command import check_server_args
from agentraft_ray._serving.vllm.server import (
    ask_engines,
    current_engines,
    local_engines,
    probe_inputs,
)
from agentraft_ray._util.extras import describe_missing
from agentraft_ray.errors import InvalidConfig, MissingExtra
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier._prompt import PASS
from agentraft_ray.verifier.vllm._prompts import MAX_WINDOWS, Prompter

__all__ = ["ServedModel", "generator_settings"]

_SOURCE = "vllm"
_DEFAULT_MAX_LORA_RANK = 64
# Such weights fit this share of a 16 GB GPU, even after their conversion to float32.
_SMALL_ENCODER_BYTES = 1024**3
_SMALL_ENCODER_GPUS = 0.25
_SUM_TOLERANCE = 0.02
_TIME_SHARE = 0.9  # A fault must arrive before the caller's own timeout, which names no cause.


class ServedModel:
    """A model on a server that AgentRaft runs or, with `base_url`, on the user's server.

    See `VLLMVerifier` for the arguments.

    Attributes:
        labels: The label of each probability in a response.
        files: The validated files.
        settings: The settings of the model's server.
        form: The prompt format of a known third-party judge, or None.
    """

    source = _SOURCE  # The start of the model's name.

    def __init__(
        self,
        model: str | os.PathLike[str],
        kind: Kind | None,
        options: EngineOptions,
        base_url: str | None = None,
        served_name: str | None = None,
        api_key: str | None = None,
        limits: ProviderLimits | None = None,
    ) -> None:
        self.files = open_model(
            model, kind, options.get("revision", ""), is_remote=base_url is not None
        )
        self.form = self.files.form
        self.labels = (PASS, self.form.error_type.value) if self.form else self.files.labels
        self.settings = _settings(self.files, self.form.name if self.form else "", options)
        self._base_url = "" if base_url is None else _checked_url(base_url)
        self._served_name = served_name or os.fspath(model)
        self._alias = served_name
        self._api_key = api_key
        self._limits = limits or ProviderLimits(max_connections=self.settings.max_requests)

    @property
    def name(self) -> str:
        """The model's name, with the digests of its weights."""
        digests = "+".join(
            digest[:12] for digest in (self.settings.digest, self.settings.adapter_digest) if digest
        )
        name = f"{self.source}:{self.files.name}"
        return f"{name}@{digests}" if digests else name

    @property
    def host(self) -> str:
        """The host and port of the user's server, or "" if AgentRaft runs the server."""
        return urlsplit(self._base_url).netloc.rpartition("@")[2]

    @property
    def flags(self) -> str:
        """The settings that belong to a step's version, which exclude the server's location."""
        if self._base_url and self._alias:
            return f"{self.settings.flags}, served as {self._alias}"
        return self.settings.flags

    def prompter(self, max_windows: int = MAX_WINDOWS) -> Prompter:
        """Return the builder of the model's inputs.

        Raises:
            InvalidConfig: The model was trained on another version of the prompt.
        """
        files = self.files
        settings = self.settings
        prompter = Prompter(
            settings.mode, settings.max_prompt_tokens, files.separator, self.form, max_windows
        )
        if files.trained_prompt not in ("", prompter.version):
            raise InvalidConfig(
                f"{files.name} must be trained on the prompt {prompter.version}, got "
                f"{files.trained_prompt}. Train it again with this release."
            )
        return prompter

    def engines(self) -> tuple[EngineSettings, ...]:
        """Return the server's settings if AgentRaft runs it, or else an empty tuple."""
        return () if self._base_url else (self.settings,)

    def missing(self) -> tuple[str, ...]:
        """Return a message if the vLLM server or client package is not installed."""
        if has_fleet() and not self._base_url:
            return ()  # The replica checks its own node.
        if self._base_url or self.settings.command:
            message = describe_missing(f"The verifier {self.name}", "vllm-client")
            return (message,) if message else ()
        message = describe_missing(f"The verifier {self.name}", "vllm")
        return (
            (f"{message} (for a machine without a GPU see docs/how-to/vllm.md), or pass base_url=",)
            if message
            else ()
        )

    async def start(self) -> None:
        """Start the server and wait for it, instead of at the first request.

        Raises:
            InvalidConfig: The server cannot start, or cannot load the adapter.
        """
        if not self._base_url:
            result = await current_engines().score(self.settings, probe_inputs(self.settings))
            if isinstance(result, VerifierFault):
                raise InvalidConfig(result.message)

    def close(self) -> None:
        """Stop this process's server for all models that share it.

        The server also stops when the process exits.
        """
        if not self._base_url:
            local_engines().close(self.settings)

    async def score(self, inputs: Sequence[Input], timeout_s: float) -> Scores | VerifierFault:
        """Return valid probabilities for every input, or a fault."""
        scope = current_verdict_scope()
        with scope.waiting():
            timeout_s *= _TIME_SHARE
            if self._base_url:
                result = await self._score_remotely(scope, inputs, timeout_s)
            else:
                result = await self._score_on_engine(inputs, timeout_s)
        flaw = self._flaw(result, len(inputs)) if isinstance(result, Scores) else ""
        return VerifierFault(FaultKind.MALFORMED, flaw, _SOURCE) if flaw else result

    async def _score_on_engine(
        self, inputs: Sequence[Input], timeout_s: float
    ) -> Scores | VerifierFault:
        return await ask_engines(
            self.settings, lambda engines: engines.score(self.settings, inputs), timeout_s
        )

    async def _score_remotely(
        self, scope: VerdictScope, inputs: Sequence[Input], timeout_s: float
    ) -> Scores | VerifierFault:
        """Score the inputs on the user's server, with rate limits and a circuit breaker."""
        connections = scope.connections
        started = time.monotonic()
        endpoint = f"vllm:{self._served_name}@{self.host}"

        async def connect() -> ServerClient:
            source = f"vllm:{self.host}"
            timeout_s = self._limits.connect_timeout_s
            return await ServerClient.open(
                self._base_url, source, api_key=self._api_key, connect_timeout_s=timeout_s
            )

        try:
            client = await connections.client((_SOURCE, self._base_url, self._api_key), connect)
        except MissingExtra as error:
            return VerifierFault(FaultKind.UNAVAILABLE, str(error), endpoint)
        assert isinstance(client, ServerClient)

        # The endpoint enforces the timeout.
        async def send(_timeout_s: float) -> Scores | VerifierFault:
            return await client.score(
                self._served_name, self.settings, inputs, f"vllm-at-{self.host}"
            )

        names = model_names("vllm", self._served_name, self._base_url)
        left_s = max(0.0, timeout_s - (time.monotonic() - started))
        return await connections.endpoint(endpoint, self._limits).ask(
            connections.guard, send, left_s, names
        )

    def _flaw(self, scores: Scores, count: int) -> str:
        if len(scores.probabilities) != count:
            return f"the server returned {len(scores.probabilities)} results for {count} inputs"
        if size := self.files.vector_size:
            vectors = scores.probabilities
            is_valid = all(len(row) == size and math.isfinite(sum(row)) for row in vectors)
            return "" if is_valid else f"the model must return vectors of {size} finite numbers"
        for row in scores.probabilities:
            # This comparison also rejects NaN.
            if len(row) != len(self.labels) or not all(0.0 <= share < math.inf for share in row):
                return f"the model must return {len(self.labels)} probabilities, got {row}"
            if abs(sum(row) - 1) > _SUM_TOLERANCE:
                return (
                    f"the model's probabilities must sum to 1, got {sum(row):.3f}. Use a head "
                    "with a softmax."
                )
        for row, named in zip(scores.probabilities, scores.top_labels, strict=False):
            if label_of(named) != label_of(expected := self.labels[row.index(max(row))]):
                return (
                    f"the server returned the label {named} instead of {expected}. Check that it "
                    "serves this model."
                )
        return ""


def generator_settings(address: str, options: EngineOptions) -> EngineSettings:
    """Validate the model of an `llm` step, and return its settings. Raises InvalidConfig."""
    settings = _settings(open_model(address, "generate", options.get("revision", "")), "", options)
    tokens = settings.server.max_prompt_tokens
    return replace(settings, max_prompt_tokens=tokens, context_tokens=0, is_generator=True)


def _option_values(options: EngineOptions) -> dict[str, Any]:
    """Convert the user's options to fields of `EngineSettings`, or raise `InvalidConfig`."""
    if unknown := options.keys() - EngineOptions.__annotations__.keys():
        raise InvalidConfig(
            f"Unknown options: {', '.join(sorted(unknown))}. Valid options are "
            f"{', '.join(EngineOptions.__annotations__)}."
        )
    values: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
    for name in {"command", "server_args"} & values.keys():
        if isinstance(values[name], str | Mapping):
            raise InvalidConfig(f"{name} must be a list of arguments, got {values[name]!r}.")
        values[name] = tuple(map(str, values[name]))
    check_server_args(values.get("server_args", ()))
    if not isinstance(values.get("ray_options", {}), Mapping):
        raise InvalidConfig(f"ray_options must be a dict, got {values['ray_options']!r:.100}.")
    ray_options = dict(values.get("ray_options") or {})
    if "num_gpus" in ray_options and "gpus" not in values:
        values["gpus"] = ray_options.pop("num_gpus")
    values["ray_options"] = encode_ray_options(ray_options)
    try:
        # Without strict mode, a number such as kv_bytes=2e9 becomes an integer.
        typed = msgspec.convert({"model": "", **values}, EngineSettings, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidConfig(f"The model's settings are invalid: {error}.") from None
    return {name: getattr(typed, name) for name in values}


def _settings(files: ModelFiles, form: str, options: EngineOptions) -> EngineSettings:
    given = _option_values(options)
    if given.get("revision") and files.version and not files.version.revision:
        raise InvalidConfig(
            f"revision must only be set for a Hugging Face id, got it for {files.version}. Omit "
            "it, and use the address of that version."
        )
    values = {"max_prompt_tokens": files.max_prompt_tokens, **given}
    if base := files.base:
        values["revision"] = base.revision
        is_small = sum(base.sizes[name] for name in base.weights) <= _SMALL_ENCODER_BYTES
        if is_small and files.kind not in ("classify", "generate"):
            values.setdefault("gpus", _SMALL_ENCODER_GPUS)
    if base and files.kind == "generate" and not form:
        # With these defaults, a generator and all judges of its base model have the same server.
        values.setdefault("max_lora_rank", _DEFAULT_MAX_LORA_RANK)
        context = context_tokens(base.json("config.json"))
        if "max_prompt_tokens" not in given and context > files.max_prompt_tokens:
            values["context_tokens"] = context
    if adapter := files.adapter:
        values = {
            "adapter": adapter.version.address,
            "adapter_revision": adapter.version.revision,
            "adapter_digest": adapter.version.digest,
            "max_lora_rank": _DEFAULT_MAX_LORA_RANK,
            **values,
        }
        if values["max_lora_rank"] < adapter.rank:
            raise InvalidConfig(
                f"max_lora_rank must be at least {adapter.rank} for {adapter.version}, got "
                f"{values['max_lora_rank']}."
            )
    if files.kind in ENCODER_MODES:
        values.setdefault("dtype", "float32")  # The layers were fitted to exact vectors.
    settings = EngineSettings(
        model=files.model, mode=files.kind, form=form, digest=files.digest, **values
    )
    settings.check()
    return settings


def _checked_url(base_url: str) -> str:
    parts = urlsplit(base_url)
    if parts.scheme not in ("http", "https") or not parts.netloc:
        raise InvalidConfig(f"base_url must be an http:// or https:// address, got {base_url!r}.")
    return base_url.rstrip("/").removesuffix("/v1")
