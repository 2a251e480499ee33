"""Warnings about conditions that can occur thousands of times a second."""

import functools
import logging
import math
import threading
import time

_log = logging.getLogger("agentraft_ray")
_INTERVAL_S = 60.0
_warning = threading.RLock()


class ThrottledWarning:
    """A warning that is logged at most once a minute."""

    def __init__(self) -> None:
        self._next_at = -math.inf

    def log(self, message: str, *arguments: object) -> None:
        """Log `message % arguments`, unless this warning was logged recently."""
        now = time.monotonic()
        if now >= self._next_at:
            self._next_at = now + _INTERVAL_S
            _log.warning(message, *arguments)


def warn_once(message: str, *arguments: str) -> None:
    """Log `message % arguments`, unless this process has already logged that warning."""
    with _warning:
        _log_once(message, *arguments)


@functools.lru_cache(maxsize=1024)
def _log_once(message: str, *arguments: str) -> None:
    _log.warning(message, *arguments)
