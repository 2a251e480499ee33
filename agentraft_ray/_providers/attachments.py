"""Turns text and files into the content of a request, within the limits of its provider."""

import asyncio
import contextlib
import io
import itertools
import shlex
import threading
from collections.abc import AsyncIterator, Iterator, Sequence

from cachetools import LRUCache, cached

from agentraft_ray._files.encoded_media import with_markers
from agentraft_ray._files.file import (
    MAX_TEXT_BYTES,
    File,
    attached_file,
    check_size,
    is_text,
    read_content,
    read_parts,
)
from agentraft_ray._files.mail import MailFile, is_mail
from agentraft_ray._files.media_types import EXTENSIONS, MAIL, PDF, TEXT, Attachment, has_pages
from agentraft_ray._providers.base import ProviderConfig
from agentraft_ray._providers.models import FileLimits
from agentraft_ray._providers.registry import PROVIDERS, VLLM
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.extras import importing_extra
from agentraft_ray.errors import InvalidFile

Content = str | Sequence[str | Attachment]
"""The user's message in a request."""

_MAX_LOADED_BYTES = 64_000_000  # A request in flight holds several copies of these bytes.
_MAX_LOADING = 4
_MAX_CACHED_BYTES = 64_000_000
_MAX_LARGE_IMAGES = 20  # Anthropic accepts more images only if they have at most 2,000 pixels.
_PAGE_TOKENS = 3_000  # Providers charge for both the image and the text of a page.


_COMPATIBLE_LIMITS = FileLimits(pages=100, pdfs=0)
ANY_MODEL = _COMPATIBLE_LIMITS._replace(total_bytes=PROVIDERS["bedrock"].file_limits.total_bytes)
"""The limits for an agent, whose model is not known to read the scanned pages of a PDF."""


def _limits_of(config: ProviderConfig) -> FileLimits:
    if config.is_third_party or config.provider == VLLM:
        return _COMPATIBLE_LIMITS
    if config.provider not in PROVIDERS:  # The user's own function sends the request.
        return FileLimits()
    limits = PROVIDERS[config.provider].file_limits
    if config.provider == "bedrock" and not any(it in config.model for it in ("claude", "nova")):
        return limits._replace(pdfs=0)  # They would get only the text, without scans.
    return limits


def join_contents(*contents: Content) -> Content:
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


def unpack_file(file: File) -> Sequence[str | File]:
    """Return the content of any file as text, PDFs and images. This call blocks.

    Raises:
        InvalidFile: The file or one of its attachments is empty, unsupported or too large.
        FileUnavailable: The file cannot be read.
    """
    check_size(file)
    if file.media_type == TEXT and not is_text(file):
        raise InvalidFile(
            f"{file!r} is too large for a model: a text must have at most {MAX_TEXT_BYTES:,} "
            f"bytes, got {file.size_bytes:,}. Divide it into several files."
        )
    if has_pages(file.media_type):
        return [file]
    if file.media_type not in (TEXT, MAIL):
        raise InvalidFile(
            f"{file!r} must be a PDF, an image, a mail or UTF-8 text, got an unsupported type "
            f"({EXTENSIONS.get(file.media_type, 'unknown')}). Convert an Office file with: soffice "
            f"--headless --convert-to pdf {shlex.quote(file.location or 'FILE')}"
        )
    parts = _cached_parts(file) if file.media_type == MAIL else _parts(file)
    if all(isinstance(part, str) and not part.strip() for part in parts):
        raise InvalidFile(f"{file!r} is empty. Replace it.")
    return parts


def _parts(file: File) -> Sequence[str | File]:
    return [it for part in read_parts(file) for it in _unpack_embedded(part, file)]


def _bytes_in(parts: Sequence[str | File]) -> int:
    return sum(len(part) if isinstance(part, str) else part.size_bytes for part in parts)


_cached_parts = cached(
    LRUCache(_MAX_CACHED_BYTES, _bytes_in),
    lambda file: (file.digest, file.location),
    condition=threading.Condition(),
)(_parts)


def _unpack_embedded(part: str | MailFile, outer: File) -> Iterator[str | File]:
    try:
        if isinstance(part, str):
            # The sender of a mail may have pasted a scan instead of attaching it.
            parts = with_markers(part, lambda _: is_mail(io.BytesIO(outer.read())))
        else:
            parts = [attached_file(part)]
        for inner in parts:
            yield from [inner] if isinstance(inner, str) else unpack_file(inner)
    except InvalidFile as error:
        name = "an encoded file" if isinstance(part, str) else f"the attachment {part.name!r}"
        raise InvalidFile(f"{outer!r} has {name} that cannot be shown: {error}") from None


def load(files: Sequence[File], limits: FileLimits) -> list[list[str | Attachment]]:
    """Return the content of each file, at the best quality that fits one request. This blocks.

    Raises:
        InvalidFile: A file is empty, corrupt, encrypted, unsupported or too large.
        FileUnavailable: A file cannot be read.
    """
    contents = list(map(unpack_file, files))
    paged = [part for parts in contents for part in parts if isinstance(part, File)]
    name = ", ".join(map(repr, files[:3])) + (", ..." if files[3:] else "")
    text_bytes = sum(len(part) for parts in contents for part in parts if isinstance(part, str))
    if text_bytes > limits.total_bytes:
        raise InvalidFile(
            f"{name} is too large: a request to this model must have at most "
            f"{limits.total_bytes:,} bytes, got {text_bytes:,}. Send less text.",
            is_model_limit=True,
        )
    limits = limits._replace(total_bytes=limits.total_bytes - text_bytes)
    fitted = iter(_fit(paged, limits, name) if paged else ())
    return [
        [it for part in parts for it in ([part] if isinstance(part, str) else next(fitted))]
        for parts in contents
    ]


def _fit(files: list[File], limits: FileLimits, name: str) -> list[Sequence[Attachment]]:
    """Return the attachments for each file. A PDF becomes images unless it can be sent itself."""
    with importing_extra("Sending a PDF or an image to a model", "files"):
        from agentraft_ray._files import pages  # noqa: PLC0415

    counts = [len(pages.page_numbers(file)) for file in files]
    if sum(counts) > limits.pages:
        raise _too_large(name, "pages", limits.pages, sum(counts))
    pdfs: dict[int, Attachment] = {}
    free_bytes = limits.total_bytes
    for at, file in enumerate(files):
        if (
            len(pdfs) < limits.pdfs
            and file.size_bytes <= free_bytes
            and pages.is_portable_pdf(file)
        ):
            pdfs[at] = Attachment(read_content(file), PDF, counts[at])
            free_bytes -= file.size_bytes
    count = sum(counts) - sum(pdf.pages for pdf in pdfs.values())
    if count > limits.images:
        raise _too_large(name, "images", limits.images, count)
    fits = pages.FITS[1:] if count > _MAX_LARGE_IMAGES else pages.FITS
    for fit in fits:
        images = {at: pages.page_images(it, fit) for at, it in enumerate(files) if at not in pdfs}
        sizes = [len(image.data) for own in images.values() for image in own]
        if sum(sizes) <= free_bytes and max(sizes, default=0) <= pages.MAX_IMAGE_BYTES:
            return [[pdfs[at]] if at in pdfs else images[at] for at in range(len(files))]
    if pdfs:
        return _fit(files, limits._replace(pdfs=0), name)
    raise _too_large(name, "bytes", limits.total_bytes, sum(sizes))


def _too_large(name: str, unit: str, limit: int, amount: int) -> InvalidFile:
    return InvalidFile(
        f"{name} is too large: a request to this model must have at most {limit:,} {unit}, got "
        f"{amount:,}. Read it in parts with File.split(pages=N).",
        is_model_limit=True,
    )


def _size_of(content: Content) -> int:
    return len(text_in(content)) + sum(len(part.data) for part in _attachments_in(content))


class FileLoader:
    """The loader of one model's files on one event loop, which limits the bytes in memory."""

    def __init__(self) -> None:
        self._loaded_bytes = 0
        self._released = asyncio.Event()
        self._loading = asyncio.Semaphore(_MAX_LOADING)

    async def load(self, parts: Sequence[str | File], limits: FileLimits) -> list[Content]:
        """Wait until earlier requests leave room, and return each part's content; see `load`."""
        async with self._loading:
            while self._loaded_bytes >= _MAX_LOADED_BYTES:
                self._released.clear()
                await self._released.wait()
            text_bytes = sum(len(part) for part in parts if isinstance(part, str))
            limits = limits._replace(total_bytes=limits.total_bytes - text_bytes)
            files = [part for part in parts if isinstance(part, File)]
            loaded = iter(await runtime_threads.run(load, files, limits))
        return [part if isinstance(part, str) else join_contents(next(loaded)) for part in parts]

    async def _load_for_model(
        self, config: ProviderConfig, parts: Sequence[str | File]
    ) -> list[Content]:
        limits = _limits_of(config)
        # A PDF for Claude on Bedrock needs citations, which exclude structured output. It is
        # therefore sent only if its pages do not fit as images.
        if config.provider == "bedrock" and "claude" in config.model and config.reply.schema_json:
            try:
                return await self.load(parts, limits._replace(pdfs=0))
            except InvalidFile as error:
                if not error.is_model_limit:
                    raise
        return await self.load(parts, limits)

    @contextlib.asynccontextmanager
    async def open_content(
        self, config: ProviderConfig, parts: Sequence[str | File]
    ) -> AsyncIterator[Content]:
        """Yield the content of a request, and count its bytes until the request has ended."""
        content = join_contents(*await self._load_for_model(config, parts))
        self._loaded_bytes += (size := _size_of(content))
        try:
            yield content
        finally:
            self._loaded_bytes -= size
            self._released.set()
