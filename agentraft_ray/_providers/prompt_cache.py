"""Marks the starts that requests share, so that the provider reads them from its prompt cache.

A write to the cache costs a quarter more than ordinary input, and a read costs a tenth. A start is
therefore marked only after two earlier requests have had it. Marks are added just before a request
is sent, so they count for no version and no recorded call.

The memory holds only hashes, so it reveals no row. Processes do not coordinate, because two
unmarked requests in each cost less than a message for every request. Prompts are never reordered or
padded, and the requests of agent frameworks are not changed.
"""

import asyncio
import bisect
import contextlib
import itertools
import re
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from agentraft_ray._files.media_types import Attachment
from agentraft_ray._providers.models import CacheMark
from agentraft_ray._util.model_waits import around_model_waits
from agentraft_ray._util.throttled_log import warn_once

_Part = str | Attachment

MIN_REQUESTS = 2
MIN_CHARS = 2_000  # No provider caches fewer than 512 tokens. A file counts as this many.
_MAX_MARKS = 4  # The limit of every provider.
_MAX_WAIT_S = 5.0  # An entry can be read once the provider has begun its reply.
_PERIOD_S = 150.0  # Two periods are remembered, and the shortest cache lasts five minutes.
_MAX_STARTS = 50_000  # in one period
_MAX_MISSES = 3  # A cache that needs no marks can miss too.
_MARK_FIELDS = frozenset({"cache_control", "cachePoint", "prompt_cache_options"})
# Whole lines that are not blank, because providers reject blank blocks. Short lines are joined,
# which limits the hashes of a prompt to one for 80 characters.
_PIECE = re.compile(r"\s*\S.{0,80}[^\n]*(?:\s*\Z|\n)", re.DOTALL)


def controls_caching(options: object) -> bool:
    """Return whether the user's options, at any depth, have a field that replaces our marks."""
    if isinstance(options, dict):
        return not _MARK_FIELDS.isdisjoint(options) or controls_caching(list(options.values()))
    return isinstance(options, list) and any(map(controls_caching, options))


def hash_starts(parts: Iterable[Hashable]) -> Iterator[int]:
    """Yield the hashes of ever longer starts of a prompt that a provider may cache.

    Each part is text, or else stands for a file. A start ends after a file, or after each
    `MIN_CHARS` characters.
    """
    key = 0
    text = ""
    for part in parts:
        if not isinstance(part, str):
            key = hash((key, text, part))
            text = ""
            yield key
            continue
        text += part
        for end in range(MIN_CHARS, len(text) + 1, MIN_CHARS):
            key = hash((key, text[end - MIN_CHARS : end]))
            yield key
        text = text[len(text) - len(text) % MIN_CHARS :]


@dataclass
class _Write:
    """The first request with a mark, which stores the start in the provider's cache."""

    started_at: float
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    has_failed: bool = False


@dataclass
class _Period:
    """The number of requests and the write of each start, by its hash."""

    number: int
    requests: Counter[int] = field(default_factory=Counter)
    writes: dict[int, _Write] = field(default_factory=dict)


class RecentStarts:
    """The hashes of the starts of the prompts that one event loop has recently sent."""

    def __init__(self) -> None:
        self._current = _Period(0)
        self._previous = _Period(0)

    def __len__(self) -> int:
        return len(self._current.requests) + len(self._previous.requests)

    def current(self) -> _Period:
        """Return the period in which to record a request, and forget the periods that are over."""
        number = int(time.monotonic() // _PERIOD_S)
        if number > self._current.number + 1:
            self._current = _Period(number)
            self._previous = _Period(number)
        elif number > self._current.number or len(self._current.requests) > _MAX_STARTS:
            self._previous = self._current
            self._current = _Period(number)
        return self._current

    def is_repeated(self, key: int) -> bool:
        """Return whether enough requests have had a start to justify a write."""
        return self._current.requests[key] + self._previous.requests[key] >= MIN_REQUESTS

    def writes_among(self, keys: Sequence[int]) -> dict[int, _Write]:
        """Return the writes of these starts that have not failed, by their index in `keys`."""
        return {
            keys.index(key): period.writes[key]
            for period in (self._previous, self._current)
            for key in period.writes.keys() & keys
            if not period.writes[key].has_failed
        }


class PromptMarks:
    """The marks of one request. Use it as a context manager around all tries of the request.

    Args:
        recent: The starts of earlier requests.
        scope: The model and the output format. Requests of different scopes share nothing.
        system: The system prompt.
        user: The user's message.
    """

    def __init__(
        self, recent: RecentStarts, scope: str, system: str, user: str | Sequence[_Part]
    ) -> None:
        self._recent = recent
        self._scope = scope
        self._parts = _parts_of(system, user)
        self._keys: list[int] = []  # The hash of each start, shortest first.
        self._chars: list[int] = []  # The length of each start.
        self._counted_in: _Period | None = None
        self._write: _Write | None = None

    def __enter__(self) -> PromptMarks:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None and self._counted_in is not None:
            # The repetitions of one request during an outage are no reason for a write.
            self._counted_in.requests.subtract(self._keys)
        if self._write is not None:
            self._write.has_failed = kind is not None
            self._write.ended.set()

    async def choose(self, max_wait_s: float) -> tuple[CacheMark, ...]:
        """Return the marks, after a short wait for any request that is writing their start."""
        if sum(map(_length, self._parts)) < MIN_CHARS:
            return ()
        self._hash_starts()
        deadline = time.monotonic() + min(max_wait_s, _MAX_WAIT_S)
        while True:
            period = self._recent.current()
            writes = self._recent.writes_among(self._keys)
            if not await _waited_for_one(list(writes.values()), deadline):
                break
        # A start is repeated at least as often as any longer one.
        shared = bisect.bisect(self._keys, False, key=lambda it: not self._recent.is_repeated(it))
        cached_chars = self._chars[max(writes)] if writes else 0
        if shared and self._chars[shared - 1] - cached_chars >= MIN_CHARS:
            writes[shared - 1] = self._write = _Write(time.monotonic())
        period.requests.update(self._keys)
        self._counted_in = period
        kept = sorted(writes)[-_MAX_MARKS:]
        for index in kept:
            period.writes[self._keys[index]] = writes[index]
        return tuple(self._mark_at(self._chars[index]) for index in kept)

    def _hash_starts(self) -> None:
        key = hash(self._scope)
        lengths: list[int] = []
        for number, part in enumerate(self._parts):
            if isinstance(part, Attachment):
                pieces: Sequence[str | bytes] = [part.data]
                lengths.append(MIN_CHARS)
            else:
                pieces = _PIECE.findall(part) if part.strip() else []
                lengths += map(len, pieces)
            for piece in pieces:
                key = hash((key, number, piece))
                self._keys.append(key)
        self._chars = list(itertools.accumulate(lengths))

    def _mark_at(self, chars: int) -> CacheMark:
        ends = list(itertools.accumulate(map(_length, self._parts)))
        part = bisect.bisect_left(ends, chars)
        return CacheMark(part, chars - (ends[part - 1] if part else 0))


class UnmarkedRequests:
    """The requests to gateways for whose models no form of mark is known.

    Many such models cache by themselves, so only their replies show whether marks are missing.
    """

    def __init__(self) -> None:
        self._answered: set[tuple[str, int]] = set()
        self._misses = Counter[str]()
        self._settled: set[str] = (
            set()
        )  # The endpoints that have read a cache, or caused a warning.

    def watch(
        self, endpoint: str, system: str, user: str | Sequence[_Part]
    ) -> Callable[[int], None] | None:
        """Return the function to call with the cached tokens of a request's reply, or None."""
        starts = hash_starts(_parts_of(system, user))
        if endpoint in self._settled or (start := next(starts, None)) is None:
            return None
        may_be_cached = (endpoint, start) in self._answered

        def note_reads(cached_tokens: int) -> None:
            if len(self._answered) >= _MAX_STARTS:
                self._answered.clear()
            self._answered.add((endpoint, start))
            self._misses[endpoint] += may_be_cached
            if cached_tokens:
                self._settled.add(endpoint)
            elif self._misses[endpoint] >= _MAX_MISSES and endpoint not in self._settled:
                self._settled.add(endpoint)
                warn_once(
                    "%s reports no reads from a prompt cache, although its requests share a long "
                    "start, and AgentRaft knows no marks for this model. If you pay for tokens, "
                    "let the gateway add marks, or call Claude as anthropic: or bedrock:.",
                    endpoint,
                )

        return note_reads


async def _waited_for_one(writes: Sequence[_Write], deadline: float) -> bool:
    """Wait for the first write that may not be readable yet. Return False if there is none."""
    for write in writes:
        left_s = min(deadline, write.started_at + _MAX_WAIT_S) - time.monotonic()
        if left_s > 0 and not write.ended.is_set():
            with around_model_waits.get()(), contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await write.ended.wait()
            return True
    return False


def _parts_of(system: str, user: str | Sequence[_Part]) -> list[_Part]:
    return [system, user] if isinstance(user, str) else [system, *user]


def _length(part: _Part) -> int:
    if isinstance(part, Attachment):
        return MIN_CHARS
    return 0 if part.isspace() else len(part)


def split_at(marks: Sequence[CacheMark], number: int, part: _Part) -> Iterator[tuple[_Part, bool]]:
    """Yield the blocks of the part with this number, and whether a mark follows each block."""
    ends = [mark.end for mark in marks if mark.part == number]
    if isinstance(part, Attachment) or not ends:
        yield part, bool(ends)
        return
    for start, end in itertools.pairwise([0, *ends]):
        yield part[start:end], True
    if rest := part[ends[-1] :]:
        yield rest, False


def marked_blocks(
    content: str | Sequence[_Part],
    marks: Sequence[CacheMark],
    block_of: Callable[[_Part], dict[str, Any]],
    fields: dict[str, Any],
    *,
    is_system: bool = False,
) -> str | list[dict[str, Any]]:
    """Return a message's content with `fields` in each marked block. Unmarked text stays text."""
    first = 0 if is_system else 1
    if isinstance(content, str) and all(mark.part != first for mark in marks):
        return content
    parts = [content] if isinstance(content, str) else content
    return [
        block_of(piece) | fields if is_marked else block_of(piece)
        for number, part in enumerate(parts, first)
        for piece, is_marked in split_at(marks, number, part)
    ]
