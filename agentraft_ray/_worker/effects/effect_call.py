"""The sequence through which every effect passes. See `EffectCall`."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._protocol.effect_answers import current_id
from agentraft_ray._protocol.messages import (
    CallEvent,
    ConfirmEffect,
    EffectStatus,
    FindEffect,
    LedgerView,
    ReuseEffect,
    StartEffect,
)
from agentraft_ray._protocol.records import (
    CallRecorded,
    CallStage,
    EffectRef,
    ErrorInfo,
    GuardCheck,
    abbreviate,
)
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.outages import Outage, is_reply_lost
from agentraft_ray._values.codec import encode_output
from agentraft_ray._values.validation import Source
from agentraft_ray._worker.effects.accounting import Accounting, NewCall, has_happened
from agentraft_ray._worker.effects.approval import CallApproval
from agentraft_ray._worker.effects.confirmed_result import ask_for_result
from agentraft_ray._worker.effects.entity_lease import EntityLease
from agentraft_ray._worker.effects.gate import Gate
from agentraft_ray._worker.effects.history import POLL_S, EffectHistory
from agentraft_ray._worker.effects.identity import EffectSpec
from agentraft_ray._worker.effects.lease_messages import Holder
from agentraft_ray._worker.effects.outcomes import declares_not_performed, was_refused
from agentraft_ray._worker.effects.rule_check import RuleCheck
from agentraft_ray._worker.effects.write_requests import WriteRequests
from agentraft_ray._worker.journal.call import CallOutcome, StepCall
from agentraft_ray._worker.journal.execution import Backoff, Pause
from agentraft_ray._worker.journal.failures import encode_failure
from agentraft_ray.checkpoint._log.lineage import CORRECTED, WITHDRAWN
from agentraft_ray.checkpoint._log.sanitize import describe_for_log
from agentraft_ray.checkpoint._log.traces import CallReader, StartedEffect
from agentraft_ray.errors import ActionBlocked, CallFailed, EffectRepeated, NonRetryableError
from agentraft_ray.guard._rules import blocked_error

__all__ = ["EffectCall", "EffectResultLost"]

_ROW_CHANGES = {
    CORRECTED: "the input of this batch row has changed. Retry the row by its id",
    WITHDRAWN: "this batch row has left the input. Restore the row, or retry it by its id",
}
_MAX_LIST_CHARS = 1_000
_SUSPENDED = (
    "its function did not finish, because a call inside it had to wait; 'no' runs the function "
    "again without repeating its recorded calls, and 'yes' skips the rest"
)


class EffectResultLost(NonRetryableError):
    """Raised when an effect has happened but its result cannot be recorded."""


class EffectCall(StepCall):
    """A call with a side effect, which must not run twice or without a verdict.

    `_try` is the sequence: find the receipt, lease the entities, check the rules, record the start,
    run the function and record the end. The last three continue even if the caller is cancelled or
    the attempt ends. After any wait, the sequence begins again, so that the verdicts are fresh.

    The sequence runs on the host's event loop. Only the rules and the function run in the caller's
    thread.
    """

    kind = "effect"
    is_effect = True

    def __init__(
        self, *arguments: Any, effect: EffectSpec, history: EffectHistory, gate: Gate
    ) -> None:
        super().__init__(*arguments)
        self._effect = effect
        self._history = history
        self._gate = gate
        self._outer = self.scope.enclosing_effect()
        self._lease = EntityLease(self.execution, self.scope, effect, next(gate.lease_numbers))
        self._approval = approval = CallApproval(self, effect, gate, self._lease.entities)
        self._rules = None if effect.declared is None else RuleCheck(self, effect, gate, approval)
        self._ledger: LedgerView | None = None
        self._undone = 0  # the number of undone effects when the call was identified
        self._backoff = Backoff()
        self._writes: WriteRequests | None = None  # None unless the function was called
        self._may_resume = effect.is_keyed  # whether it may run again after an unknown outcome
        self._is_cancelled = self._is_executing = self._is_delivering = False
        self.scope.is_guarded = self._rules is not None

    async def produce(self) -> CallOutcome:
        """Perform this effect, or deliver its outcome if any run of the lineage has one."""
        entities = self._lease.entities
        blocked = self._gate.blocked
        if (entities or blocked) and self.details is not None:
            self.details = replace(self.details, entities=entities, blocked_before=blocked)
        return await self.bridge.on_host(self._perform())

    async def _perform(self) -> CallOutcome:
        outcome = None
        try:
            while outcome is None:
                outcome = await self._try()
        except asyncio.CancelledError:
            self._is_cancelled = True
            raise
        finally:
            if outcome is None or outcome.error is not None:
                self._history.ids.release(self.scope.path)
            if not self._is_executing:  # Otherwise the effect continues without its caller.
                self._lease.abandon()
            self._gate.leave(self.scope)
            del self._rules, self._approval  # This breaks reference cycles.
        return outcome

    async def _try(self) -> CallOutcome | None:
        """Return the call's outcome, or None after a wait or a change by another call."""
        ledger = await self._enter()

        # Find the receipt.
        status = await self._find()
        if status.is_running:
            await self._wait_while_running()
            return None
        position = status.position
        record = None if position < 0 else await self.execution.read(position)
        if self._effect.kind == "named" and not await self._claim_name(record):
            return None
        if record is None and (same := self._same_effect()):
            return await self._receive(same)
        if record is not None and self._is_final(record, status):
            return await self._reuse(record)
        if ledger.replaced_by or ledger.expired:
            await self._check_lineage(ledger)
        resumed = record if self._may_resume else None
        if record is not None and resumed is None and await self._has_happened(record, position):
            return await self._confirm(position)
        is_changed = record is None and await self._accounting().is_needed()
        if record is None and not is_changed and self._history.catalog.decided.decisions:
            await self._accounting().ask_if_undone()

        # Lease the entities and check the rules. A human's refusal needs neither.
        holder = None
        check = await self._approval.refusal(position)
        if check is None:
            lease = await self._lease.acquire(is_retry=resumed is not None)
            holder = lease.holder
            if self._rules is not None and holder is None:
                check = await self._rules.check(position, resumed, lease, ledger)
        needs_human = resumed is None and self._approval.is_missing(position, check)
        if holder or is_changed or needs_human or (check and not check.allows(self.spec.arguments)):
            return await self._give_way(ledger, status, holder, check, is_changed=is_changed)

        # Record the start, run the function, and record the end.
        return await self._run_shielded(ledger, position, check, is_resumed=resumed is not None)

    async def _give_way(
        self,
        ledger: LedgerView,
        status: EffectStatus,
        holder: Holder | None,
        check: GuardCheck | None,
        *,
        is_changed: bool,
    ) -> CallOutcome | None:
        """Release the entities of a call that cannot start. Return its block, or else wait."""
        await self._lease.end("leave")
        if await self._find() != status:  # An equal call of another step was in the way.
            return None
        is_blocked = check is not None and check.is_blocked
        # A rule such as "not paid yet" may block the call because of the earlier effect itself.
        if is_changed and (not is_blocked or await self._accounting().has_counterpart()):
            self._gate.leave(self.scope)
            await self._accounting().settle()
        elif holder is not None:
            if await self._history.is_current(ledger):
                await self._lease.wait_for_unknown(holder)
        elif check is not None and is_blocked:
            if status.position < 0 or not self._may_resume:
                return await self._block(check, is_restart=status.position >= 0)
            self._may_resume = False  # The effect itself may be the reason, so a human decides.
        elif self._rules and check and not check.allows(self.spec.arguments):
            await self._rules.wait(status.position)
        else:
            await self._approval.ask(status.position)
        return None

    async def _enter(self) -> LedgerView:
        """Copy the lineage's effects, identify the call among them, and wait for its turn."""
        history = self._history
        scope = self.scope
        ledger = await history.ledger()
        if ledger is not self._ledger or len(history.catalog.undone) != self._undone:
            if self._ledger is not None:  # Another run has acted, and may have taken the ordinal.
                self._gate.leave(scope)
                history.ids.release(scope.path)
            self._ledger = ledger
            self._undone = len(history.catalog.undone)
            self._bind_id_and_key(
                await history.assign(scope, self._effect, is_nested=bool(self._outer))
            )
            if self._effect.kind == "named" and history.catalog.decided.decisions:
                status = await self.execution.find_effect(FindEffect(self._changed_id))
                if status.position >= 0 or status.is_running:
                    self._bind_id_and_key(self._changed_id)
        if scope.is_guarded:
            await self._gate.enter(scope)
        return ledger

    def _bind_id_and_key(self, effect_id: bytes) -> None:
        """Set the id of the call. Each further effect under a name has its own idempotency key."""
        self.id = effect_id
        effect = self._effect
        self._lease.identify(effect_id)
        if effect.is_keyed:
            key = self._history.catalog.key_of(effect_id)
            fn = partial(self.spec.fn, idempotency_key=key)
            self.spec = dataclasses.replace(self.spec, fn=fn)
            if "idempotency_key" in effect.arguments:
                effect.arguments["idempotency_key"] = key

    @property
    def _changed_id(self) -> bytes:
        """The id of a `ctx.once` call whose name belongs to an effect with other arguments."""
        first = digest_of_parts(self._effect.key, self.spec.arguments)[:16]
        return current_id(first, self._history.catalog.undone)

    async def _claim_name(self, record: CallRecorded | None) -> bool:
        """Request the effect with the name of `ctx.once`, or take another id and return False.

        Raises:
            CallFailed: The present work of the run uses that name with other arguments.
        """
        history = self._history
        name = self.spec.name
        if record is None or record.arguments == self.spec.arguments:
            history.note_request(self.id, self.scope.path)
            return True
        await history.refresh()
        # A call with another name may have received the effect. A human then compares the calls.
        is_passed_on = any(
            it.effect and (it.effect.kind, it.effect.effect.key) == ("same", record.id)
            for it in history.catalog.decided.decisions
        )
        is_requested = history.has_requested(record.id) and not is_passed_on
        is_in_use = is_requested or record.id not in history.known
        self._bind_id_and_key(self._changed_id)
        if is_in_use and not self._same_effect():
            message = (
                f"the effect {name!r} was already requested with other arguments in this run. If "
                "it is the same action, pass the same arguments in each call. If it is a "
                "second action, give it its own name."
            )
            raise CallFailed(message, call=name, kind="EffectExists")
        return False

    # --- earlier executions ---

    async def _find(self) -> EffectStatus:
        path = self.scope.path if self.scope.is_guarded else None
        return await self.execution.find_effect(FindEffect(self.id, path))

    async def _wait_while_running(self) -> None:
        if any(outer.is_effect and outer.effect_id == self.id for outer in self.scope.ancestors):
            raise NonRetryableError(
                f"the effect {self.public_name!r} was requested inside itself. Give each "
                "effect its own name."
            )
        # An equal `ctx.once` accounts for the effect, even if the step cancels this wait.
        known = self._history.known.get(self.id)
        if known and (await self.execution.read(known.position)).arguments == self.spec.arguments:
            self._history.note_request(self.id, self.scope.path)
        is_ours = self.id in self._history.started
        await self.execution.wait_for_others(self.scope, POLL_S, is_ours=is_ours)

    def _is_own(self, record: CallRecorded) -> bool:
        """Return True if this very call, in an earlier execution, has written a record."""
        path = self.scope.path
        return record.path == path and self._history.ids.is_journaled(self.id, path)

    def _is_final(self, record: CallRecorded, status: EffectStatus) -> bool:
        """Return True if the call receives the recorded outcome."""
        # An automatic retry of the step receives the same error.
        is_same_error = status.is_over and not self._may_resume and self._is_own(record)
        return record.is_performed or is_same_error

    async def _reuse(self, record: CallRecorded) -> CallOutcome:
        """Deliver a recorded outcome, which is a repeat if another call or step has received it."""
        history = self._history
        outcome = self.adopt(record)
        history.note_replay(self.scope.path)
        self.execution.pin_open_calls()
        if self._effect.kind == "named" or record.error is not None:
            await self.execution.deliver(self.scope, self.event("reused", outcome))
            return outcome
        is_repeat = not history.ids.reserve(self.id, self.scope.path) and not self._is_own(record)
        event = self.event("reused", outcome, is_repeat=is_repeat)
        is_repeat |= await self.execution.deliver(self.scope, event, ReuseEffect)
        return outcome._replace(is_repeat=is_repeat)

    async def _check_lineage(self, ledger: LedgerView) -> None:
        """End the step if the run may not start effects, or ask a human if a log has expired."""
        if ledger.replaced_by:
            reason = _ROW_CHANGES.get(
                ledger.replaced_by,
                f"run {ledger.replaced_by!r} has replaced this run. Continue or cancel that run, "
                "or create a new fork",
            )
            message = f"the effect {self.public_name!r} did not start, because {reason}."
            await self.execution.abort_with(NonRetryableError(message))
        runs = abbreviate(", ".join(ledger.expired), _MAX_LIST_CHARS)
        await self.execution.ask_to_continue(
            self.scope,
            (b"expired", self.id, runs.encode()),
            f"The log of {runs} has expired, so {self.spec.name!r} may repeat one of its effects.",
        )

    def _as_new_call(self) -> NewCall:
        effect = self._effect
        spec = self.spec
        is_once = effect.kind == "named"
        once_name = spec.name if is_once and self.id != effect.key else ""
        return NewCall(
            self.id, self.public_name, spec.arguments, self.details, effect.key, once_name, is_once
        )

    def _accounting(self) -> Accounting:
        return Accounting(self._history, self.scope, self._as_new_call())

    def _same_effect(self) -> EffectRef | None:
        """Return the earlier effect that a human has declared to be this very action, or None."""
        catalog = self._history.catalog
        if not catalog.decided.decisions:
            return None
        for answer in catalog.answers_for(self._as_new_call().content):
            is_undone = any(it.kind == "undone" for it in catalog.answers_about(answer.effect))
            if (answer.kind, answer.call) == ("same", self.id) and not is_undone:
                return answer.effect
        return None

    async def _receive(self, same: EffectRef) -> CallOutcome:
        """Deliver the result of another call. The trace shows the arguments that were used."""
        execution = self.execution
        history = self._history
        position = -1
        if same.lineage == history.catalog.lineage:
            position = (await execution.find_effect(FindEffect(same.key))).position
        if position >= 0:
            record = await execution.read(position)
            self._bind_id_and_key(same.key)
            history.note_request(same.key, self.scope.path)
        else:
            [record] = await execution.use_logs(
                lambda logs: CallReader(logs.store, logs.cipher, same.run_id).records(
                    [same.position]
                )
            )
            history.is_stale = True
        self.spec = dataclasses.replace(self.spec, name=record.name, arguments=record.arguments)
        self.details = record.details and replace(record.details, error="")
        if not record.is_performed and position >= 0:
            return await self._confirm(position)
        outcome = self.adopt(record) if record.is_performed else await self._entered_result(-1)
        execution.pin_open_calls()
        await execution.deliver(self.scope, self.event("reused", outcome))
        return outcome

    async def _has_happened(self, record: CallRecorded, position: int) -> bool:
        """Ask a human about an unknown outcome, and release the entities that it holds."""
        history = self._history
        ctx = self.ctx
        ref = EffectRef(history.catalog.lineage, self.id, ctx.step_name, ctx.run_id, position)
        is_performed = await has_happened(history, self.scope, StartedEffect.of(record, ref))
        await self._lease.end("resolve")
        return is_performed

    async def _entered_result(self, position: int) -> CallOutcome:
        """Return the result of an effect that a human has confirmed."""
        if self._effect.is_for_model:
            return CallOutcome(encode_output(None))
        question_id = digest_of_parts(b"result", self.id, b"%d" % position)[:16]
        return CallOutcome(await ask_for_result(self, question_id))

    async def _confirm(self, position: int) -> CallOutcome:
        """Deliver the result of an effect that a human has confirmed."""
        history = self._history
        outcome = await self._entered_result(position)
        # The calls inside the effect will not be repeated, so they cannot release anything.
        for inner in history.unknown_inside(self.id):
            await self._lease.resolve_other(await self.execution.read(inner.position))
        event = self.event("ended", outcome)
        history.note_end(event)
        history.note_replay(self.scope.path)
        history.ids.reserve(self.id, self.scope.path)
        self.execution.pin_open_calls()
        await self.execution.deliver(self.scope, event, partial(ConfirmEffect, position=position))
        return outcome

    async def _block(self, check: GuardCheck, *, is_restart: bool) -> CallOutcome:
        """Deliver `ActionBlocked`, as the outcome of an ordinary call because nothing started."""
        if is_restart:
            await self.execution.request(self.event("void", disproves=True))
        error = blocked_error(check.tool, [(it.rule, it.hint) for it in check.objections])
        info = ErrorInfo(ActionBlocked.__name__, str(error), error.fields)
        outcome = CallOutcome(encode_failure(error, None), info, cause=error)
        self.details = self.details and replace(self.details, error=error.hint)
        event = self.event("ended", outcome, check=check)
        event = replace(event, id=b"", kind="call", name=check.tool)
        await self._gate.count_block(event)
        if self._rules and (blame := self._rules.blame()):  # The step cannot repair its inputs.
            await self.execution.request(event)
            await self.execution.abort_with(blame)
        self.execution.pin_open_calls()
        await self.execution.deliver(self.scope, event)
        return outcome

    # --- one execution ---

    async def _run_shielded(
        self, ledger: LedgerView, position: int, check: GuardCheck | None, *, is_resumed: bool
    ) -> CallOutcome | None:
        """Execute the effect beyond the reach of a cancellation, and wait out an outage."""
        execution = self.execution
        if execution.must_leave(self.scope):  # Rules and leases may have taken long.
            await self._lease.end("leave")
            await execution.wait_outside(self.scope, Pause())

        async def execute() -> CallOutcome | None:
            outcome = None
            try:
                with execution.track_open_call(self.bridge, self.scope):
                    self.scope.is_effect = True  # It may now finish even if the attempt ends.
                    outcome = await self._execute(ledger, position, check, is_resumed=is_resumed)
                    return outcome
            finally:
                self.scope.is_effect = self._is_executing = False
                # An effect that is about to be retried with its idempotency key remains the holder.
                if outcome is None or outcome.outage is None or self._is_cancelled:
                    self._lease.abandon()

        self._is_executing = True
        outcome = await self.bridge.run_shielded(
            execute(), lambda: execution.is_closed or not self._is_delivering
        )
        if outcome is None or outcome.outage is None:
            return outcome
        await self.wait_out(outcome, self._backoff)
        return None

    async def _execute(
        self, ledger: LedgerView, position: int, check: GuardCheck | None, *, is_resumed: bool
    ) -> CallOutcome | None:
        """Record the start, run the function and record the end. Return None if it did not run."""
        execution = self.execution
        history = self._history
        lease = self._lease
        scope = self.scope
        self.details = details = self.details and replace(self.details, error="")
        self._writes = None
        disproves = position >= 0 and not is_resumed
        began = self.event("began", check=check, disproves=disproves)
        if not await execution.write(StartEffect(began, position)):
            await lease.end("leave")
            return None
        # An unknown effect keeps its verdicts, so that it can be resumed with them.
        kept = check and replace(check, is_copy=True)
        may_run = await history.is_current(ledger) and await lease.start()
        if may_run and disproves and self.id not in history.known:
            await history.refresh()  # The step has taken over the effects inside this one.
        if not may_run or self._is_cancelled or execution.is_closed:
            await lease.end("leave" if is_resumed else "withdraw")
            await execution.write(self._end("interrupted" if is_resumed else "void", kept))
            return None

        execution.pin_open_calls()
        scope.effect_id = self.id
        history.started.add(self.id)
        history.ids.take(self.id, scope.path)
        try:
            outcome = await self.bridge.in_caller(partial(self.attempt, self.spec.fn))
        except BaseException as error:
            if isinstance(error, self.spec.passthrough) and not self._may_have_written:
                await lease.end("withdraw")
                execution.write_later(self._end("void", kept))
            elif not isinstance(error, GeneratorExit):
                if execution.was_suspended_in(scope):
                    self.details = self.details and replace(self.details, error=_SUSPENDED)
                execution.write_later(self._end("interrupted", kept))
            raise

        # The release precedes the record, because a replay would not make up for a missed release.
        stage = self._stage_after(outcome.cause, is_resumed=is_resumed)
        if stage == "void":
            await lease.end("withdraw")
        else:
            self.details = self.details or details  # A tool that pauses after a write is listed.
            if outcome.outage is None:
                is_known = outcome.error is None or isinstance(outcome.cause, EffectResultLost)
                await lease.end("resolve" if is_known else "leave")
        end = self._end(stage, kept, outcome)
        history.note_end(end)
        if outcome.outage is not None or self._is_cancelled:
            await execution.write(end if outcome.outage is None else replace(end, data=None))
        else:
            self._is_delivering = True
            execution.pin_open_calls()
            await execution.deliver(scope, end)
        return outcome

    def _end(
        self, stage: CallStage, check: GuardCheck | None, outcome: CallOutcome | None = None
    ) -> CallEvent:
        return self.event(stage, outcome, check=check if stage == "interrupted" else None)

    def event(
        self, stage: CallStage, outcome: CallOutcome | None = None, **fields: Any
    ) -> CallEvent:
        """Return an event of this effect."""
        key = self._effect.key if self._effect.kind == "repeatable" else b""
        return super().event(stage, outcome, key=key, outer=self._outer, **fields)

    # --- the meaning of the function's outcome ---

    async def _run(self, fn: Callable[[], Any]) -> Any:
        self._writes = WriteRequests()
        with self._writes.observing():
            return await self.bridge.call(fn, None)

    @property
    def _may_have_written(self) -> bool:
        return self._writes is not None and self._writes.may_have_succeeded

    def _is_declined(self, error: Exception) -> bool:
        """Return True if the function itself, not a call inside it, raised `EffectNotPerformed`."""
        return declares_not_performed(error) and not self.execution.inner_causes_of(
            error, self.scope.path
        )

    def _is_not_performed(self, error: Exception) -> bool:
        return not isinstance(error, EffectResultLost) and (
            self._writes is None
            or self._is_declined(error)
            or (not self._may_have_written and was_refused(error, super().outage_in(error)))
        )

    def outage_in(self, error: Exception) -> Outage | None:
        """Return the outage that caused an error, if the function may run again after it."""
        may_repeat = self._may_resume or self._is_not_performed(error)
        return super().outage_in(error) if may_repeat and not self._is_declined(error) else None

    def is_lost(self, error: Exception) -> bool:
        """Return True if an error means that the reply was lost."""
        return is_reply_lost(error) and not self._is_not_performed(error)

    def _stage_after(self, error: Exception | None, *, is_resumed: bool) -> CallStage:
        """Return the stage that records the end of the function."""
        if error is None:
            return "ended"
        if self._is_not_performed(error) and not is_resumed:
            return "void"
        is_outage = self.is_lost(error) or super().outage_in(error) is not None
        return "interrupted" if is_outage else "ended"

    def encode(self, output: Any, source: Source = "new") -> bytes:
        """Encode the result, or raise EffectResultLost so that the effect does not run again."""
        try:
            return super().encode(output, source)
        except Exception as error:
            message = (
                f"the effect {self.public_name!r} has happened, but its result cannot be "
                f"stored: {describe_for_log(error)}"
            )
            raise EffectResultLost(message) from error

    def error_outcome(self, error: Exception) -> CallOutcome:
        """Return the outcome for an exception. `EffectResultLost` keeps its own message."""
        outcome = super().error_outcome(error)
        if outcome.error is None or not isinstance(error, EffectResultLost):
            return outcome
        return outcome._replace(error=replace(outcome.error, message=str(error)))

    def _unwrap(self, outcome: CallOutcome) -> Any:
        if outcome.error is not None and outcome.error.kind == ActionBlocked.__name__:
            self._gate.blocked += (self.spec.arguments,)
        if not outcome.is_repeat:
            return super()._unwrap(outcome)
        name = self.public_name
        hint = "It was already carried out with the same arguments, and it is not repeatable."
        message = f"This call of {name} did not run and changed nothing. {hint}"
        error = EffectRepeated(message, call=name, kind=EffectRepeated.__name__, rule="", hint=hint)
        self.execution.note_failure(self.scope.path, error, None)
        raise error
