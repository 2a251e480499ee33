"""The loop that sends each destination the changes since its last message."""

import asyncio
import hashlib
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.stored_value import StoredValue
from agentraft_ray.client import Client
from agentraft_ray.coordinator._notify.destinations import NotifySettings, deliver
from agentraft_ray.coordinator._notify.snapshot import Snapshot, take_snapshot

_log = logging.getLogger("agentraft_ray")

_POLL_S = 5.0  # Also the first delay after a failed delivery.
_IDLE_FACTOR = 10  # Wait at least ten times the duration of the last scan.
_FINAL_POLL_S = 0.5
_FINAL_TRIES = 2
_FINAL_S = 30.0


class _Cursor(msgspec.Struct, frozen=True):
    """The stored progress of one destination. `sender` is the lease of a delivery in progress."""

    since: float
    sent: Snapshot
    due_at: float = 0.0
    backoff_s: float = 0.0
    sender: str = ""


class Notifier:
    """A sender of notifications. Any number of processes may run one for the same store.

    Attributes:
        settled_at: The monotonic time up to which all changes have been sent.
    """

    def __init__(self, logs: RunLogs, settings: NotifySettings) -> None:
        self.settled_at = 0.0
        self._client = Client(logs.store, logs.cipher)
        self._settings = settings
        self._new = _Cursor(time.time(), Snapshot())
        self._cursors = {
            url: StoredValue(logs, _table_of(url), "cursor", _Cursor)
            for url in settings.urls.split()
        }
        self._latest = Snapshot()
        self._scan_s = 0.0
        self._closing = asyncio.Event()
        self._final_tries = dict.fromkeys(self._cursors, _FINAL_TRIES)

    @asynccontextmanager
    async def running(self, final_s: float = _FINAL_S) -> AsyncIterator[None]:
        """Send in the background. On exit, send the remaining changes for up to `final_s`."""
        task = asyncio.create_task(self._run(), name="notifications")
        try:
            yield
        finally:
            self._closing.set()
            try:
                await asyncio.wait_for(task, final_s)
            except TimeoutError:
                _log.warning("Some notifications were not sent within %g s of closing.", final_s)

    async def _run(self) -> None:
        while True:
            is_final = self._closing.is_set()
            started = time.monotonic()
            try:
                if await self.check(is_final=is_final):
                    self.settled_at = started
                elif is_final:
                    await asyncio.sleep(_FINAL_POLL_S)
                    continue
            except Exception as error:  # noqa: BLE001 - notifications must not affect their host
                _log.warning("Could not check for notifications: %s", error)
            if is_final:
                return
            poll_s = max(min(_POLL_S, self._settings.interval_s), _IDLE_FACTOR * self._scan_s)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closing.wait(), poll_s)

    async def check(self, *, is_final: bool = False) -> bool:
        """Send the messages that are due, or all if `is_final`. Return True if none remains."""
        started = time.monotonic()
        # Read the cursors first, so that an older snapshot cannot replace a newer one.
        cursors = {url: await stored.read() or self._new for url, stored in self._cursors.items()}
        known = self._latest.runs or next(iter(cursors.values())).sent.runs
        self._latest = await take_snapshot(self._client, known)
        self._scan_s = time.monotonic() - started
        updates = (self._update(url, cursor, is_final=is_final) for url, cursor in cursors.items())
        results = await asyncio.gather(*updates, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result
        return all(results)

    async def _update(self, url: str, cursor: _Cursor, *, is_final: bool) -> bool:
        store = self._client.store
        stored = self._cursors[url]
        settings = self._settings
        body = self._latest.message(cursor.sent, cursor.since, settings.monitor_url)
        if not body:
            return cursor is not self._new or await stored.write(cursor)
        if not self._final_tries[url]:
            return True
        if not is_final and time.time() < cursor.due_at:
            return False
        if cursor.sender and await store.lease_alive(cursor.sender):
            return False
        async with Owner(store, self._client.lease_ttl_s, "notify-") as owner:
            if not await stored.write(replace(cursor, sender=owner.id)):
                return False
            if await deliver(url, body):
                return await stored.write(
                    _Cursor(
                        cursor.since,
                        self._latest.after(cursor.sent),
                        time.time() + settings.interval_s,
                    )
                )
            self._final_tries[url] -= is_final
            _log.warning(
                "Could not notify destination %d. The message stays pending.",
                settings.urls.split().index(url) + 1,
            )
            delay_s = min(settings.interval_s, 2 * cursor.backoff_s or _POLL_S)
            await stored.write(_Cursor(cursor.since, cursor.sent, time.time() + delay_s, delay_s))
        return not self._final_tries[url]


def _table_of(url: str) -> str:
    # The digest is slow and short, because a URL may contain a weak password.
    return "notify." + hashlib.pbkdf2_hmac("sha256", url.encode(), b"agentraft", 10_000, 4).hex()
