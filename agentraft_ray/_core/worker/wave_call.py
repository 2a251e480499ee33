"""The model call of an `llm` step in a wave, which needs a journal only if something goes wrong.

The call is metered and limited like any other. If it succeeds, its event travels with the step's
outcome. After an error, the journal receives that error in place of a first request.
"""

import dataclasses
import time
from typing import Any

from agentraft_ray._core.protocol.data.messages import CallEvent
from agentraft_ray._core.worker.journal.call import CallOutcome, CallSpec
from agentraft_ray._core.worker.journal.call_specs import open_call_scope
from agentraft_ray._core.worker.journal.recording import encode_arguments
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._core.worker.step_journal import journal_of
from agentraft_ray._util.waves import next_stage
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import StepContext


class WaveCall:
    """The only call of a step that has nothing to replay.

    Attributes:
        event: The event that the step must report with its outcome, or None.
    """

    def __init__(self, ctx: StepContext, spec: CallSpec, root: Scope, limits: Limits) -> None:
        self.event: CallEvent | None = None
        self._ctx = ctx
        self._spec = spec
        self._root = root
        self._limits = limits
        self._began = time.perf_counter()
        self._reply = ""
        self._error: Exception | None = None

    async def send(self) -> str | None:
        """Return the reply, or None if the step must `hand_over`."""
        spec = self._spec
        assert spec.trace is not None
        try:
            reply: str = await spec.fn()
            self._reply = reply
            await next_stage()
            outcome = CallOutcome(spec.encode(self._reply, self._ctx, self._limits))
        except Exception as error:  # noqa: BLE001 - the journal handles it
            self._error = error
            return None
        scope = open_call_scope(self._root, spec)
        arguments = encode_arguments(spec.trace.arguments(), self._limits)
        details = spec.begin_trace(scope, arguments, self._ctx.sample)
        scope.charge(self._ctx.cost)
        self.event = spec.event(
            "ended",
            scope,
            details,
            outcome,
            began=self._began,
            id=b"",
            kind="call",
            is_delivered=True,
        )
        return reply

    async def hand_over(self) -> str:
        """Let the journal make the call, starting with the reply or error that it already has."""
        self.event = None
        journal = journal_of(self._ctx)
        spent = self._ctx.cost
        is_first = True

        async def continue_call() -> Any:
            nonlocal is_first
            if not is_first:
                return await self._spec.fn()
            is_first = False
            journal.scope.charge(spent)
            if self._error is not None:
                raise self._error
            return self._reply

        spec = dataclasses.replace(self._spec, fn=continue_call, began=self._began, is_paid=True)
        reply: str = await journal.invoke(open_call_scope(journal.scope, spec), spec)
        return reply
