r"""The check for control characters that a model has written by mistake.

In JSON, ``"\frac"`` with a single backslash is valid, and means a form feed followed by "rac".
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from agentraft_ray._values.content import texts_in
from agentraft_ray.errors import OutputRejected
from agentraft_ray.pipeline import StepContext

_NAMES = {
    "\b": "a backspace",
    "\f": "a form feed",
    "\0": "a NUL character",
    # Common commands of LaTeX, as JSON decodes them. Their first character alone may be intended.
    **dict.fromkeys(["\frac", "\forall"], "a form feed"),
    **dict.fromkeys(["\times", "\theta", "\text{"], "a tab"),
    "\right": "a carriage return",
}
# Further commands. The short ones count only in a formula, because "\nu" may start a line.
_COMMAND = re.compile(
    r"(?:\n(?:abla|otin)|\t(?:ilde|riangle|ext[a-z]{2})|\r(?:angle|floor|ceil))(?![A-Za-z])"
    r"|\$[^$\n]*(?:\n(?:u|e|eq|eg|ot|i)|\t(?:au|an|anh|o|op)|\r(?:ho|m))(?![A-Za-z])[^$\n]*\$"
)
_ESCAPE = re.compile(r"[\b\f\0]|\\(?:[bf]|u000[08cC])")


def may_have_escapes(reply: str) -> bool:
    """Return whether a reply may have a backspace, a form feed or a NUL, before it is decoded."""
    return _ESCAPE.search(reply) is not None


def check_escapes(data: Any, prompt: str, row: Sequence[str], ctx: StepContext) -> None:
    """Raise OutputRejected if a reply's data has a control character that its prompt lacks.

    `row` includes the texts of the attached files.
    """
    written = "".join(_texts_and_keys(data))
    commands = dict.fromkeys(_COMMAND.findall(written), "a control character in a LaTeX command")
    for found, name in (_NAMES | commands).items():
        if found in written and not _is_in_prompt(found, prompt, row, ctx):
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


def _is_in_prompt(found: str, prompt: str, row: Sequence[str], ctx: StepContext) -> bool:
    """Return whether a prompt has a text, either as it is or in a value written as JSON."""
    if any(found in text for text in (prompt, *row)):
        return True
    texts = texts_in([ctx.task.inputs, dict(ctx.outputs)])
    return any(
        json.dumps(text, ensure_ascii=is_ascii) in prompt
        for text in texts
        if found in text
        for is_ascii in (False, True)
    )
