"""The provider-neutral description of a model's response."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Literal, NamedTuple, Protocol

from agentraft_ray._providers.responses.stops import TOOL_STOPS, StopReason, stop_of
from agentraft_ray.errors import AgentRaftError, ErrorType, NonRetryableError, OutputRejected

Json = Mapping[str, Any]

# The counts whose sum is the input, in the formats of Anthropic, Converse and InvokeModel.
_INPUT_COUNTS = (
    *("input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens"),
    *("inputTokens", "cacheReadInputTokens", "cacheWriteInputTokens"),
    *("inputTokenCount", "cacheReadInputTokenCount", "cacheWriteInputTokenCount"),
)
Guardrail = Literal["masked", "blocked", "blocked_input"]

# The description of each kind of incomplete response, and the feedback for the model. The feedback
# never requests a shorter reply, because a model would then omit data.
_PROBLEMS = {
    StopReason.TRUNCATED: (
        "was cut off ({}). If this repeats, raise max_tokens.",
        "Your reply was cut off at the token limit. Give the whole reply.",
    ),
    StopReason.TOO_LONG: (
        "was cut off at the end of the context window ({}). Shorten the prompt.",
        "Your reply was cut off at the end of the context window. Give the whole reply.",
    ),
    StopReason.REFUSED: (
        "is a refusal ({}). If this repeats, change the prompt or the model.",
        "Your reply declined the task.",
    ),
    StopReason.FILTERED: (
        "was cut off by a content filter or guardrail ({}). Check the prompt and the filter.",
        "A content filter stopped your reply.",
    ),
    StopReason.MALFORMED: (
        "is malformed ({}). If this repeats, simplify the schemas or change the model.",
        "Your reply was malformed. Follow the schema of the tool or output exactly.",
    ),
    StopReason.PAUSED: (
        "was paused ({}). Send a further request to continue the turn.",
        "Your turn was paused before the answer. Use fewer tool calls.",
    ),
    StopReason.OTHER: (
        "may be cut off ({}). If this repeats, check the model's server.",
        "Your reply ended early. Give the whole reply.",
    ),
}


@dataclass(frozen=True, slots=True)
class ModelUsage:
    """The token usage of one model call.

    Attributes:
        provider: The provider's name, such as "openai" or "bedrock".
        model: The model's name, preferably as the response reports it.
        input_tokens: All input tokens, including cache reads and cache writes.
        output_tokens: All output tokens, including reasoning tokens.
        cache_read_tokens: The input tokens that were read from the provider's prompt cache.
        cache_write_tokens: The input tokens that were written to the provider's prompt cache.
        service_tier: The tier that served the call, such as "priority" or "flex".
        base_url: The URL that the client sends requests to. If it is set, it decides which list
            price applies instead of `provider`. Gateways and self-hosted servers have no list
            price.
        requested_model: The model's name in the request, if it may differ from `model`, as the
            alias of a gateway does.
        reasoning_tokens: The output tokens that were used for reasoning.
        cache_write_1h_tokens: The cache writes that last one hour.
        cache_write_12h_tokens: The cache writes that last twelve hours.
        web_searches: The number of web searches that the provider ran.
        file_searches: The number of file searches that the provider ran.
        speed: The speed that served the call, such as "fast".
        parts: The shares of this usage that are priced separately, such as a compaction or an
            advisor model. If there are any, they add up to the token counts above.
        usd: The charge in US dollars that the provider has reported, if any.
    """

    provider: str
    model: str
    input_tokens: int
    output_tokens: int
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0
    service_tier: str | None = None
    base_url: str | None = None
    requested_model: str | None = None
    reasoning_tokens: int = 0
    cache_write_1h_tokens: int = 0
    cache_write_12h_tokens: int = 0
    web_searches: int = 0
    file_searches: int = 0
    speed: str | None = None
    parts: tuple[ModelUsage, ...] = ()
    usd: float | None = None

    def __post_init__(self) -> None:
        for name in _COUNTS:  # Some servers send counts such as 28.0.
            if type(count := getattr(self, name)) is not int:
                object.__setattr__(self, name, int(count))


_COUNTS = [field.name for field in fields(ModelUsage) if field.type is int]


class ToolCall(NamedTuple):
    """A call of a tool that the caller must run.

    Attributes:
        name: The name of the tool.
        given: The arguments as the model gave them: a mapping or JSON text.
    """

    name: str
    given: Any

    @property
    def arguments(self) -> Json | None:
        """The arguments by name, or None if they are not a JSON object."""
        value = self.given
        if isinstance(value, str):
            try:
                value = json.loads(value.strip() or "{}")
            except ValueError, RecursionError:
                return None
        elif value is None:
            return {}
        return value if isinstance(value, Mapping) else None


class ProviderTool(NamedTuple):
    """A call of a tool that ran at the provider.

    Attributes:
        name: The name of the tool.
        given: The arguments, as a mapping or JSON text.
        result: The tool's result, or None if the response does not contain it.
        has_failed: Whether the provider reported that the call failed.
    """

    name: str
    given: Any
    result: Any
    has_failed: bool = False


class ResponseError(AgentRaftError):
    """An error that a provider reported after HTTP status 200. `outage_of` reads its `code`."""


class IncompleteResponse(OutputRejected):
    """A response is cut off or malformed. The retry keeps the calls that preceded the request."""


def error_in(body: Json) -> ResponseError | None:
    """Return the error under the key "error" of a response or event, or None."""
    error = body.get("error")
    if not error:
        return None
    if not isinstance(error, Mapping):
        return ResponseError(str(error), code="")
    code = error.get("code") or error.get("type") or ""
    return ResponseError(f"{code} {error.get('message') or ''}".strip(), code=str(code))


@dataclass(frozen=True, slots=True)
class ModelResponse:
    """The meaning of a model's response.

    Attributes:
        reason: The provider's stop reason, or None if it sent none.
        text: The answer, without reasoning.
        tool_calls: The calls that the caller must run.
        provider_tools: The calls that ran at the provider.
        usage: The usage, or None unless the provider reported its final figures. The caller adds
            `base_url` and `requested_model`. Bedrock reports no model name.
        guardrail: The action of a Bedrock guardrail or of Gemini's prompt filter, if any.
        block_reason: The reason for which Gemini has blocked the prompt, if any.
        error: The error inside the response or stream.
        detail: The provider's explanation for an incomplete response.
        has_thinking: Whether the response contains reasoning.
        thinking: The text of that reasoning. Streams and OpenAI's Responses API may omit it.
    """

    reason: str | None
    text: str = ""
    tool_calls: tuple[ToolCall, ...] = ()
    provider_tools: tuple[ProviderTool, ...] = ()
    usage: ModelUsage | None = None
    guardrail: Guardrail | None = None
    error: ResponseError | None = None
    detail: str = ""
    has_thinking: bool = False
    thinking: str = field(default="", compare=False)
    block_reason: str | None = None

    def __post_init__(self) -> None:
        if self.reason == "error" and self.error is None:  # The server has failed, not the model.
            error = ResponseError(
                "The server ended the reply with stop reason 'error'.", code="500"
            )
            object.__setattr__(self, "error", error)

    @property
    def stop(self) -> StopReason:
        """The class of the stop reason. A response that a guardrail only masked is complete."""
        if self.error is not None:
            return StopReason.OTHER
        if self.guardrail in ("blocked", "blocked_input"):
            return StopReason.FILTERED
        if self.guardrail == "masked" and self.reason == "guardrail_intervened":
            return StopReason.COMPLETE
        if self.reason in TOOL_STOPS and not (self.tool_calls or self.provider_tools):
            return StopReason.OTHER  # The announced call is missing.
        return stop_of(self.reason)

    @property
    def is_complete(self) -> bool:
        """Whether the model finished its turn. Its tool arguments may still be unreadable."""
        return self.stop is StopReason.COMPLETE

    @property
    def unreadable_call(self) -> ToolCall | None:
        """The first tool call whose arguments are not a JSON object, or None."""
        return next((call for call in self.tool_calls if call.arguments is None), None)

    @property
    def hint(self) -> str | None:
        """Feedback for the model if the response has a `problem`, or else None."""
        if not self.is_complete:
            return _PROBLEMS[self.stop][1]
        if (call := self.unreadable_call) is not None:
            return f"The arguments of your call to {call.name} were not a valid JSON object."
        return None

    def problem(self, model: str) -> str | None:
        """Return an error message if the response is incomplete or has an unreadable call."""
        subject = f"The response of model {model!r}"
        if self.error is not None:
            return f"{subject} ended with an error: {self.error}"
        if not self.is_complete:
            reason = f"stop reason {self.reason!r}" if self.reason else "no stop reason"
            cause = f"{reason}: {self.detail}" if self.detail else reason
            return f"{subject} {_PROBLEMS[self.stop][0].format(cause)}"
        if (call := self.unreadable_call) is not None:
            return (
                f"{subject} is malformed: the arguments of its call to {call.name!r} are not a "
                "valid JSON object. If this repeats, simplify the tool or change the model."
            )
        return None

    def failure(
        self, model: str, remedy: str = "", *, has_default_filters: bool = False
    ) -> AgentRaftError:
        """Return the exception for a response with a `problem`.

        Args:
            model: The model's name.
            remedy: The end of the message.
            has_default_filters: Whether the request is known to have had no safety settings.
        """
        if self.guardrail == "blocked_input":
            is_default = self.block_reason == "SAFETY" and has_default_filters
            return NonRetryableError(
                f"A guardrail blocked the input of model {model!r}: {self.text or self.detail}",
                is_model_limit=is_default or self.block_reason == "PROHIBITED_CONTENT",
            )
        is_malformed = self.is_complete or self.stop is StopReason.MALFORMED
        return self.error or IncompleteResponse(
            f"{self.problem(model)} {remedy}".strip(),
            hint=self.hint or "",
            output=self.text,
            error_type=ErrorType.FORMAT if is_malformed else ErrorType.INCOMPLETE,
        )


def merge_usage(earlier: Json | None, later: Json | None) -> Json:
    """Return the usage of a stream after a further report.

    Some gateways send 0 for each count that an event does not concern, so 0 replaces nothing.
    The parts of the input are replaced together, because a report may move tokens between them.

    >>> merge_usage({"input": 5000, "output": 1}, {"input": 0, "output": 8})
    {'input': 5000, 'output': 8}
    """
    usage = dict(earlier or {})
    later = later or {}
    if any(map(later.get, _INPUT_COUNTS)):
        usage.update((name, 0) for name in _INPUT_COUNTS if later.get(name) == 0)
    for name, value in later.items():
        known = usage.get(name)
        if isinstance(known, Mapping) and isinstance(value, Mapping):
            usage[name] = merge_usage(known, value)
        elif value or known is None:
            usage[name] = value
    return usage


class Assembler(Protocol):
    """The state of one stream in a particular wire format."""

    def feed(self, event: Json) -> None:
        """Read the next event."""

    def response(self) -> ModelResponse:
        """Return the meaning of the events so far."""
