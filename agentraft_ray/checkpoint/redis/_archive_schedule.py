"""Scheduling of archive writes in a process that hosts runs.

Runs accumulate until they fill a file, so most short programs check the backlog once and never
import pyarrow.
"""

import asyncio
import atexit
import contextlib
import contextvars
import logging
import math
import os
import random
import threading
import time
import weakref
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.checkpoint._run_store import RunMeta, RunPlace
from agentraft_ray.checkpoint.redis._archive_catalog import Catalog, Survey
from agentraft_ray.checkpoint.redis._archived_runs import ArchiveSettings
from agentraft_ray.checkpoint.redis._archiver import (
    CLEANUP_S,
    FILE_BYTES,
    MAX_RUN_BYTES,
    Archiver,
    ListedRun,
    Metas,
)
from agentraft_ray.checkpoint.redis._scripts import Keys, lua
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls
from agentraft_ray.errors import StoreError, StoreUnavailable

_log = logging.getLogger("agentraft_ray")

_CHECK_S = 1.0
_MEASURE_S = 10.0
_MAX_BACKOFF_S = 30.0
_ACTIVE_S = 90.0  # How long checks continue after the last lease renewal.
_MIN_AGE_S = 2.0  # Leaves the submitter time to read the result from the server.
_SMALL_FILE_BYTES = 4 * 1024 * 1024
_SMALL_FILE_WAIT_S = 60.0
_MAX_WAIT_S = 3600.0
_SWEEP_S = 5.0
_DEFER_S = 24 * 3600
_FINISH_S = 10.0  # How long closing the store or exiting waits for the file in progress.
_SAMPLE_RUNS = 32
_OVERHEAD_BYTES = 1_500  # The approximate memory overhead of one run's keys.

_AT_RANKS = lua("at_ranks")


class Backlog(NamedTuple):
    """The finished runs that are waiting to be archived.

    It holds their estimated size, their waiting time, and the server's memory use and limit (0
    means no limit).
    """

    size_bytes: float
    waited_s: float
    used_bytes: int = 0
    limit_bytes: int = 0

    @property
    def is_urgent(self) -> bool:
        """Whether the server is nearly out of memory."""
        return 0 < 0.8 * self.limit_bytes < self.used_bytes

    def is_due(self, max_wait_s: float) -> bool:
        """Return True if a file should be written now."""
        full_bytes = min(FILE_BYTES, self.limit_bytes / 8 or math.inf) / (
            16 if self.is_urgent else 1
        )
        is_small_file = self.size_bytes >= _SMALL_FILE_BYTES and self.waited_s >= _SMALL_FILE_WAIT_S
        return self.size_bytes >= full_bytes or is_small_file or self.waited_s >= max_wait_s


class ArchiveSchedule:
    """A background task that archives the finished runs of one store when a file is due.

    It also sweeps retained runs, with or without an archive. The periodic checks run on the event
    loop that first renews a lease.
    """

    def __init__(
        self,
        archiver: Archiver,
        catalog: Catalog,
        calls: ServerCalls,
        keys: Keys,
        metas: Metas,
        settings: ArchiveSettings,
        max_wait_s: float,
        sweep: Callable[[], Awaitable[None]],
    ) -> None:
        self._sweep = sweep
        self._sweep_at = 0.0
        self._archiver = archiver
        self._catalog = catalog
        self._calls = calls
        self._keys = keys
        self._metas = metas
        self._settings = settings
        self._is_enabled = settings.is_automatic
        self._max_wait_s = (
            min(_MAX_WAIT_S, max_wait_s) if settings.retention_s > max_wait_s else _MAX_WAIT_S
        )
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._not_writing = threading.Event()
        self._not_writing.set()
        self._written_at = time.monotonic()
        self._active_until = self._check_at = self._backoff_s = 0.0
        self._clean_at = self._written_at + (_SMALL_FILE_WAIT_S if settings.is_named else 0)
        self._measured = (0, 0.0)
        self._failure = ThrottledWarning()

    def keep_active(self) -> None:
        """Start the periodic backlog checks on the running event loop, or keep them running."""
        self._active_until = time.monotonic() + _ACTIVE_S
        if self._loop is None or not self._loop.is_running():
            if not self._is_enabled:
                self._check_at = time.monotonic() + _CHECK_S
            self._loop = asyncio.get_running_loop()
            _schedules.add(self)
            self._arm(self._loop)

    async def stop(self) -> None:
        """Stop the periodic checks, waiting briefly for a file in progress.

        Without the wait, a series of short programs would never complete a file.
        """
        self._active_until = 0.0
        loop = self._loop
        if loop is asyncio.get_running_loop():
            await self._end_checks()
        elif loop is not None and loop.is_running() and self._task is not None:
            # Between two checks, the other loop stops them itself. It may be blocked by our caller.
            ended = asyncio.run_coroutine_threadsafe(self._end_checks(), loop)
            await asyncio.wait([asyncio.wrap_future(ended)], timeout=_FINISH_S)

    async def _end_checks(self) -> None:
        task = self._task
        if self._timer is not None:
            self._timer.cancel()
        if task is not None:
            await asyncio.wait([task], timeout=0 if self._not_writing.is_set() else _FINISH_S)
            task.cancel()
            await asyncio.wait([task])
        self._loop = None

    def finish_blocking(self) -> None:
        """Stop the checks from another thread, and wait for a file in progress."""
        self._active_until = 0.0
        if self._loop is not None and self._loop.is_running():
            self._not_writing.wait(_FINISH_S)

    def _is_active(self) -> bool:
        return time.monotonic() < self._active_until

    def _arm(self, loop: asyncio.AbstractEventLoop) -> None:
        # An empty context, so that checks do not belong to the run or span that happened to start
        # them.
        self._timer = loop.call_later(
            max(0.0, self._check_at - time.monotonic()),
            self._on_timer,
            loop,
            context=contextvars.Context(),
        )

    def _on_timer(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._loop is not loop:
            return
        if self._is_active():
            self._task = loop.create_task(self._check_and_arm(loop), name="archive")
        else:
            self._loop = None

    async def _check_and_arm(self, loop: asyncio.AbstractEventLoop) -> None:
        self._check_at = time.monotonic() + _CHECK_S
        try:
            await self._sweep_if_due()
            if self._is_enabled:
                await self._check()
        except Exception as error:  # noqa: BLE001 - runs continue without the archive
            self._backoff_s = min(_MAX_BACKOFF_S, 2 * self._backoff_s or _CHECK_S)
            self._check_at = time.monotonic() + self._backoff_s
            message = "Finished runs stay in the store, because archiving them to %s failed: %s: %s"
            self._failure.log(
                message, self._archiver.files.location.url, type(error).__name__, error
            )
        else:
            self._backoff_s = 0.0
        finally:
            self._task = None
        if self._is_active() and not loop.is_closed():
            self._arm(loop)
        elif self._loop is loop:
            self._loop = None

    async def _sweep_if_due(self) -> None:
        if time.monotonic() < self._sweep_at:
            return
        try:
            await self._sweep()
        except StoreUnavailable as error:  # The runs themselves report a store outage.
            _log.debug("Cannot sweep expired runs: %s", error)
        except Exception as error:  # noqa: BLE001 - archiving continues without the sweep
            self._failure.log("Some expired runs were not deleted: %s", error)
        self._sweep_at = time.monotonic() + _SWEEP_S

    async def _check(self) -> None:
        try:
            survey = await self._catalog.survey(with_files=False)
            backlog = await self._backlog(survey) if self._has_changed(survey) else Backlog(0, 0)
        except StoreError as error:  # The runs themselves report a store outage.
            _log.debug("Cannot measure the archive backlog: %s", error)
            return
        try:
            if backlog.is_due(self._max_wait_s) and not await self._defers():
                await self._write(is_urgent=backlog.is_urgent)
        except OSError, StoreError:
            await self._clean()  # The archive may be full, so free some space.
            raise
        await self._clean()

    async def _clean(self) -> None:
        if time.monotonic() >= self._clean_at:
            self._clean_at = time.monotonic() + CLEANUP_S
            await self._archiver.delete_expired()
            await self._with_lock(self._archiver.purge_retained)

    def _has_changed(self, survey: Survey) -> bool:
        """Return True if the backlog of runs to archive should be measured again.

        That is the case if the number of finished runs has changed, or the last measurement is old.
        """
        state = (survey.indexed["finished"], time.monotonic() // min(_MEASURE_S, self._max_wait_s))
        has_changed = state != self._measured
        self._measured = state
        return has_changed

    async def _write(self, *, is_urgent: bool) -> None:
        older_than_s = 0.0 if is_urgent else min(_MIN_AGE_S, self._max_wait_s)

        async def archive() -> None:
            await self._archiver.archive(older_than_s, self._is_active, awaits_seals=not is_urgent)
            self._written_at = time.monotonic()

        self._measured = (0, 0.0)
        await self._with_lock(archive)

    async def _with_lock(self, write: Callable[[], Awaitable[None]]) -> None:
        atexit.unregister(_finish_all)
        # This handler is registered last, so that it runs before an embedded server stops.
        atexit.register(_finish_all)
        self._not_writing.clear()
        try:
            async with self._archiver.lock() as is_held:
                if is_held:
                    await write()
        finally:
            self._not_writing.set()

    async def _defers(self) -> bool:
        """Return True if this default archive should yield to an explicitly configured one.

        That is the case if another process has recently written to a configured archive.
        """
        if self._settings.is_named:
            return False
        survey = await self._catalog.survey()
        recent = (
            entry
            for _, entry in survey.published_files()
            if entry.newest_us / 1_000_000 > survey.now_s - _DEFER_S
        )
        return any(entry.is_named for entry in recent)

    async def _backlog(self, survey: Survey) -> Backlog:
        count = survey.indexed["finished"]
        ranks = sorted({0, *random.sample(range(count), min(count, _SAMPLE_RUNS))})
        sample = (
            [
                entry
                for entry in await self._calls.run_script(_AT_RANKS, (self._keys.finished,), ranks)
                if entry
            ]
            if count
            else []
        )
        if not sample:
            return Backlog(0, 0)
        metas = await self._metas([run_id.decode() for run_id, _ in sample])
        candidates = [
            ListedRun(RunPlace(int(float(score)), run_id.decode()), meta)
            for (run_id, score), meta in zip(sample, metas, strict=True)
            if isinstance(meta, RunMeta) and meta.size_bytes <= MAX_RUN_BYTES
        ]
        candidates = await self._archiver.omit_foreign(candidates)
        waited_s = min(
            survey.now_s - float(sample[0][1]) / 1_000_000, time.monotonic() - self._written_at
        )
        memory = {}
        with contextlib.suppress(StoreError):  # The server may deny the INFO command.
            memory = await self._calls.read(lambda client: client.info("memory"), "")
        backlog = Backlog(0, waited_s, memory.get("used_memory", 0), memory.get("maxmemory", 0))
        left = set[str]()
        if not backlog.is_urgent:
            left = await self._archiver.awaiting_seal(candidates, survey.now_s)
        sizes = (
            meta.size_bytes + _OVERHEAD_BYTES
            for position, meta in candidates
            if position.run_id not in left
        )
        return backlog._replace(size_bytes=count * sum(sizes) / len(sample))


_schedules: weakref.WeakSet[ArchiveSchedule] = weakref.WeakSet()


def _finish_all() -> None:
    for schedule in list(_schedules):
        schedule.finish_blocking()


os.register_at_fork(after_in_child=_schedules.clear)
