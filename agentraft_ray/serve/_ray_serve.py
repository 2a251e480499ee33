"""Deployment of the HTTP server on Ray Serve.

The replicas only handle HTTP requests. A cluster executes the runs without going through Serve.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from agentraft_ray._util.extras import importing_extra
from agentraft_ray.errors import InvalidConfig

with importing_extra("Ray Serve", "ray-serve"):
    from fastapi import FastAPI

    from agentraft_ray.cluster._cluster import Cluster

from agentraft_ray._settings import ClusterSettings
from agentraft_ray._util.signals import wait_for_stop_signal
from agentraft_ray.actors import options
from agentraft_ray.serve._cluster_host import cluster_services
from agentraft_ray.serve._server import ListenAddress
from agentraft_ray.serve.app import create_app
from agentraft_ray.serve.settings import (
    ServeSettings,
    load_tokens,
    reject_settings,
    require_tokens,
    with_token,
)

_APPLICATION = "agentraft"
# The concurrent requests of a replica, besides event streams. A stream over its limit must still
# reach the replica to be rejected.
_MAX_REQUESTS = 1_000


def deployment(load: Callable[[], tuple[ServeSettings, ClusterSettings]]) -> Any:
    """Return a Ray Serve application for `serve.run` or a Serve configuration.

    Its replica calls `load` for its settings, and joins the deployment that they describe. Serve
    stores `load` in Ray's own server, so the function must not contain secrets.

    Raises:
        MissingExtra: Ray Serve is not installed.
        InvalidConfig: No tokens are configured.
    """
    with importing_extra("Ray Serve", "ray-serve"):
        from ray import serve  # noqa: PLC0415
    settings, cluster_settings = load()
    expected = settings.model_fields_set | cluster_settings.model_fields_set
    require_tokens(settings.host, load_tokens(settings))

    def build() -> FastAPI:
        server, cluster = load()
        if missing := expected - server.model_fields_set - cluster.model_fields_set:
            raise InvalidConfig(
                f"The node of this replica lacks the settings {', '.join(sorted(missing))}. Give "
                "every node the same environment variables and configuration files."
            )
        return create_app(server, cluster_services(server, cluster))

    return serve.deployment(
        name=_APPLICATION,
        max_ongoing_requests=settings.max_streams + _MAX_REQUESTS,
    )(serve.ingress(build)()).bind()


def run(
    settings: ServeSettings,
    cluster_settings: ClusterSettings,
    ready: Callable[[ListenAddress], None],
) -> None:
    """Serve on the cluster until Ctrl-C or SIGTERM, and call `ready` with the address.

    If Ray Serve is already running, it keeps its address and its other applications. Raises the
    errors of `deployment` and `Cluster.auto`.
    """
    settings, token = with_token(settings)
    given = {name: getattr(cluster_settings, name) for name in cluster_settings.model_fields_set}
    with Cluster.auto(**given) as cluster:
        # The replica may have another Ray job and another working directory.
        update: dict[str, object] = {"name": cluster.name}
        if cluster_settings.directory is not None:
            update["directory"] = cluster_settings.directory.resolve()
        shares = options.split((settings, cluster_settings.model_copy(update=update)))
        application = deployment(partial(options.join_shares, *shares))
        from ray import serve  # noqa: PLC0415
        from ray.serve.context import _get_global_client  # noqa: PLC0415 - the address is not public

        before = serve.status()
        if _APPLICATION in before.applications:
            raise InvalidConfig(
                f"Ray Serve already runs an application named {_APPLICATION!r}. Stop its command, "
                f"or call ray.serve.delete({_APPLICATION!r})."
            )
        if before.applications and not before.proxies:
            raise InvalidConfig(
                "Ray Serve runs without an HTTP proxy, as it does for self-hosted models. Use "
                "--cluster instead of --ray-serve, or run `serve start` before the first model."
            )
        is_shared = bool(before.proxies or before.applications)
        if is_shared:
            reject_settings(settings, "a Ray Serve that is already running", "host", "port")
        serve.start(http_options={"host": settings.host, "port": settings.port})
        try:
            serve.run(application, name=_APPLICATION, route_prefix="/")
            ready(ListenAddress(_get_global_client().root_url, token))
            wait_for_stop_signal()
        finally:
            serve.delete(_APPLICATION)
            # Other applications may have been deployed in the meantime.
            if not is_shared and not serve.status().applications:
                serve.shutdown()
