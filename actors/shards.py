"""The shards of a deployment: which owner serves each shard, and when to adopt the runs of a
coordinator that has died.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Awaitable, Callable, Collection

from agentraft_ray._runtime.manager import RunManager
from agentraft_ray.actors.pipelines import LoadedPipeline
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.names import shard_of
from agentraft_ray.checkpoint.base import RunMeta
from agentraft_ray.errors import StoreError

__all__ = ["ShardWatch"]

_log = logging.getLogger("agentraft_ray")

_ENDED_TURNS = 10  # checks of the other coordinators for each check of runs that have ended
# Or two leases, if these last longer: by then the lease of a lost cluster has expired.
_OTHERS_WATCHED_S = 60.0


class ShardWatch:
    """Records the owner of shard `index` in the store, watches the leases of the other shards, and
    has `manager` adopt their runs.

    `disown` makes the workers drop the requests of a lost coordinator, before its runs are taken
    over. `is_late` = whether this coordinator's own lease is late: then the store may be
    unreachable, and other leases prove nothing. `lease_ttl_s` = how long leases last, those of
    other clusters too.

    Nothing here decides about ownership: that does the claim, in the store. An owner's id begins
    with its cluster's.
    """

    def __init__(
        self,
        manager: RunManager[LoadedPipeline],
        deployment: str,
        cluster: str,
        index: int,
        coordinators: int,
        disown: Callable[[int], Awaitable[None]],
        is_late: Callable[[], bool],
        lease_ttl_s: float,
        poll_s: float = 1.0,
    ) -> None:
        self._store = manager.store
        self._disown = disown
        self._is_late = is_late
        self._manager = manager
        self._deployment = deployment
        self._cluster = cluster
        self._index = index
        self._coordinators = coordinators
        self._lease_ttl_s = lease_ttl_s
        self._poll_s = poll_s
        self._former = ""
        # Owners in other clusters whose leases were alive -> until when they are watched.
        self._other_owners: dict[str, float] = {}
        self._gone_since: dict[str, float] = {}  # those of them whose leases have ended
        # The pipelines whose runs are taken over from them; None means all.
        self._wanted: set[bytes] | None = set()

    async def begin(self, owner: str) -> bool:
        """Record the owner of this coordinator, and revoke the lease of its predecessor. Returns
        whether there was one.

        A predecessor that still runs is a zombie: Ray has given its name to us. Its lease cannot
        come back, and its appends are refused as soon as its runs are claimed.
        """
        noted = (await self._store.document(self._note(self._index)) or b"").decode()
        if noted != owner:  # else the store failed during an earlier call
            self._former = noted
        if self._former:
            await self._store.revoke_lease(self._former)
        if noted != owner:
            await self._store.put_document(self._note(self._index), owner.encode())
        return bool(self._former)

    async def note_groups(self, groups: dict[str, list[str]]) -> None:
        """Store the workers of each group for the next incarnation: Ray restarts a coordinator with
        its first arguments.
        """
        await self._store.put_document(self._groups_note, encode(groups))

    async def noted_groups(self) -> dict[str, list[str]]:
        """The stored groups; none if there are no stored ones."""
        noted = await self._store.document(self._groups_note)
        groups: dict[str, list[str]] = {} if noted is None else decode(noted, dict[str, list[str]])
        return groups

    async def sweep(
        self, index: int, *, anybodys: bool = False, fingerprints: Collection[bytes] | None = None
    ) -> int:
        """Recover the open runs of coordinator `index` whose owner is gone; how many. Without
        `anybodys`, only those of this cluster. Runs that are parked for a person are skipped.

        With it, runs of a cluster that was just lost follow after its lease has expired, as long as
        `watch_others` runs. With `fingerprints`, only runs of these pipelines are recovered.

        Its runs are those that its number is for, and those that it had taken over from other
        coordinators.
        """
        its_own = f"{self._cluster}.{index}."

        def is_wanted(run_id: str, meta: RunMeta) -> bool:
            owner = meta.token.owner
            is_its = shard_of(run_id, self._coordinators) == index or owner.startswith(its_own)
            return is_its and (anybodys or not owner or self._is_of_this_cluster(owner))

        adoption = await self._manager.adopt_orphans(is_wanted, fingerprints=fingerprints)
        if anybodys:
            earlier = self._wanted if self._other_owners else set()
            self._wanted = (
                None if earlier is None or fingerprints is None else {*earlier, *fingerprints}
            )
        until = time.monotonic() + max(_OTHERS_WATCHED_S, 2 * self._lease_ttl_s)
        self._other_owners |= {
            owner: until for owner in adoption.live_owners if not self._is_of_this_cluster(owner)
        }
        return adoption.adopted

    async def watch_others(self) -> None:
        """Loop: take over the runs of other coordinators whose leases have been gone for a while."""
        missing: dict[int, str] = {}
        for turn in itertools.count():
            await asyncio.sleep(self._poll_s)
            if self._is_late():
                missing.clear()
                self._gone_since.clear()
                continue
            try:
                if turn % _ENDED_TURNS == 0:
                    await self._manager.resume_lost()
                await self._follow_other_clusters()
            except StoreError as error:
                _log.debug("the leases of other clusters cannot be checked now: %s", error)
            for index in range(self._coordinators):
                if index == self._index:
                    continue
                try:
                    owner = (await self._store.document(self._note(index)) or b"").decode()
                    if not owner or await self._store.lease_alive(owner):
                        missing.pop(index, None)
                    elif missing.get(index) != owner:
                        missing[index] = owner  # its restart may be about to take over by itself
                    else:
                        await self._disown(index)
                        found = await self.sweep(index)
                        if found:
                            _log.warning(
                                "the lease of coordinator %d has expired; %d of its runs resume "
                                "here",
                                index,
                                found,
                            )
                except StoreError as error:
                    _log.debug("the leases of other coordinators cannot be checked now: %s", error)

    async def _follow_other_clusters(self) -> None:
        """Resume the runs of coordinators of other clusters, unless these return within the time of
        a lease.
        """
        now = time.monotonic()
        for owner, until in list(self._other_owners.items()):
            if not await self._store.lease_alive(owner):
                self._gone_since.setdefault(owner, now)
                continue
            self._gone_since.pop(owner, None)
            if now >= until:
                del self._other_owners[owner]
        gone = [
            owner for owner, since in self._gone_since.items() if now - since >= self._lease_ttl_s
        ]
        if gone:
            found = await self.sweep(self._index, anybodys=True, fingerprints=self._wanted)
            _log.info(
                "the leases of %d coordinators of other clusters have expired; %d of their runs "
                "resume here",
                len(gone),
                found,
            )
            for owner in gone:
                del self._other_owners[owner], self._gone_since[owner]

    # Two clusters may share a name and a store, so each has its own documents.

    @property
    def _groups_note(self) -> str:
        return f"groups:{self._deployment}:{self._cluster}"

    def _note(self, index: int) -> str:
        return f"shard:{self._deployment}:{self._cluster}:{index}"

    def _is_of_this_cluster(self, owner: str) -> bool:
        return owner.startswith(f"{self._cluster}.")
