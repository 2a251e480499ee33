"""The store actor and the store client that every process of a cluster uses.

Processes read and write directly on the server through `ClusterStore`, so runs never wait for the
actor. Only leases go through the actor. Every store object that renews leases also archives
finished runs, so in a cluster the actor's store does that.

The actor is stateless. All guarantees come from the store (`checkpoint/`), and callers resend their
requests after a crash.

Passing appends through the actor would add a Ray call to every step. It would save no fsync,
because the server shares one among all its clients.
"""

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Literal

import msgspec

from agentraft_ray._util.retries import retry
from agentraft_ray.actors.control import ControlledActor, Statistics
from agentraft_ray.actors.rpc.messages import decode
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.checkpoint.directories import data_directory
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis import RedisCheckpointStore
from agentraft_ray.checkpoint.redis._url import redact
from agentraft_ray.errors import AgentRaftError, InvalidConfig, StoreUnavailable
from agentraft_ray.limits import Limits


class CheckpointStoreActor(ControlledActor):
    """The actor that keeps the leases of a cluster and archives its finished runs.

    Lease calls run in the control group, on another thread and event loop. They return AgentRaft
    errors instead of raising them, because Ray would wrap a raised error. A draining actor releases
    the server, but keeps serving leases.
    """

    def __init__(self, spec: bytes, *, observing: bytes | None = None) -> None:
        """Initialize the actor from an encoded `StoreSpec`, without opening the store."""
        super().__init__(observing)
        self._spec = spec
        self._store: RedisCheckpointStore | None = None
        self._closing: asyncio.Task[None] | None = None

    async def renew_lease(self, owner: str, ttl_s: float) -> AgentRaftError | None:
        """Renew a lease. The error is `OwnershipLost` if the lease was revoked."""
        return await self._serve(lambda store: store.renew_lease(owner, ttl_s))

    async def release_lease(self, owner: str) -> AgentRaftError | None:
        """Release a lease."""
        return await self._serve(lambda store: store.release_lease(owner))

    async def revoke_lease(self, owner: str) -> AgentRaftError | None:
        """Revoke a lease."""
        return await self._serve(lambda store: store.revoke_lease(owner))

    async def check_archive_file(self, name: str) -> AgentRaftError | None:
        """Check that this actor can read a file. The error is `ArchiveFileMissing` otherwise."""
        return await self._serve(lambda store: store.check_archive_file(name))

    async def _serve(
        self, call: Callable[[RedisCheckpointStore], Awaitable[None]]
    ) -> AgentRaftError | None:
        # The store's connections start the embedded server if it is not running.
        try:
            self._store = self._store or open_store(decode(self._spec, StoreSpec))
            await call(self._store)
        except AgentRaftError as error:
            return error
        return None

    def _begin_drain(self) -> None:
        if self._store is not None and self._closing is None:
            self._closing = asyncio.create_task(self._store.close(), name="closing the store")

    def _statistics(self) -> Statistics:
        return {} if self._store is None else dict(self._store.tally.statistics())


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
        limits: The retention and timeout settings.
        machine: The host that has the embedded server's data directory.
        archive: The location of the archive, or "" for none.
    """

    kind: Literal["embedded", "server"]
    location: str
    prefix: str = "agentraft"
    durability: str = "fsync"
    limits: Limits = Limits()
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
            limits=limits or Limits(),
            machine=socket.gethostname(),
            **kwargs,
        )

    @classmethod
    def server(cls, url: str, *, limits: Limits | None = None, **kwargs: Any) -> StoreSpec:
        """Describe an external server that every machine of the cluster can reach at `url`."""
        return cls("server", url, limits=limits or Limits(), **kwargs)

    def __repr__(self) -> str:
        location = redact(self.location) if self.kind == "server" else self.location
        return f"StoreSpec({self.kind} {location})"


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
        "limits": spec.limits,
        "max_connections": _MAX_CONNECTIONS,
        "archive": spec.archive,
    }
    if spec.kind == "server":
        return {"url": spec.location, **kwargs}
    if spec.machine != socket.gethostname():
        raise InvalidConfig(
            f"The embedded store {spec.location} is on machine {spec.machine!r} and cannot be used "
            f"from {socket.gethostname()!r}. For a cluster with several machines, pass a server "
            "URL: store='redis://host:6379'."
        )
    server = EmbeddedServer(spec.location)
    return {"url": server.url, "server": server, **kwargs}


_RETRY_DELAYS_S = (0.05, 0.1, 0.2, 0.4, 0.8)
# The actor's store gives up after `store_wait_s`, so a much longer silence means that it hangs.
_HANGS_AFTER_WAITS = 3


class ClusterStore(RedisCheckpointStore):
    """A run store that sends lease calls to the store actor.

    All other data is read and written directly on the server, whose scripts validate every write.
    Calls to the actor (`peer`) are idempotent and are retried if they are lost. While the actor is
    down, runs continue until their leases expire.
    """

    def __init__(self, spec: StoreSpec, peer: Peer) -> None:
        """Initialize the store without doing any I/O.

        Raises:
            InvalidConfig: This process cannot use the spec.
        """
        super().__init__(**_arguments(spec))
        self._peer = peer

    async def _call(self, method: str, *args: object) -> None:
        """Call the store actor, retrying while it is lost, and raise the error that it returns.

        Raises:
            StoreUnavailable: The actor hangs or stays unavailable for `store_wait_s`.
        """
        since = time.monotonic()
        wait_s = self.limits.store_wait_s

        async def send() -> Any:
            async with asyncio.timeout(_HANGS_AFTER_WAITS * wait_s):
                return await self._peer.call(method, *args)

        try:
            error = await retry(send, retry_on=PeerLost, delays_s=_RETRY_DELAYS_S, timeout_s=wait_s)
        except (PeerLost, TimeoutError) as lost:
            name = self._peer.name
            waited_s = time.monotonic() - since
            raise StoreUnavailable(
                f"The store actor {name} could not be reached for {waited_s:.1f} s "
                f"({str(lost) or 'it does not respond'}). Once it is available, resume the run if "
                "it has stopped.",
                url=name,
                waited_s=waited_s,
            ) from None
        if error is not None:
            raise error

    async def renew_lease(self, owner: str, ttl_s: float) -> None:
        """Renew a lease through the store actor."""
        await self._call("renew_lease", owner, ttl_s)

    async def check_archive_file(self, name: str) -> None:
        """Raise `ArchiveFileMissing` unless the store actor's machine has a file of the archive."""
        await self._call("check_archive_file", name)

    async def release_lease(self, owner: str) -> None:
        """Release a lease through the store actor."""
        await self._call("release_lease", owner)

    async def revoke_lease(self, owner: str) -> None:
        """Revoke a lease through the store actor."""
        await self._call("revoke_lease", owner)
