"""The rate limiter: it decides when a request may start under a set of named limits.

One instance serves a process, one serves a cluster, and each verifier endpoint has one for its
connections.

Without `rate_limits`, the requests per minute are bounded by the concurrency of runs and judges,
and fall when a provider answers with status 429.
"""

import asyncio
import heapq
import itertools
import math
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from agentraft_ray.limits import RateLimit

WINDOW_S = 60.0
MAX_TRANSIT_S = 5.0
"""The longest assumed delay between granting a request and the server counting it."""

# Bursts are limited, because providers also enforce a limit per minute over shorter periods.
_BURST_S = 1.0
_ESTIMATE_SAMPLES = 32


class Priority(IntEnum):
    """The order in which waiting requests start. Verdicts come first, because they finish steps."""

    IMMEDIATE = 0  # the request cannot wait or has already started, so it is only counted
    CONTINUATION = 1  # An additional request from a call that already holds a slot.
    VERDICT = 2
    CALL = 3
    BATCH_VERDICT = 4
    BATCH_CALL = 5


class LimitClaim(NamedTuple):
    """A named rate limit that a request counts against.

    If `needs_slot` is False, the request counts only toward requests per minute, not toward
    concurrency or tokens.
    """

    name: str
    limit: RateLimit
    needs_slot: bool = True


class LimitDemand(NamedTuple):
    """All the rate limits that one request counts against. It starts when all of them allow it.

    Attributes:
        tokens: An upper bound on its tokens, or None to estimate them from earlier requests.
        prompt_tokens: The size of its prompt. Only the rest is estimated from earlier requests.
        is_top_up: Whether it only adds `tokens` to a request that was granted without its size.
    """

    claims: tuple[LimitClaim, ...]
    priority: Priority
    tokens: int | None = None
    prompt_tokens: int = 0
    is_top_up: bool = False

    def counts_tokens(self, claim: LimitClaim) -> bool:
        """Return True if the request's tokens count against a limit."""
        return claim.needs_slot or self.is_top_up


@dataclass(eq=False, slots=True)
class _Entry:
    """A granted request in the sliding window of one rate limit."""

    requests: int
    tokens: int
    is_expired: bool = False


@dataclass(eq=False, slots=True)
class Reservation:
    """A queued or granted request. Pass it to `RateLimiter.release` exactly once."""

    demand: LimitDemand
    on_grant: Callable[[], None]
    number: int
    entries: list[_Entry] = field(default_factory=list)  # one per claim, after the grant


class _Usage:
    """The recent requests under one rate limit. Times come from the event loop's clock."""

    def __init__(self) -> None:
        self.in_flight = 0
        self._requests = 0
        self._tokens = 0
        # A heap by expiry time. An entry may appear twice, and expires at the earlier time.
        self._expiries: list[tuple[float, int, _Entry]] = []
        self._numbers = itertools.count()
        self._next_request_at = -math.inf
        self._next_tokens_at = -math.inf
        self._samples: deque[int] = deque(maxlen=_ESTIMATE_SAMPLES)

    def ready_at(self, claim: LimitClaim, demand: LimitDemand, now: float) -> float:
        """Return the earliest time at which this limit lets the request start.

        Return infinity if another request must finish first.
        """
        self._expire(now)
        limit = claim.limit
        times = [now]
        if limit.requests_per_minute is not None and not demand.is_top_up:
            times.append(self._next_request_at)
            if self._requests >= limit.requests_per_minute:
                times.append(self._expiries[0][0])
        if (
            claim.needs_slot
            and limit.max_concurrency is not None
            and self.in_flight >= limit.max_concurrency
        ):
            return math.inf
        if demand.counts_tokens(claim) and limit.tokens_per_minute is not None:
            if demand.tokens is None and not self._samples and self.in_flight:
                # There is no token estimate until the first response arrives, so wait for it.
                return math.inf
            if self._tokens and self._tokens + self._estimate(demand) > limit.tokens_per_minute:
                times.append(self._expiries[0][0])
            # Pace batch requests, because a burst would use up the tokens of a whole minute.
            if demand.priority >= Priority.BATCH_VERDICT:
                times.append(self._next_tokens_at)
        return max(times)

    def start(self, claim: LimitClaim, demand: LimitDemand, now: float) -> _Entry:
        """Count a request that starts now."""
        self._expire(now)
        tokens = self._estimate(demand) if demand.counts_tokens(claim) else 0
        limit = claim.limit
        entry = _Entry(int(not demand.is_top_up), tokens)
        self.in_flight += claim.needs_slot
        self._add(entry, now + MAX_TRANSIT_S + WINDOW_S)
        if limit.requests_per_minute is not None and entry.requests:
            self._next_request_at = (
                max(self._next_request_at, now - _BURST_S) + WINDOW_S / limit.requests_per_minute
            )
        self._next_tokens_at = max(self._next_tokens_at, now - _BURST_S)
        self._pace_tokens(limit, entry.tokens)
        return entry

    def finish(
        self, claim: LimitClaim, demand: LimitDemand, entry: _Entry, tokens: int | None, now: float
    ) -> None:
        """Free a request's slot, and replace its token estimate with the actual usage."""
        self.in_flight -= claim.needs_slot
        if tokens is None:
            return
        if not demand.counts_tokens(claim):
            tokens = 0
        elif demand.tokens is None:
            self._samples.append(max(0, tokens - demand.prompt_tokens))
        self._pace_tokens(claim.limit, tokens - entry.tokens)
        if entry.is_expired:
            self._add(_Entry(0, max(0, tokens - entry.tokens)), now + WINDOW_S)
            return
        self._tokens += tokens - entry.tokens
        entry.tokens = tokens
        heapq.heappush(self._expiries, (now + WINDOW_S, next(self._numbers), entry))

    def _estimate(self, demand: LimitDemand) -> int:
        return (
            demand.prompt_tokens + math.ceil(sum(self._samples) / max(1, len(self._samples)))
            if demand.tokens is None
            else demand.tokens
        )

    def _pace_tokens(self, limit: RateLimit, tokens: int) -> None:
        if limit.tokens_per_minute is not None:
            self._next_tokens_at += WINDOW_S * tokens / limit.tokens_per_minute

    def _add(self, entry: _Entry, expires_at: float) -> None:
        self._requests += entry.requests
        self._tokens += entry.tokens
        heapq.heappush(self._expiries, (expires_at, next(self._numbers), entry))

    def _expire(self, now: float) -> None:
        while self._expiries and self._expiries[0][0] <= now:
            entry = heapq.heappop(self._expiries)[2]
            if not entry.is_expired:
                entry.is_expired = True
                self._requests -= entry.requests
                self._tokens -= entry.tokens


class RateLimiter:
    """The queue and the usage of any number of named limits. It belongs to one event loop.

    Requests start in order of priority, and then of arrival. A request that must wait delays later
    requests only under the limits that it is waiting for. Limits with the same name share their
    usage, but each request supplies its own values for the limits.

    Attributes:
        overrides: Limits that replace the values supplied by requests, by name. A change applies
            from the next request or release.
    """

    def __init__(self) -> None:
        self.overrides: dict[str, RateLimit] = {}
        self._usage: defaultdict[str, _Usage] = defaultdict(_Usage)
        self._queues: dict[
            tuple[Priority, tuple[LimitClaim, ...]], OrderedDict[Reservation, None]
        ] = {}
        self._numbers = itertools.count()
        self._requested: set[str] = set()
        self._paused_until = -math.inf
        self._timer: asyncio.TimerHandle | None = None

    def request(self, demand: LimitDemand, on_grant: Callable[[], None]) -> Reservation:
        """Queue a request. `on_grant` is called when it may start, possibly before this returns."""
        reservation = Reservation(demand, on_grant, next(self._numbers))
        self._requested.update(claim.name for claim in demand.claims)
        self._queues.setdefault((demand.priority, demand.claims), OrderedDict())[reservation] = None
        self._dispatch()
        return reservation

    def release(self, reservation: Reservation, tokens: int | None = None) -> None:
        """Finish or cancel a request. `tokens` is its usage, or None if unknown."""
        demand = reservation.demand
        now = asyncio.get_running_loop().time()
        if reservation.entries:
            for claim, entry in zip(demand.claims, reservation.entries, strict=True):
                self._usage[claim.name].finish(claim, demand, entry, tokens, now)
        else:
            self._dequeue(reservation)
        self._dispatch()

    def pause(self, seconds: float) -> None:
        """Hold back all requests except those with IMMEDIATE priority for `seconds`."""
        self._paused_until = asyncio.get_running_loop().time() + seconds

    def unused_names(self, names: list[str]) -> list[str]:
        """Return the limit names that no request has matched so far."""
        return [name for name in names if name not in self._requested]

    def _dispatch(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        while isinstance(found := self._next(now), Reservation):
            self._dequeue(found)
            found.entries = [
                self._usage[claim.name].start(claim, found.demand, now)
                for claim in found.demand.claims
            ]
            found.on_grant()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if found == math.inf else loop.call_at(found, self._dispatch)

    def _next(self, now: float) -> Reservation | float:
        """Return the first reservation that may start, or else the time to check again."""
        heads = sorted(
            (next(iter(queue)) for queue in self._queues.values()),
            key=lambda head: (head.demand.priority, head.number),
        )
        blocked: set[str] = set()
        wake_at = math.inf
        for head in heads:
            demand = head.demand
            if demand.priority is Priority.IMMEDIATE:
                return head
            if now < self._paused_until:
                return self._paused_until
            waits = {
                claim.name: at
                for claim in demand.claims
                if (at := self._ready_at(claim, demand, now)) > now
            }
            # A claim that needs no slot may overtake earlier requests, because they could be
            # waiting for its caller.
            if not waits and not any(
                claim.needs_slot and claim.name in blocked for claim in demand.claims
            ):
                return head
            blocked.update(waits)
            wake_at = min([wake_at, *waits.values()])
        return wake_at

    def _ready_at(self, claim: LimitClaim, demand: LimitDemand, now: float) -> float:
        if claim.name in self.overrides:
            claim = claim._replace(limit=self.overrides[claim.name])
        return self._usage[claim.name].ready_at(claim, demand, now)

    def _dequeue(self, reservation: Reservation) -> None:
        key = (reservation.demand.priority, reservation.demand.claims)
        del self._queues[key][reservation]
        if not self._queues[key]:
            del self._queues[key]
