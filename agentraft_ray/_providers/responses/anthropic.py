"""Anthropic's Messages format."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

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
    """Interpret a message."""
    blocks = body.get("content") or ()
    usage = body.get("usage")
    return ModelResponse(
        "malformed_response" if body.get("content") is None else body.get("stop_reason"),
        "".join([block["text"] for block in blocks if block["type"] == "text"]),
        tuple(
            ToolCall(block["name"], block.get("input"))
            for block in blocks
            if block["type"] == "tool_use"
        ),
        provider_tools(blocks),
        usage_of(usage, body.get("model") or "") if usage else None,
        error=error_in(body),
        detail=(body.get("stop_details") or {}).get("explanation") or "",
        has_thinking=any(block["type"] in ("thinking", "redacted_thinking") for block in blocks),
        thinking="".join(block.get("thinking") or "" for block in blocks),
    )


def provider_tools(blocks: Iterable[Json]) -> tuple[ProviderTool, ...]:
    """Return the calls among a message's content blocks that ran at the provider."""
    tools: dict[str | None, ProviderTool] = {}
    quotes: defaultdict[str | None, list[str]] = defaultdict(list)
    for block in blocks:
        for citation in block.get("citations") or ():
            quotes[citation.get("url")].append(citation.get("cited_text") or "")
        kind = block.get("type", "")
        if kind in ("server_tool_use", "mcp_tool_use"):
            tools[block.get("id")] = ProviderTool(block["name"], block.get("input"), None)
        elif kind.endswith("_tool_result") and (key := block.get("tool_use_id")):
            # After a pause, the call is in an earlier message.
            call = tools.get(key) or ProviderTool(kind.removesuffix("_tool_result"), None, None)
            result = block.get("content")
            has_failed = block.get("is_error") or (
                isinstance(result, Mapping) and "error_code" in result
            )
            tools[key] = call._replace(result=result, has_failed=bool(has_failed))
    return tuple(tool._replace(result=_readable(tool.result, quotes)) for tool in tools.values())


def _readable(result: Any, quotes: Mapping[str | None, list[str]]) -> Any:
    """Replace the encrypted pages in a tool's result with the passages that citations quote."""
    if isinstance(result, list):
        return [_readable(item, quotes) for item in result]
    if not isinstance(result, Mapping):
        return result
    if result.get("type") == "base64":
        return {"media_type": result.get("media_type")}
    fields = {
        key: _readable(value, quotes)
        for key, value in result.items()
        if not key.startswith("encrypted_")
    }
    if result.get("type") == "web_search_result" and result.get("url") in quotes:
        fields["cited_text"] = quotes[result["url"]]
    return fields


def usage_of(usage: Json, model: str) -> ModelUsage:
    """Convert a message's usage, including the iterations that its totals omit."""
    reads = usage.get("cache_read_input_tokens") or 0
    writes = usage.get("cache_creation_input_tokens") or 0
    lifetimes = usage.get("cache_creation") or {}
    main = ModelUsage(
        "anthropic",
        model,
        (usage.get("input_tokens") or 0) + reads + writes,
        int(usage.get("output_tokens") or 0),
        reads,
        writes,
        usage.get("service_tier"),
        reasoning_tokens=(usage.get("output_tokens_details") or {}).get("thinking_tokens") or 0,
        cache_write_1h_tokens=lifetimes.get("ephemeral_1h_input_tokens") or 0,
        web_searches=(usage.get("server_tool_use") or {}).get("web_search_requests") or 0,
        speed=usage.get("speed"),
    )
    parts = (main, *_omitted_usage(usage.get("iterations") or [], main))
    if len(parts) == 1:
        return main
    return replace(
        main,
        input_tokens=sum(part.input_tokens for part in parts),
        output_tokens=sum(part.output_tokens for part in parts),
        cache_read_tokens=sum(part.cache_read_tokens for part in parts),
        cache_write_tokens=sum(part.cache_write_tokens for part in parts),
        cache_write_1h_tokens=sum(part.cache_write_1h_tokens for part in parts),
        parts=parts,
    )


def _omitted_usage(iterations: list[Json], main: ModelUsage) -> Iterator[ModelUsage]:
    """Yield the usage of compactions, advisors and models that declined before a fallback."""
    fallbacks = [entry.get("model") for entry in iterations if entry["type"] == "fallback_message"]
    for entry in iterations:
        has_declined = bool(fallbacks) and entry.get("model") != fallbacks[-1]
        if entry["type"] in ("message", "fallback_message") and not has_declined:
            continue
        part = usage_of(entry, entry.get("model") or main.model)
        if part.input_tokens + part.output_tokens:
            speed = main.speed if part.model == main.model else None
            yield replace(part, service_tier=main.service_tier, speed=speed)


class MessageStream:
    """The events of a message."""

    def __init__(self) -> None:
        self._body: dict[str, Any] = {}
        self._usage: Json = {}
        self._blocks: dict[int, Json] = {}
        self._pieces: defaultdict[int, list[str]] = defaultdict(list)

    def feed(self, event: Json) -> None:
        """Read the next event."""
        match event.get("type"):
            case "content_block_delta":
                if piece := event["delta"].get("text") or event["delta"].get("partial_json"):
                    self._pieces[event["index"]].append(piece)
                elif citation := event["delta"].get("citation"):
                    block = self._blocks[event["index"]]
                    citations = [*(block.get("citations") or ()), citation]
                    self._blocks[event["index"]] = {**block, "citations": citations}
            case "content_block_start":
                self._blocks[event["index"]] = dict(event["content_block"])
            case "message_start":
                self._body = dict(event["message"])
                self._usage = merge_usage(self._usage, self._body.get("usage"))
                self._blocks = dict(enumerate(self._body.get("content") or ()))
            case "message_delta":
                self._body.update(_present(event["delta"]))
                self._usage = merge_usage(self._usage, event.get("usage"))
            case "error":
                self._body["error"] = event["error"]

    def response(self) -> ModelResponse:
        """Return the meaning of the events so far."""
        blocks = dict(self._blocks)
        for index, pieces in self._pieces.items():
            block = blocks[index]
            key = "text" if block["type"] == "text" else "input"
            blocks[index] = {**block, key: (block.get("text") or "") + "".join(pieces)}
        # The output is counted only in the event that has the stop reason.
        usage = self._usage if self._body.get("stop_reason") else None
        return read({**self._body, "content": list(blocks.values()), "usage": usage})


def _present(fields: Json) -> Json:
    return {key: value for key, value in fields.items() if value is not None}
