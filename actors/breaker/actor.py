"""The breaker actor: merges the reports of coordinators, answers with the changes, and saves snapshots.

Its memory is in the store. Changes of a scope, and probes, are saved before they are published; outcomes of closed scopes within a second.
While the store is unreachable, the actor works from memory, and `stats` shows it.
"""

from __future__ import annotations

import asyncio
import logging
import time
import zlib
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import msgspec

from agentraft_ray.actors.breaker.messages import (
    BreakerSettings,
    Listen,
    ProbeAnswers,
    ProbeRequest,
    ProbeRequests,
    Report,
    Reported,
    ScopeOutcomes,
    ScopeWord,
)
from agentraft_ray.actors.control import ControlledActor, Figures
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.breaker import BreakerPolicy, BreakerState, Permit, ScopedBreakers, ScopeStatus
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.outages import SCOPE

__all__ = ["BreakerActor", "standings_in"]


class PolicyBreakers:
    """All scopes of one policy. `version` increases with every change of a scope; `changes_since` returns the changes after a version.

    Versions mean something only within one incarnation of the actor, so they are not in the snapshot.
    """

    def __init__(self, policy: BreakerPolicy, max_clients: int, after_generation: int) -> None:
        self.version = 0
        self.open: set[str] = set()  # open or half-open
        self._breakers = ScopedBreakers(policy, after_generation=after_generation)
        self._max_clients = max_clients
        self._heard: OrderedDict[str, int] = OrderedDict()  # coordinator -> number of its last report
        self._changed: OrderedDict[str, int] = OrderedDict()  # scope -> version of its last change, oldest first

    @property
    def generations(self) -> int:
        """No generation given out so far is higher."""
        return self._breakers.generations

    @property
    def first_generation(self) -> int:
        """The generation of a closed scope of which nothing is known."""
        return self._breakers.first_generation

    def hear(self, report: Report, now_s: float) -> bool:
        """Count a report. Returns whether it was new. One that came before changes nothing."""
        if report.number <= self._heard.get(report.client, 0):
            return False
        self._heard[report.client] = report.number
        self._heard.move_to_end(report.client)
        if len(self._heard) > self._max_clients:
            self._heard.popitem(last=False)
        first = self.first_generation
        for seen in report.scopes:
            for attempt_id, run_id, failed in seen.outcomes:
                if self._breakers.observe(seen.scope, seen.generation, attempt_id, run_id, failed, now_s) is not None:
                    self._note(seen.scope, now_s)
        for settled in report.settled:
            self._breakers.settle(settled.permit, settled.outcome, now_s)
            self._note(settled.permit.scope, now_s)
        for one in report.shut:
            self._breakers.shut(one.scope, one.for_s, now_s)
            self._note(one.scope, now_s)
        if first != self.first_generation:
            self.version += 1  # a scope was forgotten: save the snapshot before publishing the new number
        return True

    def changes_window(self, seen: ScopeOutcomes) -> bool:
        """Whether these outcomes would change the window of their scope."""
        return not self._breakers.is_healthy(seen.scope) or any(failed for _, _, failed in seen.outcomes)

    def ask(self, ask: ProbeRequest, now_s: float) -> Permit | None:
        """The permit, if this attempt is the probe of a half-open scope."""
        before = self._breakers.standing(ask.scope, now_s)
        if before.state is not BreakerState.HALF_OPEN:
            return None
        answer = self._breakers.acquire(ask.scope, ask.attempt_id, ask.owner, ask.run_id, now_s)
        if not isinstance(answer, Permit):
            return None
        if answer.generation != before.generation:
            self._note(ask.scope, now_s)
        return answer

    def word(self, scope: str, now_s: float) -> ScopeWord:
        """The state of a scope."""
        standing = self._breakers.standing(scope, now_s)
        return ScopeWord(
            scope, standing.generation, standing.state, max(0.0, standing.retry_at_s - now_s), self._breakers.is_healthy(scope)
        )

    def changes_since(self, version: int) -> list[str]:
        """The scopes that changed after `version`."""
        found = []
        for scope, changed_at in reversed(self._changed.items()):
            if changed_at <= version:
                break
            found.append(scope)
        return found

    def snapshot(self, *, lean: bool = False) -> dict[str, Any]:
        """All memory as plain data; a lean one has no outcomes and only the scopes that have opened at some time."""
        plain = self._breakers.snapshot()
        if lean:
            opened = {name: one for name, one in plain["scopes"].items() if one["generation"] != plain["first_generation"]}
            for one in opened.values():
                one.update(in_a_row=0, runs_in_a_row=[], outcomes=[])
            plain.update(counted=[], scopes=opened)
        return {"breakers": plain, "heard": dict(self._heard)}

    def restore(self, data: dict[str, Any], now_s: float) -> None:
        """Restore the snapshot of an earlier incarnation; keep what this one has counted since. Raises InvalidConfig, KeyError."""
        if self.version or self._heard:
            self._breakers.recall(data["breakers"])
        else:
            self._breakers.restore(data["breakers"])
        for client, number in data["heard"].items():
            self._heard[client] = max(number, self._heard.get(client, 0))
        for scope in data["breakers"]["scopes"]:
            self._note(scope, now_s)

    def _note(self, scope: str, now_s: float) -> None:
        self.version += 1
        self._changed[scope] = self.version
        self._changed.move_to_end(scope)
        if len(self._changed) > self._breakers.policy.max_scopes:
            self._changed.popitem(last=False)
        if self._breakers.standing(scope, now_s).state is BreakerState.CLOSED:
            self.open.discard(scope)
        else:
            self.open.add(scope)


_log = logging.getLogger("agentraft_ray")
_SNAPSHOT_VERSION = 1


class Documents(Protocol):
    """The part of the store that the breaker actor needs. Both raise errors of ours where the store cannot be reached."""

    async def put_document(self, name: str, data: bytes) -> None:
        """Keep `data` under `name`, durably, in the place of what was there."""

    async def document(self, name: str) -> bytes | None:
        """What is kept under `name`."""


class BreakerActor(ControlledActor):
    """All breakers of a cluster, by policy and scope. `settings` = encoded BreakerSettings; nothing is opened before the first call.

    `open_store` makes the way to the store, at the first call; without one the memory ends with the process. `clock` = seconds.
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
        self._by_policy: OrderedDict[bytes, PolicyBreakers] = OrderedDict()  # by encoded policy, the one unused for longest first
        self._after_generation = 0
        self._restored = open_store is None
        self._try_store_at = 0.0  # monotonic; no write before this after a store error, so that replies do not wait for it
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()
        self._changes = 0  # must be saved before it is published
        self._written = 0
        self._stale = False  # whether outcomes came since the last write
        self._writer: asyncio.Task[None] | None = None
        self._counts = {"reports": 0, "outcomes": 0, "probes": 0, "writes": 0, "store_failures": 0}

    async def report(self, batch: bytes) -> bytes:
        """Merge one coordinator's report (an encoded Report); returns what is new (an encoded Reported)."""
        self.at_work()
        await self._restore()
        report: Report = decode(batch, Report)
        now_s = self._clock()
        breakers = self._breakers_of(report.policy)
        before = breakers.version
        has_changes = any(map(breakers.changes_window, report.scopes))
        if breakers.hear(report, now_s):
            self._counts["reports"] += 1
            self._counts["outcomes"] += sum(len(seen.outcomes) for seen in report.scopes)
            self._stale = self._stale or has_changes
        self._changes += breakers.version != before
        since = report.version if report.incarnation == self.incarnation else 0
        scopes = dict.fromkeys(seen.scope for seen in report.scopes)
        scopes |= dict.fromkeys(settled.permit.scope for settled in report.settled)
        scopes |= dict.fromkeys(one.scope for one in report.shut)
        scopes |= dict.fromkeys((*report.watched, *breakers.changes_since(since)))
        reply = self._word(breakers, scopes, now_s)
        await self._write_changes()
        if breakers.version != before:
            self._tell()
        return reply

    async def changes(self, batch: bytes) -> bytes:
        """Long poll (an encoded Listen): returns an encoded Reported as soon as something has changed."""
        self.at_work()
        await self._restore()
        listen: Listen = decode(batch, Listen)
        breakers = self._breakers_of(listen.policy)
        since = listen.version if listen.incarnation == self.incarnation else 0
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + self._settings.listen_s
        while breakers.version <= since and loop.time() < ends_at:
            try:
                async with asyncio.timeout_at(ends_at):
                    await self._changed.wait()
            except TimeoutError:
                break
        return self._word(breakers, breakers.changes_since(since), self._clock())

    def _word(self, breakers: PolicyBreakers, scopes: Iterable[str], now_s: float) -> bytes:
        words = tuple(breakers.word(scope, now_s) for scope in scopes)
        return encode(Reported(self.incarnation, breakers.version, breakers.first_generation, words))

    def _tell(self) -> None:
        """Wake those who listen; what has changed is written by now."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def acquire(self, batch: bytes) -> bytes:
        """Answer who may be a probe (an encoded Asked) with an encoded Answer: one probe per half-open scope in the whole cluster."""
        self.at_work()
        await self._restore()
        asked: ProbeRequests = decode(batch, ProbeRequests)
        now_s = self._clock()
        breakers = self._breakers_of(asked.policy)
        before = breakers.version
        permits = [breakers.ask(ask, now_s) for ask in asked.asks]
        self._counts["probes"] += breakers.version - before
        self._changes += breakers.version != before
        answers = tuple((breakers.word(ask.scope, now_s), permit) for ask, permit in zip(asked.asks, permits, strict=True))
        reply = encode(ProbeAnswers(self.incarnation, breakers.version, answers))
        await self._write_changes()
        if breakers.version != before:
            self._tell()
        return reply

    def _breakers_of(self, policy: bytes) -> PolicyBreakers:
        found = self._by_policy.get(policy)
        if found is not None:
            self._by_policy.move_to_end(policy)
            return found
        while len(self._by_policy) >= self._settings.max_policies:
            quiet = (name for name, breakers in self._by_policy.items() if not breakers.open)
            gone = self._by_policy.pop(next(quiet, next(iter(self._by_policy))))
            self._after_generation = max(self._after_generation, gone.generations + 1)
        made = PolicyBreakers(msgspec.msgpack.decode(policy, type=BreakerPolicy), self._settings.max_clients, self._after_generation)
        self._by_policy[policy] = made
        return made

    # --- the memory in the store -------------------------------------------------------------------------------------------

    async def _restore(self) -> None:
        """Read back what an earlier incarnation wrote, once. As long as that fails nothing is written: it must not be lost."""
        if self._restored or time.monotonic() < self._try_store_at:
            return
        async with self._lock:
            if self._restored or time.monotonic() < self._try_store_at:
                return
            try:
                async with asyncio.timeout(self._settings.store_wait_s):
                    data = await self._opened().document(self._settings.document)
            except (AgentRaftError, OSError, TimeoutError) as failure:
                # Generations of an earlier incarnation are never met again: they are far below the time in milliseconds.
                self._after_generation = max(self._after_generation, int(self._clock() * 1000))
                self._store_failed("read", failure)
                return
            if data is not None:
                self._recall(data)
            self._restored = True

    def _recall(self, data: bytes) -> None:
        try:
            plain = _opened_document(data)
            self._after_generation = max(self._after_generation, plain["after_generation"])
            for policy, stored in plain["desks"]:
                self._breakers_of(policy).restore(stored, self._clock())
        except (InvalidConfig, zlib.error, msgspec.MsgspecError, LookupError, TypeError, ValueError, AttributeError):
            _log.exception("the breakers start closed: the snapshot at %r cannot be read", self._settings.document)
            self._after_generation = max(self._after_generation, int(self._clock() * 1000))
            self._by_policy.clear()

    async def _write_changes(self) -> None:
        """Return when all that was changed so far is in the store, or the store has failed. Outcomes alone are written later."""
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
                return  # the write that this one waited for has published it as well
            if not self._restored or self._open_store is None or time.monotonic() < self._try_store_at:
                return
            changes = self._changes
            self._stale = False
            data = self._document()
            try:
                async with asyncio.timeout(self._settings.store_wait_s):
                    await self._opened().put_document(self._settings.document, data)
            except (AgentRaftError, OSError, TimeoutError) as failure:
                self._stale = True
                self._store_failed("written", failure)
                return
            self._written = max(self._written, changes)
            self._counts["writes"] += 1

    def _document(self) -> bytes:
        """All memory, or where that is too long only what has opened: a trip is never lost, a window of outcomes may be."""
        data = b""
        for lean in (False, True):
            policies = [(policy, breakers.snapshot(lean=lean)) for policy, breakers in self._by_policy.items()]
            plain = {"version": _SNAPSHOT_VERSION, "after_generation": self._after_generation, "desks": policies}
            data = zlib.compress(encode(plain), level=1)  # ids of attempts that begin alike: a tenth is left of them
            if len(data) <= self._settings.max_document_bytes:
                break
        return data

    def _opened(self) -> Documents:
        if self._store is None:
            assert self._open_store is not None
            self._store = self._open_store()
        return self._store

    def _store_failed(self, verb: str, failure: Exception) -> None:
        self._try_store_at = time.monotonic() + self._settings.write_every_s
        self._counts["store_failures"] += 1
        why = str(failure) or type(failure).__name__
        _log.warning("the state of the breakers cannot be %s (%s); they work without it, and try again", verb, why)

    # --- control -----------------------------------------------------------------------------------------------------------

    def _begin_drain(self) -> None:
        if self._writer is not None:
            self._writer.cancel()
        self._writer = asyncio.get_running_loop().create_task(self._write(self._changes, even_unchanged=True))

    def _figures(self) -> Figures:
        policies = list(self._by_policy.values())
        return {
            **self._counts,
            "policies": len(policies),
            "scopes_open": sum(not scope.startswith(SCOPE) for breakers in policies for scope in breakers.open),
            "restored": int(self._restored),
            "unwritten": self._changes - self._written if self._open_store is not None else 0,
        }


def standings_in(document: bytes, now_s: float) -> dict[str, tuple[ScopeStatus, int, int]]:
    """The states in the stored snapshot; see `ScopedBreakers.standings`. Raises InvalidConfig for another version."""
    found: dict[str, tuple[ScopeStatus, int, int]] = {}
    for policy, stored in _opened_document(document)["desks"]:
        breakers = ScopedBreakers(msgspec.msgpack.decode(policy, type=BreakerPolicy))
        breakers.restore(stored["breakers"])
        found.update(breakers.standings(now_s))
    return found


def _opened_document(data: bytes) -> dict[str, Any]:
    plain: dict[str, Any] = msgspec.msgpack.decode(zlib.decompress(data))
    if plain.get("version") != _SNAPSHOT_VERSION:
        raise InvalidConfig(f"breaker document of version {plain.get('version')!r}; this release reads {_SNAPSHOT_VERSION}")
    return plain
