"""Opens PDFs and images. Everything here blocks, and the module needs the extra ``files``."""

import contextlib
import ctypes
import threading
from collections.abc import Iterable, Iterator
from typing import IO, Any

import pypdfium2
from PIL import Image
from pypdfium2 import raw

from agentraft_ray._files.media_types import EXTENSIONS, HEIF, PDF
from agentraft_ray._util.extras import importing_extra
from agentraft_ray.errors import AgentRaftError, InvalidFile

_PDFIUM = threading.RLock()  # PDFium is not thread-safe, even for separate documents.


class Pdf(pypdfium2.PdfDocument):  # type: ignore[misc]
    """An open PDF that several threads can use.

    Attributes:
        pages: The number of pages.
        is_encrypted: Whether the file is encrypted, although it needs no password.
    """

    pages: int
    is_encrypted: bool

    def get_formtype(self) -> int:
        """Report a form in any case, because a page that was copied from one keeps its fields."""
        return int(super().get_formtype() or raw.FORMTYPE_ACRO_FORM)

    def show_fields(self, indexes: Iterable[int]) -> None:
        """Make the pages with these indexes show the values of their form fields.

        PDFium gives all fields with one name the first value, and merged forms repeat their names.
        Each field therefore gets a name of its own, in memory.
        """
        with _PDFIUM:
            for index in indexes:
                with self.locked_page(index) as page:
                    for position in range(raw.FPDFPage_GetAnnotCount(page)):
                        _rename_field(page, position, f"{index} {position}")
            self.init_forms()

    @contextlib.contextmanager
    def locked_page(self, index: int) -> Iterator[Any]:
        """Yield a page, and close it because the garbage collector would not hold the lock."""
        with _PDFIUM, contextlib.closing(self[index]) as page:
            yield page


def _rename_field(page: Any, position: int, name: str) -> None:
    annotation = raw.FPDFPage_GetAnnot(page, position)
    if raw.FPDFAnnot_GetSubtype(annotation) == raw.FPDF_ANNOT_WIDGET:
        text = ctypes.create_string_buffer(f"{name}\0".encode("utf-16-le"))
        raw.FPDFAnnot_SetStringValue(annotation, b"T", ctypes.cast(text, raw.FPDF_WIDESTRING))
    raw.FPDFPage_CloseAnnot(annotation)


@contextlib.contextmanager
def open_pdf(stream: IO[bytes], name: str) -> Iterator[Pdf]:
    """Yield a PDF. Any error becomes `InvalidFile`."""
    with _decoding(name, PDF):
        with _PDFIUM, _unsupported_features() as features:
            document = Pdf(stream)
        try:
            with _PDFIUM:
                if raw.FPDF_UNSP_DOC_PORTABLECOLLECTION in features:
                    raise InvalidFile(
                        f"{name} is a portfolio, whose pages are only a cover. Extract its "
                        "documents with: pdfdetach -saveall FILE"
                    )
                if document.get_formtype() == raw.FORMTYPE_XFA_FULL:
                    raise InvalidFile(f"{name} is an unsupported XFA form. Print it to PDF.")
                document.pages = len(document)
                document.is_encrypted = raw.FPDF_GetSecurityHandlerRevision(document) >= 0
            yield document
        finally:
            with _PDFIUM:
                document.close()


@contextlib.contextmanager
def _unsupported_features() -> Iterator[list[int]]:
    if pypdfium2.PdfUnspHandler.SINGLETON is None:
        pypdfium2.PdfUnspHandler().setup(add_default=False)
    handlers = pypdfium2.PdfUnspHandler.SINGLETON.handlers
    features = list[int]()
    handlers[__name__] = features.append
    try:
        yield features
    finally:
        del handlers[__name__]


@contextlib.contextmanager
def open_image(stream: IO[bytes], media_type: str, name: str) -> Iterator[Image.Image]:
    """Yield an image that is not decoded yet. Any error becomes `InvalidFile`."""
    if media_type == HEIF:
        with importing_extra("Reading a HEIC image", "heic"):
            import pillow_heif  # noqa: PLC0415 - optional dependency
        pillow_heif.register_heif_opener()
    formats = [EXTENSIONS[media_type]]
    with _decoding(name, media_type), Image.open(stream, formats=formats) as image:
        yield image


def page_count(stream: IO[bytes], media_type: str, name: str) -> int:
    """Return the number of pages of a PDF or an image, or raise `InvalidFile`."""
    if media_type == PDF:
        with open_pdf(stream, name) as document:
            return document.pages
    with open_image(stream, media_type, name) as image:
        # The further frames of a camera's JPEG are previews and depth maps.
        return 1 if image.format == "MPO" else getattr(image, "n_frames", 1)


@contextlib.contextmanager
def _decoding(name: str, media_type: str) -> Iterator[None]:
    try:
        yield
    except AgentRaftError:
        raise
    except Exception as error:  # Pillow's decoders raise many types.
        if getattr(error, "err_code", None) in (raw.FPDF_ERR_PASSWORD, raw.FPDF_ERR_SECURITY):
            raise InvalidFile(f"{name} is encrypted. Remove its password.") from error
        raise InvalidFile(
            f"{name} is corrupt or cannot be decoded as {EXTENSIONS[media_type].upper()} "
            f"({str(error).partition(' <')[0]}). Replace it."
        ) from error
