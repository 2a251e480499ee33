"""The queue that runs a step's guarded effects one at a time and limits blocked calls."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from itertools import count

from agentraft_ray._protocol.messages import InnerCall, Replay
from agentraft_ray._worker.effects.effects import GuardedAction
from agentraft_ray._worker.journal.call import StepCall
from agentraft_ray._worker.journal.execution import Execution
from agentraft_ray._worker.journal.scopes import Scope
from agentraft_ray.errors import NonRetryableError

__all__ = ["Gate"]


class Gate:
    """A queue that runs a step's guarded effects one at a time, and limits its blocked calls.

    Guarded effects that are nested in another guarded effect, such as the tools of a sub-agent,
    have their own queue. An effect may keep running after its caller was cancelled and left the
    queue. The run's owner then delays the next effect.

    Attributes:
        asked: The ids of the step's questions that are open or answered.
        refused: The ids of the questions with which a human has refused a call, in any attempt.
        started: The running effects whose declared function has not been called yet.
        actions: All effects that this execution has started.
        lease_numbers: The source of `LeaseRequest.number`.
    """

    def __init__(self, execution: Execution, replay: Replay) -> None:
        self.asked = set(replay.questions)
        self.refused = set(replay.blocks)
        self.started: dict[Scope, GuardedAction] = {}
        self.actions: dict[Scope, GuardedAction] = {}
        self.lease_numbers = count()
        self._execution = execution
        self._blocks = count(len(replay.blocks) + 1)
        self._checks = count()
        self._queues: defaultdict[Scope | None, dict[Scope, asyncio.Future[None]]] = defaultdict(
            dict
        )

    def join(self, scope: Scope) -> None:
        """Add an effect to its queue. Like `wait` and `leave`, this runs on the host's loop."""
        queue = self._queue_of(scope)
        turn = queue[scope] = self._execution.wait_for_turn(scope)
        if len(queue) == 1 and not turn.done():
            turn.set_result(None)

    async def wait(self, scope: Scope) -> None:
        """Wait until the effect is first in its queue."""
        await self._queue_of(scope)[scope]

    def leave(self, scope: Scope) -> None:
        """Remove an effect from its queue."""
        queue = self._queue_of(scope)
        queue.pop(scope).cancel()
        turn = next(iter(queue.values()), None)
        if turn is not None and not turn.done():
            turn.set_result(None)

    def fresh_scope(self, effect: Scope) -> Scope:
        """Return a new scope for the calls of one guard check, so that they are never replayed."""
        scope = effect.child(b"check %d" % next(self._checks))
        scope.is_fresh = True
        return scope

    async def count_block(self, call: StepCall, event: InnerCall) -> None:
        """Count a blocked or refused call, and fail the step if it exceeds `max_step_blocks`."""
        execution, limit = self._execution, self._execution.limits.max_step_blocks
        if next(self._blocks) <= limit:
            return
        assert event.check is not None
        message = (
            f"step {execution.host.ctx.step_name!r} had more than {limit} blocked or refused "
            f"calls, most recently of {event.check.tool!r}. See result.blocked for the reasons, "
            "or raise Limits.max_step_blocks."
        )
        await call.bridge.on_host(execution.request(call.traced(event)))
        await call.bridge.on_host(execution.abort_with(NonRetryableError(message)))

    def _queue_of(self, scope: Scope) -> dict[Scope, asyncio.Future[None]]:
        return self._queues[
            next(
                (outer for outer in scope.lineage() if outer.is_guarded and outer is not scope),
                None,
            )
        ]
