"""Checks that a Redis server provides the requested durability.

`replicated(n)` uses WAIT, which confirms only the replicas' memory. WAITAOF would confirm their
disks, but a client cannot check in advance that a replica has AOF enabled.

With Sentinel, a write waits for every replica that could be promoted. Following `+switch-master`
would lose writes, because it comes after the promotion. Requiring all configured replicas would
stop the writes whenever one is lost.
"""

import re
from dataclasses import dataclass
from typing import Any, Literal

import redis
import redis.asyncio

from agentraft_ray._util.display import format_count
from agentraft_ray.checkpoint.redis._client import AsyncClient
from agentraft_ray.errors import DurabilityUnverified, InvalidConfig

_REPLICATED = re.compile(r"replicated\(\s*([1-9]\d{0,2})\s*\)")
_MAX_REPLICA_LAG_S = 3  # A healthy replica acknowledges every second.


@dataclass(frozen=True, slots=True)
class Durability:
    """A durability level.

    - `fsync`: An append is on disk before it returns.
    - `replicated(n)`: An append is in the memory of n replicas before it returns.
    - `memory`: There is no durability guarantee.
    - `trust-server`: The server's settings are not checked.
    """

    level: Literal["fsync", "replicated", "memory", "trust-server"]
    replicas: int = 0

    def __str__(self) -> str:
        return f"replicated({self.replicas})" if self.level == "replicated" else self.level


@dataclass(frozen=True, slots=True)
class Barrier:
    """The command to send after a write, on the same connection, to await durability.

    `command` is "" if none is needed.

    >>> Barrier("WAIT", 2).arguments(500)
    ('WAIT', 2, 500)
    """

    command: Literal["", "WAIT", "WAITAOF"] = ""
    replicas: int = 0

    def arguments(self, timeout_ms: int) -> tuple[str | int, ...]:
        """Return the command and its arguments, or `()` if no command is needed."""
        if self.command == "WAITAOF":
            return ("WAITAOF", 1, self.replicas, timeout_ms)
        return ("WAIT", self.replicas, timeout_ms) if self.command else ()

    def is_confirmed_by(self, reply: Any) -> bool:
        """Return True if a reply to WAIT or WAITAOF confirms the requested durability."""
        if self.command == "WAITAOF":
            return int(reply[0]) >= 1 and int(reply[1]) >= self.replicas
        return not self.command or int(reply) >= self.replicas


def parse_durability(text: str) -> Durability:
    """Parse a `durability` setting, or raise `InvalidConfig`.

    >>> parse_durability("replicated(2)")
    Durability(level='replicated', replicas=2)
    """
    match text:
        case "fsync" | "memory" | "trust-server":
            return Durability(text)
        case str() if found := _REPLICATED.fullmatch(text):
            return Durability("replicated", int(found[1]))
    raise InvalidConfig(
        f"durability must be one of fsync, replicated(n), memory or trust-server, got {text!r}."
    )


async def verify_durability(
    client: AsyncClient,
    wanted: str | Durability,
    *,
    can_wait: bool = False,
    node: Any = None,
    replicas: int = 0,
) -> Barrier:
    """Check a server's durability, and return the command that waits for a durable write.

    `fsync` requires AOF with `appendfsync always`. A server that syncs later, or hides its
    settings, passes only if it supports WAITAOF and `can_wait` is set. A server that may evict keys
    passes only for `trust-server`.

    Args:
        client: The client of the server.
        wanted: The required durability.
        can_wait: Whether the caller sends that command (WAIT or WAITAOF) after each write.
        node: The Redis Cluster node to check. By default, every primary is checked.
        replicas: The minimum number of replicas that the command waits for, with `fsync` and
            `replicated(n)`.

    Raises:
        DurabilityUnverified: The server does not provide the durability, or it cannot be checked.
        InvalidConfig: `wanted` is not a valid durability.
        redis.RedisError: The server did not respond.
    """
    required = parse_durability(wanted) if isinstance(wanted, str) else wanted
    barrier = Barrier()
    primaries = [node] if node else await _primaries(client)
    for primary in primaries:
        server = _Server(client, primary)
        await _reject_kvrocks(server, required)
        if required.level != "trust-server":
            await _reject_eviction(server, required)
        if required.level == "fsync":
            found = await _check_fsync(server, required, can_wait=can_wait)
            barrier = found if found.command else barrier
        elif required.level == "replicated":
            barrier = await _check_replicas(server, required)
    if replicas > barrier.replicas and required.level in ("fsync", "replicated"):
        return Barrier(barrier.command or "WAIT", replicas)
    return barrier


async def promotable_replicas(client: Any, connection: Any) -> int:
    """Return the number of replicas that Sentinel could promote to primary.

    Sentinel does not stop the old primary in a failover. A write that waits for all these replicas
    either reaches the new primary or is never acknowledged, because the promoted replica no longer
    confirms it.

    Raises:
        redis.ConnectionError: No sentinel responds, or `connection` no longer leads to the primary.
    """
    sentinel = client.connection_pool.sentinel_manager
    service = client.connection_pool.service_name
    # This also moves the sentinel that responded to the front of the list.
    primary = await sentinel.discover_master(service)
    if primary != (connection.host, connection.port):
        raise redis.ConnectionError(f"Sentinel has moved the primary to {primary[0]}:{primary[1]}")
    known = sentinel.filter_slaves(await sentinel.sentinels[0].sentinel_slaves(service))
    # Sentinel can take ten seconds to discover a new replica, and may then promote it immediately.
    replication = await _Server(client, None).info("replication")
    connected = [
        node_info
        for node_info in replication.values()
        if isinstance(node_info, dict)
        and node_info.get("lag", _MAX_REPLICA_LAG_S) < _MAX_REPLICA_LAG_S
    ]
    return max(len(known), len(connected))


class _Server:
    """A reader of one server's settings. A command that the server denies gives an empty result."""

    def __init__(self, client: AsyncClient, node: Any) -> None:
        self._client = client
        self._where = {} if node is None else {"target_nodes": node}

    async def config(self, pattern: str) -> dict[str, str]:
        found = await self._execute("CONFIG GET", pattern)
        return (
            {_text(name): _text(value) for name, value in found.items()}
            if isinstance(found, dict)
            else {}
        )

    async def info(self, section: str) -> dict[str, Any]:
        found = await self._execute("INFO", section)
        return found if isinstance(found, dict) else {}

    async def has_waitaof(self) -> bool:
        return await self._execute("WAITAOF", 0, 0, 0) is not None

    async def has_wait(self) -> bool:
        return await self._execute("WAIT", 0, 0) is not None

    async def _execute(self, *words: str | int) -> Any:
        try:
            return await self._client.execute_command(*words, **self._where)
        except redis.ResponseError:  # The command is forbidden, renamed or unknown.
            return None


async def primary_infos(client: AsyncClient, section: str) -> list[dict[str, Any]]:
    """Return a section of INFO for each primary. It is empty if the server denies the command."""
    return [await _Server(client, primary).info(section) for primary in await _primaries(client)]


async def _primaries(client: AsyncClient) -> list[Any]:
    if not isinstance(client, redis.asyncio.RedisCluster):
        return [None]
    await client.initialize()
    return list(client.get_primaries())


async def _reject_kvrocks(server: _Server, required: Durability) -> None:
    version = (await server.info("server")).get("kvrocks_version")
    if version is not None:
        raise DurabilityUnverified(
            f"The store must be Redis or Valkey, got Kvrocks {version}. Kvrocks keeps a part of a "
            "script's writes after a crash, which corrupts run logs. Use a Redis or Valkey server.",
            wanted=str(required),
            found="Kvrocks",
        )


async def _reject_eviction(server: _Server, required: Durability) -> None:
    policy = (await server.config("maxmemory-policy")).get("maxmemory-policy")
    policy = policy or _text((await server.info("memory")).get("maxmemory_policy", ""))
    if policy not in ("", "noeviction"):
        raise DurabilityUnverified(
            f"The server's maxmemory-policy must be noeviction, got {policy}, which silently "
            "deletes run logs when memory runs out. Change the policy, or use a separate server "
            "for AgentRaft.",
            wanted=str(required),
            found=policy,
        )


async def _check_fsync(server: _Server, required: Durability, *, can_wait: bool) -> Barrier:
    settings = await server.config("append*")
    aof = settings.get("appendonly")
    fsync = settings.get("appendfsync")
    if aof is None:
        enabled = (await server.info("persistence")).get("aof_enabled")
        aof = {1: "yes", 0: "no", None: "unknown"}.get(enabled, "unknown")
        fsync = "unknown"
    if aof == "yes" and fsync == "always":
        return Barrier()
    if (
        aof == "yes"
        and fsync in ("everysec", "unknown")
        and can_wait
        and await server.has_waitaof()
    ):
        return Barrier("WAITAOF")
    found = f"appendonly {aof}, appendfsync {fsync}"
    raise DurabilityUnverified(
        "durability='fsync' requires appendonly yes and appendfsync always, but the server has "
        f"{found}. Change the server's settings, use durability='trust-server' if you know that "
        "it keeps every acknowledged write, or use durability='memory' for no guarantee.",
        wanted=str(required),
        found=found,
    )


async def _check_replicas(server: _Server, required: Durability) -> Barrier:
    replication = await server.info("replication")
    role = _text(replication.get("role", "unknown"))
    replicas = replication.get("connected_slaves")
    if role == "slave" or (replicas is not None and replicas < required.replicas):
        connected = format_count(replicas or 0, "connected replica")
        found = "a replica" if role == "slave" else connected
        raise DurabilityUnverified(
            f"durability={str(required)!r} requires a primary with enough replicas, but found "
            f"{found}. Connect more replicas, or require fewer.",
            wanted=str(required),
            found=found,
        )
    if not await server.has_wait():
        raise DurabilityUnverified(
            f"durability={str(required)!r} requires the command WAIT, which the server denies. "
            "Grant it, or use another server.",
            wanted=str(required),
            found="no WAIT",
        )
    return Barrier("WAIT", required.replicas)


def _text(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
