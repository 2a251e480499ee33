"""A coordinator's lease, which keeps other coordinators from claiming its runs.

The coordinator stops dispatching steps while the renewal of its lease is overdue.
"""

import asyncio
import contextlib
import logging
import time
import uuid

from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.errors import OwnershipLost, StoreError

_log = logging.getLogger("agentraft_ray")


class Owner:
    """A coordinator's identity and lease on one event loop.

    `id` is random, so that a restarted coordinator never reuses it.
    """

    def __init__(self, store: RunStore, ttl_s: float, name: str = "") -> None:
        """Create an owner whose id is `name` followed by a random suffix."""
        self.id = name + uuid.uuid4().hex[:16]
        self.is_revoked = False  # whether a successor has declared this owner dead
        # The number of renewals that may have come after the lease expired. Other coordinators
        # could claim the runs during each such gap.
        self.lapses = 0
        self._store = store
        self._ttl_s = ttl_s
        self._renewed_at = 0.0
        self._users = 0
        self._is_held = False
        self._is_to_release = False  # whether to release the lease when the last user leaves
        self._timer: asyncio.TimerHandle | None = None
        self._renewal: asyncio.Task[None] | None = None
        self._changing = asyncio.Lock()  # Keeps a release from overtaking the next renewal.

    async def enter(self) -> None:
        """Register a user of the lease, which is renewed until the last user leaves.

        May raise StoreError.
        """
        if not self._users and not self._is_fresh:
            async with self._changing:
                if not self._users and not self._is_fresh:
                    await self._renew()
                    self._is_held = True
        self._users += 1
        self._renew_later()

    async def leave(self, *, keeps_lease: bool = False) -> None:
        """Unregister a user of the lease, and release the lease if no user is left.

        With `keeps_lease`, the release is normally skipped, so that the next user can reuse the
        lease before it expires. Pass it only if this owner has no unfinished runs, because other
        coordinators could not claim them until then.
        """
        self._users -= 1
        if self._is_to_release or not keeps_lease or self._renewal is not None:
            await self.release()

    async def release(self) -> None:
        """Release the lease as soon as it has no users."""
        self._is_to_release = True
        async with self._changing:
            if self._users or not self._is_held:
                return
            self._is_held = self._is_to_release = False
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            if self._renewal is not None:
                self._renewal.cancel()
                await asyncio.wait([self._renewal])
            with contextlib.suppress(StoreError):
                await self._store.release_lease(self.id)

    async def __aenter__(self) -> Owner:
        await self.enter()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.leave()

    @property
    def _is_fresh(self) -> bool:
        return self._is_held and time.monotonic() - self._renewed_at < self._ttl_s / 4

    @property
    def is_late(self) -> bool:
        """Whether half the lease's duration has passed without a renewal, which stops new work."""
        return time.monotonic() - self._renewed_at > self._ttl_s / 2

    async def confirm(self) -> None:
        """Renew the lease immediately.

        Raises:
            OwnershipLost: A successor has revoked the lease.
            StoreError: The store cannot be reached.
        """
        await self._renew()

    async def alive(self) -> None:
        """Wait until the lease is renewed, or raise StoreError if the store cannot be reached."""
        while self.is_late:
            await asyncio.shield(self._renewing())

    def _renewing(self) -> asyncio.Task[None]:
        """Return the renewal in flight, starting one if needed. All waiting runs share it."""
        # Awaiting a finished task would not yield.
        if self._renewal is None or self._renewal.done():
            self._renewal = asyncio.create_task(self._renew(), name=f"lease of {self.id}")
            self._renewal.add_done_callback(self._on_renewal_done)
        return self._renewal

    def _on_renewal_done(self, renewal: asyncio.Task[None]) -> None:
        if self._renewal is renewal:
            self._renewal = None
        if renewal.cancelled():
            return
        if renewal.exception() is not None:  # `is_late` stops dispatch in the meantime.
            _log.warning(
                "the lease of coordinator %s was not renewed: %s", self.id, renewal.exception()
            )
        if not self.is_revoked:
            self._renew_later()

    def _renew_later(self) -> None:
        if self._timer is None and self._is_held:
            self._timer = asyncio.get_running_loop().call_later(self._ttl_s / 4, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._users:
            self._renewing()

    async def _renew(self) -> None:
        asked_at = time.monotonic()
        try:
            await self._store.renew_lease(self.id, self._ttl_s)
        except OwnershipLost:
            self.is_revoked = True
            raise
        except StoreError:
            raise
        except Exception as error:
            # A custom store may raise anything, and any error means that the renewal failed.
            message = (
                f"the lease of coordinator {self.id} was not renewed: {type(error).__name__}: "
                f"{error}. Resume its runs."
            )
            raise StoreError(message) from error
        if self._renewed_at and time.monotonic() - self._renewed_at > self._ttl_s:
            self.lapses += 1
        self._renewed_at = asked_at
