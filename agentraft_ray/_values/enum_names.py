"""The names of an enum's members, for a model that would otherwise see only their values."""

import json
import re
from collections.abc import Iterable
from enum import Enum

from agentraft_ray._values.content import leaves


def describe_members(members: Iterable[object]) -> str:
    """Return the value and name of each enum member, or "" if all values spell their names.

    >>> describe_members(Enum("Kind", ["URGENT", "SPAM"]))
    '1 = URGENT, 2 = SPAM'
    """
    named = [member for member in members if isinstance(member, Enum)]
    if all(_letters(member.value) == _letters(member.name) for member in named):
        return ""
    return ", ".join(
        f"{json.dumps(member.value, ensure_ascii=False, default=str)} = {member.name}"
        for member in named
    )


def describe_enums_in(value: object, prompt: str) -> list[str]:
    """Return a line for each enum within a value whose members a prompt's schema does not name."""
    found = (leaf for _, leaf in leaves(value, keys=True))
    kinds = dict.fromkeys(type(leaf) for leaf in found if isinstance(leaf, Enum))
    names = {kind: describe_members(kind) for kind in kinds}
    return [
        f"(The values of {kind.__name__} mean: {text})"
        for kind, text in names.items()
        if json.dumps(text, ensure_ascii=False)[1:-1] not in prompt
    ]


def _letters(value: object) -> str:
    return re.sub(r"[\W_]", "", str(value)).casefold()
