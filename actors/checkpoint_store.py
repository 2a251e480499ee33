"""The store of a cluster. Every process reads and writes logs on the server (`ClusterStore`);
leases, documents and deletions go through the store actor.

Coordinators write to logs themselves, so a run does not wait for this actor. It also moves finished
runs to the archive, as every store object that renews leases does. It has no state: the store gives
every guarantee (`checkpoint/`), and after a crash its callers send the same bytes again. It returns
our errors as values.
"""

from __future__ import annotations

import asyncio
import random
import socket
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Literal

import msgspec

from agentraft_ray import errors
from agentraft_ray._identity import check_run_id
from agentraft_ray.actors.control import ControlledActor, Figures
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.checkpoint._redis_url import redact
from agentraft_ray.checkpoint.base import check_document
from agentraft_ray.checkpoint.directories import data_directory
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis import RedisCheckpointStore
from agentraft_ray.errors import AgentRaftError, InvalidConfig, StoreError, StoreUnavailable
from agentraft_ray.limits import Limits, changed_limits

__all__ = [
    "DRAINING",
    "CallResult",
    "CheckpointStoreActor",
    "ClusterStore",
    "ErrorValue",
    "StoreSpec",
    "error_from",
    "limits_of",
    "open_store",
    "refusal_of",
]


class CheckpointStoreActor(ControlledActor):
    """Work: `put_document`, `delete_run`. Control: the lease calls, which must not wait behind
    work, and what every actor can be asked. A draining one finishes its calls and releases the
    server; leases are still served.
    """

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

    # --- work ---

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

    async def _work(
        self, size: int, work: Callable[[RedisCheckpointStore], Awaitable[bytes]]
    ) -> bytes:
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
        """The store, once it has been opened; all calls wait for the same opening, and one after a
        failure tries again.
        """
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
            self._leaving = asyncio.get_running_loop().create_task(
                self._store.close(), name="leaving the store"
            )

    # --- control: another thread, another event loop ---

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
        # The store has its own connections for this thread's loop; they start an embedded server
        # that does not run.
        try:
            await call(self._made())
        except AgentRaftError as error:
            return _refused(error)
        return encode(CallResult())

    def _figures(self) -> Figures:
        """`calls` = messages from coordinators, `calls_s` = their total time; the rest = what
        happened to them on the way to the server (`CommitTally`).
        """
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


# The store as a process of the cluster sees it: run logs directly on their server, the rest through
# the store actor.
#
# Any process may write to a log: the server's script checks the write. Leases, documents and
# deletions are the actor's; they are idempotent, so a call that was lost is sent again.

DRAINING = b""

_KINDS: dict[str, type[AgentRaftError]] = {
    name: kind
    for name in errors.__all__
    if isinstance(kind := getattr(errors, name), type) and issubclass(kind, AgentRaftError)
}


class ErrorValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An error of ours as a value: its class, text, and those of its fields that are plain data."""

    kind: str
    message: str
    fields: dict[str, str | int | float | bool | None] = {}


class CallResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The answer to a call: a number where there is one to give (bytes freed), or why it was
    refused.
    """

    value: int = 0
    refusal: ErrorValue | None = None


def refusal_of(error: AgentRaftError) -> ErrorValue:
    """An error for its way over the wire."""
    plain = {
        name: value
        for name, value in error.fields.items()
        if value is None or isinstance(value, str | int | float)
    }
    return ErrorValue(type(error).__name__, str(error), plain)


def error_from(refusal: ErrorValue) -> AgentRaftError:
    """The error for a refusal; an unknown class, from another version, becomes a StoreError."""
    return _KINDS.get(refusal.kind, StoreError)(refusal.message, **refusal.fields)


# Of a process and event loop: a cluster has many of them, and a server its limit.
_CONNECTIONS_MAX = 8


class StoreSpec(msgspec.Struct, frozen=True):
    """Where the logs are: an embedded server's data directory (absolute, on `machine`) or a
    server's URL. `limits` = what differs from the defaults of `Limits`. Made by `embedded` and
    `server`.
    """

    kind: Literal["embedded", "server"]
    place: str
    prefix: str = "agentraft"
    durability: str = "fsync"
    limits: dict[str, int | float] | None = None
    machine: str = ""
    archive: str = ""

    @classmethod
    def embedded(
        cls, directory: Path | str | None = None, *, limits: Limits | None = None, **words: Any
    ) -> StoreSpec:
        """The server of a data directory on this machine; default as in `EmbeddedServer`."""
        return cls(
            "embedded",
            str(data_directory(directory)),
            limits=plain_limits(limits),
            machine=_this_machine(),
            **words,
        )

    @classmethod
    def server(cls, url: str, *, limits: Limits | None = None, **words: Any) -> StoreSpec:
        """A server that every machine of the cluster reaches under `url`."""
        return cls("server", url, limits=plain_limits(limits), **words)

    def __repr__(self) -> str:
        return (
            f"StoreSpec({self.kind} {redact(self.place) if self.kind == 'server' else self.place})"
        )


def plain_limits(limits: Limits | None) -> dict[str, int | float] | None:
    """Limits as plain data: what differs from the defaults."""
    return None if limits is None else changed_limits(limits)


def limits_of(spec: StoreSpec) -> Limits:
    """The limits that the store is to keep. Raises InvalidConfig for one that does not exist here."""
    try:
        return Limits(**(spec.limits or {}))  # type: ignore[arg-type]  # an int where it takes one: they come from `plain_limits`
    except TypeError as error:
        raise InvalidConfig(
            f"the store's limits {sorted(spec.limits or {})} are not all known here: {error}; use "
            "one version"
        ) from None


def open_store(spec: StoreSpec) -> RedisCheckpointStore:
    """The store of `spec` for this process; it connects at its first call.

    Raises InvalidConfig, also for an embedded store of another machine: a server started here would
    be another, empty one.
    """
    return RedisCheckpointStore(**_arguments(spec))


def _arguments(spec: StoreSpec) -> dict[str, Any]:
    words = {
        "prefix": spec.prefix,
        "durability": spec.durability,
        "limits": limits_of(spec),
        "max_connections": _CONNECTIONS_MAX,
    }
    words["archive"] = spec.archive
    if spec.kind == "server":
        return {"url": spec.place, **words}
    if spec.machine != _this_machine():
        raise InvalidConfig(
            f"the embedded store {spec.place} is on machine {spec.machine!r} and cannot be used "
            f"from {_this_machine()!r}; give a cluster of several machines the URL of a server: "
            "store='redis://host:6379'"
        )
    server = EmbeddedServer(spec.place)
    return {"url": server.url, "server": server, **words}


def _this_machine() -> str:
    return socket.gethostname()


_FIRST_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 1.0
# The actor gives up after two `store_wait_s`: one to open the store, one to write.
_HANGS_AFTER_WAITS = 3


class ClusterStore(RedisCheckpointStore):
    """A run store on a server that others use as well, with what concerns all of them left to a
    store actor.

    `peer` = the store actor; while it is lost, runs continue for as long as leases last.
    """

    def __init__(self, spec: StoreSpec, peer: Peer) -> None:
        """No I/O. Raises InvalidConfig for a spec that this process cannot use."""
        super().__init__(**_arguments(spec))
        self._peer = peer

    async def _call(self, method: str, *args: object) -> bytes:
        """Call the store actor; repeat the call, with growing pauses, while the actor is lost.
        Raises StoreUnavailable.
        """
        since, pause_s = time.monotonic(), _FIRST_PAUSE_S
        while True:
            try:
                async with asyncio.timeout(_HANGS_AFTER_WAITS * self.limits.store_wait_s):
                    reply: bytes = await self._peer.call(method, *args)
            except PeerLost as lost:
                trouble = str(lost)
            except TimeoutError:
                raise self._unavailable("it does not answer", since) from None
            else:
                if reply != DRAINING:
                    return reply
                trouble = "it drains, and no other one has taken its place"
            if time.monotonic() - since >= self.limits.store_wait_s:
                raise self._unavailable(trouble, since)
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))  # noqa: S311 - jitter
            pause_s = min(_LONGEST_PAUSE_S, pause_s * 2)

    def _unavailable(self, trouble: str, since: float) -> StoreUnavailable:
        waited_s = time.monotonic() - since
        name = self._peer.name
        advice = "when it is back, resume the run or submit it again"
        message = (
            f"the store actor {name} could not be reached for {waited_s:.1f} s ({trouble}); "
            f"{advice}"
        )
        return StoreUnavailable(message, url=name, waited_s=waited_s)

    async def _outcome(self, method: str, *args: object) -> int:
        outcome: CallResult = decode(await self._call(method, *args), CallResult)
        if outcome.refusal is not None:
            raise error_from(outcome.refusal)
        return outcome.value

    async def _put_document(self, name: str, data: bytes) -> None:
        check_document(name, data)
        await self._outcome("put_document", name, data)

    async def delete_run(self, run_id: str) -> int:
        """See `RunStore.delete_run`; 0 also when it was done by a first call whose answer was lost."""
        return await self._outcome("delete_run", check_run_id(run_id))

    async def renew_lease(self, owner: str, ttl_s: float) -> None:
        """See `RunStore.renew_lease`."""
        await self._outcome("renew_lease", owner, ttl_s)

    async def release_lease(self, owner: str) -> None:
        """See `RunStore.release_lease`."""
        await self._outcome("release_lease", owner)

    async def revoke_lease(self, owner: str) -> None:
        """See `RunStore.revoke_lease`."""
        await self._outcome("revoke_lease", owner)
