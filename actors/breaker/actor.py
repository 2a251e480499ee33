"""The breaker actor, which owns the state of all circuit breakers and rate limits of a cluster.

State changes and probes are saved to the store before any client learns of them. Successes and
failures that leave a breaker closed are saved within a second. While the store is unavailable, the
actor works from memory, and `stats` shows it.
"""

import asyncio
import logging
import time
import zlib
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from agentraft_ray._providers.rate_limiter import RateLimiter
from agentraft_ray._util.outages import SCOPE
from agentraft_ray.actors.breaker.messages import (
    BreakerSettings,
    ScopeState,
    SyncReply,
    SyncRequest,
)
from agentraft_ray.actors.breaker.rate_limits import RECONNECT_GRACE_S, LimiterSession
from agentraft_ray.actors.control import ControlledActor, Statistics
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import Channel
from agentraft_ray.breaker import BreakerState
from agentraft_ray.breaker._scoped import BreakerPolicy, Permit, ScopedBreakers, ScopeStatus
from agentraft_ray.errors import AgentRaftError, InvalidConfig

_log = logging.getLogger("agentraft_ray")


class Documents(Protocol):
    """The subset of the store interface that the breaker actor uses.

    Both methods raise `AgentRaftError` if the store is unreachable.
    """

    async def put_document(self, name: str, data: bytes) -> None:
        """Store `data` durably under `name`, replacing any previous value."""

    async def document(self, name: str) -> bytes | None:
        """Return the document stored under `name`, or None if there is none."""


class BreakerActor(ControlledActor):
    """The actor that holds all circuit breakers of a cluster, by policy and name (scope).

    Args:
        settings: An encoded `BreakerSettings`.
        open_store: Opens the store on first use. If None, the state is lost when the process ends.
        clock: Returns the current time in seconds.
        observing: Encoded telemetry settings, or None to disable telemetry.
    """

    def __init__(
        self,
        settings: bytes,
        open_store: Callable[[], Documents] | None = None,
        *,
        clock: Callable[[], float] = time.time,
        observing: bytes | None = None,
    ) -> None:
        super().__init__(observing)
        self._settings: BreakerSettings = decode(settings, BreakerSettings)
        self._open_store = open_store
        self._clock = clock
        self._store: Documents | None = None
        # Keyed by encoded policy, least recently used first.
        self._by_policy: OrderedDict[bytes, ScopedBreakers] = OrderedDict()
        self._after_generation = 0
        self._restored = open_store is None
        # After a store error, the store is skipped until this monotonic time so that replies are
        # not delayed.
        self._try_store_at = 0.0
        self._lock = asyncio.Lock()
        # The number of state changes. Each change is saved before clients see it.
        self._changes = 0
        self._written = 0
        self._stale = False  # True if outcomes arrived since the last write.
        self._writer: asyncio.Task[None] | None = None
        self._counts = {"reports": 0, "outcomes": 0, "probes": 0, "writes": 0, "store_failures": 0}
        self._limiter = RateLimiter()
        self._has_reconnects = False

    def open_channel(self, channel: Channel, is_reconnect: bool) -> LimiterSession:
        """Accept the channel on which a worker or verifier requests permits under rate limits."""
        self.bind_work_loop()
        # A client is reconnecting, so this actor has probably restarted.
        if is_reconnect and not self._has_reconnects:
            self._has_reconnects = True
            self._limiter.pause(RECONNECT_GRACE_S)
        return LimiterSession(self._limiter, channel)

    async def unused_rate_limits(self, names: list[str]) -> list[str]:
        """Return the rate limit names for which no permit has been requested."""
        return self._limiter.unused_names(names)

    async def sync(self, data: bytes) -> bytes:
        """Apply an encoded `SyncRequest`, and return an encoded `SyncReply`."""
        self.bind_work_loop()
        await self._restore()
        request: SyncRequest = decode(data, SyncRequest)
        breakers = self._get_or_create_breakers(request.policy)
        now_s = self._clock()
        generations = breakers.generations
        self._apply(breakers, request, now_s)
        probes = self._grant_probes(breakers, request, now_s)
        if request.settled or breakers.generations != generations:
            self._changes += 1
        scopes = {
            scope: _state_of(breakers.status(scope, now_s), now_s)
            for scope in breakers.changed_scopes()
        }
        healthy = frozenset(
            filter(breakers.is_healthy, {permit.scope for permit, _ in request.outcomes})
        )
        reply = encode(SyncReply(breakers.first_generation, scopes, healthy, probes))
        await self._write_changes()
        return reply

    def _apply(self, breakers: ScopedBreakers, request: SyncRequest, now_s: float) -> None:
        self._counts["reports"] += 1
        self._counts["outcomes"] += len(request.outcomes)
        for local, failed in request.outcomes:
            self._stale = self._stale or failed or not breakers.is_healthy(local.scope)
            breakers.observe(
                local.scope, local.generation, local.attempt_id, local.run_id, failed, now_s
            )
        for permit, outcome in request.settled:
            breakers.settle(permit, outcome, now_s)
        for scope, for_s in request.pauses:
            breakers.open_for(scope, for_s, now_s)

    def _grant_probes(
        self, breakers: ScopedBreakers, request: SyncRequest, now_s: float
    ) -> tuple[Permit, ...]:
        generations = breakers.generations
        answers = [
            breakers.acquire(probe.scope, probe.attempt_id, probe.owner, probe.run_id, now_s)
            for probe in request.probes
            if breakers.state(probe.scope, now_s) is BreakerState.HALF_OPEN
        ]
        # A repeated request gets the same probe and is not counted again.
        self._counts["probes"] += breakers.generations - generations
        return tuple(answer for answer in answers if isinstance(answer, Permit))

    def _get_or_create_breakers(self, policy: bytes) -> ScopedBreakers:
        found = self._by_policy.get(policy)
        if found is not None:
            self._by_policy.move_to_end(policy)
            return found
        while len(self._by_policy) >= self._settings.max_policies:
            quiet = (
                name
                for name, breakers in self._by_policy.items()
                if not self._open_scopes(breakers)
            )
            gone = self._by_policy.pop(next(quiet, next(iter(self._by_policy))))
            self._after_generation = max(self._after_generation, gone.generations + 1)
        created = self._by_policy[policy] = ScopedBreakers(
            decode(policy, BreakerPolicy), after_generation=self._after_generation
        )
        return created

    def _open_scopes(self, breakers: ScopedBreakers) -> list[str]:
        now_s = self._clock()
        return [
            scope
            for scope in breakers.changed_scopes()
            if breakers.state(scope, now_s) is not BreakerState.CLOSED
        ]

    # --- Persistence ---

    async def _restore(self) -> None:
        """Load the snapshot that was saved before this actor restarted, unless already loaded.

        Nothing is written until the load succeeds, so the snapshot cannot be overwritten.
        """
        if self._restored or time.monotonic() < self._try_store_at:
            return
        async with self._lock:
            if self._restored or time.monotonic() < self._try_store_at:
                return
            try:
                async with asyncio.timeout(self._settings.store_wait_s):
                    data = await self._get_store().document(self._settings.document)
            except (AgentRaftError, OSError, TimeoutError) as failure:
                # Start generation numbers at the current time in milliseconds, which is far above
                # any number that an earlier incarnation used.
                self._after_generation = max(self._after_generation, int(self._clock() * 1000))
                self._store_failed("read", failure)
                return
            if data is not None:
                self._recall(data)
            self._restored = True

    def _recall(self, data: bytes) -> None:
        try:
            plain = msgspec.msgpack.decode(zlib.decompress(data))
            self._after_generation = max(self._after_generation, plain["after_generation"])
            for policy, stored in plain["policies"]:
                # The policy was used while the store was unavailable.
                if policy in self._by_policy:
                    self._by_policy[policy].recall(stored)
                else:
                    self._get_or_create_breakers(policy).restore(stored)
        except (
            InvalidConfig,
            zlib.error,
            msgspec.MsgspecError,
            LookupError,
            TypeError,
            ValueError,
            AttributeError,
        ):
            _log.exception(
                "The breaker snapshot %r is unreadable, so all breakers start closed.",
                self._settings.document,
            )
            self._after_generation = max(self._after_generation, int(self._clock() * 1000))
            self._by_policy.clear()

    async def _write_changes(self) -> None:
        """Wait until all state changes are saved or the store has failed.

        Outcomes that change no state are saved later, in the background.
        """
        if self._written < self._changes:
            self._stale = True
            await self._write(self._changes)
        if self._stale and self._writer is None and self._open_store is not None:
            self._writer = asyncio.get_running_loop().create_task(self._write_later())

    async def _write_later(self) -> None:
        try:
            while self._stale:
                await asyncio.sleep(self._settings.write_every_s)
                await self._restore()
                if self._stale:
                    await self._write(self._changes, even_unchanged=True)
        finally:
            self._writer = None

    async def _write(self, wanted: int, *, even_unchanged: bool = False) -> None:
        async with self._lock:
            if self._written >= wanted and not even_unchanged:
                return  # A concurrent write has already saved these changes.
            if (
                not self._restored
                or self._open_store is None
                or time.monotonic() < self._try_store_at
            ):
                return
            changes = self._changes
            self._stale = False
            data = self._document()
            try:
                async with asyncio.timeout(self._settings.store_wait_s):
                    await self._get_store().put_document(self._settings.document, data)
            except (AgentRaftError, OSError, TimeoutError) as failure:
                self._stale = True
                self._store_failed("written", failure)
                return
            self._written = max(self._written, changes)
            self._counts["writes"] += 1

    def _document(self) -> bytes:
        """Return the compressed snapshot of all breakers.

        If the full snapshot is too large, the recent successes and failures are omitted. Open
        breakers are always kept.
        """
        data = b""
        for lean in (False, True):
            policies = [
                (policy, _snapshot(breakers, lean=lean))
                for policy, breakers in self._by_policy.items()
            ]
            plain = {"after_generation": self._after_generation, "policies": policies}
            # Attempt ids share long prefixes, so they compress to about a tenth.
            data = zlib.compress(encode(plain), level=1)
            if len(data) <= self._settings.max_document_bytes:
                break
        return data

    def _get_store(self) -> Documents:
        if self._store is None:
            assert self._open_store is not None
            self._store = self._open_store()
        return self._store

    def _store_failed(self, verb: str, failure: Exception) -> None:
        self._try_store_at = time.monotonic() + self._settings.write_every_s
        self._counts["store_failures"] += 1
        why = str(failure) or type(failure).__name__
        _log.warning(
            "The breaker state could not be %s (%s). Breakers keep working from memory and will "
            "retry the store.",
            verb,
            why,
        )

    # --- Control ---

    def _begin_drain(self) -> None:
        if self._writer is not None:
            self._writer.cancel()
        self._writer = asyncio.get_running_loop().create_task(
            self._write(self._changes, even_unchanged=True)
        )

    def _statistics(self) -> Statistics:
        policies = list(self._by_policy.values())
        return {
            **self._counts,
            "policies": len(policies),
            "scopes_open": sum(
                not scope.startswith(SCOPE)
                for breakers in policies
                for scope in self._open_scopes(breakers)
            ),
            "restored": int(self._restored),
            "unwritten": self._changes - self._written if self._open_store is not None else 0,
        }


def _state_of(status: ScopeStatus, now_s: float) -> ScopeState:
    return ScopeState(status.generation, status.state, max(0.0, status.retry_at_s - now_s))


def _snapshot(breakers: ScopedBreakers, *, lean: bool) -> dict[str, Any]:
    """Return the breaker state as plain data.

    If `lean` is set, recent successes and failures are omitted, and so are the breakers that have
    never opened.
    """
    plain = breakers.snapshot()
    if lean:
        no_outcomes = {"in_a_row": 0, "runs_in_a_row": [], "outcomes": []}
        plain.update(
            counted=[],
            scopes={
                scope: plain["scopes"][scope] | no_outcomes for scope in breakers.changed_scopes()
            },
        )
    return plain


def read_statuses(document: bytes, now_s: float) -> dict[str, tuple[ScopeStatus, int, int]]:
    """Return the status of each circuit breaker in a stored snapshot, by breaker name.

    Each value holds the status, the recent failure count and the recent outcome count.
    """
    found: dict[str, tuple[ScopeStatus, int, int]] = {}
    for policy, stored in msgspec.msgpack.decode(zlib.decompress(document))["policies"]:
        breakers = ScopedBreakers(msgspec.msgpack.decode(policy, type=BreakerPolicy))
        breakers.restore(stored)
        found.update(breakers.statuses(now_s))
    return found
