"""The store actor: everything that a deployment does to its store except writing to logs: leases, documents and deletions.

Coordinators write to logs themselves, so a run does not wait for this actor. It has no state: the store gives every guarantee
(`checkpoint/`), and after a crash its callers send the same bytes again. Errors of ours cross its boundary as values.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable

from agentraft_ray.actors.control import ControlledActor, Figures
from agentraft_ray.actors.remote_store import DRAINING, CallResult, StoreSpec, open_store, refusal_of
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.checkpoint.redis import RedisCheckpointStore
from agentraft_ray.errors import AgentRaftError

__all__ = ["CheckpointStoreActor"]


class CheckpointStoreActor(ControlledActor):
    """Work: `put_document`, `delete_run`. Control: the lease calls, which must not wait behind work, and what
    every actor can be asked. A draining one finishes its calls and releases the server; leases are still served."""

    def __init__(self, spec: bytes, *, observing: bytes | None = None) -> None:
        """`spec` = an encoded `StoreSpec`; nothing is opened yet."""
        super().__init__(observing)
        self._spec = spec
        self._store: RedisCheckpointStore | None = None
        self._making = threading.Lock()
        self._opening: asyncio.Task[None] | None = None
        self._leaving: asyncio.Task[None] | None = None
        self._in_flight = 0
        self._calls = self._refused = self._received_bytes = 0
        self._calls_s = 0.0

    # --- work --------------------------------------------------------------------------------------------------------------

    async def put_document(self, name: str, data: bytes) -> bytes:
        """A `CallResult`."""

        async def work(store: RedisCheckpointStore) -> bytes:
            await store.put_document(name, data)
            return encode(CallResult())

        return await self._work(len(data), work)

    async def delete_run(self, run_id: str) -> bytes:
        """A `CallResult` with the bytes freed; 0 when sent again after it was done."""

        async def work(store: RedisCheckpointStore) -> bytes:
            return encode(CallResult(await store.delete_run(run_id)))

        return await self._work(0, work)

    async def _work(self, size: int, work: Callable[[RedisCheckpointStore], Awaitable[bytes]]) -> bytes:
        self.at_work()
        if self.is_draining:
            return DRAINING
        self._calls += 1
        self._received_bytes += size
        self._in_flight += 1
        began_at = time.monotonic()
        try:
            return await work(await self._opened())
        except AgentRaftError as error:
            self._refused += 1
            return _refused(error)
        finally:
            self._in_flight -= 1
            self._calls_s += time.monotonic() - began_at
            if self.is_draining:
                self._begin_drain()

    async def _opened(self) -> RedisCheckpointStore:
        """The store, once it has been opened; all calls wait for the same opening, and one after a failure tries again."""
        store = self._made()
        if self._opening is None:
            self._opening = asyncio.create_task(store.open(), name="opening the store")
        opening = self._opening
        try:
            await asyncio.shield(opening)
        except Exception:
            if self._opening is opening:
                self._opening = None
            raise
        return store

    def _made(self) -> RedisCheckpointStore:
        with self._making:  # a lease call may be the first one, in its thread
            if self._store is None:
                self._store = open_store(decode(self._spec, StoreSpec))
            return self._store

    def _begin_drain(self) -> None:
        if not self._in_flight and self._store is not None and self._leaving is None:
            self._leaving = asyncio.get_running_loop().create_task(self._store.close(), name="leaving the store")

    # --- control: another thread, another event loop -------------------------------------------------------------------------

    async def renew_lease(self, owner: str, ttl_s: float) -> bytes:
        """A `CallResult`; refused with OwnershipLost where the lease was revoked."""
        return await self._control(lambda store: store.renew_lease(owner, ttl_s))

    async def release_lease(self, owner: str) -> bytes:
        """A `CallResult`."""
        return await self._control(lambda store: store.release_lease(owner))

    async def revoke_lease(self, owner: str) -> bytes:
        """A `CallResult`."""
        return await self._control(lambda store: store.revoke_lease(owner))

    async def _control(self, call: Callable[[RedisCheckpointStore], Awaitable[None]]) -> bytes:
        # The store has its own connections for this thread's loop; they start an embedded server that does not run.
        try:
            await call(self._made())
        except AgentRaftError as error:
            return _refused(error)
        return encode(CallResult())

    def _figures(self) -> Figures:
        """`calls` = messages from coordinators, `calls_s` = their total time; the rest = what happened to them on the way to the server
        (`CommitTally`)."""
        own: Figures = {
            "calls": self._calls,
            "refused": self._refused,
            "received_bytes": self._received_bytes,
            "in_flight": self._in_flight,
            "calls_s": self._calls_s,
        }
        if self._store is not None:
            own |= self._store.tally.figures()
        return own


def _refused(error: AgentRaftError) -> bytes:
    return encode(CallResult(0, refusal_of(error)))
