"""The host that executes a server's runs on a cluster."""

import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.manager import SCAN_INTERVAL_S
from agentraft_ray._core.engine.manager.needs import RunNeed, find_need
from agentraft_ray._settings import ClusterSettings
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.actors.breaker.actor import read_statuses
from agentraft_ray.client import Client
from agentraft_ray.cluster._client import ClusterClient
from agentraft_ray.cluster._cluster import Cluster
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Task
from agentraft_ray.serve._services import (
    BreakerView,
    Host,
    Opening,
    Services,
    breaker_views,
)
from agentraft_ray.serve.settings import ServeSettings


class ClusterHost(Host):
    """A `Host` that executes runs on a cluster, where they continue after `close`."""

    def __init__(
        self,
        cluster: ClusterClient,
        client: Client,
        pipelines: Mapping[str, CompiledPipeline],
        *,
        adopt_s: float = SCAN_INTERVAL_S,
    ) -> None:
        super().__init__(client, pipelines, adopt_s)
        self._cluster = cluster

    async def _adopt(self) -> None:
        pipelines = list(self.pipelines.values())
        await self._cluster.background.wait(self._cluster.adopt(pipelines, with_rows=True))

    async def _submit(self, compiled: CompiledPipeline, run_id: str, task: Task) -> bool:
        return await self._cluster.background.wait(self._cluster.accept(compiled, run_id, task))

    async def resume(self, run_id: str) -> bool:
        """Resume a run on the cluster, with the served release of its pipeline if there is one."""
        compiled = await self.find_release(run_id)
        if compiled is None:
            await self._cluster.background.wait(self._cluster.wake(run_id))
        else:
            await self._cluster.background.wait(self._cluster.restart(compiled, run_id))
        return True

    async def wake(self, run_id: str) -> None:
        """Resume a run that has received a command, unless it has a live owner or is suspended."""
        logs = self.client.logs
        meta = await logs.meta(run_id)
        if meta.status == "finished" or await logs.store.lease_alive(meta.token.owner):
            return
        state = await logs.fold(run_id)
        if await find_need(logs, run_id, state.parked or (), state) is not RunNeed.RESUME:
            await self.resume(run_id)

    async def breakers(self) -> list[BreakerView]:
        """Return the breakers' states from the cluster's latest snapshot."""
        document = await self.client.store.document(f"breakers:{self._cluster.name}")
        now = time.time()
        return breaker_views(read_statuses(document, now) if document is not None else {}, now)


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
            pipelines = await runtime_threads.run(_pipelines, cluster, settings)
            host = ClusterHost(cluster._client, client, pipelines, adopt_s=settings.adopt_s)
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


def _pipelines(cluster: Cluster, settings: ServeSettings) -> dict[str, CompiledPipeline]:
    """Load the served pipelines, and check that the cluster can run them."""
    return {
        name: cluster.coordinator(
            entry.path, entry.verifier or None, entry.run_settings(), None
        ).compiled
        for name, entry in settings.pipelines.items()
    }
