"""The model calls of Strands agents: how a response is collected, checked, charged and replayed."""

from __future__ import annotations

import copy
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, NoReturn

from strands.types.exceptions import ModelThrottledException

from agentraft_ray._providers.callers import adapter_call
from agentraft_ray._providers.limited_calls import limited, model_names
from agentraft_ray._providers.responses import ModelResponse, StreamReader
from agentraft_ray._providers.responses.stops import StopReason, stop_of
from agentraft_ray._util.outages import outage_of
from agentraft_ray.agents._model_call import CheckedModelCall
from agentraft_ray.agents._strands import private
from agentraft_ray.agents._voters import new_name
from agentraft_ray.agents.costs import ModelUsage, charge
from agentraft_ray.agents.transcript import Message, ModelView, Response, text_of

__all__ = ["Chunk", "Request", "journaled_model", "was_blocked"]

Chunk = dict[str, Any]
"""An event of `Model.stream`."""

Request = Callable[[], Awaitable[dict[str, Any]]]
"""A function that calls a model and returns the response as plain data."""

_PROVIDERS = {"openai_responses": "openai", "gemini": "google", "litellm": ""}
_DELTA_PATHS = (("text",), ("toolUse", "input"), ("reasoningContent", "text"))


def journaled_model(
    model: Any,
    record: Callable[[str, Request, ModelView], Awaitable[dict[str, Any]]],
    reject: Callable[[str], NoReturn],
    *,
    is_auxiliary: bool,
) -> Any:
    """Return a copy of a model whose responses come from `record`.

    The raw chunks are recorded, so that Strands derives the message, its limits and a guardrail's
    redactions from them in each replay.

    Args:
        model: The Strands model. It is not changed.
        record: Takes the model's name, the request and its view for the trace, and returns the
            response.
        reject: Fails the step with a message.
        is_auxiliary: Whether the caller is a part of Strands, such as a summarizer, that checks the
            stop reason itself.
    """

    async def stream(*args: Any, **kwargs: Any) -> AsyncIterator[Chunk]:
        given = dict(zip(("messages", "tool_specs", "system_prompt"), args, strict=False)) | kwargs
        instructions = given.get("system_prompt") or text_of(given.get("system_prompt_content"))
        call = CheckedModelCall(_model_id(model))
        view = ModelView(
            [instructions], _latest_first(given["messages"]), _response_of, call.provider_tools
        )

        async def request() -> dict[str, Any]:
            async with limited(_limit_names(model), prompt=(instructions, given["messages"])):
                with call.sending(), adapter_call((_provider(model), _model_id(model))):
                    data = await _request(model, args, kwargs)
            signal = kwargs.get("cancel_signal")
            if signal is not None and signal.is_set() and not _described(data["chunks"]).reason:
                return data  # Strands discards a response that a cancellation interrupted.
            return _checked(
                call, data, is_auxiliary=is_auxiliary, needs_reason=bool(_strands_module(model))
            )

        response = await record(_model_id(model), request, view)
        # The model state holds, for example, the id of a conversation that the provider stores.
        if kwargs.get("model_state") is not None:
            kwargs["model_state"].clear()
            kwargs["model_state"].update(response["model_state"])
        for chunk in response["chunks"]:
            yield chunk

    def structured_output(*_: Any, **__: Any) -> NoReturn:
        reject(
            "structured_output() is not supported in a step, because it reports no usage. Pass "
            "structured_output_model= instead."
        )

    journaled = copy.copy(model)
    vars(journaled).update(stream=stream, structured_output=structured_output)
    return journaled


def _latest_first(messages: list[Any]) -> Iterator[Message]:
    for message in reversed(messages):
        yield (
            ("assistant", "")
            if message["role"] == "assistant"
            else ("user", text_of(message["content"]))
        )


def _described(chunks: list[Chunk]) -> ModelResponse:
    reader = StreamReader("converse")
    for chunk in chunks:
        reader.feed(chunk)
    return reader.response()


def _response_of(data: dict[str, Any]) -> Response:
    response = _described(data["chunks"])
    return response.text, response.tool_calls


def was_blocked(chunks: list[Chunk]) -> bool:
    """Return whether a guardrail that intervened did more than mask text."""
    return _described(chunks).guardrail != "masked"


def _checked(
    call: CheckedModelCall, data: dict[str, Any], *, is_auxiliary: bool, needs_reason: bool
) -> dict[str, Any]:
    """Return a response for recording. Raises AgentUnfinished if it must not be used."""
    described = _described(data["chunks"])
    response = call.response(described)
    handled: list[str | None] = [] if needs_reason else [None]
    # A blocking guardrail ends the agent, and then fails the step without a retry.
    if described.guardrail or (is_auxiliary and response.reason and not described.is_complete):
        handled.append(response.reason)
    call.check(response, handled)
    if described.guardrail == "masked" and described.tool_calls:
        for chunk in data["chunks"]:
            if "messageStop" in chunk:  # Strands would end the turn without running its tools.
                chunk["messageStop"] = {**chunk["messageStop"], "stopReason": "tool_use"}
    return data


async def _request(model: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    chunks: list[Chunk] = []
    # Use a copy, so that a failed request does not change the model state.
    model_state = copy.deepcopy(kwargs.get("model_state"))
    options = kwargs if model_state is None else {**kwargs, "model_state": model_state}
    try:
        async for chunk in _with_strict_stop(model).stream(*args, **options):
            chunks.append(chunk)  # noqa: PERF401 - a stream that fails may have reported its usage
    except BaseException as error:
        if any("metadata" in chunk for chunk in chunks):
            charge(_usage(model, chunks))
        if isinstance(error, ModelThrottledException) and outage_of(error) is None:
            vars(error)["status_code"] = 429  # throttling within a stream has no HTTP status
        raise
    charge(_usage(model, chunks))
    return {"chunks": _merged(chunks), "model_state": model_state}


def _with_strict_stop(model: Any) -> Any:
    """Return a model that reports a missing or unknown stop reason instead of "end_turn".

    Only clients that `CheckedModelCall` does not observe need this.
    """
    if _strands_module(model) in ("", "anthropic", "openai") or not hasattr(model, "format_chunk"):
        return model

    def format_chunk(event: dict[str, Any], **kwargs: Any) -> Any:
        chunk, reason = model.format_chunk(event, **kwargs), event.get("data")
        if chunk != {"messageStop": {"stopReason": "end_turn"}}:
            return chunk
        # Strands substitutes "end_turn" for a missing reason. The API's own term is "stop".
        if reason == "end_turn" and _strands_module(model) == "litellm":
            reason = None
        is_complete = stop_of(reason) is StopReason.COMPLETE
        return chunk if is_complete else {"messageStop": {"stopReason": reason}}

    strict = copy.copy(model)
    vars(strict).update(format_chunk=format_chunk)
    return strict


def _merged(chunks: list[Chunk]) -> list[Chunk]:
    """Join consecutive text deltas, so that the log does not hold one chunk per token."""
    groups: list[tuple[Any, Chunk, list[str]]] = []
    for chunk in chunks:
        path, text = _delta(chunk)
        key = path and (path, chunk["contentBlockDelta"].get("contentBlockIndex"))
        if not key or not groups or groups[-1][0] != key:
            groups.append((key, chunk, []))
        groups[-1][2].append(text)
    return [
        chunk if len(texts) == 1 else _with_delta(chunk, key[0], "".join(texts))
        for key, chunk, texts in groups
    ]


def _delta(chunk: Chunk) -> tuple[tuple[str, ...], str]:
    """Return the path and text of a text-only delta. The path is empty for other chunks."""
    value, path = chunk.get("contentBlockDelta", {}).get("delta"), []
    while isinstance(value, dict) and len(value) == 1:
        [(key, value)] = value.items()
        path.append(key)
    return (
        (tuple(path), value) if tuple(path) in _DELTA_PATHS and isinstance(value, str) else ((), "")
    )


def _with_delta(chunk: Chunk, path: tuple[str, ...], text: str) -> Chunk:
    delta: Any = text
    for key in reversed(path):
        delta = {key: delta}
    return {"contentBlockDelta": {**chunk["contentBlockDelta"], "delta": delta}}


def _usage(model: Any, chunks: list[Chunk]) -> ModelUsage:
    metadata: dict[str, Any] = next(
        (chunk["metadata"] for chunk in reversed(chunks) if "metadata" in chunk), {}
    )
    usage, module = metadata.get("usage") or {}, _strands_module(model)
    fields = ("inputTokens", "outputTokens", "cacheReadInputTokens", "cacheWriteInputTokens")
    input_tokens, output_tokens, reads, writes = (usage.get(field) or 0 for field in fields)
    # Bedrock counts the cache separately.
    if input_tokens + output_tokens != usage.get("totalTokens") or input_tokens < reads + writes:
        input_tokens += reads + writes
    requested_tier = _setting(model, "service_tier") or (_setting(model, "params") or {}).get(
        "service_tier"
    )
    tier = (metadata.get("serviceTier") or {}).get("type") or requested_tier
    return ModelUsage(
        _PROVIDERS.get(module, module),
        _model_id(model),
        input_tokens,
        output_tokens,
        reads,
        writes,
        tier,
        _base_url(model),
    )


def _provider(model: Any) -> str:
    module = _strands_module(model)
    return _PROVIDERS.get(module, module)


def _limit_names(model: Any) -> Iterator[str]:
    yield from model_names(_provider(model), _model_id(model), _base_url(model))


def _base_url(model: Any) -> str | None:
    client = getattr(model, "client", None) or private.custom_client(model)
    arguments = getattr(model, "client_args", None) or {}
    url = getattr(getattr(client, "meta", None), "endpoint_url", None) or getattr(
        client, "base_url", None
    )
    url = url or arguments.get("base_url") or arguments.get("api_base")
    if not url and _strands_module(model).startswith("openai"):
        url = os.environ.get("OPENAI_BASE_URL")
    return str(url) if url else None


def _strands_module(model: Any) -> str:
    """Return the module in `strands.models` that implements a model, or "" if it is custom."""
    modules = (kind.__module__ for kind in type(model).__mro__)
    name = next(
        (module.rpartition(".")[2] for module in modules if module.startswith("strands.models.")),
        "model",
    )
    return "" if name == "model" else name


def voter_model(model: Any, voter: str | None) -> Any:
    """Return the model, or a copy that calls the voter."""
    name = voter and new_name(
        model, _model_id(model), voter, "Build it from ctx.voter in make_agent."
    )
    if name:
        model = copy.copy(model)
        model.config = {**model.config, "model_id": name}
    return model


def _model_id(model: Any) -> str:
    return str(_setting(model, "model_id") or type(model).__name__)


def _setting(model: Any, name: str) -> Any:
    config = model.get_config()
    return config.get(name) if isinstance(config, dict) else getattr(config, name, None)
