"""Starting, joining and using a cluster.

Import this package only as `agentraft_ray.cluster`, so that each class is defined once.
"""

if not __name__.startswith("agentraft_ray."):
    raise ImportError(
        "Import agentraft_ray.cluster instead of cluster. Importing the package under both names "
        "would define each of its classes twice."
    )

from importlib import import_module
from typing import TYPE_CHECKING, Any

from agentraft_ray._util.extras import require_extra

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.cluster._cluster import Cluster
    from agentraft_ray.cluster._fleet import Fleet, FleetStatus

__all__ = ["Cluster", "ClusterSettings", "Fleet", "FleetStatus"]

_FILES = {
    "Cluster": "_cluster",
    "ClusterSettings": "._settings",
    "Fleet": "_fleet",
    "FleetStatus": "_fleet",
}


def __getattr__(name: str) -> Any:
    """Import a public class on first use, because most CLI commands do not need Ray."""
    if name not in _FILES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name != "ClusterSettings":
        require_extra(name, "cluster")
    return getattr(import_module(f".{_FILES[name]}", __name__), name)
