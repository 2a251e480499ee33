"""A cache of the breaker actor's state, used by coordinators and verifiers.

The actor counts failures and opens or closes breakers. A client also reports a step
that rejects nearly all of its runs, because only the client knows their order.
"""

import asyncio
import logging
import math
import time
import zlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from agentraft_ray._core.protocol.data.messages import AcquirePermit, PermitDenied, PermitGranted
from agentraft_ray._util.retries import retry
from agentraft_ray.actors.breaker.messages import ProbeRequest, ScopeState, SyncReply, SyncRequest
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import Peer
from agentraft_ray.actors.rpc.timings import BreakerTimings
from agentraft_ray.breaker import BreakerState
from agentraft_ray.breaker._effect_health import EffectHealth
from agentraft_ray.breaker._scoped import BreakerPolicy, LocalPermit, Outcome, Permit
from agentraft_ray.breaker._step_health import StepHealth
from agentraft_ray.errors import AgentRaftError

_log = logging.getLogger("agentraft_ray")

_CALL_TIMEOUT_S = 10.0
_BACKOFF_S = (0.1, 0.2, 0.5, 1.0)  # The delays between retries. The last delay repeats.
_FLUSH_TIMEOUT_S = 2.0
_BUFFERED_WINDOWS = 4  # Older outcomes of a scope are dropped while the actor is unavailable.
# Marks permits granted before the actor's first reply. Their outcomes are not counted.
_UNKNOWN_GENERATION = -1


@dataclass
class _Batch:
    """The events to send in one request to the breaker actor.

    `unconfirmed` holds the names of the breakers whose state the request may change.
    """

    outcomes: dict[str, deque[tuple[LocalPermit, bool]]] = field(default_factory=dict)
    settled: list[tuple[Permit, Outcome]] = field(default_factory=list)
    pauses: dict[str, float] = field(default_factory=dict)  # The end time of each pause, by scope.
    waiters: list[tuple[AcquirePermit, str]] = field(default_factory=list)
    unconfirmed: set[str] = field(default_factory=set)

    @property
    def has_events(self) -> bool:
        return bool(self.outcomes or self.settled or self.pauses)


class ClusterBreakers:
    """One process's view of the cluster's circuit breakers for one policy.

    Call `start` on the event loop before use, and `close` afterwards. One request to the actor is
    in flight at a time, and each reply replaces the cache. Nothing is sent unless permits are
    requested or settled. While the actor is unavailable, the cache is used regardless of its age.

    Args:
        peer: The breaker actor.
        policy: The policy of all scopes.
        client: The name of this process in log messages.
        answer: Receives the result of each `acquire` call that returned None. A permit that is not
            used must be settled as "released".
        timings: The intervals and timeouts.
        clock: The clock of the `now_s` arguments, in seconds.
    """

    def __init__(
        self,
        peer: Peer,
        policy: BreakerPolicy,
        client: str,
        answer: Callable[[PermitGranted | PermitDenied], None],
        *,
        timings: BreakerTimings | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.effect_health = EffectHealth()
        self._peer = peer
        self._policy = policy
        self._health = StepHealth(policy)
        self._client = client
        self._answer = answer
        self._timings = timings or BreakerTimings()
        self._clock = clock
        self._cache = SyncReply(_UNKNOWN_GENERATION, {})
        self._cached_at_s = -math.inf
        # The end time of each pause that was requested here and is not yet confirmed.
        self._pauses: dict[str, float] = {}
        self._pending = _Batch()
        self._sending: _Batch | None = None
        self._is_available = True
        self._wanted = asyncio.Event()
        self._report_timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the background task that synchronizes with the breaker actor."""
        self._task = self._task or asyncio.get_running_loop().create_task(self._sync_when_wanted())

    async def close(self) -> None:
        """Flush the remaining events, with a short timeout, and stop the client.

        Pending `acquire` calls receive no result.
        """
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        self._take_waiters()
        try:
            async with asyncio.timeout(_FLUSH_TIMEOUT_S):
                while self._sending is not None or self._pending.has_events:
                    await self._sync()
        except TimeoutError:
            _log.warning(
                "The breaker actor did not respond, so the last outcomes of %s were not recorded.",
                self._client,
            )
        self._is_available = False  # Later calls use the cache.

    def acquire(
        self, command: AcquirePermit, run_id: str, now_s: float
    ) -> PermitGranted | PermitDenied | None:
        """Return a permit or a denial from the cache, or None if the actor must decide.

        After None, the result is delivered to the `answer` callback.
        """
        age_s = now_s - self._cached_at_s
        if self._is_available and not self._is_cache_valid(command.scope, age_s):
            self._pending.waiters.append((command, run_id))
            self._wanted.set()
            return None
        if age_s >= self._timings.report_s and self._sending is None:
            self._wanted.set()
        return self._from_cache(command, run_id, now_s)

    def settle(self, permit: object, outcome: str, now_s: float) -> None:
        """Record the outcome of the work done under a permit.

        Successes are reported to the actor in batches, and all other outcomes immediately.
        """
        if isinstance(permit, Permit):
            self._pending.settled.append((permit, outcome))  # type: ignore[arg-type]
            self._invalidate(permit.scope)
        elif isinstance(permit, LocalPermit):
            if self._health.settle(permit, outcome):
                if permit.generation == self._generation(permit.scope):
                    self.open_for(permit.scope, self._policy.cooldown_s)
            elif (failed := self._policy.is_failure(outcome)) or outcome == "success":
                self._record(permit, failed=failed)

    def open_for(self, scope: str, for_s: float) -> None:
        """Open a scope's breaker for `for_s` seconds.

        The pause applies to this process even if the actor is unavailable.
        """
        self._pauses[scope] = self._pending.pauses[scope] = max(
            self._clock() + for_s, self._pauses.get(scope, 0.0)
        )
        self._invalidate(scope)

    # --- Cache ---

    def _generation(self, scope: str) -> int:
        cached = self._cache.scopes.get(scope)
        return self._cache.first_generation if cached is None else cached.generation

    def _is_cache_valid(self, scope: str, age_s: float) -> bool:
        if not 0 <= age_s < self._timings.max_age_s:
            return False
        if scope in self._pending.unconfirmed or (
            self._sending is not None and scope in self._sending.unconfirmed
        ):
            return False
        cached = self._cache.scopes.get(scope)
        if cached is None or cached.state is BreakerState.CLOSED:
            return True
        return age_s < cached.retry_in_s  # After the cooldown, this attempt may be the probe.

    def _from_cache(
        self, command: AcquirePermit, run_id: str, now_s: float
    ) -> PermitGranted | PermitDenied:
        scope = command.scope
        cached = self._cache.scopes.get(scope)
        open_until_s = max(self._pauses.get(scope, -math.inf), self._cooldown_end_s(cached, now_s))
        if now_s < open_until_s:
            return PermitDenied(command.call, scope, open_until_s)
        if cached is None or cached.state is BreakerState.CLOSED:
            permit = LocalPermit(scope, self._generation(scope), command.attempt_id, run_id)
            if not command.is_retry:
                self._health.start(permit)
            return PermitGranted(command.call, permit)
        # A probe may close the scope at any moment, so all runs retry soon.
        jitter = zlib.crc32(command.attempt_id.encode()) / 2**32
        return PermitDenied(
            command.call, scope, now_s + self._timings.retry_s * (1.0 + jitter), is_tried=True
        )

    def _cooldown_end_s(self, cached: ScopeState | None, now_s: float) -> float:
        if cached is None or cached.state is not BreakerState.OPEN:
            return -math.inf
        # The clock may have moved backwards.
        return min(self._cached_at_s, now_s) + cached.retry_in_s

    def _record(self, permit: LocalPermit, *, failed: bool) -> None:
        outcomes = self._pending.outcomes.get(permit.scope)
        if outcomes is None:
            outcomes = self._pending.outcomes[permit.scope] = deque(
                maxlen=_BUFFERED_WINDOWS * self._policy.window
            )
        outcomes.append((permit, failed))
        if failed:
            self._invalidate(permit.scope)
        elif self._report_timer is None:
            self._report_timer = asyncio.get_running_loop().call_later(
                self._timings.report_s, self._wanted.set
            )

    def _invalidate(self, scope: str) -> None:
        """Mark a breaker's cached state as stale.

        Permit requests for that breaker wait until the actor has applied the pending events.
        """
        self._pending.unconfirmed.add(scope)
        self._wanted.set()

    # --- Requests to the actor ---

    async def _sync_when_wanted(self) -> None:
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            await self._sync()

    async def _sync(self) -> None:
        """Send one batch, retrying until the actor replies, and apply the reply."""
        if self._report_timer is not None:
            self._report_timer.cancel()
            self._report_timer = None
        if self._sending is None:
            self._sending, self._pending = self._pending, _Batch()
        batch = self._sending
        candidates = {
            command.scope: (command, run_id) for command, run_id in reversed(batch.waiters)
        }
        probes = tuple(_probe_request(*candidate) for candidate in candidates.values())
        slow = asyncio.get_running_loop().call_later(
            self._timings.wait_s, self._continue_without_actor, "it is slow to respond"
        )
        try:
            reply = await self._call(batch, probes)
        finally:
            slow.cancel()
        self._cache = reply
        self._cached_at_s = self._clock()
        self._sending = None
        self._is_available = True
        self._pauses = dict(self._pending.pauses)
        self._answer_waiters(batch.waiters, reply.probes)

    async def _call(self, batch: _Batch, probes: tuple[ProbeRequest, ...]) -> SyncReply:
        outcomes = tuple(
            observation
            for scope, buffered in batch.outcomes.items()
            for observation in self._relevant(scope, buffered)
        )

        async def send() -> SyncReply:
            now_s = self._clock()
            pauses = tuple(
                (scope, until_s - now_s)
                for scope, until_s in batch.pauses.items()
                if until_s > now_s
            )
            request = SyncRequest(
                encode(self._policy), outcomes, tuple(batch.settled), pauses, probes
            )
            async with asyncio.timeout(_CALL_TIMEOUT_S):
                reply: SyncReply = decode(await self._peer.call("sync", encode(request)), SyncReply)
                return reply

        return await retry(
            send,
            retry_on=(AgentRaftError, TimeoutError),
            delays_s=_BACKOFF_S,
            on_retry=lambda error: self._continue_without_actor(
                str(error) or "it does not respond"
            ),
        )

    def _relevant(
        self, scope: str, outcomes: deque[tuple[LocalPermit, bool]]
    ) -> list[tuple[LocalPermit, bool]]:
        """Return the outcomes to report, omitting successes that cannot affect the breaker.

        Even for a breaker without recent failures, one success is reported, because it may end a
        series of failures that another client has reported.
        """
        if any(failed for _, failed in outcomes):
            return list(outcomes)
        return list(outcomes)[-1 if scope in self._cache.healthy else -self._policy.window :]

    def _answer_waiters(
        self, waiters: list[tuple[AcquirePermit, str]], probes: tuple[Permit, ...] = ()
    ) -> None:
        now_s = self._clock()
        unclaimed = {(probe.scope, probe.attempt_id, probe.owner): probe for probe in probes}
        for command, run_id in waiters:
            probe = unclaimed.pop((command.scope, command.attempt_id, _owner_of(command)), None)
            self._answer(
                self._from_cache(command, run_id, now_s)
                if probe is None
                else PermitGranted(command.call, probe, is_probe=True)
            )
        for probe in unclaimed.values():  # The attempt is no longer waiting for its probe.
            self.settle(probe, "released", now_s)

    def _continue_without_actor(self, reason: str) -> None:
        if self._is_available:
            _log.warning(
                "The breaker actor is unavailable to %s (%s). Breakers keep their state until it "
                "responds.",
                self._client,
                reason,
            )
        self._is_available = False
        self._answer_waiters(self._take_waiters())

    def _take_waiters(self) -> list[tuple[AcquirePermit, str]]:
        waiters = []
        for batch in filter(None, (self._sending, self._pending)):
            waiters += batch.waiters
            batch.waiters = []
        return waiters


def _owner_of(command: AcquirePermit) -> str:
    return f"{command.call.token.epoch}.{command.call.token.owner}"


def _probe_request(command: AcquirePermit, run_id: str) -> ProbeRequest:
    return ProbeRequest(command.scope, command.attempt_id, _owner_of(command), run_id)
