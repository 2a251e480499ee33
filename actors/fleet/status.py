"""The status of a fleet, as `Fleet.status` returns it."""

from typing import Literal

import msgspec

ModelState = Literal["running", "starting", "waiting", "idle", "replaced", "failed"]


class ServerStatus(msgspec.Struct, frozen=True):
    """The vLLM server of one replica.

    Attributes:
        node: The IP address of its node.
        log: The path of its log on that node, in Ray's log folder.
        metrics: Its recent Prometheus metrics by name, such as ``vllm:prefix_cache_hits_total``,
            summed over their labels. A histogram has only its sum and count.
    """

    node: str
    log: str
    metrics: dict[str, float]


class ModelStatus(msgspec.Struct, frozen=True):
    """The servers of one model.

    Attributes:
        model: The model's address.
        adapters: The addresses of the LoRA adapters that share these servers.
        gpus: The GPUs of each replica.
        application: The name of its application in Ray Serve.
        replicas: The number of replicas that are "waiting" for a GPU or node, "starting", "running"
            or "stopping".
        message: The reason why a replica is waiting, or why the model cannot respond.
        state: "running" if a replica responds, "starting" or "waiting" until then, "idle" if
            nothing uses the model, "replaced" if it has given its GPUs to a newer version, and
            "failed" if it cannot start.
        queue: The number of waiting and running requests of all processes.
        servers: The log and metrics of each replica.
    """

    model: str
    adapters: tuple[str, ...]
    gpus: float
    application: str
    replicas: dict[str, int]
    message: str
    state: ModelState
    queue: int
    servers: tuple[ServerStatus, ...]


class Disagreement(msgspec.Struct, frozen=True):
    """An output on which a verifier's live version and trial (shadow) version disagreed.

    Attributes:
        task_id: The id of the task, which is the run id unless another one was given.
        step: The name of the step.
        attempt: The number of the attempt.
        live_passed: Whether the live version passed the output.
        error_type: The `ErrorType` with which the other version rejected it.
    """

    task_id: str
    step: str
    attempt: int
    live_passed: bool
    error_type: str = ""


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
        disagreements: Up to 100 recent disagreements.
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
        models: The models that were needed within the last hour.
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
    replicas = ", ".join(f"{count} {state}" for state, count in model.replicas.items())
    return [
        f"model {model.model}: {model.state}",
        f"  replicas: {replicas or 'none'} ({model.gpus:g} GPUs each), queue: {model.queue}",
        *(f"  adapter {adapter}" for adapter in model.adapters),
        *(f"  log on {server.node}: {server.log}" for server in model.servers),
        *(f"  {line}" for line in model.message.splitlines()),
    ]
