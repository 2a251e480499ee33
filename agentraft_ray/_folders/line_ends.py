"""The files whose CRLF line ends Git reads as LF. The rules are those of gitattributes(5)."""

import io
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from agentraft_ray._folders.entries import parents
from agentraft_ray._folders.repository import Repository, read_regular_file

if TYPE_CHECKING:
    from dulwich.attrs import AttributeValue, Pattern

type _Rule = tuple[Pattern, Mapping[bytes, AttributeValue]]

_CONTROL_BYTES = bytes({*range(32), 127}.difference(b"\b\t\n\f\r\x1b"))


class LineEnds:
    """The settings for line ends of the repository around a directory, read when first needed."""

    def __init__(self, root: Path, repository: Repository) -> None:
        self._repository = repository
        self._prefix = root.relative_to(repository.top)
        self._rules: dict[Path, list[_Rule]] = {}

    def is_converted(self, path: str, data: bytes) -> bool:
        """Return True if Git replaces the line ends of a file in the directory when it reads it."""
        if b"\r\n" not in data:
            return False
        attributes = self._find_attributes(str(self._prefix / path))
        text = attributes.get(b"text", attributes.get(b"crlf"))
        if text is None and attributes.get(b"eol") in (b"lf", b"crlf"):
            return True
        if text == b"auto" or (text is None and self._repository.has_autocrlf):
            return _looks_like_text(data)
        return text in (True, b"input")

    def _find_attributes(self, path: str) -> dict[bytes, AttributeValue]:
        from dulwich.attrs import match_path  # noqa: PLC0415

        lowest, highest = self._repository.attribute_files
        rules = list(self._read(lowest, ""))
        for directory in ["", *sorted(parents(path))]:
            rules += self._read(self._repository.top / directory / ".gitattributes", directory)
        return match_path([*rules, *self._read(highest, "")], os.fsencode(path))

    def _read(self, file: Path, directory: str) -> list[_Rule]:
        from dulwich.attrs import Pattern, parse_git_attributes  # noqa: PLC0415
        from dulwich.wildmatch import MalformedPattern  # noqa: PLC0415

        if file not in self._rules:
            rules = self._rules[file] = []
            for pattern, values in parse_git_attributes(io.BytesIO(read_regular_file(file))):
                macro = {b"text": False} if values.get(b"binary") else {}
                with suppress(MalformedPattern):  # Git skips such a line too.
                    rules.append((Pattern(pattern, os.fsencode(directory)), {**macro, **values}))
        return self._rules[file]


def _looks_like_text(data: bytes) -> bool:
    """Return Git's guess for `text=auto`."""
    if b"\0" in data or re.search(rb"\r(?!\n)", data):
        return False
    characters = data.removesuffix(b"\x1a").translate(None, b"\r\n")
    printable = len(characters.translate(None, _CONTROL_BYTES))
    return len(characters) - printable <= printable // 128
