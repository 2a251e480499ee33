"""From a URL to a redis-py client with our own settings, and the check of the server's durability.

The client never retries by itself (a time-out is an unknown outcome, and re-sending is the store's decision), speaks RESP2, takes
no maintenance notifications, has a deadline on every wait, and its pool makes callers wait where redis-py's default would raise.
"""

from __future__ import annotations

import asyncio
import functools
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, cast, overload
from urllib.parse import parse_qsl, unquote, urlsplit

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

from agentraft_ray.errors import DurabilityUnverified, InvalidConfig

__all__ = ["Barrier", "Durability", "connect", "parse_durability", "parse_url", "redact", "verify_durability"]

AsyncClient = redis.asyncio.Redis | redis.asyncio.RedisCluster
_OPTION = re.compile(r"([?&](?!(?:db|client_name|username|sentinel_username|ssl_\w+)=)[^=&]*=)[^&]*")  # whose value may be a secret
_REPLICATED = re.compile(r"replicated\(\s*([1-9]\d{0,2})\s*\)")


@dataclass(frozen=True, slots=True)
class Durability:
    """``fsync``: on disk before an append returns. ``replicated(n)``: also in the memory of n replicas. ``memory``: no promise.
    ``trust-server``: nothing is checked, you know the server."""

    level: Literal["fsync", "replicated", "memory", "trust-server"]
    replicas: int = 0

    def __str__(self) -> str:
        return f"replicated({self.replicas})" if self.level == "replicated" else self.level


@dataclass(frozen=True, slots=True)
class Barrier:
    """What to send after a write, on the same connection, before it counts as durable; `command` "" = nothing.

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
    raise InvalidConfig(f"durability={text!r} is not one of: fsync, replicated(n), memory, trust-server")


async def verify_durability(client: AsyncClient, wanted: str | Durability, *, can_wait: bool = False, node: Any = None) -> Barrier:
    """Check that the server keeps `wanted`; what to send after each write. On a cluster `node` is asked, or else every primary.

    For ``fsync`` that is AOF with ``appendfsync always``. A server that fsyncs later, or whose settings are hidden, passes only if it has
    WAITAOF and the caller `can_wait`, that is, sends the barrier. One that may evict keys passes only for ``trust-server``.

    Raises:
        DurabilityUnverified: the promise is not kept or cannot be checked.
        InvalidConfig: `wanted` is no durability.
        redis.RedisError: the server did not answer.
    """
    asked = parse_durability(wanted) if isinstance(wanted, str) else wanted
    if asked.level == "trust-server":
        return Barrier()
    barrier = Barrier()
    for one in [node] if node else await _primaries(client):
        server = _Server(client, one)
        await _refuse_eviction(server, asked)
        if asked.level == "fsync":
            found = await _check_fsync(server, asked, can_wait=can_wait)
            barrier = found if found.command else barrier
        elif asked.level == "replicated":
            barrier = await _check_replicas(server, asked)
    return barrier


class _Server:
    """One server to ask; what it forbids reads as empty."""

    def __init__(self, client: AsyncClient, node: Any) -> None:
        self._client = client
        self._where = {} if node is None else {"target_nodes": node}

    async def config(self, pattern: str) -> dict[str, str]:
        found = await self._ask("CONFIG GET", pattern)
        return {_text(name): _text(value) for name, value in found.items()} if isinstance(found, dict) else {}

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


async def _refuse_eviction(server: _Server, asked: Durability) -> None:
    policy = (await server.config("maxmemory-policy")).get("maxmemory-policy")
    policy = policy or _text((await server.info("memory")).get("maxmemory_policy", ""))
    if policy not in ("", "noeviction"):
        raise DurabilityUnverified(
            f"the server's maxmemory-policy is {policy}: when memory runs out it deletes run logs silently. "
            "Set it to noeviction, or use a separate server for AgentRaft",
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
    if aof == "yes" and fsync in ("everysec", "unknown") and can_wait and await server.has_waitaof():
        return Barrier("WAITAOF")
    found = f"appendonly {aof}, appendfsync {fsync}"
    raise DurabilityUnverified(
        f"durability='fsync' was asked for, and the server has {found}. Set appendonly yes and appendfsync always there, or, "
        "if you know that it keeps every acknowledged write, use durability='trust-server'; durability='memory' requires nothing",
        wanted=str(asked),
        found=found,
    )


async def _check_replicas(server: _Server, asked: Durability) -> Barrier:
    replication = await server.info("replication")
    role, replicas = _text(replication.get("role", "unknown")), replication.get("connected_slaves")
    if role == "slave" or (replicas is not None and replicas < asked.replicas):
        found = "a replica" if role == "slave" else f"{replicas} connected replicas"
        raise DurabilityUnverified(
            f"durability={str(asked)!r} was asked for, and the server has {found}. Connect the replicas, or ask for fewer",
            wanted=str(asked),
            found=found,
        )
    return Barrier("WAIT", asked.replicas)


def _text(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


BlockingClient = redis.Redis | redis.RedisCluster

_RESP = 2
_DRIVER = DriverInfo(lib_version=redis.__version__)  # else every new connection reads the version from the disk
_POOL_WAIT_S = 60.0
_FORMS = (
    "redis://[user:password@]host[:port][/db], rediss:// for TLS, unix:///path, "
    "redis+sentinel://host:port,host:port/service[/db], redis+cluster://host:port,host:port (rediss+... for TLS)"
)
_SCHEME = re.compile(r"(rediss?)(?:\+(sentinel|cluster))?|unix")
_HOST = re.compile(r"(\[[0-9A-Fa-f:.%]+\]|[^\[\]:/@,\s]+)(?::(\d{1,5}))?")
_DB_MAX = 2**31 - 1
_LOGIN_OPTIONS = {"username", "password", "sentinel_username", "sentinel_password", "client_name", "db"}
_TLS_FILES = {"ssl_ca_certs", "ssl_certfile", "ssl_keyfile"}
_TLS_OPTIONS = _TLS_FILES | {"ssl_cert_reqs", "ssl_check_hostname"}
_CERT_REQS = ("required", "optional", "none")


@dataclass(frozen=True, slots=True)
class Target:
    """What a store URL says. `hosts` are servers, sentinels or some nodes of a cluster; `path` is a unix socket."""

    kind: Literal["single", "sentinel", "cluster"]
    url: str  # without secrets
    hosts: tuple[tuple[str, int], ...] = ()
    path: str = ""
    service: str = ""
    db: int = 0
    login: Mapping[str, str] = field(default_factory=dict, repr=False)
    sentinel_login: Mapping[str, str] = field(default_factory=dict, repr=False)
    tls: Mapping[str, Any] | None = None

    def __str__(self) -> str:
        return self.url


def redact(url: str) -> str:
    """`url` for messages: without passwords, also where it is malformed."""
    scheme, mark, rest = url.partition("://")
    if not mark:
        return f"***{url[url.rindex('@') :]}" if "@" in url else "***" if "pass" in url.lower() else url
    credentials, at, address = rest.rpartition("@")
    if at:
        user, colon, _ = credentials.partition(":")
        rest = (f"{user}:***" if colon else "***") + at + address
    return f"{scheme}://" + _OPTION.sub(r"\1***", rest)


def parse_url(url: str) -> Target:
    """Read a store URL. Options go in the query: ``db``, ``client_name``, ``username`` and ``password`` (for unix sockets),
    ``sentinel_username`` and ``sentinel_password``, and for TLS ``ssl_ca_certs``, ``ssl_certfile``, ``ssl_keyfile`` (paths),
    ``ssl_cert_reqs`` (required, optional, none) and ``ssl_check_hostname`` (true, false). User, password and path are %-escaped.

    Raises:
        InvalidConfig: anything else; the message shows no password.
    """
    shown = redact(url)
    scheme, _, rest = url.partition("://")
    match = _SCHEME.fullmatch(scheme)
    if match is None or not rest:
        raise InvalidConfig(f"store URL {shown!r} is not one of: {_FORMS}")
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise InvalidConfig(f"store URL {shown!r} is malformed ({error}); the forms are: {_FORMS}") from None
    if parts.fragment or "#" in url:
        raise InvalidConfig(f"store URL {shown!r} has a #; write %23 for one in a password")
    if "@" in parts.path + parts.query:
        raise InvalidConfig(f"store URL {shown!r} has an @ after its host: %-escape user, password and path (/ is %2F, @ is %40)")
    options = _options(shown, parts.query)
    tls = _tls(shown, options, wanted=match[1] == "rediss")
    login: dict[str, str] = {name: options[name] for name in ("username", "password", "client_name") if name in options}
    credentials, _, address = parts.netloc.rpartition("@")
    if credentials:
        user, _, password = credentials.partition(":")
        login |= {name: unquote(text) for name, text in (("username", user), ("password", password)) if text}

    if scheme == "unix":
        if address or not parts.path:
            raise InvalidConfig(f"store URL {shown!r} needs three slashes and an absolute path: unix:///path/to/socket")
        return Target("single", shown, path=unquote(parts.path), db=_db(shown, options.get("db", "0")), login=login)
    kind = cast("Literal['single', 'sentinel', 'cluster']", match[2] or "single")
    hosts = _hosts(shown, address, 26379 if kind == "sentinel" else 6379)
    words = [unquote(word) for word in parts.path.split("/") if word]
    service = words.pop(0) if kind == "sentinel" and words else ""
    database = _db(shown, options.get("db") or (words.pop(0) if words else "0"))
    if words:
        raise InvalidConfig(f"store URL {shown!r} has too much in its path; the forms are: {_FORMS}")
    if kind == "sentinel" and not service:
        raise InvalidConfig(f"store URL {shown!r} names no service: redis+sentinel://host:port,host:port/service")
    if kind == "cluster" and database:
        raise InvalidConfig(f"store URL {shown!r} names db {database}, but a cluster has only db 0")
    if kind == "single" and len(hosts) > 1:
        raise InvalidConfig(f"store URL {shown!r} has several hosts: use redis+sentinel:// or redis+cluster://")
    sentinel_login = {name: options[f"sentinel_{name}"] for name in ("username", "password") if f"sentinel_{name}" in options}
    return Target(kind, shown, hosts, "", service, database, login, sentinel_login, tls)


@overload
def connect(
    url: str, *, blocking: Literal[False] = False, max_connections: int = 16, timeout_s: float = 5.0, pool_wait_s: float = 60.0
) -> AsyncClient: ...
@overload
def connect(
    url: str, *, blocking: Literal[True], max_connections: int = 16, timeout_s: float = 5.0, pool_wait_s: float = 60.0
) -> BlockingClient: ...
def connect(
    url: str,
    *,
    blocking: bool = False,
    max_connections: int = 16,
    timeout_s: float = 5.0,
    pool_wait_s: float = _POOL_WAIT_S,
) -> AsyncClient | BlockingClient:
    """A client for `url` (see `parse_url`); replies are bytes. Nothing is sent yet, but for a blocking cluster client, which asks
    for the slots.

    A command fails with redis-py's ConnectionError or TimeoutError after `timeout_s` at the latest, and then may have run or not.
    At most `max_connections` are open (per node of a cluster); who comes when all are busy waits up to `pool_wait_s`.

    Raises:
        InvalidConfig: a URL that is not understood, or a certificate file that is not there.
    """
    target = parse_url(url)
    if max_connections < 1 or timeout_s <= 0 or pool_wait_s <= 0:
        raise InvalidConfig(f"max_connections={max_connections}, timeout_s={timeout_s} and pool_wait_s={pool_wait_s} must be positive")
    for name in _TLS_FILES & set(target.tls or ()):
        if not Path(target.tls[name]).is_file():  # type: ignore[index]
            raise InvalidConfig(f"store URL {target}: {name} names {target.tls[name]}, which is no file")  # type: ignore[index]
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
        words |= {"connection_class": kinds.SSLConnection if target.tls is not None else kinds.Connection}
        words["host"], words["port"] = target.hosts[0]
    return cast("AsyncClient | BlockingClient", kinds.Redis.from_pool(kinds.BlockingConnectionPool(**pool, **words)))


# --- sentinel and cluster --------------------------------------------------------------------------------------------------


class _AsyncSentinelPool(redis.asyncio.sentinel.SentinelConnectionPool, redis.asyncio.BlockingConnectionPool):
    """redis-py's Sentinel pool, but waiting when it is full, and closing its connections to the sentinels too."""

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
        """Says why no node could be asked, as a node would: redis-py's own error for it is no RedisError."""
        try:
            return await super().initialize(*args, **words)
        except redis.exceptions.RedisClusterException as error:
            cause = error.__cause__
            if isinstance(cause, redis.RedisError):
                raise cause from None
            is_none = isinstance(cause, redis.exceptions.RedisClusterException)  # a server that is no cluster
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


def _sentinel(target: Target, every: dict[str, Any], pool: dict[str, Any], *, blocking: bool) -> AsyncClient | BlockingClient:
    tls = target.tls or {}
    secure = {"ssl": True} if target.tls is not None else {}
    plain, loop = cast("Any", redis.sentinel), cast("Any", redis.asyncio.sentinel)  # redis-py's Sentinel has no types
    sentinels = {**every, **target.sentinel_login, **tls, **secure}
    words = {**every, **target.login, **tls, **secure, **pool, "db": target.db}
    if blocking:
        pool_of: Any = _SentinelPool
        return redis.Redis.from_pool(pool_of(target.service, plain.Sentinel(target.hosts, sentinel_kwargs=sentinels), **words))
    pool_of = _AsyncSentinelPool
    return redis.asyncio.Redis.from_pool(pool_of(target.service, loop.Sentinel(target.hosts, sentinel_kwargs=sentinels), **words))


def _cluster(target: Target, every: dict[str, Any], pool: dict[str, Any], *, blocking: bool) -> AsyncClient | BlockingClient:
    words = {**every, **target.login, **(target.tls or {}), "ssl": target.tls is not None}
    if blocking:
        nodes = [cast("Any", redis.cluster.ClusterNode)(host, port) for host, port in target.hosts]
        pool_of: Any = functools.partial(redis.BlockingConnectionPool, timeout=pool["timeout"])
        size = pool["max_connections"]
        return redis.RedisCluster(startup_nodes=nodes, connection_pool_class=pool_of, max_connections=size, **words)
    async_nodes = [redis.asyncio.cluster.ClusterNode(host, port) for host, port in target.hosts]
    # The slots keep a node's connections below the number at which redis-py raises; one more is for reading the topology.
    return _WaitingCluster(
        startup_nodes=async_nodes,
        max_connections=pool["max_connections"] + 1,
        slots=pool["max_connections"],
        slot_wait_s=pool["timeout"],
        **words,
    )


# --- pieces of a URL -------------------------------------------------------------------------------------------------------


def _options(shown: str, query: str) -> dict[str, str]:
    options = dict(parse_qsl(query, keep_blank_values=True))
    unknown = sorted(set(options) - _LOGIN_OPTIONS - _TLS_OPTIONS)
    if unknown:
        known = ", ".join(sorted(_LOGIN_OPTIONS | _TLS_OPTIONS))
        raise InvalidConfig(f"store URL {shown!r} has the unknown option {unknown[0]!r}; there are: {known}")
    return options


def _tls(shown: str, options: dict[str, str], *, wanted: bool) -> dict[str, Any] | None:
    found: dict[str, Any] = {name: value for name, value in options.items() if name in _TLS_OPTIONS}
    if not wanted:
        if found:
            raise InvalidConfig(f"store URL {shown!r} has the TLS option {min(found)!r} but no TLS: begin it with rediss")
        return None
    if found.get("ssl_cert_reqs", "required") not in _CERT_REQS:
        raise InvalidConfig(f"store URL {shown!r}: ssl_cert_reqs must be one of {', '.join(_CERT_REQS)}")
    check = found.get("ssl_check_hostname", "true").lower()
    if check not in ("true", "false"):
        raise InvalidConfig(f"store URL {shown!r}: ssl_check_hostname must be true or false")
    # Without a required certificate there is no host name to compare; Python's ssl refuses the combination.
    found["ssl_check_hostname"] = check == "true" and found.get("ssl_cert_reqs") != "none"
    return found


def _hosts(shown: str, address: str, default_port: int) -> tuple[tuple[str, int], ...]:
    hosts = []
    for text in address.split(","):
        match = _HOST.fullmatch(text)
        port = int(match[2] or default_port) if match else 0
        if match is None or not 0 < port < 2**16:
            raise InvalidConfig(f"store URL {shown!r}: a host is no host:port; the forms are: {_FORMS}")
        hosts.append((unquote(match[1]).strip("[]"), port))
    return tuple(hosts)


def _db(shown: str, text: str) -> int:
    if not text.isascii() or not text.isdigit() or int(text) > _DB_MAX:
        raise InvalidConfig(f"store URL {shown!r}: db must be a number")
    return int(text)
