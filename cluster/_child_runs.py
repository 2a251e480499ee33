"""A worker's connection to its own cluster, used to start child runs."""

import threading

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.definitions import importable_part
from agentraft_ray._util.import_paths import path_of_node
from agentraft_ray.cluster._cluster import Cluster
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.pipeline import Pipeline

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
    child = _find_import_path(pipeline, parent) or pipeline
    return cluster.coordinator(child, parent.verifier, parent.child_settings(pipeline), None)


def _find_import_path(pipeline: Pipeline, parent: CompiledPipeline) -> str:
    """Return the import path of the parent itself or of its checked node, or else "".

    Agents cannot be pickled, and the parent's variable may be in a module that has no step.
    """
    if pipeline is parent.pipeline:
        return importable_part(parent).pipeline
    for step in parent.pipeline.block:
        for name, node in step._nodes.items():
            if node is pipeline and (path := importable_part(parent).pipeline):
                return path_of_node(path, step.name, name)
    return ""
