r"""The check for control characters that a model has written by mistake.

In JSON, ``"\frac"`` with a single backslash is valid, and means a form feed followed by "rac".
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from agentraft_ray._values.content import texts_in
from agentraft_ray.errors import OutputRejected
from agentraft_ray.pipeline import StepContext

__all__ = ["check_escapes"]

_NAMES = {"\b": "a backspace", "\f": "a form feed", "\0": "a NUL character"}


def check_escapes(data: Any, prompt: str, ctx: StepContext) -> None:
    """Raise OutputRejected if a reply's data has a control character that its prompt lacks."""
    written = "".join(_texts_and_keys(data))
    for character, name in _NAMES.items():
        if character in written and not _is_in_prompt(character, prompt, ctx):
            raise OutputRejected(
                f"The reply contains {name}. In a JSON string, write each backslash twice, as in "
                r'"\\frac" or "C:\\bin".',
                output=data,
            )


def _texts_and_keys(data: Any) -> Iterator[str]:
    waiting = [data]
    while waiting:
        item = waiting.pop()
        if isinstance(item, str):
            yield item
        elif isinstance(item, dict):
            waiting += [*item, *item.values()]
        elif isinstance(item, list):
            waiting += item


def _is_in_prompt(character: str, prompt: str, ctx: StepContext) -> bool:
    """Return whether a prompt has a character, either as it is or in a value written as JSON."""
    if character in prompt:
        return True
    texts = texts_in([ctx.task.inputs, dict(ctx.outputs)])
    return any(
        json.dumps(text, ensure_ascii=False) in prompt for text in texts if character in text
    )
