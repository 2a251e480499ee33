"""Finds files that are encoded as text or numbers, in which form no model can read them."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from typing import Any

from agentraft_ray._values.file import File
from agentraft_ray._values.media_types import ZIP_SIGNATURE, has_pages, type_by_signature

_DIGIT = r"[A-Za-z0-9+/_-]"
_LINE_END = r"\r?\n|(?:\\r)?\\n"  # JSON escapes it.
_BASE64 = re.compile(
    rf"(?:(data:[\w/.+;=-]{{0,200}};base64,)|\\n|(?<!{_DIGIT}))(?={_DIGIT}{{60}})"
    rf"((?:{_DIGIT}{{60,76}}(?:{_LINE_END}))*+{_DIGIT}*+)={{0,2}}"
)
_MIN_CHARS = 80  # A shorter image is a placeholder of one pixel.
_MIN_OTHER_BYTES = 1_000  # The signature of MP3 is so short that keys have it by chance.
_MIN_PIXELS = 768


def split_encoded(text: str) -> list[str | File]:
    """Return a text in parts, with a file for each data URL and for any media in base64."""
    parts: list[str | File] = []
    end = 0
    for found in _BASE64.finditer(text):
        digits = re.sub(_LINE_END, "", found[2])
        data = base64.urlsafe_b64decode(digits[: len(digits) - (len(digits) % 4 == 1)] + "==")
        if len(digits) >= _MIN_CHARS and (found[1] or _is_media(data)):
            parts += [text[end : found.start()], File(data)]
            end = found.end()
    return [*parts, text[end:]]


def _is_media(data: bytes) -> bool:
    media_type = type_by_signature(data)
    is_known = bool(media_type) or data.startswith(ZIP_SIGNATURE)
    return has_pages(media_type) or (is_known and len(data) >= _MIN_OTHER_BYTES)


def is_pixel_array(value: list[Any] | tuple[Any, ...]) -> bool:
    """Return whether a flat or nested list has many items, all of which are byte values."""
    count = 0
    for item in _flattened(value):
        if type(item) is not int or not 0 <= item <= 255:
            return False
        count += 1
    return count >= _MIN_PIXELS


def _flattened(value: list[Any] | tuple[Any, ...]) -> Iterator[object]:
    for item in value:
        yield from _flattened(item) if isinstance(item, list | tuple) else [item]
