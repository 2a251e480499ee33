"""The operator's main loop, which periodically lists and reconciles all custom resources.

It uses no watches, so it has no state to recover after a restart or an outage of the API server.

kopf would copy each spec into an annotation, and Helm templates for clusters would be a second
implementation without a status. The operator cannot read or delete Secrets, or delete volume
claims, so it never deletes data.
"""

import asyncio
import contextlib
import logging
import secrets
import socket
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.periodic import repeat
from agentraft_ray.cluster.kubernetes._api_server import ApiError, ApiServer
from agentraft_ray.cluster.kubernetes._batch_controller import reconcile_batch, set_batch_state
from agentraft_ray.cluster.kubernetes._cluster_controller import (
    reconcile_cluster,
    set_cluster_state,
)
from agentraft_ray.cluster.kubernetes._election import Election
from agentraft_ray.cluster.kubernetes._objects import Manifest
from agentraft_ray.cluster.kubernetes._reconciler import Reconciler, ResourceState
from agentraft_ray.errors import InvalidConfig

_log = logging.getLogger("agentraft_ray")

_MAX_CONCURRENCY = 8
_MAX_STALL_S = 300.0  # without progress, after which the health check fails
_SHORT_TIMEOUT_S = 5.0

_CONTROLLERS = {
    "AgentRaftCluster": (reconcile_cluster, set_cluster_state),
    "AgentRaftBatch": (reconcile_batch, set_batch_state),
}


@dataclass(frozen=True)
class OperatorSettings:
    """The options of `agentraft kubernetes operator`, whose help describes them."""

    namespace: str | None
    interval_s: float
    lease_duration_s: int
    health_host: str
    health_port: int


async def run_operator(settings: OperatorSettings) -> None:
    """Run the operator until it is cancelled. Its Lease is in the namespace of its credentials."""
    with importing_extra("The Kubernetes operator", "kubernetes"):
        import kr8s.asyncio  # noqa: PLC0415

    try:
        client = await kr8s.asyncio.api()
    except Exception as error:  # kr8s passes on the errors of its dependencies
        raise InvalidConfig(
            f"Cannot connect to the Kubernetes API server: {error!r}. Run the operator in a "
            "pod, or set KUBECONFIG."
        ) from error
    api = ApiServer(client)
    identity = f"{socket.gethostname()}_{secrets.token_hex(4)}"
    _log.info("Started as %s.", identity)
    election = Election(api, client.namespace, identity, settings.lease_duration_s)
    await _Operator(api, election, settings).run()


class _Operator:
    def __init__(self, api: ApiServer, election: Election, settings: OperatorSettings) -> None:
        self._api = api
        self._election = election
        self._settings = settings
        self._applied: dict[str, str] = {}
        self._slots = asyncio.Semaphore(_MAX_CONCURRENCY)
        self._progress_at = time.monotonic()

    async def run(self) -> None:
        settings = self._settings
        health = asyncio.start_server(
            self._serve_health, settings.health_host, settings.health_port
        )
        try:
            async with await health, asyncio.TaskGroup() as tasks:
                tasks.create_task(_repeat(self._election.renew, settings.lease_duration_s / 6))
                tasks.create_task(_repeat(self._reconcile_all, settings.interval_s))
        finally:
            with contextlib.suppress(Exception):  # the Lease then expires
                await asyncio.wait_for(self._election.resign(), _SHORT_TIMEOUT_S)

    async def _reconcile_all(self) -> None:
        self._progress_at = time.monotonic()
        if not self._election.is_leader:
            return
        reconciler = Reconciler(self._api, self._settings.namespace, self._applied)
        for kind in _CONTROLLERS:
            resources = await reconciler.list_objects(kind)
            await asyncio.gather(*(self._reconcile(reconciler, one) for one in resources))
        self._applied = reconciler.applied

    async def _reconcile(self, reconciler: Reconciler, resource: Manifest) -> None:
        name = "{} {namespace}/{name}".format(resource["kind"], **resource["metadata"])
        async with self._slots:
            if self._election.is_leader:
                await _attempt(_reconcile_or_report(reconciler, resource), name)
            self._progress_at = time.monotonic()

    async def _serve_health(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Respond to a health check with 200, or with 503 if the main loop has stalled.

        An outage of the API server does not fail the check, because a restart would not help.
        """
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), _SHORT_TIMEOUT_S)
            stalled_s = time.monotonic() - self._progress_at - self._settings.interval_s
            status = b"200 OK" if stalled_s < _MAX_STALL_S else b"503 Service Unavailable"
            writer.write(b"HTTP/1.1 %b\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % status)


async def _reconcile_or_report(reconciler: Reconciler, resource: Manifest) -> None:
    """Reconcile a resource, and write any error that a user must fix to its status."""
    reconcile, set_state = _CONTROLLERS[resource["kind"]]
    try:
        await reconcile(reconciler, resource)
    except InvalidConfig as error:
        await set_state(reconciler, resource, ResourceState("InvalidConfig", str(error), True))
    except ApiError as error:
        if error.status_code in (400, 403, 422):
            await set_state(
                reconciler, resource, ResourceState("RequestRejected", str(error), True)
            )
        else:
            raise


async def _repeat(work: Callable[[], Awaitable[None]], interval_s: float) -> None:
    await repeat(
        lambda: _attempt(work(), "The operator"), every_s=interval_s, name="run the operator"
    )


async def _attempt(work: Awaitable[None], subject: str) -> None:
    try:
        await work
    except Exception as error:  # noqa: BLE001 - the next pass tries again
        if not (isinstance(error, ApiError) and error.status_code == 409):  # a stale version
            _log.warning("%s will retry after %r", subject, error)
