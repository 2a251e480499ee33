"""Bedrock's Converse and ConverseStream formats."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from agentraft_ray._providers.responses.values import (
    Guardrail,
    Json,
    ModelResponse,
    ModelUsage,
    ProviderTool,
    ResponseError,
    ToolCall,
    error_in,
    merge_usage,
)


def read(body: Json) -> ModelResponse:
    """Interpret a Converse response."""
    blocks = ((body.get("output") or {}).get("message") or {}).get("content") or ()
    results = {
        result.get("toolUseId"): result for block in blocks if (result := block.get("toolResult"))
    }
    calls = []
    tools = []
    for use in (block["toolUse"] for block in blocks if "toolUse" in block):
        name = use.get("name") or ""
        key = use.get("toolUseId")
        if use.get("type") == "server_tool_use" or key in results:
            result = results.get(key, {})
            has_failed = result.get("status") == "error"
            tools.append(ProviderTool(name, use.get("input"), result.get("content"), has_failed))
        else:
            calls.append(ToolCall(name, use.get("input")))
    reason = body.get("stopReason")
    trace = body.get("trace")
    guardrail = guardrail_of(reason, trace)
    usage = _usage(body)
    if guardrail and not trace and usage and not usage.input_tokens:
        guardrail = "blocked_input"  # The model was not called.
    return ModelResponse(
        reason,
        text_of(blocks),
        tuple(calls),
        tuple(tools),
        usage,
        guardrail,
        detail="enable the guardrail's trace to accept masked text"
        if guardrail and not trace
        else "",
        has_thinking=any("reasoningContent" in block for block in blocks),
        thinking="".join(map(_thinking, blocks)),
    )


def _thinking(block: Json) -> str:
    reasoning = (block.get("reasoningContent") or {}).get("reasoningText") or {}
    return str(reasoning.get("text") or "")


def text_of(blocks: Iterable[Json]) -> str:
    """Join the text of content blocks. Citations split a sentence into several blocks."""
    return "".join(
        text_of(block["citationsContent"].get("content") or ())
        if "citationsContent" in block
        else block.get("text") or ""
        for block in blocks
    )


def guardrail_of(reason: str | None, trace: object) -> Guardrail | None:
    """Return a guardrail's action. It counts as a block unless the trace shows only masking."""
    if reason != "guardrail_intervened":
        return None
    actions = set(_actions(trace))
    if ("BLOCKED", True) in actions:
        return "blocked_input"
    return "masked" if {name for name, _ in actions} - {"NONE"} == {"ANONYMIZED"} else "blocked"


def _actions(trace: object, *, is_input: bool = False) -> Iterator[tuple[str, bool]]:
    """Yield each action in a trace, and whether it concerns the input."""
    if isinstance(trace, Mapping):
        if "action" in trace:
            yield str(trace["action"]), is_input
        for key, item in trace.items():
            yield from _actions(item, is_input=is_input or key in ("input", "inputAssessment"))
    elif isinstance(trace, list):
        for item in trace:
            yield from _actions(item, is_input=is_input)


def _usage(body: Json) -> ModelUsage | None:
    usage = body.get("usage")
    if not usage:
        return None
    reads = usage.get("cacheReadInputTokens") or 0
    writes = usage.get("cacheWriteInputTokens") or 0
    lifetimes = usage.get("cacheDetails") or ()
    return ModelUsage(
        "bedrock",
        "",
        (usage.get("inputTokens") or 0) + reads + writes,
        int(usage.get("outputTokens") or 0),
        reads,
        writes,
        (body.get("serviceTier") or {}).get("type"),
        cache_write_1h_tokens=sum(part["inputTokens"] for part in lifetimes if part["ttl"] == "1h"),
        speed=(body.get("performanceConfig") or {}).get("latency"),
    )


def error_of(event: Json) -> ResponseError | None:
    """Return the error that an event of a Bedrock stream reports, or None."""
    for name, payload in event.items():
        if name.endswith("Exception"):
            return error_in({"error": {**payload, "code": name}})
    return None


class ConverseStream:
    """The events of ConverseStream."""

    def __init__(self) -> None:
        self._body: dict[str, Any] = {}
        self._texts: list[str] = []
        self._blocks: list[tuple[Json, list[Json]]] = []
        self._open: dict[int | None, list[Json]] = {}
        self._has_thinking = False
        self._error: ResponseError | None = None

    def feed(self, event: Json) -> None:
        """Read the next event."""
        if part := event.get("contentBlockDelta"):
            delta = part["delta"]
            if "text" in delta:
                self._texts.append(delta["text"] or "")
            elif "toolUse" in delta or "toolResult" in delta:
                self._open[part.get("contentBlockIndex")].append(delta)
            elif "reasoningContent" in delta:
                self._has_thinking = True
        elif part := event.get("contentBlockStart"):
            if part.get("start"):
                deltas = self._open[part.get("contentBlockIndex")] = []
                self._blocks.append((part["start"], deltas))
        elif part := event.get("messageStop") or event.get("metadata"):
            self._body.update(part, usage=merge_usage(self._body.get("usage"), part.get("usage")))
        else:
            self._error = self._error or error_of(event)

    def response(self) -> ModelResponse:
        """Return the meaning of the events so far."""
        blocks: list[Json] = [{"text": "".join(self._texts)}]
        for start, deltas in self._blocks:
            if use := start.get("toolUse"):
                given = "".join(delta["toolUse"].get("input") or "" for delta in deltas)
                blocks.append({"toolUse": {**use, "input": given}})
            elif result := start.get("toolResult"):
                content = [item for delta in deltas for item in delta["toolResult"]]
                blocks.append({"toolResult": {**result, "content": content}})
        response = read({**self._body, "output": {"message": {"content": blocks}}})
        return replace(response, error=self._error, has_thinking=self._has_thinking)
