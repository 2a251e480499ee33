"""A step's call of a child run."""

import asyncio
import contextlib
import dataclasses
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._core.compiler.interceptor import current_interceptor
from agentraft_ray._core.log.stopping import stop_children
from agentraft_ray._core.log.tasks import task_record
from agentraft_ray._core.protocol.data.calls import CallStage, ChildInfo
from agentraft_ray._core.protocol.data.messages import (
    CallEvent,
    ChildStatus,
    ReadEffects,
    RefusedAction,
    ReportCost,
    StartChild,
)
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import HumanDecision, Rerun
from agentraft_ray._core.protocol.state.effect_answers import child_source
from agentraft_ray._core.protocol.state.impact import BY_HUMAN
from agentraft_ray._core.worker.child_runs import ChildMode, ChildRequest, Revision, child_id
from agentraft_ray._core.worker.effects.accounting import Accounting, NewCall
from agentraft_ray._core.worker.effects.child_spec import ChildSpec
from agentraft_ray._core.worker.effects.gate import Gate
from agentraft_ray._core.worker.effects.history import POLL_S, EffectHistory
from agentraft_ray._core.worker.effects.siblings import Siblings, as_predecessor
from agentraft_ray._core.worker.journal.asking import ask_to_continue
from agentraft_ray._core.worker.journal.call import CallOutcome, StepCall
from agentraft_ray._core.worker.journal.cancellation import DeferredCancellation
from agentraft_ray._core.worker.journal.experiments import ExperimentInterceptor, stop_in
from agentraft_ray._core.worker.journal.hosts import Pause
from agentraft_ray._core.worker.journal.recording import encode_actions
from agentraft_ray._core.worker.journal.scopes import agent_step
from agentraft_ray._files.file import File, shares_content
from agentraft_ray._result import EFFECTS_NOTE, RunResult
from agentraft_ray._util.identity import child_record_id, is_batch_run
from agentraft_ray._util.in_evaluation import in_evaluation
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.content import files_in
from agentraft_ray.errors import (
    AgentRaftError,
    BudgetExhausted,
    MaxRetriesExceeded,
    NonRetryableError,
    OutputUndecided,
    RunExpired,
    RunNotFound,
)
from agentraft_ray.pipeline import Task

_MAX_REVIVALS = 5


class ChildCall(StepCall):
    """A child run. The call's name is the run id, so a restarted step finds the same run."""

    kind = "run"
    noun = "child run"

    def __init__(
        self,
        *arguments: Any,
        child: ChildSpec,
        history: EffectHistory,
        gate: Gate,
        siblings: Siblings,
    ) -> None:
        super().__init__(*arguments)
        self._child = child
        self._pipeline = child.pipeline
        self._expected = child.expected
        self._history = history
        self._gate = gate
        self._own_id = self.spec.name
        self._siblings = siblings
        self._replaces = False  # whether `id` belongs to a child with another task or pipeline

    async def result(self) -> Any:
        """Return the child's output, validated against the type that the caller expects.

        Raises:
            CallFailed: The child run failed.
            OutputMismatch: The output does not have the expected type.
        """
        try:
            output = await super().result()
        finally:
            self._siblings.ended.add(self._child.info.name)
        if self._expected is None:
            return output
        subject = f"the output of pipeline {self._pipeline.name!r}"
        declared = self.spec.output_type
        is_converted = declared is not None and bool(declared.validating_code)
        return self._expected.validate(output, subject, "typed" if is_converted else "new")

    async def produce(self) -> CallOutcome:
        """Start, resume or retry the child run, or reuse its result if it has already finished."""
        return await self.bridge.on_host(self._perform_or_stop())

    async def _perform_or_stop(self) -> CallOutcome:
        """Stop the child if step code cancels the call. A crash or suspension leaves it running."""
        execution = self.execution
        history = self._history
        history.open_children[self.scope] = asyncio.current_task()
        outcome = None
        try:
            outcome = await self._perform()
        except asyncio.CancelledError:
            if self.id and not execution.is_closed:
                history.stops.add(stop := execution.host.detach(self._stop()))
                stop.add_done_callback(history.stops.discard)
                await DeferredCancellation(lambda: execution.is_closed).wait(stop)
            raise
        finally:
            history.open_children.pop(self.scope, None)
            history.note_return(self.scope, has_result=bool(outcome and not outcome.error))
        return outcome

    async def _stop(self) -> None:
        """Stop the child and record that, so that its effects are unaccounted for."""
        execution = self.execution
        query = StartChild(replace(self.event("began"), details=None), is_query=True)
        status: ChildStatus = await execution.request(query)
        if status.position < 0 or status.is_taken:
            return
        record = await execution.read(status.position)
        self._refer_to(record.name, record.child, has_acted=status.is_over and record.has_acted)
        if not status.is_over:
            stop = partial(
                stop_children, parent=self.ctx.run_id, children=[record.name], position=status.index
            )
            with execution.host.slots_lent():
                await execution.use_logs(stop)
            with contextlib.suppress(RunNotFound):  # It was never created.
                await self._note_result(await execution.recorder.children.result(record.name))
            # The call may have been about to replace the child with another task.
            await execution.request(replace(self.event("interrupted"), key=record.key))
        if not (self.details and self.details.child) or self.details.child.has_acted:
            self._history.note_stopped(self.id)

    def error_outcome(self, error: Exception) -> CallOutcome:
        """Return the outcome of a failed child, with a message that names it."""
        outcome = super().error_outcome(error)
        name = self._child.info.name
        if outcome.error and isinstance(error, OutputUndecided) and "is_exhausted" in error.fields:
            fields = {**outcome.error.fields, "is_exhausted": True}
            return outcome._replace(error=replace(outcome.error, fields=fields))
        if outcome.error is None or not isinstance(error, MaxRetriesExceeded):
            return outcome
        run_id = self.spec.name
        child = run_id if name == error.fields.get("step") else f"{name!r} ({run_id})"
        reason = str(error).removeprefix(f"{MaxRetriesExceeded.__name__}: ")
        reason = reason.rsplit(EFFECTS_NOTE, 1)[0]  # The error of the parent lists them too.
        message = f"{self.noun} {child}: {reason}"
        return outcome._replace(error=replace(outcome.error, message=message))

    def is_outdated(self, record: CallRecorded, position: int) -> bool:
        """Return True if the child may run again. A later effect overrides edits and hints."""
        if record.kind != "run" or record.id not in self._history.known:
            return False
        revision = self._revision(record)
        if record.error is not None:  # The step has received no receipt, so it keeps its course.
            revision = dataclasses.replace(revision, undone=())
        is_check = revision.is_check and not revision.is_retry
        if revision.blame or revision.outdated or revision.undone or is_check:
            return True
        is_reopened = _is_exhausted(record) and not self._is_final(record)
        return (revision.is_needed or is_reopened) and not self._history.has_effect_after(position)

    def _revision(self, earlier: CallRecorded) -> Revision:
        known = self._history.known[earlier.id]
        in_fork = bool(self.ctx.keys_of)
        revision = self._child.revision(earlier, known, in_fork=in_fork, replaces=self._replaces)
        if earlier.output is not None and self._history.catalog.decided.decisions:
            led_to = self._history.catalog.based_on(child_source(earlier.id, earlier.output.digest))
            revision = dataclasses.replace(revision, led_to=led_to)
        if not (undone := self._newly_undone(earlier)):
            return revision
        last = {self._pipeline.block[-1].name} if known.is_over else set()
        return dataclasses.replace(revision, undone=undone, changed=revision.changed | last)

    def _newly_undone(self, earlier: CallRecorded) -> tuple[HumanDecision, ...]:
        """Return the decisions that have undone effects of the child since its latest record."""
        seen = earlier.child.undone if earlier.child else ()
        undone = self._history.catalog.undone_in(earlier.id)
        return tuple(self._for_child(undo) for name, undo in undone.items() if name not in seen)

    def _for_child(self, undone: HumanDecision) -> HumanDecision:
        """Return a decision with this step's doubt, because a child sees only its own outputs."""
        assert undone.effect is not None
        is_doubted = self._history.catalog.doubts(undone.effect, self.scope)
        return replace(undone, effect=replace(undone.effect, is_doubted=is_doubted))

    def _is_final(self, earlier: CallRecorded) -> bool:
        """Return True if the child is exhausted, and no `retry`, rollback or fork has followed."""
        known = self._history.known[earlier.id]
        return _is_exhausted(earlier) and not known.is_retried and known.rerun < Rerun.CODE

    def _is_resumed(self, earlier: CallRecorded) -> bool:
        """Return True if this attempt has created the child, which a deployment then continues."""
        if self._history.known[earlier.id].rerun or self._newly_undone(earlier):
            return False
        old = earlier.child or self._child.info
        new = self._child.info
        # The path changes with the child's steps, which only a batch must keep.
        is_same = earlier.path == self.scope.path or not is_batch_run(self.ctx.run_id)
        is_open = earlier.stage == "began" and is_same
        return is_open and (old.parent, old.attempt) == (new.parent, new.attempt)

    async def _perform(self) -> CallOutcome:
        execution = self.execution
        ctx = self.ctx
        status, mode = await self._start()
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
                exhausted = self._exhausted_budget(result)
                if result.effects and not result.success and exhausted is None:
                    await self._settle_effects(result)
                result.raise_for_error()
                outcome = CallOutcome(self.encode(result.output, "stored"))
            except AgentRaftError as error:
                outcome = self.error_outcome(error)
            end = self.event("ended" if outcome.error is None else "void", outcome)
            self._history.has_failed_child |= outcome.error is not None
            if exhausted is None:
                await self._deliver(end)
            else:  # The error is not delivered, so a replay continues the child.
                await execution.request(end)
        if outcome.error is not None and self.details and self.details.actions:
            self._history.is_stale = True  # The step may have to account for the child's effects.
        if exhausted is not None:  # The whole row stops, so that it can continue later.
            await execution.budget.fail(exhausted)
        if outcome.error is not None and execution.is_budget_spent:
            await execution.budget.wait_for_children()
        return outcome

    async def _settle_effects(self, failed: RunResult) -> None:
        """Keep a child's failure from the step while one of its effects may have happened."""
        history = self._history
        if any(effect.status == "unknown" for effect in failed.effects):
            await self.execution.request(ReportCost())
            await Accounting(history, self.scope, None).settle_child(self.id)

    def _exhausted_budget(self, result: RunResult) -> tuple[str, float] | None:
        """Return the resource and limit of the shared budget that has stopped the child."""
        if result.error_kind != BudgetExhausted.__name__:
            return None
        resource = result.error_fields["resource"]
        own = self._child.replay.budget
        # The child's limit is only the remainder of this run's limit.
        limit = getattr(own[0], resource, None) if own else None
        return resource, result.error_fields["limit"] if limit is None else limit

    async def _start(self) -> tuple[ChildStatus, ChildMode]:
        """Record the start of the child, or of its fork if it must run again."""
        execution = self.execution
        history = self._history
        await history.ledger()
        while True:
            earlier = await self._identify()
            await self._share_documents(earlier)
            is_final = earlier is not None and self._is_final(earlier)
            revision = None
            if earlier and (self._replaces or not self._is_resumed(earlier)):
                revision = self._revision(earlier)
            if earlier and revision and revision.undone:
                await history.drop_if_left(self.scope, earlier)
            await self._prepare_start(earlier, revision)
            if earlier is None:
                self._refer_to(self._own_id, self._new_info(None))
            else:
                self._refer_to(earlier.name, earlier.child)
            is_forked = False
            if earlier and revision and revision.is_needed:
                is_forked = await self._revise(earlier, revision)
            if self.ctx.keys_of or is_forked:  # Shared or copied records are already paid for.
                await execution.budget.find_child(self.spec.name)
            if history.claims.is_in_cancelled_job(self.scope) and not self.scope.is_in_effect:
                raise asyncio.CancelledError  # The step may already have acted in its place.
            if not history.claims.try_start(self.scope):
                continue
            status: ChildStatus = await execution.request(StartChild(self.event("began")))
            if not status.is_taken:
                break
            # Another open step holds this child.
            await execution.wait_for_others(self.scope, POLL_S, is_ours=False)
            await history.refresh()
        if is_final:
            return status, "resume"
        # A fork shares its children with its origin.
        return status, "retry" if status.was_started or is_forked or self.ctx.keys_of else "start"

    async def _share_documents(self, earlier: CallRecorded | None) -> None:
        """Let the parts in the child's task refer to one copy of their document in this run."""
        task = self._child.task
        if not isinstance(task, Task) or not any(
            map(shares_content, files_in(task.inputs, (File,)))
        ):
            return
        execution = self.execution
        # An isolated step has no access to the store.
        may_share = not any(step.isolate for step in self._pipeline.block)
        if earlier is not None:
            stored = await execution.use_logs(lambda logs: logs.tasks([earlier.name]))
            # A task with the whole document, as in 0.8, is identified by those bytes.
            if earlier.name in stored and not stored[earlier.name].locations:
                may_share = bool(stored[earlier.name].identity)
        if not may_share:
            return
        try:
            with execution.documents.sharing() as documents:
                record = task_record(task, execution.limits)
        except AgentRaftError:
            return  # The child's start reports it.
        await execution.documents.write(documents, execution.write_later)
        self._child = dataclasses.replace(self._child, task=record)

    async def _prepare_start(self, earlier: CallRecorded | None, revision: Revision | None) -> None:
        """Account for the step's earlier effects, if the child may perform new ones."""
        if (
            earlier is None
            or self._replaces
            or earlier.stage == "interrupted"
            or (not self._is_final(earlier) and await self._had_fallback(earlier, revision))
        ):
            await self._account_for_earlier_effects()

    async def _identify(self) -> CallRecorded | None:
        """Find the latest record of the child, or of the child that it replaces.

        Another version or a removed step may have made that record.
        """
        history = self._history
        path = self.scope.path
        ctx = self.ctx
        while True:
            own = child_record_id(self._own_id)
            if not await self._is_replaced(own) and history.ids.reserve(own, path):
                break
            # Another call has taken over that child.
            self._own_id = child_id(ctx.keys_of or ctx.run_id, own)
        self.id = own if own in history.known else history.ids.earlier(self._child.key, path) or own
        if not history.ids.reserve(self.id, path):  # An earlier call has just replaced that child.
            self.id = own
        self._replaces = False
        if self.id not in history.known and (
            predecessor := await self._siblings.take_predecessor(self._child.info, self.scope)
        ):
            self.id = predecessor.id
            self._replaces = True
            self.execution.forget(history.known[self.id].path)
        history.note_request(self.id, self.scope)
        known = history.known.get(self.id)
        return None if known is None else await self.execution.read(known.position)

    async def _is_replaced(self, record_id: bytes) -> bool:
        """Return True if the id now belongs to a child with another task or pipeline."""
        known = self._history.known.get(record_id)
        if known is None or known.key == self._child.key:
            return False
        child = (await self.execution.read(known.position)).child
        return child is not None and child.predecessor is not None

    async def _had_fallback(self, earlier: CallRecorded, revision: Revision | None) -> bool:
        """Return True if a child runs again, after a failure that later effects may have replaced.

        That failure is the child's own, or that of an effect or child run inside it.
        """
        has_failed = earlier.stage == "void"
        is_revised = earlier.stage != "began" and revision is not None and revision.is_needed
        if not (has_failed or is_revised) or not self._history.has_unrequested():
            return False
        if has_failed:
            return True
        try:
            records = await self.execution.use_logs(lambda logs: logs.records(earlier.name))
        except RunNotFound, RunExpired:
            return False
        return any(
            isinstance(record, CallRecorded) and record.stage == "void" for record, _ in records
        )

    async def _account_for_earlier_effects(self) -> None:
        """Ask a human before a child with a new task, or another try, could repeat an effect."""
        history = self._history
        scope = self.scope
        name = f"a child run of {self._pipeline.name!r}"
        await history.await_stops(scope.path)
        await history.refresh_if_stale()
        if self._replaces:
            # A loop reaches the other named children only after this child has ended.
            if history.unrequested_ids(scope) <= await self._siblings.named_ids():
                return
        elif self.id not in history.known:
            for other in await self._siblings.taken_by_others(self._child.info):
                if other.has_acted and other.key == self._child.key:
                    risk = (
                        f"Another child has replaced the child run {other.run}, and has its "
                        f"effects. A new call with the same inputs may repeat them: {name}."
                    )
                    await ask_to_continue(self.execution, scope, (b"replaced", self.id), risk)
        call = NewCall(self.id, self._pipeline.name, self.spec.arguments, self.details)
        accounting = Accounting(history, scope, call)
        while await accounting.is_needed():
            await accounting.settle()

    def _new_info(self, earlier: CallRecorded | None) -> ChildInfo:
        info = replace(self._child.info, feedback=self._child.feedback(earlier).key)
        if earlier is None:
            return info
        predecessor = earlier.child.predecessor if earlier.child else None
        return replace(
            info,
            generation=earlier.generation + 1,
            undone=tuple(self._history.catalog.undone_in(earlier.id)),
            predecessor=as_predecessor(earlier) if self._replaces else predecessor,
        )

    def _refer_to(self, run_id: str, info: ChildInfo | None, *, has_acted: bool = True) -> None:
        if run_id != self.spec.name:
            self.spec = dataclasses.replace(self.spec, name=run_id)
        if info is not None:
            info = replace(info, has_acted=has_acted and not info.is_node)
        self.details = self.details and replace(self.details, child=info)

    async def _revise(self, earlier: CallRecorded, revision: Revision) -> bool:
        """Replace the child with a fork, or return False if it keeps its result.

        The fork is created first, so that the parent's log always leads to the child's effects.
        """
        execution = self.execution
        ctx = self.ctx
        info = self._new_info(earlier)
        query = StartChild(self.event("began"), is_query=True)
        status: ChildStatus = await execution.request(query)
        if status.is_taken:
            return False
        hint = self._child.feedback(earlier).hint
        if revision.keeps_hint and not hint and earlier.child:
            info = replace(info, feedback=earlier.child.feedback)
        # The id is derived from the revision, so that a replay after a crash finds the same fork.
        parts = earlier.name.encode(), ascii(info).encode(), self._child.key
        run_id = child_id(ctx.keys_of or ctx.run_id, *parts)
        # Other steps may not start the grandchildren in which humans have decided.
        has_same_steps = earlier.child and earlier.child.versions.keys() == info.versions.keys()
        is_same_pipeline = has_same_steps and earlier.public_name == self._pipeline.name
        replaced = (earlier.name,) if self._replaces and not is_same_pipeline else ()
        request = self._request(run_id, status, replaced, hint)
        try:
            with self._as_parent():
                if not await execution.recorder.children.fork(request, revision):
                    return False
        except (RunNotFound, RunExpired) as error:
            if isinstance(error, RunNotFound) and not status.is_over:
                # A crash has kept that run from being created.
                run_id = run_id if self._replaces else earlier.name
            elif earlier.has_acted or (earlier.details and earlier.details.accepted == BY_HUMAN):
                # Without the log, a new run would lose those effects or decisions.
                is_required = revision.changed or revision.blame or revision.is_check
                if not (is_required or revision.rerun >= Rerun.ALL):
                    return False
                await execution.abort_with(error)
        except AgentRaftError as error:
            await execution.abort_with(error)
        self._refer_to(run_id, info)
        return True

    def _request(
        self, run_id: str, status: ChildStatus, replaced: tuple[str, ...], hint: str
    ) -> ChildRequest:
        interceptor = self.execution.interceptor
        pipeline = self._pipeline if interceptor is None else interceptor.child(self._pipeline)
        experiment = None
        if isinstance(interceptor, ExperimentInterceptor):
            experiment = interceptor.enter_child(self)
        # Refusals and answers also hold for a new child.
        if self._gate.refusals or self._child.replay.has_child_answers:
            replaced += (self.ctx.run_id,)
        return ChildRequest(
            pipeline,
            self._child.task,
            run_id,
            status.budget,
            replaced,
            hint,
            status.index,
            self._history.has_dropped or self._siblings.has_replaced_effects,
            self._child.notes(hint),
            experiment,
        )

    @contextmanager
    def _as_parent(self) -> Iterator[None]:
        """Set the variables that a child inherits, because the calling thread may lack them."""
        interceptor = self.execution.interceptor
        is_evaluated = in_evaluation.get()
        if isinstance(interceptor, ExperimentInterceptor):
            # The child is known by its id. The tasks that it starts may later serve real runs.
            interceptor = None
            is_evaluated = False
        with (
            assigned(agent_step, None),
            assigned(current_interceptor, interceptor),
            assigned(in_evaluation, is_evaluated),
        ):
            yield

    async def _deliver(self, event: CallEvent) -> None:
        self.execution.pin_open_calls()
        await self.execution.deliver(self.scope, event)

    async def _run_child(self, status: ChildStatus, mode: ChildMode) -> RunResult:
        """Return the child's result and report its cost, or suspend the step if the child waits."""
        execution = self.execution
        run_id = self.spec.name
        replaced = await self._list_replaced()
        request = self._request(run_id, status, replaced, self._child.hint or "")
        result = await self._follow(request, mode)
        if result.is_parked:
            execution.budget.note_child(result, "waiting")
            await self._adopt_answers(result)
            await execution.request(ReportCost())
            waits = tuple(
                replace(
                    wait,
                    step="",
                    children=((run_id, wait.step), *wait.children),
                    score=result.totals.score or 0.0,
                )
                for wait in result.waits
            )
            await execution.wait_outside(
                self.scope, Pause(children=waits, children_due=result.resume_at)
            )
        if request.experiment and (stop := stop_in(result.error or "")):
            await execution.abort_with(NonRetryableError(stop))  # The step must not hide it.
        await self._note_result(result)
        return result

    async def _list_replaced(self) -> tuple[str, ...]:
        """Return the earlier child runs whose decisions may hold for this child."""
        replaced = await self._history.replaced_children(self.id, self._pipeline.name)
        if self.details and self.details.child and not self.details.child.generation:
            others = await self._siblings.taken_by_others(self._child.info)
            replaced += tuple(other.run for other in others)
        return replaced

    async def _follow(self, request: ChildRequest, mode: ChildMode) -> RunResult:
        """Run the child. Request it again if a stop that was meant for an earlier call ends it."""
        execution = self.execution
        for _ in range(_MAX_REVIVALS):
            with self._as_parent():
                result = await execution.recorder.children.run(
                    request, mode, on_load=execution.note_load
                )
            if not result.error_fields.get("by_parent"):
                break
            # If this step is stopped too, the request never returns.
            await execution.sleep(POLL_S)
            status: ChildStatus = await execution.request(StartChild(self.event("began")))
            request = dataclasses.replace(request, position=status.index)
            mode = "resume"
        return result

    async def _adopt_answers(self, result: RunResult) -> None:
        """Record the child's answers about effects that this run or another child may reuse."""
        adopted = []
        undone = []
        for decision in result.totals.effect_decisions:
            answer = decision.effect
            assert answer is not None
            ref = answer.effect
            if answer.kind == "undone":
                undone.append(ref.id)
                ref = replace(ref, via=tuple(dict.fromkeys((self.id, *ref.via))))
                adopted.append(replace(decision, effect=replace(answer, effect=ref)))
            elif answer.kind == "same":
                adopted.append(replace(decision, effect=replace(answer, call=self.id)))
        if adopted:
            await self._history.refresh(decisions=tuple(adopted))
        if undone and self.details and (info := self.details.child):
            info = replace(info, undone=tuple(dict.fromkeys((*info.undone, *undone))))
            self.details = replace(self.details, child=info)

    async def _note_result(self, result: RunResult) -> None:
        """Take over the cost, the decisions and the actions of a child that has ended."""
        execution = self.execution
        execution.budget.note_child(result, "ended")
        await self._adopt_answers(result)
        known = {refusal.decision.id for refusal in self._gate.refusals}
        if refusals := tuple(
            refusal for refusal in result.totals.refusals if refusal.id not in known
        ):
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
            score=result.totals.score,
            answers=result.totals.answers,
            extra=replace(result.totals.extra, seconds=0.0),
        )
        has_acted = bool(result.effects) or result.totals.has_acting_children
        self._refer_to(
            self.spec.name, self.details.child if self.details else None, has_acted=has_acted
        )

    def event(
        self, stage: CallStage, outcome: CallOutcome | None = None, **fields: Any
    ) -> CallEvent:
        """Return an event of this child run."""
        outer = self.scope.enclosing_effect()
        return super().event(stage, outcome, key=self._child.key, outer=outer, **fields)


def _is_exhausted(child: CallRecorded) -> bool:
    return child.error is not None and (
        child.error.fields.get("kind") == MaxRetriesExceeded.__name__
        or "is_exhausted" in child.error.fields
    )
