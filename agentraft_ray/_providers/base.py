"""Request settings, reply types, the verdict schema and error mapping for all providers.

The list of providers is in `registry.py`.
"""

import dataclasses
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Protocol
from urllib.parse import urlsplit

from agentraft_ray._files.media_types import Attachment
from agentraft_ray._providers.api_keys import ApiKey, key_source
from agentraft_ray._providers.limited_calls import model_names
from agentraft_ray._providers.models import ModelTraits, Thinking
from agentraft_ray._providers.output_limits import ends_in_loop
from agentraft_ray._providers.registry import HOSTED_PROVIDERS, secrets_of
from agentraft_ray._providers.reply_size import ReplyTooLarge
from agentraft_ray._providers.responses import (
    ModelResponse,
    ModelUsage,
    StopReason,
    Wire,
    interpret,
)
from agentraft_ray._providers.samples import SampledReply, samples_in
from agentraft_ray._util.model_errors import SHARED_CONTEXT_FULL
from agentraft_ray._util.outages import http_response_of, model_fault, outage_of, requested_delay_s
from agentraft_ray._util.tracebacks import brief, masked
from agentraft_ray.errors import ErrorType, InvalidConfig, VerifierUnavailable
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import FaultKind, VerifierFault

__all__ = [
    "MAY_BE_BILLED",
    "VERDICT",
    "VERDICT_SCHEMA",
    "ChatClient",
    "Completion",
    "ProviderConfig",
    "ReplyFormat",
    "StopReason",
    "completion_from",
    "completion_of",
    "fault_of",
    "is_shared_context_full",
    "merge_options",
    "read",
]


_NO_KEY = "none"  # Self-hosted servers need no key, but the SDKs require one.
_MAX_QUICK_TOKENS = 8_192  # NAT gateways drop a connection after four silent minutes or more.
_PROBE_TOKENS = 16  # the lowest output limit that every gateway accepts


@dataclass(frozen=True)
class ReplyFormat:
    """The structure of a reply.

    Attributes:
        schema_json: A JSON Schema of an object, or "" for any text.
        is_strict: Whether every provider's strict mode accepts the schema.
        plain_json: The schema without string formats, or "" if it has none.
    """

    name: str
    purpose: str
    schema_json: str
    is_strict: bool = True
    plain_json: str = ""

    def schema(self, traits: ModelTraits) -> dict[str, Any]:
        """Return the schema for a request with these options."""
        return self._schemas[bool(self.plain_json) and not traits.string_formats]

    @cached_property
    def _schemas(self) -> list[dict[str, Any]]:
        return [json.loads(text) for text in (self.schema_json, self.plain_json) if text]


def merge_options(request: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a request with further options. Nested mappings are merged."""
    found = dict(request)
    for name, value in options.items():
        is_nested = isinstance(value, Mapping) and isinstance(found.get(name), Mapping)
        found[name] = merge_options(found[name], value) if is_nested else value
    return found


class ChatClient(Protocol):
    """A sender of prompts to a model."""

    async def send(
        self,
        config: ProviderConfig,
        traits: ModelTraits,
        system: str,
        user: str | Sequence[str | Attachment],
        timeout_s: float,
    ) -> Completion | VerifierFault:
        """Send one request, and raise an exception if it fails."""


@dataclass(frozen=True)
class ProviderConfig:
    """The settings for requests to one model at one provider.

    `base_url` overrides the provider's default address. `api_key` is excluded from the repr.
    `options_json` holds the user's own fields of the request. `client` replaces the provider's SDK.
    """

    provider: str
    model: str
    api_key: ApiKey | None = field(default=None, repr=False)
    region: str | None = None
    base_url: str | None = None
    temperature: float | None = 0.0
    max_tokens: int = 400
    limits: ProviderLimits = field(default_factory=ProviderLimits)
    is_probe: bool = False  # True if the request is sent only to learn the prompt's token count.
    reply: ReplyFormat = field(default_factory=lambda: VERDICT)
    options_json: str = field(default="{}", repr=False)
    client: ChatClient | None = field(default=None, repr=False)
    samples: int = 1  # The number of replies. Only OpenAI's format supports several.

    def __post_init__(self) -> None:
        if callable(self.api_key) and self.api != "openai_chat":
            raise InvalidConfig(
                f"api_key must be a string for {self.provider}, got a function. Only OpenAI's "
                "client can renew a key."
            )

    @cached_property
    def options(self) -> Any:
        """The parsed `options_json`, without "stream", which each client sends in its own way."""
        options = json.loads(self.options_json)
        options.pop("stream", None)
        return options

    @cached_property
    def as_probe(self) -> ProviderConfig:
        """The settings of a request that only learns a prompt's token count."""
        return dataclasses.replace(self, is_probe=True)

    @cached_property
    def is_streamed(self) -> bool:
        """Whether the reply is requested as a stream."""
        return bool(json.loads(self.options_json).get("stream"))

    @cached_property
    def is_third_party(self) -> bool:
        """Whether a compatible server, such as Ollama, replaces the provider's own."""
        known = HOSTED_PROVIDERS.get(self.provider)
        if known is None or known.sdk_finds_server or not self.base_url:
            return False
        return not known.owns(self.base_url)

    @property
    def api(self) -> str:
        """The format of a hosted provider's requests, or "" for any other client."""
        known = HOSTED_PROVIDERS.get(self.provider)
        return known.api if known else ""

    @cached_property
    def endpoint(self) -> str:
        """The name ``provider:model[@address]``, used to look up connections and breakers."""
        where = urlsplit(self.base_url).netloc.rpartition("@")[2] if self.base_url else self.region
        return f"{self.provider}:{self.model}@{where}" if where else f"{self.provider}:{self.model}"

    @cached_property
    def traits_key(self) -> str:
        """The key of the learned request options. A server may reject only some schemas."""
        if self.reply == VERDICT and not self.options:
            return self.endpoint
        return f"{self.endpoint} {self.reply.schema_json} {self.options_json}"

    @cached_property
    def limit_names(self) -> tuple[str, ...]:
        """The names of the rate limits that apply to this model's requests."""
        known = HOSTED_PROVIDERS.get(self.provider)
        host = known.host if known else ""
        return tuple(model_names(self.provider, self.model, self.base_url or f"//{host}"))

    @cached_property
    def client_key(self) -> tuple[object, ...]:
        """The settings that requests must have in common to share a client."""
        server = self.provider, self.api_key, self.region, self.base_url
        return *server, self.limits, self.needs_keepalive

    @property
    def needs_keepalive(self) -> bool:
        """True if requests need TCP keepalive, which applies to long replies from Anthropic."""
        return self.api == "anthropic" and self.max_tokens > _MAX_QUICK_TOKENS

    def is_default_server(self, environ: Mapping[str, str]) -> bool:
        """Return whether requests go to the server that the credentials in `environ` are for.

        That is the provider's own server, unless `environ` redirects the provider.
        """
        if self.base_url is None:
            return True
        provider = HOSTED_PROVIDERS[self.provider]
        if (url := provider.url_in(environ)) is not None:
            return self.base_url.rstrip("/") == url.rstrip("/")
        return provider.owns(self.base_url)

    def key_for_sdk(self, environ: Mapping[str, str]) -> Any:
        """Return the key for the provider's SDK, or None if it may find its own credentials."""
        if callable(self.api_key):
            return key_source(self.api_key)
        if self.api_key:
            return self.api_key
        secrets = secrets_of(self.provider, environ)
        if not self.is_default_server(environ):
            return _NO_KEY
        if HOSTED_PROVIDERS[self.provider].url:  # The SDK would find the key of another provider.
            return secrets[0] if secrets else _NO_KEY
        return None if secrets or not self.is_third_party else _NO_KEY

    def output_token_limit(self, traits: ModelTraits) -> int:
        """Return a request's output token limit, including reasoning tokens if needed."""
        if self.is_probe:
            return _PROBE_TOKENS
        is_reasoning = traits.thinking in (Thinking.LEAST, Thinking.LOW)
        return self.max_tokens + (self.limits.thinking_tokens if is_reasoning else 0)


@dataclass(frozen=True, slots=True)
class Completion:
    """A model's reply and its token usage.

    Attributes:
        text: The generated text, or a tool call's arguments as JSON.
        tokens_in: All input tokens.
        tokens_out: All output tokens.
        stop: The reason why generation stopped.
        verdict: The tool call's arguments, if the provider's SDK has already parsed them.
        tokens_cached: The input tokens that were read from the prompt cache.
        tokens_reasoning: The output tokens that were used for reasoning.
        model: The provider's name for the model that responded.
        detail: The provider's explanation for an incomplete reply.
        tokens_cache_write: The input tokens that were written to the prompt cache.
        service_tier: The tier that served the request, if reported.
        has_thinking: Whether the reply contained reasoning.
        fingerprint: OpenAI's ``system_fingerprint``, which identifies the server software.
        response: The interpreted response, if a built-in client received it.
        samples: All replies, if there are several. `stop` is COMPLETE if any of them is complete.
    """

    text: str
    tokens_in: int = 0
    tokens_out: int = 0
    stop: StopReason = StopReason.COMPLETE
    verdict: Mapping[str, Any] | None = None
    tokens_cached: int = 0
    tokens_reasoning: int = 0
    model: str = ""
    detail: str = ""
    tokens_cache_write: int = 0
    service_tier: str | None = None
    # Some servers return reasoning without counting it in `tokens_reasoning`.
    has_thinking: bool = False
    fingerprint: str = ""
    response: ModelResponse | None = field(default=None, compare=False, repr=False)
    samples: tuple[SampledReply, ...] = field(default=(), repr=False)

    @property
    def usage(self) -> ModelUsage:
        """The whole usage that the provider has reported, or else the counts of this reply."""
        if self.response is not None and self.response.usage is not None:
            return self.response.usage
        return ModelUsage(
            "",
            self.model,
            self.tokens_in,
            self.tokens_out,
            self.tokens_cached,
            self.tokens_cache_write,
            self.service_tier,
        )

    @property
    def answer_text(self) -> str:
        """The text of the reply, also if the SDK has parsed it as a tool call."""
        return self.text if self.verdict is None else json.dumps(self.verdict)

    @property
    def is_looping(self) -> bool:
        """True if the answer, or the reasoning before any answer, was cut off in a loop."""
        if self.stop not in (StopReason.TRUNCATED, StopReason.TOO_LONG) or self.response is None:
            return False
        return ends_in_loop(self.answer_text or self.response.thinking)


def completion_of(wire: Wire, body: Mapping[str, Any]) -> Completion:
    """Convert a provider's response. A single tool call without text is the structured reply."""
    samples = samples_in(body) if wire == "openai_chat" else ()
    return completion_from(interpret(wire, body), body, samples)


def completion_from(
    response: ModelResponse, body: Mapping[str, Any], samples: tuple[SampledReply, ...] = ()
) -> Completion:
    """Like `completion_of`, for an interpreted response and its body or first event."""
    usage = response.usage or ModelUsage("", "", 0, 0)
    calls = [call.given for call in response.tool_calls]
    is_one_call = len(calls) == 1 and not response.text.strip() and isinstance(calls[0], dict)
    return Completion(
        text="" if is_one_call else response.text + "".join(map(json.dumps, calls)),
        tokens_in=usage.input_tokens,
        tokens_out=usage.output_tokens,
        stop=StopReason.COMPLETE if any(it.is_complete for it in samples) else response.stop,
        verdict=calls[0] if is_one_call else None,
        tokens_cached=usage.cache_read_tokens,
        tokens_reasoning=usage.reasoning_tokens,
        model=usage.model or body.get("model") or "",
        detail=str(response.error or response.detail),
        tokens_cache_write=usage.cache_write_tokens,
        service_tier=usage.service_tier,
        has_thinking=response.has_thinking,
        fingerprint=body.get("system_fingerprint") or "",
        response=response,
        samples=samples,
    )


# The JSON Schema of a verdict, in the form that every provider's strict mode accepts: all
# properties are required, and no others are allowed.
#
# `parse_reply` validates every reply again.

VERDICT_SCHEMA: dict[str, Any] = {
    "type": "object",
    "properties": {
        "verdict": {
            "type": "string",
            "enum": ["PASS", *(kind.value for kind in ErrorType if kind is not ErrorType.NONE)],
        },
        "confidence": {"type": "number", "description": "from 0 to 1"},
        "hint": {"type": ["string", "null"]},
        "reasoning": {"type": "string"},
        "blame": {"type": ["string", "null"]},
    },
    "required": ["verdict", "confidence", "hint", "reasoning", "blame"],
    "additionalProperties": False,
}
VERDICT: ReplyFormat = ReplyFormat(
    "verdict", "Give your verdict about the output.", json.dumps(VERDICT_SCHEMA)
)


MAY_BE_BILLED = frozenset(
    {
        FaultKind.TIMEOUT,
        FaultKind.CONNECTION,
        FaultKind.SERVER_ERROR,
        FaultKind.MALFORMED,
        FaultKind.OTHER,
    }
)
"""Faults after which the provider may still bill the request, so its cost is unknown."""

_MAX_MESSAGE_CHARS = 300
_SHARED_CONTEXT_PAUSE_S = 1.0
_TRANSPORTS = ("aiohttp", "httpx", "httpx2", "httpcore", "httpcore2", "anyio", "ssl", "urllib3")


def fault_of(error: BaseException, source: str) -> VerifierFault:
    """Convert the exception of a request to a model to a fault."""
    status, _ = http_response_of(error) or (0, None)
    kind = model_fault(error) or _kind_without_response(error)
    message = _line(masked(f"{status} {error}" if status else brief(error), error))
    delay_s = _SHARED_CONTEXT_PAUSE_S if SHARED_CONTEXT_FULL in message.lower() else None
    if kind in (FaultKind.RATE_LIMITED, FaultKind.QUOTA, FaultKind.OVERLOADED):
        delay_s = requested_delay_s(error) or delay_s
    return VerifierFault(kind, message, source, delay_s, status)


def _kind_without_response(error: BaseException) -> FaultKind:
    name = type(error).__name__
    module = type(error).__module__.partition(".")[0]
    if (outage := outage_of(error, is_model_call=True)) is not None:
        return outage.kind
    if isinstance(error, VerifierUnavailable):
        return FaultKind.UNAVAILABLE
    if isinstance(error, ReplyTooLarge):
        return FaultKind.MALFORMED
    # boto3 tries to parse a truncated body as if it were complete.
    is_broken = "connection" in name.lower() or name == "ResponseParserError"
    if isinstance(error, OSError) or module in _TRANSPORTS or is_broken:
        return FaultKind.CONNECTION
    is_unparsable = isinstance(error, (ValueError, AttributeError, LookupError, TypeError))
    return FaultKind.MALFORMED if is_unparsable else FaultKind.OTHER


def is_shared_context_full(fault: VerifierFault) -> bool:
    """Return whether llama.cpp aborted a request because its shared context was full."""
    return fault.kind is FaultKind.OVERLOADED and SHARED_CONTEXT_FULL in fault.message.lower()


def read[T](reader: Callable[[Any], T], answer: Any, source: str) -> T | VerifierFault:
    """Return ``reader(answer)``, or a MALFORMED fault if the response cannot be parsed."""
    try:
        return reader(answer)
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        return VerifierFault(
            FaultKind.MALFORMED,
            f"the response cannot be parsed: {brief(error)}"[:_MAX_MESSAGE_CHARS],
            source,
        )


def _line(text: str) -> str:
    return " ".join(text.split())[:_MAX_MESSAGE_CHARS]
