"""A model that scores inputs: its identity, and the routing of its requests."""

import math
import time
from collections.abc import Sequence
from urllib.parse import urlsplit

from agentraft_ray._providers.connections import current_verdict_scope, has_fleet
from agentraft_ray._providers.limited_calls import model_names
from agentraft_ray._serving.model_files import ModelFiles
from agentraft_ray._serving.settings import EngineSettings, Input, Scores
from agentraft_ray._serving.vllm.client import ServerClient
from agentraft_ray._serving.vllm.server import ask_engines, current_engines, local_engines, probe
from agentraft_ray._util.extras import describe_missing
from agentraft_ray.errors import InvalidConfig, MissingExtra
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_SOURCE = "vllm"
_TIME_SHARE = 0.9  # A fault must arrive before the caller's own timeout, which names no cause.


class ServedModel:
    """A model on a vLLM server that AgentRaft runs. Subclasses reach a model in other ways.

    Attributes:
        files: The validated files.
        settings: The settings of the model's server.
    """

    source = _SOURCE  # The start of the model's name.

    def __init__(self, files: ModelFiles, settings: EngineSettings) -> None:
        self.files = files
        self.settings = settings

    @property
    def name(self) -> str:
        """The model's name, with the digests of its weights."""
        digests = "+".join(
            digest[:12] for digest in (self.settings.digest, self.settings.adapter_digest) if digest
        )
        name = f"{self.source}:{self.files.name}"
        return f"{name}@{digests}" if digests else name

    @property
    def flags(self) -> str:
        """The settings that belong to a step's version, which exclude the server's location."""
        return self.settings.flags

    def engines(self) -> tuple[EngineSettings, ...]:
        """Return the server's settings if AgentRaft runs it, or else an empty tuple."""
        return (self.settings,)

    def missing(self, user: str) -> str:
        """Describe the packages that `user`, the subject of the message, lacks. Or return ""."""
        if has_fleet():
            return ""  # The replica checks its own node.
        if self.settings.command:
            return describe_missing(user, "vllm-client")
        if message := describe_missing(user, "vllm"):
            return (
                f"{message} (for a machine without a GPU see docs/how-to/vllm.md), or pass "
                "base_url="
            )
        return ""

    async def start(self) -> None:
        """Start the server and wait for it, instead of at the first request.

        Raises:
            InvalidConfig: The server cannot start, or cannot load the adapter.
        """
        for settings in self.engines():
            if (fault := await probe(current_engines(), settings)) is not None:
                raise InvalidConfig(fault.message)

    def close(self) -> None:
        """Stop this process's server for all models that share it.

        The server also stops when the process exits.
        """
        for settings in self.engines():
            local_engines().close(settings)

    async def score(self, inputs: Sequence[Input], timeout_s: float) -> Scores | VerifierFault:
        """Return one result for every input, or a fault."""
        scope = current_verdict_scope()
        with scope.waiting():
            sending = self._send(inputs, timeout_s * _TIME_SHARE)
            result = await scope.connections.gathering.run(sending)
        flaw = self._flaw(result, len(inputs)) if isinstance(result, Scores) else ""
        return VerifierFault(FaultKind.MALFORMED, flaw, _SOURCE) if flaw else result

    async def _send(self, inputs: Sequence[Input], timeout_s: float) -> Scores | VerifierFault:
        return await ask_engines(
            self.settings, lambda engines: engines.score(self.settings, inputs), timeout_s
        )

    def _flaw(self, scores: Scores, count: int) -> str:
        rows = scores.probabilities
        if len(rows) != count:
            return f"the server returned {len(rows)} results for {count} inputs"
        size = self.files.vector_size
        if size and not all(len(row) == size and math.isfinite(sum(row)) for row in rows):
            return f"the model must return vectors of {size} finite numbers"
        return ""


class RemoteModel(ServedModel):
    """A model on a vLLM server that the user runs.

    Args:
        files: The validated files.
        settings: The mode and limits of the requests.
        base_url: The server's address.
        served_name: The server's name for the model.
        is_alias: Whether the user has chosen `served_name`, which then counts for a step's version.
        api_key: The server's API key.
        limits: The limits on the requests.
    """

    def __init__(
        self,
        files: ModelFiles,
        settings: EngineSettings,
        base_url: str,
        served_name: str,
        *,
        is_alias: bool,
        api_key: str | None,
        limits: ProviderLimits | None,
    ) -> None:
        super().__init__(files, settings)
        self._base_url = _checked_url(base_url)
        self._served_name = served_name
        self._is_alias = is_alias
        self._api_key = api_key
        self._limits = limits or ProviderLimits(max_connections=settings.max_requests)

    @property
    def flags(self) -> str:
        if self._is_alias:
            return f"{self.settings.flags}, served as {self._served_name}"
        return self.settings.flags

    def engines(self) -> tuple[EngineSettings, ...]:
        return ()

    def missing(self, user: str) -> str:
        return describe_missing(user, "vllm-client")

    async def _send(self, inputs: Sequence[Input], timeout_s: float) -> Scores | VerifierFault:
        """Score the inputs, with rate limits and a circuit breaker."""
        connections = current_verdict_scope().connections
        started = time.monotonic()
        host = urlsplit(self._base_url).netloc.rpartition("@")[2]
        endpoint = f"vllm:{self._served_name}@{host}"

        async def connect() -> ServerClient:
            return await ServerClient.open(
                self._base_url,
                f"vllm:{host}",
                api_key=self._api_key,
                connect_timeout_s=self._limits.connect_timeout_s,
            )

        try:
            client = await connections.client((_SOURCE, self._base_url, self._api_key), connect)
        except MissingExtra as error:
            return VerifierFault(FaultKind.UNAVAILABLE, str(error), endpoint)
        assert isinstance(client, ServerClient)

        # The endpoint enforces the timeout.
        async def send(_timeout_s: float) -> Scores | VerifierFault:
            return await client.score(self._served_name, self.settings, inputs, f"vllm-at-{host}")

        names = model_names("vllm", self._served_name, self._base_url)
        left_s = max(0.0, timeout_s - (time.monotonic() - started))
        return await connections.endpoint(endpoint, self._limits).ask(
            connections.guard, send, left_s, names
        )


def _checked_url(base_url: str) -> str:
    parts = urlsplit(base_url)
    if parts.scheme not in ("http", "https") or not parts.netloc:
        raise InvalidConfig(f"base_url must be an http:// or https:// address, got {base_url!r}.")
    return base_url.rstrip("/").removesuffix("/v1")
