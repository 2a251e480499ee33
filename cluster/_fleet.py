"""The `Fleet` class, available as `cluster.fleet`."""

import hashlib
import time
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

import ray

from agentraft_ray._providers.connections import join_fleet
from agentraft_ray._serving.settings import EngineSettings
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.event_loop import EventLoopThread
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.actors.definitions import pickle_with_code
from agentraft_ray.actors.fleet.applications import Applications
from agentraft_ray.actors.fleet.member import REFRESH_S, FleetMember
from agentraft_ray.actors.fleet.status import FleetStatus, ShadowStatus, VerifierStatus
from agentraft_ray.actors.fleet.table import FleetSettings, FleetTable, Rollout, Version
from agentraft_ray.cluster._model_starts import ModelStart, check_fit
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier._fleet import FleetVerifier, deployed_names, uses_fleet
from agentraft_ray.verifier.composite import as_verifier

__all__ = ["Fleet", "FleetStatus", "require_models", "serialize_version", "use_fleet"]


class Fleet:
    """The model servers and deployed verifiers of a cluster.

    Every program that uses the cluster can access it as `cluster.fleet`. All methods block until
    the change applies to every new verdict. If a method raises `InvalidConfig`, nothing has
    changed. Deployed verifiers survive the restart of any actor, and end with the deployment.

    These rules decide when a model's server starts and stops:

    - `wrap` does not see the models in guards and calls. They start at their first request.
    - `wrap` raises `InvalidConfig` if the pipeline's models cannot fit the cluster together. On a
      cluster that may grow, they wait instead, because Ray does not publish the autoscaler's
      limits.
    - After three failed starts in a row, a server's runs wait until you have corrected it and
      resumed them.
    - While runs wait for their generator, their unused judge keeps running, unless a replica is
      waiting for a GPU. An open coordinator keeps no GPU, and neither does a run that waits for a
      human.
    - In a rollout, the new version waits up to `startup_timeout_s` for nodes. If no new replica has
      room, the old version gives up a GPU first, and gets it back if the new version cannot start.

    Ray exports vLLM's metrics with the labels `model` and `replica`, under names such as
    `ray_vllm_num_requests_waiting`. Histograms have only their sum and count.

    If Ray Serve is not running, the first model starts it without an HTTP proxy. If other
    applications need the proxy, run `serve start` first, and set
    `RAY_SERVE_USE_PACK_SCHEDULING_STRATEGY=1` on the head node. Otherwise two replicas that each
    need half a GPU may occupy two nodes.

    Args:
        settings: The settings of the deployment's fleet.
        check: Raises `InvalidConfig` unless the deployment has this program's runtime environment,
            and its code for the given modules.
    """

    def __init__(self, settings: FleetSettings, check: Callable[[Sequence[str]], None]) -> None:
        self._check = check
        self._applications = Applications(settings)

    def deploy(self, name: str, verifier: VerifierLike) -> FleetVerifier:
        """Start a verifier's models, and then make it the live version of `name`.

        Runs in progress switch to the new version, as in `promote`. The models keep a replica
        without load, unless their `min_replicas` is 0.

        Args:
            name: The name that pipelines refer to.
            verifier: Any verifier. Its `identity` distinguishes it from other versions.

        Returns:
            The verifier to use in pipelines. It equals ``FleetVerifier(name)``.

        Raises:
            InvalidConfig: The verifier cannot be loaded on the cluster, or one of its models cannot
                start.
        """
        reference = FleetVerifier(name)
        version = serialize_version(verifier)

        def change(table: FleetTable) -> None:
            rollout = table.rollouts.get(name)
            table.assign(name, version, rollout.shadow if rollout else None)

        self._publish(change, version)
        return reference

    def shadow(self, name: str, verifier: VerifierLike) -> None:
        """Start a new version in shadow mode, replacing any earlier shadow version.

        The shadow version verifies outputs after the live version has decided. Runs never wait for
        it, and `status` compares the two versions.

        A shadow needs room beside the live version, and its cost is not charged to the runs.

        Args:
            name: The name of a deployed verifier.
            verifier: The candidate version.

        Raises:
            InvalidConfig: `name` is not deployed, or the verifier is the live version or cannot
                start.
        """
        version = serialize_version(verifier)

        def change(table: FleetTable) -> None:
            if (live := table.rollout(name).live).id == version.id:
                raise InvalidConfig(
                    f"the shadow version must differ from the live version, got {live.identity} "
                    "for both."
                )
            table.assign(name, live, version)

        self._publish(change, version)

    def promote(self, name: str) -> None:
        """Make the shadow version the live version.

        The old version stays live until the new one has as many replicas, or needs its GPUs.
        Servers that only the old version used then finish their requests and are stopped.

        The steps of one run may be verified by different versions, and each certificate names its
        version. To return to an earlier version, deploy it again.

        A certified threshold covers one version, so its step's outputs wait for a human after a
        promotion.

        Args:
            name: The name of a deployed verifier.

        Raises:
            InvalidConfig: `name` has no shadow version, or one of its models cannot start.
        """
        version = self._applications.registry.read().rollout(name).shadow

        def change(table: FleetTable) -> None:
            if version is None or table.rollout(name).shadow != version:
                raise InvalidConfig(
                    f"Verifier {name!r} has no shadow version to promote, or it was just replaced. "
                    "Call fleet.shadow() first."
                )
            table.assign(name, version, None)

        self._publish(change, version)  # Its servers may have failed or scaled to zero.

    def discard_shadow(self, name: str) -> None:
        """Remove the shadow version, if there is one.

        Args:
            name: The name of a deployed verifier.

        Raises:
            InvalidConfig: `name` is not deployed.
        """
        self._publish(lambda table: table.assign(name, table.rollout(name).live, None))

    def remove(self, name: str) -> None:
        """Remove a deployed verifier, or stop keeping the `min_replicas` of a pipeline's model.

        Runs that still need a removed verifier wait until it is deployed again.

        Args:
            name: The name of a deployed verifier, or a model's address as `status` shows it.

        Raises:
            InvalidConfig: The fleet has no such verifier or model.
        """

        def change(table: FleetTable) -> None:
            if models := {one for one in table.required if name in (one.model, one.adapter)}:
                table.required -= models
            elif table.rollouts.pop(name, None) is None:
                kept = {one.adapter or one.model for one in table.kept if one in table.required}
                known = ", ".join(sorted({*table.rollouts, *kept})) or "the fleet has none"
                raise InvalidConfig(
                    f"name must be a deployed verifier or a kept model ({known}), got {name!r}."
                )

        self._publish(change)

    def status(self) -> FleetStatus:
        """Return the state, replicas and queue of each model, and the versions of each verifier."""
        table = self._applications.registry.read()
        verifiers = {name: self._status_of(rollout) for name, rollout in table.rollouts.items()}
        has_models = self._applications.registry.manager() is not None
        models = _run(self._applications.manage("status")) if has_models else {}
        return FleetStatus(tuple(models.values()), verifiers)

    def _status_of(self, rollout: Rollout) -> VerifierStatus:
        shadow = None
        if version := rollout.shadow:
            results = self._applications.registry.results(rollout.id)
            found = tuple(results.disagreements)
            shadow = ShadowStatus(
                version.id, version.identity, disagreements=found, **results.counts
            )
        return VerifierStatus(rollout.live.id, rollout.live.identity, shadow)

    def _publish(
        self, change: Callable[[FleetTable], None], version: Version | None = None
    ) -> None:
        applications = self._applications
        registry = self._applications.registry
        before = registry.read()
        after = registry.read()
        change(after)  # Reject it before any server starts.
        self._check(version.modules if version else ())
        engines = version.engines if version else ()
        old = before.keys - after.keys
        if version and (problem := _run(applications.manage("loading_problem", version.pickled))):
            raise InvalidConfig(problem)

        async def switch() -> None:
            async with ModelStart(applications, engines).replacing(
                old, _replaced_server_keys(before, after)
            ):
                await runtime_threads.run(registry.update, change)

        if engines:
            check_fit(engines)
            _run(switch())
        else:
            registry.update(change)
        time.sleep(REFRESH_S)
        if engines or old:
            _run(applications.manage("retire", list(old)))


def _replaced_server_keys(before: FleetTable, after: FleetTable) -> set[str]:
    """Return the keys of the servers of the live version that a change replaces, if any."""
    return {
        engine.key
        for name, rollout in before.rollouts.items()
        if after.rollout(name).live != rollout.live
        for engine in rollout.live.engines
    }


def use_fleet(settings: FleetSettings) -> Callable[[], None]:
    """Send this process's requests for models to a fleet, until the returned function is called."""
    return join_fleet(partial(FleetMember, Applications(settings, is_direct=not _is_program())))


def require_models(
    settings: FleetSettings, engines: Sequence[EngineSettings], verifiers: Sequence[Verifier] = ()
) -> None:
    """Check that a pipeline's models fit the cluster, and test those that are new to it.

    A model that has to wait for a GPU is not tested, because the runs wait for it instead.

    Args:
        settings: The fleet.
        engines: The models that the pipeline names.
        verifiers: The pipeline's verifiers, which may refer to deployed versions.

    Raises:
        InvalidConfig: The models do not fit together, or one cannot start.
    """
    applications = Applications(settings)
    table = applications.registry.read()
    new = set(engines) - table.required
    # A step that starts a child run must neither time out nor fail while a node is being replaced.
    if _is_program():
        names = table.rollouts.keys() & {name for one in verifiers for name in deployed_names(one)}
        check_fit([*engines, *(one for name in names for one in table.rollout(name).live.engines)])
        if new:
            _run(ModelStart(applications, list(new)).test())
    if new:
        applications.registry.update(lambda table: table.required.update(new))


def _is_program() -> bool:
    return bool(ray.get_runtime_context().worker.mode != ray.WORKER_MODE)


def _run[T](work: Coroutine[Any, Any, T]) -> T:
    """Block until a coroutine ends, even on a running event loop. Ctrl-C cancels it."""
    loop = EventLoopThread("agentraft-fleet")
    try:
        return loop.run(work)
    finally:
        loop.stop()


def serialize_version(given: VerifierLike) -> Version:
    """Serialize a verifier for deployment, or raise `InvalidConfig`."""
    verifier = as_verifier(given)
    if uses_fleet(verifier):
        raise InvalidConfig(
            "verifier must be a Verifier that does not contain a FleetVerifier, got "
            f"{type(verifier).__name__}."
        )
    modules: set[str] = set()
    try:
        data = pickle_with_code(verifier, modules)
    except Exception as error:
        raise InvalidConfig(
            f"The verifier cannot be deployed because pickling it failed: {brief(error)}."
        ) from error
    return Version(
        hashlib.sha256(verifier.identity.encode()).hexdigest()[:8],
        verifier.identity,
        data,
        verifier.engines(),
        tuple(sorted(modules)),
    )
