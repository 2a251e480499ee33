"""A plain circuit breaker that counts consecutive failures."""

import time
from collections.abc import Callable
from enum import Enum

from agentraft_ray._util.display import format_count
from agentraft_ray.errors import CircuitBreakerOpen, InvalidConfig


class BreakerState(str, Enum):
    """The state of a circuit breaker.

    CLOSED allows all work, OPEN rejects all work, and HALF_OPEN allows work to test for recovery.
    """

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half_open"


class CircuitBreaker:
    """A circuit breaker that opens after a number of consecutive failures.

    After the cooldown, the breaker is half-open and allows all work. A success then closes it, and
    a failure opens it again. It does not distinguish between runs, and it is not thread-safe.

    Args:
        failure_threshold: The number of consecutive failures that opens the breaker.
        cooldown_seconds: How long the breaker stays open. With 0, it is half-open immediately.
        clock: A monotonic clock that returns seconds.

    Raises:
        InvalidConfig: `failure_threshold` is less than 1, or `cooldown_seconds` is negative.

    Examples:
        >>> breaker = CircuitBreaker(failure_threshold=1, cooldown_seconds=0)
        >>> breaker.record_failure(); breaker.state
        <BreakerState.HALF_OPEN: 'half_open'>
    """

    def __init__(
        self,
        *,
        failure_threshold: int = 5,
        cooldown_seconds: float = 30.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        if failure_threshold < 1:
            raise InvalidConfig(f"failure_threshold must be at least 1, got {failure_threshold}.")
        if cooldown_seconds < 0:
            raise InvalidConfig(f"cooldown_seconds must not be negative, got {cooldown_seconds}.")
        self.failure_threshold = failure_threshold
        self.cooldown_seconds = cooldown_seconds
        self._clock = clock
        self._failures = 0
        self._opened_at: float | None = None

    @property
    def state(self) -> BreakerState:
        """The current state. An open breaker becomes half-open when its cooldown has passed."""
        if self._opened_at is None:
            return BreakerState.CLOSED
        return (
            BreakerState.OPEN if self._remaining_s(self._opened_at) > 0 else BreakerState.HALF_OPEN
        )

    @property
    def consecutive_failures(self) -> int:
        """The number of failures since the last success."""
        return self._failures

    def check(self) -> None:
        """Check that work may start.

        Raises:
            CircuitBreakerOpen: The breaker is open. `retry_after_s` is the remaining cooldown.
        """
        if self._opened_at is not None and (wait_s := self._remaining_s(self._opened_at)) > 0:
            failures = format_count(self._failures, "consecutive failure")
            raise CircuitBreakerOpen(
                f"the circuit breaker is open after {failures}. Try again in {wait_s:.1f} s.",
                scope="",
                retry_after_s=wait_s,
            )

    def record_success(self) -> None:
        """Close the breaker and reset its failure count."""
        self._failures = 0
        self._opened_at = None

    def record_failure(self) -> None:
        """Count a failure, and open the breaker if the threshold is reached.

        A failure while the breaker is open or half-open restarts the cooldown.
        """
        self._failures += 1
        if self._failures >= self.failure_threshold or self._opened_at is not None:
            self._opened_at = self._clock()

    def _remaining_s(self, opened_at: float) -> float:
        return opened_at + self.cooldown_seconds - self._clock()
