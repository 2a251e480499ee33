"""The intervals and time-outs of calls between actors. Seconds; tests use quicker ones."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field

__all__ = ["BreakerTimings", "Timings"]


@dataclass(frozen=True, slots=True)
class BreakerTimings:
    """The intervals and timeouts of a client of the breaker actor."""

    # Successes are batched for this long, and a cache in use is refreshed this often.
    report_s: float = 0.1
    max_age_s: float = 0.5  # an attempt waits for the actor if the cache is older
    wait_s: float = 2.0  # the longest wait for one reply, after which the cache is used
    retry_s: float = 1.0  # a run that finds a half-open scope retries after 1 to 2 times this


@dataclass(frozen=True)
class Timings:
    """The times of one coordinator, and the clock by which silence is measured."""

    tick_s: float = 0.05
    others_poll_s: float = 1.0  # the leases of the other coordinators are looked at
    # A submission to a full coordinator is answered at the latest, to be made again.
    room_wait_s: float = 1.0
    # A client that reads no notifications for this long is disconnected, and later submits its runs
    # again.
    max_silent_s: float = 60.0
    # A definition is refused if none of the workers that must load it answers for so long.
    load_wait_s: float = 30.0
    stall_s: float = 10.0  # a peer that owes replies and is silent for this long is pinged
    ping_s: float = 5.0  # a ping without an answer for so long: the peer is lost
    # Between checks for a lost peer, then every second.
    return_pauses_s: tuple[float, ...] = (0.05, 0.1, 0.2, 0.4, 0.8)
    disown_s: float = 1.0  # to tell a worker whose requests to forget, before runs are taken over
    rest_s: float = 0.5  # a worker that returns requests gets none for so long
    # The same for one that cannot do them, while others can: twice as long each time.
    max_rest_s: float = 60.0
    clock: Callable[[], float] = time.monotonic
    breakers: BreakerTimings = field(default_factory=BreakerTimings)
