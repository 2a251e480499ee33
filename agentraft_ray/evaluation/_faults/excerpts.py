"""Short excerpts of values, which a report shows to illustrate an injected fault."""

import json
from bisect import bisect_left
from typing import Any

from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._values.codec import output_as_json

_MAX_CHARS = 240
_CONTEXT_CHARS = 80  # The number of characters to show before the first difference.


def excerpt(value: Any) -> str:
    """Return the beginning of a value as text."""
    return _window(_text(value), 0)


def excerpts(before: Any, after: Any) -> tuple[str, str]:
    """Return the parts of two values around their first difference."""
    first = _text(before)
    other = _text(after)
    start = 0
    if max(len(first), len(other)) > _MAX_CHARS:
        common = bisect_left(
            range(min(len(first), len(other))),
            True,
            key=lambda index: first[: index + 1] != other[: index + 1],
        )
        start = max(0, common - _CONTEXT_CHARS)
    return _window(first, start), _window(other, start)


def _text(value: Any) -> str:
    return value if type(value) is str else json.dumps(output_as_json(value), ensure_ascii=False)


def _window(text: str, start: int) -> str:
    end = start + _MAX_CHARS
    part = text[start:end]
    return (
        ("..." if start else "")
        + (part if part.isascii() else plain_text(part))
        + ("..." if end < len(text) else "")
    )
