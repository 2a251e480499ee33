"""Removal of the values that a redaction hook has masked from hints and exceptions."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from datetime import date
from numbers import Number
from typing import Any
from uuid import UUID

from agentraft_ray._worker.journal.failures import rewritten

REDACTED = "[redacted]"
"""The replacement of a masked value in a text, and of all arguments if the hook fails."""

_MIN_CHARS = 3  # Shorter values would match unrelated text.
_MAX_DEPTH = 16
_STATUS_CHARS = 3  # Status codes must stay, because they decide whether an effect was performed.
_WORD = re.compile(r"\w[\w.@+-]{4,}\w")
_DATA_KEY = re.compile(r"[\d@ ]")  # Other keys count as field names, which errors need.
_SHORTENED_BY_PYDANTIC = re.compile(r"(?<=input_value=).{1,30}\.\.\..{1,30}(?=, input_type=)")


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
        if self._pattern is None:
            return text
        return self._pattern.sub(REDACTED, _SHORTENED_BY_PYDANTIC.sub(REDACTED, text))

    def scrub_error(self, error: Exception, handled: BaseException | None = None) -> Exception:
        """Return an exception without the masked values, for both the step and its replays.

        The exception and its causes are changed in place, or copied if that is not sufficient.

        Args:
            error: The exception of the call.
            handled: The exception that the caller was handling, which stays unchanged.
        """
        seen: dict[int, BaseException | None] = {id(handled): handled}

        def visit(link: Any, depth: int) -> Any:
            if id(link) in seen or not isinstance(link, Exception) or not depth:
                return seen.get(id(link), link)
            seen[id(link)], is_suppressed = link, link.__suppress_context__
            cause, context = visit(link.__cause__, depth - 1), visit(link.__context__, depth - 1)
            result = link
            if isinstance(link, ExceptionGroup):
                members = tuple(visit(member, depth - 1) for member in link.exceptions)
                result = link if members == link.exceptions else link.derive(members)
            self._scrub_in_place(result)
            seen[id(link)] = result = rewritten(result, self._scrubbed)
            object.__setattr__(result, "__cause__", cause)
            object.__setattr__(result, "__context__", context)
            object.__setattr__(result, "__suppress_context__", is_suppressed)
            return result.with_traceback(link.__traceback__)

        return visit(error, _MAX_DEPTH) if self._pattern else error

    def _scrub_in_place(self, error: Exception) -> None:
        object.__setattr__(error, "args", self._scrubbed(error.args))  # The class may be frozen.
        vars(error).update({name: self._scrubbed(value) for name, value in vars(error).items()})
        for name in ("strerror", "filename", "filename2") if isinstance(error, OSError) else ():
            if (value := getattr(error, name)) is not None:
                setattr(error, name, self._scrubbed(value))

    def _scrubbed(self, value: Any, depth: int = _MAX_DEPTH) -> Any:
        if type(value) is dict and depth:
            return {self._whole(key): self._scrubbed(value[key], depth - 1) for key in value}
        if type(value) in (list, tuple) and depth:
            return type(value)(self._scrubbed(item, depth - 1) for item in value)
        if type(value) is bytes:
            text = self.scrub(value.decode(errors="surrogateescape"))
            return text.encode(errors="surrogateescape")
        return self.scrub(value) if type(value) is str else self._whole(value)

    def _whole(self, value: object) -> object:
        """Replace a scalar only if all of it is a masked value."""
        text = str(value) if isinstance(value, str | Number | date | UUID) else ""
        return REDACTED if len(text) > _STATUS_CHARS and self.scrub(text) == REDACTED else value


def _leaves(value: object, depth: int = _MAX_DEPTH) -> Iterator[str]:
    if isinstance(value, Mapping | list | tuple | set | frozenset):
        items = [*value]
        if isinstance(value, Mapping):
            items = [*value.values(), *filter(_DATA_KEY.search, map(str, value))]
        for item in items if depth else ():
            yield from _leaves(item, depth - 1)
    elif isinstance(value, bytes):
        yield from _leaves([str(value), value.decode(errors="surrogateescape")])
    elif value is not None and not isinstance(value, bool):
        yield (text := str(value))
        # A hook may mask only an identifier within a text.
        yield from (word for word in _WORD.findall(text) if re.search(r"[\d@]", word))
