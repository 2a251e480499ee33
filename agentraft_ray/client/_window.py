"""The limit on the runs that one `map` call has in progress."""

from __future__ import annotations

from agentraft_ray._throttled_log import ThrottledWarning
from agentraft_ray.errors import InvalidConfig

__all__ = ["SubmissionWindow"]

_DEFAULT_SIZE = 1_000


class SubmissionWindow:
    """A limit of `max_concurrency` runs. None selects the default limit, and logs a warning when that is reached.

    Raises:
        InvalidConfig: `max_concurrency` is less than 1.
    """

    def __init__(self, max_concurrency: int | None) -> None:
        if max_concurrency is not None and max_concurrency < 1:
            raise InvalidConfig(f"max_concurrency must be at least 1, got {max_concurrency}.")
        self._size = max_concurrency or _DEFAULT_SIZE
        self._warning = ThrottledWarning() if max_concurrency is None else None

    def has_capacity(self, in_progress: int) -> bool:
        """Return True if another run may start."""
        if in_progress >= self._size and self._warning is not None:
            self._warning.log("map has reached its default limit of %d runs at a time. Set max_concurrency= to change it.", self._size)
        return in_progress < self._size
