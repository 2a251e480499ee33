"""Creates redis-py clients for a single server, Sentinel or Redis Cluster.

A client never retries: a timeout is an unknown outcome, and the store decides whether to resend. It
uses RESP2, ignores maintenance notifications and has a timeout on every wait. A full pool makes
callers wait, where redis-py's default pool raises an error.

`_ResolvingConnection` overrides two private methods of redis-py's asyncio connection, `_connect`
and `_connection_arguments`.
"""

from __future__ import annotations

import asyncio
import functools
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, cast, overload

import redis
import redis.asyncio
import redis.asyncio.cluster
import redis.asyncio.sentinel
import redis.cluster
import redis.sentinel
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.driver_info import DriverInfo
from redis.maint_notifications import MaintNotificationsConfig
from redis.retry import Retry

from agentraft_ray._blocking import runtime_threads
from agentraft_ray.checkpoint._redis_url import TLS_FILES, Target, parse_url
from agentraft_ray.errors import InvalidConfig

__all__ = ["AsyncClient", "BlockingClient", "connect"]

AsyncClient = redis.asyncio.Redis | redis.asyncio.RedisCluster
BlockingClient = redis.Redis | redis.RedisCluster

_RESP = 2
# Else every new connection reads the version from the disk.
_DRIVER = DriverInfo(lib_version=redis.__version__)
_POOL_WAIT_S = 60.0


@overload
def connect(
    url: str,
    *,
    blocking: Literal[False] = False,
    max_connections: int = 16,
    timeout_s: float = 5.0,
    pool_wait_s: float = 60.0,
) -> AsyncClient: ...
@overload
def connect(
    url: str,
    *,
    blocking: Literal[True],
    max_connections: int = 16,
    timeout_s: float = 5.0,
    pool_wait_s: float = 60.0,
) -> BlockingClient: ...
def connect(
    url: str,
    *,
    blocking: bool = False,
    max_connections: int = 16,
    timeout_s: float = 5.0,
    pool_wait_s: float = _POOL_WAIT_S,
) -> AsyncClient | BlockingClient:
    """A client for `url` (see `parse_url`); replies are bytes. Nothing is sent yet, but for a
    blocking cluster client, which asks for the slots.

    A command fails with redis-py's ConnectionError or TimeoutError after `timeout_s` at the latest,
    and then may have run or not. At most `max_connections` are open (per node of a cluster); who
    comes when all are busy waits up to `pool_wait_s`.

    Raises:
        InvalidConfig: a URL that is not understood, or a certificate file that is not there.
    """
    target = parse_url(url)
    if max_connections < 1 or timeout_s <= 0 or pool_wait_s <= 0:
        raise InvalidConfig(
            f"max_connections={max_connections}, timeout_s={timeout_s} and "
            f"pool_wait_s={pool_wait_s} must be positive"
        )
    for name in TLS_FILES & set(target.tls or ()):
        if not Path(target.tls[name]).is_file():  # type: ignore[index]
            raise InvalidConfig(
                f"store URL {target}: {name} names {target.tls[name]}, which is no file"
            )  # type: ignore[index]
    every: dict[str, Any] = {
        "socket_timeout": timeout_s,
        "socket_connect_timeout": timeout_s,
        "protocol": _RESP,
        "driver_info": _DRIVER,
        "maint_notifications_config": MaintNotificationsConfig(enabled=False),
        "retry": Retry(NoBackoff(), 0) if blocking else AsyncRetry(NoBackoff(), 0),
    }
    pool = {"max_connections": max_connections, "timeout": pool_wait_s}
    if target.kind == "cluster":
        return _cluster(target, every, pool, blocking=blocking)
    if target.kind == "sentinel":
        return _sentinel(target, every, pool, blocking=blocking)
    kinds: Any = redis if blocking else redis.asyncio
    words: dict[str, Any] = {**every, **target.login, **(target.tls or {}), "db": target.db}
    if target.path:
        words |= {"connection_class": kinds.UnixDomainSocketConnection, "path": target.path}
    else:
        plain, secure = (
            (redis.Connection, redis.SSLConnection)
            if blocking
            else (_ResolvingConnection, _ResolvingSSLConnection)
        )
        words["connection_class"] = plain if target.tls is None else secure
        words["host"], words["port"] = target.hosts[0]
    return cast(
        "AsyncClient | BlockingClient",
        kinds.Redis.from_pool(kinds.BlockingConnectionPool(**pool, **words)),
    )


class _ResolvingConnection(redis.asyncio.Connection):
    """A connection that resolves its host in a runtime thread. asyncio would use the default
    executor, which user code can fill.
    """

    _address = ""

    async def _connect(self) -> None:
        async with asyncio.timeout(self.socket_connect_timeout):
            found = await runtime_threads.run(
                socket.getaddrinfo, self.host, self.port, type=socket.SOCK_STREAM
            )
            for remaining, (*_, address) in zip(reversed(range(len(found))), found, strict=True):
                self._address = str(address[0])
                try:
                    await super()._connect()  # type: ignore[no-untyped-call]
                except OSError:
                    if not remaining:
                        raise
                else:
                    return

    def _connection_arguments(self) -> Mapping[str, Any]:
        arguments = {**super()._connection_arguments(), "host": self._address}
        return arguments | {"server_hostname": self.host} if "ssl" in arguments else arguments


class _ResolvingSSLConnection(_ResolvingConnection, redis.asyncio.SSLConnection):
    """The same with TLS. The certificate is checked against the host name, not the address."""


# --- sentinel and cluster ---


class _AsyncSentinelPool(
    redis.asyncio.sentinel.SentinelConnectionPool, redis.asyncio.BlockingConnectionPool
):
    """redis-py's Sentinel pool, but waiting when it is full, and closing its connections to the
    sentinels too.
    """

    async def disconnect(self, inuse_connections: bool = True) -> None:
        await super().disconnect(inuse_connections)
        if inuse_connections:
            for watcher in self.sentinel_manager.sentinels:
                await watcher.aclose()


class _SentinelPool(redis.sentinel.SentinelConnectionPool, redis.BlockingConnectionPool):
    """Likewise without an event loop."""

    def disconnect(self, inuse_connections: bool = True) -> None:
        super().disconnect(inuse_connections)
        if inuse_connections:
            for watcher in self.sentinel_manager.sentinels:
                watcher.close()


class _WaitingCluster(redis.asyncio.RedisCluster):
    """redis-py's cluster client, but waiting when all connections of a node may be in use."""

    def __init__(self, *, slots: int, slot_wait_s: float, **words: Any) -> None:
        super().__init__(**words)
        self._slots = asyncio.Semaphore(slots)
        self._slot_wait_s = slot_wait_s

    async def initialize(self, *args: Any, **words: Any) -> Any:
        """Says why no node could be asked, as a node would: redis-py's own error for it is no
        RedisError.
        """
        try:
            return await super().initialize(*args, **words)
        except redis.exceptions.RedisClusterException as error:
            cause = error.__cause__
            if isinstance(cause, redis.RedisError):
                raise cause from None
            # A server that is no cluster.
            is_none = isinstance(cause, redis.exceptions.RedisClusterException)
            raise (redis.ResponseError if is_none else redis.ConnectionError)(str(error)) from None

    async def execute_command(self, *args: Any, **kwargs: Any) -> Any:
        try:
            async with asyncio.timeout(self._slot_wait_s):
                await self._slots.acquire()
        except TimeoutError:
            raise redis.ConnectionError("No connection available.") from None
        try:
            return await super().execute_command(*args, **kwargs)
        finally:
            self._slots.release()


def _sentinel(
    target: Target, every: dict[str, Any], pool: dict[str, Any], *, blocking: bool
) -> AsyncClient | BlockingClient:
    tls = target.tls or {}
    secure = {"ssl": True} if target.tls is not None else {}
    # Redis-py's Sentinel has no types.
    plain, loop = cast("Any", redis.sentinel), cast("Any", redis.asyncio.sentinel)
    sentinels = {**every, **target.sentinel_login, **tls, **secure}
    words = {**every, **target.login, **tls, **secure, **pool, "db": target.db}
    if blocking:
        pool_of: Any = _SentinelPool
        return redis.Redis.from_pool(
            pool_of(
                target.service, plain.Sentinel(target.hosts, sentinel_kwargs=sentinels), **words
            )
        )
    pool_of = _AsyncSentinelPool
    return redis.asyncio.Redis.from_pool(
        pool_of(target.service, loop.Sentinel(target.hosts, sentinel_kwargs=sentinels), **words)
    )


def _cluster(
    target: Target, every: dict[str, Any], pool: dict[str, Any], *, blocking: bool
) -> AsyncClient | BlockingClient:
    words = {**every, **target.login, **(target.tls or {}), "ssl": target.tls is not None}
    if blocking:
        nodes = [cast("Any", redis.cluster.ClusterNode)(host, port) for host, port in target.hosts]
        pool_of: Any = functools.partial(redis.BlockingConnectionPool, timeout=pool["timeout"])
        size = pool["max_connections"]
        return redis.RedisCluster(
            startup_nodes=nodes, connection_pool_class=pool_of, max_connections=size, **words
        )
    async_nodes = [redis.asyncio.cluster.ClusterNode(host, port) for host, port in target.hosts]
    # The slots keep a node's connections below the number at which redis-py raises; one more is for
    # reading the topology.
    return _WaitingCluster(
        startup_nodes=async_nodes,
        max_connections=pool["max_connections"] + 1,
        slots=pool["max_connections"],
        slot_wait_s=pool["timeout"],
        **words,
    )
