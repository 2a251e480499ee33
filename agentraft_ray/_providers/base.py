"""Request settings, reply types, the verdict schema and error mapping for all providers.

The list of providers is in `registry.py`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, TypeVar
from urllib.parse import urlsplit

from agentraft_ray._providers.limited_calls import model_names
from agentraft_ray._providers.models import ModelTraits
from agentraft_ray._providers.responses import (
    ModelResponse,
    ModelUsage,
    StopReason,
    Wire,
    interpret,
)
from agentraft_ray._util.outages import outage_of, retry_after_s
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.errors import ErrorType, VerifierUnavailable
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import FaultKind, VerifierFault

__all__ = [
    "MAY_BE_BILLED",
    "OFFICIAL_HOSTS",
    "VERDICT",
    "VERDICT_SCHEMA",
    "Completion",
    "ProviderConfig",
    "ReplyFormat",
    "SdkClient",
    "StopReason",
    "completion_of",
    "fault_of_raise",
    "fault_of_status",
    "is_shared_context_full",
    "read",
    "read_sdk_response",
]

T = TypeVar("T")

OFFICIAL_HOSTS = {"openai": "api.openai.com", "anthropic": "api.anthropic.com"}
_PROBE_TOKENS = 16  # the lowest output limit that every gateway accepts


@dataclass(frozen=True)
class ReplyFormat:
    """The structure of a reply: a strict JSON Schema as text, or "" for any text."""

    name: str
    purpose: str
    schema_json: str

    @cached_property
    def schema(self) -> dict[str, Any]:
        """The parsed schema."""
        return dict(json.loads(self.schema_json))


@dataclass(frozen=True)
class ProviderConfig:
    """The settings for requests to one model at one provider.

    `base_url` overrides the provider's default address. `api_key` is excluded from the repr.
    """

    provider: str
    model: str
    api_key: str | None = field(default=None, repr=False)
    region: str | None = None
    base_url: str | None = None
    temperature: float | None = 0.0
    max_tokens: int = 400
    limits: ProviderLimits = field(default_factory=ProviderLimits)
    is_probe: bool = False  # True if the request is sent only to learn the prompt's token count.
    reply: ReplyFormat = field(default_factory=lambda: VERDICT)

    @cached_property
    def is_third_party(self) -> bool:
        """Whether a compatible server, such as Ollama, replaces OpenAI or Anthropic."""
        host = urlsplit(self.base_url or "").hostname
        official = OFFICIAL_HOSTS.get(self.provider)
        return host is not None and official is not None and not f".{host}".endswith(f".{official}")

    @cached_property
    def endpoint(self) -> str:
        """The name ``provider:model[@address]``, used to look up connections and breakers."""
        where = urlsplit(self.base_url).netloc.rpartition("@")[2] if self.base_url else self.region
        return f"{self.provider}:{self.model}@{where}" if where else f"{self.provider}:{self.model}"

    @cached_property
    def traits_key(self) -> str:
        """The key of the learned request options. A server may reject only some schemas."""
        return self.endpoint + ("" if self.reply == VERDICT else f" {self.reply.schema_json}")

    @cached_property
    def limit_names(self) -> tuple[str, ...]:
        """The names of the rate limits that apply to this model's requests."""
        return tuple(
            model_names(
                self.provider,
                self.model,
                self.base_url or f"//{OFFICIAL_HOSTS.get(self.provider, '')}",
            )
        )

    @cached_property
    def client_key(self) -> tuple[object, ...]:
        """The settings that requests must have in common to share a client."""
        return self.provider, self.api_key, self.region, self.base_url, self.limits

    def output_token_limit(self, traits: ModelTraits) -> int:
        """Return a request's output token limit, including reasoning tokens if needed."""
        if self.is_probe:
            return _PROBE_TOKENS
        return self.max_tokens + (
            self.limits.thinking_tokens if traits.needs_thinking_tokens else 0
        )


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


def completion_of(wire: Wire, body: Mapping[str, Any]) -> Completion:
    """Convert a provider's response. A single tool call without text is the structured reply."""
    response = interpret(wire, body)
    usage = response.usage or ModelUsage("", "", 0, 0)
    calls = [call.given for call in response.tool_calls]
    is_one_call = len(calls) == 1 and not response.text.strip() and isinstance(calls[0], dict)
    return Completion(
        text="" if is_one_call else response.text + "".join(map(json.dumps, calls)),
        tokens_in=usage.input_tokens,
        tokens_out=usage.output_tokens,
        stop=response.stop,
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
    )


class SdkClient:
    """The base class of the OpenAI and Anthropic clients, whose SDKs work alike."""

    def __init__(
        self, sdk_class: Any, timeout_class: Any, config: ProviderConfig, api_key: str | None
    ) -> None:
        self._sdk = sdk_class(
            api_key=api_key,
            base_url=config.base_url,
            max_retries=0,
            timeout=config.limits.call_timeout_s,
        )
        self._timeout_class = timeout_class

    def _timeout(self, timeout_s: float, limits: ProviderLimits) -> Any:
        return self._timeout_class(timeout_s, connect=min(timeout_s, limits.connect_timeout_s))

    async def close(self) -> None:
        """Close the SDK's connections."""
        await self._sdk.close()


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


# Provider errors map to a `VerifierFault` through one table of HTTP statuses, refined by error
# bodies and exception classes.
#
# SDKs raise their own exceptions for error responses, and let their HTTP library's exceptions
# through if there was no response.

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
_STATUSES = {
    400: FaultKind.BAD_REQUEST,
    401: FaultKind.AUTH,
    402: FaultKind.QUOTA,
    403: FaultKind.AUTH,
    404: FaultKind.BAD_REQUEST,
    408: FaultKind.TIMEOUT,
    409: FaultKind.SERVER_ERROR,
    413: FaultKind.TOO_LONG,
    424: FaultKind.SERVER_ERROR,  # Bedrock: the model failed
    425: FaultKind.SERVER_ERROR,
    429: FaultKind.RATE_LIMITED,
    499: FaultKind.TIMEOUT,
    503: FaultKind.OVERLOADED,
    504: FaultKind.TIMEOUT,
    529: FaultKind.OVERLOADED,
}
# Error codes and types in response bodies that are more specific than the status.
_CODES = {
    "insufficient_quota": FaultKind.QUOTA,
    "billing_hard_limit_reached": FaultKind.QUOTA,
    "billing_error": FaultKind.QUOTA,
    "enforced_spend_limit_reached": FaultKind.QUOTA,
    "contract_spend_limit_reached": FaultKind.QUOTA,
    "ServiceQuotaExceededException": FaultKind.QUOTA,
    "ModelNotReadyException": FaultKind.OVERLOADED,
    "ExpiredTokenException": FaultKind.AUTH,
    "ExpiredToken": FaultKind.AUTH,
    "API_KEY_INVALID": FaultKind.AUTH,
    "overloaded_error": FaultKind.OVERLOADED,
    "context_length_exceeded": FaultKind.TOO_LONG,
    "exceed_context_size_error": FaultKind.TOO_LONG,
    "request_too_large": FaultKind.TOO_LONG,
    "content_filter": FaultKind.FILTERED,
    "content_policy_violation": FaultKind.FILTERED,
}
_TOO_LONG = re.compile(
    r"prompt is too long|input is too long|too many (?:input )?tokens|context (?:length|window|"
    r"size)|exceeds? the maximum number of tokens",
    re.IGNORECASE,
)
# llama.cpp sends this message with varying statuses.
_PROMPT_EXCEEDS_CONTEXT = re.compile(r"exceeds the available context size")
_SHARED_CONTEXT_FULL = re.compile(r"context size has been exceeded", re.IGNORECASE)
_SHARED_CONTEXT_PAUSE_S = 1.0
_TRANSPORTS = ("aiohttp", "httpx", "httpx2", "httpcore", "httpcore2", "anyio", "ssl", "urllib3")


def fault_of_status(
    status: int,
    body_message: str,
    source: str,
    headers: Mapping[str, str],
    *,
    code: str = "",
    after_s: float | None = None,
) -> VerifierFault:
    """Convert an HTTP error response to a fault.

    `body_message` and `code` are the message and error code in the body. `after_s` is the retry
    delay in the body. A header takes precedence over it, and a time in the past is ignored.
    """
    kind = (
        FaultKind.TOO_LONG
        if _PROMPT_EXCEEDS_CONTEXT.search(body_message)
        else _CODES.get(code) or _STATUSES.get(status)
    )
    if kind is None and status >= 500 and _SHARED_CONTEXT_FULL.search(body_message):
        kind, after_s = FaultKind.OVERLOADED, _SHARED_CONTEXT_PAUSE_S
    if kind is None:
        kind = (
            FaultKind.SERVER_ERROR
            if status >= 500
            else FaultKind.BAD_REQUEST
            if status >= 400
            else FaultKind.MALFORMED
        )
    if kind is FaultKind.BAD_REQUEST and _TOO_LONG.search(body_message):
        kind = FaultKind.TOO_LONG
    may_have_retry_delay = kind in (FaultKind.RATE_LIMITED, FaultKind.QUOTA, FaultKind.OVERLOADED)
    found_s = (
        retry_after_s({name.lower(): value for name, value in headers.items()})
        if may_have_retry_delay
        else None
    )
    message = _line(" ".join(filter(None, (str(status), code, body_message))))
    return VerifierFault(kind, message, source, found_s or after_s or None, status)


def is_shared_context_full(fault: VerifierFault) -> bool:
    """Return whether llama.cpp aborted a request because its shared context was full.

    In llama.cpp, concurrent requests share one context window.
    """
    return fault.kind is FaultKind.OVERLOADED and bool(_SHARED_CONTEXT_FULL.search(fault.message))


def fault_of_raise(error: BaseException, source: str) -> VerifierFault:
    """Convert an exception to a fault, for requests without a readable response."""
    name, module = type(error).__name__.lower(), type(error).__module__.partition(".")[0]
    outage = outage_of(error, is_model_call=True)
    kind = FaultKind.OTHER
    if outage is not None:
        kind = outage.kind
    elif isinstance(error, VerifierUnavailable):
        kind = FaultKind.UNAVAILABLE
    elif isinstance(error, OSError) or module in _TRANSPORTS or "connection" in name:
        kind = FaultKind.CONNECTION
    elif isinstance(error, (ValueError, AttributeError, LookupError, TypeError)):
        # The SDK could not parse the response.
        kind = FaultKind.MALFORMED
    return VerifierFault(kind, _line(brief(error)), source)


def read(reader: Callable[[Any], T], answer: Any, source: str) -> T | VerifierFault:
    """Return ``reader(answer)``, or a MALFORMED fault if the response cannot be parsed."""
    try:
        return reader(answer)
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        return VerifierFault(
            FaultKind.MALFORMED,
            f"the response cannot be parsed: {brief(error)}"[:_MAX_MESSAGE_CHARS],
            source,
        )


def read_sdk_response(wire: Wire, response: Any, source: str) -> Completion | VerifierFault:
    """Convert the pydantic model that an SDK returned, or return a MALFORMED fault."""
    return read(
        lambda model: completion_of(wire, model.model_dump(by_alias=True, warnings=False)),
        response,
        source,
    )


def _line(text: str) -> str:
    return " ".join(text.split())[:_MAX_MESSAGE_CHARS]
