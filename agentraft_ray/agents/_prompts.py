"""The default agent prompt, built from the task's goal and inputs and the earlier outputs.

Binary values are attached as files.
"""

from __future__ import annotations

import enum
import io
import json
import re
import zipfile
from collections import deque
from collections.abc import Callable, Set
from dataclasses import dataclass, field
from typing import Any

from agentraft_ray._values.content import fields_of
from agentraft_ray._values.instances import json_like, json_value
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline import StepContext

__all__ = ["File", "Prompt", "prompt_of", "prompt_parts"]

Prompt = Callable[[StepContext], Any]
"""A function that builds an agent's input from the context of its step."""

_OFFICE = "application/vnd.openxmlformats-officedocument"
_SIGNATURES = {  # media type: (extension, pattern of the first bytes)
    "application/pdf": ("pdf", rb"%PDF-"),
    "image/png": ("png", rb"\x89PNG\r\n\x1a\n"),
    "image/jpeg": ("jpeg", rb"\xff\xd8\xff"),
    "image/gif": ("gif", rb"GIF8[79]a"),
    "image/webp": ("webp", rb"RIFF....WEBP"),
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
_EXTENSIONS = {
    media_type: known[0]
    for table in (_SIGNATURES, _ARCHIVES)
    for media_type, known in table.items()
}


@dataclass(frozen=True, slots=True)
class File:
    """A file in a prompt.

    Attributes:
        name: The name by which the prompt's text refers to the file, such as
            ``invoice`` or ``ticket.scans[0]``.
        data: The content.
        media_type: The IANA media type, such as ``application/pdf``.
    """

    name: str
    data: bytes = field(repr=False)
    media_type: str

    @property
    def extension(self) -> str:
        """The usual file extension without a dot, for APIs that require one."""
        return _EXTENSIONS.get(self.media_type) or self.media_type.rpartition("/")[2]


def prompt_parts(ctx: StepContext) -> list[str | File]:
    """Return the default prompt for a framework that accepts files.

    Args:
        ctx: The context of the agent's step.

    Returns:
        The text, followed by a label and a `File` for each bytes value within the task's inputs and
        the earlier outputs.

    Raises:
        NonRetryableError: The type of a file is not recognized.
    """
    text, files = _render(ctx)
    parts: list[str | File] = [text]
    for name, data in files.items():
        media_type = _media_type(data)
        if media_type is None:
            raise NonRetryableError(
                f"{name!r} must be a file of a known type ({', '.join(_EXTENSIONS.values())}), "
                f"got {len(data):,} bytes of another type. Decode it to str if it is text, or "
                "pass prompt= to the adapter to build the prompt yourself."
            )
        parts += [f"File {name}:", File(name, data, media_type)]
    return parts


def prompt_of(ctx: StepContext) -> str:
    """Return the default prompt as text.

    It contains the task's goal, followed by one line for each input and each earlier output.
    Nothing is truncated.

    Args:
        ctx: The context of the agent's step.

    Raises:
        NonRetryableError: An input or an earlier output contains bytes.
    """
    text, files = _render(ctx)
    for name, data in files.items():
        raise NonRetryableError(
            f"{name!r} must be text or data to appear in a text prompt, got {len(data):,} bytes. "
            "Decode it to str, or pass prompt= to the adapter to build a prompt without it."
        )
    return text


def _render(ctx: StepContext) -> tuple[str, dict[str, bytes]]:
    files: dict[str, bytes] = {}
    lines = [ctx.task.goal]
    for name, value in (*ctx.task.inputs.items(), *ctx.outputs.items()):
        data = _extract_files(value, str(name), files)
        lines.append(
            f"{name}: "
            f"{data if isinstance(data, str) else json.dumps(json_value(data), ensure_ascii=False)}"
        )
    return "\n".join(lines), files


def _extract_files(value: Any, path: str, files: dict[str, bytes]) -> Any:
    """Return `value` as plain containers, moving bytes to `files` and leaving references."""
    if isinstance(value, enum.Enum):
        return _extract_files(value.value, path, files)
    if isinstance(value, (bytes, bytearray, memoryview)):
        while path in files:  # an input and a step can have the same name
            path += "_"
        files[path] = bytes(value)
        return f"<file {path}>"
    fields = fields_of(value)
    if fields is not None:
        if any(isinstance(key, bytes) for key in fields):
            raise NonRetryableError(
                f"The keys of {path!r} must be text to appear in a prompt, got bytes. Decode them "
                "to str."
            )
        return {key: _extract_files(item, f"{path}.{key}", files) for key, item in fields.items()}
    if isinstance(value, (list, tuple, Set, deque)):
        items = json_like(value) if isinstance(value, Set) else value
        return [_extract_files(item, f"{path}[{index}]", files) for index, item in enumerate(items)]
    return value


def _media_type(data: bytes) -> str | None:
    if data.startswith(b"PK\x03\x04"):
        try:
            with zipfile.ZipFile(io.BytesIO(data)) as archive:
                members = archive.namelist()
        except (zipfile.BadZipFile, NotImplementedError, ValueError):
            return None
        return next(
            (media_type for media_type, (_, member) in _ARCHIVES.items() if member in members), None
        )
    return next(
        (
            media_type
            for media_type, (_, pattern) in _SIGNATURES.items()
            if re.match(pattern, data, re.DOTALL)
        ),
        None,
    )
