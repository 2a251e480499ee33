"""The entry point for a Ray Serve configuration, such as that of a KubeRay RayService."""

from functools import partial
from typing import Any

from agentraft_ray._settings import ClusterSettings, create_settings, load_settings
from agentraft_ray.serve._ray_serve import deployment
from agentraft_ray.serve.settings import ServeSettings, reject_settings

__all__ = ["application"]


def application(arguments: dict[str, str]) -> Any:
    """Build the application for `import_path: agentraft_ray.serve.configured:application`.

    The application has one replica, which joins the configured AgentRaft deployment. If none is
    running, the replica launches one. Unless it has a name (`AGENTRAFT_NAME`), it stops with the
    replica, and the next replica resumes its runs.

    Args:
        arguments: Server settings from `args` in the Serve configuration. Other settings come from
            the environment and configuration files of the replica's node.

    Raises:
        InvalidConfig: A setting is invalid.
    """
    return deployment(partial(_settings, arguments))


def _settings(arguments: dict[str, str]) -> tuple[ServeSettings, ClusterSettings]:
    settings = load_settings(ServeSettings, **arguments)
    reject_settings(settings, "a Ray Serve configuration", "port")
    return settings, create_settings()
