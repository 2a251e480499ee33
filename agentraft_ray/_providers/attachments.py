"""Turns text and files into the content of a request, within the limits of its provider."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

from agentraft_ray._providers.base import ProviderConfig
from agentraft_ray._providers.pages import Attachment, attachments_of
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._values.file import File, is_text, read_text
from agentraft_ray._values.media_types import EXTENSIONS, PDF, TEXT, has_pages
from agentraft_ray.errors import InvalidFile

Content = str | Sequence[str | Attachment]
"""The user's message in a request."""

_MAX_LOADED_BYTES = 64_000_000  # A request in flight holds several copies of these bytes.
_MAX_LOADING = 4
_PAGE_TOKENS = 3_000  # Providers charge for both the image and the text of a page.


class FileLimits(NamedTuple):
    """The limits on the files of one request. Sizes apply before base64 adds a third."""

    total_bytes: int = 50_000_000
    pages: int = 1_000
    image_bytes: float = math.inf
    side_pixels: float = math.inf
    images: float = math.inf
    pdfs: float = math.inf
    accepts_pdf: bool = True


# Where a provider's models differ, these are the higher limits.
_LIMITS = {
    "anthropic": FileLimits(24_000_000, 600, 3_932_160, 8_000),
    "bedrock": FileLimits(18_750_000, 600, 3_932_160, 8_000, images=20, pdfs=5),
}
_COMPATIBLE_LIMITS = FileLimits(pages=100, accepts_pdf=False)


def _limits_of(config: ProviderConfig) -> FileLimits:
    if config.is_third_party:
        return _COMPATIBLE_LIMITS
    limits = _LIMITS.get(config.provider, FileLimits())
    if config.provider == "bedrock" and not any(it in config.model for it in ("claude", "nova")):
        return limits._replace(accepts_pdf=False)  # They would get only the text, without scans.
    return limits


def joined(*contents: Content) -> Content:
    """Concatenate contents. The result is a string unless it has attachments."""
    parts = [part for it in contents for part in ([it] if isinstance(it, str) else it)]
    if not any(isinstance(part, Attachment) for part in parts):
        return text_in(parts)
    merged: list[str | Attachment] = []
    for is_attached, group in itertools.groupby(parts, lambda it: isinstance(it, Attachment)):
        if is_attached:
            merged += group
        elif (text := text_in(list(group))).strip():  # Providers reject blank parts.
            merged.append(text)
    return merged


def text_in(content: Content) -> str:
    """Return the text of a message, without its attachments."""
    if isinstance(content, str):
        return content
    return "".join(part for part in content if isinstance(part, str))


def attached_tokens(content: Content) -> int:
    """Return a generous estimate of the tokens of a message's attachments."""
    return _PAGE_TOKENS * sum(part.pages for part in _attachments_in(content))


def _attachments_in(content: Content) -> list[Attachment]:
    return [] if isinstance(content, str) else [it for it in content if isinstance(it, Attachment)]


def load(parts: Sequence[str | File], limits: FileLimits) -> Content:
    """Read and check the files of a prompt. This call blocks.

    Raises:
        InvalidFile: A file is empty, corrupt, encrypted, unsupported or too large.
        FileUnavailable: A file cannot be read.
    """
    loaded: list[str | Attachment] = []
    for part in parts:
        if isinstance(part, str):
            loaded.append(part)
        else:
            loaded += _read(part, limits)
            _check_request(part, loaded, limits)
    return joined(loaded)


def _read(file: File, limits: FileLimits) -> Sequence[str | Attachment]:
    _check(file, "bytes", file.size_bytes, limits.total_bytes)
    if has_pages(file.media_type):
        return attachments_of(file, limits.pages, accepts_pdf=limits.accepts_pdf)
    if file.media_type != TEXT:
        raise InvalidFile(
            f"{file!r} must be a PDF, an image or UTF-8 text, got an unsupported type "
            f"({EXTENSIONS.get(file.media_type, 'unknown')}). Convert it."
        )
    if not is_text(file):
        raise InvalidFile(f"{file!r} is too large for the context of a model. Split it.")
    if not (text := read_text(file)).strip():
        raise InvalidFile(f"{file!r} is empty. Replace it.")
    return [text]


def _check_request(file: File, content: Content, limits: FileLimits) -> None:
    attached = _attachments_in(content)
    images = [part for part in attached if part.media_type != PDF]
    _check(file, "bytes", _size_of(content), limits.total_bytes)
    _check(file, "pages", sum(part.pages for part in attached), limits.pages)
    _check(file, "images", len(images), limits.images)
    _check(file, "PDFs", len(attached) - len(images), limits.pdfs)
    for image in images:
        _check(file, "bytes per image", len(image.data), limits.image_bytes)
        _check(file, "pixels per side", image.side_pixels, limits.side_pixels)


def _check(file: File, unit: str, amount: int, limit: float) -> None:
    if amount > limit:
        raise InvalidFile(
            f"{file!r} is too large: a request to this model must have at most {limit:,} {unit}, "
            f"got {amount:,}. Reduce or split it."
        )


def _size_of(content: Content) -> int:
    return len(text_in(content)) + sum(len(part.data) for part in _attachments_in(content))


class FileLoader:
    """The loader of one model's files on one event loop, which limits the bytes in memory."""

    def __init__(self) -> None:
        self._loaded_bytes = 0
        self._released = asyncio.Event()
        self._loading = asyncio.Semaphore(_MAX_LOADING)

    @contextlib.asynccontextmanager
    async def loaded(
        self, config: ProviderConfig, parts: Sequence[str | File]
    ) -> AsyncIterator[Content]:
        """Wait until earlier requests leave room, and yield the result of `load`."""
        async with self._loading:
            while self._loaded_bytes >= _MAX_LOADED_BYTES:
                self._released.clear()
                await self._released.wait()
            content = await runtime_threads.run(load, parts, _limits_of(config))
        self._loaded_bytes += (size := _size_of(content))
        try:
            yield content
        finally:
            self._loaded_bytes -= size
            self._released.set()
