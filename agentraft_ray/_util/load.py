"""The signs of load that make a batch run fewer rows at once."""

from __future__ import annotations

from typing import Literal

__all__ = ["LoadNotice", "is_near_timeout"]

LoadNotice = Literal["overload", "slow"]
"""A call was refused or has timed out, or it has succeeded near its timeout."""

_NEAR_TIMEOUT = 0.5


def is_near_timeout(seconds: float, timeout_s: float | None) -> bool:
    """Return True if a call has used more than half of its timeout."""
    return timeout_s is not None and seconds > _NEAR_TIMEOUT * timeout_s
