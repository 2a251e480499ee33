"""The state that the guarded effects of one execution share: the order in which they run, and the
blocks that the step has received.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from itertools import count

from agentraft_ray._protocol.messages import InnerCall, Replay
from agentraft_ray._runtime.journal.call import StepCall
from agentraft_ray._runtime.journal.execution import Execution
from agentraft_ray._runtime.journal.scopes import Scope
from agentraft_ray.errors import NonRetryableError

__all__ = ["Gate"]


class Gate:
    """Lets the guarded effects of a step proceed one at a time, and limits its blocked and refused
    calls.

    The guarded effects inside another one, such as the tools of a sub-agent, have a queue of their
    own. The owner of the run also holds back an effect while one whose caller has left the queue is
    still running.

    Attributes:
        asked: The ids of the step's questions that are open or answered.
        refused: The ids of the questions with which a human has refused a call, in any attempt.
    """

    def __init__(self, execution: Execution, replay: Replay) -> None:
        self.asked = set(replay.questions)
        self.refused = set(replay.blocks)
        self._execution = execution
        self._blocks = count(len(replay.blocks) + 1)
        self._checks = count()
        self._queues: defaultdict[Scope | None, dict[Scope, asyncio.Future[None]]] = defaultdict(
            dict
        )

    def join(self, scope: Scope) -> None:
        """Put an effect at the end of its queue. Runs on the host's event loop, like `wait` and
        `leave`.
        """
        queue = self._queue_of(scope)
        turn = queue[scope] = self._execution.wait_for_turn(scope)
        if len(queue) == 1 and not turn.done():
            turn.set_result(None)

    async def wait(self, scope: Scope) -> None:
        """Return when the effect is the first of its queue."""
        await self._queue_of(scope)[scope]

    def leave(self, scope: Scope) -> None:
        """Remove an effect from its queue."""
        queue = self._queue_of(scope)
        queue.pop(scope).cancel()
        turn = next(iter(queue.values()), None)
        if turn is not None and not turn.done():
            turn.set_result(None)

    def fresh_scope(self, effect: Scope) -> Scope:
        """Return the scope for one check of an effect. Its calls share no outcomes with those of
        any other check.
        """
        scope = effect.child(b"check %d" % next(self._checks))
        scope.is_fresh = True
        return scope

    async def count_block(self, call: StepCall, event: InnerCall) -> None:
        """Count a blocked or refused call before its outcome is delivered. If it is one too many,
        record it and fail the step.
        """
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
