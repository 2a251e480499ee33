"""Bedrock's InvokeModel, whose bodies have the format of each model's vendor."""

from dataclasses import replace
from typing import Any

from agentraft_ray._providers.responses import anthropic, converse, openai
from agentraft_ray._providers.responses.values import (
    Assembler,
    Json,
    ModelResponse,
    ModelUsage,
    ResponseError,
    merge_usage,
)

_LISTS = ("results", "outputs", "generations", "choices")
_TEXTS = ("generation", "outputText", "completion", "text")
_REASONS = ("stop_reason", "completionReason", "finish_reason")
_METRICS = "amazon-bedrock-invocationMetrics"
_ACTION = "amazon-bedrock-guardrailAction"
_TRACE = "amazon-bedrock-trace"


def read(body: Json) -> ModelResponse:
    """Interpret the body of a text model. Other bodies, such as embeddings, have no stop reason."""
    if body.get("type") == "message" or isinstance(body.get("content"), list):
        response = anthropic.read(body)
    elif "stopReason" in body:
        response = converse.read(_with_converse_usage(body))
    elif "finish_reason" in _first(body) and "message" in _first(body):
        response = openai.read_chat(body)
    else:
        response = _read_text(body)
    return _on_bedrock(response, body)


def _with_converse_usage(body: Json) -> Json:
    """Rename Nova's cache counters to their names in Converse."""
    usage = body.get("usage") or {}
    return {**body, "usage": {key.replace("TokenCount", "Tokens"): n for key, n in usage.items()}}


def _first(body: Json) -> Json:
    return next((body[key][0] for key in _LISTS if body.get(key)), body)


def _read_text(body: Json) -> ModelResponse:
    """Interpret a body or chunk of Llama, Titan, Mistral, Cohere or DeepSeek."""
    first = _first(body)
    text = next(filter(None, map(first.get, _TEXTS)), None)
    tokens_in = body.get("prompt_token_count") or body.get("inputTextTokenCount")
    tokens_out = body.get("generation_token_count") or first.get("tokenCount") or 0
    return ModelResponse(
        next(filter(None, map(first.get, _REASONS)), None),
        text or (first.get("message") or {}).get("content") or "",
        usage=ModelUsage("bedrock", "", tokens_in, tokens_out) if tokens_in else None,
    )


def _on_bedrock(response: ModelResponse, body: Json) -> ModelResponse:
    """Apply the fields that Bedrock adds to a vendor's format."""
    usage = response.usage
    metrics = body.get(_METRICS)
    if metrics and (usage is None or not usage.input_tokens + usage.output_tokens):
        usage = converse.read(_with_converse_usage({"usage": metrics})).usage
    elif usage is not None:
        # Bedrock's price depends on the requested id, not on the vendor's name for the model.
        parts = tuple(
            replace(part, model="") if part.model == usage.model else part for part in usage.parts
        )
        usage = replace(usage, provider="bedrock", model="", parts=parts)
    guardrail = response.guardrail
    if body.get(_ACTION) == "INTERVENED":
        guardrail = converse.guardrail_of("guardrail_intervened", body.get(_TRACE))
    return replace(response, usage=usage, guardrail=guardrail)


class _TextStream:
    def __init__(self) -> None:
        self._texts: list[str] = []
        self._reason: str | None = None

    def feed(self, event: Json) -> None:
        piece = _read_text(event)
        self._texts.append(piece.text)
        self._reason = piece.reason or self._reason

    def response(self) -> ModelResponse:
        return ModelResponse(self._reason, "".join(self._texts))


class InvokeModelStream:
    """The decoded chunks and the errors of InvokeModelWithResponseStream."""

    def __init__(self) -> None:
        self._vendor: Assembler | None = None
        self._added: dict[str, Any] = {_TRACE: []}
        self._error: ResponseError | None = None

    def feed(self, event: Json) -> None:
        """Read the next event."""
        if error := converse.error_of(event):
            self._error = error
            return
        if _METRICS in event:
            self._added[_METRICS] = merge_usage(self._added.get(_METRICS), event[_METRICS])
        if _TRACE in event:
            self._added[_TRACE].append(event[_TRACE])
        if event.get(_ACTION) == "INTERVENED":
            self._added[_ACTION] = "INTERVENED"
        if "metadata" in event:
            event = {**event, "metadata": _with_converse_usage(event["metadata"])}
        self._vendor = self._vendor or _assembler(event)
        self._vendor.feed(event)

    def response(self) -> ModelResponse:
        """Return the meaning of the events so far."""
        response = self._vendor.response() if self._vendor else ModelResponse(None)
        return _on_bedrock(replace(response, error=self._error or response.error), self._added)


def _assembler(first_chunk: Json) -> Assembler:
    if first_chunk.get("type") == "message_start":
        return anthropic.MessageStream()
    if "messageStart" in first_chunk:
        return converse.ConverseStream()
    return openai.ChatStream() if "delta" in _first(first_chunk) else _TextStream()
