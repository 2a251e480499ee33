"""A cluster as a program sees it: launch or join one, run pipelines on it, and close it."""

from __future__ import annotations

import atexit
import logging
import os
import threading
from collections.abc import AsyncIterable, Callable, Iterable
from functools import partial
from types import TracebackType
from typing import Any, Self, Unpack

from agentraft_ray._api import PolicyOptions, wrap
from agentraft_ray._blocking import runtime_threads
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline, RunSettings
from agentraft_ray._runtime.definitions import definition_in
from agentraft_ray._runtime.import_paths import import_object
from agentraft_ray._runtime.observers import EventHook
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray.actors.coordinator import CoordinatorSettings
from agentraft_ray.actors.definitions import definition_of, load_compiled
from agentraft_ray.actors.fleet.messages import CommandReply, FleetCommand
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.client._client import Client
from agentraft_ray.client._coordinator import BlockingRunHandle, Coordinator, Rewrap
from agentraft_ray.cluster import _ray_session as ray_session
from agentraft_ray.cluster._client import ClusterClient
from agentraft_ray.cluster._connection import ClusterConnection
from agentraft_ray.cluster._deployment import Deployment, NameTaken, coordinator_settings
from agentraft_ray.cluster._fleet import Fleet
from agentraft_ray.cluster._progress import Progress
from agentraft_ray.cluster._results import Results
from agentraft_ray.cluster._settings import ClusterOptions, ClusterSettings, settings_of
from agentraft_ray.cluster._stores import store_of
from agentraft_ray.errors import AgentRaftError, FingerprintMismatch, InvalidConfig
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.verifier.base import Verifier

__all__ = ["Cluster"]

_log = logging.getLogger("agentraft_ray")


class Cluster(ClusterClient):
    """A deployment of AgentRaft on a Ray cluster. Made by `launch`, `connect` or `auto`; a context
    manager, sync or async.

    with Cluster.launch() as cluster:
        for result in cluster.map(pipeline, tasks):
            print(result.summary())

    Closing a cluster that was launched here drains it: every run in progress is suspended, and
    `resume_all` resumes it on another cluster over the same store.
    """

    def __init__(
        self, spec: CoordinatorSettings, deployed: Deployment | None, *, owns_ray: bool
    ) -> None:
        """For `launch` and `connect`. `deployed` = the actors that live and end with this object."""
        super().__init__(spec)
        ray_session.keep_sigterm_graceful()
        self._deployed = deployed
        self._owns_ray = owns_ray
        self._closing = threading.RLock()
        # Fingerprint -> the definition that was wrapped last.
        self._definitions: dict[bytes, bytes] = {}

    # --- start and end ---

    @classmethod
    def launch(cls, *, address: str | None = None, **settings: Unpack[ClusterOptions]) -> Self:
        """Start a deployment: on the Ray cluster at `address`, on the one that this process or
        RAY_ADDRESS names, else on a Ray that is started here. With the default store everything is
        on this machine.

        `settings` are those of `ClusterSettings`. Raises InvalidConfig for settings that cannot be,
        a store that is not reachable from every node, more demand than resources, or a name that is
        taken; StoreError where the store cannot be opened.
        """
        chosen = settings_of(**settings)
        names.check_deployment(chosen.name)
        if chosen.telemetry:
            import_object(chosen.telemetry)  # here, where a wrong path is the caller's mistake
        store_of(chosen)  # a wrong URL or key is refused before Ray starts, which takes seconds
        owns_ray = ray_session.start_or_join(chosen, address)
        deployed: Deployment | None = None
        cluster: Self | None = None
        try:
            chosen = ray_session.sized(chosen)
            spec = coordinator_settings(chosen)
            ray_session.check_room(chosen, spec)
            deployed = Deployment(chosen, spec)
            cluster = cls(spec, deployed, owns_ray=owns_ray)
            cluster.background.run(cluster._open())
            if chosen.resume_all:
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
        """Join a deployment that runs on the Ray cluster at `address` (default: RAY_ADDRESS, else
        the one on this machine).

        Raises InvalidConfig if there is none of that name.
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
        """Join the deployment with this name if it is running, and launch it otherwise.

        Raises:
            InvalidConfig: The running deployment was launched with another value of a given
                setting. See also `launch`.
        """
        chosen = settings_of(**settings)
        name = chosen.name
        owns_ray = ray_session.join_named(log_to_driver=chosen.log_to_driver)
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
                cluster._apply_to_running(chosen)
            except BaseException:
                cluster.close()
                raise
        return cluster

    def _apply_to_running(self, chosen: ClusterSettings) -> None:
        if differing := chosen.differing(self._spec.launched_with):
            raise InvalidConfig(
                f"settings must match the running deployment {self.name!r}, got other values for "
                f"{', '.join(differing)}. Omit them, restart the deployment, or use another name."
            )
        if chosen.resume_all:
            self.resume_all()

    @classmethod
    def _launch_or_join(cls, name: str, settings: ClusterOptions) -> Self:
        try:
            return cls.launch(**settings)
        except InvalidConfig:
            if not ray_session.is_running(name):
                raise
            return cls.connect(name=name)  # another program was faster

    async def _open(self) -> None:
        await self._store.open()
        if self._deployed is None:
            return
        try:
            await self._deployed.start()
        except NameTaken:
            self._deployed = None  # the actors of that name are another program's to end
            raise InvalidConfig(
                f"another program is launching a cluster named {self.name!r} here; join it with "
                "Cluster.connect(), or give name="
            ) from None

    def close(self) -> None:
        """Leave the cluster. One that was launched here is drained and ended, with its Ray if that
        was started here too.
        """
        with self._closing:  # the second caller returns when it is done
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

    # --- running ---

    def coordinator(
        self,
        pipeline: Pipeline | str,
        verifier: Verifier | str | None,
        settings: RunSettings,
        on_event: EventHook | None,
    ) -> Coordinator:
        """What `wrap(pipeline, cluster=cluster)` gives."""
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
            await self._deployed.fleet.require(compiled.engines)
        else:
            await self._tell_what_waits(compiled)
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

    async def _tell_what_waits(self, compiled: CompiledPipeline) -> None:
        """Log which steps wait for workers that the program that launched this deployment has yet
        to start.
        """
        there: CoordinatorSettings = decode(
            await self._coordinator_clients[0].call("describe"), CoordinatorSettings
        )
        for step in compiled.pipeline.block:
            if (
                names.group_of(
                    step.num_cpus, step.num_gpus, dict(step.resources or {}), step.isolate
                )
                not in there.groups
            ):
                missing = ray_session.missing_resources(step)
                why = f"; no node has {missing} now" if missing else ""
                _log.warning(
                    "step %r waits for workers of its own: the program that launched this cluster "
                    "starts them%s",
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
        """Run a pipeline on many tasks; their results as they come, in a for loop or an async one.

        `max_concurrency` tasks run at once; further ones are taken from `tasks` as these end.
        `progress`: a line on standard error, or a function of `Progress`. `settings` are those of
        `wrap` but for `on_event`. Runs that wait for a person come last, as results that wait,
        unless they were decided by then; they do not count towards `max_concurrency`. By default
        `max_concurrency` is 1,000, and reaching it logs a warning. `map` waits through transient
        failures. Tasks with their own ids can be mapped again after a crash: finished runs are
        answered from their logs, the rest resume.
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
        """Start a run; returns when it is stored. It continues when this program ends, unless the
        program launched the cluster.
        """
        coordinator = self._without_hook(pipeline, settings)
        return BlockingRunHandle(
            self.background.run(coordinator.submit(task, run_id=run_id)), self.background
        )

    def handle(self, run_id: str) -> BlockingRunHandle:
        """The handle of a run that this or another program has submitted. Raises RunNotFound, and
        FingerprintMismatch for a pipeline that travelled by value.
        """
        return BlockingRunHandle(
            self.background.run(self._coordinator_of(run_id)).handle(run_id), self.background
        )

    def resume_all(self) -> int:
        """Resume every unfinished run of the store that has no owner, on whichever cluster it
        started; how many.

        Runs whose pipelines travelled by value stay as they are (`stats` counts them as stuck)
        until they are submitted again, and those that are parked as rewound or poisoned until they
        are resumed.
        """
        return sum(self.background.run(self._call_all("resume_all")))

    def stats(self) -> dict[str, dict[str, Any]]:
        """The figures of every actor that answers, by its name."""
        return self.background.run(self._stats())

    @property
    def fleet(self) -> Fleet:
        """The model servers and deployed verifiers of this cluster."""
        return Fleet(lambda command: self.background.run(self._execute_in_fleet(command)))

    # --- on the cluster's loop ---

    def _without_hook(
        self, pipeline: Pipeline | str | Coordinator, settings: PolicyOptions
    ) -> Coordinator:
        """The coordinator for runs without an `on_event` hook. Raises InvalidConfig for one that
        has a hook.
        """
        if isinstance(pipeline, Coordinator) and settings:
            raise InvalidConfig(
                f"settings must be omitted with a coordinator, got {', '.join(settings)}. Pass "
                "them to wrap() instead."
            )
        made = (
            pipeline
            if isinstance(pipeline, Coordinator)
            else wrap(pipeline, cluster=self, **settings)
        )
        if not isinstance(made.connection, ClusterConnection):
            raise InvalidConfig(
                "the coordinator must run on a cluster, got a local coordinator. Create it with "
                "wrap(..., cluster=cluster)."
            )
        if made.connection.cluster is not self:
            raise InvalidConfig(
                "the coordinator must belong to this Cluster object, got a coordinator of another "
                f"one ({made.connection.cluster.name!r}). Create it with wrap(..., "
                "cluster=cluster)."
            )
        if made.on_event is not None:
            raise InvalidConfig(
                "a cluster's map and submit send no events; leave on_event out, or call run or "
                "submit of wrap(pipeline, cluster=cluster, on_event=...)"
            )
        return made

    async def _coordinator_of(self, run_id: str) -> Coordinator:
        plan = await RunLogs(self._store, self._cipher).admitted_plan(run_id)
        known = self._definitions.get(plan.fingerprint) or await definition_in(self._store, plan)
        if known is None:
            raise FingerprintMismatch(
                f"run {run_id}: its pipeline travelled by value; follow it from a program that "
                "has the pipeline",
                run_id=run_id,
            )
        return await self._hosted(known, None)

    async def _execute_in_fleet(self, command: FleetCommand) -> CommandReply:
        if self._deployed is not None:
            return await self._deployed.fleet.execute(command)
        data = await self._peer(self._spec.verifiers[0]).call(
            "forward_fleet_command", encode(command)
        )
        reply: CommandReply = decode(data, CommandReply)
        return reply

    async def _stats(self) -> dict[str, dict[str, Any]]:
        found: dict[str, dict[str, Any]] = {}
        for name in ray_session.actor_names(self.name):
            try:
                found[name] = await self._peer(name).call("stats")
            except AgentRaftError:
                continue
        return found


# --- the end of the program ---

_launched: set[Cluster] = set()  # keeps them referenced: every cluster must be drained at exit


def _close_all() -> None:
    """Drain what the program has left open, when its threads have ended. Ray ends it on SIGTERM as
    sys.exit does: that leads here too.
    """
    for cluster in list(_launched):
        try:
            cluster.close()
        except Exception:  # noqa: BLE001 - the other clusters must still be drained
            _log.exception("the cluster %r did not shut down cleanly", cluster.name)


atexit.register(_close_all)  # Ray registered its own hook when it was imported: it runs after ours
os.register_at_fork(after_in_child=_launched.clear)  # a forked child ends by itself


def _joined_coordinator(name: str, definition: bytes) -> Coordinator:
    """Join a deployment from a Ray worker, and return a coordinator for an encoded definition."""
    cluster = Cluster.connect(name=name)
    return cluster.background.run(cluster._hosted(definition, None))
