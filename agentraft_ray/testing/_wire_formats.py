"""Parsers for requests and builders for responses in each model provider's HTTP format.

The formats follow the providers' published APIs. This module performs no I/O.
"""

import json
import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple
from urllib.parse import unquote

from agentraft_ray._providers.base import merge_options
from agentraft_ray._providers.registry import OPENAI_DECISIONS, SYSTEM_ONE
from agentraft_ray.testing import _wire_decisions as decisions
from agentraft_ray.testing import _wire_streams as streams


@dataclass(frozen=True)
class ProviderRequest:
    """A request that the fake model server received.

    Attributes:
        provider: The provider whose API was called.
        model: The requested model.
        system: The system prompt.
        user: The user message.
        mechanism: How the request specifies structured output: `schema`, `strict_tool`, `tool`,
            `json` or `prompt`. Bedrock guardrail requests have `guardrail`, and requests to a
            decision model have `decision`.
        body: The decoded JSON body.
        headers: The HTTP headers, with lowercase names.
        is_streamed: Whether the client requested a stream.
        path: The path of the URL, with its query.
        job: The id of the batch job that has the request, or "" for a live request.
    """

    provider: str
    model: str
    system: str
    user: str
    mechanism: str
    body: dict[str, Any]
    headers: dict[str, str]
    is_streamed: bool = False
    path: str = ""
    job: str = ""


@dataclass(frozen=True)
class Reply:
    """A scripted response of the fake model server.

    Attributes:
        verdict: A verdict, sent as JSON text or as tool arguments, depending on the request.
        text: Text that is sent unchanged.
        stop: The provider's stop reason. An empty string selects its usual one.
        calls: The arguments of further calls of the tool that carries a verdict.
        refusal: The text with which the model declines to answer.
        tokens: The input and output tokens to report.
        tokens_cached: The input tokens that were read from the prompt cache.
        tokens_cache_write: The input tokens that were written to the prompt cache.
        tokens_reasoning: The tokens that were used for reasoning.
        status: The HTTP status. Any status but 200 sends an error with `code` and `message`.
        code: The provider's code for an error, such as "invalid_api_key".
        message: The text of an error.
        details: The details of an error of Gemini.
        headers: Further HTTP headers, such as "retry-after".
        delay_s: The delay before the response, in seconds.
        scores: The scores of Bedrock's ApplyGuardrail, by filter. Each threshold is 0.7.
        body: A raw body that replaces the generated one.
        cut_after: The number of body bytes after which the server closes the connection.
        tools: The name and arguments of each tool to call. Arguments that are a string are sent
            unchanged, so they can be invalid JSON.
        call_ids: The ids of the tool calls. By default they are unique within a conversation.
        blocks: Content blocks or output items in the provider's format, sent before the text. Chat
            Completions has none.
        fields: Fields that are merged into the generated response, such as a guardrail's trace.
        events: The number of events after which a stream ends. A negative number counts from the
            end. If `code` is set, an error event follows.
        probabilities: For a decision model, the answer to each question in order: the probability
            of yes, the probabilities of some options or levels, or None for a refusal. Options that
            are not named share the rest. By default, the answer is yes or the first option.
    """

    verdict: dict[str, Any] | None = None
    text: str = ""
    stop: str = ""
    calls: tuple[Any, ...] = ()
    tools: tuple[tuple[str, dict[str, Any] | str], ...] = ()
    refusal: str = ""
    tokens: tuple[int, int] = (120, 30)
    tokens_cached: int = 0
    tokens_cache_write: int = 0
    tokens_reasoning: int = 0
    status: int = 200
    code: str = ""
    message: str = ""
    details: tuple[dict[str, Any], ...] = ()
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | None = None
    delay_s: float = 0.0
    cut_after: int | None = None
    scores: dict[str, float] = field(default_factory=lambda: {"GROUNDING": 0.9})
    call_ids: tuple[str, ...] = ()
    blocks: tuple[dict[str, Any], ...] = ()
    fields: dict[str, Any] = field(default_factory=dict)
    events: int | None = None
    probabilities: decisions.Probabilities = ()


class WireFormat(NamedTuple):
    """The HTTP format of one provider endpoint.

    Attributes:
        path: A regular expression that matches the request path.
        parse: Parses a request from the path match, the headers and the body.
        success: Builds the body of a successful response.
        failure: Builds the extra headers and the body of an error response.
        stream: The format of streamed responses, if the endpoint has any.
    """

    path: str
    parse: Callable[[re.Match[str], dict[str, str], dict[str, Any]], ProviderRequest]
    success: Callable[[Reply, ProviderRequest], dict[str, Any]]
    failure: Callable[[Reply], tuple[dict[str, str], dict[str, Any]]]
    stream: streams.StreamFormat | None = None

    def respond(self, reply: Reply, request: ProviderRequest) -> tuple[int, dict[str, str], bytes]:
        """Return the status, headers and body of the HTTP response."""
        headers = {"content-type": "application/json"}
        if reply.body is not None:
            data = reply.body
        elif reply.status != 200:
            more, body = self.failure(reply)
            headers = headers | more
            data = json.dumps(body).encode()
        else:
            body = merge_options(self.success(reply, request), reply.fields)
            if request.is_streamed and self.stream:
                headers["content-type"] = self.stream.content_type
                data = _encode_stream(self.stream, reply, body)
            else:
                data = json.dumps(body).encode()
        return reply.status, headers | reply.headers, data


def parse_request(
    target: str, headers: dict[str, str], data: bytes
) -> tuple[WireFormat, ProviderRequest] | None:
    """Return the format and content of an HTTP request, or None if its path is unknown."""
    path = target.partition("?")[0]
    for wire in _FORMATS:
        if found := re.fullmatch(wire.path, path):
            body = json.loads(data)
            is_streamed = body.get("stream") or path.endswith(("-stream", "streamGenerateContent"))
            return wire, replace(
                wire.parse(found, headers, body), is_streamed=bool(is_streamed), path=target
            )
    return None


def error_body(provider: str, reply: Reply) -> dict[str, Any]:
    """Return the body of an error of OpenAI or Anthropic."""
    return (_anthropic_failure if provider == "anthropic" else _openai_failure)(reply)[1]


def _encode_stream(stream: streams.StreamFormat, reply: Reply, body: dict[str, Any]) -> bytes:
    data = b"".join(map(stream.encode, list(stream.events(body))[: reply.events]))
    if reply.code:
        return data + stream.encode(stream.error(reply.code, reply.message))
    return data + stream.end if reply.events is None else data


def _content(reply: Reply, request: ProviderRequest) -> tuple[str, list[tuple[str, str, Any]]]:
    """Return the text of a response, and the id, name and arguments of each tool call."""
    is_tool = request.mechanism in ("tool", "strict_tool")
    verdicts = [reply.verdict] if is_tool and reply.verdict is not None else []
    text = reply.text + ("" if is_tool or reply.verdict is None else json.dumps(reply.verdict))
    calls = [*(("verdict", given) for given in (*verdicts, *reply.calls)), *reply.tools]
    position = sum(len(request.body.get(key, ())) for key in ("messages", "input", "contents"))
    ids = reply.call_ids or [f"call_{position}_{n}" for n in range(len(calls))]
    return text, [(call_id, *call) for call_id, call in zip(ids, calls, strict=True)]


def _text(content: str | list[dict[str, Any]]) -> str:
    return (
        content if isinstance(content, str) else "".join(part.get("text", "") for part in content)
    )


# --- OpenAI ---

_OPENAI_MECHANISMS = {"json_schema": "schema", "json_object": "json"}


def _parse_openai(
    _: re.Match[str], headers: dict[str, str], body: dict[str, Any]
) -> ProviderRequest:
    by_role = {message["role"]: message.get("content") for message in body["messages"]}
    form = body.get("response_format", {}).get("type", "")
    mechanism = _OPENAI_MECHANISMS.get(form, "prompt")
    return ProviderRequest(
        "openai",
        body["model"],
        _text(by_role.get("system") or ""),
        _text(by_role["user"] or ""),
        mechanism,
        body,
        headers,
    )


def _openai_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    text, calls = _content(reply, request)
    message: dict[str, Any] = {
        "role": "assistant",
        "content": None if reply.refusal else text,
        "refusal": reply.refusal or None,
    }
    if calls:
        message["tool_calls"] = [
            {
                "id": key,
                "type": "function",
                "function": {"name": name, "arguments": streams.json_text(given)},
            }
            for key, name, given in calls
        ]
    stop = reply.stop or ("tool_calls" if calls else "stop")
    has_usage = not request.is_streamed or (request.body.get("stream_options") or {}).get(
        "include_usage"
    )
    return {
        "id": "chatcmpl-1",
        "object": "chat.completion",
        "created": 1_760_000_000,
        "model": request.model,
        "choices": [{"index": 0, "message": message, "finish_reason": stop, "logprobs": None}],
        "usage": _openai_usage(reply, "prompt_tokens", "completion_tokens") if has_usage else None,
    }


def _openai_usage(reply: Reply, input_key: str, output_key: str) -> dict[str, Any]:
    return {
        input_key: reply.tokens[0],
        output_key: reply.tokens[1],
        "total_tokens": sum(reply.tokens),
        f"{input_key}_details": {
            "cached_tokens": reply.tokens_cached,
            "cache_write_tokens": reply.tokens_cache_write,
        },
        f"{output_key}_details": {"reasoning_tokens": reply.tokens_reasoning},
    }


def _parse_responses(
    _: re.Match[str], headers: dict[str, str], body: dict[str, Any]
) -> ProviderRequest:
    user = body.get("input", "")
    if not isinstance(user, str):
        user = next((item["content"] for item in reversed(user) if item.get("role") == "user"), "")
    form = (body.get("text") or {}).get("format", {}).get("type", "")
    mechanism = _OPENAI_MECHANISMS.get(form, "prompt")
    system = body.get("instructions") or ""
    return ProviderRequest("openai", body["model"], system, _text(user), mechanism, body, headers)


def _responses_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    text, calls = _content(reply, request)
    items = list(reply.blocks)
    position = len(request.body.get("input", ()))
    if text or not calls:
        part: dict[str, Any] = {"type": "output_text", "text": text, "annotations": []}
        if reply.refusal:
            part = {"type": "refusal", "refusal": reply.refusal}
        items.append(
            {"type": "message", "id": f"msg_{position}", "role": "assistant", "content": [part]}
        )
    items += [
        {
            "type": "function_call",
            "id": f"fc_{key}",
            "call_id": key,
            "name": name,
            "arguments": streams.json_text(given),
        }
        for key, name, given in calls
    ]
    return {
        "id": f"resp_{position}",
        "object": "response",
        "created_at": 1_760_000_000,
        "model": request.model,
        "status": "incomplete" if reply.stop else "completed",
        "incomplete_details": {"reason": reply.stop} if reply.stop else None,
        "output": [{"status": "completed", **item} for item in items],
        "parallel_tool_calls": True,
        "tool_choice": "auto",
        "tools": [],
        "usage": _openai_usage(reply, "input_tokens", "output_tokens"),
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


# --- decision models ---


def _parse_decision(
    found: re.Match[str], headers: dict[str, str], body: dict[str, Any]
) -> ProviderRequest:
    """Parse a request of either format. `user` is the text or JSON that the questions are about."""
    is_openai = found[0].endswith("/decisions")
    state = body["input" if is_openai else "state"]
    text = state if isinstance(state, str) else json.dumps(state, ensure_ascii=False)
    provider = OPENAI_DECISIONS if is_openai else SYSTEM_ONE
    return ProviderRequest(provider, body.get("model", ""), "", text, "decision", body, headers)


def _system_one_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    return {
        "model": request.model,
        **decisions.system_one_answers(request.body["questions"], reply.probabilities),
        "usage": {"input_tokens": reply.tokens[0], "output_tokens": reply.tokens[1]},
    }


def _decisions_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    return {
        "model": request.model,
        "answers": decisions.openai_answers(request.body["questions"], reply.probabilities),
        "usage": _openai_usage(reply, "input_tokens", "output_tokens"),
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
        _text(body.get("system") or ""),
        _text(body["messages"][0]["content"]),
        mechanism,
        body,
        headers,
    )


def _anthropic_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    text, calls = _content(reply, request)
    content: list[dict[str, Any]] = (
        [{"type": "text", "text": text, "citations": None}] if text else []
    )
    content += [
        {"type": "tool_use", "id": key, "name": name, "input": given} for key, name, given in calls
    ]
    if reply.stop:
        stop = reply.stop
    elif reply.refusal:
        stop = "refusal"
    elif calls:
        stop = "tool_use"
    else:
        stop = "end_turn"
    return {
        "id": "msg_1",
        "type": "message",
        "role": "assistant",
        "model": request.model,
        "content": [*reply.blocks, *content],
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
            "strict_tool"
            if body["toolConfig"]["tools"][0].get("toolSpec", {}).get("strict")
            else "tool"
        )
    system = _text(body.get("system", ""))
    return ProviderRequest(
        "bedrock",
        unquote(found[1]),
        system,
        _text(body["messages"][0]["content"]),
        mechanism,
        body,
        headers,
    )


def _bedrock_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    text, calls = _content(reply, request)
    content: list[dict[str, Any]] = [{"text": text}] if text else []
    content += [
        {"toolUse": {"toolUseId": key, "name": name, "input": given}} for key, name, given in calls
    ]
    tokens_in, tokens_out = reply.tokens
    return {
        "output": {"message": {"role": "assistant", "content": [*reply.blocks, *content]}},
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
    if settings.get("responseJsonSchema"):
        mechanism = "schema"
    elif settings.get("responseMimeType"):
        mechanism = "json"
    else:
        mechanism = "prompt"
    system = "".join(
        part.get("text", "") for part in body.get("systemInstruction", {}).get("parts", ())
    )
    return ProviderRequest(
        "gemini",
        found[1],
        system,
        body["contents"][0]["parts"][0].get("text", ""),
        mechanism,
        body,
        headers,
    )


def _gemini_success(reply: Reply, request: ProviderRequest) -> dict[str, Any]:
    text, calls = _content(reply, request)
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
    parts = [*reply.blocks, *([{"text": text}] if text or not calls else [])]
    parts += [
        {"functionCall": {"id": key, "name": name, "args": given}} for key, name, given in calls
    ]
    candidate = {
        "content": {"role": "model", "parts": parts},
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


_FORMATS = (
    WireFormat(
        r"/(?:v1|openai/deployments/[^/]+)/chat/completions",
        _parse_openai,
        _openai_success,
        _openai_failure,
        streams.CHAT,
    ),
    WireFormat(
        r"/v1/responses", _parse_responses, _responses_success, _openai_failure, streams.RESPONSES
    ),
    WireFormat(r"/v1/decisions", _parse_decision, _decisions_success, _openai_failure),
    WireFormat(r"/v1/systemone", _parse_decision, _system_one_success, _openai_failure),
    WireFormat(
        r"/v1/messages", _parse_anthropic, _anthropic_success, _anthropic_failure, streams.ANTHROPIC
    ),
    WireFormat(
        r"/model/([^/]+)/converse(?:-stream)?",
        _parse_bedrock,
        _bedrock_success,
        _bedrock_failure,
        streams.CONVERSE,
    ),
    WireFormat(
        r"/guardrail/([^/]+)/version/([^/]+)/apply",
        _parse_guardrail,
        _guardrail_success,
        _bedrock_failure,
    ),
    WireFormat(
        r"/v1(?:beta)?/models/([^/:]+):(?:generate|streamGenerate)Content",
        _parse_gemini,
        _gemini_success,
        _gemini_failure,
        streams.GEMINI,
    ),
)
