"""The desired state of a fleet. This module performs no I/O."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterable

import msgspec
from msgspec.structs import replace

from agentraft_ray.actors.fleet.status import Disagreement
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier._engine_settings import EngineSettings, Scaling

__all__ = ["FleetSettings", "FleetTable", "Rollout", "ShadowResults", "Version"]

_MAX_DISAGREEMENTS = 100
# Verdicts that started with a replaced version may still send requests.
_RETIRED = Scaling(min_replicas=0, scale_down_after_s=5.0)


class FleetSettings(msgspec.Struct, frozen=True):
    """The settings that all users of a fleet share.

    Attributes:
        owner: The name of the actor with which the fleet ends.
        engine_cpus: The CPUs that each replica reserves.
    """

    owner: str
    engine_cpus: float


class Version(msgspec.Struct, frozen=True):
    """A version of a deployed verifier.

    `id` is a digest of `identity` and is the same in every process. `modules` are the modules
    that `pickled` imports.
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
        required: The models that pipelines use directly.
        rollouts: The deployed verifiers by name.
        unused: The servers that are being tested or were replaced, by `EngineSettings.key`. They
            scale to zero, so a program that dies during a rollout leaves no GPU reserved.
    """

    revision: int = 0
    required: set[EngineSettings] = set()
    rollouts: dict[str, Rollout] = {}
    unused: dict[str, EngineSettings] = {}

    @property
    def versions(self) -> list[Version]:
        """All live and shadow versions."""
        pairs = ((rollout.live, rollout.shadow) for rollout in self.rollouts.values())
        return [version for pair in pairs for version in pair if version]

    @property
    def users(self) -> dict[str, list[EngineSettings]]:
        """The engine settings that are in use, by the key of the server that they share."""
        users: dict[str, list[EngineSettings]] = {}
        for engine in self.required.union(*(version.engines for version in self.versions)):
            users.setdefault(engine.key, []).append(engine)
        return users

    @property
    def servers(self) -> dict[str, EngineSettings]:
        """The settings of every server, including its scaling rule, by key."""
        return self.unused | {
            key: replace(engines[0].server, scaling=_merged([item.scaling for item in engines]))
            for key, engines in self.users.items()
        }

    def rollout(self, name: str) -> Rollout:
        """Return the versions of a verifier, or raise `InvalidConfig`."""
        if name not in self.rollouts:
            raise InvalidConfig(
                f"No verifier named {name!r} is deployed. Call fleet.deploy() first."
            )
        return self.rollouts[name]

    def assign(self, name: str, live: Version, shadow: Version | None) -> None:
        """Set the versions of a verifier, and retire the servers that are no longer used."""
        for key, engines in self.users.items():
            self.unused[key] = replace(engines[0].server, scaling=_RETIRED)
        self.rollouts[name] = Rollout(live, shadow if shadow and shadow.id != live.id else None)

    def stage(self, engines: Iterable[EngineSettings], keep_s: float) -> None:
        """Add servers that start at their first request, and stop after `keep_s` without one."""
        scaling = Scaling(min_replicas=0, scale_down_after_s=keep_s)
        self.unused |= {engine.key: replace(engine.server, scaling=scaling) for engine in engines}

    def unstage(self, engines: Iterable[EngineSettings]) -> None:
        """Remove the servers of these engines, unless they are in use."""
        for engine in engines:
            self.unused.pop(engine.key, None)


def _merged(rules: Collection[Scaling]) -> Scaling:
    """Merge the scaling settings of verifiers that share a server, favoring more replicas."""
    return Scaling(
        min_replicas=max(rule.min_replicas for rule in rules),
        max_replicas=max(rule.max_replicas for rule in rules),
        target_queue_depth=min(rule.target_queue_depth for rule in rules),
        scale_up_after_s=min(rule.scale_up_after_s for rule in rules),
        scale_down_after_s=max(rule.scale_down_after_s for rule in rules),
    )
