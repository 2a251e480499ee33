"""Splits a whole response into the events of each provider's stream, and encodes them."""

import json
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from agentraft_ray._providers.hooks.event_streams import ServerSentEvents, aws_message

Json = dict[str, Any]


class StreamFormat(NamedTuple):
    """The format of one provider's streams.

    Attributes:
        events: Splits a whole response into events.
        error: Builds an error event from a code and a message.
        encode: Encodes one event.
        content_type: The media type of the stream.
        end: The bytes that follow the last event of a complete stream.
    """

    events: Callable[[Json], Iterator[Json]]
    error: Callable[[str, str], Json]
    encode: Callable[[Json], bytes]
    content_type: str = "text/event-stream"
    end: bytes = b""


def json_text(arguments: object) -> str:
    """Return tool arguments as JSON text. A string is not changed, so it can be invalid JSON."""
    return arguments if isinstance(arguments, str) else json.dumps(arguments)


def _halves(text: str) -> list[str]:
    return [half for half in (text[: len(text) // 2], text[len(text) // 2 :]) if half]


def _chat_events(body: Json) -> Iterator[Json]:
    [choice] = body["choices"]
    message = choice["message"]
    deltas: list[Json] = [{"role": "assistant", "refusal": message.get("refusal")}]
    deltas += [{"content": half} for half in _halves(message["content"] or "")]
    for index, call in enumerate(message.get("tool_calls", ())):
        parts = [{**call, "function": {**call["function"], "arguments": ""}}]
        parts += [
            {"function": {"arguments": half}} for half in _halves(call["function"]["arguments"])
        ]
        deltas += [{"tool_calls": [{"index": index, **part}]} for part in parts]
    chunk = {**body, "object": "chat.completion.chunk", "usage": None}
    for delta in (*deltas, {}):
        reason = None if delta else choice["finish_reason"]
        yield {**chunk, "choices": [{"index": 0, "delta": delta, "finish_reason": reason}]}
    if body["usage"]:
        yield {**chunk, "choices": [], "usage": body["usage"]}


def _response_events(body: Json) -> Iterator[Json]:
    begun = {**body, "status": "in_progress", "incomplete_details": None, "usage": None}
    events: list[tuple[str, Json]] = [("created", {"response": {**begun, "output": []}})]
    for index, item in enumerate(body["output"]):
        events += [(kind, {"output_index": index, **rest}) for kind, rest in _item_events(item)]
    events.append((body["status"], {"response": body}))
    for number, (kind, fields) in enumerate(events):
        yield {"type": f"response.{kind}", "sequence_number": number, **fields}


def _item_events(item: Json) -> Iterator[tuple[str, Json]]:
    at = {"item_id": item["id"]}
    if item["type"] == "function_call":
        yield "output_item.added", {"item": {**item, "arguments": ""}}
        for half in _halves(item["arguments"]):
            yield "function_call_arguments.delta", {**at, "delta": half}
        yield "function_call_arguments.done", {**at, "arguments": item["arguments"]}
    elif item["type"] == "message":
        yield "output_item.added", {"item": {**item, "content": []}}
        for index, part in enumerate(item["content"]):
            at["content_index"] = index
            key = "refusal" if part["type"] == "refusal" else "text"
            yield "content_part.added", {**at, "part": {**part, key: ""}}
            for half in _halves(part[key]):
                yield f"{part['type']}.delta", {**at, "delta": half, "logprobs": []}
            yield f"{part['type']}.done", {**at, key: part[key], "logprobs": []}
            yield "content_part.done", {**at, "part": part}
    else:
        yield "output_item.added", {"item": item}
    yield "output_item.done", {"item": item}


def _anthropic_events(body: Json) -> Iterator[Json]:
    stop = {key: body[key] for key in ("stop_reason", "stop_sequence", "stop_details")}
    usage = body["usage"]
    only_first = ("cache_creation", "service_tier", "speed")
    first = {key: usage[key] for key in usage if key in only_first or key.endswith("input_tokens")}
    begun = {**body, **dict.fromkeys(stop), "content": [], "usage": {**first, "output_tokens": 1}}
    yield {"type": "message_start", "message": begun}
    for index, block in enumerate(body["content"]):
        start = block
        deltas = []
        if block["type"] == "text":
            start = {**block, "text": "", "citations": None}
            deltas = [{"type": "text_delta", "text": half} for half in _halves(block["text"])]
            citations = block.get("citations") or ()
            deltas += [{"type": "citations_delta", "citation": cited} for cited in citations]
        elif "input" in block:
            start = {**block, "input": {}}
            halves = _halves(json_text(block["input"]))
            deltas = [{"type": "input_json_delta", "partial_json": half} for half in halves]
        yield {"type": "content_block_start", "index": index, "content_block": start}
        for delta in deltas:
            yield {"type": "content_block_delta", "index": index, "delta": delta}
        yield {"type": "content_block_stop", "index": index}
    last = {key: usage[key] for key in usage if key not in only_first}
    yield {"type": "message_delta", "delta": stop, "usage": last}
    yield {"type": "message_stop"}


def _converse_events(body: Json) -> Iterator[Json]:
    yield {"messageStart": {"role": "assistant"}}
    for index, block in enumerate(body["output"]["message"]["content"]):
        at = {"contentBlockIndex": index}
        [(kind, value)] = block.items()
        if kind in ("toolUse", "toolResult"):
            start = {key: value[key] for key in value if key not in ("input", "content")}
            yield {"contentBlockStart": {**at, "start": {kind: start}}}
        for delta in _converse_deltas(kind, value):
            yield {"contentBlockDelta": {**at, "delta": delta}}
        yield {"contentBlockStop": at}
    yield {"messageStop": {"stopReason": body["stopReason"]}}
    yield {"metadata": {key: body[key] for key in body if key not in ("output", "stopReason")}}


def _converse_deltas(kind: str, value: Any) -> list[Json]:
    match kind:
        case "text":
            return [{"text": half} for half in _halves(value)]
        case "toolUse":
            return [{kind: {"input": half}} for half in _halves(json_text(value["input"]))]
        case "toolResult":
            return [{kind: value["content"]}]
        case "citationsContent":
            return [*value["content"], *({"citation": cited} for cited in value["citations"])]
        case _:
            return [{kind: {key: part}} for key, part in value.get("reasoningText", value).items()]


def _gemini_events(body: Json) -> Iterator[Json]:
    for candidate in body.get("candidates", ()):
        for part in candidate["content"]["parts"]:
            for piece in [{**part, "text": half} for half in _halves(part.get("text", ""))] or [
                part
            ]:
                content = {"role": "model", "parts": [piece]}
                yield {"candidates": [{"content": content}], "modelVersion": body["modelVersion"]}
    empty = {"content": {"role": "model", "parts": [{"text": ""}]}}
    yield {**body, "candidates": [candidate | empty for candidate in body.get("candidates", ())]}


CHAT = StreamFormat(
    _chat_events,
    lambda code, message: {"error": {"type": code, "code": None, "message": message}},
    ServerSentEvents.encode,
    end=b"data: [DONE]\n\n",
)
RESPONSES = StreamFormat(
    _response_events,
    lambda code, message: {"type": "error", "code": code, "message": message, "param": None},
    ServerSentEvents.encode,
)
ANTHROPIC = StreamFormat(
    _anthropic_events,
    lambda code, message: {"type": "error", "error": {"type": code, "message": message}},
    ServerSentEvents.encode,
)
CONVERSE = StreamFormat(
    _converse_events,
    lambda code, message: {code: {"message": message}},
    aws_message,
    "application/vnd.amazon.eventstream",
)
GEMINI = StreamFormat(
    _gemini_events,
    lambda code, message: {"error": {"code": int(code), "message": message}},
    ServerSentEvents.encode,
)
