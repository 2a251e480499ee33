"""The names of an enum's members, for a model that would otherwise see only their values."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from enum import Enum

__all__ = ["describe_members"]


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


def _letters(value: object) -> str:
    return re.sub(r"[\W_]", "", str(value)).casefold()
