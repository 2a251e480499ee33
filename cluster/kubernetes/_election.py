"""Leader election with a Lease.

The Lease only avoids duplicate work. Two leaders are harmless, because they apply the same objects,
and a status update fails if the resource has changed since it was read.
"""

import datetime as dt
import math
import time

from agentraft_ray.cluster.kubernetes._api_server import ApiError, ApiServer, reference

LEASE_NAME = "agentraft-operator"


class Election:
    """One operator replica's part in the leader election.

    Each replica measures the age of the Lease on its own clock, so clocks need not agree.
    """

    def __init__(self, api: ApiServer, namespace: str, identity: str, duration_s: int) -> None:
        self._api = api
        self._identity = identity
        self._duration_s = duration_s
        self._lease = reference("Lease", namespace, LEASE_NAME)
        self._seen_version = ""
        self._seen_at = 0.0
        self._leads_until = -math.inf

    @property
    def is_leader(self) -> bool:
        """Whether this candidate has renewed the Lease recently enough to act."""
        return time.monotonic() < self._leads_until

    async def renew(self) -> None:
        """Renew the Lease, or acquire it if it is free or has expired."""
        started_at = time.monotonic()
        try:
            is_held = await self._write()
        except ApiError as error:
            if error.status_code != 409:
                raise
            is_held = False
        self._leads_until = started_at + self._duration_s * 2 / 3 if is_held else -math.inf

    async def resign(self) -> None:
        """Free the Lease, so that another candidate need not wait for it to expire."""
        self._leads_until = -math.inf
        lease = await self._api.get(self._lease)
        if lease is not None and lease["spec"].get("holderIdentity") == self._identity:
            await self._api.patch(lease, spec={"holderIdentity": None})

    async def _write(self) -> bool:
        spec = {
            "holderIdentity": self._identity,
            "leaseDurationSeconds": self._duration_s,
            "renewTime": dt.datetime.now(dt.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        }
        if (lease := await self._api.get(self._lease)) is None:
            await self._api.create(self._lease | {"spec": spec})
            return True
        if (version := lease["metadata"]["resourceVersion"]) != self._seen_version:
            self._seen_version = version
            self._seen_at = time.monotonic()
        is_taken = lease["spec"].get("holderIdentity") not in (None, "", self._identity)
        duration_s = lease["spec"].get("leaseDurationSeconds", self._duration_s)
        if is_taken and time.monotonic() - self._seen_at < duration_s:
            return False
        await self._api.patch(lease, spec=spec)
        return True
