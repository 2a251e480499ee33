"""Circuit breakers for model providers, shared by all verifier actors of a cluster."""

import asyncio

from agentraft_ray._core.compiler.compiled_pipeline import Breakers
from agentraft_ray._core.engine.provider_guard import ProcessGuard
from agentraft_ray._core.protocol.data.messages import Call, PermitDenied, PermitGranted
from agentraft_ray.actors.breaker.client import ClusterBreakers
from agentraft_ray.actors.rpc.peer import Peer
from agentraft_ray.actors.rpc.timings import BreakerTimings
from agentraft_ray.breaker._scoped import BreakerPolicy

_Event = PermitGranted | PermitDenied


class ClusterGuard(ProcessGuard):
    """The circuit breakers of model endpoints, backed by the cluster's breaker actor.

    Permits are issued locally while a breaker is closed. The actor decides when a breaker opens and
    which request probes it. `client` identifies this process and changes when it restarts. Use an
    instance from one event loop only.
    """

    def __init__(self, peer: Peer, client: str, *, timings: BreakerTimings | None = None) -> None:
        super().__init__(owner=client)
        self._peer = peer
        self._timings = timings
        self._pending: dict[int, asyncio.Future[_Event]] = {}

    def _create(self, policy: BreakerPolicy) -> Breakers:
        created: ClusterBreakers = ClusterBreakers(
            self._peer,
            policy,
            self._token.owner,
            lambda event: self._on_decision(created, event),
            timings=self._timings,
        )
        created.start()
        return created

    async def _reply(self, breakers: Breakers, call: Call) -> _Event:
        waiting = self._pending[call.number] = asyncio.get_running_loop().create_future()
        try:
            event: _Event = await waiting
        except asyncio.CancelledError:
            if waiting.done() and not waiting.cancelled():
                self._release_unused(breakers, waiting.result())
            raise
        finally:
            del self._pending[call.number]
        return event

    def _on_decision(self, breakers: Breakers, event: _Event) -> None:
        waiting = self._pending.get(event.call.number)
        if waiting is not None and not waiting.done():
            waiting.set_result(event)
        else:
            self._release_unused(breakers, event)

    def _release_unused(self, breakers: Breakers, event: _Event) -> None:
        """Release an unused permit, so that a half-open breaker need not wait for it to expire."""
        if isinstance(event, PermitGranted):
            breakers.settle(event.permit, "released", self._clock())
