"""Formatting of exceptions for logs, with bounded length and with secrets removed."""

import contextlib
import re
import subprocess
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from agentraft_ray._util.echoed_keys import find_keys, mask_keys

CAUSE_SEPARATOR = "; caused by "  # Stored errors are split at this text, so it must not change.
MAX_DESCRIPTION_CHARS = 2_000
MAX_TRACEBACK_CHARS = 2_000
_MAX_BRIEF_CHARS = 500
_MAX_CAUSES = 3
_MAX_CHAIN_LENGTH = 100
_MAX_GROUP_MEMBERS = 3  # The number of exceptions listed from one group.
_MAX_SEARCHED_CHARS = 40_000
_MAX_STDERR_CHARS = 500
_MAX_FRAMES = 8  # The number of innermost frames kept for each exception.

_PACKAGE_DIR = str(Path(__file__).parents[1])
_LIBRARIES = (sysconfig.get_path("stdlib"), "<frozen ")
_INSTALLED = re.compile(r"[/\\](site|dist)-packages[/\\]")
# The classes that process pools substitute for a traceback, which cannot be pickled.
_REMOTE = frozenset({"_RemoteTraceback", "RemoteTraceback"})
_REMOTE_FRAME = re.compile(r'^ *File "([^"\n]+)", line (\d+), in (.+)$', re.MULTILINE)

_URL = re.compile(r"\b([A-Za-z][A-Za-z0-9+.-]{1,30}://)([^\s\"'<>]+)")
_PARAMETER = re.compile(r"([?&][^\s\"'<>?&=]{1,100}=)[^\s\"'<>&]+")
_SECRET_NAME = re.compile(r"pass|pwd|key|token|secret|sig|auth|credential", re.IGNORECASE)
_BEARER = re.compile(r"\b(Bearer|Basic) +[A-Za-z0-9._~+/=-]{8,}")


class _Frame(NamedTuple):
    file: str
    line: int
    function: str


def describe_exception(error: BaseException, max_chars: int = MAX_DESCRIPTION_CHARS) -> str:
    """Return an exception's class, message, location in user code, and causes.

    The format is ``KeyError: 'total' (/app/steps.py:12 in load); caused by ...``. A group that
    contains one exception is shown as that exception.
    """
    max_message_chars = max_chars // 2  # Leave space for the location and the causes.
    causes = list(_causes(error))
    causes = [*causes[:_MAX_CAUSES], *causes[_MAX_CAUSES:][-1:]]  # Always keep the root cause.
    parts = [_one_line(cause, max_message_chars) for cause in causes]
    return _truncate(_encodable(CAUSE_SEPARATOR.join(parts)), max_chars)


def brief(problem: BaseException, max_chars: int = _MAX_BRIEF_CHARS) -> str:
    """Return an exception's class and message as one line of at most `max_chars` characters."""
    text = masked(" ".join(str(problem).split())[: 4 * max_chars], problem)
    return f"{type(problem).__name__}: {text}"[:max_chars] if text else type(problem).__name__


def text_of(error: BaseException) -> str:
    """Return an exception's traceback without AgentRaft's frames.

    A long traceback is shortened to its beginning and end.
    """
    text = _encodable(_formatted(error, _MAX_FRAMES, traceback.TracebackException.format))
    if len(text) > _MAX_SEARCHED_CHARS:  # Searching a long text for secrets is slow.
        text = text[: _MAX_SEARCHED_CHARS // 2] + text[-_MAX_SEARCHED_CHARS // 2 :]
    text = masked(text, error)
    if len(text) <= MAX_TRACEBACK_CHARS:
        return text
    head = MAX_TRACEBACK_CHARS // 4
    return f"{text[:head]}\n[...]\n{text[head + 7 - MAX_TRACEBACK_CHARS :]}"


def without_secrets(text: str) -> str:
    """Mask passwords, keys and tokens in the URLs and authorization headers within `text`."""
    text = _URL.sub(lambda found: found[1] + _mask_address(found[2]), text)
    # Some clients quote only the path and the query of a request.
    return _BEARER.sub(r"\1 ***", _PARAMETER.sub(_mask_parameter, text))


def masked(text: str, error: BaseException) -> str:
    """Return a text from an exception without the credentials of its URLs and its request."""
    return without_secrets(_mask_sent_keys(text, error))


def _mask_sent_keys(text: str, error: BaseException) -> str:
    """Mask the API keys in the text of an exception, such as the key of its failed request."""
    keys: list[str] = []
    cause: Any
    for cause in chain_of(error):
        with contextlib.suppress(Exception):  # Most exceptions have no response.
            keys += find_keys(cause.response.request.headers)
    return mask_keys(text, keys)


def chain_of(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and all related exceptions whose text its message may repeat.

    These are its causes, its contexts (even suppressed ones) and the members of groups.
    """
    waiting = [error]
    seen = set[int]()
    while waiting and len(seen) < _MAX_CHAIN_LENGTH:
        current = waiting.pop()
        if id(current) not in seen:
            seen.add(id(current))
            yield current
            members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
            waiting += [
                other
                for other in (current.__context__, current.__cause__, *members)
                if other is not None
            ]


def location_of(error: BaseException) -> str:
    """Return the location in user code that raised an exception, or "" if it is unknown."""
    return _format_frame(_raising_frame(error))


def _mask_address(rest: str) -> str:
    """Mask the credentials in the part of a URL after the scheme."""
    address, mark, query = rest.partition("?")
    host, slash, path = address.partition("/")
    credentials, at, host = host.rpartition("@")
    if at:
        user, colon, _ = credentials.partition(":")
        host = f"{user}:***@{host}" if colon else f"***@{host}"
    return host + slash + path + mark + query


def _mask_parameter(found: re.Match[str]) -> str:
    return f"{found[1]}***" if _SECRET_NAME.search(found[1]) else found[0]


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and then its causes, from the outermost to the root cause."""
    seen: set[int] = set()
    current: BaseException | None = error
    while current is not None and id(current) not in seen and len(seen) < _MAX_CHAIN_LENGTH:
        seen.add(id(current))
        while isinstance(current, BaseExceptionGroup) and len(current.exceptions) == 1:
            current = current.exceptions[0]
        yield current
        cause = current.__cause__
        if cause is None and not current.__suppress_context__:
            cause = current.__context__
        current = None if cause is not None and type(cause).__name__ in _REMOTE else cause


def _one_line(error: BaseException, max_chars: int) -> str:
    if isinstance(error, BaseExceptionGroup):
        parts = [
            _one_line(exception, max_chars // 2)
            for exception in error.exceptions[:_MAX_GROUP_MEMBERS]
        ]
        more = len(error.exceptions) - len(parts)
        listed = [f"[{part}]" for part in parts]
        if more > 0:
            listed.append(f"and {more} more")
        message = _truncate(str(error.message), max_chars)
        return f"{type(error).__name__}: {message}: {', '.join(listed)}"
    # Truncate twice. Searching a long text for secrets is slow, but a secret that is truncated
    # before the search would not be recognized.
    message = _formatted(error, 0, traceback.TracebackException.format_exception_only)
    message = _truncate(message + _stderr_tail(error), 4 * max_chars)
    message = _truncate(masked(message, error), max_chars)
    location = location_of(error)
    return f"{message} ({location})" if location else message


def _formatted(
    error: BaseException,
    frames: int,
    lines: Callable[[traceback.TracebackException], Iterable[str]],
) -> str:
    trace = traceback.TracebackException.from_exception(error, limit=-frames, compact=True)
    _drop_package_frames(trace)
    return "".join(lines(trace)).strip()


def _stderr_tail(error: BaseException) -> str:
    """Return the end of a failed subprocess's standard error, or "" for other exceptions."""
    stderr = (
        error.stderr
        if isinstance(error, (subprocess.CalledProcessError, subprocess.TimeoutExpired))
        else None
    )
    text = stderr.decode(errors="replace") if isinstance(stderr, bytes) else str(stderr or "")
    return f" stderr: {text.strip()[-_MAX_STDERR_CHARS:]}" if text.strip() else ""


def at_work(coroutine: Any = None, thread: int | None = None) -> str:
    """Return the current location of a suspended coroutine or a thread in user code.

    The format is ``/app/steps.py:12 in load``. The result is "" if the location is unknown.
    """
    stack = None if thread is None else sys._current_frames().get(thread)
    if stack is not None:
        return _format_frame(_innermost(_frames(traceback.walk_stack(stack))[::-1]))
    frames: list[_Frame] = []
    while coroutine is not None:
        frame = getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)
        if frame is not None:
            frames += _frames([(frame, frame.f_lineno)])
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)
    return _format_frame(_innermost(frames))


def _frames(walked: Iterable[tuple[FrameType, int]]) -> list[_Frame]:
    return [_Frame(frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in walked]


def _raising_frame(error: BaseException) -> _Frame | None:
    frames = _frames(traceback.walk_tb(error.__traceback__))
    if type(error.__cause__).__name__ in _REMOTE:
        frames += [
            _Frame(file, int(line), name)
            for file, line, name in _REMOTE_FRAME.findall(str(error.__cause__))
        ]
    return _innermost(frames)


def _format_frame(frame: _Frame | None) -> str:
    return f"{frame.file}:{frame.line} in {frame.function}" if frame is not None else ""


def _innermost(frames: list[_Frame]) -> _Frame | None:
    """Return the innermost frame in user code, or else the innermost library frame."""
    external = [frame for frame in frames if not frame.file.startswith((_PACKAGE_DIR, "<frozen "))]
    own = [
        frame
        for frame in external
        if not frame.file.startswith(_LIBRARIES) and not _INSTALLED.search(frame.file)
    ]
    return next(reversed(own or external), None)


def _drop_package_frames(trace: traceback.TracebackException) -> None:
    """Remove AgentRaft's own frames from a traceback and from those of its causes."""
    waiting = [trace]
    while waiting:
        current = waiting.pop()
        external = [frame for frame in current.stack if not frame.filename.startswith(_PACKAGE_DIR)]
        if external:
            current.stack = traceback.StackSummary.from_list(external)
        waiting += [
            other
            for other in (current.__cause__, current.__context__, *(current.exceptions or ()))
            if other is not None
        ]


def _encodable(text: str) -> str:
    """Replace characters that cannot be encoded as UTF-8 with question marks."""
    return text.encode("utf-8", "replace").decode()


def _truncate(text: str, max_chars: int) -> str:
    return text if len(text) <= max_chars else text[: max_chars - 3] + "..."
