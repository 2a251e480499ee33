"""What every actor answers besides its work: pings, drain requests and requests for its figures.

Calls of the control group run in another thread, on another event loop than the work. Here is all that both sides touch.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from collections.abc import Callable

from agentraft_ray.actors.observing import Observer
from agentraft_ray.actors.rpc.lines import LineServer
from agentraft_ray.actors.rpc.messages import Pong, encode

__all__ = ["ControlledActor", "Figures"]

Figures = dict[str, float | int | str]

_HEARTBEAT_S = 0.5
_HEARTBEATS_PER_REPORT = 4  # of figures for metrics, which Ray takes on every ten seconds


class ControlledActor:
    """The base of an actor class. Work methods call `at_work()` first; `ping`, `drain`, `stats` and `flush` are for the control group.

    `incarnation` is random for each start of the actor: if it changes, the actor has lost its memory.
    `observing` = encoded `Observing`, None to observe nothing.
    """

    def __init__(self, observing: bytes | None = None) -> None:
        self.incarnation = secrets.token_hex(8)
        self._born_at = time.monotonic()
        self._due_at = self._born_at
        self._draining = False
        self._work_loop: asyncio.AbstractEventLoop | None = None
        self._observer = None if observing is None else Observer(observing, self._shown)
        self._heartbeats = 0
        self._lines: LineServer | None = None
        try:
            self._heartbeat(asyncio.get_running_loop())
        except RuntimeError:  # not made inside a loop: the first work call brings one
            return

    @property
    def is_draining(self) -> bool:
        """Whether this actor is draining."""
        return self._draining

    def at_work(self) -> None:
        """Register the running event loop as the work loop. Cheap; every work method begins with it."""
        loop = asyncio.get_running_loop()
        if loop is not self._work_loop:
            self._heartbeat(loop)

    async def listen(self, elsewhere: bool) -> bytes:
        """The `Address` of a line to this actor; `elsewhere`: for a process on another machine."""
        self.at_work()
        if self._lines is None:
            self._lines = LineServer(self)
        return encode(await self._lines.elsewhere(_own_address()) if elsewhere else await self._lines.here())

    def on_work_loop(self, call: Callable[[], object]) -> None:
        """Schedule `call` on the work loop, from any thread; does nothing if there is no work loop yet."""
        if self._work_loop is not None and not self._work_loop.is_closed():
            self._work_loop.call_soon_threadsafe(call)

    # --- the control group -------------------------------------------------------------------------------------------------

    async def ping(self) -> bytes:
        """A `Pong`; it comes even while the work loop is blocked, and says for how long it has been."""
        return encode(Pong(self.incarnation, os.getpid(), self._lag_s()))

    async def drain(self) -> None:
        """Accept nothing new from now on; work in progress continues."""
        if not self._draining:
            self._draining = True
            self.on_work_loop(self._begin_drain)

    async def stats(self) -> Figures:
        """The figures of this actor since its start."""
        own: Figures = {
            "incarnation": self.incarnation,
            "pid": os.getpid(),
            "age_s": time.monotonic() - self._born_at,
            "draining": int(self._draining),
        }
        return own | self._shown()

    async def flush(self) -> None:
        """Export the pending spans and metrics of this process, which is about to end: Ray gives actors no shutdown hook."""
        if self._observer is not None:
            await asyncio.to_thread(self._observer.flush)

    # --- for subclasses ----------------------------------------------------------------------------------------------------

    def _begin_drain(self) -> None:
        """Called once on the work loop when draining begins."""

    def _figures(self) -> Figures:
        """The figures of this kind of actor. Called in the control thread: read, do not change."""
        return {}

    # --- the heartbeat -----------------------------------------------------------------------------------------------------

    def _shown(self) -> Figures:
        return {"lag_s": self._lag_s(), **self._figures()}

    def _heartbeat(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._observer is not None and self._work_loop is None:
            loop.call_soon(self._observer.begin)
        self._work_loop = loop
        self._due_at = time.monotonic() + _HEARTBEAT_S
        loop.call_later(_HEARTBEAT_S, self._next_heartbeat, loop)

    def _next_heartbeat(self, loop: asyncio.AbstractEventLoop) -> None:
        if loop is not self._work_loop:  # the work has moved to another loop, which has its own heartbeat
            return
        self._heartbeats += 1
        if self._observer is not None and self._heartbeats % _HEARTBEATS_PER_REPORT == 0:
            self._observer.report()
        self._heartbeat(loop)

    def _lag_s(self) -> float:
        return max(0.0, time.monotonic() - self._due_at) if self._work_loop is not None else 0.0


def _own_address() -> str:
    """The address of this node, as Ray knows it."""
    from ray.util import get_node_ip_address  # noqa: PLC0415 - only actors on Ray are called from other machines

    return str(get_node_ip_address())
