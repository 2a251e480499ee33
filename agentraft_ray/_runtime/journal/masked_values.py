"""Removal of the values that a redaction hook has masked from hints and exceptions."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from agentraft_ray._runtime.journal.failures import explicit_causes

REDACTED = "[redacted]"
"""The replacement of a masked value in a text, and of all arguments if the hook fails."""

_MIN_CHARS = 3  # Shorter values would match unrelated text.
_MAX_DEPTH = 16


class MaskedValues:
    """The values that are in the real arguments of a call, but not in its masked arguments."""

    def __init__(self, real: Mapping[str, Any], masked: Mapping[str, Any]) -> None:
        forms = {
            form
            for value in {*_leaves(real)} - {*_leaves(masked)}
            if len(value) >= _MIN_CHARS
            for form in (value, repr(value)[1:-1], json.dumps(value)[1:-1])
        }
        # Matching the replacement itself keeps nested calls from replacing a part of it.
        longest_first = sorted({*forms, REDACTED}, key=len, reverse=True)
        self._pattern = re.compile("|".join(map(re.escape, longest_first))) if forms else None

    def scrub(self, text: str) -> str:
        """Return a text without the masked values."""
        return text if self._pattern is None else self._pattern.sub(REDACTED, text)

    def scrub_error(self, error: BaseException) -> None:
        """Change an exception in place, so that the step and its replays see the same text."""
        for cause in explicit_causes(error) if self._pattern else ():
            cause.args = self._scrubbed(cause.args)
            vars(cause).update(self._scrubbed(vars(cause)))
            for name in ("strerror", "filename", "filename2") if isinstance(cause, OSError) else ():
                if (value := getattr(cause, name)) is not None:
                    setattr(cause, name, self._scrubbed(value))

    def _scrubbed(self, value: Any, depth: int = _MAX_DEPTH) -> Any:
        if type(value) is dict and depth:
            return {key: self._scrubbed(item, depth - 1) for key, item in value.items()}
        if type(value) in (list, tuple) and depth:
            return type(value)(self._scrubbed(item, depth - 1) for item in value)
        # Numbers stay, because status codes decide whether an effect was performed.
        return self.scrub(value) if type(value) is str else value


def _leaves(value: object, depth: int = _MAX_DEPTH) -> Iterator[str]:
    if isinstance(value, Mapping | list | tuple | set | frozenset):
        for item in (value.values() if isinstance(value, Mapping) else value) if depth else ():
            yield from _leaves(item, depth - 1)
    elif value is not None and not isinstance(value, bool):
        yield str(value)
