"""Prepares the pages of PDFs and images for all models and reviewers.

Everything here blocks, and the module needs the extra ``files``.

No model receives extracted text, because PDF readers lose form fields, columns and scanned pages
without a warning. Voters share the cached pages. The first size limits the pixels instead of the
long side, so that a long receipt stays legible.
"""

import contextlib
import io
import os
import re
import threading
import unicodedata
from collections.abc import Hashable, Iterator
from typing import IO, Any, NamedTuple

import pypdfium2
from cachetools import LRUCache, cached
from PIL import ExifTags, Image, ImageOps, ImagePalette, TiffImagePlugin
from pypdfium2 import raw

from agentraft_ray._files.decoders import open_image, open_pdf, page_count
from agentraft_ray._files.file import File, open_document, read_content
from agentraft_ray._files.media_types import PDF, Attachment
from agentraft_ray._util.display import format_count
from agentraft_ray.errors import InvalidFile

MAX_IMAGE_BYTES = 3_932_160  # Bedrock has the lowest limit.
_MIN_SIDE = 1_500
_MAX_PIXELS = 4_500_000
_MAX_BILEVEL_PIXELS = 9_000_000  # An A4 page at 300 dots per inch stays lossless.
_PDF_SCALE = 150 / 72  # 150 dots per inch
_MAX_PIXEL_ASPECT = 5  # A greater ratio of the resolutions is a mistake in the metadata.
_DRAFT_SHARE = 0.75  # JPEG decodes quickly at half its size, which may be below the wanted size.
_CACHE_BYTES = 64_000_000
_CACHED_COUNTS = 4_096
_DECODING = threading.BoundedSemaphore(
    min(4, os.cpu_count() or 1)
)  # It limits the pixels in memory.
_PORTABLE_FORMATS = ("PNG", "JPEG")  # Every provider and server accepts these.
_BLACK_AND_WHITE = {0, 255, (0, 0, 0), (255, 255, 255)}
_NON_ASCII = re.compile(r"[^\x00-\x7f]")
_MEANINGFUL = ("L", "N", "Sc", "Sm", "Pd")  # letters, numbers, currencies, signs and dashes


class Fit(NamedTuple):
    """The size of page images.

    Attributes:
        side: The maximum number of pixels on the long side.
        quality: The JPEG quality.
        kept_bytes: The size up to which a suitable image is used unchanged.
    """

    side: int
    quality: int
    kept_bytes: int


FITS = Fit(8_000, 90, MAX_IMAGE_BYTES), Fit(2_000, 85, 500_000), Fit(_MIN_SIDE, 65, 150_000)
"""The sizes that a request tries in turn."""


def _key(file: File, *options: Hashable) -> Hashable:
    return file.digest, file.location, options  # A file itself may hold its content.


@cached(LRUCache(_CACHED_COUNTS), lambda it: _key(it.whole), condition=threading.Condition())
def _count_pages(file: File) -> int:
    with open_document(file) as stream:
        return page_count(stream, file.media_type, repr(file))


def page_numbers(file: File) -> range:
    """Return the numbers of a file's pages, counted from 1. Raises `InvalidFile`."""
    count = _count_pages(file)
    if file.pages and file.pages[-1] > count:
        raise InvalidFile(
            f"{file!r} has only {format_count(count, 'page')}. Split the document again."
        )
    return file.pages or range(1, count + 1)


@cached(LRUCache(_CACHED_COUNTS), _key, condition=threading.Condition())
def is_portable_pdf(file: File) -> bool:
    """Return whether a provider that reads PDFs accepts this file. Raises `InvalidFile`."""
    if file.media_type != PDF or file.pages:
        return False
    data = read_content(file)
    with open_pdf(io.BytesIO(data), repr(file)) as document:
        for index in range(document.pages):
            with document.locked_page(index):  # Loading a page checks it.
                pass
        return not document.is_encrypted and data.startswith(b"%PDF-")


def _size_of(images: tuple[Attachment, ...]) -> int:
    return sum(len(image.data) for image in images)


@cached(LRUCache(_CACHE_BYTES, _size_of), _key, condition=threading.Condition())
def page_images(file: File, fit: Fit) -> tuple[Attachment, ...]:
    """Return an upright image with square pixels for each page of a PDF or an image.

    Raises:
        InvalidFile: The file is corrupt or encrypted, or has content that cannot be shown.
    """
    pages = _render_pages if file.media_type == PDF else _frames
    numbers = page_numbers(file)
    with open_document(file) as stream, _DECODING:
        return tuple(pages(file, numbers, stream, fit))


def _render_pages(file: File, numbers: range, stream: IO[bytes], fit: Fit) -> Iterator[Attachment]:
    with open_pdf(stream, repr(file)) as document:
        document.show_fields(number - 1 for number in numbers)
        for number in numbers:
            with document.locked_page(number - 1) as page:
                _check_glyphs(page, f"Page {number} of {file!r}")
                size = page.get_size()
                # A small page may hold a detailed scan.
                scale = min(max(_PDF_SCALE, _MIN_SIDE / max(size)), _max_scale(size, fit))
                # PDFium rounds the size up.
                scale *= 1 - 1e-9
                # Pillow uses RGBX without a copy. Python owns the pixels, which outlive the bitmap.
                bitmap = page.render(scale=scale, rev_byteorder=True, prefer_bgrx=True)
                with contextlib.closing(bitmap):
                    image = bitmap.to_pil()
            yield _encode_image(image, image.size, fit, is_bilevel=False)


def _check_glyphs(page: Any, name: str) -> None:
    """Reject a page with characters that PDFium would omit, because no font has them."""
    with contextlib.closing(page.get_textpage()) as layer:
        if not _NON_ASCII.search(layer.get_text_range()):
            return
        for index in range(layer.count_chars()):
            code = raw.FPDFText_GetUnicode(layer.raw, index)
            if code < 0x80 or not unicodedata.category(chr(code)).startswith(_MEANINGFUL):
                continue
            text = raw.FPDFText_GetTextObject(layer.raw, index)
            font = raw.FPDFTextObj_GetFont(text)
            if (
                raw.FPDFFont_GetIsEmbedded(font) == 0
                and raw.FPDFTextObj_GetTextRenderMode(text) != raw.FPDF_TEXTRENDERMODE_INVISIBLE
                and not raw.FPDFFont_GetGlyphPath(font, code, 12)
            ):
                raise InvalidFile(
                    f"{name} would lack the character {chr(code)!r}, because its font "
                    f"{pypdfium2.PdfFont(font).get_base_name()} is neither embedded nor installed. "
                    "Install it, or a substitute such as fonts-noto-cjk, on every worker."
                )


def _frames(file: File, numbers: range, stream: IO[bytes], fit: Fit) -> Iterator[Attachment]:
    with open_image(stream, file.media_type, repr(file)) as image:
        for number in numbers:
            image.seek(number - 1)
            _repair_color_table(image)
            if file.size_bytes <= fit.kept_bytes and _is_portable(image, fit):
                image.draft(None, (1, 1))
                image.load()  # Decoding checks the file.
                stream.seek(0)
                yield Attachment(stream.read(), file.media_type)
            else:
                yield _fit_image(image, fit)


def _repair_color_table(image: Image.Image) -> None:
    """Read a TIFF's color table of 8 bits as libtiff does. Pillow assumes 16, and shows black."""
    if isinstance(image, TiffImagePlugin.TiffImageFile) and image.mode in ("P", "PA"):
        table = image.tag_v2[TiffImagePlugin.COLORMAP]
        if max(table) < 256:
            image.palette = ImagePalette.raw("RGB;L", bytes(table))


def _is_portable(image: Image.Image, fit: Fit) -> bool:
    # Servers differ in whether they apply the rotation, and in their background color.
    return (
        image.format in _PORTABLE_FORMATS
        and not getattr(image, "is_animated", False)
        and image.mode in ("1", "L", "P", "RGB", "RGBA")
        and _max_scale(image.size, fit) >= 1
        and (_orientation(image), _pixel_aspect(image)) == (1, 1)
        and not (image.has_transparency_data and _is_transparent(image))
    )


def _is_transparent(image: Image.Image) -> bool:
    return image.convert("RGBA").getchannel("A").getextrema() != (255, 255)


def _orientation(image: Image.Image) -> Any:
    return image.getexif().get(ExifTags.Base.Orientation, 1)


def _pixel_aspect(image: Image.Image) -> float:
    """Return the height of an upright pixel divided by its width, which is about 2 in a fax."""
    across, down = map(float, image.info.get("dpi") or image.info.get("resolution") or (1, 1))
    if _orientation(image) in (5, 6, 7, 8):
        across, down = down, across
    is_plausible = down / _MAX_PIXEL_ASPECT < across < down * _MAX_PIXEL_ASPECT
    return round(across / down, 2) if is_plausible else 1


def _max_scale(size: tuple[float, float], fit: Fit, pixels: int = _MAX_PIXELS) -> float:
    return float(min(fit.side / max(size), (pixels / (size[0] * size[1])) ** 0.5))


def _fit_image(image: Image.Image, fit: Fit) -> Attachment:
    aspect = _pixel_aspect(image)
    least = max(_DRAFT_SHARE * _max_scale(image.size, fit), _MIN_SIDE / max(image.size))
    image.draft(None, (round(image.width * least) or 1, round(image.height * least) or 1))
    is_negative = _is_negative(image)
    image = _flatten_image(ImageOps.exif_transpose(image))
    if is_negative:
        image = ImageOps.invert(image)
    colors = image.getcolors(2)
    is_bilevel = colors is not None and all(color in _BLACK_AND_WHITE for _, color in colors)
    width = image.width / min(aspect, 1)
    height = image.height * max(aspect, 1)
    pixels = _MAX_BILEVEL_PIXELS if is_bilevel else _MAX_PIXELS
    scale = min(1, _max_scale((width, height), fit, pixels))
    size = round(width * scale) or 1, round(height * scale) or 1
    return _encode_image(image, size, fit, is_bilevel=is_bilevel)


def _is_negative(image: Image.Image) -> bool:
    """Return True for a TIFF in which zero is white. Pillow inverts only those of up to 8 bits."""
    if not isinstance(image, TiffImagePlugin.TiffImageFile):
        return False
    is_deep = image.mode.startswith(("I", "F"))
    return is_deep and image.tag_v2.get(TiffImagePlugin.PHOTOMETRIC_INTERPRETATION) == 0


def _flatten_image(image: Image.Image) -> Image.Image:
    """Return an opaque image in the mode L or RGB."""
    if image.mode.startswith(("I", "F")):  # Conversion would clip a 16-bit scan to white.
        image = image.convert("F")
        brightest: Any = image.getextrema()[1] or 1
        return image.point(lambda value: value * (255 / brightest)).convert("L")
    if image.has_transparency_data:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    mode = "L" if image.mode in ("1", "L") else "RGB"
    return image if image.mode == mode else image.convert(mode)


def _encode_image(
    image: Image.Image, size: tuple[int, int], fit: Fit, *, is_bilevel: bool
) -> Attachment:
    if image.size != size:
        image = image.resize(size, Image.Resampling.HAMMING)
    output = io.BytesIO()
    image.info.clear()  # A color profile may not fit the new mode.
    if is_bilevel:  # Two shades of gray keep the thin lines of a resized page.
        image = image.convert("L").point(lambda value: round(value / 85))
        image.putpalette([shade for shade in (0, 85, 170, 255) for _ in "RGB"])
        image.save(output, "PNG", bits=2)
    else:
        image.save(output, "JPEG", quality=fit.quality)
    return Attachment(output.getvalue(), "image/png" if is_bilevel else "image/jpeg")
