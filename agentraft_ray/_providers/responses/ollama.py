"""Ollama's own format, of `/api/chat`, `/api/generate` and `/api/embed`.

A whole reply has the same fields as the last event of a stream. Other services use these paths
too, so data without the field "done" is not read as an answer.
"""

from dataclasses import replace

from agentraft_ray._providers.responses.values import (
    Json,
    ModelResponse,
    ModelUsage,
    ToolCall,
    error_in,
    merge_usage,
)


def read(body: Json) -> ModelResponse:
    """Interpret a whole reply."""
    stream = OllamaStream()
    stream.feed(body)
    return stream.response()


class OllamaStream:
    """The events of a reply, of which the last has the stop reason and the usage."""

    def __init__(self) -> None:
        self._end = ModelResponse(None)
        self._usage: Json = {}
        self._texts: list[str] = []
        self._thoughts: list[str] = []
        self._calls: list[ToolCall] = []

    def feed(self, event: Json) -> None:
        """Read the next event."""
        if error := error_in(event):
            self._end = replace(self._end, error=error)
        if "prompt_eval_count" in event or "eval_count" in event:
            self._usage = merge_usage(self._usage, event)
        if "done" not in event:
            return
        message = event.get("message") or {}
        self._texts.append(message.get("content") or event.get("response") or "")
        self._thoughts.append(message.get("thinking") or event.get("thinking") or "")
        for call in message.get("tool_calls") or ():  # A call is never split between events.
            function = call["function"]
            self._calls.append(ToolCall(function["name"], function.get("arguments")))
        if event["done"]:  # Early releases send no reason.
            self._end = replace(self._end, reason=event.get("done_reason") or "stop")

    def response(self) -> ModelResponse:
        """Return the meaning of the events so far."""
        thinking = "".join(self._thoughts)
        return replace(
            self._end,
            text="".join(self._texts),
            tool_calls=tuple(self._calls),
            usage=_read_usage(self._usage) if self._usage else None,
            has_thinking=bool(thinking),
            thinking=thinking,
        )


def _read_usage(event: Json) -> ModelUsage:
    return ModelUsage(
        "ollama",
        event.get("model") or "",
        event.get("prompt_eval_count") or 0,
        event.get("eval_count") or 0,
        cache_read_tokens=event.get("prompt_eval_cached_count") or 0,
    )
