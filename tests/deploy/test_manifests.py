"""The manifests say what Kubernetes, KubeRay and Ray understand, name settings that exist, and keep
their own promises.

Pods are checked as KubeRay builds them (tests/deploy/kuberay.py), with the containers that it adds.
"""

from __future__ import annotations

import ast
import copy
import ipaddress
import itertools
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import jsonschema
import kubernetes_validate
import pytest
import yaml

from agentraft_ray import Task, wrap
from agentraft_ray._runtime.import_paths import import_object
from agentraft_ray.cluster._settings import ClusterSettings
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.serve.settings import ServeSettings, require_tokens, tokens_of
from tests.deploy.kuberay import SCHEMAS, cluster_of, pods, refused_by_kuberay, refused_by_policy

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "cluster" / "deploy"
FILES = sorted((DEPLOY / "kubernetes").glob("*.yaml"))
DOCUMENTS: list[tuple[str, dict[str, Any]]] = [
    (f"{file.name}:{document['kind']}/{document['metadata']['name']}", document)
    for file in FILES
    for document in yaml.safe_load_all(file.read_text())
]
KUBERNETES = "1.34"
RAY_VERSION = re.search(
    r"^ray==(\S+)$", (ROOT / "constraints.txt").read_text(), re.MULTILINE
).group(1)  # type: ignore[union-attr]
NOT_SETTINGS = {
    "AGENTRAFT_CONFIG",
    "AGENTRAFT_HOME",
    "AGENTRAFT_VERIFIER_PROVIDER",
    "AGENTRAFT_VERIFIER_MODEL",
}


def documents(kind: str) -> list[dict[str, Any]]:
    return [document for _, document in DOCUMENTS if document["kind"] == kind]


def named(kind: str, name: str) -> dict[str, Any]:
    (found,) = (document for document in documents(kind) if document["metadata"]["name"] == name)
    return found


PODS = {
    f"{name}/{what}": pod for name, document in DOCUMENTS for what, pod in pods(document).items()
}
CONTAINERS = {
    f"{name}/{one['name']}": one for name, pod in PODS.items() for one in pod["spec"]["containers"]
}
CLUSTERS = {name: cluster for name, document in DOCUMENTS if (cluster := cluster_of(document))}


CLUSTER, GPU_CLUSTER = (
    yaml.safe_load((DEPLOY / "kubernetes" / name).read_text())
    for name in ("ray-cluster.yaml", "ray-cluster-gpu.yaml")
)


@pytest.fixture(scope="module")
def secrets() -> dict[str, dict[str, str]]:
    """What `make-secrets` makes: name of a secret -> its keys and values."""
    made = subprocess.run(
        [sys.executable, DEPLOY / "kubernetes" / "make-secrets"],
        capture_output=True,
        check=True,
        env={"OPENAI_API_KEY": "k", "HOME": "/"},
    )
    documents = json.loads(made.stdout)["items"]
    for document in documents:
        kubernetes_validate.validate(document, KUBERNETES, strict=True)
    return {document["metadata"]["name"]: document["stringData"] for document in documents}


@pytest.mark.parametrize(("name", "document"), DOCUMENTS, ids=[name for name, _ in DOCUMENTS])
def test_every_document_is_one_that_its_api_takes(name: str, document: dict[str, Any]) -> None:
    if document["kind"] in SCHEMAS:
        jsonschema.validate(document, SCHEMAS[document["kind"]])
    else:
        kubernetes_validate.validate(document, KUBERNETES, strict=True)


@pytest.mark.parametrize("name", PODS)
def test_every_pod_is_one_that_kubernetes_and_the_policy_of_its_namespace_take(name: str) -> None:
    pod = copy.deepcopy(PODS[name])
    pod["metadata"]["name"] = "checked"
    kubernetes_validate.validate(
        {"apiVersion": "v1", "kind": "Pod", **pod}, KUBERNETES, strict=True
    )
    assert (
        named("Namespace", "agentraft")["metadata"]["labels"]["pod-security.kubernetes.io/enforce"]
        == "restricted"
    )
    assert refused_by_policy(pod) == []


@pytest.mark.parametrize(("name", "document"), DOCUMENTS, ids=[name for name, _ in DOCUMENTS])
def test_the_operator_acts_on_every_document(name: str, document: dict[str, Any]) -> None:
    assert refused_by_kuberay(document) == []


def test_what_the_operator_and_the_policy_refuse_is_noticed() -> None:
    cluster = copy.deepcopy(GPU_CLUSTER)
    del cluster["spec"]["autoscalerOptions"]
    assert refused_by_kuberay(cluster) == ["gpu: idleTimeoutSeconds needs v2"]
    assert refused_by_policy(pods(cluster)["head"]) == [
        "autoscaler: allowPrivilegeEscalation",
        "autoscaler: capabilities",
    ]


def test_the_schemas_refuse_what_is_wrong() -> None:
    cluster = copy.deepcopy(CLUSTER)
    cluster["spec"]["workerGroupSpecs"][0]["minReplica"] = 1
    with pytest.raises(jsonschema.ValidationError, match="minReplica"):
        jsonschema.validate(cluster, SCHEMAS["RayCluster"])
    policy = copy.deepcopy(named("NetworkPolicy", "log-store"))
    policy["spec"]["ingres"] = []
    with pytest.raises(kubernetes_validate.ValidationError, match="ingres"):
        kubernetes_validate.validate(policy, KUBERNETES, strict=True)


def variables(container: dict[str, Any]) -> dict[str, Any]:
    return {one["name"]: one for one in container.get("env", [])}


def test_variables_of_ours_are_settings_that_exist() -> None:
    known = {f"AGENTRAFT_{name.upper()}" for name in ClusterSettings.model_fields} | NOT_SETTINGS
    known |= {f"AGENTRAFT_SERVE_{name.upper()}" for name in ServeSettings.model_fields}
    texts = [
        file.read_text()
        for file in [
            *FILES,
            DEPLOY / "kubernetes" / "make-secrets",
            DEPLOY / "ray-up.yaml",
            DEPLOY / "Dockerfile",
        ]
    ]
    used = {name for text in texts for name in re.findall(r"\bAGENTRAFT_[A-Z_]+\b", text)}
    assert used
    assert used - known == set()


def test_values_of_settings_are_ones_that_they_take() -> None:
    for name, container in CONTAINERS.items():
        given = {
            one.removeprefix("AGENTRAFT_").lower(): it["value"]
            for one, it in variables(container).items()
            if "value" in it
        }
        (
            ClusterSettings(
                **{
                    field: value
                    for field, value in given.items()
                    if field in ClusterSettings.model_fields
                }
            ),
            name,
        )


def test_every_secret_and_key_that_is_used_is_made(secrets: dict[str, dict[str, str]]) -> None:
    text = "\n".join(json.dumps(document) for _, document in DOCUMENTS)
    references = set(re.findall(r'"secretKeyRef": \{"name": "([^"]+)", "key": "([^"]+)"\}', text))
    volumes = [
        one["secret"]
        for pod in PODS.values()
        for one in pod["spec"].get("volumes", [])
        if "secret" in one
    ]
    references |= {
        (volume["secretName"], item["key"]) for volume in volumes for item in volume["items"]
    }
    assert ("agentraft-store", "url") in references
    assert [one for one in references if one[1] not in secrets.get(one[0], {})] == []
    assert set(re.findall(r'"(?:secretName|secretRef": \{"name)": "([^"]+)"', text)) <= set(secrets)
    assert secrets["agentraft-ray-token"].keys() == {"auth_token"}, "the key that KubeRay looks for"
    assert secrets["agentraft-models"] == {"OPENAI_API_KEY": "k"}


def test_nothing_in_the_manifests_works_as_a_secret(secrets: dict[str, dict[str, str]]) -> None:
    assert documents("Secret") == [], "they are made, each time with other values"
    for name, container in CONTAINERS.items():
        words = " ".join([*container.get("command", []), *container.get("args", [])])
        assert "$" not in words, (
            f"{name}: what a shell puts into a command line can be read on the whole node"
        )
    for policy in yaml.safe_load_all((DEPLOY / "kubernetes" / "egress.yaml").read_text()):
        for address in re.findall(r"'cidr': '([^']+)'", str(policy)):
            with pytest.raises(ValueError, match="REPLACE-WITH"):  # Kubernetes refuses it as well
                ipaddress.ip_network(address)


@pytest.mark.parametrize("name", CONTAINERS)
def test_containers_have_bounds(name: str) -> None:
    container = CONTAINERS[name]
    assert container["resources"]["requests"].keys() >= {"cpu", "memory"}
    assert (
        container["resources"]["limits"]["memory"] == container["resources"]["requests"]["memory"]
    ), "Ray divides what it may use"
    assert ":" in container["image"]
    assert not container["image"].endswith(":latest")


def test_servers_are_asked_whether_they_live() -> None:
    """KubeRay gives its pods probes of its own."""
    servers = [container for name, container in CONTAINERS.items() if "StatefulSet" in name]
    assert len(servers) == 2
    assert all({"readinessProbe", "livenessProbe"} <= server.keys() for server in servers)


def test_the_autoscaler_alone_has_a_token_of_kubernetes() -> None:
    place = "/var/run/secrets/kubernetes.io/serviceaccount"
    for name, pod in PODS.items():
        assert pod["spec"]["automountServiceAccountToken"] is False
        tokens = {
            volume["name"]
            for volume in pod["spec"].get("volumes", [])
            if "serviceAccountToken" in str(volume)
        }
        holders = {
            (container["name"], mount["mountPath"])
            for container in [*pod["spec"].get("initContainers", []), *pod["spec"]["containers"]]
            for mount in container.get("volumeMounts", [])
            if mount["name"] in tokens
        }
        assert holders == ({("autoscaler", place)} if name.endswith("/head") else set()), name


def test_the_autoscaler_writes_its_logs_where_the_head_reads_them() -> None:
    for cluster in (CLUSTER, GPU_CLUSTER):
        mounts = [
            container["volumeMounts"] for container in pods(cluster)["head"]["spec"]["containers"]
        ]
        assert [
            {one["name"] for one in mount if one["mountPath"] == "/tmp/ray"} for mount in mounts
        ] == [{"ray-logs"}] * 2


def test_all_nodes_run_the_ray_of_the_constraints_with_its_token() -> None:
    assert len(CLUSTERS) == 3
    for cluster in CLUSTERS.values():
        assert cluster["rayVersion"] == RAY_VERSION
        assert cluster["authOptions"] == {"mode": "token", "secretName": "agentraft-ray-token"}
        assert cluster["enableInTreeAutoscaling"] is True
        assert cluster["headGroupSpec"]["rayStartParams"]["num-cpus"] == "0"


def test_a_cluster_with_gpus_is_the_same_with_one_group_more() -> None:
    assert "gpu" not in json.dumps(CLUSTER)
    *groups, gpu = GPU_CLUSTER["spec"]["workerGroupSpecs"]
    assert GPU_CLUSTER | {"spec": GPU_CLUSTER["spec"] | {"workerGroupSpecs": groups}} == CLUSTER
    (container,) = gpu["template"]["spec"]["containers"]
    assert container["resources"]["limits"]["nvidia.com/gpu"] == 1
    assert container["image"].endswith("-gpu")


def test_a_service_runs_on_a_cluster_like_that_of_jobs() -> None:
    (service,) = documents("RayService")
    config = json.loads(json.dumps(service["spec"]["rayClusterConfig"]))  # aliases become copies
    for group in (config["headGroupSpec"], *config["workerGroupSpecs"]):
        (container,) = group["template"]["spec"]["containers"]
        container["envFrom"].remove({"secretRef": {"name": "agentraft-serve"}})
        container["env"] = [
            one for one in container["env"] if not one["name"].startswith("AGENTRAFT_SERVE_")
        ]
    assert config == CLUSTER["spec"]


def test_a_service_serves_an_application_that_exists_with_settings_that_it_takes(
    secrets: dict[str, dict[str, str]],
) -> None:
    (service,) = documents("RayService")
    (application,) = yaml.safe_load(service["spec"]["serveConfigV2"])["applications"]
    assert callable(import_object(application["import_path"]))
    container = service["spec"]["rayClusterConfig"]["headGroupSpec"]["template"]["spec"][
        "containers"
    ][0]
    given = {
        name: one["value"] for name, one in variables(container).items() if "value" in one
    } | secrets["agentraft-serve"]
    prefix = "AGENTRAFT_SERVE_"
    ours = {
        name.removeprefix(prefix).lower(): value
        for name, value in given.items()
        if name.startswith(prefix)
    }
    assert ours.keys() | application["args"].keys() <= set(ServeSettings.model_fields)
    lists = {name: json.loads(ours[name]) for name in ("pipelines", "allowed_hosts")}
    settings = ServeSettings(**application["args"], **(ours | lists))
    require_tokens(settings.host, tokens_of(settings))
    with pytest.raises(InvalidConfig, match="a server on 0.0.0.0 would obey anyone"):
        require_tokens(settings.host, tokens_of(ServeSettings(**application["args"], **lists)))


def test_a_job_selects_a_cluster_that_exists_and_mounts_its_program() -> None:
    (job,) = documents("RayJob")
    spec = job["spec"]
    assert spec["clusterSelector"] == {"ray.io/cluster": CLUSTER["metadata"]["name"]}
    # Of the pod that submits, which Ray sends to the head node.
    folder = yaml.safe_load(spec["runtimeEnvYAML"])["working_dir"]
    pod = spec["submitterPodTemplate"]["spec"]
    (mount,) = pod["containers"][0]["volumeMounts"]
    (volume,) = (one for one in pod["volumes"] if one["name"] == mount["name"])
    assert mount["subPath"] in named("ConfigMap", volume["configMap"]["name"])["data"]
    assert spec["entrypoint"].split()[1] == mount["subPath"]
    assert mount["mountPath"] == f"{folder}/{mount['subPath']}"


async def test_the_program_of_the_job_is_one_that_runs() -> None:
    source = named("ConfigMap", "agentraft-nightly")["data"]["nightly.py"]
    namespace: dict[str, Any] = {"__name__": "nightly"}
    exec(compile(source, "nightly.py", "exec"), namespace)
    steps = [namespace["Step"](name, namespace[name]) for name in ("collect", "report")]
    result = await wrap(namespace["Pipeline"](steps, "nightly"), store="memory").run(Task("sales"))
    assert result.output == "A report: Findings about sales."
    settings = {word.arg for call in ast.walk(ast.parse(source)) if isinstance(call, ast.Call) and ast.unparse(call.func) == "Cluster.auto"
                for word in call.keywords}  # fmt: skip
    assert settings <= set(ClusterSettings.model_fields)


NAMESPACE = {"kubernetes.io/metadata.name": "agentraft"}
OUTSIDE = {
    "dns": ({"kubernetes.io/metadata.name": "kube-system"}, {"k8s-app": "kube-dns"}),
    "operator": ({"kubernetes.io/metadata.name": "kuberay-operator"}, {}),
    "prometheus": ({"kubernetes.io/metadata.name": "monitoring"}, {}),
    "client": ({"agentraft-access": "api"}, {}),
    "stranger": (
        {"kubernetes.io/metadata.name": "default"},
        {"app": "agentraft-ray", "ray.io/node-type": "head"},
    ),
    "internet": ({}, {}),
}


def _selects(selector: dict[str, Any], labels: dict[str, str]) -> bool:
    words = selector.get("matchExpressions", [])
    assert all(word["operator"] == "In" for word in words)
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        labels.get(word["key"]) in word["values"] for word in words
    )


def _lets(
    way: str, here: dict[str, str], there: tuple[dict[str, str], dict[str, str]], port: int
) -> bool:
    """Whether the policies for a pod of ours let it talk to `there`, or be talked to: way =
    "Egress" or "Ingress".
    """
    chosen = [
        one["spec"]
        for one in documents("NetworkPolicy")
        if _selects(one["spec"]["podSelector"], here) and way in one["spec"]["policyTypes"]
    ]
    for rule in (rule for spec in chosen for rule in spec.get(way.lower(), [])):
        peers = [
            peer for peer in rule["to" if way == "Egress" else "from"] if "ipBlock" not in peer
        ]
        fits = any(
            _selects(peer.get("namespaceSelector", {"matchLabels": NAMESPACE}), there[0])
            and _selects(peer.get("podSelector", {}), there[1])
            for peer in peers
        )
        if fits and port in [one["port"] for one in rule.get("ports", [{"port": port}])]:
            return True
    return not chosen


def test_only_those_who_need_a_server_reach_it() -> None:
    """Every connection between the pods of our manifests and others, on every port that something
    listens to.
    """
    ours = {
        name.rpartition("/")[2]: pod["metadata"]["labels"]
        for name, pod in PODS.items()
        if "ray-cluster.yaml" in name
    }
    ours |= {
        "submitter": PODS["ray-job.yaml:RayJob/nightly/submitterPodTemplate"]["metadata"]["labels"]
    }
    ours |= {"log": {"app": "agentraft-log"}, "gcs": {"app": "agentraft-gcs"}}
    places = {name: (NAMESPACE, labels) for name, labels in ours.items()} | OUTSIDE
    allowed = {
        (source, target, port)
        for source, target in itertools.permutations(places, 2)
        for port in (53, 443, 6379, 8000, 8080, 8265, 10002)
        if (source in ours or target in ours)
        and (source not in ours or _lets("Egress", ours[source], places[target], port))
        and (target not in ours or _lets("Ingress", ours[target], places[source], port))
    }
    ray = ("head", "steps", "redis-cleanup")
    among_ray = {
        (one, other, port)
        for one, other in itertools.permutations(ray, 2)
        for port in (53, 443, 6379, 8000, 8080, 8265, 10002)
    }
    assert allowed - among_ray == {
        *((one, "log", 6379) for one in ray),
        *((one, "gcs", 6379) for one in ("head", "redis-cleanup")),
        *((one, "dns", 53) for one in (*ray, "submitter")),
        ("submitter", "head", 8265),
        *(("operator", one, port) for one in ray for port in (8000, 8265)),
        *(("prometheus", one, 8080) for one in ray),
        *(("client", one, 8000) for one in ray),
    }


def test_the_configuration_for_ray_up_is_one_that_ray_takes() -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = yaml.safe_load((DEPLOY / "ray-up.yaml").read_text())
    validate_config(prepare_config(copy.deepcopy(config)))
    assert all("RAY_AUTH_MODE=token" in command for command in _starts(config))
    assert config["provider"]["use_internal_ips"] is True


def _starts(config: dict[str, Any]) -> list[str]:
    commands = [*config["head_start_ray_commands"], *config["worker_start_ray_commands"]]
    return [command for command in commands if "ray start" in command]
