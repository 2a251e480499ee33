"""Detects the media type of a file from its content."""

import re
import zipfile
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import IO

from agentraft_ray._util.text_files import decode_chunks

PDF = "application/pdf"
TEXT = "text/plain"
UNKNOWN = "application/octet-stream"
HEIF = "image/heif"
MAIL = "message/rfc822"
ZIP_SIGNATURE = b"PK\x03\x04"

_HEAD_BYTES = 8_192
_CONTROL = re.compile(r"[\x00-\x08\x0e-\x19]")
_OFFICE = "application/vnd.openxmlformats-officedocument"
_SIGNATURES = {  # media type: (extension, pattern of the first bytes)
    PDF: ("pdf", rb"(?:\xef\xbb\xbf)?\s*%PDF-"),
    "image/png": ("png", rb"\x89PNG\r\n\x1a\n"),
    "image/jpeg": ("jpeg", rb"\xff\xd8\xff"),
    "image/gif": ("gif", rb"GIF8[79]a"),
    "image/webp": ("webp", rb"RIFF....WEBP"),
    "image/tiff": ("tiff", rb"II\*\x00|MM\x00\*"),
    "image/bmp": ("bmp", rb"BM....\x00{4}"),
    "image/avif": ("avif", rb"....ftypavif"),
    HEIF: ("heif", rb"....ftyp(?:hei[cxms]|hev[cx]|m[is]f1)"),
    "application/rtf": ("rtf", rb"\{\\rtf1"),
    "audio/wav": ("wav", rb"RIFF....WAVE"),
    "audio/mpeg": ("mp3", rb"ID3[\x02-\x04]|\xff[\xfb\xf3\xf2]"),
    "audio/flac": ("flac", rb"fLaC"),
    "audio/ogg": ("ogg", rb"OggS\x00"),
    "video/mp4": ("mp4", rb"....ftyp(?:iso[m2-6]|mp4[12]|avc1)"),
}
_ARCHIVES = {  # media type: (extension, a member of the ZIP archive)
    f"{_OFFICE}.wordprocessingml.document": ("docx", "word/document.xml"),
    f"{_OFFICE}.spreadsheetml.sheet": ("xlsx", "xl/workbook.xml"),
    f"{_OFFICE}.presentationml.presentation": ("pptx", "ppt/presentation.xml"),
}
EXTENSIONS = {kind: known[0] for table in (_SIGNATURES, _ARCHIVES) for kind, known in table.items()}
"""The usual extension of each binary media type, without a dot."""

_BY_SUFFIX = {f".{extension}": kind for kind, extension in EXTENSIONS.items()}
_BY_SUFFIX |= {".jpg": "image/jpeg", ".tif": "image/tiff", ".heic": HEIF}


@dataclass(frozen=True, slots=True)
class Attachment:
    """A PDF or an image in a request to a model."""

    data: bytes = field(repr=False)
    media_type: str
    pages: int = 1


def has_pages(media_type: str) -> bool:
    """Return whether a media type is PDF or an image."""
    return media_type == PDF or media_type.startswith("image/")


def type_by_name(name: str) -> str:
    """Return the binary media type that a file's name suggests, or ""."""
    return _BY_SUFFIX.get(PurePath(name).suffix.lower(), "")


def type_by_signature(data: bytes) -> str:
    """Return the binary media type that the first bytes identify, or ""."""
    return next((kind for kind, it in _SIGNATURES.items() if re.match(it[1], data, re.DOTALL)), "")


def detect_media_type(stream: IO[bytes], name: str) -> str:
    """Return the media type of a seekable stream."""
    stream.seek(0)
    head = stream.read(_HEAD_BYTES)
    if head.startswith(ZIP_SIGNATURE):
        return _archive_type(stream)
    if kind := type_by_signature(head):
        return kind
    # An error page that was saved as "receipt.pdf" is a corrupt PDF, and must not pass as text.
    if named := type_by_name(name):
        return named if has_pages(named) else UNKNOWN
    try:
        # The head of a longer file may end within a character, so its rest is not decoded.
        parts = decode_chunks([head])
        text = "".join(parts) if len(head) < _HEAD_BYTES else next(parts, "")
    except UnicodeError:
        return UNKNOWN
    return UNKNOWN if _CONTROL.search(text) else TEXT


def _archive_type(stream: IO[bytes]) -> str:
    try:
        with zipfile.ZipFile(stream) as archive:
            members = archive.namelist()
    except zipfile.BadZipFile, NotImplementedError, ValueError:
        return UNKNOWN
    return next((kind for kind, (_, member) in _ARCHIVES.items() if member in members), UNKNOWN)
