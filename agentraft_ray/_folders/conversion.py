"""The conversions between a file on the disk and its content in Git. See gitattributes(5)."""

import codecs
import hashlib
import re
from typing import Literal

import msgspec

_CONTROL_BYTES = bytes({*range(32), 127}.difference(b"\b\t\n\f\r\x1b"))
_LFS_VERSION = b"version https://git-lfs.github.com/spec/v1\n"
# For other encodings, such as Shift JIS, Python and Git's iconv map some characters differently.
_KNOWN_ENCODINGS = re.compile(r"utf-(16|32)(-[lb]e)?|iso8859-\d+|cp125[0-467]|koi8-[ru]|ascii")


class Conversion(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True):
    """The steps with which Git reads and writes one path.

    Attributes:
        text: Whether Git reads CRLF as LF. With "auto", it does so if the file looks like text.
        writes_crlf: Whether Git then writes LF as CRLF.
        encoding: The attribute `working-tree-encoding`, unless that is UTF-8.
        has_ident: Whether Git expands `$Id$`.
        is_lfs: Whether Git LFS replaces the file with a pointer.
        problem: The reason why no patch can describe the file, or "".
    """

    text: Literal["no", "yes", "auto"] = "no"
    writes_crlf: bool = False
    encoding: str = ""
    has_ident: bool = False
    is_lfs: bool = False
    problem: str = ""

    def decode(self, data: bytes) -> bytes:
        """Return the content that Git reads from a file, but with the file's own line ends.

        Raises:
            ValueError: The content cannot be determined. The message has the cause.
        """
        if self.problem:
            raise ValueError(self.problem)
        if self.is_lfs:
            # These attributes are meant for the pointer, but a patch has the content.
            gains_crlf = self.writes_crlf and self._is_text(data) and re.search(rb"(?<!\r)\n", data)
            if gains_crlf or self.encoding or (self.has_ident and b"$Id" in data):
                raise ValueError("Git would convert its LFS content, unlike with `-text -ident`")
            return data
        if self.encoding and data:
            data = _to_utf8(data, self.encoding)
        return re.sub(rb"\$Id:[^$\n]*\$", b"$Id$", data) if self.has_ident else data

    def normalize(self, data: bytes) -> bytes:
        """Return the content that Git stores for a result of `decode`."""
        if self.is_lfs and data and not data.startswith(_LFS_VERSION):
            digest = hashlib.sha256(data).hexdigest().encode()
            return b"%soid sha256:%s\nsize %d\n" % (_LFS_VERSION, digest, len(data))
        return data.replace(b"\r\n", b"\n") if self._is_text(data) else data

    def content_to_write(self, data: bytes) -> bytes:
        """Return the content from which Git writes a result of `decode`.

        That is Git's own form where possible, because `git apply --reverse` looks for that form.
        """
        stored = self.normalize(data)
        is_restored = self.writes_crlf and stored.replace(b"\n", b"\r\n") == data
        return stored if is_restored and b"\r\n" not in stored else data

    def _is_text(self, data: bytes) -> bool:
        return self.text == "yes" or (self.text == "auto" and _looks_like_text(data))


def _to_utf8(data: bytes, encoding: str) -> bytes:
    try:
        name = codecs.lookup(re.sub(r"(?i)-?[lb]e-bom$", "", encoding)).name
    except LookupError:
        name = ""
    if not _KNOWN_ENCODINGS.fullmatch(name):
        raise ValueError(f"only Git can convert its working-tree-encoding, {encoding!r}")
    invalid = ValueError(f"its content is invalid for its working-tree-encoding, {encoding!r}")
    if name.startswith("utf-"):
        # Git requires a byte order mark exactly if the name does not have the byte order.
        marks = tuple("\ufeff".encode(f"{name[:6]}-{order}") for order in ("le", "be"))
        if data.startswith(marks) == name.endswith(("le", "be")):
            raise invalid
    try:
        return data.decode(name).encode()
    except UnicodeError:
        raise invalid from None


def _looks_like_text(data: bytes) -> bool:
    """Return Git's guess for `text=auto`."""
    if b"\0" in data or re.search(rb"\r(?!\n)", data):
        return False
    characters = data.removesuffix(b"\x1a").translate(None, b"\r\n")
    printable = len(characters.translate(None, _CONTROL_BYTES))
    return len(characters) - printable <= printable // 128
