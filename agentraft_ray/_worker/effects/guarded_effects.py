"""Effects that must pass the rules of a guard before they start.

A guarded effect first asks the run's owner for permission to start. If the effect has already
happened, no rule runs. Otherwise its entities are leased, the rules run, and their verdicts are
stored in the record of the effect's start. If the effect has to wait for a human or a service, it
releases the entities, and this sequence starts over.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._protocol.messages import CallAcknowledged, InnerCall
from agentraft_ray._protocol.records import (
    CallDetails,
    CallRecorded,
    CallStage,
    ErrorInfo,
    GuardCheck,
    GuardVerdict,
)
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.tracebacks import brief
from agentraft_ray._worker.effects.effects import (
    EffectCall,
    EffectResultLost,
    GuardedAction,
    StartOver,
    request_answer,
)
from agentraft_ray._worker.effects.entity_lease import EntityLease
from agentraft_ray._worker.effects.gate import Gate
from agentraft_ray._worker.effects.lease_messages import LeaseOperation, LeaseRequest
from agentraft_ray._worker.journal.bridges import Bridge
from agentraft_ray._worker.journal.call import CallOutcome, history_of
from agentraft_ray._worker.journal.execution import Backoff
from agentraft_ray._worker.journal.failures import encode_failure, unavailable_service
from agentraft_ray._worker.journal.questions import as_json, checked_question
from agentraft_ray._worker.journal.recording import (
    bound_arguments,
    encode_arguments,
    encode_leniently,
)
from agentraft_ray._worker.journal.scopes import current_scope
from agentraft_ray.checkpoint._log.outputs import task_copy
from agentraft_ray.checkpoint._log.sanitize import plain_text
from agentraft_ray.errors import (
    ActionBlocked,
    CallFailed,
    InvalidConfig,
    NonRetryableError,
    VerifierUnavailable,
)
from agentraft_ray.guard import GuardTrace, Read, RuleVerdict
from agentraft_ray.guard._rules import blocked_error
from agentraft_ray.taxonomy import MAX_HINT_CHARS
from agentraft_ray.trace import TracedCall

__all__ = ["REFUSAL_HINT", "GuardedEffectCall"]

_log = logging.getLogger("agentraft_ray")

REFUSAL_HINT = "A reviewer refused it."
_MAX_NAME_CHARS = 200


class GuardedEffectCall(EffectCall):
    """An effect that starts only with a passing verdict from each rule of its guard."""

    def __init__(self, *arguments: Any, action: GuardedAction, gate: Gate, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.scope.is_guarded = True
        self._action = action
        self._gate = gate
        self._unchecked = GuardCheck(
            plain_text(action.tool),
            action.guard.rule_names(action.tool),
            is_shadow=action.guard.shadow,
        )
        self._check = self._unchecked
        # The verdicts of an idempotent effect that has started but not ended.
        self._resumed_check: GuardCheck | None = None
        self._backoff = Backoff()
        self._keys: tuple[bytes, ...] = ()
        self._is_named = False
        self._lease: EntityLease | None = None
        self._is_starting = False
        self._may_be_blocked = bool(self._unchecked.rules) and not self._unchecked.is_shadow

    def event(
        self, stage: CallStage, outcome: CallOutcome | None = None, **fields: Any
    ) -> InnerCall:
        """Return a journal event, with the guard's verdicts if the effect is unfinished.

        The effect can later be resumed with those verdicts.
        """
        check = {"began": self._check, "interrupted": replace(self._check, is_copy=True)}.get(stage)
        return super().event(stage, outcome, check=check, **fields)

    async def produce(self) -> CallOutcome:
        """Check the effect's declaration against its arguments, then perform the effect."""
        action, execution = self._action, self.execution
        try:
            if not self._unchecked.is_shadow:
                action.guard.check_parameters({action.tool: action.parameters})
                # The effects of an evaluation are not real.
                if execution.interceptor is None:
                    self._keys, self._is_named = action.guard.lease_keys(
                        action.tool, action.arguments
                    )
        except InvalidConfig as error:
            await self.bridge.on_host(execution.abort_with(NonRetryableError(str(error))))
        if self._is_named and self.scope.is_in_effect:
            self.details = self.details and replace(self.details, entities=self._keys)
        return await super().produce()

    async def perform(self) -> CallOutcome:
        """Wait for the step's earlier guarded effects to finish, then perform this effect."""
        self._lease = self._new_lease() if self._keys else None
        self.bridge.soon(partial(self._gate.join, self.scope))
        try:
            await self.bridge.on_host(self._gate.wait(self.scope))
            return await super().perform()
        finally:
            if not self._is_starting:  # Otherwise the effect continues without its caller.
                self._abandon_lease()
            self.bridge.soon(partial(self._gate.leave, self.scope))

    async def start(self, restarts: int) -> CallOutcome | CallAcknowledged:
        """Lease the entities, run the rules, and start the effect unless they block it."""
        resumed = self._resumed_check if restarts >= 0 else None
        self._check = resumed or self._unchecked
        if self._lease is not None and self._check.allows(self.spec.arguments):
            reply = await self._look_up(restarts)
            if reply.position >= 0:
                return reply
            # Earlier verdicts are outdated once another effect has changed the entity.
            if not await self._acquire_lease(restarts):
                self._check = self._unchecked
        while not self._check.allows(self.spec.arguments):
            reply = await self.bridge.on_host(
                self.execution.request(self.event("began", restarts=restarts))
            )
            if not reply.needs_verdicts:
                await self._end_lease("leave")
                return reply
            self._check = replace(self._unchecked, verdicts=await self._verdicts(restarts))
            if self._check.is_blocked:
                await self._end_lease("leave")
                if restarts < 0 or self._is_disproved:
                    return await self._block(is_restart=restarts >= 0)
                # The rules may have seen this effect's own changes, so a human must decide.
                self.effect = dataclasses.replace(self.effect, is_idempotent=False)
                return await self._look_up(-1)
        self._is_starting = True
        return await super().start(restarts)

    def _starts_new_effect(self) -> bool:
        return super()._starts_new_effect() and not self._may_be_blocked

    def _note_unblocked(self) -> None:
        """Start over if the call needs the divergence check that a blocked call omits.

        That check waits for the step's other effects, so it must hold no lease or turn.
        """
        if self._may_be_blocked:
            self._may_be_blocked = False
            if self._starts_new_effect() and (
                self.history.unseen() or self.history.children.may_replace(self.effect.id)
            ):
                raise StartOver

    async def _look_up(self, restarts: int) -> CallAcknowledged:
        return await self.bridge.on_host(
            self.execution.request(self.event("began", restarts=restarts, is_lookup=True))
        )

    async def resolve(self, record: CallRecorded, reply: CallAcknowledged) -> CallOutcome | None:
        """Return the outcome of an effect that started earlier, or None if it may run again.

        An idempotent effect that may have happened keeps its earlier verdicts. Its rules do not run
        again, because they would see the changes that the effect itself has made.
        """
        is_resumed = self.effect.is_idempotent and record.stage in ("began", "interrupted")
        self._resumed_check = (
            replace(record.check, is_copy=True) if is_resumed and record.check is not None else None
        )
        return await super().resolve(record, reply)

    async def attempt(self, fn: Callable[[], Any]) -> CallOutcome:
        """Run `fn` once. Its first call of the declared function is this effect."""
        self._gate.actions[self.scope] = self._gate.started[self.scope] = self._action
        try:
            return await super().attempt(fn)
        finally:
            self._gate.started.pop(self.scope, None)

    async def _run(self, fn: Callable[[], Any]) -> Any:
        try:
            return await super()._run(fn)
        except Exception:
            # A framework may reject the arguments before it calls the declared function. Removing
            # the entry keeps a late thread from calling it.
            is_unused = self._gate.started.pop(self.scope, None) is not None
            if is_unused and self._action.is_gated and not self._may_have_written:
                self._writes = None
            raise

    def _is_repeat(self, record: CallRecorded) -> bool:
        # A tool's result is recorded in the format of its framework, so a direct call cannot
        # receive it, or the reverse. Only a direct call records the digest of its key.
        key = self.effect.key
        return super()._is_repeat(record) or (
            key is not None
            and record.error is None
            and (record.arguments == key.arguments) != (self.spec.arguments == key.arguments)
        )

    # --- entity leases ---

    def _new_lease(self) -> EntityLease:
        ctx = self.execution.host.ctx
        request = LeaseRequest(
            "acquire",
            next(self._gate.lease_numbers),
            self._keys,
            self._is_named,
            self.effect.id,
            ctx.keys_of or ctx.run_id,
            self.scope.path,
            self._unchecked.tool,
        )
        return EntityLease(self.execution, self.scope, request)

    async def _acquire_lease(self, restarts: int) -> bool:
        """Wait for the entities. Return False if another effect has started on them last."""
        if self._lease is None:
            return True
        is_retry = restarts >= 0 and self.effect.is_idempotent
        is_current = partial(self.history.fence.confirm, self._ledger)
        return await self.bridge.on_host(self._lease.acquire(is_current, is_retry=is_retry))

    async def _check_lost(self) -> None:
        if not self._is_named:  # Otherwise the unknown effect still holds its entity.
            await super()._check_lost()

    async def _confirm_start(self) -> bool:
        return await super()._confirm_start() and (
            self._lease is None or await self.bridge.on_host(self._lease.start())
        )

    async def _begin_and_run(self, restarts: int) -> CallOutcome | CallAcknowledged:
        result = None
        try:
            result = await super()._begin_and_run(restarts)
        finally:
            self._is_starting = False
            # An effect that is about to be retried with its idempotency key remains the holder.
            if not (isinstance(result, CallOutcome) and result.outage) or self.is_cancelled:
                self._abandon_lease()
        return result

    async def _record_end(self, stage: CallStage, outcome: CallOutcome) -> None:
        # The release precedes the record, because a replay would not make up for a missed release.
        if stage == "void":
            await self._end_lease("withdraw")
        elif outcome.outage is None:
            has_failed = outcome.error or (self.details and self.details.error)
            is_unknown = has_failed and not isinstance(outcome.cause, EffectResultLost)
            await self._end_lease("leave" if is_unknown else "resolve")
        await super()._record_end(stage, outcome)

    async def _end_lease(self, operation: LeaseOperation) -> None:
        if self._lease is not None:
            await self.bridge.on_host(self._lease.end(operation))

    def _abandon_lease(self) -> None:
        if self._lease is not None:
            self.bridge.soon(partial(self._lease.end_soon, "leave"))

    # --- verdicts ---

    async def _verdicts(self, restarts: int) -> tuple[GuardVerdict, ...]:
        """Run the guard's rules and return their verdicts.

        Return () if the call had to wait, in which case the rules must run again.
        """
        gate, is_shadow = self._gate, self._unchecked.is_shadow
        questions = {
            rule: self._question_id(rule, restarts)
            for rule in self._unchecked.rules
            if not is_shadow
        }
        # A human's decision stands, even if the rule would now pass.
        for rule, question in questions.items():
            # A refusal also applies to every restart of the effect.
            first = self._question_id(rule, -1)
            if first in gate.refused or (
                question in gate.asked and await self._ask(question, rule, "") == "no"
            ):
                gate.refused.add(first)
                return (GuardVerdict(rule, "refused", self.spec.arguments, REFUSAL_HINT, first),)
        approved = {
            rule: question for rule, question in questions.items() if question in gate.asked
        }
        await self._acquire_lease(restarts)
        run_rules, interceptor = (
            partial(self.bridge.call, self._run_rules, None),
            self.execution.interceptor,
        )
        verdicts: list[RuleVerdict] = await (
            run_rules()
            if interceptor is None
            else interceptor.check(self, self._unchecked, run_rules)
        )
        if not is_shadow and not any(verdict.blocks for verdict in verdicts):
            self._note_unblocked()
            if unavailable := next(
                (verdict for verdict in verdicts if verdict.outcome == "unavailable"), None
            ):
                await self._end_lease("leave")
                await self._wait_for_service(unavailable)
                return ()
            if undecided := next(
                (
                    verdict
                    for verdict in verdicts
                    if not verdict.passed and verdict.rule not in approved
                ),
                None,
            ):
                await self._end_lease("leave")
                await self._ask(questions[undecided.rule], undecided.rule, undecided.hint)
                return ()
        return tuple(self._recorded(verdict, approved.get(verdict.rule)) for verdict in verdicts)

    async def _run_rules(self) -> list[RuleVerdict]:
        execution, action, ctx = self.execution, self._action, self.execution.host.ctx
        calls = await execution.host.enter(lambda bridge: bridge.on_host(execution.trace()))
        call = TracedCall(kind="effect", name=action.tool, arguments=action.arguments)
        root = None if self._ledger.root_task is None else task_copy(self._ledger.root_task)
        trace = GuardTrace(call, calls, ctx.task, self._read, history_of(ctx), root_task=root)
        token = current_scope.set(self._gate.fresh_scope(self.scope))
        try:
            verdicts = await action.guard.check(
                trace, use_threads=True, verifier_timeout_s=execution.limits.verifier_timeout_s
            )
            verdicts = list(map(self._with_outage, verdicts))
            for verdict in verdicts:
                ctx.add_cost(verdict.cost, is_extra=True)
                if verdict.outcome == "error":
                    message = (
                        "run %s: rule %r of step %r could not check a call of %r, so it does not "
                        "pass. The hint has the reason."
                    )
                    _log.warning(
                        message,
                        ctx.run_id,
                        verdict.rule,
                        ctx.step_name,
                        action.tool,
                        extra={"run_id": ctx.run_id},
                    )
        finally:
            current_scope.reset(token)
        return verdicts

    def _with_outage(self, verdict: RuleVerdict) -> RuleVerdict:
        """Treat an invalid key or an unknown model as an outage, like the other calls of a step."""
        outage = None if verdict.error is None else unavailable_service(verdict.error)
        return (
            verdict
            if outage is None
            else dataclasses.replace(verdict, outcome="unavailable", outage=outage)
        )

    def _recorded(self, verdict: RuleVerdict, approval: bytes | None) -> GuardVerdict:
        if approval is not None and verdict.outcome == "abstain":
            return GuardVerdict(verdict.rule, "approved", self.spec.arguments, question=approval)
        hint = plain_text(verdict.hint, MAX_HINT_CHARS)
        return GuardVerdict(verdict.rule, verdict.outcome, self.spec.arguments, hint)

    async def _block(self, *, is_restart: bool) -> CallOutcome:
        """Record and return the `ActionBlocked` error for an effect that the guard has blocked.

        The error is recorded as the outcome of an ordinary call, because the effect never started.
        """
        if is_restart and self._is_disproved:
            await self.bridge.on_host(self.execution.request(self.event("void", disproves=True)))
        check = self._check
        error = blocked_error(
            check.tool, [(verdict.rule, verdict.hint) for verdict in check.objections]
        )
        outcome = CallOutcome(
            encode_failure(error, None),
            ErrorInfo(ActionBlocked.__name__, str(error), error.fields),
            cause=error,
        )
        self.details = self.details and replace(self.details, error=error.hint)
        event = InnerCall(
            b"",
            "call",
            "ended",
            check.tool,
            self.spec.arguments,
            outcome.data,
            outcome.error,
            seconds=self.seconds,
            check=check,
        )
        await self._gate.count_block(self, event)
        await self.deliver(event)
        return outcome

    # --- waits and reads ---

    def _question_id(self, rule: str, restarts: int) -> bytes:
        """Return the id of the question in which a rule asks a human to approve this call.

        The id is specific to the call's arguments and to one execution of the effect. It omits the
        rule's reason, which can differ in each check.
        """
        step = self.execution.host.ctx.step_name
        return digest_of_parts(
            b"guard",
            step.encode(),
            self.effect.id,
            self.spec.arguments,
            rule.encode(),
            b"%d" % restarts,
        )[:16]

    async def _ask(self, question_id: bytes, rule: str, reason: str) -> str:
        action, limits = self._action, self.execution.limits
        text = (
            f"May {action.tool} run with {as_json(action.arguments)}? The rule {rule} could not "
            f"decide. {reason[:MAX_HINT_CHARS]}"
        )
        question = checked_question(
            text.rstrip(), ("yes", "no"), None, None, None, limits.max_payload_bytes
        )
        self._gate.asked.add(question_id)
        return await self.bridge.on_host(
            request_answer(self.execution, self.scope, question_id, question)
        )

    async def _wait_for_service(self, verdict: RuleVerdict) -> None:
        assert verdict.outage is not None
        error = verdict.error or VerifierUnavailable(
            f"the rule {verdict.rule!r} is unavailable ({verdict.outage.kind.value})"
        )
        await self.bridge.on_host(
            self.execution.wait_out(
                self.scope, self._action.tool, error, verdict.outage, self._backoff
            )
        )

    def _read(self, read: Read) -> Any:
        return self.execution.host.enter(partial(self._recorded_read, read))

    async def _recorded_read(self, read: Read, bridge: Bridge) -> Any:
        """Run and record a lookup that a guard's rule makes. It is never replayed."""
        execution, name, began = (
            self.execution,
            plain_text(read.name, _MAX_NAME_CHARS),
            time.perf_counter(),
        )
        details = CallDetails(
            "tool",
            name,
            encode_arguments(
                bound_arguments(read.function, read.args, read.kwargs), execution.limits
            ),
        )

        def record(data: bytes | None, error: ErrorInfo | None) -> None:
            seconds = time.perf_counter() - began
            event = InnerCall(
                b"", "call", "ended", name, b"", data, error, seconds=seconds, details=details
            )
            bridge.soon(partial(execution.write_later, event))

        try:
            result = await bridge.call(partial(read.function, *read.args, **read.kwargs), None)
        except Exception as error:
            record(
                None,
                ErrorInfo(
                    CallFailed.__name__,
                    plain_text(brief(error)),
                    {"call": name, "kind": type(error).__name__},
                ),
            )
            raise
        record(encode_leniently(result, execution.limits.max_payload_bytes), None)
        return result
