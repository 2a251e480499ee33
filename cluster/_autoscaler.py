"""Autoscaling of the worker groups for steps that request their own resources."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Protocol

from agentraft_ray._util.periodic import repeat
from agentraft_ray.actors.rpc import names
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.pipeline import Step

__all__ = ["Demand", "GroupSize", "Groups", "resize"]


@dataclass(frozen=True, slots=True)
class Demand:
    """The current load of a worker group: its waiting requests and its busy workers."""

    waiting: int
    busy: int


@dataclass(frozen=True, slots=True)
class GroupSize:
    """The size of a worker group, including workers that are still starting.

    `spare_since_s` is the time since which the group has had idle workers, and `busiest` is the
    peak number of busy workers since then.
    """

    count: int
    min_count: int
    max_count: int
    spare_since_s: float | None = None
    busiest: int = 0


def resize(size: GroupSize, demand: Demand, now_s: float, idle_s: float) -> GroupSize:
    """Return the new size of a worker group for the current demand.

    One worker is added per waiting request. Workers that were not needed for `idle_s` seconds are
    removed.
    """
    if demand.waiting:
        count = min(size.max_count, size.count + demand.waiting)
        return replace(size, count=count, spare_since_s=None, busiest=0)
    if demand.busy >= size.count or size.count <= size.min_count:
        return replace(size, spare_since_s=None, busiest=0)
    since = now_s if size.spare_since_s is None else size.spare_since_s
    busiest = max(size.busiest, demand.busy)
    if now_s - since < idle_s:
        return replace(size, spare_since_s=since, busiest=busiest)
    return replace(size, count=max(size.min_count, busiest), spare_since_s=None, busiest=0)


_log = logging.getLogger("agentraft_ray")
_EVERY_S = 1.0
# The prefix of the coordinator statistics that count the requests waiting for each group.
_WAITING = "waiting:"

Statistics = Mapping[str, float | int | str]


class ActorOperations(Protocol):
    """The autoscaler's operations on actors, which `_deployment.py` implements on Ray."""

    async def start_worker(self, name: str, group: str) -> None:
        """Request a worker for a group, unless it exists. Do not wait for it to start."""

    async def stop_actor(self, name: str) -> None:
        """Stop an idle worker."""

    async def answers(self, name: str) -> bool:
        """Return True if the worker responds to a ping."""

    async def statistics(self, name: str) -> Statistics | None:
        """Return the statistics of a worker or coordinator, or None if it does not respond."""

    async def publish_groups(self, groups: Mapping[str, list[str]]) -> bool:
        """Send the workers of each group to all coordinators, and return True if all confirm."""


@dataclass
class _Group:
    size: GroupSize
    starting: set[str]
    active: list[str] = field(default_factory=list)  # The workers that coordinators use.
    # Workers that get no new requests and are finishing their current ones.
    draining: set[str] = field(default_factory=set)


class Groups:
    """The worker groups of one deployment.

    `plain` lists the fixed set of workers for steps without their own resources. Every other group
    starts with `min_count` workers and grows to `max_count` while requests are waiting.

    In this program, `wrap` starts a pipeline's groups and waits for them. For runs that arrive
    another way, such as through `resume_all`, a group starts once the autoscaler sees their
    requests.
    """

    def __init__(
        self,
        deployment: str,
        plain: list[str],
        coordinators: list[str],
        operations: ActorOperations,
        *,
        min_count: int,
        max_count: int,
        idle_s: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._deployment = deployment
        self._plain = plain
        self._coordinators = coordinators
        self._operations = operations
        self._min_count, self._max_count = min_count, max_count
        self._idle_s = idle_s
        self._clock = clock
        self._groups: dict[str, _Group] = {}
        self._published = self.workers
        self._lock = asyncio.Lock()

    @property
    def workers(self) -> dict[str, list[str]]:
        """The workers that coordinators should use, by group."""
        return {"": self._plain} | {
            name: list(group.active) for name, group in self._groups.items() if group.active
        }

    async def make(
        self, steps: list[Step], has_started: Callable[[Step, list[str]], Awaitable[None]]
    ) -> None:
        """Start the missing worker groups for these steps.

        `has_started` must return once a group's first workers are running. If it raises, the group
        is not created and the error propagates.
        """
        wanted: dict[str, Step] = {}
        for step in steps:
            wanted.setdefault(
                names.group_of(
                    step.num_cpus, step.num_gpus, dict(step.resources or {}), step.isolate
                ),
                step,
            )
        if wanted.keys() <= self.workers.keys():  # Return without waiting for the lock.
            return
        async with self._lock:
            try:
                for name, step in wanted.items():
                    if name not in self.workers:
                        await self._create_group(name, step, has_started)
            finally:
                await self._publish()

    async def _create_group(
        self, name: str, step: Step, has_started: Callable[[Step, list[str]], Awaitable[None]]
    ) -> None:
        group = self._groups.get(name) or await self._start_group(name)
        try:
            await has_started(step, self._first(name))
        except InvalidConfig:
            del self._groups[name]
            for worker in group.starting:
                await self._operations.stop_actor(worker)
            raise
        await self._add_started(group)

    async def _start_group(self, name: str) -> _Group:
        workers = self._first(name)
        group = self._groups[name] = _Group(
            GroupSize(len(workers), self._min_count, self._max_count), set(workers)
        )
        for worker in workers:
            await self._operations.start_worker(worker, name)
        return group

    async def run(self) -> None:
        """Scale the groups until cancelled."""
        await repeat(
            self.check_once,
            every_s=_EVERY_S,
            retry_on=AgentRaftError,
            name="scale the worker groups",
            wait_first=True,
        )

    async def check_once(self) -> None:
        """Add started workers, stop surplus workers that are idle, and resize each group once."""
        async with self._lock:
            waiting = await self._waiting()
            for name in waiting.keys() - self._groups.keys():
                _log.info(
                    "Steps are waiting for worker group %r, which has no workers. Starting %d.",
                    name,
                    self._min_count,
                )
                await self._start_group(name)
            for name, group in self._groups.items():
                await self._add_started(group)
                if self._max_count > self._min_count:
                    await self._stop_drained(group)
                    await self._resize(name, group, waiting[name])
            await self._publish()

    async def _waiting(self) -> Counter[str]:
        """Return the number of waiting requests for each group that has any."""
        waiting: Counter[str] = Counter()
        for name in self._coordinators:
            for statistic, count in (await self._operations.statistics(name) or {}).items():
                if statistic.startswith(_WAITING):
                    waiting[statistic.removeprefix(_WAITING)] += int(count)
        del waiting[""]  # The default group has a fixed size.
        return +waiting

    async def _publish(self) -> None:
        """Send the current workers to the coordinators, if they have changed."""
        workers = self.workers
        if workers != self._published and await self._operations.publish_groups(workers):
            self._published = workers

    async def _add_started(self, group: _Group) -> None:
        for name in sorted(group.starting):
            if await self._operations.answers(name):
                group.starting.discard(name)
                group.active.append(name)

    async def _stop_drained(self, group: _Group) -> None:
        for name in sorted(group.draining):
            statistics = await self._operations.statistics(name)
            if statistics is None or _has_work(statistics):
                continue
            group.draining.discard(name)
            await self._operations.stop_actor(name)

    async def _resize(self, name: str, group: _Group, waiting: int) -> None:
        busy = sum(
            [_has_work(await self._operations.statistics(worker)) for worker in group.active]
        )
        size = resize(
            group.size,
            Demand(max(0, waiting - len(group.starting)), busy),
            self._clock(),
            self._idle_s,
        )
        more = size.count - group.size.count
        group.size = size
        if more > 0:
            _log.info(
                "%d requests are waiting for worker group %r. Starting %d more workers.",
                waiting,
                name,
                more,
            )
            await self._grow(name, group, more)
        elif more < 0:
            _log.info(
                "Stopping %d workers of group %r that were idle for %.0f s.",
                -more,
                name,
                self._idle_s,
            )
            await self._shrink(group, -more)

    async def _grow(self, name: str, group: _Group, more: int) -> None:
        back = sorted(group.draining)[:more]
        group.draining.difference_update(back)
        group.active += back
        number = 0
        while more > len(back):
            worker = self._name(name, number)
            if (
                worker not in group.active
                and worker not in group.starting
                and worker not in group.draining
            ):
                group.starting.add(worker)
                await self._operations.start_worker(worker, name)
                more -= 1
            number += 1

    async def _shrink(self, group: _Group, fewer: int) -> None:
        for name in sorted(group.starting, reverse=True)[:fewer]:
            group.starting.discard(name)
            await self._operations.stop_actor(name)
            fewer -= 1
        for _ in range(fewer):
            group.draining.add(group.active.pop())

    def _first(self, group: str) -> list[str]:
        return [self._name(group, number) for number in range(self._min_count)]

    def _name(self, group: str, number: int) -> str:
        return names.worker(self._deployment, group, number)


def _has_work(statistics: Statistics | None) -> bool:
    return (
        statistics is not None
        and float(statistics.get("running", 0)) + float(statistics.get("queued", 0)) > 0
    )
