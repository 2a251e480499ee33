"""A step's call of a child run."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from contextlib import contextmanager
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
from agentraft_ray._protocol.records import CallRecorded, CallStage, ChildInfo
from agentraft_ray._util.running_step import assigned
from agentraft_ray._worker.child_runs import (
    ChildMode,
    ChildRequest,
    Revision,
    child_id,
    child_record_id,
)
from agentraft_ray._worker.effects.accounting import Accounting, NewCall
from agentraft_ray._worker.effects.child_spec import ChildSpec
from agentraft_ray._worker.effects.gate import Gate
from agentraft_ray._worker.effects.history import POLL_S, EffectHistory
from agentraft_ray._worker.journal.call import CallOutcome, StepCall
from agentraft_ray._worker.journal.execution import Pause
from agentraft_ray._worker.journal.interception import current_interceptor
from agentraft_ray._worker.journal.recording import encode_actions
from agentraft_ray._worker.journal.scopes import agent_step
from agentraft_ray.errors import AgentRaftError, RunNotFound
from agentraft_ray.result import RunResult

__all__ = ["ChildCall"]


class ChildCall(StepCall):
    """A child run. The call's name is the run id, so a restarted step finds the same run."""

    kind = "run"

    def __init__(
        self, *arguments: Any, child: ChildSpec, history: EffectHistory, gate: Gate
    ) -> None:
        super().__init__(*arguments)
        self._child, self._pipeline, self._expected = child, child.pipeline, child.expected
        self._history, self._gate = history, gate
        self._own_id = self.spec.name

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

    def is_outdated(self, record: CallRecorded, position: int) -> bool:
        """Return True if the child may run again. After a later effect, only blame counts."""
        revision = self._revision(record) if record.kind == "run" else None
        return bool(revision and (revision.blame or not self._history.has_effect_after(position)))

    def _revision(self, earlier: CallRecorded) -> Revision | None:
        return self._child.revision(earlier, in_fork=bool(self.ctx.keys_of))

    def _is_resumed(self, earlier: CallRecorded) -> bool:
        """Return True if this attempt has created the child, which a deployment then continues."""
        old, new = earlier.child or self._child.info, self._child.info
        is_open = earlier.stage == "began" and earlier.path == self.scope.path
        return is_open and (old.parent, old.attempt) == (new.parent, new.attempt)

    async def _perform(self) -> CallOutcome:
        execution, ctx = self.execution, self.ctx
        status, earlier = await self._start()
        if earlier and not self._is_resumed(earlier):
            status = await self._revise(earlier, status) or status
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

    async def _start(self) -> tuple[ChildStatus, CallRecorded | None]:
        """Record the child's start, and return its status and its previous record."""
        execution, history, scope = self.execution, self._history, self.scope
        await history.ledger()
        while True:
            self._identify()
            earlier = None
            if self.id in history.known:
                earlier = await execution.read(history.known[self.id].position)
                self._refer_to(earlier.name, earlier.child)
            else:
                call = NewCall(self.id, self._child.info.name, self.spec.arguments, self.details)
                accounting = Accounting(history, scope, call)
                while await accounting.is_needed():
                    await accounting.settle()
                self._refer_to(self._own_id, self._new_info(None))
            if self.ctx.keys_of:
                await execution.budget.find_child(self.spec.name)
            status: ChildStatus = await execution.request(StartChild(self.event("began")))
            if not status.is_taken:
                return status, earlier
            await execution.wait_for_others(scope, POLL_S, is_ours=False)
            await history.refresh()

    def _identify(self) -> None:
        """Find the child's records, which another version or a removed step may have made."""
        history, path, ctx = self._history, self.scope.path, self.ctx
        while not history.ids.reserve(own := child_record_id(self._own_id), path):
            # An equal call with another version has taken over that child.
            self._own_id = child_id(ctx.keys_of or ctx.run_id, own)
        self.id = own if own in history.known else history.ids.earlier(self._child.key, path) or own
        history.note_request(self.id, path)

    def _new_info(self, earlier: CallRecorded | None) -> ChildInfo:
        return replace(
            self._child.info,
            feedback=self._child.feedback(earlier).key,
            generation=earlier.generation + 1 if earlier else 0,
        )

    def _refer_to(self, run_id: str, info: ChildInfo | None, *, has_acted: bool = True) -> None:
        if run_id != self.spec.name:
            self.spec = dataclasses.replace(self.spec, name=run_id)
        self.details = self.details and replace(
            self.details, child=info and replace(info, has_acted=has_acted)
        )

    async def _revise(self, earlier: CallRecorded, status: ChildStatus) -> ChildStatus | None:
        """Replace the child with a fork if it must run again, and return the fork's status.

        The fork is created first, so that the parent's log always leads to the child's effects.
        """
        if (revision := self._revision(earlier)) is None:
            return None
        execution, ctx, info = self.execution, self.ctx, self._new_info(earlier)
        run_id = child_id(ctx.keys_of or ctx.run_id, earlier.name.encode(), ascii(info).encode())
        request = self._request(run_id, status, (), self._child.feedback(earlier).hint)
        try:
            with self._as_parent():
                if not await execution.recorder.children.fork(request, revision):
                    return None
        except AgentRaftError as error:
            if status.is_over or not isinstance(error, RunNotFound):
                await execution.abort_with(error)
            run_id = earlier.name  # A crash has kept that run from being created.
        self._refer_to(run_id, info)
        await execution.budget.find_child(run_id)  # The copied records are already paid for.
        status = await execution.request(StartChild(self.event("began")))
        return replace(status, was_started=True)

    def _request(
        self, run_id: str, status: ChildStatus, replaced: tuple[str, ...], hint: str
    ) -> ChildRequest:
        interceptor = self.execution.interceptor
        pipeline = self._pipeline if interceptor is None else interceptor.child(self._pipeline)
        if self._gate.refusals:  # They also hold for a new child.
            replaced += (self.ctx.run_id,)
        return ChildRequest(pipeline, self._child.task, run_id, status.budget, replaced, hint)

    @contextmanager
    def _as_parent(self) -> Iterator[None]:
        """Set the variables that a child inherits, because the calling thread may lack them."""
        with assigned(agent_step, None), assigned(current_interceptor, self.execution.interceptor):
            yield

    async def _deliver(self, event: CallEvent) -> None:
        self.execution.pin_open_calls()
        await self.execution.deliver(self.scope, event)

    async def _run_child(self, status: ChildStatus, mode: ChildMode) -> RunResult:
        """Return the child's result and report its cost, or suspend the step if the child waits."""
        execution, run_id = self.execution, self.spec.name
        replaced = await self._history.replaced_children(self.id, self._pipeline.name)
        request = self._request(run_id, status, replaced, self._child.hint or "")
        with self._as_parent():
            result = await execution.recorder.children.run(request, mode)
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
            await execution.request(ReadEffects(decisions=refusals))
            self._gate.refusals += tuple(map(RefusedAction, refusals))
        self.scope.charge(result.cost.to_cost())  # Only the trace shows this amount.
        if result.cost.tokens or result.is_generated:
            self.scope.mark_generated()
        actions = encode_actions(
            [*result.effects, *result.blocked], execution.limits.max_payload_bytes
        )
        accepted = result.totals.accepted if result.success else ""
        self.details = self.details and replace(
            self.details,
            actions=actions,
            accepted=accepted,
            extra=replace(result.totals.extra, seconds=0.0),
        )
        self._refer_to(
            run_id, self.details.child if self.details else None, has_acted=bool(result.effects)
        )
        return result

    def event(
        self, stage: CallStage, outcome: CallOutcome | None = None, **fields: Any
    ) -> CallEvent:
        """Return an event of this child run."""
        outer = self.scope.enclosing_effect()
        return super().event(stage, outcome, key=self._child.key, outer=outer, **fields)
