"""Journals and charges the calls of LangChain chat models, and adds hints to their requests.

A hint never enters the graph's state, where middleware and routers would mistake it for the user's
message. The first response that follows a hint carries it in its metadata, and later requests
insert the hint before that response.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import (
    AIMessage,
    BaseMessage,
    HumanMessage,
    SystemMessage,
    ToolMessage,
    convert_to_messages,
)
from langchain_core.messages.ai import add_ai_message_chunks, add_usage
from langchain_core.prompt_values import PromptValue

from agentraft_ray._providers.callers import adapter_call
from agentraft_ray._providers.limited_calls import limited, limits_for, model_names
from agentraft_ray._providers.responses import ModelResponse, ToolCall
from agentraft_ray._providers.responses.stops import first_incomplete
from agentraft_ray._util.blocking import awaited
from agentraft_ray._worker.journal.call import CallSpec
from agentraft_ray.agents._langgraph import private
from agentraft_ray.agents._langgraph.run import Frame, Original, has_event_loop
from agentraft_ray.agents._langgraph.values import fingerprint
from agentraft_ray.agents._model_call import CheckedModelCall, feedback_if
from agentraft_ray.agents._voters import new_name
from agentraft_ray.agents.agent_run import label
from agentraft_ray.agents.costs import ModelUsage, charge
from agentraft_ray.agents.transcript import Message, ModelView, Response, text_of

__all__ = ["generate", "stream"]

_HINTS = "agentraft_hints"
_FINISH_KEYS = (
    "finish_reason",
    "normalized_finish_reason",
    "stop_reason",
    "stopReason",
    "done_reason",
    "status",
)
_PAUSED = "pause_turn"
_MAX_PAUSES = 10
_PROVIDERS_WITH_FINISH_REASON = ("anthropic", "openai")
_URL_ATTRIBUTES = ("openai_api_base", "anthropic_api_url", "base_url", "endpoint_url")

Conversation = Sequence[BaseMessage]


async def generate(
    frame: Frame,
    model: BaseChatModel,
    invoke: Original,
    conversations: Sequence[Conversation],
    *,
    is_async: bool,
) -> Any:
    """Return the result of `BaseChatModel.generate` or `agenerate`, replayed or live."""

    async def request(conversations: Sequence[Conversation]) -> tuple[Any, list[AIMessage]]:
        hinted = [_with_hints(frame, messages) for messages in conversations]
        result = await awaited(invoke([messages for messages, _ in hinted]))
        for candidates, (_, hints) in zip(result.generations, hinted, strict=True):
            for candidate in candidates if hints else ():
                candidate.message.response_metadata[_HINTS] = hints
        return result, [candidates[0].message for candidates in result.generations if candidates]

    paused: list[AIMessage] = []
    may_pause = len(conversations) == 1
    while True:
        sent = [[*messages, *paused] for messages in conversations] if paused else conversations
        send = functools.partial(request, sent)
        result = await _call(
            frame,
            model,
            sent,
            send,
            is_async=is_async,
            may_pause=may_pause and len(paused) < _MAX_PAUSES,
        )
        if not (may_pause and result.generations[0]):
            return result
        message = result.generations[0][0].message
        if message.response_metadata.get("stop_reason") != _PAUSED:
            for earlier in reversed(paused):
                _prepend(message, earlier)
            return result
        paused.append(message)


def _prepend(message: AIMessage, paused: AIMessage) -> None:
    """Add a paused response to its continuation, except for its text, which is not the answer."""
    blocks = [part for part in paused.content if isinstance(part, dict) and part["type"] != "text"]
    own = message.content
    message.content = blocks + ([{"type": "text", "text": own}] if isinstance(own, str) else own)
    message.usage_metadata = add_usage(paused.usage_metadata, message.usage_metadata)
    if hints := paused.response_metadata.get(_HINTS):
        message.response_metadata[_HINTS] = hints


async def stream(
    frame: Frame, model: BaseChatModel, invoke: Original, prompt: Any, *, is_async: bool
) -> Any:
    """Return all chunks of `BaseChatModel.stream` or `astream` once the response is complete."""
    if isinstance(prompt, PromptValue):
        conversation = prompt.to_messages()
    else:
        conversation = convert_to_messages([prompt] if isinstance(prompt, str) else prompt)

    async def request() -> tuple[Any, list[AIMessage]]:
        messages, hints = _with_hints(frame, conversation)
        source = invoke(messages)
        chunks = (
            [chunk async for chunk in source] if isinstance(source, AsyncIterable) else list(source)
        )
        if hints:
            chunks[0].response_metadata[_HINTS] = hints
        return chunks, [add_ai_message_chunks(*chunks) if len(chunks) > 1 else chunks[0]]

    return await _call(frame, model, [conversation], request, is_async=is_async)


async def _call(
    frame: Frame,
    model: BaseChatModel,
    conversations: Sequence[Conversation],
    request: Callable[[], Awaitable[tuple[Any, list[AIMessage]]]],
    *,
    is_async: bool,
    may_pause: bool = False,
) -> Any:
    run, name = frame.run, _name_of(model)
    if frame.inner_models is not None:
        frame.inner_models.append(name)
    call = CheckedModelCall(name)

    async def checked() -> tuple[Any, list[AIMessage]]:
        with adapter_call((private.provider_of(model), name)), feedback_if(frame.receives_hints):
            return await _checked(frame, model, request, call, may_pause=may_pause)

    # A sync call on an event loop cannot be journaled, so only the enclosing node is recorded.
    if not is_async and has_event_loop():
        if limits_for(_limit_names(model)):
            run.reject(
                f"A call of the rate-limited model {name!r} must not block the event loop. Use "
                "`await model.ainvoke(...)`."
            )
        return (await checked())[0]

    responses: list[AIMessage] = []

    async def work() -> bytes:
        async with limited(_limit_names(model), prompt=conversations):
            result, responses[:] = await checked()
        return run.encode(result, f"model {name!r}")

    # Calls that a node makes concurrently arrive in any order, so their content tells them apart.
    scope = run.journal.scope.child(
        b"model", name.encode(), *(_identity(frame, messages) for messages in conversations)
    )
    instructions = [
        text_of(message.content)
        for messages in conversations
        for message in itertools.takewhile(_is_system, messages)
    ]
    view = ModelView(
        instructions,
        _latest_first(frame, conversations),
        lambda _: _response_of(responses),
        call.provider_tools,
    )
    trace = run.model_trace(label(name), view)
    return run.codec.decode(
        await run.call(
            scope,
            CallSpec(
                name=trace.name, fn=work, waits_for_outage=run.on_outage == "wait", trace=trace
            ),
        )
    )


def _is_system(message: BaseMessage) -> bool:
    return isinstance(message, SystemMessage)


def _latest_first(frame: Frame, conversations: Sequence[Conversation]) -> Iterator[Message]:
    """Yield a request's messages and hints, latest first, without its leading system messages."""
    for messages in reversed(conversations):
        start = sum(1 for _ in itertools.takewhile(_is_system, messages))
        if new_hints := _with_hints(frame, messages)[1] if frame.run.hints else None:
            yield "user", "\n\n".join(new_hints.values())
        for index in range(len(messages) - 1, start - 1, -1):
            message = messages[index]
            if isinstance(message, AIMessage):
                yield "assistant", ""
            elif not isinstance(message, ToolMessage):
                yield "system" if _is_system(message) else "user", text_of(message.content)


def _response_of(responses: Sequence[AIMessage]) -> Response:
    described = [_described(response) for response in responses]
    calls = [call for response in described for call in response.tool_calls]
    return "\n".join(response.text for response in described), calls


def _described(message: AIMessage) -> ModelResponse:
    metadata = message.response_metadata
    reasons = [str(metadata[key]) for key in _FINISH_KEYS if metadata.get(key)]
    # `tool_calls` holds repaired arguments if a stream's JSON was unfinished.
    calls = getattr(message, "tool_call_chunks", None) or (
        *message.tool_calls,
        *message.invalid_tool_calls,
    )
    return ModelResponse(
        first_incomplete(reasons),
        str(message.text),
        tuple(ToolCall(call["name"] or "", call["args"]) for call in calls),
    )


async def _checked(
    frame: Frame,
    model: BaseChatModel,
    request: Callable[[], Awaitable[tuple[Any, list[AIMessage]]]],
    call: CheckedModelCall,
    *,
    may_pause: bool,
) -> tuple[Any, list[AIMessage]]:
    """Make a request and charge it. Raises AgentUnfinished if a response was cut off."""
    inner_models: list[str] = []
    try:
        with (
            dataclasses.replace(frame, receives_hints=False, inner_models=inner_models).entered(),
            call.sending(),
        ):
            result, responses = await request()
    except Exception as error:
        if not inner_models:
            _charge_failure(model, error)
        raise
    # This model delegates to other models, which were already charged and checked.
    if inner_models:
        return result, responses
    for response in responses:
        _charge(model, response.usage_metadata or {}, response.response_metadata)
    _check_complete(call, model, responses, may_pause=may_pause)
    return result, responses


def _identity(frame: Frame, messages: Conversation) -> bytes:
    """Return a digest of the first message and of the messages since the last response.

    The cost of computing it does not grow with the conversation.
    """
    # An agent's model calls are sequential, so they need no digest. Its instructions may also
    # contain the current time.
    if frame.is_agent_model:
        return b""
    start = next(
        (
            index
            for index in range(len(messages) - 1, 0, -1)
            if isinstance(messages[index], AIMessage)
        ),
        1,
    )
    return fingerprint([len(messages), *messages[:1], *messages[start:]])


def _with_hints(frame: Frame, messages: Conversation) -> tuple[list[BaseMessage], dict[str, str]]:
    """Insert the hints (feedback on rejected attempts) into a conversation.

    Return the resulting messages, and the hints that the model has not seen before.
    """
    if not frame.receives_hints or not frame.run.hints:
        return list(messages), {}
    hinted: list[BaseMessage] = []
    new = dict(frame.run.hints)
    for message in messages:
        if earlier := message.response_metadata.get(_HINTS):
            _add_hints(hinted, earlier)
            new = {key: text for key, text in new.items() if key not in earlier}
        hinted.append(message)
    if "effects" in new:
        frame.run.journal.note_shown(frame.run.earlier_effects)
    if new:
        _add_hints(hinted, new)
    return hinted, new


def _add_hints(messages: list[BaseMessage], hints: Mapping[str, str]) -> None:
    if messages and isinstance(messages[-1], ToolMessage):
        caller = next((item for item in reversed(messages) if isinstance(item, AIMessage)), None)
        provider = str(caller and caller.response_metadata.get("model_provider"))
        # These providers have models that reject user text directly after tool results.
        if provider.startswith(("bedrock", "mistral")):
            messages.append(AIMessage("I have the results."))
    messages.append(HumanMessage("\n\n".join(hints.values())))


def _check_complete(
    call: CheckedModelCall, model: BaseChatModel, responses: list[AIMessage], *, may_pause: bool
) -> None:
    received = call.received()[-len(responses) :]
    metadata = responses[0].response_metadata if responses else {}
    needs_reason = received or metadata.get("model_provider") in _PROVIDERS_WITH_FINISH_REASON
    handled: list[str | None] = []
    if not needs_reason or getattr(model, "require_finish_signal", None) is False:
        handled.append(None)
    if may_pause and metadata.get("stop_reason") == _PAUSED:
        handled.append(_PAUSED)
    for response in received or map(_described, responses):
        call.check(response, handled)


def _charge(model: BaseChatModel, usage: Mapping[str, Any], metadata: Mapping[str, Any]) -> None:
    if usage.get("total_cost") == 0:  # LangChain marks a response from its own cache in this way
        return
    details = usage.get("input_token_details") or {}

    def tokens(*suffixes: str) -> int:
        # A key may start with the service tier.
        return sum(count or 0 for key, count in details.items() if key.endswith(suffixes))

    charge(
        ModelUsage(
            provider=str(metadata.get("model_provider") or ""),
            model=str(metadata.get("model_name") or metadata.get("model") or _name_of(model)),
            input_tokens=usage.get("input_tokens", 0),
            output_tokens=usage.get("output_tokens", 0),
            cache_read_tokens=tokens("cache_read"),
            cache_write_tokens=tokens("cache_creation")
            or tokens("ephemeral_5m_input_tokens", "ephemeral_1h_input_tokens"),
            service_tier=metadata.get("service_tier")
            or next((tier for tier in ("priority", "flex") if tier in details), None),
            base_url=_base_url(model),
            requested_model=_name_of(model),
        )
    )


def _charge_failure(model: BaseChatModel, error: Exception) -> None:
    """Charge a structured response that the OpenAI client received but found truncated."""
    completion: Any = getattr(error, "completion", None)
    if getattr(completion, "usage", None) is not None:
        used = completion.usage
        details = {"cache_read": getattr(used.prompt_tokens_details, "cached_tokens", 0)}
        usage = {
            "input_tokens": used.prompt_tokens,
            "output_tokens": used.completion_tokens,
            "input_token_details": details,
        }
        _charge(
            model,
            usage,
            {
                "model_provider": "openai",
                "model_name": completion.model,
                "service_tier": completion.service_tier,
            },
        )


def voter_model(frame: Frame, model: BaseChatModel) -> BaseChatModel:
    """Return the model, or a copy that calls the voter. The models of sub-agents are kept."""
    voter = frame.run.agent.ctx.voter if frame.receives_hints else None
    name = new_name(
        model, _name_of(model), voter, "Select it by current_step().voter in the graph."
    )
    if name is None:
        return model
    fields = type(model).model_fields.keys() & {"model_name", "model", "model_id"}
    return model.model_copy(update=dict.fromkeys(fields, name))


def _name_of(model: BaseChatModel) -> str:
    names = (
        getattr(model, attribute, None)
        for attribute in ("model_name", "model", "model_id", "deployment_name")
    )
    return next((name for name in names if isinstance(name, str) and name), type(model).__name__)


def _limit_names(model: BaseChatModel) -> Iterator[str]:
    yield from model_names(private.provider_of(model), _name_of(model), _base_url(model))


def _base_url(model: BaseChatModel) -> str | None:
    urls = (
        getattr(getattr(model, "root_async_client", None), "base_url", None),
        *(getattr(model, name, None) for name in _URL_ATTRIBUTES),
    )
    return next((str(url) for url in urls if url), None)
