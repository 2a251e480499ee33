"""A replica of a model on Ray Serve, which runs one vLLM server on a private Unix socket."""

import asyncio
import contextlib
import logging
import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Mapping, Sequence
from pathlib import Path
from typing import Any

import ray
from ray.exceptions import RayError
from ray.util.metrics import Gauge

from agentraft_ray._serving.settings import EngineSettings, Input
from agentraft_ray._serving.vllm.server import SupervisedServer
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.periodic import repeat
from agentraft_ray.actors.fleet.batching import Result
from agentraft_ray.actors.fleet.registry import Registry
from agentraft_ray.actors.fleet.status import ServerStatus
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import VerifierFault

_log = logging.getLogger("agentraft_ray")

_POLL_S = 0.2
_REPORT_S = 5.0
_READ_EXITS_S = 0.5


class Replica:
    """The class that Ray Serve deploys. Its constructor returns once the server is ready.

    Args:
        settings: The server to run.
        registry: The fleet to whose manager the replica reports.

    Raises:
        InvalidConfig: The server cannot start.
    """

    async def __init__(self, settings: EngineSettings, registry: Registry) -> None:  # type: ignore[misc]
        _listen_on_node_address()
        context = ray.get_runtime_context()
        logs = Path(context.get_temp_dir(), context.get_session_name(), "logs")
        self._server = SupervisedServer(settings, logs)
        self._registry = registry
        self._name = context.get_actor_name() or ""
        self._gauges: dict[str, Gauge] = {}
        self._known_exits: set[bytes] = set()
        self._is_ending = False
        self._exit_is_known = asyncio.Event()
        self._depth = 0
        self._area = 0.0
        self._changed_at = self._reported_at = time.monotonic()
        self._reporter = asyncio.create_task(
            repeat(self._report, every_s=_REPORT_S, name="report metrics", retry_on=Exception)
        )
        if (fault := await self._server.ready()) is not None:
            await runtime_threads.run(self._server.close)
            await self._call_manager("report_failed_start", fault.message)
            raise InvalidConfig(fault.message)
        await self._read_exits()
        self._reader = asyncio.create_task(
            repeat(self._read_exits, every_s=_READ_EXITS_S, name="read exits", retry_on=PeerLost)
        )
        self._monitor = asyncio.create_task(self._exit_with_server())

    async def score(self, settings: EngineSettings, batch: list[Sequence[Input]]) -> list[Result]:
        """Score each request separately, so that an invalid one fails no other."""
        requests = (self._answer(self._server.score(settings, item)) for item in batch)
        return await asyncio.gather(*requests)

    async def chat(
        self, settings: EngineSettings, body: Mapping[str, Any]
    ) -> Mapping[str, Any] | VerifierFault:
        """Return the response to a Chat Completions request."""
        return await self._answer(self._server.chat(settings, body))

    async def _answer[T](self, request: Awaitable[T]) -> T:
        self._change_depth(1)
        try:
            result = await request
            if self._is_ending or self._server.state.restarts:
                # Otherwise a lost request could end another replica before that knows the suspects.
                await self._exit_is_known.wait()
            return result
        finally:
            self._change_depth(-1)

    async def record_autoscaling_stats(self) -> dict[str, float]:
        """Return the mean number of open requests since the previous call."""
        self._change_depth(0)
        mean = self._area / max(1e-9, self._changed_at - self._reported_at)
        self._area = 0.0
        self._reported_at = self._changed_at
        return {"depth": mean}

    def __del__(self) -> None:
        """Free the GPU before Ray gives it to another replica. Ray Serve calls this method."""
        self._server.close()

    async def _report(self) -> None:
        """Pass vLLM's metrics on to Ray's metrics and to the fleet's status."""
        metrics = _totals(await self._server.metrics())
        tags = {"model": self._server.settings.model, "replica": self._name.rpartition("#")[2]}
        for name, value in metrics.items():
            if name not in self._gauges:
                self._gauges[name] = Gauge(name.replace(":", "_"), name, tuple(tags))
            self._gauges[name].set(value, tags)
        status = ServerStatus(ray.util.get_node_ip_address(), str(self._server.log), metrics)
        await self._call_manager("report", self._name, status)

    async def _call_manager(self, method: str, *args: object) -> None:
        if (manager := await runtime_threads.run(self._registry.manager)) is not None:
            with contextlib.suppress(RayError, TimeoutError):
                async with asyncio.timeout(_REPORT_S):
                    await getattr(manager, method).remote(self._server.settings.key, *args)

    def _change_depth(self, change: int) -> None:
        now = time.monotonic()
        self._area += self._depth * (now - self._changed_at)
        self._depth = self._depth + change
        self._changed_at = now

    async def _read_exits(self) -> None:
        """Learn which requests the model's other replicas have lost."""
        key = self._server.settings.key
        exits = await runtime_threads.run(self._registry.exits, key, self._known_exits)
        self._known_exits.update(exits)
        for ended in exits.values():
            self._server.isolation.add(ended)

    async def _exit_with_server(self) -> None:
        """End this process when the server fails, so that requests go to other replicas.

        Only a replica that outlives its server records an exit, so a lost node blames no request.
        """
        while not (state := self._server.state).restarts:  # noqa: ASYNC110 - another thread sets the state
            await asyncio.sleep(_POLL_S)
        self._is_ending = True
        self._reader.cancel()  # This replica must not count its own exit twice.
        try:
            async with asyncio.timeout(_REPORT_S):
                if state.ended is not None:
                    key = self._server.settings.key
                    await runtime_threads.run(self._registry.add_exit, key, state.ended)
            await runtime_threads.run(self._server.close)
            await asyncio.sleep(2 * _READ_EXITS_S)
            self._exit_is_known.set()
            await asyncio.sleep(_POLL_S)  # The responses are on their way.
        finally:
            os._exit(1)


def _totals(page: str) -> dict[str, float]:
    """Return vLLM's own metrics in a Prometheus page, summed over their labels."""
    from prometheus_client.parser import text_string_to_metric_families  # noqa: PLC0415 - part of Ray Serve

    totals = defaultdict[str, float](float)
    for family in text_string_to_metric_families(page):
        for name, _, value, *_ in family.samples:
            if name.startswith("vllm:") and not name.endswith(("_bucket", "_created", "_info")):
                totals[name] += value
    return dict(totals)


def _listen_on_node_address() -> None:
    """Bind this replica's gRPC port to its node's address, which is loopback on a local Ray.

    Ray Serve has no option for this. It binds all interfaces after the constructor returns.
    """
    from ray.serve._private import replica  # noqa: PLC0415 - an optional extra
    from ray.util import get_node_ip_address  # noqa: PLC0415

    names = vars(replica)
    if (bind := names.get("add_port_to_grpc_server")) is None:
        _log.warning("On this release of Ray, model replicas may listen on all interfaces.")
        return
    host = get_node_ip_address()
    address = f"[{host}]:0" if ":" in host else f"{host}:0"
    names["add_port_to_grpc_server"] = lambda server, _: bind(server, address)
