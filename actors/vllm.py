"""The engine actor: one vLLM engine for every verifier of the cluster that asks its model. It judges nothing; it gives scores.

The engine is a child of this process (`verifier.vllm.process`) and ends with it; when the engine dies, this process ends, and restarts
with a new one.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from agentraft_ray._blocking import runtime_threads
from agentraft_ray._runtime.sanitize import described
from agentraft_ray.actors.control import Figures
from agentraft_ray.actors.hosting import Request, RequestActor
from agentraft_ray.actors.rpc.messages import EngineState, Reply, Score, Scored, decode, encode
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier.vllm._process import EngineProcess
from agentraft_ray.verifier.vllm._settings import EngineSettings, Scores

__all__ = ["VLLMSettings", "VLLMVerifierActor"]

_log = logging.getLogger("agentraft_ray")
_RETRY_S = 30.0  # an engine that could not start is tried again when it is asked after so long
_LEFT_BEHIND = 1
_SOURCE = "vllm"


class VLLMSettings(msgspec.Struct, frozen=True):
    """The settings of an engine actor."""

    engine: EngineSettings


class VLLMVerifierActor(RequestActor):
    """Scores texts. `settings` = encoded `VLLMSettings`; `leave` ends the process, `start` starts an engine."""

    message_class = Score

    def __init__(
        self,
        settings: bytes,
        *,
        leave: Callable[[int], Any] = os._exit,
        start: Callable[..., EngineProcess] = EngineProcess,
        observing: bytes | None = None,
    ) -> None:
        chosen: VLLMSettings = decode(settings, VLLMSettings)
        super().__init__(slots=None, store=None, encryption_key=None, load=None, open_store=None, observing=observing)
        self._settings = chosen.engine
        self._leave = leave
        self._start = start
        self._engine: EngineProcess | None = None
        if self._work_loop is not None:  # in Ray: it loads while the cluster starts
            self._work_loop.call_soon(self._running)

    async def ready(self, wait_s: float) -> bytes:
        """An `EngineState`, as soon as the engine has started or cannot, at the latest after `wait_s`."""
        self.at_work()
        engine = self._running()
        try:
            async with asyncio.timeout(wait_s):
                found = await engine.ready()
        except TimeoutError:
            return encode(EngineState(""))
        return encode(EngineState("", found) if isinstance(found, VerifierFault) else EngineState(found.engine))

    async def shut_down(self) -> None:
        """Stop the engine."""
        self._draining = True
        engine, self._engine = self._engine, None
        if engine is not None:
            await runtime_threads.run(engine.close)

    # --- one request -----------------------------------------------------------------------------------------------------------

    def begin(self, request: Request) -> Awaitable[Scores | VerifierFault]:
        """Start with a request; what comes back gives the scores. Cancelling it takes it back from the engine."""
        return self._running().score(request.ask.texts)

    def reply(self, request: Request, done: Scores | VerifierFault) -> Reply:
        """The scores, or the fault."""
        if isinstance(done, VerifierFault):
            return Scored(request.ask.ticket, None, done)
        return Scored(request.ask.ticket, done)

    def name(self, request: Request) -> str:
        """See `JobHost`."""
        return "the engine"

    def failed(self, request: Request, error: BaseException) -> Reply:
        """Something of ours is broken."""
        return self._fault(request, described(error))

    def _called_off(self, request: Request) -> Reply:
        return self._fault(request, "it was cancelled")

    def _fault(self, request: Request, why: str) -> Reply:
        return Scored(request.ask.ticket, None, VerifierFault(FaultKind.OTHER, why, _SOURCE))

    def _definition_of(self, ask: Any) -> Any:
        return self._settings

    # --- the engine ------------------------------------------------------------------------------------------------------------

    def _running(self) -> EngineProcess:
        """The engine; a new one if the last one died, or failed to start some time ago."""
        engine = self._engine
        fault = engine.fault if engine is not None else None
        has_died = fault is not None and fault.kind is FaultKind.SERVER_ERROR
        if engine is None or has_died or (fault is not None and time.monotonic() - engine.failed_at > _RETRY_S):
            engine = self._engine = self._start(self._settings, self._engine_died)
        return engine

    def _engine_died(self, why: str) -> None:
        """It does not recover, and may still hold GPU memory: restart the whole process. Called in a thread of the engine's.

        This process stays only if the engine was still loading and has nothing to do: callers of `ready` need the reason.
        """
        _log.error("the engine of %s is gone: %s", self._settings.model, why)
        engine = self._engine
        if engine is None or engine.info is not None or engine.open:
            self._leave(_LEFT_BEHIND)

    def _figures(self) -> Figures:
        engine = self._engine
        info = engine.info if engine is not None else None
        fault = engine.fault if engine is not None else None
        return super()._figures() | {
            "model": self._settings.model,
            "engine": info.engine if info is not None else "",
            "engine_pid": engine.pid if engine is not None else 0,
            "engine_open": engine.open if engine is not None else 0,
            "engine_start_s": info.seconds if info is not None else 0.0,
            "engine_fault": fault.message if fault is not None else "",
        }
