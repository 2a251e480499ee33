"""The settings of a repository that decide how `git apply` reads a patch."""

import codecs
import io
import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Literal, Self

import msgspec

from agentraft_ray._folders.conversion import Conversion
from agentraft_ray._folders.entries import EXECUTABLE, PLAIN, Changes, parents
from agentraft_ray._folders.repository import Repository, read_regular_file
from agentraft_ray._folders.rules import in_any_case

if TYPE_CHECKING:
    from dulwich.attrs import AttributeValue, Pattern

type _Values = Mapping[bytes, AttributeValue]

_FILE_NAME = ".gitattributes"
_QUOTED_PATTERN = re.compile(rb'(?m)^[ \t]*"((?:[^"\\\n]|\\.)*)"')


class PatchFormat(msgspec.Struct, array_like=True, omit_defaults=True):
    """The part of `GitSettings` that one patch needs. It is small enough to store in each output.

    Attributes:
        conversions: The conversion of each changed path that has one, by its path in the folder.
    """

    prefix: bytes = b""
    hash_name: str = "sha1"
    conversions: dict[bytes, Conversion] = {}


class GitSettings(msgspec.Struct, array_like=True):
    """The settings of the repository around a folder, at its capture.

    Attributes:
        prefix: The path of the folder in its repository, with a final "/", or b"" for the top.
        hash_name: The hash function of Git's object ids.
        autocrlf: The value of `core.autocrlf`.
        has_crlf: Whether `core.eol` is "crlf".
        ignores_case: The value of `core.ignoreCase`.
        filters: The names of the filters for which a program is configured.
        user_attributes: The content of the user's global file of attributes.
        info_attributes: The content of info/attributes.
        attributes: The content of each .gitattributes, by its directory in the repository.
    """

    prefix: bytes = b""
    hash_name: str = "sha1"
    autocrlf: Literal["true", "false", "input"] = "false"
    has_crlf: bool = False
    ignores_case: bool = False
    filters: list[bytes] = []
    user_attributes: bytes = b""
    info_attributes: bytes = b""
    attributes: dict[bytes, bytes] = {}

    @classmethod
    def read(cls, repository: Repository, root: Path, paths: Iterable[str]) -> Self:
        """Return the settings for some paths of the directory `root`."""
        prefix = "".join(f"{part}/" for part in root.relative_to(repository.top).parts)
        directories = {"", *parents(prefix), *(os.path.dirname(prefix + path) for path in paths)}
        attributes = {}
        for directory in sorted(directories):
            file = repository.top / directory / _FILE_NAME
            if not os.path.islink(file) and (content := read_regular_file(file)):
                attributes[os.fsencode(directory)] = content
        user_file, info_file = repository.attribute_files
        return cls(
            prefix=os.fsencode(prefix),
            hash_name=repository.hash_name,
            autocrlf=repository.autocrlf,
            has_crlf=repository.has_crlf,
            ignores_case=repository.ignores_case,
            filters=repository.filters,
            user_attributes=read_regular_file(user_file),
            info_attributes=read_regular_file(info_file),
            attributes=attributes,
        )

    def patch_format(self, changes: Changes) -> PatchFormat:
        """Return the format of the patch with some changes."""
        edited = dict(self.attributes)
        for path, entry in changes.items():
            if os.path.basename(path) == _FILE_NAME:
                directory = os.path.dirname(self.prefix + os.fsencode(path))
                edited[directory] = (
                    entry.data if entry and entry.mode in (PLAIN, EXECUTABLE) else b""
                )
        before = _Attributes(self, self.attributes)
        after = before if edited == self.attributes else _Attributes(self, edited)
        conversions = {}
        for name in map(os.fsencode, changes):
            conversion = self._conversion(before.find(self.prefix + name))
            if after is not before:
                conversion = _either(conversion, self._conversion(after.find(self.prefix + name)))
            if conversion != Conversion():
                conversions[name] = conversion
        return PatchFormat(self.prefix, self.hash_name, conversions)

    def _conversion(self, attributes: _Values) -> Conversion:
        program = attributes.get(b"filter")
        is_filtered = program in self.filters
        if is_filtered and isinstance(program, bytes) and program != b"lfs":
            return Conversion(problem=f"only Git can run its filter, {os.fsdecode(program)!r}")
        text = attributes.get(b"text")
        if text not in (True, False, b"auto", b"input"):
            text = attributes.get(b"crlf")
        eol = attributes.get(b"eol")
        has_eol = eol in (b"lf", b"crlf")
        mode: Literal["no", "yes", "auto"] = "no"
        if text == b"auto":
            mode = "auto"
        elif text in (True, b"input") or (text is not False and has_eol):
            mode = "yes"
        elif text is not False and self.autocrlf != "false":
            mode = "auto"
        prefers_crlf = self.autocrlf == "true" or (self.autocrlf == "false" and self.has_crlf)
        writes_crlf = eol == b"crlf" if has_eol else prefers_crlf and text != b"input"
        name = attributes.get(b"working-tree-encoding")
        encoding = name.decode(errors="replace") if isinstance(name, bytes) else ""
        return Conversion(
            text=mode,
            writes_crlf=writes_crlf and mode != "no",
            encoding="" if encoding.lower() in ("utf-8", "utf8") else encoding,
            has_ident=attributes.get(b"ident") is True,
            is_lfs=is_filtered,
        )


def _either(old: Conversion, new: Conversion) -> Conversion:
    """Return a conversion that is right whether Git writes with the old or the new attributes."""
    if (old.encoding, old.problem) != (new.encoding, new.problem):
        return Conversion(problem="the same patch changes its filter or its working-tree-encoding")
    return old if old == new else msgspec.structs.replace(old, writes_crlf=False)


class _Attributes:
    """The parsed files of attributes."""

    def __init__(self, settings: GitSettings, files: Mapping[bytes, bytes]) -> None:
        self._ignores_case = settings.ignores_case
        self._macros: dict[bytes, _Values] = {b"binary": {b"text": False}}
        self._user = self._parse(settings.user_attributes, b"")
        self._rules = {directory: self._parse(text, directory) for directory, text in files.items()}
        self._info = self._parse(settings.info_attributes, b"")

    def find(self, path: bytes) -> _Values:
        """Return the attributes of a path in the repository."""
        rules = list(self._user)
        for directory in ["", *parents(os.fsdecode(path))]:
            rules += self._rules.get(os.fsencode(directory), ())
        found: dict[bytes, AttributeValue] = {}

        def fill(values: _Values) -> None:
            for name, value in reversed(list(values.items())):
                if name not in found:
                    found[name] = value
                    if value is True:
                        fill(self._macros.get(name, {}))

        # dulwich's own lookup does not expand macros.
        for pattern, values in reversed([*rules, *self._info]):
            if pattern.match(path):
                fill(values)
        return found

    def _parse(self, text: bytes, directory: bytes) -> list[tuple[Pattern, _Values]]:
        from dulwich.attrs import Pattern, parse_git_attributes  # noqa: PLC0415
        from dulwich.wildmatch import MalformedPattern  # noqa: PLC0415

        text = _QUOTED_PATTERN.sub(_unquote, text.removeprefix(codecs.BOM_UTF8))
        rules = []
        for pattern, values in parse_git_attributes(io.BytesIO(text)):
            if pattern.startswith(b"[attr]"):
                if not directory:
                    self._macros[pattern.removeprefix(b"[attr]")] = values
            elif not pattern.startswith(b"!"):
                with suppress(MalformedPattern):  # Git skips such a line too.
                    widened = in_any_case(pattern) if self._ignores_case else pattern
                    rules.append((Pattern(widened, directory), values))
        return rules


def _unquote(quoted: re.Match[bytes]) -> bytes:
    """Return a quoted pattern in a form that dulwich, which splits lines at spaces, can read."""

    def unescape(escape: re.Match[bytes]) -> bytes:
        return bytes([int(escape[1], 8)]) if len(escape[1]) == 3 else escape[1]

    pattern = re.sub(rb'\\([0-3][0-7]{2}|["\\])', unescape, quoted[1])
    return re.sub(rb"\s", b"[[:space:]]", pattern)
