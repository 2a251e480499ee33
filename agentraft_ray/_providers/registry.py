"""The table of model providers. CONTRIBUTING.md describes how to add one.

Default models and the traits of models are named only here. An unknown model gets the traits of the
newest related models.

Other code branches on the format of a provider's API instead of its name, except for Bedrock's
regions and model ids.
"""

import re
from collections import ChainMap
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from urllib.parse import urlsplit

from agentraft_ray._providers.models import FileLimits, Mechanism, ModelTraits, Thinking
from agentraft_ray._providers.responses import Wire
from agentraft_ray._util.extras import install_command, is_installed
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline._prompt import OPENAI_DECISIONS, SYSTEM_ONE

__all__ = [
    "BEDROCK_REGION",
    "DECISION_PROVIDERS",
    "DEFAULT_MODELS",
    "HOSTED_PROVIDERS",
    "OPENAI_DECISIONS",
    "PROVIDERS",
    "STEP_PROVIDERS",
    "SYSTEM_ONE",
    "VLLM",
    "Provider",
    "base_url_in",
    "check_base_url",
    "secrets_of",
    "server_address",
    "split_model",
    "traits_of",
]

VLLM = "vllm"
"""The provider of the generators that AgentRaft runs itself. It has no SDK and no credentials."""

BEDROCK_REGION = "us-east-1"
"""The region that is used if none is configured."""

# The suffixes of the secret variables of an `ambient` provider, whose others name a role or a file.
_SECRET = ("_KEY", "_TOKEN", "_TOKEN_BEDROCK")

_SCHEMA = ModelTraits(Mechanism.SCHEMA)
_STRICT_TOOL = ModelTraits(Mechanism.STRICT_TOOL)
_TOOL = ModelTraits(Mechanism.TOOL)
_PROMPT = ModelTraits(Mechanism.PROMPT)

_USUAL_FILE_LIMITS = FileLimits()
_Traits = tuple[tuple[str, ModelTraits], ...]


@dataclass(frozen=True, kw_only=True)
class Provider:
    """A hosted API for models.

    Attributes:
        module: The module in this package whose `open_client` creates the client.
        api: The format of the requests and responses.
        package: The SDK that the client needs.
        extra: The AgentRaft extra that installs the SDK.
        credentials: Alternative sets of environment variables. One set must be complete.
        other_secrets: Further variables with a key that the SDK reads.
        ambient: Whether credentials may also come from files or from the machine's role.
        domain: The domain of the provider's own servers. Only they, and the server in
            `url_variables`, receive the credentials of the environment.
        url_variables: The environment variables that select another server.
        url: The provider's address, if the SDK belongs to another provider. The SDK then receives
            this address and this provider's key, instead of reading its own variables.
        sdk_finds_server: Whether the SDK selects the server, also from profiles and regions.
            Otherwise, a server outside `domain` counts as a compatible server of a third party.
        default_model: The model of a judge that names none. A small, cheap model is enough,
            because a verdict is short. Bedrock's prefix is replaced to suit the region.
        first_default_model: The `default_model` of release 0.7, if it has changed since. It stays
            in the identity of a judge that names no model, so that open batches continue.
        traits: Patterns of model names with their request options. The first match wins, and the
            last pattern must be "", which matches every name.
        compatible_traits: The same for the servers of third parties, if they differ.
        marked_models: A pattern of the names of the models that may accept marks for the prompt
            cache, or "" if no model does.
        limits_cache_reads: Whether reads from the prompt cache count towards the provider's limit
            on tokens per minute.
        file_limits: The limits on the files of a request. Where models differ, the higher limits.
        jobs: The module in this package whose `JOB_API` is a `JobApi`, or "" without batch jobs.
    """

    module: str
    api: Wire
    package: str
    extra: str
    credentials: tuple[tuple[str, ...], ...]
    other_secrets: tuple[str, ...] = ()
    ambient: bool = False
    domain: str
    url_variables: tuple[str, ...]
    url: str = ""
    sdk_finds_server: bool = False
    default_model: str
    first_default_model: str = ""
    traits: _Traits = (("", _SCHEMA),)
    compatible_traits: _Traits = ()
    marked_models: str = ""
    limits_cache_reads: bool = True
    file_limits: FileLimits = _USUAL_FILE_LIMITS
    jobs: str = ""

    @property
    def host(self) -> str:
        """The provider's own host, or "" if the SDK selects one."""
        return "" if self.sdk_finds_server else self.domain

    def owns(self, url: str) -> bool:
        """Return whether a URL belongs to the provider's own servers."""
        return f".{urlsplit(url).hostname}".endswith(f".{self.domain}")

    def url_in(self, environ: Mapping[str, str]) -> str | None:
        """Return the URL to which `environ` redirects the provider, or None."""
        return next((environ[name] for name in self.url_variables if environ.get(name)), None)

    def is_installed(self) -> bool:
        """Return whether the SDK is installed, without importing it."""
        return is_installed(self.package)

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


# These models reject a request that disables thinking.
_THINKING_CLAUDE = r"fable|mythos|(?:opus|sonnet)-(?:5-[5-9]|[6-9])(?!\d)"

# Newer models reject a temperature with status 400, or ignore it.
_ANTHROPIC_TRAITS = (
    (r"claude-(?:2|instant|3|(?:opus|sonnet)-4(?:-0|-1)?(?:-\d{8})?$|4-)", _TOOL),
    (r"(?:haiku|sonnet|opus)-4-[56](?!\d)", _SCHEMA),
    (r"opus-4-|mythos-preview", _SCHEMA._replace(temperature=False)),
    (_THINKING_CLAUDE, _SCHEMA._replace(thinking=Thinking.LEAST, temperature=False)),
    ("", _SCHEMA._replace(thinking=Thinking.OFF, temperature=False)),
)
_BEDROCK_TRAITS = (
    (r"claude-(?:v2|instant|3|(?:opus|sonnet)-4(?:-1)?-\d{8})", _TOOL),
    (r"claude-(?:haiku|sonnet|opus)-4-[56](?!\d)", _SCHEMA),
    (r"claude-opus-4-", _STRICT_TOOL._replace(temperature=False)),
    (
        rf"claude-(?:{_THINKING_CLAUDE})",
        _SCHEMA._replace(thinking=Thinking.LEAST, temperature=False),
    ),
    (r"claude", _SCHEMA._replace(thinking=Thinking.OFF, temperature=False)),
    (r"amazon\.nova", _TOOL),
    (
        (
            r"amazon\.titan|cohere\.command-(?:text|light)|ai21\.j2|mistral-7b-instruct|"
            r"mixtral-8x7b"
        ),
        _PROMPT._replace(system=False),
    ),
    (r"mistral-(?:large|small)-24\d\d|pixtral", _TOOL),
    (r"mistral\.(?:mistral-large-3|ministral|magistral|voxtral|devstral)", _SCHEMA),
    (r"openai\.gpt-oss", _SCHEMA),
    (r"openai\.gpt", _SCHEMA._replace(temperature=False)),
    (
        r"qwen\.qwen3|deepseek\.v3|google\.gemma-3|nvidia\.nemotron|minimax|moonshot|zai\.",
        _SCHEMA,
    ),
    ("", _PROMPT),  # Llama, Cohere, AI21, DeepSeek R1: Converse cannot make these call a tool
)
_OPENAI_TRAITS = (
    (r"(?:^|/)gpt-(?:3|4)|chatgpt", ModelTraits(Mechanism.SCHEMA, new_limit=True)),
    (
        r"(?:^|/)gpt-5(?:-|$)",
        ModelTraits(Mechanism.SCHEMA, Thinking.LEAST, temperature=False, new_limit=True),
    ),
    (
        r"(?:^|/)gpt-(?:[5-9]|\d\d)",
        ModelTraits(Mechanism.SCHEMA, Thinking.OFF, temperature=False, new_limit=True),
    ),
    (r"(?:^|/)o\d", ModelTraits(Mechanism.SCHEMA, Thinking.LOW, temperature=False, new_limit=True)),
    ("", ModelTraits(Mechanism.SCHEMA, new_limit=True)),
)
_GEMINI_TRAITS = (
    (r"gemini-[12](?:\.0|\.1|-|$)|gemini-1\.5|gemma", _SCHEMA),
    (r"gemini-2\.5-pro", _SCHEMA._replace(thinking=Thinking.LEAST)),
    (r"gemini-2\.5", _SCHEMA._replace(thinking=Thinking.OFF)),
    ("", _SCHEMA._replace(thinking=Thinking.LEAST, temperature=False)),
)
# vLLM, Ollama and gateways. Only OpenAI's reasoning models require max_completion_tokens, which
# Ollama ignores. Ollama's models are often aliased to the names of older OpenAI models.
_COMPATIBLE_TRAITS = (
    *(row for row in _OPENAI_TRAITS if not row[1].temperature),
    ("", _SCHEMA._replace(thinking=Thinking.OFF, template_options=True)),
)

# The environment is searched in this order. The default models were current in January 2027.
PROVIDERS: dict[str, Provider] = {
    "bedrock": Provider(
        module="bedrock",
        api="converse",
        package="boto3",
        extra="bedrock",
        credentials=(
            ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
            ("AWS_PROFILE",),
            ("AWS_BEARER_TOKEN_BEDROCK",),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI",),
        ),
        ambient=True,
        domain="amazonaws.com",
        url_variables=("AWS_ENDPOINT_URL_BEDROCK_RUNTIME", "AWS_ENDPOINT_URL"),
        sdk_finds_server=True,
        default_model="us.anthropic.claude-haiku-5-5",
        first_default_model="global.anthropic.claude-haiku-4-5-20251001-v1:0",
        traits=_BEDROCK_TRAITS,
        # An id without a vendor, such as the ARN of an inference profile, may stand for any model.
        marked_models=r"claude-(?:3-7|3-5-haiku|[a-z]+-(?:[4-9]|\d\d))|amazon\.nova|^[^.]*$",
        limits_cache_reads=False,
        file_limits=FileLimits(18_750_000, pages=100, images=20, pdfs=5),
    ),
    "openai": Provider(
        module="openai",
        api="openai_chat",
        package="openai",
        extra="openai",
        credentials=(("OPENAI_API_KEY",),),
        domain="api.openai.com",
        url_variables=("OPENAI_BASE_URL",),
        default_model="gpt-6-luna",
        traits=_OPENAI_TRAITS,
        compatible_traits=_COMPATIBLE_TRAITS,
        # Earlier models cache without marks. Azure calls GPT-3.5 "gpt-35".
        marked_models=r"(?:^|/|^ft:)gpt-(?:5\.(?:[6-9]|\d\d)|[6-9]|1\d)",
        jobs="openai_jobs",
    ),
    "anthropic": Provider(
        module="anthropic",
        api="anthropic",
        package="anthropic",
        extra="anthropic",
        credentials=(("ANTHROPIC_API_KEY",),),
        other_secrets=("ANTHROPIC_AUTH_TOKEN",),
        domain="api.anthropic.com",
        url_variables=("ANTHROPIC_BASE_URL",),
        default_model="claude-haiku-5-5",
        traits=_ANTHROPIC_TRAITS,
        marked_models=".",  # A gateway may give Claude any name.
        limits_cache_reads=False,
        file_limits=FileLimits(24_000_000, pages=600, images=600),
        jobs="anthropic_jobs",
    ),
    "gemini": Provider(
        module="gemini",
        api="gemini",
        package="google.genai",
        extra="google",
        credentials=(("GOOGLE_API_KEY",), ("GEMINI_API_KEY",)),
        domain="googleapis.com",
        url_variables=("GOOGLE_GEMINI_BASE_URL",),
        sdk_finds_server=True,
        default_model="gemini-3.5-flash-lite",
        traits=_GEMINI_TRAITS,
    ),
}

DEFAULT_MODELS: dict[str, str] = {name: it.default_model for name, it in PROVIDERS.items()}
"""The default model of each provider, by provider name."""

DECISION_PROVIDERS: dict[str, Provider] = {
    SYSTEM_ONE: Provider(
        module="decisions",
        api="decisions",
        package="openai",
        extra="openai",
        credentials=(("TYPESAFE_API_KEY",),),
        domain="api.typesafe.ai",
        url_variables=("TYPESAFE_BASE_URL",),
        url="https://api.typesafe.ai/v1",
        default_model="",
    ),
    OPENAI_DECISIONS: replace(PROVIDERS["openai"], module="decisions", api="decisions", jobs=""),
}
"""The APIs of models that answer typed questions with probabilities, and write no text."""

HOSTED_PROVIDERS = ChainMap(PROVIDERS, DECISION_PROVIDERS)
"""Both kinds of providers."""

STEP_PROVIDERS = (*PROVIDERS, VLLM, *DECISION_PROVIDERS)
"""The providers that the model of an `llm` step can name."""


def split_model(model: str) -> tuple[str, str]:
    """Return the provider in ``provider:name``, or "" if there is none, and the model's own name.

    >>> split_model("openai:qwen3:8b"), split_model("qwen3:8b")
    (('openai', 'qwen3:8b'), ('', 'qwen3:8b'))
    """
    provider, _, name = model.partition(":")
    return (provider, name) if provider in STEP_PROVIDERS and name else ("", model)


@lru_cache(maxsize=1024)
def traits_of(provider: str, model: str, *, compatible: bool = False) -> ModelTraits:
    """Return the request options for a model.

    `compatible` means that a third-party server implements the provider's protocol.
    """
    if provider == VLLM:
        return _SCHEMA
    known = PROVIDERS[provider]
    rows = known.compatible_traits if compatible and known.compatible_traits else known.traits
    found = next(traits for pattern, traits in rows if not pattern or re.search(pattern, model))
    accepts_marks = bool(known.marked_models and re.search(known.marked_models, model))
    return found._replace(accepts_marks=accepts_marks)


def secrets_of(provider: str, environ: Mapping[str, str]) -> list[str]:
    """Return the values of a provider's secret variables in `environ`."""
    if (known := HOSTED_PROVIDERS.get(provider)) is None:
        return []
    names = [name for names in (*known.credentials, known.other_secrets) for name in names]
    if known.ambient:
        names = [name for name in names if name.endswith(_SECRET)]
    return [environ[name] for name in names if environ.get(name)]


def base_url_in(provider: str, environ: Mapping[str, str]) -> str | None:
    """Return the base URL that `environ` sets, or None, also if the SDK selects the server."""
    known = HOSTED_PROVIDERS.get(provider)
    return None if known is None or known.sdk_finds_server else known.url_in(environ)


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
