"""The part of the Redis store that can grant, renew and revoke the leases of owners."""

from collections.abc import Sequence
from typing import Any

from agentraft_ray.checkpoint._run_store import LEASE_REVOKED_S, revoked_lease_error
from agentraft_ray.checkpoint.redis._scripts import RELEASE, RENEW, REVOKED
from agentraft_ray.checkpoint.redis._store_base import RedisStoreBase


class LeaseMethods(RedisStoreBase):
    """The methods of `RedisCheckpointStore` that grant, renew and revoke the leases of owners."""

    async def renew_lease(self, owner: str, ttl_s: float) -> None:
        """Acquire or renew an owner's lease for `ttl_s` seconds.

        Args:
            owner: The id of the coordinator.
            ttl_s: The lease duration in seconds, measured on the server's clock.
        """
        if not await self._calls.run_script(
            RENEW, (self.keys.lease(owner),), (max(1, int(ttl_s * 1000)),), lease=True
        ):
            raise revoked_lease_error(owner)
        self._schedule.keep_active()  # Lease holders finish runs, so they also archive them.

    async def release_lease(self, owner: str) -> None:
        """Release a lease, so that others may claim the owner's runs immediately."""
        await self._calls.run_script(RELEASE, (self.keys.lease(owner),), (), lease=True)

    async def revoke_lease(self, owner: str) -> None:
        """End an owner's lease and prevent its renewal for a day."""
        key = self.keys.lease(owner)
        ttl_ms = int(LEASE_REVOKED_S * 1000)
        await self._calls.read(lambda client: client.set(key, REVOKED, px=ttl_ms), key, lease=True)

    async def lease_alive(self, owner: str) -> bool:
        """Return True if the owner holds a live lease."""
        return bool(await self._live_owners([owner]))

    async def _live_owners(self, owners: Sequence[str]) -> set[str]:
        """Return the owners that hold a live lease, in one round trip."""

        async def fetch(client: Any) -> list[Any]:
            pipeline = client.pipeline(transaction=False)
            for owner in owners:
                pipeline.get(self.keys.lease(owner))
            return list(await pipeline.execute())

        found = await self._calls.read(fetch, self.keys.lease(owners[0]))
        return {
            owner
            for owner, lease in zip(owners, found, strict=True)
            if lease not in {None, REVOKED}
        }
