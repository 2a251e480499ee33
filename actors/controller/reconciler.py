"""The reconciler, which creates, restarts, moves and removes the actors of all pools.

A round never waits for an actor. It acts on the latest statistics, which arrive in the background.
All Ray calls are behind `Platform`.
"""

import asyncio
import contextlib
import itertools
import logging
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, Protocol

from agentraft_ray.actors.control import Statistics
from agentraft_ray.actors.controller.pools import PoolSpec, Sizer, Usage
from agentraft_ray.actors.load import load_between
from agentraft_ray.errors import AgentRaftError

_log = logging.getLogger("agentraft_ray")

_POLL_S = 0.4
_IDLE_POLL_S = 5.0
_MAX_POLLS_PER_S = 50  # A call through Ray costs milliseconds of CPU.
_FLUSH_S = 5.0
_PENDING_S = 20.0  # Ray also reports an actor as pending while its process starts.
_CONTENDED_IDLE_S = 3.0
_RESTART_PERIOD_S = 60.0
_BACKOFF_S = 5.0
_MAX_BACKOFF_S = 300.0
_MAX_OVERDUE_THREADS = 16
_OVERDUE_DRAIN_S = 60.0


class Process(NamedTuple):
    """Ray's view of an actor. `error` is set if its runtime environment cannot be built."""

    state: Literal["pending", "alive", "dead"]
    node: str = ""
    error: str = ""


class Platform(Protocol):
    """The reconciler's operations on actors and nodes, which may raise `AgentRaftError`."""

    own_node: str

    async def create(self, name: str, role: str, options: Mapping[str, Any]) -> None:
        """Request an actor, without waiting for it to start."""

    async def kill(self, name: str, *, restart: bool = False) -> None:
        """Kill an actor, if it exists. With `restart`, a new process replaces it."""

    async def call(self, name: str, method: str, *args: object) -> Any:
        """Call a method of an actor without a timeout."""

    async def process(self, name: str) -> Process:
        """Return the state of an actor."""

    async def draining_nodes(self) -> Collection[str]:
        """Return the ids of the nodes that are about to be removed."""


class Supervision(NamedTuple):
    """The settings that all pools share; see `ClusterSettings`."""

    idle_s: float = 60.0
    max_restarts: int = 10
    startup_timeout_s: float = 120.0


@dataclass(eq=False)
class Member:
    """One actor of a pool.

    Attributes:
        is_extra: Whether it was added for lack of CPU, and therefore reserves a whole CPU.
        seen_at_s: When it last responded, or last changed between pending and alive.
        node: Its node, or "" unless its process has responded.
        leaves_by_s: When it is killed even if it has work, or None unless it is leaving.
        idle_polls: The consecutive responses in which it was draining and had no work.
    """

    name: str
    seen_at_s: float
    is_extra: bool = False
    is_pending: bool = True
    is_reported: bool = False
    node: str = ""
    statistics: Statistics = field(default_factory=dict)
    usage: Usage = field(default_factory=Usage)
    poll: asyncio.Task[Statistics | None] | None = None
    leaves_by_s: float | None = None
    idle_polls: int = 0
    restarts_s: list[float] = field(default_factory=list)

    def number(self, statistic: str) -> float:
        """Return the latest value of a statistic, or 0."""
        return float(self.statistics.get(statistic, 0))


@dataclass(eq=False)
class ActorPool:
    """The actors whose names start with `name`.

    Attributes:
        waiting: The number of requests that wait for an actor. The pool's user sets it.
        error: Why the latest actor could not be created. The pool's user clears it.
    """

    name: str
    spec: PoolSpec
    sizer: Sizer
    members: dict[str, Member] = field(default_factory=dict)
    waiting: int = 0
    error: str = ""
    backoff_s: float = 0.0
    paused_until_s: float = -math.inf

    @property
    def staying(self) -> list[Member]:
        """The members that are not leaving."""
        return [member for member in self.members.values() if member.leaves_by_s is None]

    @property
    def ready(self) -> list[Member]:
        """The members that accept requests."""
        return [member for member in self.staying if member.node]

    @property
    def is_starved(self) -> bool:
        """Whether requests are waiting and no node has room for any member."""
        return bool(self.waiting and not self.ready) and any(
            member.is_reported for member in self.staying
        )


class PoolReconciler:
    """The owner of a deployment's pools. `on_restart` receives the role of a restarted actor.

    Attributes:
        is_idle: Whether the deployment has no work, so that its actors are polled less often.
        has_news: Set when an actor was requested or has started, so that a round is due.
    """

    def __init__(
        self,
        platform: Platform,
        supervision: Supervision,
        on_restart: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.pools: dict[str, ActorPool] = {}
        self.is_idle = False
        self.has_news = asyncio.Event()
        self._platform = platform
        self._supervision = supervision
        self._on_restart = on_restart
        self._clock = clock
        self._draining: Collection[str] = ()

    def members(self) -> Iterator[tuple[ActorPool, Member]]:
        """Yield every actor with its pool. Actors may be removed meanwhile."""
        for pool in list(self.pools.values()):
            yield from [(pool, member) for member in list(pool.members.values())]

    async def add(
        self, name: str, spec: PoolSpec, size: int = 0, existing: Collection[str] = ()
    ) -> ActorPool:
        """Add a pool with an initial size, and adopt its members among the `existing` actors."""
        now_s = self._clock()
        members = dict[str, Member]()
        for actor in sorted(existing):
            if name in {actor, actor.rpartition("/")[0]}:
                is_extra = spec.scaling == "load" and len(members) >= max(1, spec.min_size)
                node = (await self._platform.process(actor)).node
                members[actor] = Member(actor, now_s, is_extra, not node, node=node)
        self.pools[name] = ActorPool(name, spec, Sizer(max(size, len(members)), now_s), members)
        return self.pools[name]

    async def reconcile(self) -> None:
        """Check every actor, and then bring every pool to its wanted size."""
        self._draining = await self._platform.draining_nodes()
        members = list(self.members())
        for pool, member in members:
            await self._check(pool, member, max(_POLL_S, len(members) / _MAX_POLLS_PER_S))
        # Idle actors may hold the resources that another pool is waiting for.
        is_contended = any(pool.is_starved for pool in self.pools.values())
        idle_s = min(self._supervision.idle_s, _CONTENDED_IDLE_S if is_contended else math.inf)
        for pool in list(self.pools.values()):
            await self._resize(pool, idle_s)

    async def remove(self, pool: ActorPool, member: Member) -> None:
        """Kill an actor. The next round replaces it if its pool needs it."""
        await self._platform.kill(member.name)
        if member.poll is not None:
            member.poll.cancel()
        del pool.members[member.name]

    # --- Health ---

    async def _check(self, pool: ActorPool, member: Member, poll_s: float) -> None:
        statistics = None
        was_polled = member.poll is not None
        if member.poll is not None and member.poll.done():
            statistics = member.poll.result()
            member.poll = None
        if statistics is not None:
            await self._on_response(pool, member, statistics)
        elif was_polled:
            await self._silent(pool, member)
        if member.name not in pool.members:
            return
        now_s = self._clock()
        is_evicted = member.node in self._draining
        if is_evicted and member.leaves_by_s is None and not pool.spec.is_pinned:
            _log.warning("%s is moving, because its node is draining.", member.name)
            member.leaves_by_s = math.inf
        # The second idle response shows that the replies to the last requests have left.
        if member.leaves_by_s is not None and (
            member.idle_polls > 1 or not member.node or now_s >= member.leaves_by_s
        ):
            await self.remove(pool, member)
            return
        if self.is_idle and pool.spec.scaling != "shards" and not member.usage.requests:
            poll_s = max(poll_s, min(_IDLE_POLL_S, pool.spec.timeout_s / 6))
        is_urgent = is_evicted or member.leaves_by_s is not None or not member.node
        if member.poll is None and (is_urgent or now_s - member.seen_at_s >= poll_s):
            member.poll = asyncio.create_task(self._poll(pool.spec, member, is_evicted))

    async def _poll(self, spec: PoolSpec, member: Member, is_evicted: bool) -> Statistics | None:
        call = self._platform.call
        with contextlib.suppress(AgentRaftError):
            if is_evicted and spec.scaling != "single":
                await call(member.name, "evacuate")
            elif member.leaves_by_s is not None:
                await call(member.name, "drain")
            if member.idle_polls == 1:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(call(member.name, "flush"), _FLUSH_S)
            statistics: Statistics = await call(member.name, "stats")
            if not member.node and not member.statistics:
                self.has_news.set()
            return statistics
        return None

    async def _on_response(self, pool: ActorPool, member: Member, statistics: Statistics) -> None:
        before = member.statistics
        now_s = self._clock()
        is_same = before.get("incarnation") == statistics["incarnation"]
        if not (is_same and member.node):
            member.node = (await self._platform.process(member.name)).node
        member.statistics = statistics
        member.seen_at_s = now_s
        member.is_pending = member.is_reported = False
        requests = int(member.number("running") + member.number("queued"))
        is_idle = bool(member.number("draining")) and not requests
        member.idle_polls = member.idle_polls + 1 if is_idle else 0
        # Fast requests may all start and end between two polls.
        has_worked = statistics.get("done", 0) != before.get("done", 0)
        load = (member.usage.load + load_between(before, statistics)) / 2 if is_same else 0.0
        member.usage = Usage(max(requests, has_worked), load)
        overdue = member.number("overdue_threads")
        if before and not is_same:
            await self._on_member_restart(pool, member)
        elif member.number("lag_s") >= pool.spec.timeout_s:
            await self._restart(member, "its work loop is blocked")
        elif overdue > max(_MAX_OVERDUE_THREADS, member.number("step_threads")):
            if member.leaves_by_s is None:  # Only the end of its process stops a thread.
                _log.warning("%s is being replaced: %d threads hang.", member.name, overdue)
                member.leaves_by_s = now_s + _OVERDUE_DRAIN_S
        elif member.number("draining") and not (pool.spec.is_pinned and self._draining):
            # An earlier controller may have started the drain.
            member.leaves_by_s = member.leaves_by_s or math.inf

    async def _silent(self, pool: ActorPool, member: Member) -> None:
        process = await self._platform.process(member.name)
        now_s = self._clock()
        if process.state == "dead":
            _log.warning("%s has ended. %s", member.name, process.error)
            await self.remove(pool, member)
            self._on_restart(pool.spec.role)
            pool.error = process.error
            if not member.statistics:
                self._back_off(pool)
            return
        if member.is_pending != (process.state == "pending"):
            member.is_pending = not member.is_pending
            member.seen_at_s = now_s
            member.node = ""
        silent_s = now_s - member.seen_at_s
        timeout_s = pool.spec.timeout_s if member.node else self._supervision.startup_timeout_s
        if not member.is_pending and silent_s >= timeout_s:
            await self._restart(member, f"it has not responded for {silent_s:.0f} s")
        elif member.is_pending and silent_s >= _PENDING_S and not member.is_reported:
            # A pending actor is the request for a node, however long that takes.
            member.is_reported = True
            _log.log(
                logging.INFO if len(pool.ready) >= max(1, pool.spec.min_size) else logging.WARNING,
                "%s has not started after %.0f s. If this continues, `ray status` shows whether it "
                "is waiting for resources.",
                member.name,
                silent_s,
            )

    async def _restart(self, member: Member, why: str) -> None:
        _log.warning("%s is being restarted, because %s.", member.name, why)
        await self._platform.kill(member.name, restart=True)
        member.seen_at_s = self._clock()
        member.node = ""

    async def _on_member_restart(self, pool: ActorPool, member: Member) -> None:
        _log.warning("%s was restarted.", member.name)
        self._on_restart(pool.spec.role)
        now_s = self._clock()
        member.restarts_s = [
            at_s for at_s in (*member.restarts_s, now_s) if now_s - at_s <= _RESTART_PERIOD_S
        ]
        if len(member.restarts_s) > self._supervision.max_restarts:  # Ray itself has no backoff.
            await self.remove(pool, member)
            self._back_off(pool)

    def _back_off(self, pool: ActorPool) -> None:
        now_s = self._clock()
        if now_s >= pool.paused_until_s:
            is_recent = now_s - pool.paused_until_s < _MAX_BACKOFF_S
            pool.backoff_s = min(2 * pool.backoff_s, _MAX_BACKOFF_S) if is_recent else _BACKOFF_S
            pool.paused_until_s = now_s + pool.backoff_s
            _log.warning("%s keeps failing, and is retried in %.0f s.", pool.name, pool.backoff_s)

    # --- Size ---

    async def _resize(self, pool: ActorPool, idle_s: float) -> None:
        spec = pool.spec
        now_s = self._clock()
        usages = [member.usage for member in pool.ready]
        size = pool.sizer.size(spec, usages, pool.waiting, now_s, idle_s)
        members = sorted(
            pool.members.values() if spec.has_fixed_names else pool.staying,
            key=lambda member: (not member.node, member.is_extra, not member.usage.requests),
        )
        for member in members[size:]:
            # A small actor beside the controller keeps no node alive, and saves a cold start.
            if spec.scaling != "load" or member.is_extra or member.node != self._platform.own_node:
                member.leaves_by_s = math.inf
        if spec.options is not None and now_s >= pool.paused_until_s:
            try:
                for _ in range(size - len(members)):
                    await self._create(pool, spec.options)
            except AgentRaftError as error:
                _log.warning("Cannot add an actor to %s. %s", pool.name, error)
                self._back_off(pool)

    async def _create(self, pool: ActorPool, options: Mapping[str, Any]) -> None:
        spec = pool.spec
        name = pool.name
        if spec.scaling != "single":
            numbered = (f"{pool.name}/{number}" for number in itertools.count())
            name = next(free for free in numbered if free not in pool.members)
        basic = sum(not member.is_extra for member in pool.staying)
        is_extra = spec.scaling == "load" and basic >= max(1, spec.min_size)
        if is_extra:
            options = {**options, "num_cpus": max(1, options.get("num_cpus", 0))}
        elif len(pool.staying) < spec.min_size:
            # Only permanent actors are spread, because spreading keeps nodes from becoming idle.
            options = {"scheduling_strategy": "SPREAD", **options}
        await self._platform.create(name, spec.role, options)
        pool.members[name] = Member(name, self._clock(), is_extra)
        self.has_news.set()
