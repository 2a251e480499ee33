"""A step's side of entity leases. See `agentraft_ray._core.engine.entities` for the protocol."""

import asyncio
import logging
import time
from typing import NoReturn

from msgspec.structs import replace

from agentraft_ray._core.log.sanitize import describe_for_log
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.worker.effects.identity import EffectSpec
from agentraft_ray._core.worker.effects.lease_messages import (
    Holder,
    LeaseOperation,
    LeaseReply,
    LeaseRequest,
)
from agentraft_ray._core.worker.journal.asking import ask_to_continue
from agentraft_ray._core.worker.journal.execution import Execution
from agentraft_ray._core.worker.journal.hosts import Pause
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray.errors import InvalidConfig, NonRetryableError

_log = logging.getLogger("agentraft_ray")

# A step that has waited this long for one running effect is suspended, and tries again later.
_MAX_WAIT_S = 300.0
_RETRY_S = 30.0


class EntityLease:
    """The leases of one call of an effect. The methods run on the host's event loop.

    Attributes:
        keys: The digests of the entities. There are none for a shadow guard or in an evaluation.
        is_named: Whether they come from `entity=`.
        entities: The digests that `entity=` selects, even if they are not leased.
    """

    def __init__(self, execution: Execution, scope: Scope, effect: EffectSpec, number: int) -> None:
        self._execution = execution
        self._scope = scope
        self._may_hold = False
        self._acquiring: asyncio.Task[LeaseReply] | None = None
        declared = effect.declared
        ctx = execution.host.ctx
        self.keys: tuple[bytes, ...] = ()
        self.entities: tuple[bytes, ...] = ()
        self.is_named = False
        if declared is not None:
            is_leased = not declared.guard.shadow and execution.interceptor is None
            try:
                keys, is_named = declared.guard.lease_keys(declared.name, effect.arguments)
            except InvalidConfig as error:
                # A shadow guard and an evaluation need no lease, so they ignore the error.
                if is_leased:
                    execution.reject(NonRetryableError(str(error)))
            else:
                self.entities = keys if is_named else ()
                if is_leased:
                    self.keys = keys
                    self.is_named = is_named
        name = "" if declared is None else declared.name
        lineage = ctx.keys_of or ctx.run_id
        self._request = LeaseRequest(
            "acquire", number, self.keys, self.is_named, b"", lineage, scope.path, name
        )

    def identify(self, effect_id: bytes) -> None:
        """Set the id of the effect, before any other method."""
        self._request = replace(self._request, effect=effect_id)

    async def acquire(self, *, is_retry: bool) -> LeaseReply:
        """Wait until the leases are granted, or an unknown effect holds one of them.

        Raises:
            NonRetryableError: Nested effects are deadlocked.
        """
        if not self.keys:
            return LeaseReply(is_granted=True, is_unchanged=True)
        request = replace(self._request, is_retry=is_retry)
        held_earlier = self._may_hold
        # This is set before the request, because a cancelled caller never sees the grant.
        self._may_hold = True
        reply = await self._acquire(request)
        if not reply.is_granted and reply.is_busy:
            reply = await self._queue(replace(request, operation="queue"))
        if not reply.is_granted:
            # Without a holder, the request has failed or the attempt is over.
            if reply.holder is None:
                await self._execution.stop()
            self._may_hold = held_earlier  # A needless release would wake all waiting runs.
        return reply

    async def start(self) -> bool:
        """Mark the leases as started, or return False if one was revoked."""
        request = replace(self._request, operation="start")
        return not self.keys or (await self._send(request)).is_granted

    async def end(self, operation: LeaseOperation) -> None:
        """Release or keep the leases, and wait until that is stored."""
        if self.keys and (self._may_hold or operation == "resolve"):
            # A release that overtakes the request would leave the leases held.
            if self._acquiring is not None and not self._acquiring.done():
                await asyncio.wait([self._acquiring])
            await self._send(replace(self._request, operation=operation))
            self._may_hold = False

    def abandon(self) -> None:
        """Leave the leases in the background, if the call may still hold them."""
        if self._may_hold and not self._execution.host.is_closed:
            self._execution.host.detach(self.end("leave"))

    async def resolve_other(self, record: CallRecorded) -> None:
        """Release the entities of an unknown effect inside this one, which has been confirmed."""
        if (details := record.details) is not None and details.entities:
            request = replace(self._request, operation="resolve", number=-1, effect=record.id)
            await self._send(replace(request, keys=details.entities, name=details.name))

    async def _acquire(self, request: LeaseRequest) -> LeaseReply:
        """Send a request that completes even if the caller is cancelled, so that `end` follows."""
        self._acquiring = self._execution.host.detach(self._send(request))
        return await asyncio.shield(self._acquiring)

    async def _queue(self, request: LeaseRequest) -> LeaseReply:
        host = self._execution.host
        awaited = None
        since = 0.0
        with self._execution.clock_stopped(), host.slots_lent():
            while (reply := await self._acquire(request)).is_busy:
                if awaited is None or reply.holder != awaited:
                    awaited = reply.holder
                    since = host.loop.time()
                elif host.loop.time() - since >= _MAX_WAIT_S:
                    await self._stop_waiting(awaited)
        return reply

    async def wait_for_unknown(self, holder: Holder) -> None:
        """Suspend the step, or ask a human if the unknown effect is in the run's own lineage."""
        execution = self._execution
        name = self._request.name
        if holder.lineage != self._request.lineage:
            message = (
                f"{name} waits until the unknown outcome of {holder.name} in run {holder.run_id} "
                f"is resolved (lease {'/'.join(holder.lease)})"
            )
            wait = Wait("entity", message=message, lease=holder.lease)
            await execution.wait_outside(self._scope, Pause(children=(wait,)))
        await ask_to_continue(
            execution,
            self._scope,
            (b"entity", f"{holder.lease[1]})".encode()),  # Stored answers have this key.
            f"The outcome of {holder.name!r} is unknown, and the step calls {name} on the same "
            "entity.",
        )
        await self._send(replace(self._request, operation="resolve", effect=holder.effect))

    async def _stop_waiting(self, holder: Holder) -> NoReturn:
        reason = f"{self._request.name} waits for {holder.name} in run {holder.run_id}"
        is_child = bool(self._execution.host.ctx.task.parent)
        if is_child or any(scope.is_effect for scope in self._scope.with_ancestors()):
            raise NonRetryableError(
                f"the effect did not run, because {reason} and may be deadlocked. If it is "
                "called inside another effect, list all entities in the entity= of that effect."
            )
        pause = Pause(
            children=(Wait("outage", message=reason),), children_due=time.time() + _RETRY_S
        )
        await self._execution.wait_outside(self._scope, pause)

    async def _send(self, request: LeaseRequest) -> LeaseReply:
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
                    describe_for_log(error),
                    extra={"run_id": run_id},
                )
            return LeaseReply()
