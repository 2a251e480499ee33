"""The check that Ollama has read the whole conversation of an agent.

Ollama silently drops the oldest messages until the rest fits its context, so the agent loses its
task. As in `context_window`, the only sign is a token count that does not grow with the prompt.
"""

from dataclasses import replace

from agentraft_ray._providers.callers import is_incomplete_allowed
from agentraft_ray._providers.context_window import (
    FILLER,
    generous_token_count,
    is_capped,
    is_ollama,
)
from agentraft_ray._providers.hooks import ModelRequest, Send, WireData
from agentraft_ray._providers.responses import ModelResponse, StreamReader, interpret
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.readable import as_json
from agentraft_ray.agents._recorded.prompts import Hint, PartCache, RecordedPrompt
from agentraft_ray.errors import NonRetryableError

_SMALLEST_CONTEXT_TOKENS = 2_048  # No release of Ollama has a smaller default.
_OUTPUT_LIMITS = {
    "anthropic": "max_tokens",
    "openai_chat": "max_tokens",
    "openai_responses": "max_output_tokens",
}


class _NoCount(Exception):
    """The server has reported no token count, so nothing can be checked."""


def interpret_response(request: ModelRequest, data: WireData) -> ModelResponse:
    """Return the meaning of a response's body, or of the events of its stream."""
    wire = request.wire or "openai_chat"
    if not isinstance(data, list):
        return interpret(wire, data)
    stream = StreamReader(wire)
    for event in data:
        stream.feed(event)
    return stream.response()


def is_from_ollama(request: ModelRequest, data: WireData) -> bool:
    """Return True if Ollama has answered a request, in a format that `check_context` knows."""
    if request.wire == "ollama":
        # A server that only imitates the format reports no timings, and may invent its counts.
        last = next(reversed(data), {}) if isinstance(data, list) else data
        return "messages" in request.body and "prompt_eval_duration" in last
    first = next(iter(data), {}) if isinstance(data, list) else data
    fingerprint = first.get("system_fingerprint")
    return request.wire in _OUTPUT_LIMITS and is_ollama(request.base_url, fingerprint)


async def check_context(request: ModelRequest, response: ModelResponse, send: Send) -> None:
    """Raise NonRetryableError if Ollama has dropped a part of the request's conversation."""
    usage = response.usage
    reply = as_json([response.thinking, response.text, [it.given for it in response.tool_calls]])
    reply_tokens = generous_token_count(reply) if usage is None else usage.output_tokens
    if generous_token_count(as_json(request.body)) + reply_tokens <= _SMALLEST_CONTEXT_TOKENS:
        return
    probes = _Probes(request, send)
    try:
        count = await probes.count_after(0, "") if usage is None else usage.input_tokens
        if not count or not await probes.is_truncated(count, reply_tokens):
            return
    except _NoCount:
        return
    raise NonRetryableError(
        f"The conversation must fit the context of the model {request.model!r}, but the server "
        "dropped a part of it. Start Ollama with a larger OLLAMA_CONTEXT_LENGTH, and retry the "
        "run.",
        is_model_limit=True,
    )


class _Probes:
    """Copies of a request that only count its tokens."""

    def __init__(self, request: ModelRequest, send: Send) -> None:
        self._request = request
        self._send = send
        self._prompt = RecordedPrompt(request, PartCache())

    async def is_truncated(self, count: int, reply_tokens: int) -> bool:
        """Return True if the prompt and its reply do not fit the context together."""
        items = self._prompt.items
        droppable = [
            index for index, it in enumerate(items) if it.get("role") not in ("system", "developer")
        ]
        if not droppable:
            return False
        # If any of the messages would fit once more, none was dropped. This probe is cheap, because
        # it keeps the server's cache of the conversation, unlike one that changes the start.
        room = max(generous_token_count(as_json(items[index])) for index in droppable)
        room += reply_tokens
        if room < count and await self.count_after(len(items), FILLER * room) >= count + room:
            return False
        return await is_capped(
            count,
            reply_tokens,
            lambda filler: self.count_after(droppable[0] + 1, filler),
            self._count_filler_alone,
        )

    async def count_after(self, messages: int, filler: str) -> int:
        """Return the size of the prompt with `filler` after this number of its messages."""
        return await self._count(
            self._prompt.with_hints([Hint(messages, 0, filler)] * bool(filler))
        )

    async def _count_filler_alone(self) -> int:
        field = "input" if self._request.wire == "openai_responses" else "messages"
        return await self._count({**self._request.body, field: [{"role": "user", "content": "A"}]})

    async def _count(self, body: Json) -> int:
        request = self._request
        if request.wire == "ollama":
            body = {**body, "options": {**(body.get("options") or {}), "num_predict": 1}}
        else:
            body = {**body, _OUTPUT_LIMITS[request.wire or ""]: 1}
        if request.is_streamed and request.wire == "openai_chat":
            body = {**body, "stream_options": {"include_usage": True}}
        with assigned(is_incomplete_allowed, True):
            usage = interpret_response(replace(request, body=body), await self._send(body)).usage
        if usage is None or not usage.input_tokens:
            raise _NoCount
        return usage.input_tokens
