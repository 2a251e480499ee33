"""The format of Gemini's Interactions API, whose response is a list of steps."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from agentraft_ray._providers.models import bills_search_per_prompt
from agentraft_ray._providers.responses.values import (
    Json,
    ModelResponse,
    ModelUsage,
    ProviderTool,
    ToolCall,
    error_in,
    merge_usage,
)

# The stop reasons of the statuses that no other format has.
_REASONS = {
    "requires_action": "function_call",
    "requires_continuation": "continuation",
    "budget_exceeded": "incomplete",
}
_UNFINISHED = (None, "queued", "in_progress")


def read(body: Json) -> ModelResponse:
    """Interpret an interaction."""
    steps = body.get("steps") or []
    thoughts = [step for step in steps if step["type"] == "thought"]
    status = body.get("status")
    return ModelResponse(
        _REASONS.get(status or "", status),
        "".join(_join(step.get("content")) for step in steps if step["type"] == "model_output"),
        tuple(
            ToolCall(step.get("name") or "", step.get("arguments"))
            for step in steps
            if step["type"] == "function_call"
        ),
        tuple(_read_provider_tools(steps)),
        _read_usage(body),
        error=error_in(body),
        detail="; ".join(error.get("message") or "" for error in body.get("errors") or ()),
        has_thinking=bool(thoughts),
        thinking="".join(_join(step.get("summary")) for step in thoughts),
    )


def _join(content: list[Json] | None) -> str:
    return "".join(part.get("text") or "" for part in content or ())


def _read_provider_tools(steps: list[Json]) -> Iterator[ProviderTool]:
    results = {step.get("call_id"): step for step in steps if step["type"].endswith("_result")}
    for step in steps:
        if step["type"].endswith("_call") and step["type"] != "function_call":
            result = results.get(step.get("id"), {})
            yield ProviderTool(
                step.get("name") or step["type"].removesuffix("_call"),
                step.get("arguments"),
                result.get("result"),
                bool(result.get("is_error")),
            )


def _read_usage(body: Json) -> ModelUsage | None:
    usage = body.get("usage")
    if not usage:
        return None
    model = body.get("model") or ""
    thoughts = usage.get("total_thought_tokens") or 0
    queries = sum(
        tool.get("count") or 0
        for tool in usage.get("grounding_tool_count") or ()
        if tool.get("type") == "google_search"
    )
    return ModelUsage(
        "gemini",
        model,
        (usage.get("total_input_tokens") or 0) + (usage.get("total_tool_use_tokens") or 0),
        (usage.get("total_output_tokens") or 0) + thoughts,
        usage.get("total_cached_tokens") or 0,
        service_tier=body.get("service_tier"),
        reasoning_tokens=thoughts,
        web_searches=min(queries, 1) if bills_search_per_prompt(model) else queries,
    )


class InteractionStream:
    """The events of a streamed interaction."""

    def __init__(self) -> None:
        self._body: dict[str, Any] = {}
        self._steps: dict[int, dict[str, Any]] = {}
        self._arguments = defaultdict[int, str](str)

    def feed(self, event: Json) -> None:
        """Read the next event."""
        kind = event.get("event_type")
        if kind == "step.start":
            self._steps[event["index"]] = dict(event["step"])
        elif kind == "step.delta":
            self._extend(event["index"], event["delta"])
        elif kind in ("interaction.status_update", "error"):
            self._update(event)
        else:
            self._update(event.get("interaction") or {})

    def _update(self, fields: Json) -> None:
        self._body.update(fields, usage=merge_usage(self._body.get("usage"), fields.get("usage")))

    def _extend(self, index: int, delta: Json) -> None:
        step = self._steps[index]
        if delta["type"] == "text":
            step["content"] = [{"text": _join(step.get("content")) + delta["text"]}]
        elif delta["type"] == "thought_summary":
            step["summary"] = [*(step.get("summary") or ()), delta.get("content") or {}]
        elif delta["type"] == "arguments_delta":
            self._arguments[index] += delta.get("arguments") or ""
            step["arguments"] = self._arguments[index]
        elif delta["type"] == step["type"]:  # The call or the result of a provider's tool.
            step.update(delta)

    def response(self) -> ModelResponse:
        """Return the meaning of the events so far."""
        response = read({**self._body, "steps": list(self._steps.values())})
        if response.reason in _UNFINISHED:
            return replace(response, reason=None, usage=None)
        return response
