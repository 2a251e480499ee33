"""A step's call of a child run."""

from __future__ import annotations

import dataclasses
from typing import Any

from msgspec.structs import replace

from agentraft_ray._protocol.budget import batch_stop
from agentraft_ray._protocol.messages import (
    CallEvent,
    ChildStatus,
    ReadEffects,
    RefusedAction,
    ReportCost,
    StartChild,
)
from agentraft_ray._protocol.records import CallStage
from agentraft_ray._util.identity import digest
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.output_type import OutputType
from agentraft_ray._worker.child_runs import ChildMode, child_record_id
from agentraft_ray._worker.effects.gate import Gate
from agentraft_ray._worker.effects.history import POLL_S, EffectHistory
from agentraft_ray._worker.journal.call import CallOutcome, StepCall
from agentraft_ray._worker.journal.execution import Pause
from agentraft_ray._worker.journal.interception import current_interceptor
from agentraft_ray._worker.journal.recording import encode_actions
from agentraft_ray._worker.journal.scopes import agent_step
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.result import RunResult

__all__ = ["ChildCall"]


class ChildCall(StepCall):
    """A child run. The call's name is the run id, so a restarted step finds the same run."""

    kind = "run"

    def __init__(
        self,
        *arguments: Any,
        pipeline: Pipeline,
        task: Task,
        expected: OutputType | None,
        history: EffectHistory,
        gate: Gate,
    ) -> None:
        super().__init__(*arguments)
        self._pipeline, self._task, self._expected = pipeline, task, expected
        self._history, self._gate = history, gate
        self._key, self._own_id = digest(self.scope.path)[:16], self.spec.name

    async def result(self) -> Any:
        """Return the child's output, validated against the type that the caller expects.

        Raises:
            CallFailed: The child run failed.
            OutputMismatch: The output does not have the expected type.
        """
        output = await super().result()
        if self._expected is None:
            return output
        subject, declared = f"the output of pipeline {self._pipeline.name!r}", self.spec.output_type
        is_converted = declared is not None and bool(declared.validating_code)
        return self._expected.validate(output, subject, "typed" if is_converted else "new")

    async def produce(self) -> CallOutcome:
        """Start, resume or retry the child run, or reuse its result if it has already finished."""
        return await self.bridge.on_host(self._perform())

    async def _perform(self) -> CallOutcome:
        execution, ctx = self.execution, self.ctx
        status = await self._start()
        # A fork shares its children with its origin.
        mode: ChildMode = "retry" if status.was_started or ctx.keys_of else "start"
        if status.position >= 0:
            record = await execution.read(status.position)
            if status.is_over:
                outcome = self.adopt(record)
                await self._deliver(self.event("reused", outcome))
                return outcome
            # Within one attempt, a failed child is reported to the step instead of retried.
            mode = "resume" if record.attempt == ctx.attempt else "retry"
        exhausted = None
        with execution.budget.child_running():
            try:
                result = await self._run_child(status, mode)
                exhausted = batch_stop(result.error_fields)
                result.raise_for_error()
                outcome = CallOutcome(self.encode(result.output, "stored"))
            except AgentRaftError as error:
                outcome = self.failed(error)
            end = self.event("ended" if outcome.error is None else "void", outcome)
            if exhausted is None:
                await self._deliver(end)
            else:  # The error is not delivered, so a replay continues the child.
                await execution.request(end)
        if exhausted is not None:  # The whole row stops, so that it can continue later.
            await execution.budget.fail(exhausted)
        if outcome.error is not None and execution.is_budget_spent:
            await execution.budget.wait_for_children()
        return outcome

    async def _start(self) -> ChildStatus:
        """Identify the child, which a removed step may have started, and record its start."""
        execution, history, scope = self.execution, self._history, self.scope
        await history.ledger()
        while True:
            self.id = own = child_record_id(self._own_id)
            if own not in history.known:
                self.id = history.ids.earlier(self._key, scope.path) or own
            history.note_request(self.id, scope.path)
            run_id = self._own_id
            if self.id not in history.known:
                while await history.may_repeat(scope):
                    await history.account_for(scope, f"a child run of {self._pipeline.name!r}")
            elif self.id != own:
                run_id = (await execution.read(history.known[self.id].position)).name
            self.spec = dataclasses.replace(self.spec, name=run_id)
            if self.ctx.keys_of:
                await execution.budget.find_child(run_id)
            status: ChildStatus = await execution.request(StartChild(self.event("began")))
            if not status.is_taken:
                return status
            await execution.wait_for_others(scope, POLL_S, is_ours=False)
            await history.refresh()

    async def _deliver(self, event: CallEvent) -> None:
        self.execution.pin_open_calls()
        await self.execution.deliver(self.scope, event)

    async def _run_child(self, status: ChildStatus, mode: ChildMode) -> RunResult:
        """Return the child's result and report its cost, or suspend the step if the child waits."""
        execution, run_id, interceptor = self.execution, self.spec.name, self.execution.interceptor
        pipeline = self._pipeline if interceptor is None else interceptor.child(self._pipeline)
        replaced = await self._history.replaced_children(self.id, self._pipeline.name)
        if self._gate.refusals:  # They also hold for a new child.
            replaced += (self.ctx.run_id,)
        # The calling thread may lack the step's context.
        with assigned(agent_step, None), assigned(current_interceptor, interceptor):
            result = await execution.recorder.run(
                pipeline, self._task, run_id, status.budget, mode, replaced
            )
        execution.budget.note_child(result, "waiting" if result.is_parked else "ended")
        if result.is_parked:
            await execution.request(ReportCost())
            waits = tuple(
                replace(wait, step="", children=((run_id, wait.step), *wait.children))
                for wait in result.waits
            )
            await execution.wait_outside(
                self.scope, Pause(children=waits, children_due=result.resume_at)
            )
        known = {it.decision.id for it in self._gate.refusals}
        if refusals := tuple(it for it in result.totals.refusals if it.id not in known):
            await execution.request(ReadEffects(refusals=refusals))
            self._gate.refusals += tuple(map(RefusedAction, refusals))
        self.scope.charge(result.cost.to_cost())  # Only the trace shows this amount.
        if result.cost.tokens or result.is_generated:
            self.scope.mark_generated()
        actions = encode_actions(
            [*result.effects, *result.blocked], execution.limits.max_payload_bytes
        )
        accepted = result.totals.accepted if result.success else ""
        self.details = self.details and replace(self.details, actions=actions, accepted=accepted)
        return result

    def event(
        self, stage: CallStage, outcome: CallOutcome | None = None, **fields: Any
    ) -> CallEvent:
        """Return an event of this child run."""
        outer = self.scope.enclosing_effect()
        return super().event(stage, outcome, key=self._key, outer=outer, **fields)
