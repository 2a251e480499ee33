"""A supervisor that health-checks a cluster's actors and restarts them.

This module does not depend on Ray.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal, Protocol, assert_never

from agentraft_ray.actors.rpc.messages import Pong
from agentraft_ray.errors import AgentRaftError, InvalidConfig

__all__ = [
    "Child",
    "ChildSpec",
    "Create",
    "Drain",
    "HealthCheck",
    "Kill",
    "RestartHistory",
    "Supervisor",
    "SupervisorEvent",
    "decide",
]

_MAX_INTERVAL_S = 5.0  # The longest interval between checks while all children are healthy.
_CHECKS_PER_TIMEOUT = 6


@dataclass(frozen=True, slots=True)
class ChildSpec:
    """The supervision settings of one actor.

    Children are started in ascending `order` and stopped in reverse. More than `max_restarts`
    restarts within `period_s` count as a crash loop. The child is then stopped and recreated after
    a backoff that doubles from `backoff_s` up to `max_backoff_s`. Ray itself restarts actors
    without any backoff (45 restarts in 25 s were observed).
    """

    name: str
    role: str
    order: int = 0
    max_restarts: int = 5
    period_s: float = 60.0
    # The time allowed until a new process first responds. Imports and model loading can be slow.
    startup_timeout_s: float = 120.0
    # A child is considered hung if it does not respond, or its work loop is blocked, for this long.
    unresponsive_timeout_s: float = 20.0
    backoff_s: float = 5.0
    max_backoff_s: float = 300.0
    # A child is replaced when its abandoned threads outnumber both this limit and its running
    # synchronous steps.
    max_overdue_threads: int | None = None
    drain_s: float = 60.0  # How long a child may finish its work before it is replaced.

    def __post_init__(self) -> None:
        if self.max_restarts < 0:
            raise InvalidConfig(
                f"max_restarts of child {self.name!r} must be at least 0, got {self.max_restarts}."
            )
        for name in (
            "period_s",
            "startup_timeout_s",
            "unresponsive_timeout_s",
            "backoff_s",
            "drain_s",
        ):
            if getattr(self, name) <= 0:
                raise InvalidConfig(
                    f"{name} of child {self.name!r} must be positive, got {getattr(self, name)}."
                )
        if self.max_backoff_s < self.backoff_s:
            raise InvalidConfig(
                f"max_backoff_s of child {self.name!r} must be at least backoff_s "
                f"({self.backoff_s}), got {self.max_backoff_s}."
            )


@dataclass(frozen=True, slots=True)
class RestartHistory:
    """The times of a child's recent restarts, used to detect crash loops."""

    times_s: tuple[float, ...] = ()

    def add(self, now_s: float, period_s: float, max_restarts: int) -> RestartHistory:
        """Return a copy with a restart at `now_s` added and outdated restarts removed."""
        recent = [time_s for time_s in self.times_s if now_s - period_s <= time_s <= now_s]
        return RestartHistory((*recent, now_s)[-(max_restarts + 1) :])

    def is_exceeded(self, now_s: float, period_s: float, max_restarts: int) -> bool:
        """Return True if more than `max_restarts` restarts occurred in the last `period_s`."""
        return sum(now_s - period_s <= time_s <= now_s for time_s in self.times_s) > max_restarts


@dataclass(frozen=True, slots=True)
class Child:
    """The supervisor's state for one child.

    `incarnation` is the random id of the child's process, or "" until a new process has responded.
    If `stopped_until_s` is set, the child is not recreated before that time.
    """

    born_at_s: float
    answered_at_s: float | None = None
    incarnation: str = ""
    ledger: RestartHistory = RestartHistory()
    stopped_until_s: float | None = None
    loops: int = 0  # Consecutive crash loops.
    draining_since_s: float | None = None


@dataclass(frozen=True, slots=True)
class HealthCheck:
    """The result of one health check of a child.

    It holds the response to the ping, if any, whether the child is permanently gone or restarting,
    and its statistics if they were requested.
    """

    pong: Pong | None = None
    is_gone: bool = False
    statistics: Mapping[str, float | int | str] | None = None
    is_restarting: bool = False


@dataclass(frozen=True, slots=True)
class Kill:
    """A decision to kill the child's process, and to replace it if `restart` is set."""

    why: str
    restart: bool


@dataclass(frozen=True, slots=True)
class Create:
    """A decision to create the child again."""

    why: str


@dataclass(frozen=True, slots=True)
class Drain:
    """A decision to make the child stop accepting new work."""

    why: str


Decision = Kill | Create | Drain


def decide(
    spec: ChildSpec, child: Child, check: HealthCheck, now_s: float
) -> tuple[Child, tuple[Decision, ...]]:
    """Return the child's new state and the actions to take after a health check."""
    if child.stopped_until_s is not None:
        if now_s < child.stopped_until_s:
            return child, ()
        return Child(now_s, loops=child.loops), (Create("its backoff has ended"),)
    if check.pong is not None:
        return _on_pong(spec, child, check, check.pong, now_s)
    if check.is_gone:
        counted, is_loop = _count_restart(spec, child, now_s)
        return (counted, ()) if is_loop else (counted, (Create("it had ended"),))
    # The restart is counted when the new process responds.
    if check.is_restarting and child.answered_at_s is not None:
        return replace(child, born_at_s=now_s, answered_at_s=None), ()
    silent_since_s, timeout_s = (
        (child.born_at_s, spec.startup_timeout_s)
        if child.answered_at_s is None
        else (child.answered_at_s, spec.unresponsive_timeout_s)
    )
    if now_s - silent_since_s < timeout_s:
        return child, ()
    return _kill_hung(spec, child, f"no response for {now_s - silent_since_s:.0f} s", now_s)


def _on_pong(
    spec: ChildSpec, child: Child, check: HealthCheck, pong: Pong, now_s: float
) -> tuple[Child, tuple[Decision, ...]]:
    if child.incarnation and pong.incarnation != child.incarnation:
        child, is_loop = _count_restart(spec, child, now_s)
        if is_loop:
            return child, (Kill("it is in a crash loop", restart=False),)
    if pong.lag_s >= spec.unresponsive_timeout_s:
        return _kill_hung(
            spec, child, f"its work loop has been blocked for {pong.lag_s:.0f} s", now_s
        )
    is_stable = child.answered_at_s is not None and now_s - child.born_at_s >= max(
        spec.period_s, spec.max_backoff_s
    )
    child = replace(
        child,
        incarnation=pong.incarnation,
        answered_at_s=now_s,
        loops=0 if is_stable else child.loops,
    )
    return _replace_if_overdue(spec, child, check.statistics, now_s)


def _replace_if_overdue(
    spec: ChildSpec, child: Child, statistics: Mapping[str, float | int | str] | None, now_s: float
) -> tuple[Child, tuple[Decision, ...]]:
    """Gracefully stop and then replace a child that has too many timed-out threads.

    A thread cannot be killed, so the whole process must be replaced.
    """
    if child.draining_since_s is None:
        overdue = _stat(statistics, "overdue_threads")
        if spec.max_overdue_threads is None or overdue <= max(
            spec.max_overdue_threads, _stat(statistics, "step_threads")
        ):
            return child, ()
        return replace(child, draining_since_s=now_s), (
            Drain(f"{overdue:.0f} threads are still running after their timeout"),
        )
    busy = (
        _stat(statistics, "running") + _stat(statistics, "queued")
        if statistics is not None
        else 1.0
    )
    if busy > 0 and now_s - child.draining_since_s < spec.drain_s:
        return child, ()
    fresh = replace(
        child, born_at_s=now_s, answered_at_s=None, incarnation="", draining_since_s=None
    )
    return fresh, (Kill("it is being replaced", restart=True),)


def _kill_hung(
    spec: ChildSpec, child: Child, why: str, now_s: float
) -> tuple[Child, tuple[Decision, ...]]:
    child, is_loop = _count_restart(spec, child, now_s)
    return child, (Kill(why, restart=not is_loop),)


def _count_restart(spec: ChildSpec, child: Child, now_s: float) -> tuple[Child, bool]:
    """Count a restart, and return the new state and whether the child is in a crash loop."""
    ledger = child.ledger.add(now_s, spec.period_s, spec.max_restarts)
    fresh = Child(now_s, ledger=ledger, loops=child.loops)
    if not ledger.is_exceeded(now_s, spec.period_s, spec.max_restarts):
        return fresh, False
    wait_s = min(spec.max_backoff_s, spec.backoff_s * 2.0 ** min(child.loops, 30))
    return replace(fresh, stopped_until_s=now_s + wait_s, loops=child.loops + 1), True


def _stat(statistics: Mapping[str, float | int | str] | None, name: str) -> float:
    found = (statistics or {}).get(name, 0)
    return float(found) if isinstance(found, int | float) else 0.0


EventKind = Literal["started", "restarted", "killed", "stopped", "created", "draining", "failed"]


@dataclass(frozen=True, slots=True)
class SupervisorEvent:
    """A change in the lifecycle of a supervised child.

    `restarts` is the number of restarts in the current period. The less obvious kinds are:

    - "restarted": A new process responds under the child's name.
    - "killed": The process was killed and will be replaced.
    - "stopped": The process was killed without a replacement, because of a crash loop or shutdown.
    - "failed": An action failed and will be retried.
    """

    kind: EventKind
    name: str
    role: str
    at_s: float
    why: str = ""
    restarts: int = 0


class ActorFactory(Protocol):
    """The interface through which the supervisor creates, calls and kills children.

    Every method has its own timeout and raises `AgentRaftError` on failure.
    """

    async def ping(self, name: str) -> Pong | None:
        """Ping the child, and return None if it does not exist or respond in time."""

    async def is_gone(self, name: str) -> bool:
        """Return True if the child is permanently dead and must be created again."""

    async def is_restarting(self, name: str) -> bool:
        """Return True if the child is waiting for a new process."""

    async def stats(self, name: str) -> Mapping[str, float | int | str] | None:
        """Return the child's statistics, or None if it does not respond."""

    async def drain(self, name: str) -> None:
        """Make the child stop accepting new work."""

    async def kill(self, name: str, restart: bool) -> None:
        """Kill the child's process, if it exists. With `restart`, a new process replaces it."""

    async def create(self, spec: ChildSpec) -> None:
        """Create the child, or attach to a live actor with its name."""

    async def wait_for_change(self, timeout_s: float) -> None:
        """Return when a child's process ends or a child is created, or after `timeout_s`."""


class Supervisor:
    """A one-for-one supervisor, which restarts only the child that failed.

    Call `start`, then `run` until it is cancelled, then `stop`. `on_event` must not raise. `clock`
    must be monotonic. Tests replace `clock` and `sleep`.
    """

    def __init__(
        self,
        actor_factory: ActorFactory,
        children: Iterable[ChildSpec],
        on_event: Callable[[SupervisorEvent], None],
        *,
        every_s: float = 1.0,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
    ) -> None:
        self._actor_factory = actor_factory
        self._specs = sorted(children, key=lambda spec: spec.order)
        names = [spec.name for spec in self._specs]
        if len(set(names)) < len(names):
            raise InvalidConfig(
                "Child names must be unique, got duplicates: "
                f"{sorted(name for name in names if names.count(name) > 1)}."
            )
        self._on_event = on_event
        self._every_s, self._clock, self._sleep = every_s, clock, sleep
        self._children: dict[str, Child] = {}
        self._checked_at_s = 0.0
        # Children are created and killed one at a time, so that no name is used twice and no child
        # is missed.
        self._lock = asyncio.Lock()

    async def start(self) -> None:
        """Create all children in ascending `order`.

        Children with the same order start together, and the next group starts when they have
        responded or timed out. A child that fails to start is left for `run` to handle.
        """
        for _, group in itertools.groupby(self._specs, key=lambda spec: spec.order):
            specs = list(group)
            for spec in specs:
                self._children[spec.name] = Child(self._clock())
            await asyncio.gather(*(self._create(spec, "the cluster is starting") for spec in specs))
            await asyncio.gather(*(self._await_start(spec) for spec in specs))

    async def add(self, spec: ChildSpec) -> None:
        """Create and supervise another child, unless one with this name exists."""
        async with self._lock:
            if spec.name not in self._children:
                self._specs = sorted([*self._specs, spec], key=lambda child: child.order)
                self._children[spec.name] = Child(self._clock())
                await self._create(spec, "it is wanted")

    async def remove(self, name: str) -> None:
        """Kill a child and stop supervising it. Unknown names are ignored."""
        async with self._lock:
            spec = next((child for child in self._specs if child.name == name), None)
            if spec is not None:
                await self._try_action(spec, "kill", self._actor_factory.kill(name, False))
                self._specs.remove(spec)
                self._children.pop(name, None)

    async def replace(self, name: str, why: str) -> None:
        """Kill a child and immediately recreate it with the factory's current arguments."""
        async with self._lock:
            spec = next((child for child in self._specs if child.name == name), None)
            if spec is not None and await self._try_action(
                spec, "kill", self._actor_factory.kill(name, False)
            ):
                self._children[name] = Child(self._clock())
                await self._create(spec, why)

    async def run(self) -> None:
        """Supervise the children until cancelled.

        A ping through Ray costs milliseconds of CPU, so healthy children are checked less often. A
        process that ends is still noticed immediately, and a hung one at most a sixth of its
        timeout later.
        """
        while True:
            await self.check_once()
            await self._sleep(self._every_s)
            interval_s = min(
                [
                    _MAX_INTERVAL_S,
                    *(spec.unresponsive_timeout_s / _CHECKS_PER_TIMEOUT for spec in self._specs),
                ]
            )
            if self.is_healthy and interval_s > self._every_s:
                await self._actor_factory.wait_for_change(interval_s - self._every_s)

    @property
    def is_healthy(self) -> bool:
        """Whether all children responded to the last check and none is draining or stopped."""
        return all(
            child.answered_at_s is not None
            and child.answered_at_s >= self._checked_at_s
            and child.draining_since_s is None
            for child in self._children.values()
        )

    async def check_once(self) -> None:
        """Check all children concurrently, then act on the results in order."""
        known = [
            (spec, self._children[spec.name]) for spec in self._specs if spec.name in self._children
        ]
        started_at_s = self._clock()
        check = await asyncio.gather(*(self._check_child(spec, child) for spec, child in known))
        self._checked_at_s = started_at_s
        for (spec, before), health in zip(known, check, strict=True):
            async with self._lock:
                # Skip a child that was removed or replaced during the check.
                if self._children.get(spec.name) is before:
                    await self._apply_check(spec, before, health)

    async def stop(self) -> None:
        """Shut down each child gracefully and then kill it, in descending `order`."""
        for _, group in itertools.groupby(reversed(self._specs), key=lambda spec: spec.order):
            await asyncio.gather(
                *(self._stop(spec) for spec in group if spec.name in self._children)
            )
        self._children.clear()

    def child(self, name: str) -> Child:
        """Return the state of a child, or raise `KeyError` if it was never started."""
        return self._children[name]

    async def _apply_check(self, spec: ChildSpec, before: Child, check: HealthCheck) -> None:
        now_s = self._clock()
        child, decisions = decide(spec, before, check, now_s)
        self._children[spec.name] = child
        if (
            check.pong is not None
            and child.stopped_until_s is None
            and child.incarnation == check.pong.incarnation != before.incarnation
        ):
            self._emit(
                "restarted" if before.incarnation or child.ledger.times_s else "started",
                spec,
                "it answers",
            )
        for decision in decisions:
            if not await self._act(spec, decision):
                self._children[spec.name] = before  # The next round will repeat the decision.
        if child.stopped_until_s is not None and before.stopped_until_s is None and not decisions:
            self._emit(
                "stopped",
                spec,
                "it is in a crash loop and will be recreated in "
                f"{child.stopped_until_s - now_s:.0f} s",
            )

    async def _check_child(self, spec: ChildSpec, child: Child) -> HealthCheck:
        if child.stopped_until_s is not None:
            return HealthCheck()
        try:
            pong = await self._actor_factory.ping(spec.name)
            if pong is None:
                if await self._actor_factory.is_gone(spec.name):
                    return HealthCheck(is_gone=True)
                return HealthCheck(
                    is_restarting=child.answered_at_s is not None
                    and await self._actor_factory.is_restarting(spec.name)
                )
            statistics = (
                await self._actor_factory.stats(spec.name)
                if spec.max_overdue_threads is not None
                else None
            )
        except AgentRaftError:
            return HealthCheck()
        return HealthCheck(pong, statistics=statistics)

    async def _act(self, spec: ChildSpec, decision: Decision) -> bool:
        match decision:
            case Create(why):
                await self._create(spec, why)
                return True
            case Kill(why, restart):
                if not await self._try_action(
                    spec, "kill", self._actor_factory.kill(spec.name, restart)
                ):
                    return False
                self._emit("killed" if restart else "stopped", spec, why)
            case Drain(why):
                if not await self._try_action(spec, "drain", self._actor_factory.drain(spec.name)):
                    return False
                self._emit("draining", spec, why)
            case _:
                assert_never(decision)
        return True

    async def _create(self, spec: ChildSpec, why: str) -> None:
        # A failed creation shows up as a missing child in the next round. That counts as a restart,
        # so repeated failures lead to a backoff.
        if await self._try_action(spec, "create", self._actor_factory.create(spec)):
            self._emit("created", spec, why)

    async def _await_start(self, spec: ChildSpec) -> None:
        until_s = self._clock() + spec.startup_timeout_s
        while self._clock() < until_s:
            check = await self._check_child(spec, self._children[spec.name])
            if check.pong is not None:
                self._children[spec.name], _ = decide(
                    spec, self._children[spec.name], HealthCheck(check.pong), self._clock()
                )
                self._emit("started", spec, "it answers")
                return
            if check.is_gone:
                return
            await self._sleep(min(self._every_s, spec.startup_timeout_s))

    async def _stop(self, spec: ChildSpec) -> None:
        await self._try_action(spec, "drain", self._actor_factory.drain(spec.name))
        if await self._try_action(spec, "kill", self._actor_factory.kill(spec.name, False)):
            self._emit("stopped", spec, "the cluster is stopping")

    async def _try_action(self, spec: ChildSpec, verb: str, action: Awaitable[None]) -> bool:
        try:
            await action
        except AgentRaftError as failure:
            self._emit("failed", spec, f"cannot {verb} it: {failure}")
            return False
        return True

    def _emit(self, kind: EventKind, spec: ChildSpec, why: str) -> None:
        child = self._children[spec.name]
        self._on_event(
            SupervisorEvent(
                kind, spec.name, spec.role, self._clock(), why, len(child.ledger.times_s)
            )
        )
