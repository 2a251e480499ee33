"""A verifier whose version is chosen on the cluster, and can change while runs are in progress."""

import re
from dataclasses import replace
from typing import Protocol, runtime_checkable

from agentraft_ray._providers.connections import current_verdict_scope
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerificationResult, VerifierFault
from agentraft_ray.verifier._base import Verifier, VerifyInput, nonblocking, settable
from agentraft_ray.verifier._calling import ask

_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_IN_IDENTITY = re.compile(r"(?:^|[(\[= ]|step:)fleet:([A-Za-z0-9_.-]*)")


def deployed_names(verifier: Verifier) -> list[str]:
    """Return the names of the deployed verifiers that `verifier` refers to."""
    return _IN_IDENTITY.findall(verifier.identity)


def uses_fleet(verifier: Verifier) -> bool:
    """Return whether `verifier` is or contains a `FleetVerifier`.

    The verdicts of such a verifier can change while its identity stays the same.
    """
    return bool(deployed_names(verifier))


@runtime_checkable
class DeployedVerifiers(Protocol):
    """The interface through which a process uses the cluster's deployed verifiers."""

    async def live_version(self, name: str) -> tuple[str, Verifier] | VerifierFault:
        """Return the id and verifier of the version of `name` that is in use, or a fault."""

    def shadow(
        self, name: str, live: str, request: VerifyInput, verdict: VerificationResult
    ) -> None:
        """Run the candidate (shadow) version, if any, in the background and compare verdicts."""


class FleetVerifier(Verifier):
    """The live version of a verifier that was deployed with `cluster.fleet.deploy`.

    The pipeline's fingerprint contains only the name, so runs continue when the version changes.
    The verdict in the run's log names the version that gave it:
    ``fleet:<name>:<version id>:<name of the verifier>``.

    It works in the cluster's actors, and in a program that has the cluster open. Anywhere else, it
    returns a fault.

    Args:
        name: The name under which the verifier is deployed.

    Raises:
        InvalidConfig: The name is invalid.
    """

    def __init__(self, name: str) -> None:
        if not _NAME.fullmatch(name):
            raise InvalidConfig(
                f"name must be 1 to 64 letters, digits, dots, hyphens or underscores, got {name!r}."
            )
        self._deployed_name = name

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts: ``fleet:<deployed name>``."""
        return f"fleet:{self._deployed_name}"

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        found = await self._live_version()
        if isinstance(found, VerifierFault):
            return VerificationResult.fault(found.message, failure=found, verifier=self.name)
        version, verifier = found
        verdict = await ask(verifier, request)
        current_verdict_scope().connections.engines.shadow(
            self._deployed_name, version, request, verdict
        )
        return self._from_version(verdict, version)

    async def second_opinion(
        self, request: VerifyInput, previous: str
    ) -> VerificationResult | None:
        found = await self._live_version()
        if isinstance(found, VerifierFault):
            return None
        version, verifier = found
        if previous.startswith(f"{self.name}:"):
            previous = previous.split(":", 3)[-1]
        verdict = await verifier.second_opinion(request, previous)
        return verdict and self._from_version(
            verdict.by(verdict.verifier or verifier.name), version
        )

    def _from_version(self, verdict: VerificationResult, version: str) -> VerificationResult:
        deployed = f"{self.name}:{version}"
        return replace(verdict, verifier=f"{deployed}:{verdict.verifier}", fleet=(deployed,))

    async def _live_version(self) -> tuple[str, Verifier] | VerifierFault:
        fleet = current_verdict_scope().connections.engines
        if not isinstance(fleet, DeployedVerifiers):
            message = (
                f"{self.name} must run on a cluster. Pass cluster= to wrap(), or use "
                "the deployed verifier directly."
            )
            return VerifierFault(FaultKind.UNAVAILABLE, message, self.name)
        return await fleet.live_version(self._deployed_name)
