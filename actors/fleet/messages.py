"""Messages between the fleet controller, verifier actors and engine actors."""

from __future__ import annotations

import hashlib
from typing import Literal, NamedTuple

import msgspec

from agentraft_ray.actors.fleet.status import Disagreement, FleetStatus
from agentraft_ray.taxonomy import VerifierFault
from agentraft_ray.verifier._engine_settings import EngineSettings, Input, Scores

__all__ = [
    "MAX_DISAGREEMENTS",
    "CommandReply",
    "FleetCommand",
    "FleetReport",
    "FleetTable",
    "FleetUpdate",
    "Route",
    "ScoreReply",
    "ScoreRequest",
    "ShadowResults",
    "Version",
    "VersionRef",
]

MAX_DISAGREEMENTS = 100


class ScoreRequest(msgspec.Struct, frozen=True):
    """A request to score inputs on a model replica. `settings` selects the adapter."""

    settings: EngineSettings
    inputs: list[Input]


class ScoreReply(msgspec.Struct, frozen=True):
    """A replica's response: scores, a fault, or neither if it declined the request."""

    scores: Scores | None = None
    fault: VerifierFault | None = None


class Route(msgspec.Struct, frozen=True):
    """The names of a model's ready replicas.

    `fault` is set if no replica is ready and one has failed to start.
    """

    replicas: tuple[str, ...] = ()
    fault: VerifierFault | None = None


class VersionRef(NamedTuple):
    """The key of a pickled verifier.

    The digest is needed because verifiers with the same id can still differ, for example in their
    GPU share.
    """

    id: str
    digest: str


class Version(msgspec.Struct, frozen=True):
    """A version of a deployed verifier.

    `id` is a digest of `identity` and is the same in every process.
    """

    id: str
    identity: str
    pickled: bytes
    engines: tuple[EngineSettings, ...]

    @property
    def ref(self) -> VersionRef:
        """The key of this version in the `FleetTable`."""
        return VersionRef(self.id, hashlib.sha256(self.pickled).hexdigest())


class FleetTable(msgspec.Struct, frozen=True):
    """The state that the controller distributes to verifier actors.

    Attributes:
        revision: Increases with every change.
        routes: The ready replicas of each model server, by `EngineSettings.key`.
        versions: The pickled verifier of each version, including versions that are about to be
            used.
        live: The version whose verdicts are used, by verifier name.
        shadows: The trial version whose verdicts are only compared, by verifier name.
    """

    revision: int = 0
    routes: dict[str, Route] = {}
    versions: dict[VersionRef, bytes] = {}
    live: dict[str, VersionRef] = {}
    shadows: dict[str, VersionRef] = {}


class FleetCommand(msgspec.Struct, frozen=True):
    """A serialized call to a `Fleet` method."""

    action: Literal["deploy", "shadow", "promote", "discard_shadow", "status"]
    name: str = ""
    version: Version | None = None


class CommandReply(msgspec.Struct, frozen=True):
    """The fleet status after a command, with the error message if the command failed."""

    status: FleetStatus
    error: str = ""


class ShadowResults(msgspec.Struct):
    """The results of comparing a verifier's trial (shadow) version with its live version.

    The keys of `counts` are field names of `ShadowStatus`.
    """

    name: str
    live: str
    shadow: str
    counts: dict[str, int] = {}
    disagreements: list[Disagreement] = []

    def add(self, counts: dict[str, int], disagreements: list[Disagreement]) -> None:
        """Add further comparisons, and keep the latest disagreements."""
        for outcome, count in counts.items():
            self.counts[outcome] = self.counts.get(outcome, 0) + count
        if disagreements:
            self.disagreements = [*self.disagreements, *disagreements][-MAX_DISAGREEMENTS:]


class FleetUpdate(msgspec.Struct, frozen=True):
    """The controller's periodic update to a verifier actor.

    `table` is None if it has not changed, and `replies` is keyed by command id.
    """

    table: FleetTable | None
    replies: dict[str, CommandReply]


class FleetReport(msgspec.Struct, frozen=True):
    """A verifier actor's response to a `FleetUpdate`.

    Attributes:
        revision: The revision of the actor's `FleetTable`.
        required: The models of the pipelines that it has loaded.
        queue_depths: The mean number of waiting and running requests for each model since the
            previous report.
        loaded: The versions that it has tried to load, each with its error or "".
        shadow_results: The comparisons since the previous report.
        commands: New commands from programs that joined the cluster, by id.
    """

    revision: int
    required: list[EngineSettings]
    queue_depths: list[tuple[EngineSettings, float]]
    loaded: dict[VersionRef, str]
    shadow_results: list[ShadowResults]
    commands: dict[str, FleetCommand]
