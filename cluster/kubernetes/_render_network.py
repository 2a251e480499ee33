"""The network policies of a cluster. They select only the cluster's own pods."""

from typing import Any

from agentraft_ray.cluster.kubernetes._objects import (
    CLUSTER_LABEL,
    DASHBOARD_PORT,
    METRICS_PORT,
    SERVE_PORT,
    VALKEY_PORT,
    Manifest,
    manifest,
    name_of,
    present,
    selector_of,
)
from agentraft_ray.cluster.kubernetes._resources import GROUP, AgentRaftCluster

_Peer = dict[str, Any]
_Rule = dict[str, Any]

_API_CLIENT = {"matchLabels": {f"{GROUP}/api-access": "true"}}


def render_network_policies(cluster: AgentRaftCluster) -> list[Manifest]:
    """Return policies that deny every connection that a component does not need."""
    network = cluster.spec.network
    ray, log, gcs, batch = (_pods(cluster, name) for name in ("ray", "log", "gcs", "batch"))
    head = _head_pods(cluster)
    api_clients = [{"podSelector": _API_CLIENT}, {"namespaceSelector": _API_CLIENT}]
    ray_ingress = [
        _rule("from", [ray]),
        _rule("from", [batch], DASHBOARD_PORT),
        _rule("from", [_namespace(network.kuberay_namespace)], DASHBOARD_PORT, SERVE_PORT),
        _rule("from", api_clients, SERVE_PORT),
        _rule("from", [_namespace(network.monitoring_namespace)], METRICS_PORT),
    ]
    egress: list[_Rule] = [{}]  # An empty rule allows every destination.
    head_egress = [_rule("to", [gcs], VALKEY_PORT)]
    if network.egress is not None:
        egress = [_dns(), _rule("to", [log], VALKEY_PORT)]
        egress += [_rule("to", [_block(to.cidr)], *to.ports) for to in network.egress.allow]
        api_server = [_block(cidr) for cidr in network.egress.kubernetes_api]
        head_egress.append(_rule("to", api_server, 443, 6443))
    return [
        _policy(cluster, "ray", ray, ingress=ray_ingress, egress=[*egress, _rule("to", [ray])]),
        _policy(cluster, "head", head, egress=head_egress),
        _policy(cluster, "batch", batch, egress=[*egress, _rule("to", [head], DASHBOARD_PORT)]),
        _policy(cluster, "log", log, ingress=[_rule("from", [ray, batch], VALKEY_PORT)]),
        _policy(cluster, "gcs", gcs, ingress=[_rule("from", [head], VALKEY_PORT)]),
    ]


def _policy(cluster: AgentRaftCluster, name: str, pods: _Peer, **rules: list[_Rule]) -> Manifest:
    spec = {**pods, "policyTypes": ["Ingress", "Egress"], **present(**rules)}
    api_version = "networking.k8s.io/v1"
    name = name_of(cluster, name)
    return manifest(cluster, api_version, "NetworkPolicy", name, "network", spec=spec)


def _rule(direction: str, peers: list[_Peer], *ports: int) -> _Rule:
    return {direction: peers, **present(ports=[{"port": port} for port in ports])}


def _dns() -> _Rule:
    ports = [{"port": 53, "protocol": protocol} for protocol in ("UDP", "TCP")]
    return {"to": [_namespace("kube-system", {"k8s-app": "kube-dns"})], "ports": ports}


def _pods(cluster: AgentRaftCluster, component: str) -> _Peer:
    return {"podSelector": {"matchLabels": selector_of(cluster, component)}}


def _head_pods(cluster: AgentRaftCluster) -> _Peer:
    # KubeRay runs a cleanup Job against the GCS store when a RayCluster is deleted.
    node_type = {"key": "ray.io/node-type", "operator": "In", "values": ["head", "redis-cleanup"]}
    selector = {"matchLabels": {CLUSTER_LABEL: cluster.name}, "matchExpressions": [node_type]}
    return {"podSelector": selector}


def _namespace(name: str, pod_labels: dict[str, str] | None = None) -> _Peer:
    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}}
    return peer | ({"podSelector": {"matchLabels": pod_labels}} if pod_labels else {})


def _block(cidr: str) -> _Peer:
    return {"ipBlock": {"cidr": cidr}}
