"""Calls to named actors, over a direct connection or through Ray.

Calls that manage the process itself go through Ray. No Ray exception escapes this module: a lost
actor raises `PeerLost`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from typing import Any

import ray
from ray.exceptions import RayError, RayTaskError

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.actors.rpc.connection import SocketPeer
from agentraft_ray.actors.rpc.names import NAMESPACE
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.errors import AgentRaftError

__all__ = ["RayPeer", "find", "is_dead", "ray_peer", "start", "stop"]

_OVER_RAY = frozenset(
    {
        "cancel",
        "configure",
        "describe",
        "disown",
        "drain",
        "listen",
        "ping",
        "release_lease",
        "renew_lease",
        "revoke_lease",
        "shut_down",
        "stats",
        "wait_forever",
    }
)
"""The methods that are called through Ray instead of the direct connection.

They manage the process itself, or must reach a process whose work loop is blocked.
"""


class RayPeer(SocketPeer):
    """A client for a named Ray actor.

    The name is resolved on the first call, and again after the actor is lost. The methods in
    `direct` use the direct connection even if they would otherwise go through Ray.
    """

    def __init__(self, name: str, direct: Collection[str] = ()) -> None:
        super().__init__(name, _OVER_RAY.difference(direct))
        self._handle: Any = None

    def __repr__(self) -> str:
        return f"RayPeer({self.name!r})"

    def _forget_process(self) -> None:
        self._handle = None

    async def _call_control(self, method: str, *args: Any) -> Any:
        handle = self._handle
        if handle is None:
            handle = self._handle = await runtime_threads.run(find, self.name)
        try:
            return await getattr(handle, method).remote(*args)
        except RayTaskError as error:
            raise AgentRaftError(
                f"actor {self.name} failed in {method}: {error.cause!r}\n{error.traceback_str}"
            ) from None
        except RayError as error:
            if self._handle is handle:
                self._handle = None
            raise PeerLost(
                f"actor {self.name} was lost in {method}: {_first_line(error)}", peer=self.name
            ) from None


def find(name: str) -> Any:
    """Return the handle of a named actor, or raise `PeerLost`. This call blocks."""
    try:
        return ray.get_actor(name, namespace=NAMESPACE)
    except ValueError:
        raise PeerLost(f"actor {name} does not exist", peer=name) from None
    except RayError as error:
        raise PeerLost(
            f"actor {name} cannot be looked up: {_first_line(error)}", peer=name
        ) from None


def is_dead(name: str) -> bool:
    """Return True if no actor has this name. This call blocks.

    A restarting actor is not dead.
    """
    try:
        find(name)
    except PeerLost:
        return True
    return False


def start(name: str, create: Callable[[], Any]) -> Any:
    """Call `create` and return the actor handle. This call blocks.

    Raises:
        PeerLost: Ray cannot create the actor, for example because its name is still in use.
    """
    try:
        return create()
    except RayError as error:
        raise PeerLost(f"actor {name} cannot be created: {_first_line(error)}", peer=name) from None


def stop(name: str, *, restart: bool = False) -> None:
    """Kill an actor's process, if it exists. With `restart`, Ray starts it again."""
    with contextlib.suppress(PeerLost, RayError):
        ray.kill(find(name), no_restart=not restart)


def _first_line(error: BaseException) -> str:
    text = str(error).strip()
    return f"{type(error).__name__}: {text.splitlines()[0]}" if text else type(error).__name__


def ray_peer(name: str) -> Peer:
    """Return a client for the Ray actor with this name."""
    return RayPeer(name)
