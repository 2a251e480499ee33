"""A factory of redis-py clients for a single server, Sentinel or Redis Cluster.

A client never retries: a timeout is an unknown outcome, and the store decides whether to resend. It
uses RESP2, ignores maintenance notifications and has a timeout on every wait. A full pool makes
callers wait, whereas redis-py's default pool raises an error.

`_ResolvingConnection` overrides two private methods of redis-py's asyncio connection, `_connect`
and `_connection_arguments`.
"""

import asyncio
import functools
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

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

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.checkpoint.redis._url import TLS_FILES, Target, parse_url
from agentraft_ray.errors import InvalidConfig

AsyncClient = redis.asyncio.Redis | redis.asyncio.RedisCluster
BlockingClient = redis.Redis | redis.RedisCluster

_RESP = 2
# Without this, every new connection reads the package version from disk.
_DRIVER = DriverInfo(lib_version=redis.__version__)
_POOL_WAIT_S = 60.0


def connect(
    url: str,
    *,
    blocking: bool = False,
    max_connections: int = 16,
    timeout_s: float = 5.0,
    pool_wait_s: float = _POOL_WAIT_S,
) -> AsyncClient | BlockingClient:
    """Create a Redis client whose replies are bytes.

    The client connects on first use, except that a blocking cluster client fetches the slot map
    immediately.

    Args:
        url: The store URL. See `parse_url`.
        blocking: Whether to create a synchronous client instead of an asyncio client.
        max_connections: The maximum number of open connections, per node on a cluster.
        timeout_s: The timeout of a command. A command that times out may or may not have been
            executed.
        pool_wait_s: How long a caller waits when all connections are busy.

    Raises:
        InvalidConfig: The URL or a limit is invalid, or a certificate file does not exist.
    """
    target = parse_url(url)
    if max_connections < 1 or timeout_s <= 0 or pool_wait_s <= 0:
        raise InvalidConfig(
            f"max_connections, timeout_s and pool_wait_s must be positive, got {max_connections}, "
            f"{timeout_s} and {pool_wait_s}."
        )
    for name in TLS_FILES & set(target.tls or ()):
        path = target.tls[name]  # type: ignore[index]
        if not Path(path).is_file():
            raise InvalidConfig(
                f"{name} in store URL {target} must be an existing file, got {path}."
            )
    common: dict[str, Any] = {
        "socket_timeout": timeout_s,
        "socket_connect_timeout": timeout_s,
        "protocol": _RESP,
        "driver_info": _DRIVER,
        "maint_notifications_config": MaintNotificationsConfig(enabled=False),
        "retry": Retry(NoBackoff(), 0) if blocking else AsyncRetry(NoBackoff(), 0),
    }
    pool = {"max_connections": max_connections, "timeout": pool_wait_s}
    if target.kind == "cluster":
        return _cluster(target, common, pool, blocking=blocking)
    if target.kind == "sentinel":
        return _sentinel(target, common, pool, blocking=blocking)
    kinds: Any = redis if blocking else redis.asyncio
    options: dict[str, Any] = {**common, **target.login, **(target.tls or {}), "db": target.db}
    if target.path:
        options |= {"connection_class": kinds.UnixDomainSocketConnection, "path": target.path}
    else:
        plain, secure = (
            (redis.Connection, redis.SSLConnection)
            if blocking
            else (_ResolvingConnection, _ResolvingSSLConnection)
        )
        options["connection_class"] = plain if target.tls is None else secure
        options["host"], options["port"] = target.hosts[0]
    return cast(
        "AsyncClient | BlockingClient",
        kinds.Redis.from_pool(kinds.BlockingConnectionPool(**pool, **options)),
    )


class _ResolvingConnection(redis.asyncio.Connection):
    """A connection that resolves its host name in a runtime thread.

    asyncio would use the default executor, which user code can exhaust.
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
    """A `_ResolvingConnection` with TLS, which checks the certificate against the host name."""


# --- Sentinel and Redis Cluster ---


class _AsyncSentinelPool(  # type: ignore[misc]  # The bases annotate `release` differently.
    redis.asyncio.sentinel.SentinelConnectionPool, redis.asyncio.BlockingConnectionPool
):
    """An asyncio Sentinel pool that waits when full and closes its sentinel connections."""

    async def disconnect(self, inuse_connections: bool = True) -> None:
        await super().disconnect(inuse_connections)
        if inuse_connections:
            for watcher in self.sentinel_manager.sentinels:
                await watcher.aclose()


class _SentinelPool(redis.sentinel.SentinelConnectionPool, redis.BlockingConnectionPool):
    """A blocking Sentinel pool that waits when full and closes its sentinel connections."""

    def disconnect(self, inuse_connections: bool = True) -> None:
        super().disconnect(inuse_connections)
        if inuse_connections:
            for watcher in self.sentinel_manager.sentinels:
                watcher.close()


class _WaitingCluster(redis.asyncio.RedisCluster):
    """A Redis Cluster client that waits for a free connection instead of raising an error."""

    def __init__(self, *, slots: int, slot_wait_s: float, **options: Any) -> None:
        super().__init__(**options)
        self._slots = asyncio.Semaphore(slots)
        self._slot_wait_s = slot_wait_s

    async def initialize(self, *args: Any, **options: Any) -> Any:
        """Fetch the cluster topology, and raise a `RedisError` if that fails.

        redis-py's own exception for this failure is not a `RedisError`.
        """
        try:
            return await super().initialize(*args, **options)
        except redis.exceptions.RedisClusterException as error:
            cause = error.__cause__
            if isinstance(cause, redis.RedisError):
                raise cause from None
            # In this case the server responded but is not in cluster mode.
            is_not_cluster = isinstance(cause, redis.exceptions.RedisClusterException)
            raise (redis.ResponseError if is_not_cluster else redis.ConnectionError)(
                str(error)
            ) from None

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
    target: Target, common: dict[str, Any], pool: dict[str, Any], *, blocking: bool
) -> AsyncClient | BlockingClient:
    tls = target.tls or {}
    secure = {"ssl": True} if target.tls is not None else {}
    # redis-py's Sentinel classes have no type annotations.
    kinds: Any = redis if blocking else redis.asyncio
    pool_of: Any = _SentinelPool if blocking else _AsyncSentinelPool
    sentinels = {**common, **target.sentinel_login, **tls, **secure}
    options = {**common, **target.login, **tls, **secure, **pool, "db": target.db}
    watchers = kinds.sentinel.Sentinel(target.hosts, sentinel_kwargs=sentinels)
    return cast(
        "AsyncClient | BlockingClient",
        kinds.Redis.from_pool(pool_of(target.service, watchers, **options)),
    )


def _cluster(
    target: Target, common: dict[str, Any], pool: dict[str, Any], *, blocking: bool
) -> AsyncClient | BlockingClient:
    options = {**common, **target.login, **(target.tls or {}), "ssl": target.tls is not None}
    if blocking:
        nodes = [cast("Any", redis.cluster.ClusterNode)(host, port) for host, port in target.hosts]
        pool_of: Any = functools.partial(redis.BlockingConnectionPool, timeout=pool["timeout"])
        size = pool["max_connections"]
        return redis.RedisCluster(
            startup_nodes=nodes, connection_pool_class=pool_of, max_connections=size, **options
        )
    async_nodes = [redis.asyncio.cluster.ClusterNode(host, port) for host, port in target.hosts]
    # The semaphore keeps a node's connections below the limit at which redis-py raises. The extra
    # connection is for reading the topology.
    return _WaitingCluster(
        startup_nodes=async_nodes,
        max_connections=pool["max_connections"] + 1,
        slots=pool["max_connections"],
        slot_wait_s=pool["timeout"],
        **options,
    )
