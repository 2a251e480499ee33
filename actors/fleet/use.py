"""The requests of one event loop, which start the fleet's models and keep them running."""

import asyncio
import contextlib
import contextvars
import logging
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from agentraft_ray._serving.settings import EngineSettings, not_ready
from agentraft_ray.actors.fleet.applications import Applications
from agentraft_ray.actors.fleet.status import ModelStatus
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_log = logging.getLogger("agentraft_ray")

_REPORT_S = 0.5


@dataclass
class _Use:
    """The requests for one model. Each is represented by the timer that can interrupt it."""

    fault: VerifierFault  # The latest reason why the model was not ready.
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    requests: set[asyncio.Timeout] = field(default_factory=set)
    is_reported: bool = False

    def update(self, status: ModelStatus) -> None:
        if status.state == "running":
            self.ready.set()
            return
        self.ready.clear()
        if status.state == "failed":
            self.fault = VerifierFault(FaultKind.UNAVAILABLE, status.message, "vllm")
        elif status.message:
            # A waiting run shows a new message only if the fault's source changes.
            self.fault = not_ready(status.message, "ray" if status.state == "waiting" else "vllm")
        if status.state in ("failed", "replaced"):
            for timer in self.requests:
                if not timer.expired():
                    timer.reschedule(0)


class ModelUse:
    """A reporter of open requests to the fleet's manager. Use it from one event loop only."""

    def __init__(self, applications: Applications) -> None:
        self._applications = applications
        self._id = secrets.token_hex(8)
        self._uses: dict[EngineSettings, _Use] = {}
        self._has_new_model = asyncio.Event()
        self._reporter: asyncio.Task[None] | None = None

    async def run[T](
        self, engine: EngineSettings, send: Callable[[], Awaitable[T]]
    ) -> T | VerifierFault:
        """Return the result of `send` once the model runs, or a fault if it cannot start.

        The caller sets the timeout.
        """
        if (use := self._uses.get(engine)) is None:
            use = self._uses[engine] = _Use(not_ready(f"the server of {engine.model} is starting"))
            self._has_new_model.set()
        if self._reporter is None or self._reporter.done():
            # The task must not belong to the step that happens to start it.
            self._reporter = asyncio.create_task(self._report(), context=contextvars.Context())
        try:
            async with asyncio.timeout(None) as timer:
                use.requests.add(timer)
                await use.ready.wait()
                return await send()
        except TimeoutError:
            if not timer.expired():
                raise
            return use.fault
        finally:
            use.requests.discard(timer)
            use.is_reported = False

    def outage(self, engine: EngineSettings) -> VerifierFault | None:
        """Return the reason why the open requests for a model are waiting, if it is not running."""
        use = self._uses.get(engine)
        return None if use is None or use.ready.is_set() else use.fault

    def depth(self, key: str) -> int:
        """Return the number of open requests for a server."""
        return sum(len(use.requests) for engine, use in self._uses.items() if engine.key == key)

    async def _report(self) -> None:
        try:
            while self._uses:
                await self._exchange()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_REPORT_S):
                        await self._has_new_model.wait()
                self._uses = {
                    engine: use
                    for engine, use in self._uses.items()
                    if use.requests or not use.is_reported
                }
        except asyncio.CancelledError:  # The event loop is ending.
            self._applications.notify("use", self._id, dict.fromkeys(self._uses, 0))
            raise

    async def _exchange(self) -> None:
        self._has_new_model.clear()
        requests = {engine: len(use.requests) for engine, use in self._uses.items()}
        for use in self._uses.values():
            use.is_reported = True
        try:
            statuses = await self._applications.manage("use", self._id, requests)
        except PeerLost as error:  # Running replicas still respond.
            _log.debug("Cannot report the use of models: %s", error)
            for use in self._uses.values():
                use.fault = VerifierFault(FaultKind.CONNECTION, str(error), "ray")
            return
        for engine in requests:
            self._uses[engine].update(statuses[engine.key])
