"""Intervals and timeouts for calls between actors, in seconds."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class BreakerTimings:
    """The intervals and timeouts of a client of the breaker actor."""

    # Successes are batched for this long, and a cache in use is refreshed this often.
    report_s: float = 0.1
    max_age_s: float = 0.5  # An attempt waits for the actor if the cache is older than this.
    wait_s: float = 2.0  # The longest wait for one reply, after which the cache is used.
    retry_s: float = 1.0  # A run that finds a half-open breaker retries after 1 to 2 times this.


@dataclass(frozen=True)
class Timings:
    """The intervals, timeouts and clock of one coordinator."""

    tick_s: float = 0.05
    others_poll_s: float = 1.0  # How often the leases of other coordinators are checked.
    # How long a submission waits at a full coordinator before the client is told to retry.
    capacity_wait_s: float = 1.0
    # A client that reads no notifications for this long is disconnected, and later submits its runs
    # again.
    max_silent_s: float = 60.0
    # A definition is rejected if no worker that must load it responds within this time.
    load_wait_s: float = 30.0
    stall_s: float = 10.0  # A peer with pending replies is pinged after this much silence.
    ping_s: float = 5.0  # A peer is considered lost if a ping takes longer than this.
    # The delays between checks of a lost peer. Later checks are one second apart.
    return_pauses_s: tuple[float, ...] = (0.05, 0.1, 0.2, 0.4, 0.8)
    disown_s: float = 1.0  # The timeout for cancelling requests at a worker before a takeover.
    rest_s: float = 0.5  # How long a worker is paused after it returns requests.
    # The pause doubles up to this limit for a worker that keeps failing while others are available.
    max_rest_s: float = 60.0
    clock: Callable[[], float] = time.monotonic
    breakers: BreakerTimings = field(default_factory=BreakerTimings)
