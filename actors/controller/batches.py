"""The assignment of handed-over batches to the actors of the driver pool."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from agentraft_ray.actors.controller.reconciler import ActorPool, Member
from agentraft_ray.actors.load import SATURATED
from agentraft_ray.actors.rpc.messages import encode
from agentraft_ray.batch._handover import Handover, StoredHandover
from agentraft_ray.batch._table import batch_names
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.errors import LogCorrupted

__all__ = ["BatchAssigner"]

_SCAN_S = 60.0  # A program may be killed between storing a handover and announcing it.
_LOST = (
    "The pipeline has no import path, and the processes that held it have ended. Run the batch "
    "again, or move the pipeline into a module."
)


class BatchAssigner:
    """The part of the controller that keeps one driver on each batch of the deployment.

    `call` calls a method of a member, and returns None if the member does not respond.
    """

    def __init__(self, logs: RunLogs, lease: str, call: Callable[..., Awaitable[Any]]) -> None:
        self._logs, self._lease, self._call = logs, lease, call
        self._batches: set[str] = set()
        self._definitions: dict[str, bytes] = {}  # By handover. They may contain pickled code.
        self._announced: dict[str, tuple[str, bytes]] = {}
        self._scanned_at_s = -math.inf

    def announce(self, batch: str, handover: str, definition: bytes) -> None:
        """Note a stored handover for the next round."""
        self._announced[handover] = batch, definition

    async def assign(self, pool: ActorPool) -> None:
        """Give each batch a running driver, and let idle actors share the busiest batches."""
        handovers, ready = await self._open(), {member.name: member for member in pool.ready}
        counts = Counter(handover.driver for handover in handovers.values())
        starts = []
        for batch, handover in handovers.items() if ready else ():
            member = ready.get(handover.driver)
            least = min(ready.values(), key=lambda other: counts[other.name])
            if member is None or (
                member.usage.load > SATURATED and counts[member.name] > counts[least.name] + 1
            ):
                member = least
                counts.update({handover.driver: -1, least.name: 1})
            starts.append((batch, handover, member, pool.members.get(handover.driver)))
        await asyncio.gather(*(self._start(*start) for start in starts))
        busy = [
            (batch, handover)
            for batch, handover, member, _ in starts
            if member.usage.load > SATURATED
            and await StoredHandover(self._logs, batch).is_divisible()
        ]
        pool.waiting = len(busy if ready else handovers)
        idle = [one for one in ready.values() if not (counts[one.name] or one.usage.requests)]
        for member, (batch, handover) in zip(idle, itertools.cycle(busy)):
            await self._send(member, batch, handover)

    async def end_all(self, reason: str) -> None:
        """End every handover, which stops its driver."""
        for batch, handover in (await self._open()).items():
            await StoredHandover(self._logs, batch).end(handover, reason)

    async def _open(self) -> dict[str, Handover]:
        if time.monotonic() - self._scanned_at_s > _SCAN_S:
            self._batches.update(await batch_names(self._logs))
            self._scanned_at_s = time.monotonic()
        while self._announced:
            key, (batch, definition) = self._announced.popitem()
            self._definitions[key] = definition
            self._batches.add(batch)
        found = {}
        for batch in sorted(self._batches):
            # Another deployment may use the store with another key.
            with contextlib.suppress(LogCorrupted):
                handover = await StoredHandover(self._logs, batch).open()
                if handover is not None and handover.lease == self._lease:
                    found[batch] = handover
        self._batches = set(found)
        self._definitions = {
            one.id: encode(one.definition) if one.definition else self._definitions.get(one.id, b"")
            for one in found.values()
        }
        return found

    async def _start(
        self, batch: str, handover: Handover, member: Member, earlier: Member | None
    ) -> None:
        stored, definition = StoredHandover(self._logs, batch), self._definitions[handover.id]
        if not definition and earlier is not None:
            if (held := await self._call(earlier, "definition", handover.id)) is None:
                return
            definition = self._definitions[handover.id] = held
        if not definition:
            is_submitter_alive = await self._logs.store.lease_alive(handover.id)
            if not is_submitter_alive and handover.id not in self._announced:
                await stored.end(handover, _LOST)
            return
        assigned = handover if member is earlier else await stored.assign(handover, member.name)
        if assigned is not None:
            await self._send(member, batch, assigned)

    async def _send(self, member: Member, batch: str, handover: Handover) -> None:
        arguments = batch, encode(handover), member.name != handover.driver
        # A definition may be large, so it is sent only to a driver that lacks it.
        if await self._call(member, "drive", *arguments, b"") is False:
            await self._call(member, "drive", *arguments, self._definitions[handover.id])
