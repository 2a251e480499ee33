"""The removal of the current time from a prompt, so that a later execution recognizes it."""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime

_TIMESTAMP = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:?\d\d)?"
    r"|(?<!\d)(?P<unix>\d{10})(\.\d+|(\d{3}){0,3})(?!\d)"
)
_ROUNDING_S = 60  # A timestamp may omit its seconds.


def without_clock(text: str, since: float) -> str:
    """Remove the ISO 8601 and Unix times between `since` and now. Any other time is data."""

    def replacement(found: re.Match[str]) -> str:
        is_current = any(since - _ROUNDING_S <= at <= time.time() + 1 for at in _readings(found))
        return "" if is_current else found[0]

    return _TIMESTAMP.sub(replacement, text)


def _readings(found: re.Match[str]) -> list[float]:
    if found["unix"]:
        return [float(found["unix"])]
    try:
        moment = datetime.fromisoformat(found[0])
        return [moment.timestamp(), moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()]
    except (ValueError, OverflowError):
        return []
