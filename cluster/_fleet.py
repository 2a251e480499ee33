"""The `Fleet` class, available as `cluster.fleet`."""

from __future__ import annotations

import hashlib
from collections.abc import Callable

from agentraft_ray._util.tracebacks import brief
from agentraft_ray.actors.definitions import pickled
from agentraft_ray.actors.fleet.messages import CommandReply, FleetCommand, Version
from agentraft_ray.actors.fleet.status import FleetStatus
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier._fleet import FleetVerifier, uses_fleet
from agentraft_ray.verifier.base import Verifier

__all__ = ["Fleet", "FleetStatus", "version_of"]


class Fleet:
    """The model servers and deployed verifiers of a cluster.

    Every program that uses the cluster can access it as `cluster.fleet`. All methods block until
    the verifier actors have applied the change. If a method raises `InvalidConfig`, nothing has
    changed. Deployed verifiers last only as long as the cluster, so deploy them again after a
    restart.
    """

    def __init__(self, execute: Callable[[FleetCommand], CommandReply]) -> None:
        self._execute = execute

    def deploy(self, name: str, verifier: Verifier) -> FleetVerifier:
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
        reference = FleetVerifier(name)
        self._send(FleetCommand("deploy", name, version_of(verifier)))
        return reference

    def shadow(self, name: str, verifier: Verifier) -> None:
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
        self._send(FleetCommand("shadow", name, version_of(verifier)))

    def promote(self, name: str) -> None:
        """Make the shadow version the live version.

        Servers that only the old version used finish their requests and are then stopped.

        Args:
            name: The name of a deployed verifier.

        Raises:
            InvalidConfig: `name` has no shadow version, or one of its models cannot start.
        """
        self._send(FleetCommand("promote", name))

    def discard_shadow(self, name: str) -> None:
        """Remove the shadow version, if there is one.

        Args:
            name: The name of a deployed verifier.

        Raises:
            InvalidConfig: `name` is not deployed.
        """
        self._send(FleetCommand("discard_shadow", name))

    def status(self) -> FleetStatus:
        """Return the replicas and load of each model, and the versions of each verifier."""
        return self._send(FleetCommand("status"))

    def _send(self, command: FleetCommand) -> FleetStatus:
        reply = self._execute(command)
        if reply.error:
            raise InvalidConfig(reply.error)
        return reply.status


def version_of(verifier: Verifier) -> Version:
    """Serialize a verifier for deployment, or raise `InvalidConfig`."""
    if not isinstance(verifier, Verifier) or uses_fleet(verifier):
        raise InvalidConfig(
            "verifier must be a Verifier that does not contain a FleetVerifier, got "
            f"{type(verifier).__name__}."
        )
    try:
        data = pickled(verifier)
    except Exception as error:
        raise InvalidConfig(
            f"The verifier cannot be deployed because pickling it failed: {brief(error)}."
        ) from error
    return Version(
        hashlib.sha256(verifier.identity.encode()).hexdigest()[:8],
        verifier.identity,
        data,
        verifier.engines(),
    )
