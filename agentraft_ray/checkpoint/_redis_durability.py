"""Checks that a Redis server provides the requested durability."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Literal

import redis
import redis.asyncio

from agentraft_ray.checkpoint._redis_client import AsyncClient
from agentraft_ray.errors import DurabilityUnverified, InvalidConfig

__all__ = ["Barrier", "Durability", "parse_durability", "promotable_replicas", "verify_durability"]

_REPLICATED = re.compile(r"replicated\(\s*([1-9]\d{0,2})\s*\)")
_MAX_REPLICA_LAG_S = 3  # a working replica acknowledges every second


@dataclass(frozen=True, slots=True)
class Durability:
    """``fsync``: on disk before an append returns. ``replicated(n)``: also in the memory of n replicas. ``memory``: no promise. ``trust-server``:
    the server's settings are not checked.
    """

    level: Literal["fsync", "replicated", "memory", "trust-server"]
    replicas: int = 0

    def __str__(self) -> str:
        return f"replicated({self.replicas})" if self.level == "replicated" else self.level


@dataclass(frozen=True, slots=True)
class Barrier:
    """What to send after a write, on the same connection, before it counts as durable; `command` ""
    = nothing.

    >>> Barrier("WAIT", 2).words(500)
    ('WAIT', 2, 500)
    """

    command: Literal["", "WAIT", "WAITAOF"] = ""
    replicas: int = 0

    def words(self, timeout_ms: int) -> tuple[str | int, ...]:
        """The command; () where nothing is needed."""
        if self.command == "WAITAOF":
            return ("WAITAOF", 1, self.replicas, timeout_ms)
        return ("WAIT", self.replicas, timeout_ms) if self.command else ()

    def kept(self, reply: Any) -> bool:
        """Whether the reply says that the write is as durable as was asked."""
        if self.command == "WAITAOF":
            return int(reply[0]) >= 1 and int(reply[1]) >= self.replicas
        return not self.command or int(reply) >= self.replicas


def parse_durability(text: str) -> Durability:
    """Read ``durability=``. Raises InvalidConfig.

    >>> parse_durability("replicated(2)")
    Durability(level='replicated', replicas=2)
    """
    match text:
        case "fsync" | "memory" | "trust-server":
            return Durability(text)
        case str() if found := _REPLICATED.fullmatch(text):
            return Durability("replicated", int(found[1]))
    raise InvalidConfig(
        f"durability={text!r} is not one of: fsync, replicated(n), memory, trust-server"
    )


async def verify_durability(
    client: AsyncClient,
    wanted: str | Durability,
    *,
    can_wait: bool = False,
    node: Any = None,
    replicas: int = 0,
) -> Barrier:
    """Check that the server keeps `wanted`; what to send after each write. On a cluster `node` is
    asked, or else every primary.

    For ``fsync`` that is AOF with ``appendfsync always``. A server that fsyncs later, or whose
    settings are hidden, passes only if it has WAITAOF and the caller `can_wait`, that is, sends the
    barrier. One that may evict keys passes only for
    ``trust-server``. With ``fsync`` and ``replicated(n)``, the barrier waits for at least `replicas`
    replicas.

    Raises:
        DurabilityUnverified: the promise is not kept or cannot be checked.
        InvalidConfig: `wanted` is no durability.
        redis.RedisError: the server did not answer.
    """
    asked = parse_durability(wanted) if isinstance(wanted, str) else wanted
    barrier = Barrier()
    for one in [node] if node else await _primaries(client):
        server = _Server(client, one)
        await _reject_kvrocks(server, asked)
        if asked.level != "trust-server":
            await _refuse_eviction(server, asked)
        if asked.level == "fsync":
            found = await _check_fsync(server, asked, can_wait=can_wait)
            barrier = found if found.command else barrier
        elif asked.level == "replicated":
            barrier = await _check_replicas(server, asked)
    if replicas > barrier.replicas and asked.level in ("fsync", "replicated"):
        return Barrier(barrier.command or "WAIT", replicas)
    return barrier


async def promotable_replicas(client: Any, connection: Any) -> int:
    """Return the number of replicas that Sentinel could promote in place of the server of
    `connection`.

    Sentinel does not stop the old primary in a failover. A write that waits for all these replicas
    is on the new primary, or is never acknowledged, because the promoted replica no longer confirms
    it.

    Raises:
        redis.ConnectionError: No sentinel answers, or the server is no longer the primary.
    """
    sentinel, service = client.connection_pool.sentinel_manager, client.connection_pool.service_name
    # Also moves the sentinel that answered to the front.
    primary = await sentinel.discover_master(service)
    if primary != (connection.host, connection.port):
        raise redis.ConnectionError(f"Sentinel has moved the primary to {primary[0]}:{primary[1]}")
    known = sentinel.filter_slaves(await sentinel.sentinels[0].sentinel_slaves(service))
    # Sentinel discovers a new replica only within ten seconds, and can then promote it immediately.
    replication = await _Server(client, None).info("replication")
    connected = [
        one
        for one in replication.values()
        if isinstance(one, dict) and one.get("lag", _MAX_REPLICA_LAG_S) < _MAX_REPLICA_LAG_S
    ]
    return max(len(known), len(connected))


class _Server:
    """One server to ask; what it forbids reads as empty."""

    def __init__(self, client: AsyncClient, node: Any) -> None:
        self._client = client
        self._where = {} if node is None else {"target_nodes": node}

    async def config(self, pattern: str) -> dict[str, str]:
        found = await self._ask("CONFIG GET", pattern)
        return (
            {_text(name): _text(value) for name, value in found.items()}
            if isinstance(found, dict)
            else {}
        )

    async def info(self, section: str) -> dict[str, Any]:
        found = await self._ask("INFO", section)
        return found if isinstance(found, dict) else {}

    async def has_waitaof(self) -> bool:
        return await self._ask("WAITAOF", 0, 0, 0) is not None

    async def _ask(self, *words: str | int) -> Any:
        try:
            return await self._client.execute_command(*words, **self._where)
        except redis.ResponseError:  # forbidden, renamed or unknown
            return None


async def _primaries(client: AsyncClient) -> list[Any]:
    if not isinstance(client, redis.asyncio.RedisCluster):
        return [None]
    await client.initialize()
    return list(client.get_primaries())


async def _reject_kvrocks(server: _Server, asked: Durability) -> None:
    version = (await server.info("server")).get("kvrocks_version")
    if version is not None:
        raise DurabilityUnverified(
            f"The store must be Redis or Valkey, got Kvrocks {version}. Kvrocks keeps a part of a "
            "script's writes after a crash, which corrupts run logs. Use a Redis or Valkey server.",
            wanted=str(asked),
            found="Kvrocks",
        )


async def _refuse_eviction(server: _Server, asked: Durability) -> None:
    policy = (await server.config("maxmemory-policy")).get("maxmemory-policy")
    policy = policy or _text((await server.info("memory")).get("maxmemory_policy", ""))
    if policy not in ("", "noeviction"):
        raise DurabilityUnverified(
            f"the server's maxmemory-policy is {policy}: when memory runs out it deletes run logs "
            "silently. Set it to noeviction, or use a separate server for AgentRaft",
            wanted=str(asked),
            found=policy,
        )


async def _check_fsync(server: _Server, asked: Durability, *, can_wait: bool) -> Barrier:
    settings = await server.config("append*")
    aof, fsync = settings.get("appendonly"), settings.get("appendfsync")
    if aof is None:
        enabled = (await server.info("persistence")).get("aof_enabled")
        aof, fsync = {1: "yes", 0: "no", None: "unknown"}.get(enabled, "unknown"), "unknown"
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
        f"durability='fsync' was asked for, and the server has {found}. Set appendonly yes and "
        "appendfsync always there, or, if you know that it keeps every acknowledged write, use "
        "durability='trust-server'; durability='memory' requires nothing",
        wanted=str(asked),
        found=found,
    )


async def _check_replicas(server: _Server, asked: Durability) -> Barrier:
    replication = await server.info("replication")
    role, replicas = _text(replication.get("role", "unknown")), replication.get("connected_slaves")
    if role == "slave" or (replicas is not None and replicas < asked.replicas):
        found = "a replica" if role == "slave" else f"{replicas} connected replicas"
        raise DurabilityUnverified(
            f"durability={str(asked)!r} was asked for, and the server has {found}. Connect the "
            "replicas, or ask for fewer",
            wanted=str(asked),
            found=found,
        )
    return Barrier("WAIT", asked.replicas)


def _text(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
