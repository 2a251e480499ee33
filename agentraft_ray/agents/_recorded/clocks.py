"""The removal of the current time from a prompt, so that a later execution recognizes it."""

import re
import time
from datetime import UTC, datetime

_TIMESTAMP = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:?\d\d)?"
    r"|(?<!\d)(?P<unix>\d{10})(\.\d+|(\d{3}){0,3})(?!\d)"
)
_DAY_S = 86_400  # More than the offset of any time zone.
_ROUNDING_S = 60  # A timestamp may omit its seconds.


def without_clock(text: str, since: float) -> str:
    """Remove the ISO 8601 and Unix times between `since` and now. Any other time is data."""

    def replacement(found: re.Match[str]) -> str:
        is_current = any(since - _ROUNDING_S <= at <= time.time() + 1 for at in _readings(found))
        return "" if is_current else found[0]

    # The pattern is slow on long texts, so first look for the leading digits of a current time.
    first = int(since) - _DAY_S
    last = int(time.time()) + _DAY_S
    starts = [
        f"{year}-" for year in range(time.gmtime(first).tm_year, time.gmtime(last).tm_year + 1)
    ]
    starts += map(str, range(first // 10**6, last // 10**6 + 1))
    return _TIMESTAMP.sub(replacement, text) if any(start in text for start in starts) else text


def _readings(found: re.Match[str]) -> list[float]:
    if found["unix"]:
        return [float(found["unix"])]
    try:
        moment = datetime.fromisoformat(found[0])
        return [moment.timestamp(), moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()]
    except ValueError, OverflowError:
        return []
