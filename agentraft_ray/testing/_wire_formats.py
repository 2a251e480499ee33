"""Parsers for requests and builders for responses in each model provider's HTTP format.

The formats follow the providers' published APIs. This module performs no I/O.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import unquote

__all__ = ["FORMATS", "ProviderRequest", "Reply", "WireFormat"]


@dataclass(frozen=True)
class ProviderRequest:
    """A request that the fake model server received.

    Attributes:
        provider: The provider whose API was called.
        model: The requested model.
        system: The system prompt.
        user: The user message.
        mechanism: How the request specifies structured output: `schema`, `strict_tool`, `tool`,
            `json` or `prompt`. Bedrock guardrail requests have `guardrail`.
        body: The decoded JSON body.
        headers: The HTTP headers, with lowercase names.
    """

    provider: str
    model: str
    system: str
    user: str
    mechanism: str
    body: dict[str, Any]
    headers: dict[str, str]


@dataclass(frozen=True)
class Reply:
    """A scripted response of the fake model server.

    Attributes:
        verdict: A verdict, sent as JSON text or as tool arguments, depending on the request.
        text: Text that is sent unchanged.
        stop: The provider's stop reason. An empty string selects its usual one.
        status: The HTTP status. Any status but 200 sends an error with `code` and `message`.
        body: A raw body that replaces the generated one.
        cut_after: The number of body bytes after which the server closes the connection.
    """

    verdict: dict[str, Any] | None = None
    text: str = ""
    stop: str = ""
    calls: tuple[Any, ...] = ()  # The arguments of additional tool calls.
    # The names and arguments of the tools that an agent should call (OpenAI format only).
    tools: tuple[tuple[str, dict[str, Any]], ...] = ()
    refusal: str = ""
    tokens: tuple[int, int] = (120, 30)
    tokens_cached: int = 0
    tokens_cache_write: int = 0
    tokens_reasoning: int = 0
    status: int = 200
    code: str = ""
    message: str = ""
    details: tuple[dict[str, Any], ...] = ()  # Gemini error details.
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | None = None
    delay_s: float = 0.0
    cut_after: int | None = None
    # The scores for Bedrock's ApplyGuardrail. Each threshold is 0.7.
    scores: dict[str, float] = field(default_factory=lambda: {"GROUNDING": 0.9})


class WireFormat(NamedTuple):
    """The HTTP format of one provider endpoint.

    Attributes:
        path: A regular expression that matches the request path.
        parse: Parses a request from the path match, the headers and the body.
        success: Builds the body of a successful response.
        failure: Builds the extra headers and the body of an error response.
    """

    path: str
    parse: Callable[[re.Match[str], dict[str, str], dict[str, Any]], ProviderRequest]
    success: Callable[[Reply, ProviderRequest], dict[str, Any]]
    failure: Callable[[Reply], tuple[dict[str, str], dict[str, Any]]]

    def respond(self, reply: Reply, request: ProviderRequest) -> tuple[int, dict[str, str], bytes]:
        """Return the status, headers and body of the HTTP response."""
        if reply.body is not None:
            return reply.status, reply.headers, reply.body
        if reply.status == 200:
            return 200, reply.headers, json.dumps(self.success(reply, request)).encode()
        headers, body = self.failure(reply)
        return reply.status, {**headers, **reply.headers}, json.dumps(body).encode()


def _texts(reply: Reply, request: ProviderRequest) -> tuple[str, list[Any]]:
    """Return the text of a response and the arguments of its tool calls."""
    is_tool = request.mechanism in ("tool", "strict_tool")
    calls = ([reply.verdict] if is_tool and reply.verdict is not None else []) + list(reply.calls)
    text = reply.text + ("" if is_tool or reply.verdict is None else json.dumps(reply.verdict))
    return text, calls


# --- OpenAI ---


def _parse_openai(
    _: re.Match[str], headers: dict[str, str], body: dict[str, Any]
) -> ProviderRequest:
    by_role = {message["role"]: message.get("content") for message in body["messages"]}
    form = body.get("response_format", {}).get("type", "")
    mechanism = {"json_schema": "schema", "json_object": "json"}.get(form, "prompt")
    return ProviderRequest(
        "openai",
        body["model"],
        by_role.get("system", ""),
        by_role["user"],
        mechanism,
        body,
        headers,
    )


def _openai_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    text, _ = _texts(reply, request)
    tokens_in, tokens_out = reply.tokens
    message: dict[str, Any] = {
        "role": "assistant",
        "content": None if reply.refusal else text,
        "refusal": reply.refusal or None,
    }
    if reply.tools:
        position = len(request.body["messages"])  # Call ids must be unique within a conversation.
        functions = [
            {"name": name, "arguments": json.dumps(arguments)} for name, arguments in reply.tools
        ]
        message["tool_calls"] = [
            {"id": f"call_{position}_{n}", "type": "function", "function": function}
            for n, function in enumerate(functions)
        ]
    stop = reply.stop or ("tool_calls" if reply.tools else "stop")
    return {
        "id": "chatcmpl-1",
        "object": "chat.completion",
        "created": 1_760_000_000,
        "model": request.model,
        "choices": [{"index": 0, "message": message, "finish_reason": stop, "logprobs": None}],
        "usage": {
            "prompt_tokens": tokens_in,
            "completion_tokens": tokens_out,
            "total_tokens": tokens_in + tokens_out,
            "prompt_tokens_details": {
                "cached_tokens": reply.tokens_cached,
                "cache_write_tokens": reply.tokens_cache_write,
            },
            "completion_tokens_details": {"reasoning_tokens": reply.tokens_reasoning},
        },
    }


def _openai_failure(reply: Reply) -> tuple[dict[str, str], dict[str, Any]]:
    return {"x-request-id": "req_1"}, {
        "error": {
            "message": reply.message,
            "type": "error",
            "param": None,
            "code": reply.code or None,
        }
    }


# --- Anthropic ---


def _parse_anthropic(
    _: re.Match[str], headers: dict[str, str], body: dict[str, Any]
) -> ProviderRequest:
    mechanism = "prompt"
    if (body.get("output_config") or {}).get("format"):
        mechanism = "schema"
    elif body.get("tools"):
        mechanism = "strict_tool" if body["tools"][0].get("strict") else "tool"
    return ProviderRequest(
        "anthropic",
        body["model"],
        body.get("system", ""),
        body["messages"][0]["content"],
        mechanism,
        body,
        headers,
    )


def _anthropic_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    text, calls = _texts(reply, request)
    content: list[dict[str, Any]] = (
        [{"type": "text", "text": text, "citations": None}] if text else []
    )
    content += [
        {"type": "tool_use", "id": f"toolu_{n}", "name": "verdict", "input": call}
        for n, call in enumerate(calls)
    ]
    stop = reply.stop or ("refusal" if reply.refusal else "tool_use" if calls else "end_turn")
    return {
        "id": "msg_1",
        "type": "message",
        "role": "assistant",
        "model": request.model,
        "content": content,
        "stop_reason": stop,
        "stop_sequence": None,
        "stop_details": {"type": "refusal", "category": None, "explanation": reply.refusal}
        if reply.refusal
        else None,
        "usage": {
            "input_tokens": reply.tokens[0] - reply.tokens_cached - reply.tokens_cache_write,
            "output_tokens": reply.tokens[1],
            "cache_read_input_tokens": reply.tokens_cached,
            "cache_creation_input_tokens": reply.tokens_cache_write,
            "output_tokens_details": {"thinking_tokens": reply.tokens_reasoning},
        },
    }


def _anthropic_failure(reply: Reply) -> tuple[dict[str, str], dict[str, Any]]:
    kinds = {
        400: "invalid_request_error",
        401: "authentication_error",
        402: "billing_error",
        403: "permission_error",
    }
    kinds |= {
        404: "not_found_error",
        413: "request_too_large",
        429: "rate_limit_error",
        529: "overloaded_error",
    }
    error: dict[str, Any] = {"type": kinds.get(reply.status, "api_error"), "message": reply.message}
    if reply.code:
        error["details"] = {"error_code": reply.code}
    return {"request-id": "req_1"}, {"type": "error", "error": error, "request_id": "req_1"}


# --- Bedrock ---


def _parse_bedrock(
    found: re.Match[str], headers: dict[str, str], body: dict[str, Any]
) -> ProviderRequest:
    mechanism = "prompt"
    if "textFormat" in body.get("outputConfig", {}):
        mechanism = "schema"
    elif body.get("toolConfig"):
        mechanism = (
            "strict_tool" if body["toolConfig"]["tools"][0]["toolSpec"].get("strict") else "tool"
        )
    system = "".join(block["text"] for block in body.get("system", ()))
    return ProviderRequest(
        "bedrock",
        unquote(found[1]),
        system,
        body["messages"][0]["content"][0].get("text", ""),
        mechanism,
        body,
        headers,
    )


def _bedrock_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    text, calls = _texts(reply, request)
    content: list[dict[str, Any]] = [{"text": text}] if text else []
    content += [
        {"toolUse": {"toolUseId": f"tooluse_{n}", "name": "verdict", "input": call}}
        for n, call in enumerate(calls)
    ]
    tokens_in, tokens_out = reply.tokens
    return {
        "output": {"message": {"role": "assistant", "content": content}},
        "stopReason": reply.stop or ("tool_use" if calls else "end_turn"),
        "usage": {
            "inputTokens": tokens_in - reply.tokens_cached - reply.tokens_cache_write,
            "outputTokens": tokens_out,
            "totalTokens": tokens_in + tokens_out,
            "cacheReadInputTokens": reply.tokens_cached,
            "cacheWriteInputTokens": reply.tokens_cache_write,
        },
        "metrics": {"latencyMs": 5},
    }


def _parse_guardrail(
    found: re.Match[str], headers: dict[str, str], body: dict[str, Any]
) -> ProviderRequest:
    """Parse a guardrail request into `system` (grounding source) and `user` (guarded text)."""
    texts = {
        qualifier: block["text"]["text"]
        for block in body["content"]
        for qualifier in block["text"].get("qualifiers", ())
    }
    guardrail = f"{unquote(found[1])}:{found[2]}"
    return ProviderRequest(
        "bedrock",
        guardrail,
        texts.get("grounding_source", ""),
        texts.get("guard_content", ""),
        "guardrail",
        body,
        headers,
    )


def _guardrail_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    filters = [
        {
            "type": kind,
            "threshold": 0.7,
            "score": score,
            "action": "BLOCKED" if score < 0.7 else "NONE",
            "detected": score < 0.7,
        }
        for kind, score in reply.scores.items()
    ]
    is_blocked = any(entry["detected"] for entry in filters)
    total = sum(len(block["text"]["text"]) for block in request.body["content"])
    unused = (
        "topicPolicy",
        "contentPolicy",
        "wordPolicy",
        "sensitiveInformationPolicy",
        "sensitiveInformationPolicyFree",
    )
    return {
        "action": "GUARDRAIL_INTERVENED" if is_blocked else "NONE",
        "outputs": [{"text": "Blocked."}] if is_blocked else [],
        "assessments": [{"contextualGroundingPolicy": {"filters": filters}} if filters else {}],
        "usage": {f"{name}Units": 0 for name in unused}
        | {"contextualGroundingPolicyUnits": math.ceil(total / 1000) if filters else 0},
        "guardrailCoverage": {"textCharacters": {"guarded": len(request.user), "total": total}},
    }


def _bedrock_failure(reply: Reply) -> tuple[dict[str, str], dict[str, Any]]:
    kinds = {
        400: "ValidationException",
        403: "AccessDeniedException",
        404: "ResourceNotFoundException",
        408: "ModelTimeoutException",
    }
    kinds |= {
        424: "ModelErrorException",
        429: "ThrottlingException",
        500: "InternalServerException",
        503: "ServiceUnavailableException",
    }
    kind = reply.code or kinds.get(reply.status, "InternalServerException")
    return {
        "x-amzn-ErrorType": f"{kind}:http://internal.amazon.com/coral/",
        "x-amzn-RequestId": "1",
    }, {"message": reply.message}


# --- Gemini ---


def _parse_gemini(
    found: re.Match[str], headers: dict[str, str], body: dict[str, Any]
) -> ProviderRequest:
    settings = body.get("generationConfig", {})
    mechanism = (
        "schema"
        if settings.get("responseJsonSchema")
        else "json"
        if settings.get("responseMimeType")
        else "prompt"
    )
    system = "".join(
        part.get("text", "") for part in body.get("systemInstruction", {}).get("parts", ())
    )
    return ProviderRequest(
        "gemini",
        found[1],
        system,
        body["contents"][0]["parts"][0]["text"],
        mechanism,
        body,
        headers,
    )


def _gemini_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    text, _ = _texts(reply, request)
    tokens_in, tokens_out = reply.tokens
    usage = {
        "promptTokenCount": tokens_in,
        "candidatesTokenCount": tokens_out - reply.tokens_reasoning,
        "thoughtsTokenCount": reply.tokens_reasoning,
        "cachedContentTokenCount": reply.tokens_cached,
        "totalTokenCount": tokens_in + tokens_out,
    }
    if reply.refusal:  # A blocked prompt produces no candidate.
        return {
            "promptFeedback": {"blockReason": reply.refusal},
            "usageMetadata": usage,
            "modelVersion": request.model,
        }
    candidate = {
        "content": {"role": "model", "parts": [{"text": text}]},
        "finishReason": reply.stop or "STOP",
        "index": 0,
    }
    return {
        "candidates": [candidate],
        "usageMetadata": usage,
        "modelVersion": request.model,
        "responseId": "1",
    }


def _gemini_failure(reply: Reply) -> tuple[dict[str, str], dict[str, Any]]:
    statuses = {
        400: "INVALID_ARGUMENT",
        401: "UNAUTHENTICATED",
        403: "PERMISSION_DENIED",
        404: "NOT_FOUND",
        429: "RESOURCE_EXHAUSTED",
    }
    statuses |= {500: "INTERNAL", 503: "UNAVAILABLE", 504: "DEADLINE_EXCEEDED"}
    error = {
        "code": reply.status,
        "message": reply.message,
        "status": statuses.get(reply.status, "UNKNOWN"),
        "details": list(reply.details),
    }
    return {}, {"error": error}


FORMATS = (
    WireFormat(r"/v1/chat/completions", _parse_openai, _openai_success, _openai_failure),
    WireFormat(r"/v1/messages", _parse_anthropic, _anthropic_success, _anthropic_failure),
    WireFormat(
        r"/model/([^/]+)/converse(?:-stream)?", _parse_bedrock, _bedrock_success, _bedrock_failure
    ),
    WireFormat(
        r"/guardrail/([^/]+)/version/([^/]+)/apply",
        _parse_guardrail,
        _guardrail_success,
        _bedrock_failure,
    ),
    WireFormat(
        r"/v1(?:beta)?/models/([^/:]+):generateContent",
        _parse_gemini,
        _gemini_success,
        _gemini_failure,
    ),
)
