"""The limit on a reply's tokens, for requests that may raise it.

Each process learns the limits by itself. They are no part of a recorded call or a version, so no
replay depends on them. A loop must be an exact repetition, because long tables have similar rows. A
server's maximum comes from its error, because a table of models would be outdated.
"""

import re
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass

FIRST_TOKENS = 4_096
MAX_TOKENS = 128_000
_MIN_TOKENS = 256
_GROWTH = 4
_MIN_INCREASE = (_GROWTH - 1) * FIRST_TOKENS  # Small steps would pay for the prompt many times.
_RECENT_REPLIES = 16
_MAX_REMEMBERED = 1_024
_MIN_LOOP_CHARS = 200
_LATE_LOOP_CHARS = 2_000
_CUT_CHARS = 16  # The cut may split a character, and a server may close the reply's brackets.
_LIMIT_NAME = re.compile(
    r"(?i)max(?:imum)?[_ ]?(?:completion|output|new)?[_ ]?tokens|output tokens|in the completion"
)
_EXCESS = re.compile(r"(?i)too (?:large|high)|exceed|greater|at most|less |[<>]|range|maximum")
_NUMBER = re.compile(r"(?<![\w-])(\d{3,6})(?![\w-])( \(exclusive)?")
_CONTEXT = re.compile(r"(?i)(?:context (?:length|window|size)|max_model_len)\D{0,30}(\d{3,8})")


def rejects_output_limit(message: str) -> bool:
    """Return whether a server's error is about the value of the output limit."""
    return bool(_LIMIT_NAME.search(message) and _EXCESS.search(message))


def ends_in_loop(text: str) -> bool:
    """Return whether a cut-off text ends in a loop.

    A loop fills the last 2,000 characters, quarter or three quarters of the text, with white space
    or with at least three copies of one passage.
    """
    for start in (-_LATE_LOOP_CHARS, 3 * len(text) // 4, len(text) // 4):
        tail = text[start:-_CUT_CHARS]
        period = tail.find(tail[: 2 * len(tail) // 3], 1)
        is_periodic = period > 0 and tail[period:] == tail[:-period]
        if len(tail) >= _MIN_LOOP_CHARS and (is_periodic or tail.isspace()):
            return True
    return False


class RecentLimits:
    """The limits that the recent replies of each step or judge have needed.

    A reply that is cut off is paid for in vain, and a high limit reserves more of a budget. A key
    is kept only while one of its recent replies has needed more than the default.
    """

    def __init__(self) -> None:
        self._needed: dict[Hashable, deque[int]] = {}

    def first(self, key: Hashable, default: int) -> int:
        """Return the limit with which the next request starts."""
        return max(self._needed[key]) if key in self._needed else default

    def note(self, key: Hashable, default: int, limit: int, used: int) -> None:
        """Record that a reply has fitted into `limit` with `used` tokens, which is 0 if unknown."""
        while used and limit > default and used <= (lower := max(default, limit // _GROWTH)):
            limit = lower
        needed = self._needed.pop(key, None) or deque(maxlen=_RECENT_REPLIES)
        needed.append(limit)
        if max(needed) > default:
            self._needed[key] = needed
        if len(self._needed) > _MAX_REMEMBERED:
            del self._needed[next(iter(self._needed))]


@dataclass
class OutputLimit:
    """The search for a limit that holds the reply, and that the server accepts.

    Attributes:
        tokens: The limit of the next request.
        maximum: The highest limit that the server may accept.
        cut_off_at: The limit of the last reply that was cut off, or 0.
        prompt_tokens: The size of the prompt according to that reply.
    """

    tokens: int
    maximum: int = MAX_TOKENS
    cut_off_at: int = 0
    prompt_tokens: int = 0

    def grow(self, prompt_tokens: int) -> bool:
        """Raise the limit after a reply was cut off. Return False if it is at its maximum."""
        self.cut_off_at = self.tokens
        self.prompt_tokens = prompt_tokens
        self.tokens = min(max(_GROWTH * self.tokens, self.tokens + _MIN_INCREASE), self.maximum)
        return self.tokens > self.cut_off_at

    def lower(self, message: str, default: int) -> bool:
        """Lower the limit after a rejection. Return False if no lower limit can help.

        A remembered limit returns to `default`. Any other limit becomes the maximum that the
        server's message names, or else half the old limit.
        """
        if not self.cut_off_at and self.tokens > default:
            self.tokens = default  # Beside a longer prompt, the limit may not fit the context.
            return True
        if not self.cut_off_at and not rejects_output_limit(message):
            return False
        message = re.sub(r"(?<=\d),(?=\d{3})", "", message)
        if context := _CONTEXT.search(message):
            named = [int(context[1]) - self.prompt_tokens]
        else:
            named = [int(number) - bool(is_open) for number, is_open in _NUMBER.findall(message)]
        lower = [number for number in named if number < self.tokens]
        self.tokens = self.maximum = max([self.tokens // 2, *lower])
        return self.tokens > self.cut_off_at and self.tokens >= _MIN_TOKENS
