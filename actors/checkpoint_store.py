"""The store actor and the store client that every process of a cluster uses.

Processes read and write run logs directly on the server through `ClusterStore`, so runs never wait
for the actor. Leases, documents and deletions go through the actor. Every store object that renews
leases also archives finished runs, and that includes the actor's store.

The actor is stateless. All guarantees come from the store (`checkpoint/`), and callers resend their
requests after a crash. The actor returns AgentRaft errors as values instead of raising them.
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
from agentraft_ray._util.identity import check_run_id
from agentraft_ray.actors.control import ControlledActor, Statistics
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.checkpoint._run_store import check_document
from agentraft_ray.checkpoint.directories import data_directory
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis import RedisCheckpointStore
from agentraft_ray.checkpoint.redis._url import redact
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
    "error_value_of",
    "limits_of",
    "open_store",
]


class CheckpointStoreActor(ControlledActor):
    """The actor that serves lease, document and deletion requests for a cluster.

    `put_document` and `delete_run` run on the work loop. Lease calls run in the control group so
    that they never queue behind work. A draining actor finishes its calls and releases the server,
    but keeps serving leases.
    """

    def __init__(self, spec: bytes, *, observing: bytes | None = None) -> None:
        """Initialize the actor from an encoded `StoreSpec`, without opening the store."""
        super().__init__(observing)
        self._spec = spec
        self._store: RedisCheckpointStore | None = None
        self._create_lock = threading.Lock()
        self._opening: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._in_flight = 0
        self._calls = self._refused = self._received_bytes = 0
        self._calls_s = 0.0

    # --- Work ---

    async def put_document(self, name: str, data: bytes) -> bytes:
        """Store a document and return an encoded `CallResult`."""

        async def work(store: RedisCheckpointStore) -> bytes:
            await store._put_document(name, data)
            return encode(CallResult())

        return await self._work(len(data), work)

    async def delete_run(self, run_id: str) -> bytes:
        """Delete a run and return an encoded `CallResult` with the bytes freed.

        The count is 0 if the run was already deleted.
        """

        async def work(store: RedisCheckpointStore) -> bytes:
            return encode(CallResult(await store.delete_run(run_id)))

        return await self._work(0, work)

    async def _work(
        self, size: int, work: Callable[[RedisCheckpointStore], Awaitable[bytes]]
    ) -> bytes:
        self.bind_work_loop()
        if self.is_draining:
            return DRAINING
        self._calls += 1
        self._received_bytes += size
        self._in_flight += 1
        started_at = time.monotonic()
        try:
            return await work(await self._open_store())
        except AgentRaftError as error:
            self._refused += 1
            return _refused(error)
        finally:
            self._in_flight -= 1
            self._calls_s += time.monotonic() - started_at
            if self.is_draining:
                self._begin_drain()

    async def _open_store(self) -> RedisCheckpointStore:
        """Open the store if necessary and return it.

        Concurrent calls share one attempt to open it. After a failure, the next call tries again.
        """
        store = self._get_store()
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

    def _get_store(self) -> RedisCheckpointStore:
        with self._create_lock:  # A lease call may get here first, from the control thread.
            if self._store is None:
                self._store = open_store(decode(self._spec, StoreSpec))
            return self._store

    def _begin_drain(self) -> None:
        if not self._in_flight and self._store is not None and self._closing is None:
            self._closing = asyncio.get_running_loop().create_task(
                self._store.close(), name="closing the store"
            )

    # --- Control calls, which run on another thread and event loop ---

    async def renew_lease(self, owner: str, ttl_s: float) -> bytes:
        """Renew a lease and return an encoded `CallResult`.

        The result contains `OwnershipLost` if the lease was revoked.
        """
        return await self._control(lambda store: store.renew_lease(owner, ttl_s))

    async def release_lease(self, owner: str) -> bytes:
        """Release a lease and return an encoded `CallResult`."""
        return await self._control(lambda store: store.release_lease(owner))

    async def revoke_lease(self, owner: str) -> bytes:
        """Revoke a lease and return an encoded `CallResult`."""
        return await self._control(lambda store: store.revoke_lease(owner))

    async def _control(self, call: Callable[[RedisCheckpointStore], Awaitable[None]]) -> bytes:
        # The store keeps separate connections for this thread's loop. They start the embedded
        # server if it is not running.
        try:
            await call(self._get_store())
        except AgentRaftError as error:
            return _refused(error)
        return encode(CallResult())

    def _statistics(self) -> Statistics:
        """Return the call counters of this actor and the commit counters of its store.

        `calls` is the number of work calls received, and `calls_s` is their total duration.
        """
        own: Statistics = {
            "calls": self._calls,
            "refused": self._refused,
            "received_bytes": self._received_bytes,
            "in_flight": self._in_flight,
            "calls_s": self._calls_s,
        }
        if self._store is not None:
            own |= self._store.tally.statistics()
        return own


def _refused(error: AgentRaftError) -> bytes:
    return encode(CallResult(0, error_value_of(error)))


# A draining actor returns this value instead of a `CallResult`, and the caller retries.

DRAINING = b""

_KINDS: dict[str, type[AgentRaftError]] = {
    name: kind
    for name in errors.__all__
    if isinstance(kind := getattr(errors, name), type) and issubclass(kind, AgentRaftError)
}


class ErrorValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A serializable `AgentRaftError`: its class name, message and plain-data fields."""

    kind: str
    message: str
    fields: dict[str, str | int | float | bool | None] = {}


class CallResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a store actor call: a number (such as bytes freed) or an error."""

    value: int = 0
    refusal: ErrorValue | None = None


def error_value_of(error: AgentRaftError) -> ErrorValue:
    """Convert an error to its serializable form."""
    plain = {
        name: value
        for name, value in error.fields.items()
        if value is None or isinstance(value, str | int | float)
    }
    return ErrorValue(type(error).__name__, str(error), plain)


def error_from(refusal: ErrorValue) -> AgentRaftError:
    """Rebuild an error from its serializable form.

    An unknown class, for example from another release, becomes a `StoreError`.
    """
    return _KINDS.get(refusal.kind, StoreError)(refusal.message, **refusal.fields)


# The limit for each process and event loop. It is low because a cluster has many processes, and the
# server limits its total connections.
_MAX_CONNECTIONS = 8


class StoreSpec(msgspec.Struct, frozen=True):
    """A serializable description of a store. Create one with `embedded` or `server`.

    Attributes:
        kind: Whether the store is an embedded server or an external one.
        location: The absolute data directory of an embedded server, or the URL of an external one.
        prefix: The prefix of all keys.
        durability: The durability mode of writes.
        limits: The fields of `Limits` that differ from their defaults.
        machine: The host that has the embedded server's data directory.
        archive: The location of the archive, or "" for none.
    """

    kind: Literal["embedded", "server"]
    location: str
    prefix: str = "agentraft"
    durability: str = "fsync"
    limits: dict[str, int | float] | None = None
    machine: str = ""
    archive: str = ""

    @classmethod
    def embedded(
        cls, directory: Path | str | None = None, *, limits: Limits | None = None, **kwargs: Any
    ) -> StoreSpec:
        """Describe an embedded server on this machine.

        The default directory is the same as for `EmbeddedServer`.
        """
        return cls(
            "embedded",
            str(data_directory(directory)),
            limits=plain_limits(limits),
            machine=_this_machine(),
            **kwargs,
        )

    @classmethod
    def server(cls, url: str, *, limits: Limits | None = None, **kwargs: Any) -> StoreSpec:
        """Describe an external server that every machine of the cluster can reach at `url`."""
        return cls("server", url, limits=plain_limits(limits), **kwargs)

    def __repr__(self) -> str:
        location = redact(self.location) if self.kind == "server" else self.location
        return f"StoreSpec({self.kind} {location})"


def plain_limits(limits: Limits | None) -> dict[str, int | float] | None:
    """Return the limits that differ from their defaults, as plain data."""
    return None if limits is None else changed_limits(limits)


def limits_of(spec: StoreSpec) -> Limits:
    """Return the `Limits` of a store spec.

    Raises:
        InvalidConfig: The spec contains a limit that this release does not know.
    """
    try:
        return Limits(**(spec.limits or {}))  # type: ignore[arg-type]  # `plain_limits` keeps each type
    except TypeError as error:
        raise InvalidConfig(
            f"The store limits {sorted(spec.limits or {})} include a limit that this process does "
            f"not know: {error}. Run the same AgentRaft version on every machine."
        ) from None


def open_store(spec: StoreSpec) -> RedisCheckpointStore:
    """Create the store that `spec` describes. The store connects on first use.

    Raises:
        InvalidConfig: The spec is invalid or names an embedded store on another machine. A server
            started on this machine would be a different, empty store.
    """
    return RedisCheckpointStore(**_arguments(spec))


def _arguments(spec: StoreSpec) -> dict[str, Any]:
    kwargs = {
        "prefix": spec.prefix,
        "durability": spec.durability,
        "limits": limits_of(spec),
        "max_connections": _MAX_CONNECTIONS,
    }
    kwargs["archive"] = spec.archive
    if spec.kind == "server":
        return {"url": spec.location, **kwargs}
    if spec.machine != _this_machine():
        raise InvalidConfig(
            f"The embedded store {spec.location} is on machine {spec.machine!r} and cannot be used "
            f"from {_this_machine()!r}. For a cluster with several machines, pass a server URL: "
            "store='redis://host:6379'."
        )
    server = EmbeddedServer(spec.location)
    return {"url": server.url, "server": server, **kwargs}


def _this_machine() -> str:
    return socket.gethostname()


_FIRST_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 1.0
# The actor times out after twice `store_wait_s` (once to open the store and once to write), so a
# longer silence means that it hangs.
_HANGS_AFTER_WAITS = 3


class ClusterStore(RedisCheckpointStore):
    """A run store that sends lease, document and deletion calls to the store actor.

    Run logs are read and written directly on the server, whose scripts validate every write. Calls
    to the actor (`peer`) are idempotent and are retried if they are lost. While the actor is down,
    runs continue until their leases expire.
    """

    def __init__(self, spec: StoreSpec, peer: Peer) -> None:
        """Initialize the store without doing any I/O.

        Raises:
            InvalidConfig: This process cannot use the spec.
        """
        super().__init__(**_arguments(spec))
        self._peer = peer

    async def _call(self, method: str, *args: object) -> bytes:
        """Call the store actor, retrying with backoff while it is lost or shutting down.

        Raises:
            StoreUnavailable: The actor hangs or stays unavailable for `store_wait_s`.
        """
        since, pause_s = time.monotonic(), _FIRST_PAUSE_S
        while True:
            try:
                async with asyncio.timeout(_HANGS_AFTER_WAITS * self.limits.store_wait_s):
                    reply: bytes = await self._peer.call(method, *args)
            except PeerLost as lost:
                reason = str(lost)
            except TimeoutError:
                raise self._unavailable("it does not respond", since) from None
            else:
                if reply != DRAINING:
                    return reply
                reason = "it is draining and has not been replaced"
            if time.monotonic() - since >= self.limits.store_wait_s:
                raise self._unavailable(reason, since)
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))  # noqa: S311 - jitter
            pause_s = min(_LONGEST_PAUSE_S, pause_s * 2)

    def _unavailable(self, reason: str, since: float) -> StoreUnavailable:
        waited_s = time.monotonic() - since
        name = self._peer.name
        advice = "Once it is available, resume the run or submit it again."
        message = (
            f"The store actor {name} could not be reached for {waited_s:.1f} s ({reason}). {advice}"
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
        """Delete a run through the store actor and return the number of bytes freed.

        Returns 0 if the run was deleted by an earlier attempt whose response was lost.
        """
        await self._check_writer(records=False)
        return await self._outcome("delete_run", check_run_id(run_id))

    async def renew_lease(self, owner: str, ttl_s: float) -> None:
        """Renew a lease through the store actor."""
        await self._outcome("renew_lease", owner, ttl_s)

    async def release_lease(self, owner: str) -> None:
        """Release a lease through the store actor."""
        await self._outcome("release_lease", owner)

    async def revoke_lease(self, owner: str) -> None:
        """Revoke a lease through the store actor."""
        await self._outcome("revoke_lease", owner)
