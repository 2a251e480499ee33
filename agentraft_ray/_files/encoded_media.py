"""Finds files that are encoded as text or numbers, in which form no model can read them."""

import base64
import re
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

from agentraft_ray._files.file import File
from agentraft_ray._files.media_types import PDF, ZIP_SIGNATURE, has_pages, type_by_signature

_DIGIT = r"(?:[A-Za-z0-9+/_-]|\\/)"  # JSON may escape the slash.
_LINE_END = r"(?:[\r\n]|\\[rn]|&#(?:1[03]|x[AaDd]);)++[ \t]*"
_RUN = re.compile(r"[A-Za-z0-9+/_\\-]{20,}")
_DATA_URL = re.compile(r"data:[\w/.+;=-]*;base64,\Z")
_MAX_PREFIX_CHARS = 200
_BASE64 = re.compile(rf"((?:{_DIGIT}{{20,76}}{_LINE_END})*+)({_DIGIT}*+)(={{0,2}})")
_DECORATION = re.compile("font|icon")
_IN_MARKUP = re.compile(r"""(?:=|url\(|\]\()\s*\\?["']?data:""")  # HTML, CSS and Markdown
_OPENING_QUOTE = r"""(?:\\?["'`])+(?:\s|\\+[rn]?)*"""
# The text before a constant in source code, and before a value in code or configuration.
_BEFORE_CONSTANT = re.compile(rf"(?:=|[=(](?:\s|\\n)*[bru]{{0,2}}{_OPENING_QUOTE})\Z")
_BEFORE_VALUE = re.compile(rf"(?:{_OPENING_QUOTE}|(?:\n|\\n)[ -]*[a-z_]+: )\Z")
_MAX_ICON_BYTES = 8_192  # A legible scan is larger.
_BEFORE_FILE = re.compile(r"\W*(?:b['\"])?")  # A table may hold the repr of bytes.
_AFTER_FILE = re.compile(r"\s*[^\s<>]*\s*")  # The last digits may be damaged, or stay in the text.
_MIN_CHARS = 80  # A shorter image is a placeholder of one pixel.
_MIN_OTHER_BYTES = 1_000  # The signature of MP3 is so short that keys have it by chance.
_MIN_PIXELS = 768


def split_encoded(text: str) -> list[str | File]:
    """Return a text in parts, with a file for each data URL and for any media in base64."""
    parts: list[str | File] = []
    end = searched = 0
    for run in _RUN.finditer(text):
        if run.start() < searched:
            continue
        escaped = re.match(r".{0,19}\\n", run[0])  # A line break in JSON precedes the digits.
        start = run.start() + (escaped.end() if escaped else 0)
        url = _DATA_URL.search(text, max(end, start - _MAX_PREFIX_CHARS), start)
        if not (url or _has_signature(_decode_base64(text[start : run.end()][:_MIN_CHARS]))):
            continue
        found = _BASE64.match(text, start)
        assert found is not None
        data = _decode_base64(found[1] + found[2])
        searched = found.end()
        is_quoted = len(data) < _MIN_OTHER_BYTES and text.startswith(("...", "…"), searched)
        if len(found[0]) >= _MIN_CHARS and not is_quoted and (url or _is_media(data)):
            parts.append(text[end : url.start() if url else start])
            parts.append(f"{url[0]}..." if url and _DECORATION.search(url[0]) else File(data))
            # A short last line without padding may be the next word, so it stays in the text.
            end = found.start(2) if not found[3] and not _RUN.match(found[2]) else searched
    return [*parts, text[end:]]


def whole_files(text: str) -> list[File]:
    """Return the encoded files of a text that consists of nothing else, or []."""
    *parts, rest = split_encoded(text)
    gaps = [part for part in parts if isinstance(part, str)]
    if parts and all(map(_BEFORE_FILE.fullmatch, gaps)) and _AFTER_FILE.fullmatch(str(rest)):
        return [part for part in parts if isinstance(part, File)]
    return []


def meant_files(text: str) -> list[File]:
    """Return the encoded files that a reader of a text is meant to see.

    These are its `whole_files`, or its images and PDFs unless they illustrate a page of markup
    or belong to source code.
    """
    if (whole := whole_files(text)) or _IN_MARKUP.search(text):
        return whole
    return [
        file
        for before, file in pairwise(split_encoded(text))
        if isinstance(file, File)
        and has_pages(file.media_type)
        and not _belongs_to_code(file, str(before)[-_MAX_PREFIX_CHARS:])
    ]


def _belongs_to_code(file: File, before: str) -> bool:
    """Return whether an encoded file is a constant, given the text that precedes it."""
    if _BEFORE_CONSTANT.search(before):
        return True
    # A record in JSON may hold a scan in the same way that a configuration holds an icon.
    is_icon = file.media_type != PDF and file.size_bytes <= _MAX_ICON_BYTES
    return is_icon and _BEFORE_VALUE.search(before) is not None


def with_markers(text: str, is_attached: Callable[[File], bool]) -> list[str | File]:
    """Return `split_encoded`, with a marker such as ``<image/png file>`` for a file within text.

    A file that is none of the `meant_files`, like the icon of a web page, is kept only if
    `is_attached` returns True.
    """
    parts = split_encoded(text)
    if len(parts) == 1 or whole_files(text):
        return parts
    meant = meant_files(text)
    found: list[str | File] = []
    texts: list[str] = []
    for part in parts:
        if isinstance(part, str):
            texts.append(part)
        elif part in meant or is_attached(part):
            found += ["".join(texts), part]
            texts = []
        else:
            texts.append(f"<{part.media_type} file>")
    return [*found, "".join(texts)]


def _decode_base64(text: str) -> bytes:
    digits = re.sub(rf"{_LINE_END}|\\", "", text).replace("-", "+").replace("_", "/")
    return base64.b64decode(digits[: len(digits) - (len(digits) % 4 == 1)] + "==")


def _has_signature(data: bytes) -> bool:
    return bool(type_by_signature(data)) or data.startswith(ZIP_SIGNATURE)


def _is_media(data: bytes) -> bool:
    return has_pages(type_by_signature(data)) or len(data) >= _MIN_OTHER_BYTES


def is_pixel_array(value: list[Any] | tuple[Any, ...]) -> bool:
    """Return whether a flat or nested list has many items, all of which are byte values."""
    count = brightest = 0
    for item in _flatten(value):
        if type(item) is not int or not 0 <= item <= 255:
            return False
        count = count + 1
        brightest = max(brightest, item)
    return count >= _MIN_PIXELS and brightest > 100  # Ratings and percentages are lower.


def _flatten(value: list[Any] | tuple[Any, ...]) -> Iterator[object]:
    for item in value:
        yield from _flatten(item) if isinstance(item, list | tuple) else [item]
