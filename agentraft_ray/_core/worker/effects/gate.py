"""The queue that runs a step's guarded effects one at a time and limits blocked calls."""

import asyncio
from collections import defaultdict
from itertools import count

from agentraft_ray._core.protocol.data.messages import CallEvent, Replay
from agentraft_ray._core.protocol.data.values import HumanDecision
from agentraft_ray._core.protocol.state.journal import SEGMENT_BYTES
from agentraft_ray._core.worker.journal.execution import Execution
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray.errors import NonRetryableError


class Gate:
    """A queue that runs a step's guarded effects one at a time, and limits its blocked calls.

    Guarded effects that are nested in another guarded effect, such as the tools of a sub-agent,
    have their own queue. An effect may keep running after its caller was cancelled and left the
    queue. The run's owner then delays the next effect. The queue is used on the host's event loop.

    Attributes:
        asked: The ids of the step's questions that are open or answered.
        approved: The ids of the questions with which a human has approved a call.
        approved_tools: The scope and the effect of each tool call that a human has approved.
        blocked: The digests of the arguments of the blocked calls that the step has received.
        refusals: See `Replay`.
        lease_numbers: The source of `LeaseRequest.number`.
    """

    def __init__(self, execution: Execution, replay: Replay) -> None:
        self.asked = set(replay.questions)
        self.approved: set[bytes] = set()
        self.approved_tools: set[tuple[Scope, str]] = set()
        self.blocked: tuple[bytes, ...] = ()
        self.refusals = replay.refusals
        self.lease_numbers = count()
        self._execution = execution
        self._blocks = count(replay.blocks + 1)
        self._checks = count()
        # The first call of a queue may have no future, because it did not have to wait.
        self._queues = defaultdict[Scope | None, dict[Scope, asyncio.Future[None] | None]](dict)

    async def enter(self, scope: Scope) -> None:
        """Add an effect to its queue unless it is there, and wait until it is first."""
        queue = self._queue_of(scope)
        if scope not in queue:
            queue[scope] = self._execution.wait_for_turn(scope) if queue else None
        if (turn := queue[scope]) is not None:
            await turn

    def leave(self, scope: Scope) -> None:
        """Remove an effect from its queue, if it is there."""
        queue = self._queue_of(scope)
        if (turn := queue.pop(scope, None)) is not None:
            turn.cancel()
        if (turn := next(iter(queue.values()), None)) is not None and not turn.done():
            turn.set_result(None)

    def refusal_of_tool(self, name: str) -> HumanDecision | None:
        """Return the latest refusal of a tool's call before this attempt, or None."""
        earlier = (
            refusal.decision for refusal in reversed(self.refusals) if refusal.origin != "attempt"
        )
        return next(
            (refusal for refusal in earlier if refusal.action and refusal.action.name == name), None
        )

    def fresh_scope(self, effect: Scope) -> Scope:
        """Return a new scope for the calls of one guard check, so that they are never replayed."""
        scope = Scope(effect.path + next(self._checks).to_bytes(SEGMENT_BYTES), effect)
        scope.is_in_guard = True
        return scope

    async def count_block(self, event: CallEvent) -> None:
        """Count a blocked or refused call, and fail the step if it has had too many."""
        execution = self._execution
        limit = self._execution.limits._max_step_blocks
        if next(self._blocks) <= limit:
            return
        assert event.check is not None
        message = (
            f"step {execution.host.ctx.step_name!r} had more than {limit} blocked or refused "
            f"calls, most recently of {event.check.tool!r}. See result.blocked for the reasons."
        )
        # The call is recorded first, so that `result.blocked` lists it.
        await execution.request(event)
        await execution.abort_with(NonRetryableError(message))

    def _queue_of(self, scope: Scope) -> dict[Scope, asyncio.Future[None] | None]:
        for outer in scope.ancestors:
            if outer.is_guarded:
                return self._queues[outer]
        return self._queues[None]
