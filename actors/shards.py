"""Shard ownership, and takeover of the runs of dead coordinators."""

import asyncio
import itertools
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence

from agentraft_ray._core.engine.manager import RunManager
from agentraft_ray._util.identity import is_single_run
from agentraft_ray.actors.pipelines import LoadedPipeline
from agentraft_ray.actors.rpc.names import shard_of
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.errors import StoreError

_log = logging.getLogger("agentraft_ray")

# Ended runs are checked once per this many checks of the other coordinators.
_ENDED_CHECK_ROUNDS = 10
# How long owners in other clusters are watched. It is raised to twice the lease TTL if that is
# longer, so that the lease of a lost cluster expires within it.
_OTHERS_WATCHED_S = 60.0


def deployment_lease(cluster: str) -> str:
    """Return the id of the lease that a deployment's controller holds."""
    return f"{cluster}.controller"


class ShardWatch:
    """A monitor that registers one shard's owner and adopts the runs of dead shards.

    Only the store decides who owns a run, never this class. An owner's id starts
    with the id of its cluster.

    `disown` makes the workers drop a lost coordinator's requests before its runs are taken over.
    `is_late` returns True if this coordinator's own lease renewal is overdue. The store may then be
    unreachable, so other expired leases prove nothing. `lease_ttl_s` is the lease duration, which
    is assumed for other clusters too.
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
        self.coordinators = self._shards = coordinators
        self._lease_ttl_s = lease_ttl_s
        self._poll_s = poll_s
        self._predecessor = ""
        # Maps each live owner in another cluster to the time at which watching it ends.
        self._other_owners: dict[str, float] = {}
        # When each of their leases was first found expired.
        self._gone_since: dict[str, float] = {}
        self._scanned_at: dict[bytes, float] = {}  # The time of each pipeline's latest scan.

    async def begin(self, owner: str) -> bool:
        """Register this shard's owner, and return True if it had a previous owner.

        The previous owner's lease is revoked, because Ray has given its name to this actor. If that
        process still runs, it cannot renew its lease, and its log writes are rejected once its runs
        are taken over.
        """
        stored = (await self._store.document(self._owner_document(self._index)) or b"").decode()
        # If this coordinator is already the stored owner, this is a retry after a store failure.
        if stored != owner:
            self._predecessor = stored
        if self._predecessor:
            await self._store.revoke_lease(self._predecessor)
        if stored != owner:
            await self._store.put_document(self._owner_document(self._index), owner.encode())
        return bool(self._predecessor)

    async def sweep(self, index: int, *, any_cluster: bool = False, shards: int = 0) -> int:
        """Recover the orphaned runs of coordinator `index` and return their number.

        A coordinator's runs are the runs of its shard and any runs that it took over. Runs that are
        suspended or waiting for an operator are skipped.

        Args:
            index: The index of the coordinator.
            any_cluster: Also recover runs of other clusters. Runs of a cluster that was just lost
                are recovered by `watch_others` after its lease expires.
            shards: The number of shards, or 0 for that of the previous call from a client.
        """
        shards = self._shards = shards or self._shards
        owner_prefix = f"{self._cluster}.{index}."

        def is_wanted(run_id: str, meta: RunMeta) -> bool:
            owner = meta.token.owner
            is_in_scope = shard_of(run_id, shards) == index or owner.startswith(owner_prefix)
            return is_in_scope and (any_cluster or not owner or self._is_of_this_cluster(owner))

        count, live_owners = await self._manager.take_over(is_wanted, self._leases_of)
        if any_cluster:
            until = time.monotonic() + max(_OTHERS_WATCHED_S, 2 * self._lease_ttl_s)
            self._other_owners |= {
                owner: until for owner in live_owners if not self._is_of_this_cluster(owner)
            }
        return count

    async def adopt(
        self,
        pipelines: Sequence[LoadedPipeline],
        shards: int,
        run_ids: Sequence[str] | None,
        *,
        with_rows: bool,
    ) -> None:
        """Adopt the runs of this shard that have work and no owner. See `OrphanFinder`."""
        self._shards = shards
        if not run_ids:
            self._replace_retired(pipelines, is_start=run_ids is not None)

        def is_wanted(run_id: str, _: RunMeta) -> bool:
            return shard_of(run_id, shards) == self._index and (with_rows or is_single_run(run_id))

        await self._manager.adopt_orphans(
            pipelines, is_wanted, run_ids=run_ids, list_leases=self._leases_of
        )

    def _replace_retired(self, pipelines: Sequence[LoadedPipeline], *, is_start: bool) -> None:
        """Note a scan, and hand its pipelines the waiting runs of releases that no longer scan.

        A release that starts receives the waiting runs of all others.
        """
        now = time.monotonic()
        previous = min(
            (self._scanned_at.get(pipeline.identity, now) for pipeline in pipelines), default=now
        )
        self._scanned_at |= {pipeline.identity: now for pipeline in pipelines}

        def is_retired(old: LoadedPipeline) -> bool:
            scanned_at = self._scanned_at.get(old.identity, -math.inf)
            return is_start or scanned_at < previous - self._lease_ttl_s

        for successor in pipelines:
            self._manager.hand_over(successor, is_retired)

    async def watch_others(self) -> None:
        """Poll the other coordinators forever, and take over runs whose lease stays expired."""
        missing: dict[int, str] = {}
        lapses = self._manager.owner.lapses
        for turn in itertools.count():
            await asyncio.sleep(self._poll_s)
            if self._is_late() or lapses != self._manager.owner.lapses:
                missing.clear()
                self._gone_since.clear()
                if not self._is_late():
                    # An outage of the store ends every lease, so the others need time to renew.
                    lapses = self._manager.owner.lapses
                    await asyncio.sleep(self._lease_ttl_s)
                continue
            try:
                if turn % _ENDED_CHECK_ROUNDS == 0:
                    await self._manager.resume_lost()
                await self._follow_other_clusters()
            except StoreError as error:
                _log.debug("Cannot check the leases of other clusters: %s", error)
            for index in range(self.coordinators):
                if index == self._index:
                    continue
                try:
                    owner = (
                        await self._store.document(self._owner_document(index)) or b""
                    ).decode()
                    if not owner or await self._store.lease_alive(owner):
                        missing.pop(index, None)
                    elif missing.get(index) != owner:
                        # Wait one round, because the coordinator may be about to restart.
                        missing[index] = owner
                    else:
                        await self._disown(index)
                        found = await self.sweep(index)
                        if found:
                            _log.warning(
                                "The lease of coordinator %d has expired. This coordinator is "
                                "resuming %d of its runs.",
                                index,
                                found,
                            )
                except StoreError as error:
                    _log.debug("Cannot check the leases of other coordinators: %s", error)

    async def _follow_other_clusters(self) -> None:
        """Take over the runs of other clusters whose leases stay expired for one lease TTL."""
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
            found = await self.sweep(self._index, any_cluster=True)
            _log.info(
                "The leases of %d coordinators of other clusters have expired. This coordinator "
                "is resuming %d of their runs.",
                len(gone),
                found,
            )
            for owner in gone:
                del self._other_owners[owner], self._gone_since[owner]

    # Two clusters may share a name and a store, so each has its own documents.

    def _owner_document(self, index: int) -> str:
        return f"shard:{self._deployment}:{self._cluster}:{index}"

    def _is_of_this_cluster(self, owner: str) -> bool:
        return owner.startswith(f"{self._cluster}.")

    def _leases_of(self, owner: str) -> tuple[str, ...]:
        # A live deployment recovers its own runs, with its own code.
        cluster, dot, _ = owner.partition(".")
        return (owner, deployment_lease(cluster)) if dot and cluster != self._cluster else (owner,)
