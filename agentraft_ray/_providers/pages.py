"""Checks PDFs and images, and converts their pages to images. Everything here blocks."""

from __future__ import annotations

import contextlib
import io
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from agentraft_ray._util.extras import require_extra
from agentraft_ray._values.file import File
from agentraft_ray._values.media_types import EXTENSIONS, PDF, has_pages
from agentraft_ray.errors import InvalidFile

_PDFIUM = threading.Lock()  # PDFium is not thread-safe, even for separate documents.
_SCALE = 150 / 72  # 150 dots per inch
_MAX_PAGE_PIXELS = 4_000_000
_JPEG_QUALITY = 90
_ORIENTATION_TAG = 0x0112
_PORTABLE_IMAGES = ("image/png", "image/jpeg")  # Every provider and server accepts these.


@dataclass(frozen=True, slots=True)
class Attachment:
    """A PDF or an image in a request. `side_pixels` is the longer side of an image."""

    data: bytes = field(repr=False)
    media_type: str
    pages: int = 1
    side_pixels: int = 0


def attachments_of(file: File, max_pages: int, *, accepts_pdf: bool) -> list[Attachment]:
    """Return all pages of a PDF or an image.

    Raises:
        InvalidFile: The file is corrupt or encrypted, or has more than `max_pages` pages.
    """
    require_extra("Sending a PDF or an image to a model", "files")
    data = file.read()
    with _decoding(file):
        if file.media_type != PDF:
            return list(_frames(file, data, max_pages))
        with _PDFIUM:
            return _pdf(file, data, max_pages, accepts_pdf=accepts_pdf)


def page_image(file: File, number: int) -> tuple[bytes, int]:
    """Return a page of a PDF or an image as a new JPEG, and the number of pages.

    Raises:
        InvalidFile: The file has another type, is corrupt or encrypted, or lacks the page.
    """
    require_extra("Showing a PDF or an image", "files")
    import pypdfium2  # noqa: PLC0415 - optional dependency
    from PIL import Image, ImageOps  # noqa: PLC0415

    if not has_pages(file.media_type):
        raise InvalidFile(f"{file!r} must be a PDF, an image or text, got {file.media_type}.")
    data = file.read()
    with _decoding(file):
        if file.media_type == PDF:
            with _PDFIUM, contextlib.closing(pypdfium2.PdfDocument(data)) as document:
                document.init_forms()
                with contextlib.closing(document[number]) as page:
                    return _rendered(page).data, len(document)
        with Image.open(io.BytesIO(data), formats=[EXTENSIONS[file.media_type]]) as image:
            image.seek(number)
            return _encoded(ImageOps.exif_transpose(image)).data, _frame_count(image)


@contextlib.contextmanager
def _decoding(file: File) -> Iterator[None]:
    try:
        yield
    except InvalidFile:
        raise
    except Exception as error:  # Pillow's decoders raise many types.
        if "password" in str(error) or "security scheme" in str(error):
            raise InvalidFile(f"{file!r} is encrypted. Remove its password.") from error
        raise InvalidFile(
            f"{file!r} is corrupt or cannot be decoded as {EXTENSIONS[file.media_type].upper()} "
            f"({str(error).partition(' <')[0]}). Replace it."
        ) from error


def _check_pages(file: File, pages: int, max_pages: int) -> None:
    if pages > max_pages:
        raise InvalidFile(
            f"{file!r} must have at most {max_pages:,} pages for this request, got {pages:,}. "
            "Split it."
        )


def _pdf(file: File, data: bytes, max_pages: int, *, accepts_pdf: bool) -> list[Attachment]:
    import pypdfium2  # noqa: PLC0415 - optional dependency

    # Everything is closed here, because the garbage collector would not hold the lock.
    with contextlib.closing(pypdfium2.PdfDocument(data)) as document:
        if document.get_formtype() == pypdfium2.raw.FORMTYPE_XFA_FULL:
            raise InvalidFile(f"{file!r} is an XFA form, which is unsupported. Print it to PDF.")
        document.init_forms()  # Otherwise, filled fields are blank.
        _check_pages(file, len(document), max_pages)
        # Providers reject encryption, even if it only restricts editing and needs no password.
        is_plain = pypdfium2.raw.FPDF_GetSecurityHandlerRevision(document) < 0
        is_native = accepts_pdf and is_plain and data.startswith(b"%PDF-")
        images = []
        for page in document:  # Loading a page checks it.
            with contextlib.closing(page):
                if not is_native:
                    images.append(_rendered(page))
        return [Attachment(data, PDF, len(document))] if is_native else images


def _rendered(page: Any) -> Attachment:
    width, height = page.get_size()
    scale = min(_SCALE, (_MAX_PAGE_PIXELS / (width * height)) ** 0.5)
    with contextlib.closing(page.render(scale=scale)) as bitmap:
        return _encoded(bitmap.to_pil())


def _frames(file: File, data: bytes, max_pages: int) -> Iterator[Attachment]:
    from PIL import Image, ImageOps  # noqa: PLC0415 - optional dependency

    with Image.open(io.BytesIO(data), formats=[EXTENSIONS[file.media_type]]) as image:
        count = _frame_count(image)
        _check_pages(file, count, max_pages)
        for number in range(count):
            image.seek(number)
            image.load()
            # Servers differ in whether they apply the rotation, and in their background color.
            is_upright = image.getexif().get(_ORIENTATION_TAG, 1) == 1
            is_portable = count == 1 and file.media_type in _PORTABLE_IMAGES
            if is_portable and is_upright and not _needs_flattening(image):
                yield Attachment(data, file.media_type, side_pixels=max(image.size))
            else:
                yield _encoded(ImageOps.exif_transpose(image))


def _frame_count(image: Any) -> int:
    # The further frames of a camera's JPEG are previews and depth maps.
    return 1 if image.format == "MPO" else getattr(image, "n_frames", 1)


def _needs_flattening(image: Any) -> bool:
    if image.has_transparency_data:
        return bool(image.convert("RGBA").getchannel("A").getextrema() != (255, 255))
    return bool(image.mode.startswith(("I", "F")))


def _encoded(image: Any) -> Attachment:
    from PIL import Image  # noqa: PLC0415 - optional dependency

    if image.mode.startswith(("I", "F")):  # Conversion would clip a 16-bit scan to white.
        image = image.convert("F")
        factor = 255 / (image.getextrema()[1] or 1)
        image = image.point(lambda value: value * factor)
    elif image.has_transparency_data:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    output = io.BytesIO()
    image.convert("RGB").save(output, "JPEG", quality=_JPEG_QUALITY)
    return Attachment(output.getvalue(), "image/jpeg", side_pixels=max(image.size))
