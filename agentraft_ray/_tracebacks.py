"""Exceptions as texts that a log can hold: the message, where it was raised and what caused it;
bounded, and without keys in URLs.
"""

from __future__ import annotations

import re
import subprocess
import sys
import sysconfig
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

__all__ = ["at_work", "brief", "chain_of", "described", "place_of", "text_of", "without_secrets"]

DESCRIPTION_CHARS_MAX = 2_000
TRACEBACK_CHARS_MAX = 2_000
_BRIEF_CHARS_MAX = 500
_CAUSES_MAX = 3
_CHAIN_MAX = 100
_GROUP_MAX = 3  # exceptions of one group that are listed
_SEARCHED_CHARS_MAX = 40_000
_LAST_WORDS_CHARS_MAX = 500
_FRAMES_MAX = 8  # of one exception, the innermost ones

_OURS = str(Path(__file__).parent)
_LIBRARIES = (sysconfig.get_path("stdlib"), "<frozen ")
_INSTALLED = re.compile(r"[/\\](site|dist)-packages[/\\]")
# What a process pool puts in the place of a traceback that cannot travel.
_REMOTE = frozenset({"_RemoteTraceback", "RemoteTraceback"})
_REMOTE_FRAME = re.compile(r'^ *File "([^"\n]+)", line (\d+), in (.+)$', re.MULTILINE)

_URL = re.compile(r"\b([A-Za-z][A-Za-z0-9+.-]{1,30}://)([^\s\"'<>]+)")
_SECRET_NAME = re.compile(r"pass|pwd|key|token|secret|sig|auth|credential", re.IGNORECASE)
_BEARER = re.compile(r"\b(Bearer|Basic) +[A-Za-z0-9._~+/=-]{8,}")

_Frame = tuple[str, int, str]  # file, line, function


def described(error: BaseException, max_chars: int = DESCRIPTION_CHARS_MAX) -> str:
    """Class and message of an exception, the place in the user's code that raised it, and what
    caused it.

    ``KeyError: 'total' (/app/steps.py:12 in load); caused by ...``. A group with one exception is
    shown as that one.
    """
    max_message_chars = max_chars // 2  # its place and what caused it need room, too
    causes = list(_causes(error))
    causes = [*causes[:_CAUSES_MAX], *causes[_CAUSES_MAX:][-1:]]  # the first cause of all says most
    parts = [_one_line(one, max_message_chars) for one in causes]
    return _cut(_plain("; caused by ".join(parts)), max_chars)


def brief(problem: BaseException, max_chars: int = _BRIEF_CHARS_MAX) -> str:
    """Class and message of an exception in one bounded line."""
    text = " ".join(str(problem).split())
    return f"{type(problem).__name__}: {text}"[:max_chars] if text else type(problem).__name__


def text_of(error: BaseException) -> str:
    """The traceback as Python prints it, without frames of this package; of a long one the begin
    and the end.
    """
    trace = traceback.TracebackException.from_exception(error, limit=-_FRAMES_MAX, compact=True)
    _leave_us_out(trace)
    text = _plain("".join(trace.format()).strip())
    if len(text) > _SEARCHED_CHARS_MAX:  # looking for secrets takes its time
        text = text[: _SEARCHED_CHARS_MAX // 2] + text[-_SEARCHED_CHARS_MAX // 2 :]
    text = without_secrets(text)
    if len(text) <= TRACEBACK_CHARS_MAX:
        return text
    head = TRACEBACK_CHARS_MAX // 4
    return f"{text[:head]}\n[...]\n{text[head + 7 - TRACEBACK_CHARS_MAX :]}"


def without_secrets(text: str) -> str:
    """`text` without what its URLs hold of passwords, keys and tokens, and without those of its
    HTTP headers.
    """
    return _BEARER.sub(r"\1 ***", _URL.sub(lambda found: found[1] + _address(found[2]), text))


def chain_of(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and all others whose text it may repeat: its causes, the members of
    groups, and even suppressed contexts.
    """
    waiting, seen = [error], set[int]()
    while waiting and len(seen) < _CHAIN_MAX:
        one = waiting.pop()
        if id(one) not in seen:
            seen.add(id(one))
            yield one
            members = one.exceptions if isinstance(one, BaseExceptionGroup) else ()
            waiting += [
                other for other in (one.__context__, one.__cause__, *members) if other is not None
            ]


def place_of(error: BaseException) -> str:
    """Return the place in the user's code that raised an exception, or "" if it is unknown."""
    return _written(_place(error))


def _address(rest: str) -> str:
    """What follows the scheme of a URL."""
    address, mark, query = rest.partition("?")
    host, slash, path = address.partition("/")
    credentials, at, host = host.rpartition("@")
    if at:
        user, colon, _ = credentials.partition(":")
        host = f"{user}:***@{host}" if colon else f"***@{host}"
    return host + slash + path + mark + "&".join(map(_parameter, query.split("&")))


def _parameter(text: str) -> str:
    name, equals, _ = text.partition("=")
    return f"{name}=***" if equals and _SECRET_NAME.search(name) else text


def _causes(error: BaseException) -> Iterator[BaseException]:
    """The exception and what led to it, the last one first."""
    seen: set[int] = set()
    following: BaseException | None = error
    while following is not None and id(following) not in seen and len(seen) < _CHAIN_MAX:
        seen.add(id(following))
        while isinstance(following, BaseExceptionGroup) and len(following.exceptions) == 1:
            following = following.exceptions[0]
        yield following
        cause = following.__cause__
        if cause is None and not following.__suppress_context__:
            cause = following.__context__
        following = None if cause is not None and type(cause).__name__ in _REMOTE else cause


def _one_line(error: BaseException, max_chars: int) -> str:
    if isinstance(error, BaseExceptionGroup):
        parts = [_one_line(one, max_chars // 2) for one in error.exceptions[:_GROUP_MAX]]
        more = len(error.exceptions) - len(parts)
        return f"{type(error).__name__}: {_cut(str(error.message), max_chars)}: " + ", ".join(
            [*(f"[{part}]" for part in parts), *[f"and {more} more"] * (more > 0)]
        )
    # Cut twice: looking for secrets takes its time, and one that is cut in two is not found.
    message = _cut(
        "".join(traceback.format_exception_only(error)).strip() + _last_words(error), 4 * max_chars
    )
    message = _cut(without_secrets(message), max_chars)
    place = place_of(error)
    return f"{message} ({place})" if place else message


def _last_words(error: BaseException) -> str:
    """What a program that was called wrote to its standard error before it failed: the end of it,
    which says why.
    """
    said = (
        error.stderr
        if isinstance(error, (subprocess.CalledProcessError, subprocess.TimeoutExpired))
        else None
    )
    text = said.decode(errors="replace") if isinstance(said, bytes) else str(said or "")
    return f" It said: {text.strip()[-_LAST_WORDS_CHARS_MAX:]}" if text.strip() else ""


def at_work(coroutine: Any = None, thread: int | None = None) -> str:
    """Where a suspended coroutine or a thread is now, in the user's code:
    ``/app/steps.py:12 in load``; "" if unknown.
    """
    stack = None if thread is None else sys._current_frames().get(thread)
    if stack is not None:
        return _written(_innermost(_frames(traceback.walk_stack(stack))[::-1]))
    frames: list[_Frame] = []
    while coroutine is not None:
        frame = getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)
        if frame is not None:
            frames += _frames([(frame, frame.f_lineno)])
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)
    return _written(_innermost(frames))


def _frames(walked: Iterable[tuple[FrameType, int]]) -> list[_Frame]:
    return [(frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in walked]


def _place(error: BaseException) -> _Frame | None:
    frames = _frames(traceback.walk_tb(error.__traceback__))
    if type(error.__cause__).__name__ in _REMOTE:
        frames += [
            (file, int(line), name)
            for file, line, name in _REMOTE_FRAME.findall(str(error.__cause__))
        ]
    return _innermost(frames)


def _written(place: _Frame | None) -> str:
    return f"{place[0]}:{place[1]} in {place[2]}" if place is not None else ""


def _innermost(frames: list[_Frame]) -> _Frame | None:
    """The innermost frame in the user's own code, else the innermost one of a library that it
    called.
    """
    theirs = [frame for frame in frames if not frame[0].startswith((_OURS, "<frozen "))]
    own = [
        frame
        for frame in theirs
        if not frame[0].startswith(_LIBRARIES) and not _INSTALLED.search(frame[0])
    ]
    return next(reversed(own or theirs), None)


def _leave_us_out(trace: traceback.TracebackException) -> None:
    """Drop the frames in which this package calls the user's code, here and in all that led to it."""
    waiting = [trace]
    while waiting:
        one = waiting.pop()
        theirs = [frame for frame in one.stack if not frame.filename.startswith(_OURS)]
        if theirs:
            one.stack = traceback.StackSummary.from_list(theirs)
        waiting += [
            other
            for other in (one.__cause__, one.__context__, *(one.exceptions or ()))
            if other is not None
        ]


def _plain(text: str) -> str:
    """`text` as every log can hold it: what cannot be encoded becomes question marks."""
    return text.encode("utf-8", "replace").decode()


def _cut(text: str, max_chars: int) -> str:
    return text if len(text) <= max_chars else text[: max_chars - 3] + "..."
