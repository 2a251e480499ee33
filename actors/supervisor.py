"""Keeps the actors of a cluster alive: checks every one, restarts it if necessary, and reports what
happened. No Ray here.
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
    "Kill",
    "RestartLedger",
    "Seen",
    "Supervisor",
    "SupervisorEvent",
    "decide",
]

_MAX_INTERVAL_S = 5.0  # between two checks while all children are healthy
_CHECKS_PER_TIMEOUT = 6


@dataclass(frozen=True, slots=True)
class ChildSpec:
    """One actor to keep alive. Children are started by `order` from low to high and stopped the
    other way round.

    More than `max_restarts` restarts in `period_s` are a crash loop: the child is stopped, and
    created again after a back-off that doubles from `back_off_s` to `back_off_max_s`. Ray restarts
    without a back-off (45 times in 25 s were seen), hence the limits.
    """

    name: str
    role: str
    order: int = 0
    max_restarts: int = 5
    period_s: float = 60.0
    # Until the first pong of a new process: imports take their time, models more.
    startup_timeout_s: float = 120.0
    # Without a pong, or with a work loop that late: it is blocked.
    unresponsive_timeout_s: float = 20.0
    back_off_s: float = 5.0
    back_off_max_s: float = 300.0
    # It is replaced when its abandoned threads outnumber both this and its running sync steps.
    max_overdue_threads: int | None = None
    drain_s: float = 60.0  # how long a child that is replaced may finish what it has

    def __post_init__(self) -> None:
        if self.max_restarts < 0:
            raise InvalidConfig(
                f"child {self.name!r}: max_restarts={self.max_restarts} must be at least 0"
            )
        for name in (
            "period_s",
            "startup_timeout_s",
            "unresponsive_timeout_s",
            "back_off_s",
            "drain_s",
        ):
            if getattr(self, name) <= 0:
                raise InvalidConfig(
                    f"child {self.name!r}: {name}={getattr(self, name)} must be over 0"
                )
        if self.back_off_max_s < self.back_off_s:
            raise InvalidConfig(
                f"child {self.name!r}: back_off_max_s={self.back_off_max_s} is below "
                f"back_off_s={self.back_off_s}"
            )


@dataclass(frozen=True, slots=True)
class RestartLedger:
    """When a child was restarted; only what is within the period counts, and no more times are kept
    than can matter.
    """

    times_s: tuple[float, ...] = ()

    def add(self, now_s: float, period_s: float, max_restarts: int) -> RestartLedger:
        """One restart more, now."""
        recent = [one for one in self.times_s if now_s - period_s <= one <= now_s]
        return RestartLedger((*recent, now_s)[-(max_restarts + 1) :])

    def is_exceeded(self, now_s: float, period_s: float, max_restarts: int) -> bool:
        """Whether there were more than `max_restarts` restarts in the last `period_s`."""
        return sum(now_s - period_s <= one <= now_s for one in self.times_s) > max_restarts


@dataclass(frozen=True, slots=True)
class Child:
    """What is known of a child. `incarnation` is "" until a new process has answered;
    `stopped_until_s`: no process before that.
    """

    born_at_s: float
    answered_at_s: float | None = None
    incarnation: str = ""
    ledger: RestartLedger = RestartLedger()
    stopped_until_s: float | None = None
    loops: int = 0  # crash loops in a row
    draining_since_s: float | None = None


@dataclass(frozen=True, slots=True)
class Seen:
    """One check of a child: its pong, or none; whether it has ended for good or is being restarted;
    its figures if they were requested.
    """

    pong: Pong | None = None
    is_gone: bool = False
    figures: Mapping[str, float | int | str] | None = None
    is_restarting: bool = False


@dataclass(frozen=True, slots=True)
class Kill:
    """End the process; with `restart` another one takes its place at once."""

    why: str
    restart: bool


@dataclass(frozen=True, slots=True)
class Create:
    """Create the child again."""

    why: str


@dataclass(frozen=True, slots=True)
class Drain:
    """Tell the child to accept nothing new."""

    why: str


Decision = Kill | Create | Drain


def decide(
    spec: ChildSpec, child: Child, seen: Seen, now_s: float
) -> tuple[Child, tuple[Decision, ...]]:
    """The state after this check, and the actions to take."""
    if child.stopped_until_s is not None:
        if now_s < child.stopped_until_s:
            return child, ()
        return Child(now_s, loops=child.loops), (Create("its back-off has ended"),)
    if seen.pong is not None:
        return _answered(spec, child, seen, seen.pong, now_s)
    if seen.is_gone:
        counted, is_loop = _restarted(spec, child, now_s)
        return (counted, ()) if is_loop else (counted, (Create("it had ended"),))
    # The restart is counted when the new process answers.
    if seen.is_restarting and child.answered_at_s is not None:
        return replace(child, born_at_s=now_s, answered_at_s=None), ()
    silent_since_s, timeout_s = (
        (child.born_at_s, spec.startup_timeout_s)
        if child.answered_at_s is None
        else (child.answered_at_s, spec.unresponsive_timeout_s)
    )
    if now_s - silent_since_s < timeout_s:
        return child, ()
    return _hangs(spec, child, f"no answer for {now_s - silent_since_s:.0f} s", now_s)


def _answered(
    spec: ChildSpec, child: Child, seen: Seen, pong: Pong, now_s: float
) -> tuple[Child, tuple[Decision, ...]]:
    if child.incarnation and pong.incarnation != child.incarnation:
        child, is_loop = _restarted(spec, child, now_s)
        if is_loop:
            return child, (Kill("it is in a crash loop", restart=False),)
    if pong.lag_s >= spec.unresponsive_timeout_s:
        return _hangs(spec, child, f"its work loop is blocked for {pong.lag_s:.0f} s", now_s)
    has_calmed_down = child.answered_at_s is not None and now_s - child.born_at_s >= max(
        spec.period_s, spec.back_off_max_s
    )
    child = replace(
        child,
        incarnation=pong.incarnation,
        answered_at_s=now_s,
        loops=0 if has_calmed_down else child.loops,
    )
    return _replaced_if_overdue(spec, child, seen.figures, now_s)


def _replaced_if_overdue(
    spec: ChildSpec, child: Child, figures: Mapping[str, float | int | str] | None, now_s: float
) -> tuple[Child, tuple[Decision, ...]]:
    """A thread that overran its time cannot be ended, only its process: it finishes what else it
    has, then it goes.
    """
    if child.draining_since_s is None:
        overdue = _figure(figures, "overdue_threads")
        if spec.max_overdue_threads is None or overdue <= max(
            spec.max_overdue_threads, _figure(figures, "step_threads")
        ):
            return child, ()
        return replace(child, draining_since_s=now_s), (
            Drain(f"{overdue:.0f} threads run past their time-out"),
        )
    busy = _figure(figures, "running") + _figure(figures, "queued") if figures is not None else 1.0
    if busy > 0 and now_s - child.draining_since_s < spec.drain_s:
        return child, ()
    fresh = replace(
        child, born_at_s=now_s, answered_at_s=None, incarnation="", draining_since_s=None
    )
    return fresh, (Kill("it is replaced", restart=True),)


def _hangs(
    spec: ChildSpec, child: Child, why: str, now_s: float
) -> tuple[Child, tuple[Decision, ...]]:
    child, is_loop = _restarted(spec, child, now_s)
    return child, (Kill(why, restart=not is_loop),)


def _restarted(spec: ChildSpec, child: Child, now_s: float) -> tuple[Child, bool]:
    """Count a restart; whether the child is in a crash loop, and stopped for that."""
    ledger = child.ledger.add(now_s, spec.period_s, spec.max_restarts)
    fresh = Child(now_s, ledger=ledger, loops=child.loops)
    if not ledger.is_exceeded(now_s, spec.period_s, spec.max_restarts):
        return fresh, False
    wait_s = min(spec.back_off_max_s, spec.back_off_s * 2.0 ** min(child.loops, 30))
    return replace(fresh, stopped_until_s=now_s + wait_s, loops=child.loops + 1), True


def _figure(figures: Mapping[str, float | int | str] | None, name: str) -> float:
    found = (figures or {}).get(name, 0)
    return float(found) if isinstance(found, int | float) else 0.0


EventKind = Literal["started", "restarted", "killed", "stopped", "created", "draining", "failed"]


@dataclass(frozen=True, slots=True)
class SupervisorEvent:
    """Something that happened to a child. `restarts` = how many are counted in its period now.

    "restarted": a new process answers under its name. "killed": it was ended, another one comes.
    "stopped": ended without another one, for a crash loop or because the supervisor stops.
    "failed": what was to be done could not be; it is tried again.
    """

    kind: EventKind
    name: str
    role: str
    at_s: float
    why: str = ""
    restarts: int = 0


class ActorFactory(Protocol):
    """Creates, calls and ends the children. Every call is bounded in time by itself and raises
    AgentRaftError if it cannot be carried out.
    """

    async def ping(self, name: str) -> Pong | None:
        """The child's pong; None if there was no answer in time, or it is not there."""

    async def is_gone(self, name: str) -> bool:
        """Whether nothing will ever answer under this name again unless it is created."""

    async def is_restarting(self, name: str) -> bool:
        """Whether the child is waiting for a new process."""

    async def stats(self, name: str) -> Mapping[str, float | int | str] | None:
        """The child's figures, None if it did not answer."""

    async def drain(self, name: str) -> None:
        """Tell the child to accept nothing new."""

    async def kill(self, name: str, restart: bool) -> None:
        """End its process; another one takes its place if `restart`. Nothing happens if it is gone
        already.
        """

    async def create(self, spec: ChildSpec) -> None:
        """Make the child, or find the living one of that name."""

    async def wait_for_change(self, timeout_s: float) -> None:
        """Return when a child's process ends or a child is created, or after `timeout_s`."""


class Supervisor:
    """One for one: a child that fails is restarted alone. `start`, then `run` until it is
    cancelled, then `stop`.

    `on_event` must not raise. `clock` and `sleep` are there for tests; the clock never goes back.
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
                "two children share a name: "
                f"{sorted(name for name in names if names.count(name) > 1)}; names must differ"
            )
        self._on_event = on_event
        self._every_s, self._clock, self._sleep = every_s, clock, sleep
        self._children: dict[str, Child] = {}
        self._checked_at_s = 0.0
        # Children are created and ended one at a time: no two have one name, and none is missed.
        self._turn = asyncio.Lock()

    async def start(self) -> None:
        """Create all children in their order: those of one order together, the next ones when these
        answer or have timed out.

        One that does not come is left to `run`. Nothing is killed here.
        """
        for _, group in itertools.groupby(self._specs, key=lambda spec: spec.order):
            specs = list(group)
            for spec in specs:
                self._children[spec.name] = Child(self._clock())
            await asyncio.gather(*(self._create(spec, "the cluster starts") for spec in specs))
            await asyncio.gather(*(self._await_start(spec) for spec in specs))

    async def add(self, spec: ChildSpec) -> None:
        """Create one more child, and supervise it from now on; an existing one of that name stays
        as it is.
        """
        async with self._turn:
            if spec.name not in self._children:
                self._specs = sorted([*self._specs, spec], key=lambda one: one.order)
                self._children[spec.name] = Child(self._clock())
                await self._create(spec, "it is wanted")

    async def remove(self, name: str) -> None:
        """End a child and stop supervising it; does nothing if there is none of that name."""
        async with self._turn:
            spec = next((one for one in self._specs if one.name == name), None)
            if spec is not None:
                await self._done(spec, "kill", self._actor_factory.kill(name, False))
                self._specs.remove(spec)
                self._children.pop(name, None)

    async def replace(self, name: str, why: str) -> None:
        """End a child and create it again at once, with the factory's current arguments."""
        async with self._turn:
            spec = next((one for one in self._specs if one.name == name), None)
            if spec is not None and await self._done(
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
            await self.look()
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
        """Whether every child answered the latest check, and none is draining or in a crash loop."""
        return all(
            child.answered_at_s is not None
            and child.answered_at_s >= self._checked_at_s
            and child.draining_since_s is None
            for child in self._children.values()
        )

    async def look(self) -> None:
        """One round: check all children at once, then act in their order."""
        known = [
            (spec, self._children[spec.name]) for spec in self._specs if spec.name in self._children
        ]
        started_at_s = self._clock()
        seen = await asyncio.gather(*(self._seen(spec, child) for spec, child in known))
        self._checked_at_s = started_at_s
        for (spec, before), one in zip(known, seen, strict=True):
            async with self._turn:
                # Else it was removed or replaced during the check.
                if self._children.get(spec.name) is before:
                    await self._follow(spec, before, one)

    async def stop(self) -> None:
        """Drain and end all children in reverse order; those of one order together."""
        for _, group in itertools.groupby(reversed(self._specs), key=lambda spec: spec.order):
            await asyncio.gather(
                *(self._stop(spec) for spec in group if spec.name in self._children)
            )
        self._children.clear()

    def child(self, name: str) -> Child:
        """What is known of a child. Raises KeyError for one that was never started."""
        return self._children[name]

    async def _follow(self, spec: ChildSpec, before: Child, seen: Seen) -> None:
        now_s = self._clock()
        child, decisions = decide(spec, before, seen, now_s)
        self._children[spec.name] = child
        if (
            seen.pong is not None
            and child.stopped_until_s is None
            and child.incarnation == seen.pong.incarnation != before.incarnation
        ):
            self._tell(
                "restarted" if before.incarnation or child.ledger.times_s else "started",
                spec,
                "it answers",
            )
        for decision in decisions:
            if not await self._act(spec, decision):
                self._children[spec.name] = before  # so that the next round decides the same
        if child.stopped_until_s is not None and before.stopped_until_s is None and not decisions:
            self._tell(
                "stopped",
                spec,
                f"crash loop; it is created again in {child.stopped_until_s - now_s:.0f} s",
            )

    async def _seen(self, spec: ChildSpec, child: Child) -> Seen:
        if child.stopped_until_s is not None:
            return Seen()
        try:
            pong = await self._actor_factory.ping(spec.name)
            if pong is None:
                if await self._actor_factory.is_gone(spec.name):
                    return Seen(is_gone=True)
                return Seen(
                    is_restarting=child.answered_at_s is not None
                    and await self._actor_factory.is_restarting(spec.name)
                )
            figures = (
                await self._actor_factory.stats(spec.name)
                if spec.max_overdue_threads is not None
                else None
            )
        except AgentRaftError:
            return Seen()
        return Seen(pong, figures=figures)

    async def _act(self, spec: ChildSpec, decision: Decision) -> bool:
        match decision:
            case Create(why):
                await self._create(spec, why)
                return True
            case Kill(why, restart):
                if not await self._done(spec, "kill", self._actor_factory.kill(spec.name, restart)):
                    return False
                self._tell("killed" if restart else "stopped", spec, why)
            case Drain(why):
                if not await self._done(spec, "drain", self._actor_factory.drain(spec.name)):
                    return False
                self._tell("draining", spec, why)
            case _:
                assert_never(decision)
        return True

    async def _create(self, spec: ChildSpec, why: str) -> None:
        # One that could not be created is seen to be gone in the next round: that counts as a
        # restart, and so ends in a back-off.
        if await self._done(spec, "create", self._actor_factory.create(spec)):
            self._tell("created", spec, why)

    async def _await_start(self, spec: ChildSpec) -> None:
        until_s = self._clock() + spec.startup_timeout_s
        while self._clock() < until_s:
            seen = await self._seen(spec, self._children[spec.name])
            if seen.pong is not None:
                self._children[spec.name], _ = decide(
                    spec, self._children[spec.name], Seen(seen.pong), self._clock()
                )
                self._tell("started", spec, "it answers")
                return
            if seen.is_gone:
                return
            await self._sleep(min(self._every_s, spec.startup_timeout_s))

    async def _stop(self, spec: ChildSpec) -> None:
        await self._done(spec, "drain", self._actor_factory.drain(spec.name))
        if await self._done(spec, "kill", self._actor_factory.kill(spec.name, False)):
            self._tell("stopped", spec, "the cluster stops")

    async def _done(self, spec: ChildSpec, verb: str, doing: Awaitable[None]) -> bool:
        try:
            await doing
        except AgentRaftError as failure:
            self._tell("failed", spec, f"cannot {verb} it: {failure}")
            return False
        return True

    def _tell(self, kind: EventKind, spec: ChildSpec, why: str) -> None:
        child = self._children[spec.name]
        self._on_event(
            SupervisorEvent(
                kind, spec.name, spec.role, self._clock(), why, len(child.ledger.times_s)
            )
        )
