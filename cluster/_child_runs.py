"""Connects a worker to its own cluster, for the runs that its steps start."""

from __future__ import annotations

import threading

from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray.client._coordinator import Coordinator
from agentraft_ray.cluster._cluster import Cluster
from agentraft_ray.pipeline import Pipeline

__all__ = ["wrap_on"]

_clusters: dict[str, Cluster] = {}  # by the names of their deployments
_joining = threading.Lock()


def wrap_on(deployment: str, pipeline: Pipeline, parent: CompiledPipeline) -> Coordinator:
    """A coordinator for a pipeline that a step of `parent` runs, judged as that is. Blocks."""
    with _joining:
        cluster = _clusters.get(deployment)
        if cluster is None:
            cluster = _clusters[deployment] = Cluster.connect(name=deployment)
    return cluster.coordinator(pipeline, parent.verifier, parent.child_settings, None)
