"""OpenAI's Chat Completions and Responses formats."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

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

# The fields that hold the arguments and the result of each tool that runs at the provider.
_PROVIDER_TOOLS = {
    "web_search_call": ("action", "results"),
    "file_search_call": ("queries", "results"),
    "code_interpreter_call": ("code", "outputs"),
    "image_generation_call": ("revised_prompt", "status"),
    "mcp_call": ("arguments", "output"),
    "shell_call_output": ("call_id", "output"),
}
_FINAL_EVENTS = ("response.completed", "response.incomplete", "response.failed")
_TICKS_PER_USD = 10**10


def read_chat(body: Json) -> ModelResponse:
    """Interpret a chat completion. The content is the first choice's, but all must be complete."""
    choices = body.get("choices")
    usage = usage_in(body, "prompt_tokens", "completion_tokens")
    if not choices or (message := choices[0].get("message")) is None:
        return ModelResponse("malformed_response", usage=usage, error=error_in(body))
    calls = [_chat_call(call) for call in message.get("tool_calls") or ()]
    if function := message.get("function_call"):
        calls.append(_chat_call({"function": function}))
    refusal = message.get("refusal") or ""
    reason = first_incomplete([choice.get("finish_reason") for choice in choices])
    return ModelResponse(
        "refusal" if refusal else reason,
        _text(message.get("content")),
        tuple(calls),
        usage=usage,
        error=error_in(body) or error_in(choices[0]),
        detail=refusal,
        has_thinking=bool(_thinking(message)),
        thinking=_thinking(message),
    )


def _chat_call(call: Json) -> ToolCall:
    if custom := call.get("custom"):  # A custom tool takes free text.
        return ToolCall(custom["name"], {"input": custom.get("input")})
    return ToolCall(call["function"].get("name") or "", call["function"].get("arguments"))


def _text(content: Any) -> str:
    if isinstance(content, str):
        return content
    return "".join(part.get("text") or "" for part in content or ())


def _thinking(message: Json) -> str:
    # Ollama and vLLM use `reasoning`, and llama.cpp uses `reasoning_content`.
    return str(message.get("reasoning") or message.get("reasoning_content") or "")


def usage_in(body: Json, input_key: str, output_key: str) -> ModelUsage | None:
    """Return the usage of a response whose counts have these names, or None."""
    usage = body.get("usage")
    if not usage:
        return None
    cache = usage.get(f"{input_key}_details") or {}
    lifetimes = cache.get("cache_write_tokens_details") or {}
    items = body.get("output") or ()
    # The total of xAI and Gemini includes reasoning, which their output count omits.
    total = int(usage.get("total_tokens") or 0)
    written = int(usage.get(output_key) or 0)
    read = int(usage.get(input_key) or max(0, total - written))
    return ModelUsage(
        "openai",
        body.get("model") or "",
        read,
        max(written, total - read),
        cache.get("cached_tokens") or 0,
        cache.get("cache_write_tokens") or 0,
        body.get("service_tier"),
        reasoning_tokens=(usage.get(f"{output_key}_details") or {}).get("reasoning_tokens") or 0,
        cache_write_12h_tokens=lifetimes.get("ttl_12h_tokens") or 0,
        web_searches=sum(map(_is_web_search, items)),
        file_searches=sum(item.get("type") == "file_search_call" for item in items),
        usd=_charge(usage),
    )


def _charge(usage: Json) -> float | None:
    """Return the dollars that OpenRouter, Perplexity or xAI reports for a call, or None."""
    cost = usage.get("cost")
    parts = [cost.get("total_cost") if isinstance(cost, dict) else cost]
    if usage.get("is_byok"):  # With the user's own key, `cost` is only OpenRouter's fee.
        parts.append((usage.get("cost_details") or {}).get("upstream_inference_cost"))
    if isinstance(ticks := usage.get("cost_in_usd_ticks"), int):
        parts = [ticks / _TICKS_PER_USD]
    amounts = [part for part in parts if isinstance(part, int | float) and 0 <= part < math.inf]
    return float(sum(amounts)) if len(amounts) == len(parts) else None


def _is_web_search(item: Json) -> bool:
    """Return whether an item is a billed search. The same tool also opens and scans pages."""
    if item.get("type") != "web_search_call":
        return False
    return (item.get("action") or {}).get("type") not in ("open_page", "find_in_page")


class ChatStream:
    """The chunks of a chat completion."""

    def __init__(self) -> None:
        self._body: dict[str, Any] = {}
        self._reasons: dict[int, str | None] = {}
        self._deltas: list[Json] = []

    def feed(self, event: Json) -> None:
        """Read the next chunk."""
        for key in ("model", "service_tier", "error"):
            if value := event.get(key):
                self._body[key] = value
        if usage := event.get("usage"):
            self._body["usage"] = merge_usage(self._body.get("usage"), usage)
        for choice in event.get("choices") or ():
            index = choice.get("index") or 0
            self._reasons[index] = choice.get("finish_reason") or self._reasons.get(index)
            if not index and (delta := choice.get("delta")):
                self._deltas.append(delta)

    def response(self) -> ModelResponse:
        """Return the meaning of the chunks so far."""
        message = {
            "content": "".join([_text(delta.get("content") or "") for delta in self._deltas]),
            "refusal": "".join([delta.get("refusal") or "" for delta in self._deltas]),
            "reasoning": "".join(map(_thinking, self._deltas)),
            "tool_calls": self._calls(),
        }
        reason = first_incomplete(list(self._reasons.values()))
        return read_chat({**self._body, "choices": [{"message": message, "finish_reason": reason}]})

    def _calls(self) -> list[Json]:
        calls: list[Json] = []
        latest: dict[int | None, dict[str, Any]] = {}
        for delta in self._deltas:
            legacy = delta.get("function_call")
            parts = [{"function": legacy}] if legacy else delta.get("tool_calls") or ()
            for part in parts:
                kind, key = ("custom", "input") if part.get("custom") else ("function", "arguments")
                index = part.get("index")
                piece = part.get(kind) or {}
                call = latest.get(index)
                # Some servers give all calls the same index.
                if call is None or (piece.get("name") and part.get("id") not in (None, call["id"])):
                    call = latest[index] = {"id": part.get("id"), kind: {"name": "", key: ""}}
                    calls.append(call)
                call[kind]["name"] = piece.get("name") or call[kind]["name"]
                call[kind][key] += piece.get(key) or ""
        return calls


def read_response(body: Json) -> ModelResponse:
    """Interpret a response of the Responses API."""
    items = body.get("output") or ()
    messages = [item for item in items if item.get("type") == "message"]
    answers = [item for item in messages if item.get("phase") != "commentary"] or messages
    parts = [part for item in answers for part in item.get("content") or ()]
    calls = [item for item in items if item.get("type") in ("function_call", "custom_tool_call")]
    refusal = "".join(part.get("refusal") or "" for part in parts)
    reason = (body.get("incomplete_details") or {}).get("reason") or body.get("status")
    if reason == "completed" and any(
        item.get("status") == "incomplete" for item in (*messages, *calls)
    ):
        reason = "incomplete"
    return ModelResponse(
        "refusal" if refusal else reason,
        _text(parts),
        tuple(
            _chat_call({"function" if call["type"] == "function_call" else "custom": call})
            for call in calls
        ),
        provider_tools(items),
        usage_in(body, "input_tokens", "output_tokens"),
        error=error_in(body),
        detail=refusal,
        has_thinking=any(item.get("type") == "reasoning" for item in items),
    )


def provider_tools(items: Iterable[Json]) -> tuple[ProviderTool, ...]:
    """Return the calls among a response's output items that ran at the provider."""
    tools = []
    for item in items:
        if fields := _PROVIDER_TOOLS.get(item.get("type", "")):
            given, result = map(item.get, fields)
            if item["type"] == "web_search_call" and given:
                result = result or given.get("sources")
            name = item.get("name") or item["type"].partition("_call")[0]
            has_failed = bool(item.get("error")) or item.get("status") in ("failed", "incomplete")
            tools.append(ProviderTool(name, given, result, has_failed))
    return tuple(tools)


class ResponseStream:
    """The events of the Responses API."""

    def __init__(self) -> None:
        self._body: Json = {}
        self._items: list[Json] = []
        self._usage: Json = {}

    def feed(self, event: Json) -> None:
        """Read the next event."""
        kind = event.get("type")
        if isinstance(response := event.get("response"), Mapping):
            self._usage = merge_usage(self._usage, response.get("usage"))
        if kind == "response.output_item.done":
            self._items.append(event["item"])
        elif kind in _FINAL_EVENTS:
            status = event["response"].get("status") or kind.removeprefix("response.")
            self._body = {**event["response"], "status": status, "usage": self._usage}
        elif kind in ("error", "response.error") or (kind is None and event.get("error")):
            self._body = {**self._body, "error": event.get("error") or event}

    def response(self) -> ModelResponse:
        """Return the meaning of the events so far."""
        return read_response({**self._body, "output": self._body.get("output") or self._items})
