"""`File`, a reference to a document that is identified by its content.

A reference has its own type in the log, and no JSON value converts to it. Otherwise a request, a
reply or an edit could read any file of a worker. A file is read inside the recorded call, so a
replay does not need it.
"""

import contextlib
import copy
import hashlib
import io
import os
import socket
import stat
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, NamedTuple, final

from cachetools import LRUCache, cached

from agentraft_ray._files.large_files import LargeFile
from agentraft_ray._files.mail import Html, MailFile, is_mail, unpack_mail
from agentraft_ray._files.media_types import (
    MAIL,
    TEXT,
    UNKNOWN,
    detect_media_type,
    has_pages,
)
from agentraft_ray._files.object_stores import open_object, remote_url
from agentraft_ray._files.shared_content import (
    MIN_SHARED_BYTES,
    Reference,
    SharedContent,
    WithinValue,
    refer_to_content,
)
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.open_files import is_exhaustion
from agentraft_ray._util.text_files import decode_chunks
from agentraft_ray.errors import FileUnavailable, InvalidConfig, InvalidFile, MissingExtra

_CHUNK_BYTES = 1024 * 1024
MAX_TEXT_BYTES = 20_000_000  # No model's context holds more.
_CACHE_BYTES = 64_000_000
_SMALL_BYTES = 4_000_000  # Reading this much again costs less than rendering a page.
MAX_FILE_BYTES = 1_000_000_000
MAX_PARTS = 100_000


class _Content(NamedTuple):
    digest: str
    size_bytes: int
    media_type: str


@final
class File:
    """A document that models and verifiers can read, identified by the digest of its content.

    The digest is computed on first use, and never changes. The log stores the digest and the
    location, but not the content. Files with equal content and pages are equal.

    The digest is computed in a stream, so a step may receive a file beyond the limit of `read`, and
    open its `location`. The parts of a document share it: a local file is read in place, an object
    is downloaded once by each process, and a step stores the bytes of `File(data)` once for all its
    calls and child runs. Only a child with `isolate=` receives a copy.

    Args:
        source: A path, or a URL on S3, GCS or Azure. Bytes are the content itself, and are stored.

    Raises:
        InvalidConfig: The URL has another scheme, credentials or a query.

    Examples:
        >>> File(b"Total: 12.50").media_type
        'text/plain'

    Notes:
        A model receives a file in this form:

        - A PDF stays a PDF at OpenAI, Anthropic, Gemini, and for Claude and Nova on Bedrock. Other
          models, other base URLs and agents receive page images.
        - An image is turned upright, and shrinks to fit the request, but not below 1,500 pixels.
        - A saved mail (`.eml`) becomes its main headers, text, attachments and forwarded mail.
        - A data URL or base64 media in text becomes the decoded file. In HTML, Markdown or source
          code, or as an image of up to 8 KiB in JSON or YAML, it becomes a marker such as
          `<image/png file>`.

        For a typed reply or a verdict, Claude on Bedrock receives up to 20 pages per request as
        images, because a PDF excludes structured output there. For a longer PDF, only the prompt
        states the reply's form.

        The HTML of a mail becomes text, including text that a style hides. Remote images are not
        loaded. Each frame of an animation counts as a page, and an annotation without an appearance
        or a font may be blank.

        A PDF portfolio, or a page whose font is not installed, cannot be shown. An agent's tool
        must not return a `File`, and an HTTP request, a model's reply and a reviewer's edit cannot
        create one. If a placeholder holds only the path or URL of a binary document that the prompt
        lacks, its row fails. Convert such a column with `table["path"].map(File,
        na_action="ignore")`.

        A batch over a folder skips hidden files. If the folder also holds tables, pass a glob.
        After you move the folder, run the batch under the same name with the new path.
    """

    _pages: range | None = None
    _name = ""  # The name of a mail's attachment is not stored.
    # A part keeps its document at hand, in one of these two forms.
    _shared: SharedContent | None = None
    _large: LargeFile | None = None

    def __init__(self, source: str | os.PathLike[str] | bytes) -> None:
        self._source: str | bytes | Reference = (
            source if isinstance(source, bytes) else _location_of(os.fspath(source))
        )
        self._known: _Content | None = None

    @property
    def location(self) -> str:
        """The absolute path or the URL, or "" for a file that was created from bytes."""
        return self._source if isinstance(self._source, str) else ""

    @property
    def digest(self) -> str:
        """The SHA-256 digest of the content, in hexadecimal. For a part, it covers `pages` too."""
        if self._pages is None:
            return self._content.digest
        return hashlib.sha256(f"{self._content.digest} {page_label(self)}".encode()).hexdigest()

    @property
    def pages(self) -> range | None:
        """The page numbers of a part that `split` has returned, counted from 1, or else None."""
        return self._pages

    @property
    def whole(self) -> File:
        """The document to which a part belongs, or else this file."""
        return self if self._pages is None else with_pages(self, None)

    @property
    def size_bytes(self) -> int:
        """The size of the content."""
        return self._content.size_bytes

    @property
    def media_type(self) -> str:
        """The detected media type, such as ``application/pdf``. All text is ``text/plain``."""
        return self._content.media_type

    def split(self, pages: int) -> list[File]:
        """Return the consecutive parts of a PDF or an image. This call blocks.

        Models and reviewers see only a part's pages, which are rendered from the original. A record
        that crosses a boundary is divided between two parts.

        Args:
            pages: The maximum number of pages in a part. Text and mail are always one part.

        Raises:
            InvalidConfig: `pages` is not a positive integer.
            InvalidFile: The file is corrupt or encrypted, or has over 1 GB or 100,000 parts.
            FileUnavailable: The file cannot be read.
        """
        if type(pages) is not int or pages < 1:
            raise InvalidConfig(f"pages must be a positive integer, got {pages!r}.")
        check_size(self)
        if not has_pages(self.media_type):
            return [self]
        with importing_extra("Splitting a file", "files"):
            from agentraft_ray._files.decoders import page_count  # noqa: PLC0415

        numbers = self._pages
        if numbers is None:
            with open_document(self) as stream:
                numbers = range(1, page_count(stream, self.media_type, repr(self)) + 1)
        if len(numbers) > MAX_PARTS * pages:
            raise InvalidFile(
                f"{self!r} must be split into at most {MAX_PARTS:,} parts, got {len(numbers):,} "
                f"pages. Raise pages={pages}, or divide the file."
            )
        return [with_pages(self, numbers[at : at + pages]) for at in range(0, len(numbers), pages)]

    def read(self) -> bytes:
        """Return the content. This call blocks.

        Raises:
            FileUnavailable: The location cannot be read, or holds other content by now.
            InvalidFile: The file has over 1 GB, or is a part, which has no content of its own.
        """
        if self._pages is not None:
            raise InvalidFile(
                f"{self!r} is a part of a document. Pass it to llm() or an agent, or use its "
                "`pages` with `whole.read()`."
            )
        if isinstance(self._source, bytes):
            return self._source
        if not isinstance(self._source, str):
            assert self._shared is not None
            return self._shared.read(self._source)
        check_size(self)
        expected = self._content
        with self._open() as stream:
            data = stream.read(expected.size_bytes + 1)
        if hashlib.sha256(data).hexdigest() != expected.digest:
            raise _changed_error(self)
        return data

    @property
    def _content(self) -> _Content:
        self._known = self._known or self._examine()
        return self._known

    def _examine(self) -> _Content:
        with self._open() as stream:
            state = hashlib.sha256()
            while chunk := stream.read(_CHUNK_BYTES):
                state.update(chunk)
            return _Content(
                state.hexdigest(), stream.tell(), _detect(stream, self.location or self._name)
            )

    @contextlib.contextmanager
    def _open(self) -> Iterator[IO[bytes]]:
        source = self.location or self.whole.read()
        try:
            with _open_stream(source) as stream:
                yield stream
        except OSError as error:
            if is_exhaustion(error):  # The file is not at fault, so the step waits.
                raise
            remedy = (
                "Check the URL, and give every node credentials for it."
                if "://" in self.location
                else "If it has moved, run again with its new path. On a cluster, use object "
                "storage (s3://) or a shared folder that every node mounts."
            )
            reason = os.strerror(error.errno) if error.errno else error
            raise FileUnavailable(
                f"{self!r} cannot be read on {socket.gethostname()}: {reason}. {remedy}"
            ) from error

    def __copy__(self) -> File:
        other = object.__new__(File)
        vars(other).update(vars(self))
        return other

    def __deepcopy__(self, memo: object) -> File:
        return self.__copy__()

    def __getstate__(self) -> dict[str, Any]:
        """Return a state that needs neither this process nor a store."""
        state = {**vars(self), "_shared": None, "_large": None}
        return state | {"_source": self.location or self.whole.read()}

    def __eq__(self, other: object) -> bool:
        return self.digest == other.digest if isinstance(other, File) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.digest)

    def __repr__(self) -> str:
        name = self.location or self._name
        shown = repr(name) if name else f"<{_size_without_reading(self):,} bytes>"
        return f"File({shown}, {page_label(self)})" if self._pages else f"File({shown})"


FILE_TYPES = (File, bytes, bytearray, memoryview)
"""The types of the values that count as files."""


def as_file(value: File | bytes | bytearray | memoryview) -> File:
    """Return a value of one of `FILE_TYPES` as a file."""
    return value if isinstance(value, File) else File(bytes(value))


def check_size(file: File) -> None:
    """Raise `InvalidFile` for a file that is too large to load, split or show to a model."""
    if (size_bytes := _size_without_reading(file)) > MAX_FILE_BYTES:
        raise InvalidFile(
            f"{file!r} is too large: a file must have at most {MAX_FILE_BYTES:,} bytes, got "
            f"{size_bytes:,}. Divide it into several files, or read its `location` in a stream."
        )


def _size_without_reading(file: File) -> int:
    if file._known is not None:
        return file._known.size_bytes
    with file._open() as stream:
        return stream.seek(0, os.SEEK_END)


@cached(
    LRUCache(_CACHE_BYTES, len),
    lambda whole: (whole.digest, whole.location),
    condition=threading.Condition(),
)
def read_content(whole: File) -> bytes:
    """Return the content of a document, which its parts, voters and judges share."""
    return whole.read()


@contextlib.contextmanager
def open_document(file: File) -> Iterator[IO[bytes]]:
    """Yield the checked content of a file's whole document, for reading some of its pages.

    Raises:
        FileUnavailable: The location cannot be read, or holds other content by now.
    """
    if not file.location:
        yield io.BytesIO(file.whole.read())
        return
    if file.size_bytes <= _SMALL_BYTES:
        yield io.BytesIO(read_content(file.whole))
        return
    large = file._large = LargeFile.get(file._content.digest, file.location)
    if "://" in file.location:
        with large.lock:
            if (downloaded := large.open_copy()) is None:
                with file._open() as remote:
                    large.download(remote, file.size_bytes)
                downloaded = large.open_copy()
        if downloaded is None:
            raise _changed_error(file)
        with downloaded:
            yield downloaded
        return
    with file._open() as local:
        if not large.is_unchanged(local):
            raise _changed_error(file)
        try:
            yield local
        finally:
            # A file that is overwritten meanwhile yields wrong pages, or seems to be corrupt.
            if not large.is_unchanged(local):
                raise _changed_error(file)


def _changed_error(file: File) -> FileUnavailable:
    return FileUnavailable(
        f"{file!r} has changed since it was submitted. Restore it, or submit it again."
    )


def is_text(file: File) -> bool:
    """Return whether `read_text` applies to a file."""
    return file.media_type == TEXT and file.size_bytes <= MAX_TEXT_BYTES


def read_text(file: File) -> str:
    """Return the content of a text file, or raise `InvalidFile` or `FileUnavailable`."""
    return "".join(it if isinstance(it, str) else f"<file {it.name}>" for it in read_parts(file))


def read_parts(file: File) -> list[str | MailFile]:
    """Return the content of a text file or a mail, or raise `InvalidFile` or `FileUnavailable`."""
    data = file.read()
    try:
        if is_mail(io.BytesIO(data)):
            return [_html_to_text(it) if isinstance(it, Html) else it for it in unpack_mail(data)]
        return ["".join(decode_chunks([data]))]
    except MissingExtra:
        raise
    except UnicodeError as error:
        raise InvalidFile(f"{file!r} must be UTF-8 text: {error}. Convert it.") from None
    except ValueError as error:
        raise InvalidFile(f"{file!r} is an unreadable mail: {error}. Print it to PDF.") from None


def _html_to_text(html: Html) -> str:
    with importing_extra("Reading an HTML mail", "files"):
        from agentraft_ray._files.html_text import text_of_html  # noqa: PLC0415

    return f"{text_of_html(str(html))}\n"


def attached_file(attachment: MailFile) -> File:
    """Return a mail's attachment as a file, whose name suggests its type and appears in errors."""
    file = File(attachment.data)
    file._name = attachment.name
    return file


def with_pages(file: File, pages: range | None) -> File:
    """Return a file with other `pages`."""
    part = copy.copy(file)
    part._pages = pages
    return part


def page_label(file: File) -> str:
    """Return a text such as "pages 6-10" for a part, or "" for a whole file."""
    if not (pages := file.pages):
        return ""
    return f"page {pages[0]}" if len(pages) == 1 else f"pages {pages[0]}-{pages[-1]}"


def stored_form(file: File) -> list[Any]:
    """Return the data that a log stores for a file."""
    pages = (file.pages.start, file.pages.stop) if file.pages else ()
    return [file.location or _stored_content(file), *file._content, *pages]


def shares_content(file: File) -> bool:
    """Return whether a file is a part whose document may be stored once for all parts."""
    return bool(file.pages) and not file.location and file.size_bytes >= MIN_SHARED_BYTES


def _stored_content(file: File) -> bytes | Reference:
    refer_to = refer_to_content.get()
    if refer_to is None or not shares_content(file):
        return file.whole.read()
    # Only a value that stays in its tree of runs may keep the reference with which it came.
    if isinstance(file._source, list) and file._source and not isinstance(refer_to, WithinValue):
        return file._source
    data = file.whole.read()
    reference = refer_to(SharedContent.get(file._content.digest, len(data), data))
    return data if reference is None else reference


def restored_file(stored: list[Any]) -> File:
    """Return the file for a result of `stored_form`, without accessing its location."""
    file = object.__new__(File)
    file._source = stored[0]
    file._known = _Content(*stored[1:4])
    file._pages = range(*stored[4:]) if stored[4:] else None
    if shares_content(file):
        data = stored[0] if isinstance(stored[0], bytes) else None
        file._shared = SharedContent.get(file._known.digest, file.size_bytes, data)
        file._source = [] if data else stored[0]
    return file


def _detect(stream: IO[bytes], name: str) -> str:
    """Return the media type. A mail counts as text if all its parts are text."""
    media_type = detect_media_type(stream, name)
    if media_type not in (TEXT, UNKNOWN) or not is_mail(stream):
        return media_type
    stream.seek(0)
    with contextlib.suppress(ValueError):
        if all(isinstance(part, str) for part in unpack_mail(stream.read(MAX_TEXT_BYTES))):
            return TEXT
    return MAIL


def _location_of(text: str) -> str:
    if not remote_url(text):
        return str(Path(os.path.expanduser(text.removeprefix("file://"))).absolute())  # noqa: PTH111 - `Path` raises for "~$draft.docx"
    if "?" in text:
        raise InvalidConfig(
            "The URL of a file must have no query, because the URL is stored. Set credentials and "
            "options in the environment, such as AWS_ENDPOINT_URL."
        )
    return text


def _open_stream(source: str | bytes) -> IO[bytes]:
    if isinstance(source, bytes):
        return io.BytesIO(source)
    if "://" in source:
        return open_object(source)
    if not stat.S_ISREG(Path(source).stat().st_mode):  # Reading a pipe or a device may never end.
        raise OSError("Not a regular file")
    return Path(source).open("rb")
