"""The status of a fleet, as `Fleet.status` returns it."""

from __future__ import annotations

from typing import Literal

import msgspec

__all__ = [
    "Disagreement",
    "FleetStatus",
    "ModelStatus",
    "ReplicaState",
    "ReplicaStatus",
    "ShadowStatus",
    "VerifierStatus",
]

ReplicaState = Literal["starting", "ready", "failed", "draining"]


class ReplicaStatus(msgspec.Struct, frozen=True):
    """The status of one vLLM server.

    Attributes:
        name: The name of its actor.
        state: The lifecycle state. "starting" includes waiting for a GPU, and a "failed" replica
            tries to start again after a delay.
        running: The number of open requests.
        restarts: How often the server has exited or failed to start in this actor.
        error: The reason for the state "failed".
    """

    name: str
    state: ReplicaState
    running: int
    restarts: int
    error: str


class ModelStatus(msgspec.Struct, frozen=True):
    """The servers of one model.

    Attributes:
        model: The model's directory or hub id.
        adapters: The directories of the LoRA adapters that share these servers.
        gpus: The GPUs of each replica.
        queue_depth: The number of waiting and running requests in the cluster, averaged over about
            a second.
        target_replicas: The number of replicas that the queue depth requires.
        replicas: The replicas that exist.
    """

    model: str
    adapters: tuple[str, ...]
    gpus: float
    queue_depth: float
    target_replicas: int
    replicas: tuple[ReplicaStatus, ...]


class Disagreement(msgspec.Struct, frozen=True):
    """An output on which a verifier's live version and trial (shadow) version disagreed.

    Attributes:
        task_id: The id of the task, which is the run id unless another one was given.
        step: The name of the step.
        attempt: The number of the attempt.
        live_passed: Whether the live version passed the output.
        reasoning: The reasoning of the version that rejected it.
    """

    task_id: str
    step: str
    attempt: int
    live_passed: bool
    reasoning: str


class ShadowStatus(msgspec.Struct, frozen=True):
    """A comparison of a verifier's trial (shadow) version with its live version.

    The shadow version's verdicts do not affect runs. The counts restart when either version
    changes.

    Attributes:
        version: The id of the shadow version.
        identity: Its name and settings.
        agreed: Outputs that both versions passed or both rejected.
        newly_rejected: Outputs that only the shadow version rejected.
        newly_passed: Outputs that only the shadow version passed.
        undecided: Outputs on which the shadow version abstained or failed.
        skipped: Outputs that it did not see because it was busy.
        disagreements: The latest 100 disagreements.
    """

    version: str
    identity: str
    agreed: int = 0
    newly_rejected: int = 0
    newly_passed: int = 0
    undecided: int = 0
    skipped: int = 0
    disagreements: tuple[Disagreement, ...] = ()

    @property
    def compared(self) -> int:
        """The number of outputs for which both versions returned a verdict."""
        return self.agreed + self.newly_rejected + self.newly_passed


class VerifierStatus(msgspec.Struct, frozen=True):
    """A deployed verifier.

    Attributes:
        version: The id of the live version, as it appears in the verdicts in a run's log.
        identity: Its name and settings.
        shadow: The shadow version, if any.
    """

    version: str
    identity: str
    shadow: ShadowStatus | None


class FleetStatus(msgspec.Struct, frozen=True):
    """The models and deployed verifiers of a cluster. `str` gives a summary.

    Attributes:
        models: The models that have or need servers.
        verifiers: The deployed verifiers by name.
    """

    models: tuple[ModelStatus, ...]
    verifiers: dict[str, VerifierStatus]

    def __str__(self) -> str:
        lines = [
            line
            for name, verifier in self.verifiers.items()
            for line in _verifier_lines(name, verifier)
        ]
        lines += [line for model in self.models for line in _model_lines(model)]
        return "\n".join(lines) or "no models and no deployed verifiers"


def _verifier_lines(name: str, verifier: VerifierStatus) -> list[str]:
    lines = [f"verifier {name}", f"  live    {verifier.version}  {verifier.identity}"]
    if shadow := verifier.shadow:
        lines.append(f"  shadow  {shadow.version}  {shadow.identity}")
        lines.append(
            f"          {shadow.agreed} of {shadow.compared} agreed, {shadow.newly_rejected} "
            f"newly rejected, {shadow.newly_passed} newly passed, {shadow.undecided} undecided, "
            f"{shadow.skipped} skipped"
        )
    return lines


def _model_lines(model: ModelStatus) -> list[str]:
    ready = sum(replica.state == "ready" for replica in model.replicas)
    summary = (
        f"{ready} of {model.target_replicas} replicas ready, {model.gpus:g} GPUs each, queue "
        f"depth {model.queue_depth:.1f}"
    )
    return [
        f"model {model.model}: {summary}",
        *(f"  adapter {adapter}" for adapter in model.adapters),
        *(
            (
                f"  {entry.name}  {entry.state}  {entry.running} running, {entry.restarts} "
                f"restarts  {entry.error}"
            ).rstrip()
            for entry in model.replicas
        ),
    ]
