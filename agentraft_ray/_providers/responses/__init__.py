"""The interpretation of model responses, shared by the HTTP hook, `llm` and judges.

The input is plain data with the provider's field names: decoded JSON, the result of a boto3 call,
or `model_dump(by_alias=True)` of an SDK object. It is never changed. Data of an unexpected shape
gives a malformed response instead of an exception.

>>> choice = {"message": {"content": "The tot"}, "finish_reason": "length"}
>>> interpret("openai_chat", {"choices": [choice]}).stop.value
'truncated'
>>> stream = StreamReader("converse")
>>> stream.feed({"contentBlockDelta": {"delta": {"text": "Noon."}}})
>>> stream.response().is_complete
False
>>> stream.feed({"messageStop": {"stopReason": "end_turn"}})
>>> stream.response().is_complete
True
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Literal

from agentraft_ray._providers.responses import (
    anthropic,
    converse,
    decisions,
    gemini,
    interactions,
    invoke_model,
    ollama,
    openai,
)
from agentraft_ray._providers.responses.stops import StopReason
from agentraft_ray._providers.responses.values import (
    Assembler,
    Json,
    ModelResponse,
    ModelUsage,
    ProviderTool,
    ResponseError,
    ToolCall,
)
from agentraft_ray._util.tracebacks import brief

__all__ = [
    "ModelResponse",
    "ModelUsage",
    "ProviderTool",
    "ResponseError",
    "StopReason",
    "StreamReader",
    "ToolCall",
    "Wire",
    "interpret",
]

Wire = Literal[
    "openai_chat",
    "openai_responses",
    "anthropic",
    "converse",
    "invoke_model",
    "gemini",
    "interactions",
    "decisions",
    "ollama",
]
"""A wire format. "invoke_model" takes the decoded body, or the decoded chunks."""

_FORMATS: dict[Wire, tuple[Callable[[Json], ModelResponse], Callable[[], Assembler]]] = {
    "openai_chat": (openai.read_chat, openai.ChatStream),
    "openai_responses": (openai.read_response, openai.ResponseStream),
    "anthropic": (anthropic.read, anthropic.MessageStream),
    "converse": (converse.read, converse.ConverseStream),
    "invoke_model": (invoke_model.read, invoke_model.InvokeModelStream),
    "gemini": (gemini.read, gemini.GeminiStream),
    "interactions": (interactions.read, interactions.InteractionStream),
    "decisions": (decisions.read, decisions.NoStream),
    "ollama": (ollama.read, ollama.OllamaStream),
}
_SHAPE_ERRORS = (AttributeError, LookupError, TypeError, ValueError)


def interpret(wire: Wire, body: Json) -> ModelResponse:
    """Return the meaning of a whole response."""
    read = _FORMATS[wire][0]
    try:
        return read(body)
    except _SHAPE_ERRORS as error:
        return ModelResponse("malformed_response", detail=brief(error))


class StreamReader:
    """A reader for the events of one streamed response."""

    def __init__(self, wire: Wire) -> None:
        self._assembler = _FORMATS[wire][1]()
        self._failure = ""

    def feed(self, event: Json) -> None:
        """Read the next event."""
        try:
            self._assembler.feed(event)
        except _SHAPE_ERRORS as error:
            self._failure = brief(error)

    def response(self) -> ModelResponse:
        """Return the meaning of the events so far. A stream that ended early is incomplete."""
        try:
            response = self._assembler.response()
        except _SHAPE_ERRORS as error:
            return ModelResponse("malformed_response", detail=brief(error))
        if self._failure:
            return replace(response, reason="malformed_response", detail=self._failure)
        return response
