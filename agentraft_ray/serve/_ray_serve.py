"""The application on Ray Serve: replicas in front of a cluster that executes the runs. Ray Serve is
on no run's path.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agentraft_ray.extras import importing_extra

with importing_extra("Ray Serve", "ray-serve"):
    from fastapi import FastAPI

    from agentraft_ray.cluster._cluster import Cluster

from agentraft_ray.cluster._settings import ClusterSettings
from agentraft_ray.cluster._signals import wait_for_stop_signal
from agentraft_ray.serve._cluster_host import opened_on_cluster
from agentraft_ray.serve._server import ListenAddress
from agentraft_ray.serve.app import create_app
from agentraft_ray.serve.settings import (
    ServeSettings,
    refuse_open_door,
    reject_settings,
    tokens_of,
    with_token,
)

__all__ = ["deployment", "run"]

_APPLICATION = "agentraft"
# Concurrent requests of a replica besides event streams: a stream over the limit must reach it to
# be refused.
_ANSWERS_MAX = 1_000


def deployment(settings: ServeSettings, place: ClusterSettings, *, replicas: int = 1) -> Any:
    """A Ray Serve application, for `serve.run` or a Serve configuration; its replicas join the
    deployment that `place` names.

    Raises MissingExtra where Ray Serve is not installed, and InvalidConfig for a server without
    tokens.
    """
    with importing_extra("Ray Serve", "ray-serve"):
        from ray import serve  # noqa: PLC0415
    refuse_open_door(settings.host, tokens_of(settings))
    reject_settings(settings, "Ray Serve", "client_timeout_s")
    if place.directory is not None:  # a replica may have another working directory
        place = place.model_copy(update={"directory": place.directory.resolve()})

    def build() -> FastAPI:
        return create_app(settings, opened_on_cluster(settings, place))

    return serve.deployment(
        name=_APPLICATION,
        num_replicas=replicas,
        max_ongoing_requests=settings.max_streams + _ANSWERS_MAX,
    )(serve.ingress(build)()).bind()


def run(
    settings: ServeSettings, place: ClusterSettings, ready: Callable[[ListenAddress], None]
) -> None:
    """Serve on the cluster until Ctrl-C or SIGTERM; `ready` gets the address. A Ray Serve that runs
    there already keeps its address, and its other applications. Raises as `deployment` and
    `Cluster.auto` do.
    """
    settings, token = with_token(settings)
    given = {name: getattr(place, name) for name in place.model_fields_set}
    with Cluster.auto(**given):
        application = deployment(settings, place)
        from ray import serve  # noqa: PLC0415
        from ray.serve.context import _get_global_client  # noqa: PLC0415 - the address is not public

        before = serve.status()
        is_shared = bool(before.proxies or before.applications)
        if is_shared:
            reject_settings(settings, "a Ray Serve that is already running", "host", "port")
        serve.start(http_options={"host": settings.host, "port": settings.port})
        try:
            serve.run(application, name=_APPLICATION, route_prefix="/")
            ready(ListenAddress(_get_global_client().root_url, token))
            wait_for_stop_signal()
        finally:
            if is_shared:
                serve.delete(_APPLICATION)
            else:
                serve.shutdown()
