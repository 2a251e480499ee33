"""The host that executes a server's runs on a cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from agentraft_ray._engine.definitions import definition_in, document_name
from agentraft_ray._protocol.plan import PlanSpec
from agentraft_ray._settings import ClusterSettings
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.identity import check_new_run_id
from agentraft_ray._util.periodic import repeat
from agentraft_ray.actors.breaker.actor import statuses_in
from agentraft_ray.client import Client
from agentraft_ray.cluster._client import ClusterClient
from agentraft_ray.cluster._cluster import Cluster
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.pipeline import Task
from agentraft_ray.serve._services import (
    BreakerView,
    Opening,
    Services,
    breaker_views,
    check_distinct_fingerprints,
    not_served,
)
from agentraft_ray.serve.settings import ServeSettings

__all__ = ["ClusterHost", "cluster_services"]


class ClusterHost:
    """A `Host` that executes runs on a cluster.

    `coordinators` maps the names of the served pipelines to their coordinators. The cluster adopts
    their ownerless runs when the host opens, and then every `adopt_s` seconds.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        client: Client,
        coordinators: Mapping[str, Coordinator],
        *,
        adopt_s: float = 15.0,
    ) -> None:
        self._cluster = cluster
        self._client = client
        self._coordinators = coordinators
        self._adopt_s = adopt_s
        self._adopter: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Start adopting runs that have no owner."""
        if self._coordinators:
            self._adopter = asyncio.create_task(self._keep_adopting(), name="adopting runs")

    async def _keep_adopting(self) -> None:
        fingerprints = [
            coordinator.compiled.plan.fingerprint for coordinator in self._coordinators.values()
        ]
        await repeat(
            lambda: self._cluster.background.wait(self._cluster.adopt(fingerprints)),
            every_s=self._adopt_s,
            retry_on=AgentRaftError,
            name="resume runs without an owner",
        )

    async def close(self) -> None:
        """Stop adopting runs. Runs in progress continue on the cluster."""
        if self._adopter is not None:
            self._adopter.cancel()
            await asyncio.wait([self._adopter])

    def plans(self) -> Mapping[str, PlanSpec]:
        """Return the plans of the served pipelines, by name."""
        return {
            name: coordinator.compiled.plan.spec for name, coordinator in self._coordinators.items()
        }

    async def start(self, name: str, task: Task, run_id: str) -> bool:
        """Submit a run to the cluster, and return whether it was newly created."""
        known = self._coordinators.get(name)
        if known is None:
            raise not_served(name, self._coordinators)
        return await self._cluster.background.wait(
            self._cluster.accept(known.compiled, check_new_run_id(run_id), task)
        )

    async def resume(self, run_id: str) -> bool:
        """Resume a run on the cluster."""
        plan = await self._client.logs.admitted_plan(run_id)
        # A run that a script started may have no stored definition, which the cluster needs.
        if await definition_in(self._client.store, plan.fingerprint) is None:
            for known in self._coordinators.values():
                if known.compiled.plan.fingerprint == plan.fingerprint:
                    await self._client.store.put_document(
                        document_name(plan.fingerprint), known.compiled.definition
                    )
        await self._cluster.background.wait(self._cluster.wake(run_id))
        return True

    async def wake(self, run_id: str) -> None:
        """Resume a run that has received a command, unless it has a live owner."""
        meta = await self._client.logs.meta(run_id)
        if meta.status != "finished" and not await self._client.store.lease_alive(meta.token.owner):
            await self.resume(run_id)

    async def breakers(self) -> list[BreakerView]:
        """Return the breakers' states from the cluster's latest snapshot."""
        document = await self._client.store.document(f"breakers:{self._cluster.name}")
        now = time.time()
        return breaker_views(statuses_in(document, now) if document is not None else {}, now)


def cluster_services(settings: ServeSettings, cluster_settings: ClusterSettings) -> Opening:
    """Return a function that opens the server's services, with runs executing on a cluster.

    The server joins the deployment if it is running. Otherwise it launches the deployment, which
    then stops with the server unless it has a name.
    """
    if settings.max_runs != ServeSettings.model_fields["max_runs"].default:
        raise InvalidConfig(
            f"the server's max_runs must be left unset on a cluster, got {settings.max_runs}. Set "
            "AGENTRAFT_MAX_RUNS instead."
        )

    @asynccontextmanager
    async def opening() -> AsyncIterator[Services]:
        given = {
            name: getattr(cluster_settings, name) for name in cluster_settings.model_fields_set
        }
        cluster = await runtime_threads.run(lambda: Cluster.auto(**given))
        try:
            store = cluster.new_store()
            await store.open()
            client = Client(store, cluster.cipher)
            coordinators = await runtime_threads.run(_coordinators, cluster, settings)
            host = ClusterHost(cluster._client, client, coordinators, adopt_s=settings.adopt_s)
            try:
                await host.open()
                yield Services(client, host, settings)
            finally:
                await host.close()
                await client.close()
                await store.close()
        finally:
            await runtime_threads.run(cluster.close)

    return opening


def _coordinators(cluster: Cluster, settings: ServeSettings) -> dict[str, Coordinator]:
    found = {
        name: cluster.coordinator(entry.path, entry.verifier or None, entry.run_settings(), None)
        for name, entry in settings.pipelines.items()
    }
    check_distinct_fingerprints({name: coordinator.compiled for name, coordinator in found.items()})
    return found
