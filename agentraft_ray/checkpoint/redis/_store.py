"""The run store for Redis and Valkey.

The store uses only core commands and Lua scripts. One object may be used from several event loops
concurrently, and each loop gets its own connections.
"""

import asyncio
import contextlib
import os
import secrets
import shlex
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

from agentraft_ray._files.shared_content import blob_sources
from agentraft_ray._util.ray_jobs import in_ray_job
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.checkpoint._holds import sweep
from agentraft_ray.checkpoint._retention import Retention
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis._archive_schedule import ArchiveSchedule
from agentraft_ray.checkpoint.redis._archived_runs import ArchivedRuns, archive_settings
from agentraft_ray.checkpoint.redis._archiver import Archiver
from agentraft_ray.checkpoint.redis._connections import pack
from agentraft_ray.checkpoint.redis._durability import parse_durability
from agentraft_ray.checkpoint.redis._group_commit import CommitTally
from agentraft_ray.checkpoint.redis._lanes import Lanes
from agentraft_ray.checkpoint.redis._page_writer import PageWriter
from agentraft_ray.checkpoint.redis._run_index import RunIndex
from agentraft_ray.checkpoint.redis._scripts import DENIED, KEEP_SAVED, SAVE, Keys
from agentraft_ray.checkpoint.redis._sealed_rows import SealedRows
from agentraft_ray.checkpoint.redis._server_calls import ServerAddress, ServerCalls
from agentraft_ray.checkpoint.redis._store_removal import RemovalMethods
from agentraft_ray.checkpoint.redis._store_tables import TableMethods
from agentraft_ray.checkpoint.redis._url import parse_url
from agentraft_ray.errors import ForeignKey, InvalidConfig, MissingExtra, StoreError
from agentraft_ray.limits import Limits

_ARCHIVE_CHECK_S = 5.0


class RedisCheckpointStore(RemovalMethods, TableMethods):
    """A store of durable run logs on Redis 7 or later, or on Valkey.

    Only a run's current owner can append to its log. The appends of all runs on one event loop are
    sent in shared batches. The store connects on first use.

    A store object that you create takes only its encryption key from the environment and the
    settings files. Pass its other settings to the constructor, as in
    `RedisCheckpointStore(url, limits=Limits(retention_s=3600))`.

    Args:
        url: The server URL. Redis Sentinel and Redis Cluster URLs are supported.
        prefix: The prefix of all keys.
        durability: "fsync", "replicated(n)", "memory" or "trust-server". The server's settings are
            checked against it on every connect.
        limits: The retention and timeout settings. Defaults to `Limits()`.
        max_connections: The maximum number of connections per event loop.
        timeout_s: The timeout of a single command, in seconds.
        server: An embedded server to join, and to restart if it exits.
        archive: The directory or `s3://` URL to which finished runs are moved, or "off". An
            embedded store defaults to `archive` in its data directory if the `archive` extra is
            installed. Archived runs can be read without this setting. See docs/how-to/stores.md.
        **options: Further client options, such as `pool_wait_s`.

    Raises:
        InvalidConfig: The URL, prefix or durability is invalid.
    """

    def __init__(
        self,
        url: str = "redis://localhost:6379/0",
        *,
        prefix: str = "agentraft",
        durability: str = "fsync",
        limits: Limits | None = None,
        max_connections: int = 16,
        timeout_s: float = 5.0,
        server: EmbeddedServer | None = None,
        archive: str | os.PathLike[str] | None = None,
        **options: Any,
    ) -> None:
        if not prefix or any(char in prefix for char in "{}* \n"):
            raise InvalidConfig(
                "The store prefix must be non-empty and contain no braces, asterisks or "
                f"whitespace, got {prefix!r}."
            )
        self.url = url
        self.durability = durability
        self.limits = limits or Limits()
        self.keys = Keys(prefix, has_lanes=parse_url(url).kind != "cluster")
        address = ServerAddress(
            url, parse_durability(durability), max_connections, timeout_s, options, server
        )
        directory = None if server is None else server.directory
        self.directory = directory
        self.archive = archive_settings(archive, directory, self.limits)
        log_s = self.archive.retention_s
        self.retention = Retention(log_s, max(log_s, self.limits.idempotency_ttl_s))
        self._calls = calls = ServerCalls(address, self.keys, self.limits)
        self._lanes = Lanes(calls, self.keys)
        self._index = RunIndex(calls, self.keys, self._lanes, self.metas)
        self._archived = ArchivedRuns(calls, self.keys, self.archive.location, directory)
        self._sealed = SealedRows(calls, self.keys, self._archived)
        self._paged_tables: set[str] = set()  # The tables that are known to have sealed rows.
        self._archiver = Archiver(
            calls,
            self.keys,
            self._lanes,
            self._archived,
            self._sealed,
            self.metas,
            self.archive,
            self.limits.lease_ttl_s,
        )
        self.pages = PageWriter(
            calls,
            self.keys,
            self._archived,
            self._archiver,
            self._sealed,
            self.metas,
            self.archive,
            self.check_archive_file,
        )
        self._schedule = ArchiveSchedule(
            self._archiver,
            self._archived.catalog,
            calls,
            self.keys,
            self.metas,
            self.archive,
            self.limits.retention_s,
            lambda: sweep(self, max_pages=10),
        )
        if in_ray_job():
            self._log_location()

    @classmethod
    def embedded(cls, directory: Path | str | None = None, **options: Any) -> Self:
        """Create a store on the embedded server of a data directory.

        The server starts on demand and is shared by all processes that use the directory.

        Args:
            directory: The data directory. Defaults to the setting `directory`, then to
                `AGENTRAFT_HOME`, then to `.agentraft` in the project, and then to the user's own.
            **options: Keyword arguments for the constructor.
        """
        server = EmbeddedServer(directory)
        return cls(server.url, server=server, **options)

    @property
    def location(self) -> str:
        """The embedded server's directory and host, or the server's URL without its password."""
        if self.directory is None:
            return self._calls.shown_url
        return f"{self.directory} on {socket.gethostname()}"

    def _log_location(self) -> None:
        """Log where this store is, and how to select it on the command line."""
        if self.directory is None:  # The command line rejects a URL with a password.
            selection = "set AGENTRAFT_STORE to the full URL, and run"
        else:
            selection = f"add --directory {shlex.quote(str(self.directory))} to"
        prefix = self.keys.prefix
        warn_once(
            "This job's store is %s. To follow the job, %s `agentraft batch status`, "
            "`agentraft show` or `agentraft review --web`%s.",
            self.location,
            selection,
            "" if prefix == "agentraft" else f", with --prefix {shlex.quote(prefix)}",
        )

    @property
    def tally(self) -> CommitTally:
        """The write statistics of this store."""
        return self._calls.tally

    async def open(self) -> None:
        """Connect to the server, and check its durability, permissions and key types.

        Raises:
            StoreUnavailable: The server cannot be reached.
            DurabilityUnverified: The server does not provide the configured durability.
            ForeignKey: A key under the prefix holds a value of an unexpected type.
            StoreError: The user lacks a required permission, or another release wrote the store
                or its archive.
        """
        await self._calls.revive()
        for key, ours in (
            *((key, b"zset") for key in (*self.keys.index, self.keys.waits)),
            (self.keys.catalog, b"hash"),
        ):
            kind = await self._calls.call_as_writer(key, pack("TYPE", key))
            if kind not in {b"none", ours}:
                raise ForeignKey(
                    f"Key {key!r} holds a {kind.decode()} that AgentRaft did not write. Pass a "
                    "different prefix= to the store.",
                    key=key,
                )
        denied = await self._calls.run_script(DENIED, (self.keys.run("probe").log,), ())
        if denied:
            names = ", ".join(name.decode() for name in denied)
            raise StoreError(
                f"The Redis user at {self._calls.shown_url} may not use {names}. Grant these "
                f"commands on the keys {self.keys.prefix}:*"
            )
        # Check every server, because a writer checks only the servers that it writes to.
        await self._calls.read(self._calls.verify, "")
        await self._calls.load_scripts()
        # Runs continue without their archive, whose writer repeats this check.
        with contextlib.suppress(OSError, MissingExtra):
            async with asyncio.timeout(_ARCHIVE_CHECK_S):
                await self._archived.check_format()

    async def close(self) -> None:
        """Finish the calls in flight and close all connections. The store can be reopened."""
        blob_sources.discard(self)
        await self._schedule.stop()
        self._archived.clear_caches()
        await self._calls.close()

    def without_deadline(
        self, condition: Callable[[], bool] = lambda: True
    ) -> contextlib.AbstractContextManager[None]:
        """Return a block in which calls ignore `store_wait_s` while `condition` is true."""
        return self._calls.policy.without_deadline(condition)

    async def check_archive_file(self, name: str) -> None:
        """Raise `ArchiveFileMissing` unless the process that archives runs can read a file."""
        await self._archived.run(self._archived.check_file, name)

    # --- Manually saved checkpoints ---

    async def _save_text(self, task_id: str, step_index: int, text: bytes) -> None:
        entry = b"%d:%s:%s" % (step_index, secrets.token_hex(8).encode(), text)
        await self._calls.run_script(SAVE, (self.keys.saved(task_id),), (entry,))

    async def _saved_texts(self, task_id: str) -> list[bytes]:
        key = self.keys.saved(task_id)
        return [
            entry.split(b":", 2)[2]
            for entry in await self._calls.read(lambda client: client.lrange(key, 0, -1), key)
        ]

    async def _keep_texts(self, task_id: str, step_index: int | None) -> None:
        last = "" if step_index is None else str(step_index)
        await self._calls.run_script(KEEP_SAVED, (self.keys.saved(task_id),), (last,))
