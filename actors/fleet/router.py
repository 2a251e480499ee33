"""Routing of a verifier actor's scoring requests to the replicas of each model."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence

from agentraft_ray.actors.fleet.messages import Route, ScoreReply, ScoreRequest
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier._engine_settings import EngineSettings, Input, Scores

__all__ = ["Router"]

# The number of lost replicas that one request tolerates, because the request itself may be crashing
# the servers.
_MAX_LOSSES = 3
_SUSPENSION_S = 3.0  # A failed replica is skipped this long, until the controller notices.
_SLOTS_PER_TARGET = 2  # Further requests wait here, where a new replica can take them.
_LOSSES = (FaultKind.CONNECTION, FaultKind.SERVER_ERROR)


class _Queue:
    """The FIFO queue of requests for one model.

    Each request goes to the replica with the fewest open requests.
    """

    def __init__(self, settings: EngineSettings, route: Route) -> None:
        self.settings = settings
        self.route = route
        self.waiting: deque[asyncio.Future[str | VerifierFault]] = deque()
        self.depth = 0
        self._running: Counter[str] = Counter()
        self._suspended: set[str] = set()
        self._area = 0.0
        self._changed_at = self._reported_at = time.monotonic()

    async def acquire(self) -> str | VerifierFault:
        """Wait for a slot, and return the name of its replica."""
        turn: asyncio.Future[str | VerifierFault] = asyncio.get_running_loop().create_future()
        self.waiting.append(turn)
        self.dispatch()
        try:
            return await turn
        except asyncio.CancelledError:
            if not turn.cancelled() and isinstance(replica := turn.result(), str):
                self.release(replica)
            elif turn in self.waiting:
                self.waiting.remove(turn)
            raise

    def release(self, replica: str) -> None:
        self._running -= Counter([replica])
        self.dispatch()

    def suspend(self, replica: str) -> None:
        if replica not in self._suspended:
            self._suspended.add(replica)
            asyncio.get_running_loop().call_later(_SUSPENSION_S, self._resume, replica)

    def dispatch(self) -> None:
        slots = _SLOTS_PER_TARGET * self.settings.scaling.target_queue_depth
        while self.waiting:
            free = [
                name
                for name in self.route.replicas
                if name not in self._suspended and self._running[name] < slots
            ]
            result = min(free, key=self._running.__getitem__, default=self.route.fault)
            if result is None:
                return
            if not (turn := self.waiting.popleft()).done():
                turn.set_result(result)
                if isinstance(result, str):
                    self._running[result] += 1

    def change_depth(self, change: int) -> None:
        now = time.monotonic()
        self._area += self.depth * (now - self._changed_at)
        self.depth, self._changed_at = self.depth + change, now

    def take_mean_depth(self) -> float:
        self.change_depth(0)
        mean = self._area / max(1e-9, self._changed_at - self._reported_at)
        self._area, self._reported_at = 0.0, self._changed_at
        return round(mean, 6)

    def _resume(self, replica: str) -> None:
        self._suspended.discard(replica)
        self.dispatch()


class Router:
    """A router that sends scoring requests to the model replicas of a cluster.

    Scoring has no side effects, so a request is resent if its replica is lost. `peer` returns the
    actor with a given name. Use an instance from one event loop only.
    """

    def __init__(self, peer: Callable[[str], Peer]) -> None:
        self._peer = peer
        self._peers: dict[str, Peer] = {}
        self._routes: Mapping[str, Route] = {}
        self._queues: dict[EngineSettings, _Queue] = {}
        self._aborts: set[asyncio.Task[None]] = set()

    def update(self, routes: Mapping[str, Route]) -> None:
        """Replace the routing table and dispatch any waiting requests."""
        self._routes = routes
        self._peers = {
            name: self._peers.get(name) or self._peer(name)
            for route in routes.values()
            for name in route.replicas
        }
        for queue in self._queues.values():
            queue.route = routes.get(queue.settings.key, Route())
            queue.dispatch()

    def take_queue_depths(self) -> list[tuple[EngineSettings, float]]:
        """Return the mean queue depth of each model that was used since the previous call."""
        depths = [(queue.settings, queue.take_mean_depth()) for queue in self._queues.values()]
        return [(settings, depth) for settings, depth in depths if depth]

    def is_saturated(self, settings: EngineSettings) -> bool:
        """Return True if requests for this model are waiting for a replica."""
        queue = self._queues.get(settings.server)
        return queue is not None and bool(queue.waiting)

    async def score(
        self, settings: EngineSettings, inputs: Sequence[Input]
    ) -> Scores | VerifierFault:
        """Score the inputs on the least busy replica, retrying if the replica is lost."""
        if (server := settings.server) not in self._queues:
            self._queues[server] = _Queue(settings, self._routes.get(settings.key, Route()))
        queue = self._queues[server]
        queue.settings = settings
        queue.change_depth(1)
        try:
            return await self._send_with_retries(
                queue, encode(ScoreRequest(settings, list(inputs)))
            )
        finally:
            queue.change_depth(-1)

    async def _send_with_retries(self, queue: _Queue, request: bytes) -> Scores | VerifierFault:
        losses = 0
        while isinstance(replica := await queue.acquire(), str):
            try:
                reply = await self._send(replica, request)
                if reply.scores is not None:
                    return reply.scores
                if reply.fault is not None:
                    losses += 1
                    if reply.fault.kind not in _LOSSES or losses == _MAX_LOSSES:
                        return reply.fault
                queue.suspend(replica)
            finally:
                queue.release(replica)
        return replica

    async def _send(self, replica: str, request: bytes) -> ScoreReply:
        # The route changed after the slot was assigned.
        if (peer := self._peers.get(replica)) is None:
            return ScoreReply()
        request_id = secrets.token_hex(8)
        try:
            reply: ScoreReply = decode(await peer.call("score", request_id, request), ScoreReply)
        except PeerLost as error:
            return ScoreReply(fault=VerifierFault(FaultKind.CONNECTION, str(error), "vllm"))
        except asyncio.CancelledError:
            task = asyncio.create_task(_abort(peer, request_id))
            self._aborts.add(task)
            task.add_done_callback(self._aborts.discard)
            raise
        return reply


async def _abort(peer: Peer, request_id: str) -> None:
    with contextlib.suppress(AgentRaftError):
        await peer.call("abort", request_id)
