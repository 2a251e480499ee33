"""Unpacks saved mail (RFC 2045) into its text and its attachments."""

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

from agentraft_ray._files.media_types import TEXT, UNKNOWN, detect_media_type
from agentraft_ray._util.text_files import decode_chunks

_MAX_HEADER_BYTES = 256 * 1024
_BOM = b"\xef\xbb\xbf"
_HEADERS = re.compile(rb"(?:From .*\n)?(?:[\w.-]+:.*\n(?:[ \t].*\n)*+)++\r?\n")
_MIME_HEADER = re.compile(rb"(?im)^(?:mime-version|content-type|content-transfer-encoding):")
_MAIL_HEADER = re.compile(rb"(?im)^(?:from|to|subject|mime-version):")
_SHOWN_HEADERS = ("From", "Reply-To", "To", "Cc", "Bcc", "Date", "Subject", "Message-ID")
_META_CHARSET = re.compile(rb"""(?i)<meta\s[^<>]{0,200}charset\s*=\s*["']?(?!utf-16)([\w-]+)""")
# For each transfer encoding, a header that the encoding cannot produce. Some programs declare an
# encoding for a forwarded mail without applying it.
_UNENCODED = {
    "base64": re.compile(r"\A.*:"),
    "quoted-printable": re.compile(r"(?i)\b(?:charset|boundary)=(?!3D|\s)"),
}


class _Part(EmailMessage):
    """A part that keeps an encoded message as text. Python would parse it without decoding it."""

    @property
    def transfer_encoding(self) -> str:
        return str(self.get("Content-Transfer-Encoding", "")).strip().lower()

    @property
    def declared_type(self) -> str:
        return super().get_content_type()

    def get_content_type(self) -> str:
        if self.declared_type.startswith("message/") and self.transfer_encoding in _UNENCODED:
            return TEXT
        return self.declared_type


# The parsers of addresses and ids raise errors for headers that mail programs accept.
_POLICY: Any = email.policy.default.clone(
    header_factory=HeaderRegistry(use_default_map=False), message_factory=_Part
)


class Html(str):
    """The decoded markup of an HTML part."""

    __slots__ = ()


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
    elif part.declared_type in ("message/rfc822", "message/global", "message/news"):
        yield from unpack_mail(_forwarded_bytes(part))
    elif not part.get_content_subtype().endswith("-signature"):
        yield from _content_of(part)
    for defect in part.defects:
        if not isinstance(defect, InvalidMultipartContentTransferEncodingDefect):
            raise ValueError(f"it is cut off or damaged ({type(defect).__name__})")  # noqa: TRY004


def _forwarded_bytes(part: _Part) -> bytes:
    encoding = part.transfer_encoding
    if _UNENCODED[encoding].search(cast("str", part.get_payload())):
        encoding = "8bit"
    part.replace_header("Content-Transfer-Encoding", encoding)
    return cast("bytes", part.get_payload(decode=True))


def _content_of(part: EmailMessage) -> Iterator[str | MailFile]:
    data = cast("bytes", part.get_payload(decode=True))
    name = part.get_filename("")
    media_type = detect_media_type(io.BytesIO(data), name)
    yield f"\nAttachment {name}:\n" if name else "\n"
    if name and is_mail(io.BytesIO(data)):
        yield from unpack_mail(data)
    elif media_type == TEXT or (media_type == UNKNOWN and part.get_content_maintype() == "text"):
        is_html = part.get_content_type() == "text/html"
        charset = part.get_content_charset("us-ascii")
        text = _decode_text(data, charset, name or "its text", is_html=is_html)
        yield Html(text) if is_html else text
    else:
        yield MailFile(name or part.get_content_type(), data)


def _decode_text(data: bytes, charset: str, name: str, *, is_html: bool) -> str:
    detected = ["utf-8"] if charset == "us-ascii" else []
    if detected and is_html and (meta := _META_CHARSET.search(data)):
        label = meta[1].decode().lower()
        # ISO 2022 has seven bits, so it would also pass as UTF-8.
        detected.insert(0 if label.startswith("iso-2022") else 1, label)
    for encoding in (*detected, charset):
        with contextlib.suppress(UnicodeError, LookupError):
            return "".join(decode_chunks([data], encoding))
    raise ValueError(f"{name} cannot be decoded as {charset}")
