"""The stored state of one entity."""

import contextlib
import hmac
from collections.abc import Callable, Iterable
from typing import Literal

import msgspec

from agentraft_ray._core.log.commands import push, wake_command
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.stored_value import StoredValue
from agentraft_ray._core.protocol.data.messages import Call
from agentraft_ray._core.worker.effects.lease_messages import Holder, LeaseRequest
from agentraft_ray.errors import RunExpired, RunNotFound

_FREE_TTL_S = 3600  # The table of an entity that nobody holds expires after this time.


class Hold(msgspec.Struct):
    """The lease that one execution of an effect holds on an entity."""

    run_id: str
    call: Call
    request: LeaseRequest
    stage: Literal["checking", "started", "unknown"] = "checking"

    @property
    def effect(self) -> tuple[str, bytes]:
        """The identity of the effect among all runs."""
        return self.request.lineage, self.request.effect


class Entity(msgspec.Struct):
    """The content of an entity's table.

    Attributes:
        holds: The leases by id. Several exist only for nested effects and for retries.
        waiters: The runs that are suspended until an unknown effect is resolved, by request id.
        latest: The effect that started last, and the effects inside it.
    """

    holds: dict[str, Hold] = {}
    waiters: dict[str, str] = {}
    latest: set[tuple[str, bytes]] = set()


class EntityTable:
    """The table of one entity, as of its latest read or write."""

    def __init__(self, logs: RunLogs, name: str) -> None:
        self.name = name
        self._logs = logs
        self._value = StoredValue(logs, f"entity-{name}", "entity", Entity)
        self._written: Entity | None = None

    async def read(self) -> Entity:
        """Return the entity's state."""
        return await self._value.read() or Entity()

    async def write(self, entity: Entity) -> bool:
        """Replace the state, or return False if it has changed in the meantime."""
        ttl_s = 0 if entity.holds or entity.waiters else _FREE_TTL_S
        self._written = entity if await self._value.write(entity, ttl_s) else None
        return self._written is not None

    async def update(self, change: Callable[[Entity], object]) -> Entity:
        """Apply `change` atomically, and return the new state."""
        if (entity := self._written) is not None:  # The write fails if this state is outdated.
            change(entity)
            if await self.write(entity):
                return entity
        while True:  # A conflict means that another process has made progress.
            entity = await self.read()
            before = msgspec.msgpack.encode(entity)
            change(entity)
            if msgspec.msgpack.encode(entity) == before or await self.write(entity):
                return entity

    async def release(self, change: Callable[[Entity], object], by: str = "") -> None:
        """Apply a change that ends leases, and wake the waiting runs so that they try again."""
        woken = dict((await self.update(change)).waiters)
        if not woken:
            return
        # The runs stay listed until they are woken, so that a crash here can be repaired.
        for run_id in dict.fromkeys(woken.values()):
            with contextlib.suppress(RunNotFound, RunExpired):
                await push(self._logs, run_id, wake_command(by))
        await self.update(lambda entity: [entity.waiters.pop(key, None) for key in woken])

    def holder(self, hold_id: str, hold: Hold) -> Holder:
        """Return the description of a lease in this table."""
        return Holder(
            (self.name, hold_id),
            hold.run_id,
            *hold.effect,
            hold.request.name,
            hold.stage == "unknown",
        )


async def tables_of(logs: RunLogs, keys: Iterable[bytes]) -> list[EntityTable]:
    """Return the tables of some entities, in the order in which all processes acquire them.

    The names do not change when encryption keys are rotated, so no lease is overlooked.
    """
    secret = await logs.store.check_key()
    names = {hmac.digest(secret, key, "sha256")[:12].hex() for key in keys}
    return [EntityTable(logs, name) for name in sorted(names)]


async def release_unknown(logs: RunLogs, lease: tuple[str, str], by: str) -> None:
    """Release the entities of the unknown effect that holds a lease."""
    named = EntityTable(logs, lease[0])
    hold_id = lease[1]
    hold = (await named.read()).holds.get(hold_id)
    tables = [] if hold is None else await tables_of(logs, hold.request.keys)
    # The named table comes last, because a repeated call finds the other tables through it.
    for table in (*(table for table in tables if table.name != named.name), named):
        await table.release(lambda entity: entity.holds.pop(hold_id, None), by)
