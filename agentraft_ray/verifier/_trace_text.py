"""Renders a step's trace as text of limited size for an LLM verifier.

Effects and failures that do not fit are always counted in a summary.
"""

import json
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from agentraft_ray._util.untrusted_text import visible
from agentraft_ray._values.content import render
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._selection import select_evidence
from agentraft_ray.verifier._trace_sources import messages_of

_MIN_VALUE_CHARS = 120
_MAX_NAME_CHARS = 80
_MAX_COUNTED_NAMES = 10


class TraceText(NamedTuple):
    """The sanitized text of a trace, and a description of any omitted parts."""

    text: str
    left_out: str


class _Entry(NamedTuple):
    title: str
    values: list[tuple[str, str]]

    def size(self, max_value_chars: int) -> int:
        return (
            len(self.title)
            + 1
            + sum(
                len(label) + 5 + min(len(text), max_value_chars + 30) for label, text in self.values
            )
        )

    def text(self, query: str, max_value_chars: int) -> str:
        values = (
            f"  {label}: {select_evidence([[text]], query, max_value_chars).texts[0]}"
            for label, text in self.values
        )
        return "\n".join([self.title, *values])


def trace_text(calls: Sequence[TracedCall], max_chars: int, query: str = "") -> TraceText:
    """Return the calls as a numbered list of about `max_chars` characters at most.

    Long values are first reduced to their evidence about `query`. If that is not enough, calls are
    left out, effects and failures last, and a final line counts them. Each value is JSON on a
    single line, so that a tool result cannot imitate another call.
    """
    entries: dict[int, _Entry] = {}
    chars_left = max_chars
    for index in sorted(
        range(len(calls)), key=lambda index: _priority(calls[index], index), reverse=True
    ):
        entry = _entry(index + 1, calls[index])
        chars_left -= entry.size(_MIN_VALUE_CHARS)
        if chars_left < 0:
            break
        entries[index] = entry
    limit = _largest_limit(list(entries.values()), max_chars)
    omitted = [call for index, call in enumerate(calls) if index not in entries]
    lines = [entries[index].text(query, limit) for index in sorted(entries)] + (
        [_summary(omitted)] if omitted else []
    )
    cut = sum(max(0, len(text) - limit) for entry in entries.values() for _, text in entry.values)
    left_out = []
    if omitted:
        left_out.append(f"{len(omitted)} calls")
    if cut:
        left_out.append(f"{cut} characters of calls")
    return TraceText(visible("\n".join(lines)), " and ".join(left_out))


def _priority(call: TracedCall, index: int) -> tuple[bool, bool, bool, int]:
    is_effect = call.kind == "effect"
    has_failed = call.status != "succeeded"
    # An agent's first call has its instructions.
    return is_effect and has_failed, is_effect or has_failed, index == 0, index


def _entry(number: int, call: TracedCall) -> _Entry:
    status = (
        "not run again, because it repeats an earlier effect" if call.is_repeat else call.status
    )
    title = f"{number}. {call.kind} {_name(call)}: {status}"
    if call.depth > 0:
        title += " (inside another call)"
    values: list[tuple[str, Any]] = list(messages_of(call))
    if not values and any(call.arguments.values() if call.kind == "model" else call.arguments):
        values.append(("arguments", call.arguments))
    result = call.result
    # A model's tool calls are omitted here, because they are separate entries of the trace.
    if call.kind == "model" and isinstance(result, dict) and "tool_calls" in result:
        result = result.get("content") or None
    if result is not None:
        values.append(
            ("text by a model" if call.kind == "model" or call.is_generated else "result", result)
        )
    if call.error:
        values.append(("error", call.error))
    return _Entry(title, [(label, _one_line(value)) for label, value in values])


def _name(call: TracedCall) -> str:
    return json.dumps(call.name[:_MAX_NAME_CHARS], ensure_ascii=False)


def _one_line(value: Any) -> str:
    text = (
        json.dumps(value, ensure_ascii=False)
        if isinstance(value, str)
        else " ".join(map(str.strip, render(value).split("\n")))
    )
    return " ".join(render(text).splitlines())  # JSON does not escape all Unicode line breaks


def _largest_limit(entries: list[_Entry], max_chars: int) -> int:
    low = _MIN_VALUE_CHARS
    high = max(max_chars, _MIN_VALUE_CHARS)
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (
            (middle, high)
            if sum(entry.size(middle) for entry in entries) <= max_chars
            else (low, middle - 1)
        )
    return low


def _summary(omitted: list[TracedCall]) -> str:
    important = [call for call in omitted if call.kind == "effect" or call.status != "succeeded"]
    counts = Counter(f"{call.kind} {_name(call)} {call.status}" for call in important)
    if len(counts) > _MAX_COUNTED_NAMES:
        counts = Counter(f"{call.kind} {call.status}" for call in important)
    if len(omitted) > len(important):
        counts["other successful calls"] = len(omitted) - len(important)
    return "Not listed: " + "; ".join(f"{count} x {label}" for label, count in counts.items())
