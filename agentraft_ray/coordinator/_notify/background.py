"""Notifier threads for programs, whose event loops and coordinators may end after every run."""

import asyncio
import logging
import os
import threading
import time
import weakref
from collections.abc import Callable, Hashable
from contextlib import nullcontext

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._util.event_loop import EventLoopThread
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis import RedisCheckpointStore
from agentraft_ray.coordinator._notify.destinations import NotifySettings
from agentraft_ray.coordinator._notify.notifier import Notifier
from agentraft_ray.errors import AgentRaftError

_log = logging.getLogger("agentraft_ray")

_TICK_S = 0.1
_MAX_UNUSED_S = 3_600.0  # How long deliveries are retried after the last user has left.

_threads: dict[Hashable, _NotifierThread] = {}
_lock = threading.Lock()
os.register_at_fork(
    before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
)


def start_notifier(user: object, logs: RunLogs, settings: NotifySettings) -> Callable[[], None]:
    """Notify about a store until `user` is collected or the returned function is called."""
    store = logs.store
    place = (store.url, store.keys.prefix) if isinstance(store, RedisCheckpointStore) else id(store)
    key = (os.getpid(), place, settings)
    with _lock:
        if (thread := _threads.get(key)) is None or not thread.is_alive():
            thread = _threads[key] = _NotifierThread(key, logs, settings)
            thread.start()
        thread.users.add(user)
        thread.used_at = time.monotonic()
    return lambda: thread.users.discard(user)


class _NotifierThread(threading.Thread):
    """A thread that sends the last message before the interpreter stops the embedded store."""

    def __init__(self, key: Hashable, logs: RunLogs, settings: NotifySettings) -> None:
        super().__init__(name="agentraft-notify", daemon=False)
        self.users = weakref.WeakSet[object]()
        self.used_at = time.monotonic()
        self._key = key
        self._store = logs.store
        self._notifier = Notifier(logs, settings)
        # Unlike `asyncio.run`, this loop still works after the main thread has ended.
        self._loop = EventLoopThread("agentraft-notify-loop")

    def run(self) -> None:
        directory = self._store.directory if isinstance(self._store, RedisCheckpointStore) else None
        try:
            with nullcontext() if directory is None else EmbeddedServer(directory):
                self._loop.run(self._serve())
        except AgentRaftError as error:
            _log.warning("Could not check for notifications: %s", error)
        finally:
            self._loop.stop()

    async def _serve(self) -> None:
        async with self._notifier.running():
            while not self._retire():  # noqa: ASYNC110 - the end of a program has no event
                await asyncio.sleep(_TICK_S)

    def _retire(self) -> bool:
        with _lock:
            now = time.monotonic()
            if self.users:
                self.used_at = now
            is_settled = self._notifier.settled_at > self.used_at
            if is_settled or now - self.used_at > _MAX_UNUSED_S or _is_exiting():
                del _threads[self._key]
                return True
            return False


def _is_exiting() -> bool:
    return not threading.main_thread().is_alive() and all(
        thread.daemon or isinstance(thread, _NotifierThread) or not thread.is_alive()
        for thread in threading.enumerate()
    )
