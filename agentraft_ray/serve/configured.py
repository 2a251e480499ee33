"""The application for a Serve configuration, such as KubeRay's RayService applies: all settings
come from the environment and files.
"""

from __future__ import annotations

from typing import Any

from agentraft_ray.cluster._settings import made
from agentraft_ray.cluster._stores import settings_here
from agentraft_ray.serve._ray_serve import deployment
from agentraft_ray.serve.settings import ServeSettings, reject_settings

__all__ = ["application"]


def application(arguments: dict[str, str]) -> Any:
    """What `import_path: agentraft_ray.serve.configured:application` builds; `args` there are
    settings of the server.

    One replica, which joins the deployment of AgentRaft that the settings name, or launches it:
    then that ends with the replica, and the next one resumes its runs. Raises InvalidConfig.
    """
    settings = made(ServeSettings, **arguments)
    reject_settings(settings, "a Ray Serve configuration", "port")
    return deployment(settings, settings_here())
