"""Calls to named Ray actors.

No Ray exception escapes this module: a lost actor raises `PeerLost`.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from functools import cache
from typing import Any

import ray
from ray.core.generated.gcs_pb2 import ActorTableData
from ray.exceptions import RayError, RayTaskError

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.actors.rpc.batched_calls import BATCHED_METHODS, CallClient
from agentraft_ray.actors.rpc.names import NAMESPACE
from agentraft_ray.actors.rpc.peer import Channel, Peer, PeerLost, Receiver
from agentraft_ray.actors.rpc.sessions import ClientSession
from agentraft_ray.errors import AgentRaftError

_RESTART_WAIT_S = 1.0  # Ray takes at least this long to fail a call to a restarting actor.
_RESTART_POLL_S = 0.05


class RayPeer:
    """A client for a named Ray actor.

    The name is resolved on the first call, and again after the actor is lost.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._methods: Callable[[str], Any] | None = None
        self._is_lost = False
        self._batched: dict[asyncio.AbstractEventLoop, CallClient] = {}

    def __repr__(self) -> str:
        return f"RayPeer({self.name!r})"

    async def open_channel(self, receiver: Receiver, *args: Any) -> Channel:
        """Open a channel to the actor, or raise `PeerLost`."""
        session = ClientSession(self)
        await session.open(receiver, args)
        return session

    def notify(self, method: str, *args: Any) -> None:
        """Call a method from any thread and ignore the outcome. Requires an earlier `call`."""
        if (methods := self._methods) is not None and ray.is_initialized():
            with contextlib.suppress(RayError):
                methods(method).remote(*args)

    async def call(self, method: str, *args: Any) -> Any:
        """Call a method of the actor and return its result.

        Raises:
            PeerLost: The actor is gone.
            AgentRaftError: The method raised an exception.
        """
        if method not in BATCHED_METHODS:
            return await self._call_alone(method, args)
        loop = asyncio.get_running_loop()
        client = self._batched.get(loop)
        if client is None or client.is_lost:
            client = self._batched[loop] = CallClient(self)
        return await client.call(method, args)

    async def _resolve(self) -> Any:
        """Return the actor's handle once the actor is not restarting, or raise `PeerLost`.

        Ray holds a call to a restarting actor for up to two seconds, and then fails it even if the
        actor is back (`tests/upstream/ray_fails_calls_after_restart.sh`).
        """
        deadline = time.monotonic() + _RESTART_WAIT_S
        handle = await runtime_threads.run(find, self.name)
        # This sends no request. The public state API needs the dashboard.
        while handle._get_local_state() == ActorTableData.RESTARTING:
            if time.monotonic() >= deadline:
                raise PeerLost(f"actor {self.name} is still restarting", peer=self.name)
            await asyncio.sleep(_RESTART_POLL_S)
        return handle

    async def _call_alone(self, method: str, args: tuple[Any, ...]) -> Any:
        if not ray.is_initialized():  # The call would start a new Ray instance.
            raise PeerLost(f"actor {self.name} is unreachable: Ray is shut down", peer=self.name)
        methods = self._methods
        try:
            if methods is None or self._is_lost:
                methods = self._methods = _methods_of(await self._resolve())
                self._is_lost = False
            return await methods(method).remote(*args)
        except RayTaskError as error:
            raise AgentRaftError(
                f"actor {self.name} failed in {method}: {error.cause!r}\n{error}"
            ) from None
        except RayError as error:
            if self._methods is methods:
                self._is_lost = True
            raise PeerLost(
                f"actor {self.name} was lost in {method}: {_first_line(error)}", peer=self.name
            ) from None


def _methods_of(handle: Any) -> Callable[[str], Any]:
    """Return a function that looks up an actor's methods by name.

    Ray must not retry a call, because only the run's log shows whether a lost call took effect.
    Task events are disabled because they cost CPU and would show only batches.
    """
    return cache(
        lambda method: getattr(handle, method).options(max_task_retries=0, enable_task_events=False)
    )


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
