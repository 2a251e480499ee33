"""Workers for steps with resources of their own: created on demand, and scaled with the queue."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Protocol

from agentraft_ray.actors.rpc import names
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.pipeline import Step

__all__ = ["Demand", "GroupSize", "Groups", "resize"]


@dataclass(frozen=True, slots=True)
class Demand:
    """What a group has to do now: requests that no worker has room for, and workers that have
    something to do.
    """

    waiting: int
    busy: int


@dataclass(frozen=True, slots=True)
class GroupSize:
    """Workers of a group, those included that are still to come. `spare_since_s`: since when not
    all of them have had work at a time; `busiest` = the most that had since then.
    """

    count: int
    count_min: int
    max_count: int
    spare_since_s: float | None = None
    busiest: int = 0


def resize(size: GroupSize, demand: Demand, now_s: float, idle_s: float) -> GroupSize:
    """The size after this round. One worker more for every request that waits; those go that were
    not needed for `idle_s`.
    """
    if demand.waiting:
        count = min(size.max_count, size.count + demand.waiting)
        return replace(size, count=count, spare_since_s=None, busiest=0)
    if demand.busy >= size.count or size.count <= size.count_min:
        return replace(size, spare_since_s=None, busiest=0)
    since = now_s if size.spare_since_s is None else size.spare_since_s
    busiest = max(size.busiest, demand.busy)
    if now_s - since < idle_s:
        return replace(size, spare_since_s=since, busiest=busiest)
    return replace(size, count=max(size.count_min, busiest), spare_since_s=None, busiest=0)


_log = logging.getLogger("agentraft_ray")
_EVERY_S = 1.0
# Prefix of the figures in which a coordinator reports the requests that wait for a group.
_WAITING = "waiting:"

Figures = Mapping[str, float | int | str]


class ActorOperations(Protocol):
    """The autoscaler's operations on actors; `cluster.deployment` implements them on Ray."""

    async def start_worker(self, name: str, group: str) -> None:
        """Start a worker for the steps of a group, unless it is there; it may take its time to
        come.
        """

    async def stop_actor(self, name: str) -> None:
        """End a worker that has nothing to do."""

    async def answers(self, name: str) -> bool:
        """Whether a worker is there."""

    async def figures(self, name: str) -> Figures | None:
        """What a worker or coordinator counts; None if it does not answer."""

    async def tell(self, groups: Mapping[str, list[str]]) -> bool:
        """Tell every coordinator the workers of each group; whether all have confirmed."""


@dataclass
class _Group:
    size: GroupSize
    coming: set[str]
    here: list[str] = field(default_factory=list)  # coordinators know them
    # Coordinators do not know them any more; they finish what they have.
    leaving: set[str] = field(default_factory=set)


class Groups:
    """The groups of one deployment. `plain` = the workers for steps without resources of their own;
    their number is fixed.

    A group has `count_min` workers at first, and up to `max_count` while requests wait for one. A
    program that wraps a pipeline here waits until they have started; where runs came another way
    (by `resume_all`), their steps wait, which `look` sees.
    """

    def __init__(
        self,
        deployment: str,
        plain: list[str],
        coordinators: list[str],
        operations: ActorOperations,
        *,
        count_min: int,
        max_count: int,
        idle_s: float,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
    ) -> None:
        self._deployment = deployment
        self._plain = plain
        self._coordinators = coordinators
        self._operations = operations
        self._count_min, self._max_count = count_min, max_count
        self._idle_s = idle_s
        self._clock, self._sleep = clock, sleep
        self._groups: dict[str, _Group] = {}
        self._published = self.workers
        self._turn = asyncio.Lock()

    @property
    def workers(self) -> dict[str, list[str]]:
        """The workers that coordinators are to know, by group."""
        return {"": self._plain} | {
            name: list(group.here) for name, group in self._groups.items() if group.here
        }

    async def make(
        self, steps: list[Step], has_started: Callable[[Step, list[str]], Awaitable[None]]
    ) -> None:
        """Start the groups that these steps need and that are not there; `has_started` returns when
        the first workers of one have.

        Raises what `has_started` raises; the group is not made then.
        """
        wanted: dict[str, Step] = {}
        for step in steps:
            wanted.setdefault(
                names.group_of(
                    step.num_cpus, step.num_gpus, dict(step.resources or {}), step.isolate
                ),
                step,
            )
        if wanted.keys() <= self.workers.keys():  # without waiting for those that start others
            return
        async with self._turn:
            try:
                for name, step in wanted.items():
                    if name not in self.workers:
                        await self._make(name, step, has_started)
            finally:
                await self._tell()

    async def _make(
        self, name: str, step: Step, has_started: Callable[[Step, list[str]], Awaitable[None]]
    ) -> None:
        group = self._groups.get(name) or await self._begin(name)
        try:
            await has_started(step, self._first(name))
        except InvalidConfig:
            del self._groups[name]
            for worker in group.coming:
                await self._operations.stop_actor(worker)
            raise
        await self._add_started(group)

    async def _begin(self, name: str) -> _Group:
        workers = self._first(name)
        group = self._groups[name] = _Group(
            GroupSize(len(workers), self._count_min, self._max_count), set(workers)
        )
        for worker in workers:
            await self._operations.start_worker(worker, name)
        return group

    async def run(self) -> None:
        """Follow the demand until cancelled."""
        while True:
            await self._sleep(_EVERY_S)
            try:
                await self.look()
            except AgentRaftError as error:
                _log.warning("the worker groups cannot be scaled now: %s", error)

    async def look(self) -> None:
        """One round: who has come, who is done, and how many there should be."""
        async with self._turn:
            waiting = await self._waiting()
            for name in waiting.keys() - self._groups.keys():
                _log.info(
                    "steps wait for workers %r and there are none; starting %d",
                    name,
                    self._count_min,
                )
                await self._begin(name)
            for name, group in self._groups.items():
                await self._add_started(group)
                if self._max_count > self._count_min:
                    await self._stop_drained(group)
                    await self._resize(name, group, waiting[name])
            await self._tell()

    async def _waiting(self) -> Counter[str]:
        """How many requests wait for a worker of each group; without the groups for which none
        does.
        """
        waiting: Counter[str] = Counter()
        for name in self._coordinators:
            for figure, count in (await self._operations.figures(name) or {}).items():
                if figure.startswith(_WAITING):
                    waiting[figure.removeprefix(_WAITING)] += int(count)
        del waiting[""]  # the plain ones are fixed
        return +waiting

    async def _tell(self) -> None:
        """Send the current workers to the coordinators, if they have changed."""
        workers = self.workers
        if workers != self._published and await self._operations.tell(workers):
            self._published = workers

    async def _add_started(self, group: _Group) -> None:
        for name in sorted(group.coming):
            if await self._operations.answers(name):
                group.coming.discard(name)
                group.here.append(name)

    async def _stop_drained(self, group: _Group) -> None:
        for name in sorted(group.leaving):
            figures = await self._operations.figures(name)
            if figures is None or _has_work(figures):
                continue
            group.leaving.discard(name)
            await self._operations.stop_actor(name)

    async def _resize(self, name: str, group: _Group, waiting: int) -> None:
        busy = sum([_has_work(await self._operations.figures(worker)) for worker in group.here])
        size = resize(
            group.size,
            Demand(max(0, waiting - len(group.coming)), busy),
            self._clock(),
            self._idle_s,
        )
        more = size.count - group.size.count
        group.size = size
        if more > 0:
            _log.info("%d requests wait for workers %r; starting %d more", waiting, name, more)
            await self._grow(name, group, more)
        elif more < 0:
            _log.info("stopping %d of the workers %r, idle for %.0f s", -more, name, self._idle_s)
            await self._shrink(group, -more)

    async def _grow(self, name: str, group: _Group, more: int) -> None:
        back = sorted(group.leaving)[:more]
        group.leaving.difference_update(back)
        group.here += back
        number = 0
        while more > len(back):
            worker = self._name(name, number)
            if (
                worker not in group.here
                and worker not in group.coming
                and worker not in group.leaving
            ):
                group.coming.add(worker)
                await self._operations.start_worker(worker, name)
                more -= 1
            number += 1

    async def _shrink(self, group: _Group, fewer: int) -> None:
        for name in sorted(group.coming, reverse=True)[:fewer]:
            group.coming.discard(name)
            await self._operations.stop_actor(name)
            fewer -= 1
        for _ in range(fewer):
            group.leaving.add(group.here.pop())

    def _first(self, group: str) -> list[str]:
        return [self._name(group, number) for number in range(self._count_min)]

    def _name(self, group: str, number: int) -> str:
        return names.worker(self._deployment, group, number)


def _has_work(figures: Figures | None) -> bool:
    return (
        figures is not None
        and float(figures.get("running", 0)) + float(figures.get("queued", 0)) > 0
    )
