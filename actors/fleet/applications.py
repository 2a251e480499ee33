"""A process's connection to the manager and the replicas of a fleet.

Actors call the replicas directly. A user's program calls them through the manager, because a handle
of Ray Serve would reconnect to Ray after the program has disconnected.
"""

import asyncio
import contextlib
import functools
import threading
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import RayActorError, RayError

from agentraft_ray._serving.settings import EngineSettings
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.import_paths import import_object
from agentraft_ray._util.retries import retry
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.actors.fleet import serving
from agentraft_ray.actors.fleet.registry import NAMESPACE, Registry
from agentraft_ray.actors.fleet.table import FleetSettings
from agentraft_ray.actors.rpc import ray_calls
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.taxonomy import FaultKind, VerifierFault

if TYPE_CHECKING:
    from ray.serve.handle import DeploymentHandle


_MANAGER = "agentraft_ray.actors.fleet.manager:FleetManager"
_MANAGER_TIMEOUT_S = 120.0
_CLOSE_TIMEOUT_S = 10.0
_MAX_CALLS = 10_000


class Applications:
    """A client for the models of one fleet.

    Args:
        settings: The fleet.
        is_direct: Whether requests go straight to the replicas, instead of through the manager. In
            a user's program, a handle of Ray Serve would reconnect to Ray after `ray.shutdown()`.
    """

    def __init__(self, settings: FleetSettings, *, is_direct: bool = True) -> None:
        self.settings = settings
        self._is_direct = is_direct
        self._manager: Any = None
        self._handles: dict[tuple[str, str], DeploymentHandle[Any]] = {}
        self._connecting = threading.Lock()

    @functools.cached_property
    def registry(self) -> Registry:
        """The desired state."""
        return Registry.of(self.settings.owner)

    async def manage(self, method: str, *args: object) -> Any:
        """Call an idempotent method of `FleetManager`, and start that actor if necessary.

        Raises:
            PeerLost: The manager stays unavailable, or the deployment has ended.
        """
        call = functools.partial(self._call_manager, method, *args)
        try:
            async with asyncio.timeout(_MANAGER_TIMEOUT_S):
                return await retry(call, retry_on=RayActorError, delays_s=[0.5])
        except (RayError, TimeoutError) as error:
            raise PeerLost(f"The fleet's manager is unavailable: {brief(error)}") from error

    def notify(self, method: str, *args: object) -> None:
        """Call a method of the manager without waiting, if this client is connected to it."""
        if self._manager is not None and ray.is_initialized():
            getattr(self._manager, method).remote(*args)

    async def call(self, engine: EngineSettings, method: str, *args: object) -> Any:
        """Return the result of ``method(engine, *args)`` of a `Replica`, or a fault if it is lost.

        Call this inside `ModelUse.run`, which starts the model and keeps it running.
        """
        try:
            if not self._is_direct:
                return await self._call_manager("forward", engine, method, *args)
            return await self._call_replica(engine, method, *args)
        except (RayError, PeerLost) as error:
            return VerifierFault(FaultKind.CONNECTION, brief(error), "vllm", has_answered=True)

    async def _call_replica(self, engine: EngineSettings, method: str, *args: object) -> Any:
        if (engine.key, method) not in self._handles:
            await runtime_threads.run(self._connect, engine.key, method)
        response = self._handles[engine.key, method].remote(engine, *args)
        try:
            return await response
        except asyncio.CancelledError:
            response.cancel()
            raise
        except serving.import_serve().exceptions.RayServeException as error:
            raise PeerLost(brief(error)) from error

    def _connect(self, key: str, method: str) -> None:
        with self._connecting:
            if (key, method) not in self._handles:
                handle = serving.handle_of(self.registry, key)
                self._handles[key, method] = handle.options(method_name=method)

    async def _call_manager(self, method: str, *args: object) -> Any:
        if not ray.is_initialized():  # A call would start a new Ray instance.
            raise PeerLost("This program has disconnected from Ray.")
        if self._manager is None:
            self._manager = await runtime_threads.run(self._find_manager)
        reply = getattr(self._manager, method).remote(*args)
        try:
            return await reply
        except asyncio.CancelledError:
            if method == "forward" and ray.is_initialized():
                ray.cancel(reply)
            raise
        except RayActorError:
            self._manager = None
            raise

    def _find_manager(self) -> Any:
        if (manager := self.registry.manager()) is not None:
            return manager
        # The manager and the replicas must inherit the deployment's runtime_env, and not a step's.
        owner: Any = ray_calls.find(self.settings.owner)
        started = owner.__ray_call__.remote(_start_manager, self.settings, self.registry)
        return ray.get(started, timeout=_MANAGER_TIMEOUT_S)


def _start_manager(_owner: object, settings: FleetSettings, registry: Registry) -> Any:
    manager: Any = ray.remote(import_object(_MANAGER))
    return manager.options(
        name=registry.id,
        namespace=NAMESPACE,
        get_if_exists=True,
        lifetime="detached",
        num_cpus=0,
        resources={"node:__internal_head__": 0.0001},  # Ray Serve's controller runs there too.
        max_restarts=-1,
        max_concurrency=_MAX_CALLS,
    ).remote(settings, registry)


def delete_fleet(registry: Registry) -> None:
    """Delete the applications and state of a fleet."""
    if (manager := registry.manager()) is not None:
        # A manager that does not respond cleans up when it notices that its owner has ended.
        with contextlib.suppress(RayError):
            ray.get(manager.close.remote(), timeout=_CLOSE_TIMEOUT_S)
            ray.kill(manager)
    registry.clear()
