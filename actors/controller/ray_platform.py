"""The reconciler's `Platform` on Ray.

Ray's public state API needs the dashboard, so this module reads the GCS through `ray._private`.
"""

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

import ray
from ray._private import state as ray_state
from ray.exceptions import RayError

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.actors import options as actor_options
from agentraft_ray.actors.controller.reconciler import Process
from agentraft_ray.actors.rpc import names, ray_calls
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.errors import AgentRaftError

GPU_ONLY_LABEL = "agentraft.io/gpu-only"
"""Nodes with the value "true" get no actor that could run elsewhere, so that they can end early."""

_PLACEMENTS = ("accelerator_type", "label_selector", "node_id", "num_gpus", "resources")


class RayPlatform:
    """The actors of one deployment. Unless `is_detached`, they end with this process."""

    def __init__(self, resources: Mapping[str, float], *, is_detached: bool) -> None:
        self._resources = resources
        self.own_node: str = ray.get_runtime_context().get_node_id()
        self._lifetime = {"lifetime": "detached"} if is_detached else {}
        self._handles: dict[str, Any] = {}  # Ray stops an actor when its handle is dropped.
        self._peers: dict[str, Peer] = {}

    async def create(self, name: str, role: str, options: Mapping[str, Any]) -> None:
        """Request an actor, or adopt the actor that has its name."""
        is_pinned = not isinstance(options.get("scheduling_strategy", ""), str)
        if not is_pinned and not any(map(options.get, _PLACEMENTS)):
            options = {**options, "label_selector": {GPU_ONLY_LABEL: "!true"}}
        resources = {**options.get("resources", {}), **self._resources}
        options = {**options, **self._lifetime, "resources": resources, "get_if_exists": True}
        self._handles[name] = await _ray(partial(actor_options.create, role, name, options))

    async def kill(self, name: str, *, restart: bool = False) -> None:
        """Kill an actor, if it exists. With `restart`, a new process replaces it."""
        await _ray(partial(ray_calls.stop, name, restart=restart))
        if not restart:
            self._handles.pop(name, None)
            self._peers.pop(name, None)

    async def call(self, name: str, method: str, *args: object) -> Any:
        """Call a method of an actor."""
        if name not in self._peers:
            self._peers[name] = ray_calls.ray_peer(name)
        return await self._peers[name].call(method, *args)

    async def process(self, name: str) -> Process:
        """Return the state of an actor."""
        try:
            handle: Any = self._handles.get(name) or await _ray(partial(ray_calls.find, name))
        except PeerLost:
            return Process("dead")
        self._handles[name] = handle
        found = await _ray(partial(ray_state.actors, handle._actor_id.hex()))
        if found.get("State") == "ALIVE":
            return Process("alive", found["Address"]["NodeID"])
        if found.get("State") == "DEAD":
            return Process("dead", "", found["DeathCause"].runtime_env_failed_context.error_message)
        return Process("pending")

    async def draining_nodes(self) -> Collection[str]:
        """Return the nodes that have received a spot notice, an eviction or another drain."""
        nodes: Collection[str] = await _ray(ray_state.state.get_draining_nodes)
        return nodes


async def _ray[T](call: Callable[[], T]) -> T:
    try:
        return await runtime_threads.run(call)
    except (RayError, RuntimeError, TypeError, ValueError) as error:
        raise AgentRaftError(f"A call to Ray failed: {error}") from None


def actor_names(deployment: str) -> list[str]:
    """Return the names of a deployment's actors, or of all actors if `deployment` is ""."""
    if not ray.is_initialized():  # The call would start a new Ray instance.
        return []
    try:
        listed: list[dict[str, Any]] = ray.util.list_named_actors(all_namespaces=True)
    except RayError as error:
        raise AgentRaftError(f"Cannot list the actors of the Ray cluster: {error}") from None
    ours = [entry["name"] for entry in listed if entry["namespace"] == names.NAMESPACE]
    return sorted(name for name in ours if not deployment or name.startswith(f"{deployment}/"))
