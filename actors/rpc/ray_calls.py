"""How to call an actor: over its direct connection, or through Ray if the call is about the process
itself.

Every exception of Ray ends here: a call either answers or raises PeerLost.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from typing import Any

import ray
from ray.exceptions import RayError, RayTaskError

from agentraft_ray._blocking import runtime_threads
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
"""Calls about the process itself, and calls that must reach a process whose work loop is blocked.
All others use the connection.
"""


class RayPeer(SocketPeer):
    """A named actor. It is looked up at the first call, and again after it was lost: what has the
    name by then is asked.

    The methods in `direct` use the connection even if they would otherwise go through Ray.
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
    """The handle of the actor with this name; blocks. Raises PeerLost if there is none."""
    try:
        return ray.get_actor(name, namespace=NAMESPACE)
    except ValueError:
        raise PeerLost(f"actor {name} does not exist", peer=name) from None
    except RayError as error:
        raise PeerLost(
            f"actor {name} cannot be looked up: {_first_line(error)}", peer=name
        ) from None


def is_dead(name: str) -> bool:
    """Whether no actor has this name; blocks. A restarting actor is not dead."""
    try:
        find(name)
    except PeerLost:
        return True
    return False


def start(name: str, create: Callable[[], Any]) -> Any:
    """The handle that `create` returns; blocks. Raises PeerLost where Ray refuses it, as for a name
    that another actor still has.
    """
    try:
        return create()
    except RayError as error:
        raise PeerLost(f"actor {name} cannot be created: {_first_line(error)}", peer=name) from None


def stop(name: str, *, restart: bool = False) -> None:
    """End the process of an actor at once; with `restart`, Ray starts it again. Does nothing if
    there is none.
    """
    with contextlib.suppress(PeerLost, RayError):
        ray.kill(find(name), no_restart=not restart)


def _first_line(error: BaseException) -> str:
    text = str(error).strip()
    return f"{type(error).__name__}: {text.splitlines()[0]}" if text else type(error).__name__


def ray_peer(name: str) -> Peer:
    """The actor with this name in Ray."""
    return RayPeer(name)
