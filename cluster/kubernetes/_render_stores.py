"""The two Valkey servers of a cluster: the store of run logs, and Ray's GCS store.

They are separate because the log store must fsync every write and outlive Ray's state.
"""

from typing import Any

from agentraft_ray.cluster.kubernetes._objects import (
    VALKEY_PORT,
    Manifest,
    manifest,
    name_of,
    present,
    restricted_container,
    restricted_pod,
    selector_of,
)
from agentraft_ray.cluster.kubernetes._resources import AgentRaftCluster

_VALKEY_USER = 999
_MEBIBYTES = {"Mi": 1, "Gi": 1024, "Ti": 1024**2}
_COMMON_CONFIG = f"""\
dir /data
port {VALKEY_PORT}
protected-mode no
aclfile /etc/valkey-acl/users.acl
appendonly yes
aof-load-truncated yes
save ""
"""


def render_log_store(cluster: AgentRaftCluster) -> list[Manifest]:
    """Return the managed store of run logs, or nothing if the store is external."""
    store = cluster.spec.store
    if store.external is not None:
        return []
    max_memory_mib = int(store.memory[:-2]) * _MEBIBYTES[store.memory[-2:]] * 3 // 4
    config = (
        "appendfsync always\n"
        "no-appendfsync-on-rewrite no\n"
        "maxmemory-policy noeviction\n"
        f"maxmemory {max(max_memory_mib, 1)}mb\n"
    )
    container = restricted_container(1, store.memory) | {
        "readinessProbe": _ping_probe("PONG") | {"periodSeconds": 5},
        # A script that never ends makes the server respond with BUSY until it is restarted.
        "livenessProbe": _ping_probe("PONG|LOADING") | {"periodSeconds": 10, "failureThreshold": 6},
    }
    budget = {"maxUnavailable": 0, "selector": {"matchLabels": selector_of(cluster, "log")}}
    name = name_of(cluster, "log")
    return [
        *_valkey(cluster, "log", config, container, store.storage, "Retain"),
        manifest(cluster, "policy/v1", "PodDisruptionBudget", name, "log", spec=budget),
    ]


def render_gcs_store(cluster: AgentRaftCluster) -> list[Manifest]:
    """Return the store from which a new head pod restores Ray's state."""
    container = restricted_container("250m", "512Mi") | {
        "readinessProbe": {"tcpSocket": {"port": "valkey"}, "periodSeconds": 5},
        "livenessProbe": {"tcpSocket": {"port": "valkey"}, "failureThreshold": 6},
    }
    return _valkey(cluster, "gcs", "appendfsync everysec\n", container, "5Gi", "Delete")


def _ping_probe(healthy: str) -> dict[str, Any]:
    command = ["sh", "-c", f"valkey-cli ping | grep -qE '{healthy}'"]
    return {"exec": {"command": command}, "timeoutSeconds": 5}


def _valkey(
    cluster: AgentRaftCluster,
    component: str,
    config: str,
    container: dict[str, Any],
    storage: str,
    when_deleted: str,
) -> list[Manifest]:
    name = name_of(cluster, component)
    labels = selector_of(cluster, component)
    claim = {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": storage}},
        **present(storageClassName=cluster.spec.store.storage_class_name),
    }
    server = {
        "serviceName": name,
        "replicas": 1,
        "selector": {"matchLabels": labels},
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": when_deleted},
        "template": {"metadata": {"labels": labels}, "spec": _pod(cluster, name, container)},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
    }
    ports = [{"name": "valkey", "port": VALKEY_PORT}]
    service = {"clusterIP": "None", "selector": labels, "ports": ports}
    files = {"valkey.conf": _COMMON_CONFIG + config}
    return [
        manifest(cluster, "v1", "ConfigMap", name, component, data=files),
        manifest(cluster, "v1", "Service", name, component, spec=service),
        manifest(cluster, "apps/v1", "StatefulSet", name, component, spec=server),
    ]


def _pod(cluster: AgentRaftCluster, name: str, container: dict[str, Any]) -> dict[str, Any]:
    valkey = {
        "name": "valkey",
        "image": cluster.spec.store.image,
        "args": ["valkey-server", "/etc/valkey/valkey.conf"],
        "ports": [{"name": "valkey", "containerPort": VALKEY_PORT}],
        **container,
        "securityContext": container["securityContext"] | {"readOnlyRootFilesystem": True},
        "volumeMounts": [
            {"name": "data", "mountPath": "/data"},
            {"name": "config", "mountPath": "/etc/valkey", "readOnly": True},
            {"name": "users", "mountPath": "/etc/valkey-acl", "readOnly": True},
        ],
    }
    users = {"secretName": name, "items": [{"key": "users.acl", "path": "users.acl"}]}
    return {
        **restricted_pod(cluster, _VALKEY_USER),
        "terminationGracePeriodSeconds": 60,
        "containers": [valkey],
        "volumes": [
            {"name": "config", "configMap": {"name": name}},
            {"name": "users", "secret": users},
        ],
    }
