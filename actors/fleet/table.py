"""The desired state of a fleet. This module performs no I/O."""

import secrets
from collections.abc import Iterable

import msgspec

from agentraft_ray._serving.settings import EngineSettings
from agentraft_ray.actors.fleet.status import Disagreement
from agentraft_ray.errors import InvalidConfig

_MAX_DISAGREEMENTS = 100


class FleetSettings(msgspec.Struct, frozen=True):
    """The settings that all users of a fleet share.

    Attributes:
        owner: The name of the actor with which the fleet ends.
        engine_cpus: The CPUs that each replica reserves.
        idle_s: How long a model keeps its replicas after its last request.
    """

    owner: str
    engine_cpus: float
    idle_s: float = 60.0


class Version(msgspec.Struct, frozen=True):
    """A version of a deployed verifier.

    `id` is a digest of `identity` and is the same in every process. `modules` are the modules
    that `pickle_with_code` imports.
    """

    id: str
    identity: str
    pickled: bytes
    engines: tuple[EngineSettings, ...]
    modules: tuple[str, ...] = ()


class Rollout(msgspec.Struct, frozen=True):
    """The versions of a deployed verifier. `id` identifies the comparison of this pair."""

    live: Version
    shadow: Version | None = None
    id: str = msgspec.field(default_factory=lambda: secrets.token_hex(8))


class ShadowResults(msgspec.Struct):
    """The comparisons of a rollout. The keys of `counts` are field names of `ShadowStatus`."""

    counts: dict[str, int] = {}
    disagreements: list[Disagreement] = []

    def add(self, counts: dict[str, int], disagreements: Iterable[Disagreement]) -> None:
        """Add further comparisons, and keep the latest disagreements."""
        for outcome, count in counts.items():
            self.counts[outcome] = self.counts.get(outcome, 0) + count
        self.disagreements = [*self.disagreements, *disagreements][-_MAX_DISAGREEMENTS:]


class FleetTable(msgspec.Struct):
    """The models and deployed verifiers of a fleet.

    Attributes:
        revision: Increases with every change.
        required: The models of the pipelines that have been wrapped.
        rollouts: The deployed verifiers by name.
    """

    revision: int = 0
    required: set[EngineSettings] = set()
    rollouts: dict[str, Rollout] = {}

    @property
    def versions(self) -> list[Version]:
        """All live and shadow versions."""
        pairs = ((rollout.live, rollout.shadow) for rollout in self.rollouts.values())
        return [version for pair in pairs for version in pair if version]

    @property
    def kept(self) -> list[EngineSettings]:
        """The models that keep their replicas without load."""
        deployed = [engine for version in self.versions for engine in version.engines]
        return [
            *(engine for engine in self.required if engine.scaling.min_replicas),
            *(engine for engine in deployed if engine.scaling.min_replicas != 0),
        ]

    @property
    def keys(self) -> set[str]:
        """The keys of the servers that are kept or belong to a deployed verifier."""
        deployed = [engine for version in self.versions for engine in version.engines]
        return {engine.key for engine in self.kept + deployed}

    def rollout(self, name: str) -> Rollout:
        """Return the versions of a verifier, or raise `InvalidConfig`."""
        if name not in self.rollouts:
            raise InvalidConfig(
                f"No verifier named {name!r} is deployed. Call fleet.deploy() first."
            )
        return self.rollouts[name]

    def assign(self, name: str, live: Version, shadow: Version | None) -> None:
        """Set the versions of a verifier."""
        self.rollouts[name] = Rollout(live, shadow if shadow and shadow.id != live.id else None)
