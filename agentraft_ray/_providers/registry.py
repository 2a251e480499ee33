"""The list of model providers, and their selection from the environment.

Add a new provider to `PROVIDERS`.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import urlsplit

from agentraft_ray._providers.base import OFFICIAL_HOSTS, VLLM, ProviderConfig
from agentraft_ray._providers.models import DEFAULT_MODELS
from agentraft_ray._util.extras import install_command, missing_modules
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import InvalidConfig, VerifierUnavailable

__all__ = [
    "BEDROCK_REGION",
    "LOCAL",
    "MODEL_VARIABLE",
    "PROVIDERS",
    "PROVIDER_VARIABLE",
    "STEP_PROVIDERS",
    "FoundModel",
    "Provider",
    "api_key_for",
    "base_url_in",
    "check_base_url",
    "choose",
    "default_model_problem",
    "find",
    "is_default_server",
    "secrets_of",
]


class Provider(NamedTuple):
    """The requirements for using a model provider.

    Attributes:
        module: The name of its client module in this package.
        package: The SDK that it needs.
        extra: The AgentRaft extra that installs the SDK.
        credentials: Alternative sets of environment variables. One set must be complete.
        ambient: Whether credentials may also come from files or from the machine's role.
    """

    module: str
    package: str
    extra: str
    credentials: tuple[tuple[str, ...], ...]
    ambient: bool = False

    def is_installed(self) -> bool:
        """Return whether the SDK is installed, without importing it."""
        return not missing_modules(self.extra)

    def has_credentials(self, environ: Mapping[str, str]) -> bool:
        """Return whether the environment contains credentials for this provider."""
        return any(all(environ.get(name) for name in names) for names in self.credentials)

    def missing(self, environ: Mapping[str, str], *, has_key: bool = False) -> str:
        """Describe the missing package or credentials, or return "" if none are missing."""
        if not self.is_installed():
            return f"needs the package {self.package}: {self.install_hint()}"
        if not has_key and not self.ambient and not self.has_credentials(environ):
            return (
                "has no credentials: set "
                f"{' or '.join(' and '.join(names) for names in self.credentials)}"
            )
        return ""

    def install_hint(self) -> str:
        """Return the command that installs the provider's SDK."""
        return install_command(self.extra)


# The suffixes of the credential variables whose values are secret.
_SECRET = ("_API_KEY", "_SECRET_ACCESS_KEY", "_BEARER_TOKEN_BEDROCK")

# Providers are listed in the order in which the environment is searched.
PROVIDERS: dict[str, Provider] = {
    "bedrock": Provider(
        "bedrock",
        "boto3",
        "bedrock",
        (
            ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
            ("AWS_PROFILE",),
            ("AWS_BEARER_TOKEN_BEDROCK",),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI",),
        ),
        ambient=True,
    ),
    "openai": Provider("openai", "openai", "openai", (("OPENAI_API_KEY",),)),
    "anthropic": Provider("anthropic", "anthropic", "anthropic", (("ANTHROPIC_API_KEY",),)),
    "gemini": Provider(
        "gemini", "google.genai", "google", (("GOOGLE_API_KEY",), ("GEMINI_API_KEY",))
    ),
}
STEP_PROVIDERS = (*PROVIDERS, VLLM)
"""The providers that the model of an `llm` step can name."""


def split_model(model: str) -> tuple[str, str]:
    """Return the provider in ``provider:name``, or "" if there is none, and the model's own name.

    >>> split_model("openai:qwen3:8b"), split_model("qwen3:8b")
    (('openai', 'qwen3:8b'), ('', 'qwen3:8b'))
    """
    provider, _, name = model.partition(":")
    return (provider, name) if provider in STEP_PROVIDERS and name else ("", model)


def secrets_of(provider: str, environ: Mapping[str, str]) -> list[str]:
    """Return the values of a provider's secret variables in `environ`."""
    known = PROVIDERS.get(provider)
    names = [name for names in known.credentials for name in names] if known is not None else []
    return [environ[name] for name in names if name.endswith(_SECRET) and environ.get(name)]


PROVIDER_VARIABLE = "AGENTRAFT_VERIFIER_PROVIDER"
BEDROCK_SWITCH = "AGENTRAFT_USE_BEDROCK"
"""The variable that enables Bedrock on a machine with implicit credentials, such as a role."""
MODEL_VARIABLE = "AGENTRAFT_VERIFIER_MODEL"
BEDROCK_REGION = "us-east-1"
"""The region that is used if none is configured."""
LOCAL = "local"
"""The provider name for a self-hosted model on vLLM. It is never selected automatically."""

# The names of OpenAI's fine-tuned models and of AWS resources also start with a word and a colon.
_LIKE_PROVIDER = re.compile(r"(?!ft:|arn:)[A-Za-z_-]+:(?!//)")
_RULES_ONLY = ("none", "rules")
_OFF = ("", "0", "false", "no", "off")
_warned: set[str] = set()

# The variables that redirect each provider's SDK.
_URL_VARIABLES = {
    "bedrock": ("AWS_ENDPOINT_URL_BEDROCK_RUNTIME", "AWS_ENDPOINT_URL"),
    "openai": ("OPENAI_BASE_URL",),
    "anthropic": ("ANTHROPIC_BASE_URL",),
    "gemini": ("GOOGLE_GEMINI_BASE_URL",),
}
_DOMAINS = {**OFFICIAL_HOSTS, "bedrock": "amazonaws.com", "gemini": "googleapis.com"}


def base_url_in(provider: str, environ: Mapping[str, str]) -> str | None:
    """Return the OpenAI or Anthropic base URL that `environ` sets, or None.

    The endpoints of Bedrock and Gemini are left to their SDKs, which also consult profiles and
    other settings.
    """
    return _url_in(provider, environ) if provider in OFFICIAL_HOSTS else None


def check_base_url(url: object) -> None:
    """Reject an invalid URL, which an SDK might replace with the provider's own address."""
    if not isinstance(url, str) or not re.match(r"https?://[^/\s]", url, re.IGNORECASE):
        # The value is not shown, because a URL can contain a password.
        raise InvalidConfig(
            "base_url must be a URL that starts with http:// or https://. To use the provider's "
            "own server, omit it."
        )


def server_address(url: str) -> str:
    """Return the part of a URL that identifies a server, without the parts that can hold a key."""
    parts = urlsplit(url)
    return parts.netloc.rpartition("@")[2] + parts.path.rstrip("/")


def is_default_server(config: ProviderConfig, environ: Mapping[str, str]) -> bool:
    """Return whether requests go to the server that the credentials in `environ` are for.

    That is the provider's own server, unless `environ` redirects the provider's SDK.
    """
    if config.base_url is None:
        return True
    if (url := _url_in(config.provider, environ)) is not None:
        return config.base_url.rstrip("/") == url.rstrip("/")
    return _is_official(config.provider, config.base_url)


def _is_official(provider: str, url: str) -> bool:
    return f".{urlsplit(url).hostname}".endswith(f".{_DOMAINS[provider]}")


def default_model_problem(provider: str, environ: Mapping[str, str]) -> str:
    """Return an error message if `environ` redirects a provider to another server, or else ""."""
    url = _url_in(provider, environ) if provider in PROVIDERS else None
    if url is None or _is_official(provider, url):
        return ""
    return (
        f"needs the name of a model, because {' or '.join(_URL_VARIABLES[provider])} selects "
        f"another server: set {MODEL_VARIABLE} or pass model="
    )


def api_key_for(config: ProviderConfig, environ: Mapping[str, str]) -> str | None:
    """Return the key for a provider's SDK, or None if the SDK may find its own credentials."""
    if config.api_key:
        return config.api_key
    has_secret = secrets_of(config.provider, environ) or (
        config.provider == "anthropic" and environ.get("ANTHROPIC_AUTH_TOKEN")
    )
    if is_default_server(config, environ) and (has_secret or not config.is_third_party):
        return None
    return "none"  # Self-hosted servers need no key, but the SDKs require one.


def _url_in(provider: str, environ: Mapping[str, str]) -> str | None:
    return next((environ[name] for name in _URL_VARIABLES[provider] if environ.get(name)), None)


class FoundModel(NamedTuple):
    """A provider, with the model and region if the environment names them."""

    provider: str
    model: str | None = None
    region: str | None = None


def find(environ: Mapping[str, str]) -> FoundModel | None:
    """Return the installed provider that `environ` names or has credentials for, or None.

    See `verifier.detect` for the rules.

    Raises:
        VerifierUnavailable: The environment names a provider that cannot be used.
    """
    forced = _forced_name(environ)
    if forced in _RULES_ONLY:
        return None
    if forced == LOCAL:
        return _found(LOCAL, environ)
    if forced:
        _check_forced(forced, environ)
        return _found(forced, environ)
    name = _first_with_credentials(environ)
    if name is None:
        return None
    if not PROVIDERS[name].is_installed():
        _warn_not_installed(name)
        return None
    found = _found(name, environ)
    if not found.model and (problem := default_model_problem(name, environ)):
        warn_once(f"Outputs are verified by rules only. The {name} verifier {problem}.")
        return None
    _warn_about_destination(found, environ)
    return found


def choose(environ: Mapping[str, str]) -> FoundModel:
    """Return the provider that `environ` selects, whether or not its SDK is installed.

    Raises:
        VerifierUnavailable: The environment selects no provider.
    """
    forced = _forced_name(environ)
    if forced in PROVIDERS:
        name = forced
    elif forced:
        name = None
    else:
        name = _first_with_credentials(environ)
    if name is None:
        known = ", ".join(PROVIDERS)
        raise VerifierUnavailable(
            f"No model provider is configured. Pass provider= ({known}) or complete_fn=, or set "
            f"{PROVIDER_VARIABLE}."
        )
    return _found(name, environ)


def judge_model(provider: str | None, model: str | None) -> tuple[str | None, str | None]:
    """Return the provider and the own name of a judge. Either is None if nothing names it.

    Raises:
        InvalidConfig: The outputs could reach a provider that the model's name does not mean.
    """
    named, name = split_model(model or "")
    if VLLM in (named, provider):
        raise InvalidConfig(
            f"The judge's provider must be one of {', '.join(PROVIDERS)}, got {VLLM!r}. For a "
            f"model that AgentRaft runs, use VLLMVerifier({name!r}), which shares the server of "
            "llm()."
        )
    if named and provider not in (None, named):
        raise InvalidConfig(
            f"The judge's model must belong to its provider {provider!r}, got {model!r}. Name only "
            "one provider."
        )
    if not (named or provider) and _LIKE_PROVIDER.match(name):
        raise InvalidConfig(
            f"The judge's model must be 'provider:name' with one of {', '.join(PROVIDERS)}, got "
            f"{model!r}. For a compatible server, write 'openai:{model}'."
        )
    return named or provider, name or None


def _forced_name(environ: Mapping[str, str]) -> str:
    forced = environ.get(PROVIDER_VARIABLE, "").strip().casefold()
    return forced or judge_model(None, environ.get(MODEL_VARIABLE, "").strip())[0] or ""


def _first_with_credentials(environ: Mapping[str, str]) -> str | None:
    """Return the first provider with credentials, preferring one whose SDK is installed."""
    is_on = environ.get(BEDROCK_SWITCH, "").strip().casefold() not in _OFF
    named = [
        name
        for name, provider in PROVIDERS.items()
        if provider.has_credentials(environ) or (name == "bedrock" and is_on)
    ]
    return next((name for name in named if PROVIDERS[name].is_installed()), next(iter(named), None))


def _found(name: str, environ: Mapping[str, str]) -> FoundModel:
    region = (
        (environ.get("AWS_REGION") or environ.get("AWS_DEFAULT_REGION") or None)
        if name == "bedrock"
        else None
    )
    _, model = judge_model(name, environ.get(MODEL_VARIABLE, "").strip())
    return FoundModel(name, model, region)


def _check_forced(name: str, environ: Mapping[str, str]) -> None:
    """Raise VerifierUnavailable if the provider named in the environment cannot be used."""
    setting = f"{PROVIDER_VARIABLE}={name}"
    provider = PROVIDERS.get(name)
    if provider is None:
        problem = (
            f"is unknown: use one of {', '.join(PROVIDERS)}, local for your own model, or "
            "none for rules only"
        )
    else:
        problem = provider.missing(environ, has_key=base_url_in(name, environ) is not None)
        if not problem and not _found(name, environ).model:
            problem = default_model_problem(name, environ)
    if not problem:
        return
    raise VerifierUnavailable(f"{setting} {problem}", provider=name)


def _warn_about_destination(found: FoundModel, environ: Mapping[str, str]) -> None:
    """Warn once per destination that outputs go to an automatically selected provider."""
    model = found.model or DEFAULT_MODELS[found.provider]
    destination = f"{found.provider} (model {model}, {_location(found, model, environ)})"
    warn_once(
        f"No verifier was specified, and credentials for {found.provider} are in the environment. "
        f"Task inputs, step outputs and tool calls will be sent to {destination} for verification. "
        f"To keep them local, set {PROVIDER_VARIABLE}=none or pass verifier= to wrap(). To accept "
        f"this and hide the warning, set {PROVIDER_VARIABLE}={found.provider}."
    )


def _location(found: FoundModel, model: str, environ: Mapping[str, str]) -> str:
    host = urlsplit(_url_in(found.provider, environ) or "").netloc.rpartition("@")[
        2
    ] or OFFICIAL_HOSTS.get(found.provider)
    region = "region chosen by the provider"
    if found.provider == "bedrock":
        region = f"region {found.region or _configured_aws_region()}"
        if model.startswith("global."):
            region += ", from which this model's requests may be routed to any AWS region"
    return f"host {host}, {region}" if host else region


def _configured_aws_region() -> str:
    """Return the AWS profile's region, or us-east-1 if it has none."""
    from botocore.exceptions import BotoCoreError  # noqa: PLC0415 - optional dependency
    from botocore.session import get_session  # noqa: PLC0415

    try:
        return str(get_session().get_config_variable("region") or BEDROCK_REGION)
    except BotoCoreError:  # the first request reports a missing profile
        return "unknown"


def _warn_not_installed(name: str) -> None:
    if name in _warned:
        return
    _warned.add(name)
    provider = PROVIDERS[name]
    warnings.warn(
        f"Credentials for {name} are set but the package {provider.package} is missing, so "
        f"outputs are verified by rules only. Run {provider.install_hint()}, or set "
        f"{PROVIDER_VARIABLE}=none to hide this warning.",
        RuntimeWarning,
        stacklevel=5,
    )
