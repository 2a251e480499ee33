"""What KubeRay 1.7 makes of our manifests: which fields it takes, which combinations it refuses,
and the pods that it builds.

KubeRay publishes its CRDs in its repository and Helm chart alone; no package of a registry that
these tests reach carries them. So this is written by hand from its source (`raycluster_types.go`,
`validation.go`, `pod.go`, `raycluster_controller.go`), for the fields that we use and nothing else.
Pod templates are checked by Kubernetes' own schemas.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

__all__ = ["SCHEMAS", "pods", "refused_by_kuberay", "refused_by_policy"]

Schema = dict[str, Any]
Pod = dict[str, Any]

_TEXT: Schema = {"type": "string"}
_FLAG: Schema = {"type": "boolean"}
_COUNT: Schema = {"type": "integer", "minimum": 0}
_TEXTS: Schema = {"type": "object", "additionalProperties": _TEXT}
_TEMPLATE: Schema = {"type": "object", "required": ["spec"]}  # see `pods`


def _object(required: tuple[str, ...] = (), **fields: Schema) -> Schema:
    return {
        "type": "object",
        "required": list(required),
        "additionalProperties": False,
        "properties": fields,
    }


_SECRET_VALUE = _object(
    ("valueFrom",),
    valueFrom=_object(
        ("secretKeyRef",), secretKeyRef=_object(("name", "key"), name=_TEXT, key=_TEXT)
    ),
)

_WORKER_GROUP = _object(
    ("groupName", "minReplicas", "maxReplicas", "rayStartParams", "template"),
    groupName=_TEXT,
    replicas=_COUNT,
    minReplicas=_COUNT,
    maxReplicas=_COUNT,
    idleTimeoutSeconds=_COUNT,
    rayStartParams=_TEXTS,
    template=_TEMPLATE,
)

_CLUSTER = _object(
    ("headGroupSpec",),
    rayVersion=_TEXT,
    authOptions=_object(("mode",), mode={"enum": ["token", "disabled"]}, secretName=_TEXT),
    gcsFaultToleranceOptions=_object(
        ("redisAddress",), redisAddress=_TEXT, redisPassword=_SECRET_VALUE
    ),
    enableInTreeAutoscaling=_FLAG,
    autoscalerOptions=_object(
        version={"enum": ["v1", "v2"]},
        idleTimeoutSeconds=_COUNT,
        upscalingMode={"enum": ["Default", "Aggressive", "Conservative"]},
        resources={"type": "object"},  # these three are in the pod that Kubernetes' schemas check
        securityContext={"type": "object"},
        volumeMounts={"type": "array"},
    ),
    headGroupSpec=_object(
        ("rayStartParams", "template"),
        rayStartParams=_TEXTS,
        template=_TEMPLATE,
        serviceType={"enum": ["ClusterIP", "NodePort", "LoadBalancer"]},
    ),
    workerGroupSpecs={"type": "array", "items": _WORKER_GROUP},
)

_JOB = _object(
    ("entrypoint",),
    entrypoint=_TEXT,
    runtimeEnvYAML=_TEXT,
    rayClusterSpec=_CLUSTER,
    clusterSelector=_TEXTS,
    submissionMode={"enum": ["K8sJobMode", "HTTPMode", "InteractiveMode", "SidecarMode"]},
    submitterPodTemplate=_TEMPLATE,
    submitterConfig=_object(backoffLimit=_COUNT),
    backoffLimit=_COUNT,
    activeDeadlineSeconds={"type": "integer", "minimum": 1},
    shutdownAfterJobFinishes=_FLAG,
    ttlSecondsAfterFinished=_COUNT,
)

_SERVICE = _object(
    ("serveConfigV2", "rayClusterConfig"), serveConfigV2=_TEXT, rayClusterConfig=_CLUSTER
)

_METADATA = _object(
    ("name", "namespace"), name=_TEXT, namespace=_TEXT, labels=_TEXTS, annotations=_TEXTS
)

SCHEMAS = {
    kind: _object(
        ("apiVersion", "kind", "metadata", "spec"),
        apiVersion={"const": "ray.io/v1"},
        kind={},
        metadata=_METADATA,
        spec=spec,
    )
    for kind, spec in (("RayCluster", _CLUSTER), ("RayJob", _JOB), ("RayService", _SERVICE))
}
"""Kind -> schema of the whole document."""


def cluster_of(document: dict[str, Any]) -> dict[str, Any] | None:
    """The cluster that a document of KubeRay describes, if it does."""
    spec = document["spec"] if document["kind"] in SCHEMAS else {}
    return (
        spec
        if document["kind"] == "RayCluster"
        else spec.get("rayClusterConfig") or spec.get("rayClusterSpec")
    )


def refused_by_kuberay(document: dict[str, Any]) -> list[str]:
    """Why the operator would not act on a document that its schema takes."""
    wrong = []
    cluster = cluster_of(document)
    if cluster:
        version = cluster.get("autoscalerOptions", {}).get("version")
        groups = cluster.get("workerGroupSpecs", [])
        wrong += [
            f"{one['groupName']}: idleTimeoutSeconds needs v2"
            for one in groups
            if "idleTimeoutSeconds" in one and version != "v2"
        ]
        wrong += [
            f"{one['groupName']}: more at least than at most"
            for one in groups
            if one["minReplicas"] > one["maxReplicas"]
        ]
        templates = [cluster["headGroupSpec"]["template"], *(one["template"] for one in groups)]
        if version == "v2" and any(
            one["spec"].get("restartPolicy", "Never") != "Never" for one in templates
        ):
            wrong.append("autoscaler v2 needs restartPolicy Never")
        names = {one["name"] for one in templates[0]["spec"]["containers"][0].get("env", [])}
        if "gcsFaultToleranceOptions" in cluster and names & {
            "REDIS_PASSWORD",
            "RAY_REDIS_ADDRESS",
            "REDIS_USERNAME",
        }:
            wrong.append("Ray's Redis is set twice")
    if (
        document["kind"] == "RayJob"
        and "clusterSelector" in document["spec"]
        and document["spec"].get("backoffLimit")
    ):
        wrong.append("backoffLimit goes with a cluster of the job's own")
    return wrong


def pods(document: dict[str, Any]) -> dict[str, Pod]:
    """The pods that come of a document, by what they are. Those of KubeRay have the containers and
    volumes that it adds.
    """
    cluster = cluster_of(document)
    found = {
        name: {"metadata": one.get("metadata", {}), "spec": one["spec"]}
        for name, one in _own_templates(document)
    }
    if cluster:
        found["head"] = head = _head(cluster)
        # After a cluster with a state of its own was deleted.
        cleanup = found["redis-cleanup"] = copy.deepcopy(head)
        cleanup["metadata"]["labels"]["ray.io/node-type"] = "redis-cleanup"
        cleanup["spec"]["containers"] = cleanup["spec"]["containers"][:1]
        found |= {group["groupName"]: _worker(group) for group in cluster["workerGroupSpecs"]}
    return found


def _own_templates(document: dict[str, Any]) -> Iterator[tuple[str, Pod]]:
    spec = document.get("spec", {})
    for field in ("template", "submitterPodTemplate"):
        if field in spec:
            pod = copy.deepcopy(spec[field])
            for claim in spec.get("volumeClaimTemplates", []):
                name = claim["metadata"]["name"]
                pod["spec"].setdefault("volumes", []).append(
                    {"name": name, "persistentVolumeClaim": {"claimName": name}}
                )
            yield field, pod


def _head(cluster: dict[str, Any]) -> Pod:
    pod = _labelled(cluster["headGroupSpec"]["template"], "head")
    spec, options = pod["spec"], cluster.get("autoscalerOptions", {})
    if cluster.get("enableInTreeAutoscaling"):
        autoscaler = {"name": "autoscaler", "image": spec["containers"][0]["image"]}
        autoscaler |= {
            name: copy.deepcopy(options[name])
            for name in ("resources", "securityContext", "volumeMounts")
            if name in options
        }
        # With the rights to change the cluster's size, made by the operator.
        spec["serviceAccountName"] = "agentraft"
        spec["containers"].append(autoscaler)
        for container in (spec["containers"][0], autoscaler):
            _add_volume(spec, container, "ray-logs", "/tmp/ray")
    _add_volume(spec, spec["containers"][0], "shared-mem", "/dev/shm")
    return pod


def _worker(group: dict[str, Any]) -> Pod:
    pod = _labelled(group["template"], "worker")
    ray = pod["spec"]["containers"][0]
    waits = {
        name: copy.deepcopy(ray[name])
        for name in ("image", "env", "volumeMounts", "securityContext")
        if name in ray
    }
    pod["spec"].setdefault("initContainers", []).append({"name": "wait-gcs-ready", **waits})
    _add_volume(pod["spec"], ray, "shared-mem", "/dev/shm")
    return pod


def _labelled(template: Pod, node_type: str) -> Pod:
    pod = copy.deepcopy({"metadata": template.get("metadata", {}), "spec": template["spec"]})
    pod["metadata"].setdefault("labels", {})["ray.io/node-type"] = node_type
    return pod


def _add_volume(spec: dict[str, Any], container: dict[str, Any], name: str, path: str) -> None:
    mounts = container.setdefault("volumeMounts", [])
    if any(one["mountPath"] == path for one in mounts):
        return
    volumes = spec.setdefault("volumes", [])
    if all(one["name"] != name for one in volumes):
        volumes.append({"name": name, "emptyDir": {}})
    mounts.append({"name": name, "mountPath": path})


_VOLUMES = {
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "persistentVolumeClaim",
    "projected",
    "secret",
}


def refused_by_policy(pod: Pod) -> list[str]:
    """Why a namespace with the policy `restricted` refuses a pod
    (https://kubernetes.io/docs/concepts/security/pod-security-standards/).
    """
    spec = pod["spec"]
    wrong = [f"{name} is set" for name in ("hostNetwork", "hostPID", "hostIPC") if spec.get(name)]
    wrong += [
        f"volume {one['name']}"
        for one in spec.get("volumes", [])
        if not one.keys() - {"name"} <= _VOLUMES
    ]
    for container in [*spec.get("initContainers", []), *spec["containers"]]:
        own = container.get("securityContext", {})
        both = spec.get("securityContext", {}) | own
        capabilities = own.get("capabilities", {})
        rules = {
            "allowPrivilegeEscalation": own.get("allowPrivilegeEscalation") is False,
            "privileged": not own.get("privileged"),
            "capabilities": "ALL" in capabilities.get("drop", [])
            and set(capabilities.get("add", [])) <= {"NET_BIND_SERVICE"},
            "runAsNonRoot": both.get("runAsNonRoot") is True and both.get("runAsUser") != 0,
            "seccompProfile": both.get("seccompProfile", {}).get("type")
            in {"RuntimeDefault", "Localhost"},
            "hostPort": not any(port.get("hostPort") for port in container.get("ports", [])),
        }
        wrong += [f"{container['name']}: {name}" for name, kept in rules.items() if not kept]
    return wrong
