"""The engine actor, which serves one replica of a model.

It supervises a vLLM server and forwards requests from verifier actors to it. Only the actor can
reach the server's socket, so requests between machines use the cluster's authenticated connections.
"""

from __future__ import annotations

import asyncio

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.actors.control import ControlledActor, Statistics
from agentraft_ray.actors.fleet.messages import ScoreReply, ScoreRequest
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.taxonomy import VerifierFault
from agentraft_ray.verifier._engine_settings import EngineSettings, Scores
from agentraft_ray.verifier.vllm._server import SupervisedServer

__all__ = ["VLLMVerifierActor"]


class VLLMVerifierActor(ControlledActor):
    """The actor for one model replica. `settings` is an encoded `EngineSettings`."""

    def __init__(self, settings: bytes, *, observing: bytes | None = None) -> None:
        self._server = SupervisedServer(decode(settings, EngineSettings))
        self._open: dict[str, asyncio.Task[Scores | VerifierFault]] = {}
        self._done = 0
        super().__init__(observing)

    async def score(self, request_id: str, request: bytes) -> bytes:
        """Execute a `ScoreRequest` and return an encoded `ScoreReply`.

        The reply is empty if the replica is shutting down or not ready.
        """
        self.bind_work_loop()
        if self._draining or not self._server.state.engine:
            return encode(ScoreReply())
        message: ScoreRequest = decode(request, ScoreRequest)
        task = self._open[request_id] = asyncio.create_task(
            self._server.score(message.settings, message.inputs)
        )
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
            del self._open[request_id]
        if task.cancelled():
            return encode(ScoreReply())
        self._done += 1
        result = task.result()
        return encode(
            ScoreReply(scores=result) if isinstance(result, Scores) else ScoreReply(fault=result)
        )

    async def abort(self, request_id: str) -> None:
        """Cancel a request if it is still in flight."""
        if task := self._open.get(request_id):
            task.cancel()

    async def shut_down(self) -> None:
        """Stop accepting requests and shut down the vLLM server."""
        self._draining = True
        await runtime_threads.run(self._server.close)

    def _statistics(self) -> Statistics:
        state = self._server.state
        return {
            "model": self._server.settings.model,
            "running": len(self._open),
            "done": self._done,
            "engine": state.engine,
            "engine_pid": state.pid,
            "engine_restarts": state.restarts,
            "engine_fault": state.fault.message if state.fault else "",
            "engine_fault_kind": state.fault.kind.value if state.fault else "",
        }
