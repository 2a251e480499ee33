"""KubeRay's objects: the RayCluster for batches, and the RayService for the HTTP API.

The HTTP API has its own Ray cluster, because a RayService replaces its cluster at every upgrade.
"""

import json
from typing import Any

from agentraft_ray.cluster.kubernetes._objects import (
    DASHBOARD_PORT,
    METRICS_PORT,
    SERVE_PORT,
    VALKEY_PORT,
    Manifest,
    SecretKey,
    Variables,
    agentraft_pod,
    manifest,
    mount,
    name_of,
    present,
    ray_token_key,
    restricted_container,
    selector_of,
)
from agentraft_ray.cluster.kubernetes._resources import (
    AgentRaftCluster,
    GpuPool,
    HeadPod,
    RayPods,
    Workers,
)

RAY_VERSION = "2.61.0"

_HEAD_PORTS = {
    "gcs-server": 6379,
    "dashboard": DASHBOARD_PORT,
    "metrics": METRICS_PORT,
    "serve": SERVE_PORT,
}
_GPU_ONLY = {"agentraft.io/gpu-only": "true"}  # Workers that need no GPU avoid this label.
# The RayService starts Ray Serve, which would otherwise spread shares of a GPU over the nodes.
_SERVE_VARIABLES = {"RAY_SERVE_USE_PACK_SCHEDULING_STRATEGY": "1"}
_TLS_DIRECTORY = "/etc/ray/tls"
_TLS_VARIABLES = {
    "RAY_USE_TLS": "1",
    "RAY_TLS_CA_CERT": f"{_TLS_DIRECTORY}/ca.crt",
    "RAY_TLS_SERVER_CERT": f"{_TLS_DIRECTORY}/tls.crt",
    "RAY_TLS_SERVER_KEY": f"{_TLS_DIRECTORY}/tls.key",
}


def render_ray_cluster(cluster: AgentRaftCluster) -> list[Manifest]:
    """Return the RayCluster that runs batches.

    Ray's autoscaler writes to `workerGroupSpecs`, which is an atomic list. Applying the object
    again resets the number of workers, so apply it only if it has changed.
    """
    spec = _ray_cluster(cluster, cluster.spec, {})
    # Without this setting, KubeRay leaves running pods on the old image.
    spec["upgradeStrategy"] = {"type": "Recreate"}
    return [manifest(cluster, "ray.io/v1", "RayCluster", cluster.name, "ray", spec=spec)]


def render_api(cluster: AgentRaftCluster) -> list[Manifest]:
    """Return the RayService of the HTTP API, or nothing if the cluster has no API."""
    api = cluster.spec.api
    name = name_of(cluster, "api")
    if api is None:
        return []
    variables: Variables = {
        **_SERVE_VARIABLES,
        "AGENTRAFT_NAME": "api",  # The deployment must outlive the replica that launches it.
        "AGENTRAFT_SERVE_PIPELINES": json.dumps(api.pipelines),
        "AGENTRAFT_SERVE_TOKENS": SecretKey(name, "tokens"),
    }
    application = {
        "name": "agentraft",
        "route_prefix": "/",
        "import_path": "agentraft_ray.serve.configured:application",
        "args": {"host": "0.0.0.0"},  # noqa: S104 - every request requires a token
    }
    spec = {
        "serveConfigV2": json.dumps({"applications": [application]}),
        "rayClusterConfig": _ray_cluster(cluster, api, variables),
    }
    return [manifest(cluster, "ray.io/v1", "RayService", name, "api", spec=spec)]


def _ray_cluster(cluster: AgentRaftCluster, pods: RayPods, variables: Variables) -> dict[str, Any]:
    gcs = name_of(cluster, "gcs")
    token_mount = {
        "name": "kubernetes-api",
        "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount",
        "readOnly": True,
    }
    return {
        "rayVersion": RAY_VERSION,
        "authOptions": {"mode": "token", "secretName": ray_token_key(cluster).name},
        "gcsFaultToleranceOptions": {
            "redisAddress": f"{gcs}:{VALKEY_PORT}",
            "redisPassword": SecretKey(gcs, "password").value_from(),
        },
        "enableInTreeAutoscaling": True,
        "autoscalerOptions": {
            "version": "v2",
            "idleTimeoutSeconds": 300,
            **restricted_container("500m", "512Mi"),
            # Only the autoscaler gets a Kubernetes token. Code that runs on Ray does not.
            "volumeMounts": [token_mount, _tls_mount(read_only=True)],
            "env": _tls_env(),
        },
        "headGroupSpec": _head_group(cluster, pods.head, variables),
        "workerGroupSpecs": [
            _worker_group(cluster, group, variables) for group in (pods.workers, *pods.gpu_pools)
        ],
    }


def _head_group(cluster: AgentRaftCluster, head: HeadPod, variables: Variables) -> dict[str, Any]:
    template = _template(cluster, head, variables)
    template["spec"]["containers"][0] |= {
        "name": "ray-head",
        "ports": [{"name": name, "containerPort": port} for name, port in _HEAD_PORTS.items()],
    }
    certificate = {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}
    sources = [{"serviceAccountToken": {"path": "token"}}, {"configMap": certificate}]
    template["spec"]["volumes"].append(
        {"name": "kubernetes-api", "projected": {"sources": sources}}
    )
    return {"rayStartParams": {"num-cpus": "0"}, "template": template}


def _worker_group(
    cluster: AgentRaftCluster, workers: Workers, variables: Variables
) -> dict[str, Any]:
    template = _template(cluster, workers, variables)
    pod = template["spec"]
    pod["terminationGracePeriodSeconds"] = 60
    pod["containers"][0]["name"] = "ray-worker"
    group = {
        "groupName": "steps",
        "minReplicas": workers.min_replicas,
        "maxReplicas": workers.max_replicas,
        "rayStartParams": {},
        "template": template,
    }
    if isinstance(workers, GpuPool):
        # A vLLM server takes a minute to start, so idle GPU pods are kept longer.
        group |= {"groupName": f"gpu-{workers.name}", "idleTimeoutSeconds": 900}
        pod["containers"][0] |= {
            "image": workers.image,
            **restricted_container(workers.cpus, workers.memory, workers.gpus),
        }
        pod["initContainers"][0]["image"] = workers.image
        pod["tolerations"] = [
            {"key": "nvidia.com/gpu", "operator": "Exists", "effect": "NoSchedule"}
        ]
        group["labels"] = dict(_GPU_ONLY)
        if workers.accelerator_type:
            # A node detects its type itself, but the autoscaler must know it before any node runs.
            resources = json.dumps({f"accelerator_type:{workers.accelerator_type}": 1})
            group["rayStartParams"] = {"resources": json.dumps(resources)}
    return group


def _template(
    cluster: AgentRaftCluster, group: HeadPod | Workers, variables: Variables
) -> dict[str, Any]:
    pod = agentraft_pod(cluster, {**variables, **_TLS_VARIABLES}, group.cpus, group.memory)
    mount(pod, "ray-tls", {"emptyDir": {"medium": "Memory"}}, _TLS_DIRECTORY, read_only=True)
    pod["initContainers"] = [_certificate_container(cluster)]
    pod |= present(nodeSelector=group.node_selector)
    # KubeRay also mounts the volume with this name in the autoscaler.
    mount(pod, "ray-logs", {"emptyDir": {}}, "/tmp/ray")  # noqa: S108
    annotations = {"prometheus.io/scrape": "true", "prometheus.io/port": str(METRICS_PORT)}
    metadata = {"labels": selector_of(cluster, "ray"), "annotations": annotations}
    return {"metadata": metadata, "spec": pod}


def _certificate_container(cluster: AgentRaftCluster) -> dict[str, Any]:
    """Return the init container that issues a pod's certificate. KubeRay adds its own after it."""
    secret = name_of(cluster, "ray-tls")
    fields = {"POD_IP": "status.podIP", "POD_NAMESPACE": "metadata.namespace"}
    return {
        "name": "ray-certificate",
        "image": cluster.spec.image,
        "command": ["python", "-m", "agentraft_ray.cluster.kubernetes._ray_tls"],
        "env": [
            *_tls_env(),
            {"name": "AUTHORITY_CERTIFICATE", **SecretKey(secret, "ca.crt").value_from()},
            {"name": "AUTHORITY_KEY", **SecretKey(secret, "ca.key").value_from()},
            *(
                {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}
                for name, path in fields.items()
            ),
        ],
        "volumeMounts": [_tls_mount(read_only=False)],
        **restricted_container("100m", "256Mi"),
    }


def _tls_env() -> list[dict[str, str]]:
    return [{"name": name, "value": value} for name, value in _TLS_VARIABLES.items()]


def _tls_mount(*, read_only: bool) -> dict[str, Any]:
    return {"name": "ray-tls", "mountPath": _TLS_DIRECTORY, "readOnly": read_only}
