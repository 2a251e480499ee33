"""A cluster executes the runs that a server accepts."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from agentraft_ray._blocking import runtime_threads
from agentraft_ray._protocol.plan import PlanSpec
from agentraft_ray._runtime.definitions import definition_in, document_name
from agentraft_ray.actors.breaker.actor import standings_in
from agentraft_ray.client import Client
from agentraft_ray.client._coordinator import Coordinator
from agentraft_ray.cluster._cluster import Cluster
from agentraft_ray.cluster._settings import ClusterSettings
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.pipeline import Task
from agentraft_ray.serve._services import (
    BreakerView,
    Opening,
    Services,
    breaker_views,
    not_served,
    refuse_alike,
)
from agentraft_ray.serve.settings import ServeSettings

__all__ = ["ClusterHost", "opened_on_cluster"]

_log = logging.getLogger("agentraft_ray")


class ClusterHost:
    """See `Host`. `coordinators` = what may be submitted, by name.

    The cluster resumes their runs without an owner when the host opens, and then every `adopt_s`
    seconds.
    """

    def __init__(
        self,
        cluster: Cluster,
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
        """See `Host.open`."""
        if self._coordinators:
            self._adopter = asyncio.create_task(self._keep_adopting(), name="adopting runs")

    async def _keep_adopting(self) -> None:
        fingerprints = [one.compiled.plan.fingerprint for one in self._coordinators.values()]
        while True:
            try:
                await self._cluster.adopt(fingerprints)
            except AgentRaftError as error:
                _log.warning(
                    "Could not resume runs without an owner; retrying in %g s: %s",
                    self._adopt_s,
                    error,
                )
            await asyncio.sleep(self._adopt_s)

    async def close(self) -> None:
        """See `Host.close`. The runs continue on the cluster."""
        if self._adopter is not None:
            self._adopter.cancel()
            await asyncio.wait([self._adopter])

    def plans(self) -> Mapping[str, PlanSpec]:
        """See `Host.plans`."""
        return {name: one.compiled.plan.spec for name, one in self._coordinators.items()}

    async def start(self, name: str, task: Task, run_id: str) -> bool:
        """See `Host.start`."""
        known = self._coordinators.get(name)
        if known is None:
            raise not_served(name, self._coordinators)
        return await self._cluster.background.wait(
            self._cluster.accept(known.compiled, run_id, task)
        )

    async def resume(self, run_id: str) -> bool:
        """See `Host.resume`."""
        plan = await self._client.logs.admitted_plan(run_id)
        # Started by a script: the cluster needs its definition.
        if await definition_in(self._client.store, plan) is None:
            for known in self._coordinators.values():
                if known.compiled.plan.fingerprint == plan.fingerprint:
                    await self._client.store.put_document(
                        document_name(plan.fingerprint), known.compiled.definition
                    )
        await self._cluster.background.wait(self._cluster.wake(run_id))
        return True

    async def look(self, run_id: str) -> None:
        """See `Host.look`."""
        meta = await self._client.logs.meta(run_id)
        if meta.status != "finished" and not await self._client.store.lease_alive(meta.token.owner):
            await self.resume(run_id)

    async def breakers(self) -> list[BreakerView]:
        """See `Host.breakers`; from the cluster's latest snapshot."""
        document = await self._client.store.document(f"breakers:{self._cluster.name}")
        now = time.time()
        return breaker_views(standings_in(document, now) if document is not None else {}, now)


def opened_on_cluster(settings: ServeSettings, place: ClusterSettings) -> Opening:
    """Runs are driven by the deployment that `place` names: it is joined where it runs, else
    launched, and then ends with the server.
    """
    if settings.max_runs != ServeSettings.model_fields["max_runs"].default:
        raise InvalidConfig(
            f"the server's max_runs must be left unset on a cluster, got {settings.max_runs}. Set "
            "AGENTRAFT_MAX_RUNS instead."
        )

    @asynccontextmanager
    async def opening() -> AsyncIterator[Services]:
        given = {name: getattr(place, name) for name in place.model_fields_set}
        cluster = await runtime_threads.run(lambda: Cluster.auto(**given))
        try:
            store = cluster.new_store()
            await store.open()
            client = Client(store, cluster.cipher)
            coordinators = await runtime_threads.run(_coordinators, cluster, settings)
            host = ClusterHost(cluster, client, coordinators, adopt_s=settings.adopt_s)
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
        name: cluster.coordinator(one.path, one.verifier or None, one.run_settings(), None)
        for name, one in settings.pipelines.items()
    }
    refuse_alike({name: coordinator.compiled for name, coordinator in found.items()})
    return found
