"""The controller of `AgentRaftCluster`."""

from collections.abc import Iterator

from agentraft_ray.cluster.kubernetes._api_server import ApiError
from agentraft_ray.cluster.kubernetes._objects import Manifest
from agentraft_ray.cluster.kubernetes._reconciler import (
    Reconciler,
    ResourceState,
    condition_of,
    has_finalizer,
    is_deleted,
    is_true,
)
from agentraft_ray.cluster.kubernetes._render import render_cluster
from agentraft_ray.cluster.kubernetes._render_secrets import generate_secrets
from agentraft_ray.cluster.kubernetes._resources import AgentRaftCluster
from agentraft_ray.errors import InvalidConfig

_APPLIED_REASONS = ("Ready", "Progressing", "PodsRejected")


async def reconcile_cluster(reconciler: Reconciler, resource: Manifest) -> None:
    """Apply a cluster's objects and report their readiness, or clean up a deleted cluster."""
    if is_deleted(resource):
        await _finalize(reconciler, resource)
        return
    await reconciler.set_finalizer(resource, is_set=True)
    cluster = AgentRaftCluster.parse(resource)
    desired = render_cluster(cluster)
    await _require_kuberay(reconciler)
    if not _has_secrets(resource):
        await _create_secrets(reconciler, cluster)
    live = [await reconciler.ensure(item, resource) for item in desired]
    if cluster.spec.api is None:
        for service in await reconciler.list_owned("RayService", resource):
            await reconciler.api.delete(service)
    state = ResourceState("Ready", "The stores and Ray are running.")
    if unready := [pair for pair in zip(desired, live, strict=True) if not _is_ready(pair[1])]:
        names = ", ".join(f"{item['kind']} {item['metadata']['name']}" for item, _ in unready)
        templates = [template for item, _ in unready for template in _pod_templates(item)]
        refusal = await reconciler.pod_refusal(cluster.namespace, templates)
        state = refusal or ResourceState("Progressing", f"Waiting for {names}.")
    await set_cluster_state(reconciler, resource, state)


async def set_cluster_state(
    reconciler: Reconciler, resource: Manifest, state: ResourceState
) -> None:
    """Write the `Ready` condition to the status of an `AgentRaftCluster`."""
    await reconciler.set_status(resource, state, {"Ready": state.reason == "Ready"})


async def _require_kuberay(reconciler: Reconciler) -> None:
    try:
        await reconciler.list_objects("RayCluster")
    except ApiError as error:
        if error.status_code == 404:
            raise InvalidConfig(
                "The Kubernetes cluster has no RayCluster resource type. Install KubeRay."
            ) from None
        raise


def _has_secrets(resource: Manifest) -> bool:
    """Return whether the Secrets for the cluster's current spec have already been created.

    The operator is not allowed to read Secrets, so this is inferred from the cluster's status.
    """
    ready = condition_of(resource, "Ready")
    is_current: bool = ready.get("observedGeneration") == resource["metadata"]["generation"]
    return is_current and ready["reason"] in _APPLIED_REASONS


async def _create_secrets(reconciler: Reconciler, cluster: AgentRaftCluster) -> None:
    for secret in generate_secrets(cluster):
        try:
            await reconciler.api.create(secret)
        except ApiError as error:
            if error.status_code != 409:  # an existing Secret is never replaced
                raise


def _is_ready(item: Manifest) -> bool:
    match item["kind"]:
        case "StatefulSet":
            status = item.get("status", {})
            is_current = status.get("observedGeneration") == item["metadata"]["generation"]
            return bool(is_current and status.get("readyReplicas"))
        case "RayCluster":
            return is_true(item, "RayClusterProvisioned") and is_true(item, "HeadPodReady")
        case "RayService":
            return is_true(item, "Ready")
    return True


def _pod_templates(item: Manifest) -> Iterator[Manifest]:
    spec = item["spec"]
    if item["kind"] == "StatefulSet":
        pod = spec["template"]["spec"]
        claims = [
            {"name": name, "persistentVolumeClaim": {"claimName": name}}
            for name in (claim["metadata"]["name"] for claim in spec["volumeClaimTemplates"])
        ]
        yield spec["template"] | {"spec": pod | {"volumes": pod["volumes"] + claims}}
    else:
        spec = spec.get("rayClusterConfig", spec)
        yield from (one["template"] for one in (spec["headGroupSpec"], *spec["workerGroupSpecs"]))


async def _finalize(reconciler: Reconciler, resource: Manifest) -> None:
    if not has_finalizer(resource):
        return
    metadata = resource["metadata"]
    for batch in await reconciler.list_objects("AgentRaftBatch", metadata["namespace"]):
        uses_cluster = batch["spec"]["cluster"] == metadata["name"]
        if uses_cluster and is_deleted(batch) and has_finalizer(batch):
            return  # The deleted batch still needs the store to cancel its runs.
    await reconciler.set_finalizer(resource, is_set=False)
