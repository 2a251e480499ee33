"""Splits a JSON array into the texts of its items, without reading the whole array.

Each item then passes the rules of JSON Lines, which a streaming parser such as ijson would need
again.
"""

import json
import re
from collections.abc import Iterator
from typing import IO

from agentraft_ray._files.tables.base import TableFile
from agentraft_ray._files.tables.lines import MAX_LINE_CHARS, open_lines

_READ_CHARS = 64 * 1024
_BLANKS = re.compile(r"[ \t\r\n]*")
_CUT_NUMBER = re.compile(r"[.eE+-]{0,2}")
_DECODER = json.JSONDecoder(parse_int=str, parse_float=str, strict=False)  # It only finds the end.


class _Window:
    """The unread text of a stream, of which only the start is in memory."""

    def __init__(self, stream: IO[str]) -> None:
        self._stream = stream
        self._text = ""
        self._at = 0

    def _extend(self) -> bool:
        rest = self._text[self._at :]
        more = self._stream.read(max(_READ_CHARS, len(rest)))
        self._text = rest + more
        self._at = 0
        return bool(more)

    def peek(self) -> str:
        """Skip blanks, and return the next character, or "" at the end."""
        while True:
            blanks = _BLANKS.match(self._text, self._at)
            assert blanks is not None
            self._at = blanks.end()
            if self._at < len(self._text) or not self._extend():
                return self._text[self._at : self._at + 1]

    def take(self, character: str) -> bool:
        """Consume the next character if it is this one."""
        if self.peek() != character:
            return False
        self._at += 1
        return True

    def value(self) -> str:
        """Consume a value that further text follows, or raise ValueError."""
        self.peek()
        while True:
            try:
                end = _DECODER.raw_decode(self._text, self._at)[1]
            except json.JSONDecodeError as error:
                problem = error.msg
            except RecursionError:
                raise ValueError("it is nested too deeply") from None
            else:
                if not _CUT_NUMBER.fullmatch(self._text, end):
                    text = self._text[self._at : end]
                    self._at = end
                    return text
                problem = "the array does not end"
            if len(self._text) - self._at >= MAX_LINE_CHARS:
                raise ValueError(f"it has {MAX_LINE_CHARS:,} characters or more ({problem})")
            if not self._extend():
                raise ValueError(problem)


def is_json_array(file: TableFile) -> bool:
    """Return True if a file starts like a JSON array."""
    with open_lines(file) as text:
        return _Window(text).peek() == "["


def array_items(stream: IO[str]) -> Iterator[str]:
    """Yield the text of each item. Raise ValueError at the first place that is not valid JSON."""
    window = _Window(stream)
    window.take("[")
    number = 0
    while not window.take("]"):
        if number and not window.take(","):
            raise ValueError(f"a comma or the array's end must follow item {number}")
        number += 1
        try:
            text = window.value()
        except ValueError as error:
            raise ValueError(f"item {number} cannot be read: {error}") from None
        yield text
    if window.peek():
        raise ValueError("text follows the array. If each line is a row, name the file .jsonl")
