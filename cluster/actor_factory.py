"""Creates and stops the actors of a deployment on Ray, for the supervisor. It holds their handles: an actor ends with its handle."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from agentraft_ray.actors import options
from agentraft_ray.actors.rpc import ray_calls
from agentraft_ray.actors.rpc.lines import PeerLost
from agentraft_ray.actors.rpc.messages import Pong, decode
from agentraft_ray.actors.supervisor import ChildSpec
from agentraft_ray.cluster import ray_session

__all__ = ["NameTaken", "Placement", "RayActorFactory"]

_CALL_S = 5.0


class NameTaken(Exception):
    """Another program has a deployment of this name. No AgentRaftError: a supervisor must not try again."""


@dataclass(frozen=True)
class Placement:
    """What an actor is created with. `args` makes its constructor's arguments; the others are its demands on Ray."""

    role: str
    args: Callable[[], tuple[Any, ...]]
    num_cpus: float = 0.0
    num_gpus: float = 0.0
    resources: Mapping[str, float] = field(default_factory=dict)
    node_id: str | None = None
    observing: bytes | None = None

    @property
    def demands(self) -> dict[str, float]:
        """What it claims of a node, as Ray names it."""
        claims = {"CPU": self.num_cpus, "GPU": self.num_gpus, **self.resources}
        return {name: round(amount, 4) for name, amount in claims.items() if amount}


class RayActorFactory:
    """See `actors.supervisor.ActorFactory`. Ray ends an actor when the handle from its creation is gone, so those are kept here."""

    def __init__(self) -> None:
        self.places: dict[str, Placement] = {}
        self._handles: dict[str, Any] = {}
        self._peers: dict[str, ray_calls.RayPeer] = {}
        self._first: asyncio.Future[None] | None = None
        self._turn = asyncio.Lock()

    async def ping(self, name: str) -> Pong | None:
        """See `ActorFactory.ping`."""
        found = await self._call(name, "ping")
        return None if found is None else decode(found, Pong)

    async def is_gone(self, name: str) -> bool:
        """See `ActorFactory.is_gone`."""
        return await asyncio.to_thread(ray_calls.is_dead, name)

    async def stats(self, name: str) -> Mapping[str, float | int | str] | None:
        """See `ActorFactory.stats`."""
        found: Mapping[str, float | int | str] | None = await self._call(name, "stats")
        return found

    async def drain(self, name: str) -> None:
        """See `ActorFactory.drain`."""
        await self._call(name, "drain")

    async def flush(self, name: str) -> None:
        """Export the spans and metrics of an actor before it ends."""
        await self._call(name, "flush")

    async def kill(self, name: str, restart: bool) -> None:
        """See `ActorFactory.kill`."""
        await asyncio.to_thread(ray_calls.stop, name, restart=restart)

    async def create(self, spec: ChildSpec) -> None:
        """See `ActorFactory.create`. The first child is made before the others: with its name, a program has the deployment.

        Raises NameTaken where another one has it.
        """
        if self._first is None:
            self._first = asyncio.ensure_future(self._claim(spec))
        await self._first
        async with self._turn:  # in the order of the calls, in which Ray spreads them
            if await self.is_gone(spec.name):
                await self._make(spec)

    async def _claim(self, spec: ChildSpec) -> None:
        if await self.is_gone(spec.name):
            with contextlib.suppress(PeerLost):  # for the name, or for what `create` will meet again
                await self._make(spec)
        if spec.name not in self._handles and not await self.is_gone(spec.name):
            raise NameTaken(spec.name)

    async def _make(self, spec: ChildSpec) -> None:
        place = self.places[spec.name]
        demands: dict[str, Any] = {"num_cpus": place.num_cpus, "num_gpus": place.num_gpus, "resources": place.resources}
        create = partial(options.create, place.role, spec.name, place.args(), **demands, node_id=place.node_id, observing=place.observing)
        self._handles[spec.name] = await asyncio.to_thread(ray_calls.start, spec.name, create)

    def without_place(self) -> dict[str, str]:
        """The actors that no node has room for, and what each of them claims; blocks. Raises AgentRaftError where Ray does not say."""
        unplaced = ray_session.unplaced_requests()
        return {
            name: ", ".join(f"{amount:g} {resource}" for resource, amount in place.demands.items())
            for name, place in self.places.copy().items()  # others change it meanwhile
            if place.demands in unplaced and name in self._handles and ray_session.has_no_process(self._handles[name])
        }

    def forget(self, name: str) -> None:
        """Drop the handle of an actor, which ends with it."""
        self.places.pop(name, None)
        self._handles.pop(name, None)
        self._peers.pop(name, None)

    async def _call(self, name: str, method: str) -> Any:
        peer = self._peers.get(name) or self._peers.setdefault(name, ray_calls.RayPeer(name))
        try:
            async with asyncio.timeout(_CALL_S):
                return await peer.call(method)
        except (PeerLost, TimeoutError):
            return None
