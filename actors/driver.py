"""The driver actor, which runs the batches that programs hand over to a named deployment."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from agentraft_ray._engine.manager import OUTAGES
from agentraft_ray._util.event_loop import EventLoopThread
from agentraft_ray._util.import_paths import import_object
from agentraft_ray._util.retries import retry
from agentraft_ray.actors.control import ControlledActor, Statistics
from agentraft_ray.actors.rpc.messages import decode
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.batch._coordinator_port import CoordinatorPort
from agentraft_ray.batch._handover import Handover, StoredHandover
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.checkpoint._log.sanitize import described

__all__ = ["DriverActor", "Joined"]

_log = logging.getLogger("agentraft_ray")

_RETRY_S = (1.0, 2.0, 5.0)


class Joined(NamedTuple):
    """A client of the deployment: its event loop, its logs, and a loader of definitions."""

    loop: EventLoopThread
    logs: RunLogs
    load: Callable[[bytes], Awaitable[CoordinatorPort]]


class DriverActor(ControlledActor):
    """An actor that submits rows like any other client of its deployment.

    `join` is the import path of a function that returns `Joined` for a deployment's name.
    """

    def __init__(self, deployment: str, join: str, *, observing: bytes | None = None) -> None:
        self._joined: Joined = import_object(join)(deployment)
        self._batches: dict[str, tuple[bytes, asyncio.Task[None]]] = {}  # By handover.
        self._extra: set[asyncio.Task[None]] = set()
        super().__init__(observing)
        self._joined.loop.call(self.bind_work_loop)

    async def drive(self, batch: str, handover: bytes, is_extra: bool, definition: bytes) -> bool:
        """Start to run a batch if `definition` is given, and return whether it is running here."""
        given: Handover = decode(handover, Handover)
        if definition and given.id not in self._batches and not self.is_draining:
            work = self._joined.loop.wait(self._run(batch, given, is_extra, definition))
            self._batches[given.id] = definition, (task := asyncio.create_task(work))
            task.add_done_callback(lambda _: self._batches.pop(given.id))
            if is_extra:
                self._extra.add(task)
                task.add_done_callback(self._extra.discard)
        return given.id in self._batches

    async def definition(self, handover: str) -> bytes:
        """Return the definition of a running handover for a restarted controller, or b""."""
        return self._batches[handover][0] if handover in self._batches else b""

    async def _run(self, batch: str, handover: Handover, is_extra: bool, definition: bytes) -> None:
        stored = StoredHandover(self._joined.logs, batch)

        async def attempt() -> None:
            reason = ""
            try:
                await stored.drive(handover, await self._joined.load(definition), is_extra=is_extra)
            except (*OUTAGES, PeerLost):
                raise
            except Exception as error:  # noqa: BLE001 - importing user code can raise anything
                _log.warning(
                    "A driver of batch %s has stopped with %s.", batch, type(error).__name__
                )
                reason = described(error)
            if not is_extra:
                await stored.end(handover, reason)

        await retry(
            attempt,
            retry_on=(*OUTAGES, PeerLost),
            delays_s=_RETRY_S,
            on_retry=lambda error: _log.warning("Batch %s is waiting: %s", batch, error),
        )

    def _begin_drain(self) -> None:
        # The other batches continue until the controller has moved them.
        for task in list(self._extra):
            task.get_loop().call_soon_threadsafe(task.cancel)

    def _statistics(self) -> Statistics:
        return {"running": len(self._batches)}
