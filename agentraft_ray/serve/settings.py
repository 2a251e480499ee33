"""The settings of the HTTP server: its address, pipelines, tokens and client limits."""

import ipaddress
from pathlib import Path
from typing import Any, ClassVar

from pydantic import BaseModel, ConfigDict, Field, SecretStr, field_validator

from agentraft_ray._core.compiler.compiled_pipeline import RunSettings
from agentraft_ray._settings import LayeredSettings
from agentraft_ray._util.text_files import read_text_file
from agentraft_ray.cluster._pipeline_references import with_settings
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import OnBreakerOpen, OnUndecided, Price, RateLimit
from agentraft_ray.serve._auth import Tokens, new_token, read_tokens

__all__ = [
    "PipelineSettings",
    "ServeSettings",
]


class PipelineSettings(BaseModel):
    """The settings of a served pipeline.

    `path` and `verifier` are import paths. The other fields are the arguments of `wrap` with the
    same names.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    path: str
    verifier: str = ""
    max_retries: int = Field(2, ge=0)
    failure_threshold: int | None = Field(None, ge=1)
    cooldown_seconds: float = Field(30.0, ge=0)
    on_breaker_open: OnBreakerOpen = "park"
    outage_timeout_s: float = Field(900.0, ge=0)
    on_undecided: OnUndecided | None = None
    require_model: bool = False
    keep_rejected: bool = False
    budget: dict[str, float] = {}
    prices: dict[str, Price] = {}
    rate_limits: dict[str, RateLimit] = {}

    def run_settings(self, base: RunSettings | None = None) -> RunSettings:
        """Apply the fields that are set here to `base`, or to the defaults of `wrap`.

        Raises:
            InvalidConfig: A setting is invalid.
        """
        given = {name: getattr(self, name) for name in self.model_fields_set - {"path", "verifier"}}
        return with_settings(base or RunSettings(), given)


class ServeSettings(LayeredSettings):
    """The deployment settings of an HTTP server.

    In order of precedence, values come from arguments, environment variables (such as
    ``AGENTRAFT_SERVE_PORT=8700``), ``[serve]`` in ``agentraft.toml``, and
    ``[tool.agentraft.serve]`` in ``pyproject.toml``.
    """

    table: ClassVar[str] = "serve"
    what: ClassVar[str] = "server settings"

    host: str = Field(
        "127.0.0.1",
        description="The address to listen on. Any address other than loopback requires tokens.",
    )
    port: int = Field(
        8700, ge=0, le=65535, description="The port to listen on. 0 selects a free port."
    )
    pipelines: dict[str, PipelineSettings] = Field(
        {},
        description=(
            "The pipelines that clients may submit: a list of 'package.module:attribute' paths, "
            "or a table of them by name."
        ),
    )
    tokens_file: Path | None = Field(
        None, description="A file with one line 'NAME SCOPES SHA256' for each token."
    )
    tokens: SecretStr | None = Field(
        None, description="The lines of a tokens file, separated by ';'. Replaces tokens_file."
    )
    allowed_hosts: tuple[str, ...] = Field(
        (),
        description=(
            "Additional Host headers to accept. If this is empty and tokens are configured, any "
            "host is accepted."
        ),
    )
    proxy_token: str = Field(
        "",
        description="The name of the token with which an authenticating proxy acts for its users.",
    )
    proxy_header: str = Field(
        "X-Forwarded-User", description="The header in which that proxy sends the user's name."
    )
    approvers: int | str = Field(
        1,
        union_mode="left_to_right",  # An environment variable gives the number as text.
        description=(
            "The number of reviewers who must approve, or a 'module:function' that returns it."
        ),
    )
    max_body_bytes: int = Field(
        1024 * 1024, ge=1, description="The maximum size of a request body."
    )
    max_streams: int = Field(1_000, ge=1, description="The maximum number of open event streams.")
    max_runs: int = Field(
        20_000,
        ge=1,
        description=(
            "The maximum number of active runs in this server. Further submissions receive 503."
        ),
    )
    undo_s: float = Field(
        8.0,
        ge=0,
        le=60,
        description="The seconds for which a reviewer can undo a decision in the inbox.",
    )
    adopt_s: float = Field(
        2.0,
        gt=0,
        description="The interval in seconds at which runs without an owner are found and resumed.",
    )

    @field_validator("pipelines", mode="before")
    @classmethod
    def _by_name(cls, given: Any) -> Any:
        if isinstance(given, (list, tuple)):
            return {path: {"path": path} for path in given}
        if isinstance(given, dict):
            return {
                name: {"path": entry} if isinstance(entry, str) else entry
                for name, entry in given.items()
            }
        return given


def load_tokens(settings: ServeSettings) -> Tokens:
    """Load the configured access tokens.

    Raises:
        InvalidConfig: The tokens cannot be read, or both `tokens` and `tokens_file` are set. Using
            both is rejected because one of them may hold revoked tokens.
    """
    if settings.tokens is not None and settings.tokens_file is not None:
        raise InvalidConfig(
            f"Tokens must come from either the file {settings.tokens_file} or "
            "AGENTRAFT_SERVE_TOKENS, not both. Unset one of them."
        )
    if settings.tokens is not None:
        return read_tokens(
            settings.tokens.get_secret_value().replace(";", "\n"), "AGENTRAFT_SERVE_TOKENS"
        )
    if settings.tokens_file is None:
        return Tokens(())
    try:
        return read_tokens(read_text_file(settings.tokens_file), str(settings.tokens_file))
    except OSError as error:
        raise InvalidConfig(
            f"The tokens file {settings.tokens_file} cannot be read: {error.strerror}"
        ) from None


def is_loopback(host: str) -> bool:
    """Return True if `host` is a loopback address, which only this machine can reach."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def require_tokens(host: str, tokens: Tokens) -> None:
    """Check that a server has tokens. Even on loopback, other local users can connect.

    Args:
        host: The address on which the server listens.
        tokens: The server's tokens.

    Raises:
        InvalidConfig: There are no tokens.
    """
    if not tokens:
        raise InvalidConfig(
            f"A server on {host} requires an access token. Create one with `agentraft serve "
            "--new-token NAME` and pass its file with --tokens-file, or run `agentraft serve` on "
            "127.0.0.1, which generates one."
        )


def reject_settings(settings: ServeSettings, server: str, *names: str) -> None:
    """Check that settings which an external server controls have their default values.

    Args:
        settings: The settings.
        server: A description of the external server, for the error message.
        *names: The names of the settings that it controls.

    Raises:
        InvalidConfig: One of the settings differs from its default.
    """
    for name in names:
        if (value := getattr(settings, name)) != ServeSettings.model_fields[name].default:
            raise InvalidConfig(
                f"{name} must be left unset with {server}, got {value!r}. Configure it in that "
                "server instead."
            )


def with_token(settings: ServeSettings) -> tuple[ServeSettings, str]:
    """Generate a token for a loopback server that has none.

    Such a server accepts only its own host names.

    Returns:
        The updated settings and the token, which is "" if tokens were already configured.

    Raises:
        InvalidConfig: The server has no tokens and does not listen on loopback.
    """
    tokens = load_tokens(settings)
    if tokens or not is_loopback(settings.host):
        require_tokens(settings.host, tokens)
        return settings, ""
    secret, line = new_token("local")
    names = (settings.host, *settings.allowed_hosts)
    return settings.model_copy(update={"tokens": SecretStr(line), "allowed_hosts": names}), secret
