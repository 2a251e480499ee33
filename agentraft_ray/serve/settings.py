"""The settings of a server: where it listens, what may be run through it, and the limits of a client."""

from __future__ import annotations

import ipaddress
from pathlib import Path
from typing import Any, ClassVar

from pydantic import BaseModel, ConfigDict, Field, SecretStr, field_validator
from pydantic_settings import SettingsConfigDict

from agentraft_ray.cluster.pipeline_references import budget_of
from agentraft_ray.cluster.settings import LayeredSettings
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import OnBreakerOpen, OnUndecided, RetryPolicy
from agentraft_ray.runtime.compiled_pipeline import RunSettings
from agentraft_ray.serve.auth import Tokens, new_token, read_tokens

__all__ = ["PipelineSettings", "ServeSettings", "is_loopback", "refuse_open_door", "tokens_of", "with_token"]


class PipelineSettings(BaseModel):
    """A pipeline that may be submitted: where it is imported from, and the settings of `wrap` for its runs."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    path: str
    verifier: str = ""
    max_retries: int = Field(2, ge=0)
    failure_threshold: int = Field(5, ge=1)
    cooldown_seconds: float = Field(30.0, ge=0)
    on_breaker_open: OnBreakerOpen = "park"
    outage_timeout_s: float = Field(900.0, ge=0)
    on_undecided: OnUndecided | None = None
    require_model: bool = False
    keep_rejected: bool = False
    budget: dict[str, float] = {}

    def run_settings(self) -> RunSettings:
        """As `wrap` has them. Raises InvalidConfig."""
        return RunSettings(
            retry=RetryPolicy(max_retries=self.max_retries),
            failure_threshold=self.failure_threshold,
            cooldown_seconds=self.cooldown_seconds,
            on_breaker_open=self.on_breaker_open,
            outage_timeout_s=self.outage_timeout_s,
            on_undecided=self.on_undecided,
            budget=budget_of(self.budget),
            require_model=self.require_model,
            keep_rejected=self.keep_rejected,
        )


class ServeSettings(LayeredSettings):
    """Each can be given as an argument, as ``AGENTRAFT_SERVE_PORT=8700``, under ``[serve]`` in ``agentraft.toml``, or under
    ``[tool.agentraft.serve]`` in ``pyproject.toml``; the first of these wins."""

    model_config = SettingsConfigDict(env_prefix="AGENTRAFT_SERVE_", extra="forbid", frozen=True)
    table: ClassVar[str] = "serve"
    what: ClassVar[str] = "server settings"

    host: str = Field("127.0.0.1", description="where to listen; beyond loopback only with tokens of your own")
    port: int = Field(8700, ge=0, le=65535, description="the port; 0 takes one that is free")
    pipelines: dict[str, PipelineSettings] = Field(
        {}, description="what may be submitted: a name for each 'package.module:attribute', or a list of these; nothing else is imported"
    )
    tokens_file: Path | None = Field(None, description="a file with a line 'NAME SCOPES SHA256' for every token")
    tokens: SecretStr | None = Field(None, description="such lines, separated by ';', instead of a file")
    allowed_hosts: tuple[str, ...] = Field(
        (), description="names under which the API is reached besides its own (Host headers); () = any, with tokens of your own"
    )
    proxy_token: str = Field("", description="the name of the token with which a proxy that signs people in asks for them")
    proxy_header: str = Field("X-Forwarded-User", description="where that proxy says who asks")
    approvers: int | str = Field(1, description="how many people must approve, or 'module:function', which says so for each approval")
    calibrations: tuple[Path, ...] = Field((), description="calibration files; the verifiers that they are of are shown with their recall")
    cases: Path | None = Field(None, description="a file of `agentraft verifier logs`; people label its doubtful outputs in the monitor")
    max_connections: int = Field(2_000, ge=1, description="of all clients, at a time; never more than half of the files that may be open")
    client_timeout_s: float = Field(10.0, gt=0, description="for a request that does not arrive, or an answer that is not read")
    max_body_bytes: int = Field(1024 * 1024, ge=1, description="of one request")
    body_s: float = Field(30.0, gt=0, description="how long a request may take to arrive")
    requests_per_s: float = Field(100.0, gt=0, description="of one client, in the long run")
    requests_burst: int = Field(200, ge=1, description="of one client, at once")
    max_streams: int = Field(1_000, ge=1, description="event streams that are open at a time")
    heartbeat_s: float = Field(15.0, gt=0, description="a silent event stream says that it is still there")
    max_runs: int = Field(20_000, ge=1, description="runs that are driven here at a time; further submissions are put off")
    adopt_s: float = Field(15.0, gt=0, description="how often runs without an owner are found and resumed")

    @field_validator("pipelines", mode="before")
    @classmethod
    def _by_name(cls, given: Any) -> Any:
        if isinstance(given, (list, tuple)):
            return {path: {"path": path} for path in given}
        if isinstance(given, dict):
            return {name: {"path": one} if isinstance(one, str) else one for name, one in given.items()}
        return given


def tokens_of(settings: ServeSettings) -> Tokens:
    """The tokens that the settings name. Raises InvalidConfig, also where they name two places: one of them may hold revoked tokens."""
    if settings.tokens is not None and settings.tokens_file is not None:
        raise InvalidConfig(f"tokens come from the file {settings.tokens_file} or from AGENTRAFT_SERVE_TOKENS, not both; unset one of them")
    if settings.tokens is not None:
        return read_tokens(settings.tokens.get_secret_value().replace(";", "\n"), "AGENTRAFT_SERVE_TOKENS")
    if settings.tokens_file is None:
        return Tokens(())
    try:
        return read_tokens(settings.tokens_file.read_text(), str(settings.tokens_file))
    except OSError as error:
        raise InvalidConfig(f"the file of tokens {settings.tokens_file} cannot be read: {error.strerror}") from None


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach a server that listens there."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def refuse_open_door(host: str, tokens: Tokens) -> None:
    """Raise InvalidConfig for a server without authentication beyond loopback. On one machine, too, there are other users, and programs of
    theirs."""
    if not tokens:
        raise InvalidConfig(
            f"a server on {host} would obey anyone: make a token with `agentraft serve --new-token NAME` and name its "
            "file by --tokens-file, or run `agentraft serve` on 127.0.0.1, which makes one by itself"
        )


def with_token(settings: ServeSettings) -> tuple[ServeSettings, str]:
    """The settings of a server that is about to start, and the token that was made for it: "" where they name tokens.

    Only a server on loopback gets one, and it answers only to its own names. Raises InvalidConfig.
    """
    tokens = tokens_of(settings)
    if tokens or not is_loopback(settings.host):
        refuse_open_door(settings.host, tokens)
        return settings, ""
    secret, line = new_token("local")
    names = (settings.host, *settings.allowed_hosts)
    return settings.model_copy(update={"tokens": SecretStr(line), "allowed_hosts": names}), secret
