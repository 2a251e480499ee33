"""The `Fleet` class, available as `cluster.fleet`."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Callable, Sequence
from typing import Any

import ray
from ray.exceptions import RayError

from agentraft_ray._util.tracebacks import brief
from agentraft_ray.actors.definitions import pickled
from agentraft_ray.actors.fleet.applications import Applications
from agentraft_ray.actors.fleet.member import REFRESH_S, FleetMember, load_verifier
from agentraft_ray.actors.fleet.status import FleetStatus, ShadowStatus, VerifierStatus
from agentraft_ray.actors.fleet.table import FleetSettings, FleetTable, Rollout, Version
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.taxonomy import VerifierFault
from agentraft_ray.verifier._engine_settings import EngineSettings
from agentraft_ray.verifier._fleet import FleetVerifier, uses_fleet
from agentraft_ray.verifier.composite import as_verifier
from agentraft_ray.verifier.vllm._server import probe_inputs

__all__ = ["Fleet", "FleetStatus", "require_models", "version_of"]


class Fleet:
    """The model servers and deployed verifiers of a cluster.

    Every program that uses the cluster can access it as `cluster.fleet`. All methods block until
    the change applies to every new verdict. If a method raises `InvalidConfig`, nothing has
    changed. Deployed verifiers survive the restart of any actor, and end with the deployment.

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

        Runs in progress switch to the new version.

        Args:
            name: The name that pipelines refer to.
            verifier: Any verifier. Its `identity` distinguishes it from other versions.

        Returns:
            The verifier to use in pipelines. It equals ``FleetVerifier(name)``.

        Raises:
            InvalidConfig: The verifier cannot be loaded on the cluster, or one of its models cannot
                start.
        """
        reference, version = FleetVerifier(name), version_of(verifier)

        def change(table: FleetTable) -> None:
            rollout = table.rollouts.get(name)
            table.assign(name, version, rollout.shadow if rollout else None)

        self._publish(change, version)
        return reference

    def shadow(self, name: str, verifier: VerifierLike) -> None:
        """Start a new version in shadow mode, replacing any earlier shadow version.

        The shadow version verifies outputs after the live version has decided. Runs never wait for
        it, and `status` compares the two versions.

        Args:
            name: The name of a deployed verifier.
            verifier: The candidate version.

        Raises:
            InvalidConfig: `name` is not deployed, or the verifier is the live version or cannot
                start.
        """
        version = version_of(verifier)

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

        Servers that only the old version used finish their requests and are then stopped.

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

    def status(self) -> FleetStatus:
        """Return the replicas of each model, and the versions of each verifier."""
        table = self._applications.registry.read()
        verifiers = {name: self._status_of(rollout) for name, rollout in table.rollouts.items()}
        return FleetStatus(self._applications.status(table), verifiers)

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
        change(self._applications.registry.read())  # Reject it before any server starts.
        self._check(version.modules if version else ())
        if version is not None:
            _prepare(self._applications, version.engines, version.pickled)
        self._applications.update(change)
        time.sleep(REFRESH_S)


def require_models(settings: FleetSettings, engines: Sequence[EngineSettings]) -> None:
    """Start a pipeline's models, and wait until one replica of each works.

    Raises:
        InvalidConfig: A model cannot start.
    """
    applications = Applications(settings)
    if new := set(engines) - applications.registry.read().required:
        _prepare(applications, list(new))
        applications.update(lambda table: table.required.update(new))


def _prepare(
    applications: Applications, engines: Sequence[EngineSettings], verifier: bytes = b""
) -> None:
    """Test models and a pickled verifier on the cluster, or raise `InvalidConfig`."""
    # Servers on one GPU start one at a time.
    timeout_s = sum(engine.startup_timeout_s for engine in engines)
    applications.update(lambda table: table.stage(engines, timeout_s))
    # In this process, a handle of Ray Serve would reconnect to Ray after `ray.shutdown()`.
    tester: Any = ray.remote(num_cpus=0)(_Tester).remote()
    try:
        problem = ray.get(
            tester.find_problem.remote(applications.settings, engines, verifier, timeout_s)
        )
    except RayError as error:
        problem = f"The verifier could not be tested on the cluster: {brief(error)}"
    finally:
        ray.kill(tester)
    if problem:
        applications.update(lambda table: table.unstage(engines))
        raise InvalidConfig(problem)


def _find_problem(
    settings: FleetSettings, engines: Sequence[EngineSettings], verifier: bytes, timeout_s: float
) -> str:
    if verifier and isinstance(problem := load_verifier(verifier), str):
        return problem
    member = FleetMember(Applications(settings))

    async def probe(engine: EngineSettings) -> str:
        try:
            result = await asyncio.wait_for(member.score(engine, probe_inputs(engine)), timeout_s)
        except TimeoutError:
            return (
                f"no server for {engine.model} was ready within {timeout_s:g} s. If `ray status` "
                "shows a pending request, add a node or lower gpus=. Otherwise, raise "
                "startup_timeout_s."
            )
        return result.message if isinstance(result, VerifierFault) else ""

    async def probe_all() -> str:
        return " ".join(filter(None, await asyncio.gather(*map(probe, engines))))

    return asyncio.run(probe_all())


def version_of(given: VerifierLike) -> Version:
    """Serialize a verifier for deployment, or raise `InvalidConfig`."""
    verifier = as_verifier(given)
    if uses_fleet(verifier):
        raise InvalidConfig(
            "verifier must be a Verifier that does not contain a FleetVerifier, got "
            f"{type(verifier).__name__}."
        )
    modules: set[str] = set()
    try:
        data = pickled(verifier, modules)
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


class _Tester:
    """An actor for one test, which can be killed together with Ray Serve's threads."""

    find_problem = staticmethod(_find_problem)
