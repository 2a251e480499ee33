"""A step's side of entity leases. See `agentraft_ray._engine.entities` for the protocol."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import NoReturn

from msgspec.structs import replace

from agentraft_ray._protocol.records import Question, Wait
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._worker.effects.effects import StartOver, request_answer
from agentraft_ray._worker.effects.lease_messages import (
    Holder,
    LeaseOperation,
    LeaseReply,
    LeaseRequest,
)
from agentraft_ray._worker.journal.execution import Execution, Pause
from agentraft_ray._worker.journal.scopes import Scope
from agentraft_ray.checkpoint._log.sanitize import described
from agentraft_ray.errors import NonRetryableError

_log = logging.getLogger("agentraft_ray")

# A step that has waited this long for one running effect is suspended, and tries again later.
_MAX_WAIT_S, _RETRY_S = 300.0, 30.0


class EntityLease:
    """The leases of one call of a guarded effect. All methods run on the host's event loop."""

    def __init__(self, execution: Execution, scope: Scope, request: LeaseRequest) -> None:
        self._execution = execution
        self._scope = scope
        self._request = request
        self._may_hold = False
        self._latest: asyncio.Task[LeaseReply] | None = None

    async def acquire(self, is_current: Callable[[], Awaitable[bool]], *, is_retry: bool) -> bool:
        """Wait for the leases, and return `LeaseReply.is_unchanged`. This may suspend the step.

        Raises:
            NonRetryableError: A human chose to fail the step, or nested effects are deadlocked.
            StartOver: An unknown effect holds an entity, and `is_current` reports a newer fork.
        """
        request, held_earlier = replace(self._request, is_retry=is_retry), self._may_hold
        while True:
            self._may_hold = True
            reply = await asyncio.shield(self._send(request))
            if reply.is_busy:
                reply = await self._queue(replace(request, operation="queue"))
            if reply.is_granted:
                return reply.is_unchanged
            if reply.holder is not None:  # A needless release would wake all waiting runs.
                self._may_hold = held_earlier
            if not await is_current():
                raise StartOver
            await self._wait_for_unknown(reply.holder or await self._execution.stop())

    async def start(self) -> bool:
        """Mark the leases as started, or return False if one was revoked."""
        request = replace(self._request, operation="start")
        return (await asyncio.shield(self._send(request))).is_granted

    async def end(self, operation: LeaseOperation) -> None:
        """Release or keep the leases, and wait until that is stored."""
        self.end_soon(operation)
        if self._latest is not None and not self._latest.done():
            await asyncio.wait([self._latest])

    def end_soon(self, operation: LeaseOperation) -> None:
        """Release or keep the leases in the background."""
        if (self._may_hold or operation == "resolve") and not self._execution.host.is_closed:
            self._may_hold = False
            self._send(replace(self._request, operation=operation))

    async def _queue(self, request: LeaseRequest) -> LeaseReply:
        host, awaited, since = self._execution.host, None, 0.0
        with self._execution.clock_stopped(), host.slots_lent():
            while (reply := await asyncio.shield(self._send(request))).is_busy:
                if awaited is None or reply.holder != awaited:
                    awaited, since = reply.holder, host.loop.time()
                elif host.loop.time() - since >= _MAX_WAIT_S:
                    await self._stop_waiting(awaited)
        return reply

    async def _wait_for_unknown(self, holder: Holder) -> None:
        """Suspend the step, or ask a human if the unknown effect is in the run's own lineage."""
        execution, name = self._execution, self._request.name
        if holder.lineage != self._request.lineage:
            wait = Wait(
                "entity",
                f"{name} waits until the unknown outcome of {holder.name} in run {holder.run_id} "
                f"is resolved {holder.reference}",
            )
            await execution.wait_outside(self._scope, Pause(children=(wait,)))
        question = Question(
            f"The outcome of {holder.name!r} is unknown, and the step calls {name} on the same "
            "entity. Continue anyway?",
            ("continue", "fail"),
            cause="unknown_effect",
        )
        question_id = digest_of_parts(b"entity", holder.reference.rpartition("/")[2].encode())[:16]
        if await request_answer(execution, self._scope, question_id, question) == "fail":
            raise NonRetryableError(
                f"a reviewer stopped the step, because it could repeat the effect {holder.name!r}"
            )
        self._send(replace(self._request, operation="resolve", effect=holder.effect))

    async def _stop_waiting(self, holder: Holder) -> NoReturn:
        reason = f"{self._request.name} waits for {holder.name} in run {holder.run_id}"
        is_child = bool(self._execution.host.ctx.task.parent)
        if is_child or any(scope.is_effect for scope in self._scope.lineage()):
            raise NonRetryableError(
                f"the effect did not run, because {reason} and may be deadlocked. If it is "
                "called inside another effect, list all entities in the entity= of that effect."
            )
        pause = Pause(children=(Wait("outage", reason),), children_due=time.time() + _RETRY_S)
        await self._execution.wait_outside(self._scope, pause)

    def _send(self, request: LeaseRequest) -> asyncio.Task[LeaseReply]:
        """Send a request after the earlier requests, even if its caller is cancelled."""
        self._latest = self._execution.host.detach(self._send_after(self._latest, request))
        return self._latest

    async def _send_after(
        self, earlier: asyncio.Task[LeaseReply] | None, request: LeaseRequest
    ) -> LeaseReply:
        if earlier is not None and not earlier.done():
            await asyncio.wait([earlier])
        execution = self._execution
        try:
            return await execution.recorder.lease(request)
        except Exception as error:  # noqa: BLE001 - step code must not mistake this for a failure of its call
            if request.operation in ("acquire", "queue", "start"):
                execution.abort(error)
            else:  # The effect's result must still be recorded.
                run_id = execution.host.ctx.run_id
                _log.warning(
                    "run %s: the effect %r could not release its entity: %s",
                    run_id,
                    request.name,
                    described(error),
                    extra={"run_id": run_id},
                )
            return LeaseReply()
