"""Unpacks saved mail (RFC 2045) into its text and its attachments."""

from __future__ import annotations

import contextlib
import email
import email.policy
import io
import re
from collections.abc import Iterator
from email.errors import InvalidMultipartContentTransferEncodingDefect
from email.headerregistry import HeaderRegistry
from email.message import EmailMessage
from typing import IO, Any, NamedTuple, cast

from agentraft_ray._values.media_types import TEXT, UNKNOWN, encoding_of, media_type_of

_MAX_HEADER_BYTES = 256 * 1024
_BOM = b"\xef\xbb\xbf"
_HEADERS = re.compile(rb"(?:From .*\n)?(?:[\w.-]+:.*\n(?:[ \t].*\n)*+)++\r?\n")
_MIME_HEADER = re.compile(rb"(?im)^(?:mime-version|content-type|content-transfer-encoding):")
_MAIL_HEADER = re.compile(rb"(?im)^(?:from|to|subject|mime-version):")
_SHOWN_HEADERS = ("From", "Reply-To", "To", "Cc", "Bcc", "Date", "Subject", "Message-ID")
# The parsers of addresses and ids raise errors for headers that mail programs accept.
_POLICY: Any = email.policy.default.clone(header_factory=HeaderRegistry(use_default_map=False))
# These labels stand for larger character sets (WHATWG Encoding Standard).
_CHARSETS = {
    "us-ascii": "cp1252",
    "iso-8859-1": "cp1252",
    "iso-8859-8-i": "iso-8859-8",
    "iso-8859-9": "cp1254",
    "windows-874": "cp874",
    "gb2312": "gb18030",
    "shift_jis": "cp932",
    "euc-kr": "cp949",
    "ks_c_5601-1987": "cp949",
}


class MailFile(NamedTuple):
    """An attachment that is not text."""

    name: str
    data: bytes


def is_mail(stream: IO[bytes]) -> bool:
    """Return whether a seekable stream starts with the headers of a MIME message."""
    stream.seek(0)
    headers = _HEADERS.match(stream.read(_MAX_HEADER_BYTES).removeprefix(_BOM))
    return bool(headers and _MIME_HEADER.search(headers[0]) and _MAIL_HEADER.search(headers[0]))


def unpack_mail(data: bytes) -> Iterator[str | MailFile]:
    """Yield the main headers, bodies and attachments of a mail and of the mail that it forwards.

    All alternatives are included, because the plain text often only refers to the HTML.

    Raises:
        ValueError: The mail is encrypted, cut off or wrongly encoded.
    """
    return _parts_of(email.message_from_bytes(data.removeprefix(_BOM), policy=_POLICY))


def _parts_of(part: Any) -> Iterator[str | MailFile]:
    if part.get_content_subtype() in ("encrypted", "pkcs7-mime", "x-pkcs7-mime"):
        raise ValueError("its content is encrypted or wrapped by S/MIME")
    yield "".join(f"{name}: {part[name]}\n" for name in _SHOWN_HEADERS if name in part)
    if part.is_multipart():
        for inner in part.get_payload():
            yield from _parts_of(inner)
        yield (part.epilogue or "").rstrip()  # In a mailbox, it holds the further messages.
    elif not part.get_content_subtype().endswith("-signature"):
        yield from _content_of(part)
    for defect in part.defects:
        if not isinstance(defect, InvalidMultipartContentTransferEncodingDefect):
            raise ValueError(f"it is cut off or damaged ({type(defect).__name__})")  # noqa: TRY004


def _content_of(part: EmailMessage) -> Iterator[str | MailFile]:
    data, name = cast("bytes", part.get_payload(decode=True)), part.get_filename("")
    media_type = media_type_of(io.BytesIO(data), name)
    yield f"\nAttachment {name}:\n" if name else "\n"
    if name and is_mail(io.BytesIO(data)):
        yield from unpack_mail(data)
    elif media_type == TEXT or (media_type == UNKNOWN and part.get_content_maintype() == "text"):
        yield _decoded(data, part.get_content_charset("us-ascii"), name or "its text")
    else:
        yield MailFile(name or part.get_content_type(), data)


def _decoded(data: bytes, charset: str, name: str) -> str:
    detected = [encoding_of(data)] if charset == "us-ascii" else []
    for encoding in (*detected, _CHARSETS.get(charset, charset)):
        with contextlib.suppress(UnicodeError, LookupError):
            return data.decode(encoding)
    raise ValueError(f"{name} cannot be decoded as {charset}")
