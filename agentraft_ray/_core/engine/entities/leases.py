"""The operations on entity leases, which a run's owner performs for the run's steps."""

import asyncio
import contextlib
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256

import msgspec

from agentraft_ray._core.engine.entities.table import Entity, EntityTable, Hold, tables_of
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.stored_value import retry_during_outage
from agentraft_ray._core.protocol.data.messages import Call
from agentraft_ray._core.protocol.machine import RunMachine
from agentraft_ray._core.worker.effects.lease_messages import LeaseReply, LeaseRequest
from agentraft_ray._util.identity import child_record_id
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.errors import RunExpired, RunNotFound

_POLL_S = 0.05  # The interval between checks of an entity that another process may release.
_REQUEST_S = 5.0  # The time after which a queued request returns, and the step sends it again.
_MAX_GRANTED = 10_000


@dataclass
class _Queue:
    """The requests of one owner that wait for an entity. Only the first reads the store."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    released: asyncio.Event = field(default_factory=asyncio.Event)


class EntityLeases:
    """The handler of the `LeaseRequest`s of one owner's runs.

    `machine_of` returns the state machine of a run that is active at this owner, or None.
    """

    def __init__(self, logs: RunLogs, machine_of: Callable[[str], RunMachine | None]) -> None:
        self._logs = logs
        self._machine_of = machine_of
        self._queues = weakref.WeakValueDictionary[tuple[object, ...], _Queue]()
        self._guard_warning = ThrottledWarning()
        # The tables of the latest granted calls by hold id, whose next operation needs no read.
        self._granted: dict[str, list[EntityTable]] = {}

    async def handle(self, run_id: str, call: Call, request: LeaseRequest) -> LeaseReply:
        """Perform an operation for the step execution `call`. May raise StoreError."""
        hold_id = sha256(msgspec.msgpack.encode((run_id, call, request.number))).hexdigest()[:16]
        operations = {"acquire": self._try_all, "queue": self._queue, "start": self._start}
        operation = operations.get(request.operation, self._end)
        return await retry_during_outage(partial(operation, hold_id, Hold(run_id, call, request)))

    async def _queue(self, hold_id: str, own: Hold) -> LeaseReply:
        if not own.request.is_named:
            self._guard_warning.log(
                "Runs are queuing for the effect %r, because all effects of its guard share one "
                "lease. Name the argument that it changes with guard.effect(entity=...).",
                own.request.name,
            )
        queue = self._get_or_create_queue(own)
        loop = asyncio.get_running_loop()
        until = loop.time() + _REQUEST_S
        async with queue.turn:  # Each earlier request leaves by its own, earlier deadline.
            while True:
                queue.released.clear()
                reply = await self._try_all(hold_id, own)
                if not reply.is_busy or loop.time() >= until:
                    return reply
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_POLL_S):
                        await queue.released.wait()

    def _get_or_create_queue(self, own: Hold) -> _Queue:
        # Child runs that share their parent's lease must not queue behind other runs.
        return self._queues.setdefault((own.request.keys, self._parent_of(own)), _Queue())

    def _parent_of(self, own: Hold) -> str:
        machine = self._machine_of(own.run_id)
        return "" if machine is None else machine.state.task.parent

    async def _try_all(self, hold_id: str, own: Hold) -> LeaseReply:
        """Acquire all of a call's entities, or none."""
        machine = self._machine_of(own.run_id)
        if machine is None or not machine.waits_for(own.call):
            return LeaseReply()
        tables = await tables_of(self._logs, own.request.keys)
        is_unchanged = True
        for index, table in enumerate(tables):
            reply = await self._try_one(table, hold_id, own)
            if not reply.is_granted:
                for acquired in tables[:index]:
                    await acquired.update(lambda entity: entity.holds.pop(hold_id, None))
                return reply
            is_unchanged &= reply.is_unchanged
        self._granted[hold_id] = tables
        if len(self._granted) > _MAX_GRANTED:
            del self._granted[next(iter(self._granted))]
        return LeaseReply(is_granted=True, is_unchanged=is_unchanged)

    async def _try_one(self, table: EntityTable, hold_id: str, own: Hold) -> LeaseReply:
        while True:
            entity = await table.read()
            unknown = None
            for key, other in list(entity.holds.items()):
                if key == hold_id or await self._encloses(other, own):
                    continue
                if await self._is_active(other):
                    return LeaseReply(holder=table.holder(key, other))
                if other.stage == "checking" or not other.request.is_named:
                    del entity.holds[key]
                elif not (own.request.is_retry and other.effect == own.effect):
                    other.stage = "unknown"
                    unknown = table.holder(key, other)
            if unknown is None:
                entity.holds.setdefault(hold_id, own)
            elif unknown.lineage != own.request.lineage:  # Otherwise the step asks a human.
                entity.waiters[hold_id] = own.run_id
            if await table.write(entity):
                return LeaseReply(unknown is None, unknown, own.effect in entity.latest)

    async def _is_active(self, hold: Hold) -> bool:
        """Return True if the execution that holds a lease may still release it."""
        if hold.stage == "unknown":
            return False
        machine = self._machine_of(hold.run_id)
        token = hold.call.token
        store = self._logs.store
        if machine is not None and machine.token == token:
            effect = machine.running_effects.get(hold.request.effect)
            return machine.waits_for(hold.call) or bool(effect and effect.call == hold.call.number)
        meta = await store.meta(hold.run_id)
        return (
            meta is not None
            and (meta.status, meta.token) == ("open", token)
            and await store.lease_alive(token.owner)
        )

    def _is_parallel(self, hold: Hold, own: Hold) -> bool:
        """Return True if another running step of the same run is using a lease."""
        machine = self._machine_of(own.run_id)
        is_other_step = hold.run_id == own.run_id and hold.call != own.call
        return (
            is_other_step
            and hold.stage != "unknown"
            and bool(machine and machine.waits_for(hold.call))
        )

    async def _encloses(self, outer: Hold, own: Hold) -> bool:
        """Return True if the function of `outer` makes the call, directly or in a child run."""
        path = outer.request.path
        if (outer.run_id, outer.call) == (own.run_id, own.call):
            return own.request.path != path and own.request.path.startswith(path)
        child = own.request.lineage
        for first in await self._logs.ancestors(self._parent_of(own)):
            if (lineage := first.keys_of or first.run) == outer.request.lineage:
                with contextlib.suppress(RunNotFound, RunExpired):
                    children = (await self._logs.fold(outer.run_id)).started_children
                    started = children.get(child_record_id(child))
                    return started is not None and started.path.startswith(path)
            child = lineage
        return False

    async def _start(self, hold_id: str, own: Hold) -> LeaseReply:
        def mark(entity: Entity) -> None:
            if hold_id in entity.holds:
                entity.holds[hold_id].stage = "started"
                if entity.latest.isdisjoint(hold.effect for hold in entity.holds.values()):
                    entity.latest.clear()
                entity.latest.add(own.effect)

        tables = self._granted.pop(hold_id, None) or await tables_of(self._logs, own.request.keys)
        for table in tables:
            if hold_id not in (await table.update(mark)).holds:
                return LeaseReply()
        self._granted[hold_id] = tables
        return LeaseReply(is_granted=True)

    async def _end(self, hold_id: str, own: Hold) -> LeaseReply:
        operation = own.request.operation

        def end(entity: Entity) -> None:
            hold = entity.holds.pop(hold_id, None)
            is_unknown = operation == "leave" and hold is not None and hold.stage != "checking"
            if operation == "resolve" or is_unknown:  # This execution replaces the earlier ones.
                for key, other in list(entity.holds.items()):
                    if other.effect == own.effect and not self._is_parallel(other, own):
                        del entity.holds[key]
            if is_unknown and own.request.is_named:
                entity.holds[hold_id] = msgspec.structs.replace(own, stage="unknown")

        tables = self._granted.pop(hold_id, None) or await tables_of(self._logs, own.request.keys)
        for table in tables:
            await table.release(end)
        if self._queues:
            self._get_or_create_queue(own).released.set()
        return LeaseReply()
