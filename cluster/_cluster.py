"""The `Cluster` class, which launches, joins and stops deployments."""

import asyncio
import atexit
import contextlib
import logging
import os
import threading
from collections.abc import Callable, Collection, Coroutine
from functools import partial
from types import TracebackType
from typing import Any, Self, Unpack

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, RunSettings
from agentraft_ray._core.compiler.source_digests import source_digests
from agentraft_ray._core.engine.definitions import read_definition
from agentraft_ray._core.engine.observers import EventHook
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._settings import ClusterOptions, ClusterSettings, create_settings, create_store
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.import_paths import import_object
from agentraft_ray._util.main_guard import check_main_guard
from agentraft_ray.actors import options
from agentraft_ray.actors.checkpoint_store import ClusterStore
from agentraft_ray.actors.controller.client import call_controller, compare_sources
from agentraft_ray.actors.controller.ray_platform import actor_names
from agentraft_ray.actors.controller.spec import DeploymentSpec
from agentraft_ray.actors.definitions import build_definition, load_compiled, sources_of
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import encode
from agentraft_ray.checkpoint._encryption import cipher_from_key
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.client._client import Client
from agentraft_ray.cluster import _deployment as deployment
from agentraft_ray.cluster import _ray_session as ray_session
from agentraft_ray.cluster._client import ClusterClient
from agentraft_ray.cluster._connection import ClusterConnection
from agentraft_ray.cluster._fleet import Fleet, require_models, use_fleet
from agentraft_ray.cluster._shortage import describe_shortage
from agentraft_ray.coordinator._coordinator import Coordinator, Rewrap
from agentraft_ray.coordinator._notify.destinations import notifications_of
from agentraft_ray.errors import (
    AgentRaftError,
    FingerprintMismatch,
    InvalidConfig,
    StoreError,
)
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.pipeline._step import ray_options_of

_log = logging.getLogger("agentraft_ray")

_CLOSE_S = 30.0
_STATS_S = 5.0  # A call to an actor that waits for a node does not fail.


class Cluster:
    """A deployment of AgentRaft: the Ray actors that run steps and verify their outputs.

    `launch` starts a deployment, `connect` joins a running one, and `auto` does whichever is
    needed. Without a Ray cluster, `launch` and `auto` start Ray on this machine. Use the result as
    a sync or async context manager, and pass it to `wrap`.

    A deployment without a name belongs to its Ray job. Closing it suspends every run in progress.
    To continue those runs, call `resume_all` on another cluster with the same store. A named
    deployment runs until `shutdown`, or until Ray stops.

    Once a deployment has four coordinators, `batch.run` starts four more processes that drive its
    rows, and shares `max_concurrency` among them. Your program then only reads the input. This
    happens after 1,024 rows, if at least 128 rows may be in progress. With `on_event`, or inside an
    OpenTelemetry span, your program drives all rows.

    Examples:
        >>> from agentraft_ray import Step, Task, wrap
        >>> from agentraft_ray.cluster import Cluster
        >>> total = Step("total", lambda ctx: sum(ctx.task.inputs["amounts"]))
        >>> with Cluster.auto() as cluster, wrap(total, cluster=cluster) as coordinator:
        ...     result = coordinator.run_sync(Task("Add up the invoice", {"amounts": [100, -30]}))
        >>> result.output
        70

    Args:
        spec: The description of the deployment.
        owns_ray: Whether closing this object also disconnects from Ray.

    Attributes:
        name: The name of the deployment.
        cipher: The cipher of its logs.
    """

    def __init__(self, spec: DeploymentSpec, *, owns_ray: bool) -> None:
        self.name = spec.shared.deployment
        self.cipher = cipher_from_key(spec.shared.encryption_key or None)
        self._spec = spec.shared
        self._store = self.new_store()
        self._client = ClusterClient(spec.shared, self._store, self.cipher)
        ray_session.keep_sigterm_graceful()
        self._deployment = spec
        self._owned: object = None  # The controller's handle, if `close` stops the deployment.
        self._owns_ray = owns_ray
        self._leave_fleet: Callable[[], None] = lambda: None
        self._closing = threading.RLock()
        # The most recently wrapped definition for each fingerprint, and for each `definition_id`.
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
            The running cluster. Unless it has a name, it ends when it is closed or this program
            exits. Workers that wait for a node start later.

        Raises:
            InvalidConfig: A setting is invalid, the store is not reachable from every node, or
                the name is in use.
            StoreError: The store cannot be opened.
        """
        check_main_guard()
        config = create_settings(**settings)
        if config.name is not None:
            names.check_deployment(config.name)
        if config.telemetry:
            # Report a wrong import path to the caller, not in an actor's log.
            import_object(config.telemetry)
        create_store(config)  # Reject a wrong URL or key before the slow start of Ray.
        notifications_of(config).validate()
        owns_ray = ray_session.start_or_join(config, address)
        cluster: Self | None = None
        try:
            spec = deployment.build_spec(config)
            is_detached = spec.is_named and not ray_session.ends_with_program()
            cluster = cls(spec, owns_ray=owns_ray)
            cluster._client.background.run(cluster._store.open())
            cluster._owned = deployment.start(spec, is_detached=is_detached)
            cluster._wait_until_started()
            cluster._leave_fleet = use_fleet(spec.fleet)
            if is_detached:
                cluster._owned = None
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
    def connect(cls, address: str | None = None, name: str | None = None) -> Self:
        """Join a running deployment.

        Args:
            address: The address of the Ray cluster. Defaults to `RAY_ADDRESS`, or to the Ray
                cluster on this machine.
            name: The name of the deployment. Defaults to the deployment of this step or Ray job,
                then to the only deployment, and then to "default".

        Raises:
            InvalidConfig: Ray cannot be reached, or it has no deployment with this name.
        """
        owns_ray = ray_session.join(address)
        try:
            spec = deployment.describe(names.check_deployment(name or deployment.nearest()))
            cluster = cls(spec, owns_ray=owns_ray)
            cluster._client.background.run(cluster._store.open())
            cluster._leave_fleet = use_fleet(spec.fleet)
        except BaseException:
            if owns_ray:
                ray_session.stop()
            raise
        return cluster

    @classmethod
    def auto(cls, **settings: Unpack[ClusterOptions]) -> Self:
        """Join a deployment if it is running, and launch it otherwise.

        Without a name, each Ray job gets its own deployment, and therefore runs its own code.

        Args:
            **settings: Fields of `ClusterSettings`, including `name`.

        Raises:
            InvalidConfig: The running deployment was launched with a different value for one of
                `settings`, or with another runtime environment. See also `launch`.
        """
        config = create_settings(**settings)
        owns_ray = ray_session.join_named(log_to_driver=config.log_to_driver)
        try:
            cluster = cls._join(config) or cls._launch_or_join(config, settings)
        except BaseException:
            if owns_ray:
                ray_session.stop()
            raise
        cluster._owns_ray = cluster._owns_ray or owns_ray
        return cluster

    @classmethod
    def _join(cls, config: ClusterSettings) -> Self | None:
        """Join the configured deployment, or return None if it is not running."""
        running = deployment.running()
        if not running or (name := config.name or deployment.own_name()) not in running:
            return None
        with contextlib.ExitStack() as on_error:
            cluster = cls.connect(name=name)
            on_error.callback(cluster.close)
            if differing := config.differing(cluster._spec.launched_with):
                raise InvalidConfig(
                    f"Deployment {name!r} is already running with other values for "
                    f"{', '.join(differing)}. Omit these settings, restart the deployment, or use "
                    "another name."
                )
            cluster._check_runtime_env()
            if config.resume_all:
                cluster.resume_all()
            on_error.pop_all()
        return cluster

    @classmethod
    def _launch_or_join(cls, config: ClusterSettings, settings: ClusterOptions) -> Self:
        try:
            return cls.launch(**settings)
        except InvalidConfig:
            if joined := cls._join(config):  # Another program launched it first.
                return joined
            raise

    def _wait_until_started(self) -> None:
        timeout_s = self._deployment.supervision.startup_timeout_s
        try:
            self._client.background.run(
                call_controller(self._client.controller, "wait_until_started", timeout_s=timeout_s)
            )
        except AgentRaftError as error:
            raise InvalidConfig(
                f"Deployment {self.name!r} did not start within {timeout_s:g} s. Check `ray "
                "status` and the log of its controller, or raise startup_timeout_s."
            ) from error

    def _check_runtime_env(self) -> None:
        different = ray_session.runtime_env().items() ^ self._deployment.runtime_env.items()
        if different and ray_session.job_id() != self._deployment.job:
            raise InvalidConfig(
                f"Deployment {self.name!r} runs with another runtime_env, which differs in "
                f"{', '.join(sorted(dict(different)))}. Use the same runtime_env, or launch a "
                "deployment under another name."
            )

    def _check_fleet_change(self, modules: Collection[str]) -> None:
        self._check_runtime_env()  # Ray Serve gives replicas the environment of the calling job.
        comparison = compare_sources(
            self._client.controller, source_digests(modules, ()), are_required=True
        )
        if changed := self._client.background.run(comparison):
            raise InvalidConfig(changed)

    def close(self) -> None:
        """Disconnect from the cluster.

        If this program launched the deployment without a name, or started Ray for it, its runs are
        suspended and it is stopped.
        """
        self._end(None)

    def shutdown(self, *, wait_s: float = 0.0) -> None:
        """Stop the deployment, whichever program launched it, and disconnect.

        Steps that are still running after `wait_s` stop at their next recorded call. Their runs
        are suspended, and `resume_all` continues them on another deployment.

        Args:
            wait_s: The time that runs get to finish, not counting runs that are waiting.

        Raises:
            InvalidConfig: This object is closed.
        """
        if self._client.is_closed:
            raise InvalidConfig(
                "The cluster is closed. Call shutdown on Cluster.connect(name=...)."
            )
        self._end(wait_s)

    def _has_successor(self) -> bool:
        """Return True if a later deployment has taken the name of the one that was joined."""
        if self._deployment.is_named:
            with contextlib.suppress(AgentRaftError):
                return deployment.describe(self.name).shared.cluster != self._spec.cluster
        return False

    def _end(self, wait_s: float | None) -> None:
        with self._closing:  # A concurrent caller waits.
            if self._client.is_closed:
                return
            self._client.is_closed = True
            self._leave_fleet()
            stops = self._owned is not None or wait_s is not None
            store = self._spec.store
            has_exited = False
            try:
                self._client.background.run(self._client.disconnect(), timeout_s=_CLOSE_S)
                stops = stops and not self._has_successor()
                pids = deployment.stop(self.name, wait_s) if stops else []
                # The last user stops the embedded server, so the actors must exit first.
                has_exited = store.kind == "embedded" and bool(pids) and deployment.until_gone(pids)
                self._client.background.run(self._store.close(), timeout_s=_CLOSE_S)
            finally:
                self._client.background.stop()
                self._owned = None
                if self._owns_ray:
                    ray_session.stop()
                if stops and store.kind == "embedded":
                    # If this fails, the next user of the directory joins the running server.
                    with contextlib.suppress(StoreError, OSError):
                        EmbeddedServer(store.location).stop_unused(
                            0.0 if has_exited else deployment.GONE_S
                        )
                runtime_threads.trim()
                _launched.discard(self)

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

    # --- Coordinators ---

    def coordinator(
        self,
        pipeline: Pipeline | str,
        verifier: VerifierLike | str | None,
        settings: RunSettings,
        on_event: EventHook | None,
    ) -> Coordinator:
        """Create the coordinator that `wrap(pipeline, cluster=cluster)` returns.

        A verifier that is given by its import path must be a `Verifier`, or a check that your
        application defines. Before a run starts, a worker of each group imports the pipeline and
        compares its fingerprint.

        Args:
            pipeline: The pipeline, or its import path.
            verifier: The default verifier, its import path, or None for the built-in default.
            settings: The policies for the pipeline's runs.
            on_event: A hook that receives the events of runs, or None.
        """
        rewrap = partial(self.coordinator, verifier=verifier, settings=settings, on_event=on_event)
        return self._client.background.run(
            self._create_coordinator(
                encode(build_definition(pipeline, verifier, settings)), on_event, rewrap
            )
        )

    def coordinator_of(self, run_id: str) -> Coordinator:
        """Return a coordinator for the pipeline of an existing run, without importing it yourself.

        Raises:
            RunNotFound: The run does not exist.
            FingerprintMismatch: The run's pipeline has no import path and was not wrapped in this
                program.
        """
        return self._client.background.run(self._coordinator_of(run_id))

    async def _create_coordinator(
        self, definition: bytes, on_event: EventHook | None, rewrap: Rewrap | None = None
    ) -> Coordinator:
        compiled = load_compiled(definition)
        await self._prepare(compiled)
        return self._coordinator(compiled, on_event, rewrap)

    async def _prepare(self, compiled: CompiledPipeline) -> None:
        """Check that the deployment can run a pipeline as this program has it."""
        definition = compiled.definition
        if self._definitions.get(compiled.plan.definition_id) != definition:
            self._check_runtime_env()
            for step in filter(ray_options_of, compiled.pipeline.block):
                options.check(step.name, ray_options_of(step))
            sources = await runtime_threads.run(sources_of, compiled)
            if changed := await compare_sources(self._client.controller, sources):
                raise InvalidConfig(changed)
        self._definitions[compiled.plan.fingerprint] = definition
        self._definitions[compiled.plan.definition_id] = definition
        if compiled.engines:
            await runtime_threads.run(
                require_models, self._deployment.fleet, compiled.engines, compiled.verifiers
            )

    def _coordinator(
        self,
        compiled: CompiledPipeline,
        on_event: EventHook | None = None,
        rewrap: Rewrap | None = None,
        *,
        is_prepared: bool = True,
    ) -> Coordinator:
        client = Client(self._store, self.cipher, lease_ttl_s=self._store.limits.lease_ttl_s)
        join = partial(_joined_coordinator, self.name, compiled.definition)
        check = None if is_prepared else partial(self._prepare, compiled)

        def shortage() -> Coroutine[Any, Any, str]:
            return describe_shortage(self._client.controller, self._deployment.fleet, compiled)

        connection = ClusterConnection(self._client, compiled, client, join, check, shortage)
        return Coordinator(compiled, client, connection, on_event, rewrap)

    # --- The deployment ---

    def resume_all(self) -> int:
        """Resume every unfinished run in the store that has no owner.

        This includes runs that started on another cluster. A run whose pipeline has no import path
        must be submitted again, and `stats` counts it as stuck until then. A run that is suspended,
        whose log lost records, or that was taken over too often without progress, must be resumed
        explicitly. Unlike `Coordinator.resume_all`, this method scans the store only once.

        It takes no run from a deployment that is still alive, so shut the old one down first.

        Returns:
            The number of runs that were resumed.
        """
        check_main_guard()
        return self._client.background.run(self._client.take_over())

    def stats(self) -> dict[str, dict[str, Any]]:
        """Return the statistics of every responsive actor, by actor name."""
        return self._client.background.run(self._stats())

    @property
    def coordinators(self) -> int:
        """The number of coordinators among which this program divides its runs."""
        return self._client.coordinators

    def new_store(self) -> ClusterStore:
        """Create a client for the deployment's store, which the caller must open and close."""
        store = ClusterStore(self._spec.store, ray_session.peer(names.store(self.name)))
        store.use_cipher(self.cipher)
        return store

    @property
    def fleet(self) -> Fleet:
        """The model servers and deployed verifiers of this cluster."""
        return Fleet(self._deployment.fleet, self._check_fleet_change)

    # --- Helpers ---

    async def _coordinator_of(self, run_id: str) -> Coordinator:
        plan = await RunLogs(self._store, self.cipher).admitted_plan(run_id)
        known = self._definitions.get(plan.definition_id)
        if known is None and (stored := await read_definition(self._store, plan.definition_id)):
            known = encode(stored)
        known = known or self._definitions.get(plan.fingerprint)
        if known is None:
            raise FingerprintMismatch(
                f"The pipeline of run {run_id} has no import path, so this program cannot load "
                "it. Follow the run from a program that has the pipeline.",
                run_id=run_id,
            )
        return self._coordinator(load_compiled(known), is_prepared=False)

    async def _stats(self) -> dict[str, dict[str, Any]]:
        found: dict[str, dict[str, Any]] = {}

        async def add(name: str) -> None:
            with contextlib.suppress(AgentRaftError, TimeoutError):
                found[name] = await asyncio.wait_for(ray_session.peer(name).call("stats"), _STATS_S)

        await asyncio.gather(*map(add, actor_names(self.name)))
        return dict(sorted(found.items()))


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
    return cluster._client.background.run(cluster._create_coordinator(definition, None))
