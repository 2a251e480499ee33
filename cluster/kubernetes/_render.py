"""Pure functions from the custom resources to the Kubernetes objects that implement them.

The operator and `agentraft kubernetes render` both use these functions. The objects have no owner
references; the operator adds them. Secrets are random, and come from `_render_secrets`.
"""

from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Any

from agentraft_ray.cluster.kubernetes._job_protocol import (
    FINAL_EXIT_CODE,
    TERMINATION_GRACE_S,
    ScheduledBatch,
    batch_name,
    cancel_command,
    job_command,
)
from agentraft_ray.cluster.kubernetes._objects import (
    BATCH_LABEL,
    Manifest,
    Variables,
    agentraft_pod,
    dashboard_url,
    literal,
    manifest,
    present,
    ray_token_key,
    selector_of,
)
from agentraft_ray.cluster.kubernetes._render_network import render_network_policies
from agentraft_ray.cluster.kubernetes._render_ray import render_api, render_ray_cluster
from agentraft_ray.cluster.kubernetes._render_stores import render_gcs_store, render_log_store
from agentraft_ray.cluster.kubernetes._resources import AgentRaftBatch, AgentRaftCluster, BatchSpec
from agentraft_ray.errors import InvalidConfig


def render_components(cluster: AgentRaftCluster) -> dict[str, list[Manifest]]:
    """Return the objects of a cluster by component, in the order in which to apply them."""
    components = {
        "network-policy": render_network_policies(cluster),
        "log-store": render_log_store(cluster),
        "gcs-store": render_gcs_store(cluster),
        "ray-cluster": render_ray_cluster(cluster),
        "ray-service": render_api(cluster),
    }
    return present(**components)


def render_cluster(cluster: AgentRaftCluster) -> list[Manifest]:
    """Return all objects of a cluster except its Secrets."""
    return [item for items in render_components(cluster).values() for item in items]


def render_batch(batch: AgentRaftBatch, cluster: AgentRaftCluster) -> list[Manifest]:
    """Return the Job of a batch, or its CronJob if it has a schedule.

    A RayJob is not used, because KubeRay does not resubmit one to an existing cluster after the
    head is lost.

    Raises:
        InvalidConfig: The output would be lost with the head pod, or shared by several batches.
    """
    spec = batch.spec
    if spec.output is not None and not cluster.spec.is_durable(spec.output):
        raise InvalidConfig(
            "output must be an s3:// URL or a path in a writable volume of AgentRaftCluster "
            f"{cluster.name!r}, got {spec.output!r}."
        )
    is_directory = spec.output and (
        spec.output.endswith("/") or not PurePosixPath(spec.output).suffix
    )
    if spec.schedule and is_directory and "{batch}" not in str(spec.output):
        raise InvalidConfig(
            f"The output directory of a scheduled batch must contain {{batch}}, got "
            f"{spec.output!r}. An execution does not replace the files of an earlier one."
        )
    labels = selector_of(cluster, "batch") | {BATCH_LABEL: batch.name}
    failure_rules = [
        {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [FINAL_EXIT_CODE]}},
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
    ]
    job = {
        "backoffLimit": spec.backoff_limit,
        "podFailurePolicy": {"rules": failure_rules},
        "template": {"metadata": {"labels": labels}, "spec": _batch_pod(batch, cluster)},
    }
    if spec.schedule is None:
        kind = "Job"
        body = job | {"suspend": spec.suspend}
    else:
        kind = "CronJob"
        body = {
            **present(schedule=spec.schedule, timeZone=spec.time_zone),
            "suspend": spec.suspend,
            "concurrencyPolicy": "Forbid",
            "jobTemplate": {"metadata": {"labels": labels}, "spec": job},
        }
    rendered = manifest(cluster, "batch/v1", kind, batch.name, "batch", spec=body)
    rendered["metadata"]["labels"] |= labels
    return [rendered]


def render_cancel_job(
    batch: AgentRaftBatch,
    cluster: AgentRaftCluster,
    names: Sequence[str],
    *,
    created_at: int,
    suffix: str,
) -> Manifest:
    """Return a Job that cancels the executions of a batch.

    Args:
        batch: The deleted resource.
        cluster: Its cluster.
        names: The names of the stored batches to cancel. For a schedule, the Job also finds older
            batches itself.
        created_at: The Unix time at which the resource was created.
        suffix: Makes the name of the Job unique.
    """
    pod = _batch_pod(batch, cluster)
    schedule = ScheduledBatch(batch.name, created_at) if batch.spec.schedule else None
    command = cancel_command(names=names, ray_url=dashboard_url(cluster), schedule=schedule)
    pod["containers"][0]["command"] = command
    spec = {
        "activeDeadlineSeconds": 900,
        "ttlSecondsAfterFinished": 3600,
        "template": {"metadata": {"labels": selector_of(cluster, "batch")}, "spec": pod},
    }
    name = f"{batch.name[:38]}-cancel-{suffix}"
    return manifest(cluster, "batch/v1", "Job", name, "batch", spec=spec)


def _batch_pod(batch: AgentRaftBatch, cluster: AgentRaftCluster) -> dict[str, Any]:
    is_scheduled = batch.spec.schedule is not None
    may_repeat = "repeated_effects" in (batch.spec.allow or ())
    # Both names stay the same when the Job is retried, so that a retry continues the batch.
    name = "$(JOB_NAME)" if is_scheduled else batch_name(batch.name, batch.metadata.uid)
    variables: Variables = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": ray_token_key(cluster)}
    pod = agentraft_pod(cluster, variables, "100m", "512Mi")
    container = pod["containers"][0]
    container["name"] = "batch"
    container["command"] = job_command(
        name=name,
        ray_url=dashboard_url(cluster),
        arguments=_arguments(batch.spec, name),
        wait_for_decisions=not is_scheduled,
        stop_after_effects_of=batch.name if is_scheduled and not may_repeat else "",
    )
    job_name = {"fieldRef": {"fieldPath": "metadata.labels['batch.kubernetes.io/job-name']"}}
    container["env"].append({"name": "JOB_NAME", "valueFrom": job_name})
    return pod | {"restartPolicy": "Never", "terminationGracePeriodSeconds": TERMINATION_GRACE_S}


def _arguments(spec: BatchSpec, name: str) -> list[str]:
    """Return the arguments of `agentraft batch run`."""
    budget = spec.budget.model_dump(exclude_none=True) if spec.budget else {}
    options = {
        "verifier": spec.verifier,
        "id-column": spec.id_column,
        "goal": spec.goal,
        "concurrency": spec.max_concurrency,
        "max-failure-rate": spec.max_failure_rate,
    }
    arguments = [spec.pipeline, spec.input]
    arguments += [f"--{option}={value}" for option, value in present(**options).items()]
    arguments += [f"--column={column}" for column in spec.columns or ()]
    arguments += [f"--budget={limit}={value}" for limit, value in budget.items()]
    arguments += [f"--allow={risk}" for risk in spec.allow or ()]
    arguments = [literal(argument) for argument in arguments]
    if spec.output is not None:
        arguments.append(f"--output={literal(spec.output).replace('{batch}', name)}")
    if spec.overwrite:
        arguments.append("--overwrite")
    return arguments
