"""The local deployment that the chaos plans disturb."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from agentraft_ray.cluster import Cluster

__all__ = ["COORDINATORS", "WORKERS", "deployment"]

COORDINATORS = 2
WORKERS = 2


@contextmanager
def deployment(name: str, directory: Path, **settings: Any) -> Iterator[Cluster]:
    """Launch a named deployment with an embedded store in `directory`, and stop it on exit."""
    with Cluster.launch(
        name=name,
        coordinators=COORDINATORS,
        workers=WORKERS,
        worker_cpus=0.5,
        directory=directory,
        num_cpus=4,
        log_to_driver=False,
        **settings,
    ) as cluster:
        try:
            yield cluster
        finally:
            cluster.shutdown()
