"""A worker's connection to its own cluster, used to start child runs."""

from __future__ import annotations

import threading

from agentraft_ray._worker.compiled_pipeline import CompiledPipeline
from agentraft_ray.cluster._cluster import Cluster
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.pipeline import Pipeline

__all__ = ["wrap_on"]

_clusters: dict[str, Cluster] = {}  # Keyed by deployment name.
_joining = threading.Lock()


def wrap_on(deployment: str, pipeline: Pipeline, parent: CompiledPipeline) -> Coordinator:
    """Create a coordinator for a child pipeline, with the verifier of `parent`.

    This call blocks while it connects to the cluster.
    """
    with _joining:
        cluster = _clusters.get(deployment)
        if cluster is None:
            cluster = _clusters[deployment] = Cluster.connect(name=deployment)
    return cluster.coordinator(pipeline, parent.verifier, parent.child_settings, None)
