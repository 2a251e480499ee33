"""The `Cluster` class, which launches or joins a deployment and runs pipelines on it."""

from __future__ import annotations

import atexit
import logging
import os
import threading
from collections.abc import AsyncIterable, Callable, Iterable
from functools import partial
from types import TracebackType
from typing import Any, Self, Unpack

from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline, RunSettings
from agentraft_ray._runtime.definitions import definition_in
from agentraft_ray._runtime.observers import EventHook
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.import_paths import import_object
from agentraft_ray.actors.coordinator import CoordinatorSettings
from agentraft_ray.actors.definitions import definition_of, load_compiled
from agentraft_ray.actors.fleet.table import FleetSettings
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.client._client import Client
from agentraft_ray.cluster import _ray_session as ray_session
from agentraft_ray.cluster._client import ClusterClient
from agentraft_ray.cluster._connection import ClusterConnection
from agentraft_ray.cluster._deployment import Deployment, NameTaken, coordinator_settings
from agentraft_ray.cluster._fleet import Fleet, require_models
from agentraft_ray.cluster._progress import Progress
from agentraft_ray.cluster._results import Results
from agentraft_ray.cluster._settings import ClusterOptions, ClusterSettings, settings_of
from agentraft_ray.cluster._stores import store_of
from agentraft_ray.coordinator._coordinator import BlockingRunHandle, Coordinator, Rewrap
from agentraft_ray.coordinator._wrap import PolicyOptions, wrap
from agentraft_ray.errors import AgentRaftError, FingerprintMismatch, InvalidConfig
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.verifier.base import Verifier

__all__ = ["Cluster"]

_log = logging.getLogger("agentraft_ray")


class Cluster(ClusterClient):
    """A deployment of AgentRaft on a Ray cluster.

    Create one with `launch`, `connect` or `auto`, and use it as a sync or async context manager:

        with Cluster.launch() as cluster:
            for result in cluster.map(pipeline, tasks):
                print(result.summary())

    Closing a cluster that this program launched suspends every run in progress. Call `resume_all`
    on another cluster with the same store to continue them.

    Args:
        spec: The settings of the deployment's coordinators.
        deployed: The actors that this object owns, or None if it joined a deployment.
        owns_ray: Whether closing this object also disconnects from Ray.
    """

    def __init__(
        self, spec: CoordinatorSettings, deployed: Deployment | None, *, owns_ray: bool
    ) -> None:
        super().__init__(spec)
        ray_session.keep_sigterm_graceful()
        self._deployed = deployed
        self._owns_ray = owns_ray
        self._closing = threading.RLock()
        # The most recently wrapped definition for each fingerprint.
        self._definitions: dict[bytes, bytes] = {}

    # --- Lifecycle ---

    @classmethod
    def launch(cls, *, address: str | None = None, **settings: Unpack[ClusterOptions]) -> Self:
        """Start a new deployment.

        With the default settings, Ray and the store both run on this machine.

        Args:
            address: The address of a Ray cluster. Defaults to this process's Ray connection or
                `RAY_ADDRESS`. Without either, a local Ray instance is started.
            **settings: Fields of `ClusterSettings`.

        Returns:
            The running cluster. Its actors end when it is closed or this program exits.

        Raises:
            InvalidConfig: A setting is invalid, the store is not reachable from every node, Ray
                lacks the required resources, or the name is in use.
            StoreError: The store cannot be opened.
        """
        config = settings_of(**settings)
        names.check_deployment(config.name)
        if config.telemetry:
            # Report a wrong import path to the caller, not in an actor's log.
            import_object(config.telemetry)
        store_of(config)  # Reject a wrong URL or key before the slow start of Ray.
        owns_ray = ray_session.start_or_join(config, address)
        deployed: Deployment | None = None
        cluster: Self | None = None
        try:
            config = ray_session.sized(config)
            spec = coordinator_settings(config)
            ray_session.check_capacity(config, spec)
            deployed = Deployment(config, spec)
            cluster = cls(spec, deployed, owns_ray=owns_ray)
            cluster.background.run(cluster._open())
            if config.resume_all:
                cluster.resume_all()
        except BaseException:
            if cluster is not None:
                cluster.close()
            elif owns_ray:
                ray_session.stop()
            raise
        _launched.add(cluster)
        return cluster

    @classmethod
    def connect(cls, address: str | None = None, name: str = "default") -> Self:
        """Join a running deployment.

        Args:
            address: The address of the Ray cluster. Defaults to `RAY_ADDRESS`, or to the Ray
                cluster on this machine.
            name: The name of the deployment.

        Raises:
            InvalidConfig: Ray cannot be reached, or it has no deployment with this name.
        """
        owns_ray = ray_session.join(address)
        try:
            spec = ray_session.describe(names.check_deployment(name))
            cluster = cls(spec, None, owns_ray=owns_ray)
            cluster.background.run(cluster._open())
        except BaseException:
            if owns_ray:
                ray_session.stop()
            raise
        return cluster

    @classmethod
    def auto(cls, **settings: Unpack[ClusterOptions]) -> Self:
        """Join the named deployment if it is running, and launch it otherwise.

        Args:
            **settings: Fields of `ClusterSettings`, including `name`.

        Raises:
            InvalidConfig: The running deployment was launched with a different value for one of
                `settings`. See also `launch`.
        """
        config = settings_of(**settings)
        name = config.name
        owns_ray = ray_session.join_named(log_to_driver=config.log_to_driver)
        try:
            cluster = (
                cls.connect(name=name)
                if ray_session.is_running(name)
                else cls._launch_or_join(name, settings)
            )
        except BaseException:
            if owns_ray:
                ray_session.stop()
            raise
        cluster._owns_ray = cluster._owns_ray or owns_ray
        if cluster._deployed is None:
            try:
                cluster._apply_to_running(config)
            except BaseException:
                cluster.close()
                raise
        return cluster

    def _apply_to_running(self, config: ClusterSettings) -> None:
        if differing := config.differing(self._spec.launched_with):
            raise InvalidConfig(
                f"Deployment {self.name!r} is already running with other values for "
                f"{', '.join(differing)}. Omit these settings, restart the deployment, or use "
                "another name."
            )
        if config.resume_all:
            self.resume_all()

    @classmethod
    def _launch_or_join(cls, name: str, settings: ClusterOptions) -> Self:
        try:
            return cls.launch(**settings)
        except InvalidConfig:
            if not ray_session.is_running(name):
                raise
            return cls.connect(name=name)  # Another program launched it first.

    async def _open(self) -> None:
        await self._store.open()
        if self._deployed is None:
            return
        try:
            await self._deployed.start()
        except NameTaken:
            self._deployed = None  # The actors with this name belong to the other program.
            raise InvalidConfig(
                f"Another program is launching a cluster named {self.name!r}. Join it with "
                "Cluster.connect(), or choose another name=."
            ) from None

    def close(self) -> None:
        """Disconnect from the cluster.

        If this program launched the deployment, its runs are suspended and it is stopped, together
        with any Ray instance that was started for it.
        """
        with self._closing:  # A concurrent caller waits until closing is complete.
            if self.is_closed:
                return
            self.is_closed = True
            try:
                self.background.run(self._close(), timeout_s=60)
            finally:
                self.background.stop()
                if self._owns_ray:
                    ray_session.stop()
                if self._deployed is not None:
                    self._deployed.stop_server()
                runtime_threads.trim()
                _launched.discard(self)

    async def _close(self) -> None:
        for client in self._coordinator_clients:
            await client.close()
        if self._deployed is not None:
            await self._deployed.end()
        await self._store.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    # --- Running pipelines ---

    def coordinator(
        self,
        pipeline: Pipeline | str,
        verifier: Verifier | str | None,
        settings: RunSettings,
        on_event: EventHook | None,
    ) -> Coordinator:
        """Create the coordinator that `wrap(pipeline, cluster=cluster)` returns.

        Args:
            pipeline: The pipeline, or its import path.
            verifier: The default verifier, its import path, or None for the built-in default.
            settings: The policies for the pipeline's runs.
            on_event: A hook that receives the events of runs, or None.
        """
        rewrap = partial(self.coordinator, verifier=verifier, settings=settings, on_event=on_event)
        return self.background.run(
            self._hosted(encode(definition_of(pipeline, verifier, settings)), on_event, rewrap)
        )

    async def _hosted(
        self, definition: bytes, on_event: EventHook | None, rewrap: Rewrap | None = None
    ) -> Coordinator:
        compiled = load_compiled(definition)
        self._definitions[compiled.plan.fingerprint] = definition
        if self._deployed is not None:
            await self._deployed.make_groups(compiled)
        else:
            await self._warn_about_missing_workers(compiled)
        if compiled.engines:
            await runtime_threads.run(require_models, self._fleet_settings, compiled.engines)
        return self._coordinator(compiled, on_event, rewrap)

    def _coordinator(
        self,
        compiled: CompiledPipeline,
        on_event: EventHook | None = None,
        rewrap: Rewrap | None = None,
    ) -> Coordinator:
        client = Client(self._store, self._cipher, lease_ttl_s=self._store.limits.lease_ttl_s)
        join = partial(_joined_coordinator, self.name, compiled.definition)
        return Coordinator(
            compiled, client, ClusterConnection(self, compiled, client, join), on_event, rewrap
        )

    async def _warn_about_missing_workers(self, compiled: CompiledPipeline) -> None:
        """Warn about steps whose worker group the launching program has not started yet."""
        current: CoordinatorSettings = decode(
            await self._coordinator_clients[0].call("describe"), CoordinatorSettings
        )
        for step in compiled.pipeline.block:
            if (
                names.group_of(
                    step.num_cpus, step.num_gpus, dict(step.resources or {}), step.isolate
                )
                not in current.groups
            ):
                missing = ray_session.missing_resources(step)
                why = f" No node currently has {missing}." if missing else ""
                _log.warning(
                    "Step %r is waiting for dedicated workers, which the program that launched "
                    "this cluster will start.%s",
                    step.name,
                    why,
                )

    def map(
        self,
        pipeline: Pipeline | str | Coordinator,
        tasks: Iterable[Task] | AsyncIterable[Task],
        *,
        max_concurrency: int | None = None,
        progress: bool | Callable[[Progress], None] = False,
        **settings: Unpack[PolicyOptions],
    ) -> Results:
        """Run a pipeline on many tasks, and iterate over the results as the runs finish.

        `map` waits through transient failures such as provider outages. Runs that are still waiting
        for a human at the end are yielded last, as waiting results. After a crash, tasks with
        explicit ids can be mapped again: finished runs return their stored results, and the others
        resume.

        Args:
            pipeline: A pipeline, its import path, or a coordinator of this cluster.
            tasks: The tasks, which are consumed as earlier runs finish.
            max_concurrency: The maximum number of concurrent runs, not counting runs that are
                waiting for a human. Defaults to 1,000, with a warning if that is reached.
            progress: True to show a progress line on standard error, or a function that receives
                `Progress` updates.
            **settings: The policy arguments of `wrap`.

        Returns:
            An iterable for use with `for` or `async for`.
        """
        return Results(
            self, self._without_hook(pipeline, settings), tasks, max_concurrency, progress
        )

    def submit(
        self,
        pipeline: Pipeline | str | Coordinator,
        task: Task,
        *,
        run_id: str | None = None,
        **settings: Unpack[PolicyOptions],
    ) -> BlockingRunHandle:
        """Start a run, and return its handle once the run is durably stored.

        The run continues after this program exits, unless this program launched the cluster.

        Args:
            pipeline: A pipeline, its import path, or a coordinator of this cluster.
            task: The task to run.
            run_id: The id of the run. Defaults to the task's id.
            **settings: The policy arguments of `wrap`.
        """
        coordinator = self._without_hook(pipeline, settings)
        return BlockingRunHandle(
            self.background.run(coordinator.submit(task, run_id=run_id)), self.background
        )

    def handle(self, run_id: str) -> BlockingRunHandle:
        """Return the handle of a run that this or another program has submitted.

        Args:
            run_id: The id of the run.

        Raises:
            RunNotFound: The run does not exist.
            FingerprintMismatch: The run's pipeline has no import path and was not wrapped in this
                program.
        """
        return BlockingRunHandle(
            self.background.run(self._coordinator_of(run_id)).handle(run_id), self.background
        )

    def resume_all(self) -> int:
        """Resume every unfinished run in the store that has no owner.

        This includes runs that started on another cluster. A run whose pipeline has no import path
        must be submitted again, and `stats` counts it as stuck until then. A run that is waiting
        because its log lost records, or because it was taken over too often without progress, must
        be resumed explicitly.

        Returns:
            The number of runs that were resumed.
        """
        return sum(self.background.run(self._call_all("resume_all")))

    def stats(self) -> dict[str, dict[str, Any]]:
        """Return the statistics of every responsive actor, by actor name."""
        return self.background.run(self._stats())

    @property
    def fleet(self) -> Fleet:
        """The model servers and deployed verifiers of this cluster."""
        return Fleet(self._fleet_settings)

    @property
    def _fleet_settings(self) -> FleetSettings:
        return FleetSettings(names.store(self.name), float(self._spec.launched_with["engine_cpus"]))

    # --- Helpers ---

    def _without_hook(
        self, pipeline: Pipeline | str | Coordinator, settings: PolicyOptions
    ) -> Coordinator:
        """Return a coordinator of this cluster that has no `on_event` hook.

        Raises:
            InvalidConfig: The given coordinator has a hook or belongs elsewhere.
        """
        if isinstance(pipeline, Coordinator) and settings:
            raise InvalidConfig(
                f"Cannot apply settings ({', '.join(settings)}) to an existing coordinator. Pass "
                "them to wrap() instead."
            )
        coordinator = (
            pipeline
            if isinstance(pipeline, Coordinator)
            else wrap(pipeline, cluster=self, **settings)
        )
        if not isinstance(coordinator.connection, ClusterConnection):
            raise InvalidConfig(
                "the coordinator must run on a cluster, got a local coordinator. Create it with "
                "wrap(..., cluster=cluster)."
            )
        if coordinator.connection.cluster is not self:
            raise InvalidConfig(
                "This is a coordinator of another "
                f"Cluster ({coordinator.connection.cluster.name!r}). Create it with wrap(..., "
                "cluster=cluster)."
            )
        if coordinator.on_event is not None:
            raise InvalidConfig(
                "Cluster.map and Cluster.submit do not deliver events. Omit on_event, or call run "
                "or submit on wrap(pipeline, cluster=cluster, on_event=...)."
            )
        return coordinator

    async def _coordinator_of(self, run_id: str) -> Coordinator:
        plan = await RunLogs(self._store, self._cipher).admitted_plan(run_id)
        known = self._definitions.get(plan.fingerprint)
        if known is None and (stored := await definition_in(self._store, plan.fingerprint)):
            known = encode(stored)
        if known is None:
            raise FingerprintMismatch(
                f"The pipeline of run {run_id} has no import path, so this program cannot load "
                "it. Follow the run from a program that has the pipeline.",
                run_id=run_id,
            )
        return await self._hosted(known, None)

    async def _stats(self) -> dict[str, dict[str, Any]]:
        found: dict[str, dict[str, Any]] = {}
        for name in ray_session.actor_names(self.name):
            try:
                found[name] = await self._peer(name).call("stats")
            except AgentRaftError:
                continue
        return found


# --- Program exit ---

_launched: set[Cluster] = set()  # Strong references, so that every cluster is drained at exit.


def _close_all() -> None:
    """Close all clusters that the program has left open at exit.

    This also runs after SIGTERM, which Ray converts to `sys.exit`.
    """
    for cluster in list(_launched):
        try:
            cluster.close()
        except Exception:  # noqa: BLE001 - the other clusters must still be drained
            _log.exception("Cluster %r did not shut down cleanly.", cluster.name)


# Ray registered its exit hook on import, so that hook runs after this one.
atexit.register(_close_all)
# A forked child must not close its parent's clusters.
os.register_at_fork(after_in_child=_launched.clear)


def _joined_coordinator(name: str, definition: bytes) -> Coordinator:
    """Join a deployment from a Ray worker, and return a coordinator for an encoded definition."""
    cluster = Cluster.connect(name=name)
    return cluster.background.run(cluster._hosted(definition, None))
