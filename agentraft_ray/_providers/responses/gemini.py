"""Gemini's generateContent format, with field names in camel case."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from agentraft_ray._providers.models import bills_search_per_prompt
from agentraft_ray._providers.responses.stops import first_incomplete
from agentraft_ray._providers.responses.values import (
    Json,
    ModelResponse,
    ModelUsage,
    ProviderTool,
    ToolCall,
    error_in,
    merge_usage,
)


def read(body: Json) -> ModelResponse:
    """Interpret a response. The content is the first candidate's, but all must be complete."""
    candidates = body.get("candidates") or ()
    first = candidates[0] if candidates else {}
    parts = _parts(first)
    grounding = first.get("groundingMetadata") or {}
    feedback = body.get("promptFeedback") or {}
    reason = first_incomplete([_name(candidate.get("finishReason")) for candidate in candidates])
    detail = first.get("finishMessage") or ""
    if blocked := _name(feedback.get("blockReason")):
        reason = "content_filter"
        detail = feedback.get("blockReasonMessage") or f"blocked: {blocked}"
    elif not candidates:
        reason = "malformed_response"
    return ModelResponse(
        reason,
        "".join(part.get("text") or "" for part in parts if not part.get("thought")),
        tuple(
            ToolCall(call.get("name") or "", call.get("args"))
            for part in parts
            if (call := part.get("functionCall"))
        ),
        tuple(_provider_tools(parts, grounding)),
        _usage(body, len(grounding.get("webSearchQueries") or ())),
        error=error_in(body),
        guardrail="blocked_input" if blocked else None,
        block_reason=blocked,
        detail=detail,
        has_thinking=any(part.get("thought") for part in parts),
        thinking="".join(part.get("text") or "" for part in parts if part.get("thought")),
    )


def _name(value: Any) -> str | None:
    """Return a string, or the value of a member of the SDK's enums."""
    return str(getattr(value, "value", value)) if value else None


def _parts(candidate: Json) -> list[Json]:
    return (candidate.get("content") or {}).get("parts") or []


def _provider_tools(parts: list[Json], grounding: Json) -> Iterator[ProviderTool]:
    given = None
    for part in parts:
        given = part.get("executableCode") or (part.get("toolCall") or {}).get("args") or given
        if result := part.get("codeExecutionResult"):
            has_failed = _name(result.get("outcome")) != "OUTCOME_OK"
            yield ProviderTool("code_execution", given, result.get("output"), has_failed)
        elif result := part.get("toolResponse"):
            yield ProviderTool(_name(result.get("toolType")) or "", given, result.get("response"))
    # `groundingSupports` repeats the model's own text, so it is not a result.
    queries = grounding.get("webSearchQueries")
    chunks = grounding.get("groundingChunks")
    if queries or chunks:
        yield ProviderTool("search", {"queries": queries}, chunks)


def _usage(body: Json, queries: int) -> ModelUsage | None:
    usage = body.get("usageMetadata")
    if not usage:
        return None
    model = body.get("modelVersion") or ""
    thoughts = usage.get("thoughtsTokenCount") or 0
    tier = (_name(usage.get("serviceTier") or usage.get("trafficType")) or "").lower()
    return ModelUsage(
        "gemini",
        model,
        (usage.get("promptTokenCount") or 0) + (usage.get("toolUsePromptTokenCount") or 0),
        (usage.get("candidatesTokenCount") or 0) + thoughts,
        usage.get("cachedContentTokenCount") or 0,
        service_tier=tier.removeprefix("on_demand_").removeprefix("traffic_type_") or None,
        reasoning_tokens=thoughts,
        # Gemini 2 is billed per grounded prompt, and later models per query.
        web_searches=min(queries, 1) if bills_search_per_prompt(model) else queries,
    )


class GeminiStream:
    """The chunks of streamGenerateContent."""

    def __init__(self) -> None:
        self._body: dict[str, Any] = {}
        self._candidates: defaultdict[int, dict[str, Any]] = defaultdict(dict, {0: {}})
        self._parts: list[Json] = []

    def feed(self, event: Json) -> None:
        """Read the next chunk."""
        usage = merge_usage(self._body.get("usageMetadata"), event.get("usageMetadata"))
        self._body.update(item for item in event.items() if item[1])
        self._body["usageMetadata"] = usage
        for candidate in event.get("candidates") or ():
            index = candidate.get("index") or 0
            self._candidates[index].update(item for item in candidate.items() if item[1])
            if not index:
                self._parts += _parts(candidate)

    def response(self) -> ModelResponse:
        """Return the meaning of the chunks so far."""
        self._candidates[0]["content"] = {"parts": self._parts}
        response = read({**self._body, "candidates": list(self._candidates.values())})
        return response if response.reason else replace(response, usage=None)
