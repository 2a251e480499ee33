"""The names, labels and pod settings that all rendered objects share."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from agentraft_ray.cluster.kubernetes._resources import GROUP, AgentRaftCluster

Manifest = dict[str, Any]

CLUSTER_LABEL = f"{GROUP}/cluster"
BATCH_LABEL = f"{GROUP}/batch"
COMPONENT_LABEL = "app.kubernetes.io/component"
MANAGED_BY = {"app.kubernetes.io/managed-by": "agentraft"}

VALKEY_PORT = 6379
SERVE_PORT = 8000
METRICS_PORT = 8080
DASHBOARD_PORT = 8265
IMAGE_USER = 1000


class SecretKey(NamedTuple):
    """One key of a Secret."""

    name: str
    key: str

    def value_from(self) -> dict[str, Any]:
        """Return the `valueFrom` field that refers to this key."""
        return {"valueFrom": {"secretKeyRef": {"name": self.name, "key": self.key}}}


Variables = Mapping[str, str | SecretKey]


def name_of(cluster: AgentRaftCluster, component: str) -> str:
    """Return the name of the objects of a component, such as "log" or "gcs"."""
    return f"{cluster.name}-{component}"


def store_url_key(cluster: AgentRaftCluster) -> SecretKey:
    """Return the Secret key that holds the store's URL."""
    external = cluster.spec.store.external
    return SecretKey(external.secret_name if external else name_of(cluster, "log"), "url")


def encryption_key(cluster: AgentRaftCluster) -> SecretKey:
    """Return the Secret key that holds the encryption key of the logs."""
    return SecretKey(name_of(cluster, "encryption"), "key")


def ray_token_key(cluster: AgentRaftCluster) -> SecretKey:
    """Return the Secret key that holds Ray's token. KubeRay requires the name `auth_token`."""
    return SecretKey(name_of(cluster, "ray-token"), "auth_token")


def dashboard_url(cluster: AgentRaftCluster) -> str:
    """Return the address of Ray's job API, at the Service that KubeRay creates."""
    return f"http://{cluster.name}-head-svc.{cluster.namespace}.svc:{DASHBOARD_PORT}"


def selector_of(cluster: AgentRaftCluster, component: str) -> dict[str, str]:
    """Return the labels that select the pods of a component."""
    return {CLUSTER_LABEL: cluster.name, COMPONENT_LABEL: component}


def manifest(
    cluster: AgentRaftCluster, api_version: str, kind: str, name: str, component: str, **body: Any
) -> Manifest:
    """Return an object with the namespace and labels of a cluster's component."""
    labels = MANAGED_BY | selector_of(cluster, component)
    metadata = {"name": name, "namespace": cluster.namespace, "labels": labels}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, **body}


def present(**fields: Any) -> dict[str, Any]:
    """Return the fields that are neither None nor empty."""
    return {name: value for name, value in fields.items() if value not in (None, [], {})}


def restricted_pod(cluster: AgentRaftCluster, user: int = IMAGE_USER) -> dict[str, Any]:
    """Return the pod fields for the `restricted` Pod Security profile, without an API token."""
    return {
        "automountServiceAccountToken": False,
        # A Service named agentraft-serve would otherwise set AGENTRAFT_SERVE_PORT in every pod.
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": user,
            "fsGroup": user,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        **present(imagePullSecrets=[{"name": name} for name in cluster.spec.image_pull_secrets]),
    }


def restricted_container(cpu: int | str, memory: str, gpus: int = 0) -> dict[str, Any]:
    """Return the resources of a container, and its fields for the `restricted` profile."""
    limits = {"memory": memory} | ({"nvidia.com/gpu": str(gpus)} if gpus else {})
    return {
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "resources": {"requests": {"cpu": str(cpu), **limits}, "limits": limits},
    }


def literal(text: str) -> str:
    """Escape text for a command or variable, in which Kubernetes expands `$(NAME)` and `$$`."""
    return text.replace("$", "$$")


def agentraft_pod(
    cluster: AgentRaftCluster, variables: Variables, cpu: int | str, memory: str
) -> dict[str, Any]:
    """Return a pod spec whose unnamed container has the cluster's image, settings and volumes."""
    spec = cluster.spec
    settings = present(
        AGENTRAFT_STORE=store_url_key(cluster),
        AGENTRAFT_DURABILITY=spec.store.external and spec.store.external.durability,
        AGENTRAFT_ENCRYPTION_KEY=encryption_key(cluster),
        AGENTRAFT_RETENTION_S=str(spec.store.retention_seconds),
        AGENTRAFT_ARCHIVE=spec.archive,
        AGENTRAFT_JSON_LOGS="true",
    )
    container = {
        "image": spec.image,
        "env": [
            {"name": name}
            | ({"value": literal(value)} if isinstance(value, str) else value.value_from())
            for name, value in sorted({**settings, **spec.env, **variables}.items())
        ],
        **present(envFrom=[{"secretRef": {"name": name}} for name in spec.env_from_secrets]),
        **restricted_container(cpu, memory),
    }
    pod = restricted_pod(cluster) | present(serviceAccountName=spec.service_account_name)
    pod["containers"] = [container]
    for index, volume in enumerate(spec.volumes):
        name = f"volume-{index}"
        path = volume.mount_path
        mount_claim(pod, name, volume.claim_name, path, read_only=volume.read_only)
    return pod


def mount_claim(pod: dict[str, Any], name: str, claim: str, path: str, *, read_only: bool) -> None:
    """Mount a PersistentVolumeClaim in the first container of a pod spec."""
    # With only a read-only mount, the node attaches the disk for writing and applies `fsGroup`.
    source = {"persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}}
    mount(pod, name, source, path, read_only=read_only)


def mount(
    pod: dict[str, Any], name: str, source: dict[str, Any], path: str, *, read_only: bool = False
) -> None:
    """Add a volume to a pod spec, and mount it in the first container."""
    pod.setdefault("volumes", []).append({"name": name, **source})
    mounts = pod["containers"][0].setdefault("volumeMounts", [])
    mounts.append({"name": name, "mountPath": path, "readOnly": read_only})
