"""The rules of a guard, as one call of an effect runs them."""

import logging
import time
from functools import partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.log.tasks import restore_task_if_possible
from agentraft_ray._core.protocol.data.calls import CallDetails, GuardCheck, GuardVerdict
from agentraft_ray._core.protocol.data.messages import CallEvent, LedgerView
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import ErrorInfo
from agentraft_ray._core.worker.effects.approval import CallApproval
from agentraft_ray._core.worker.effects.gate import Gate
from agentraft_ray._core.worker.effects.identity import EffectSpec
from agentraft_ray._core.worker.effects.lease_messages import LeaseReply
from agentraft_ray._core.worker.journal.bridges import Bridge
from agentraft_ray._core.worker.journal.call import StepCall, history_of
from agentraft_ray._core.worker.journal.outage_waits import Backoff, wait_out_outage
from agentraft_ray._core.worker.journal.recording import (
    bound_arguments,
    encode_arguments,
    encode_leniently,
)
from agentraft_ray._core.worker.journal.scopes import current_scope
from agentraft_ray._util.model_waits import around_model_waits
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.errors import CallFailed, OutputRejected, VerifierUnavailable
from agentraft_ray.guard import GuardTrace, Read, RuleVerdict
from agentraft_ray.taxonomy import FREE, MAX_HINT_CHARS
from agentraft_ray.trace import TracedCall

_log = logging.getLogger("agentraft_ray")

_MAX_NAME_CHARS = 200


class RuleCheck:
    """The verdicts on one call of a declared effect. The public methods run on the host's loop.

    See `CallApproval` for their `position`.
    """

    def __init__(
        self, call: StepCall, effect: EffectSpec, gate: Gate, approval: CallApproval
    ) -> None:
        assert effect.declared is not None
        self._call = call
        self._execution = call.execution
        self._gate = gate
        self._guard = effect.declared.guard
        self._tool = effect.declared.name
        self._arguments = effect.arguments
        self._approval = approval
        self._unchecked = GuardCheck(
            call.public_name, self._guard.rule_names(self._tool), is_shadow=self._guard.shadow
        )
        self._backoff = Backoff()
        self._undecided: RuleVerdict | None = None  # The verdict that `wait` waits for.
        self._blaming: list[RuleVerdict] = []

    async def check(
        self, position: int, resumed: CallRecorded | None, lease: LeaseReply, ledger: LedgerView
    ) -> GuardCheck:
        """Run the rules, unless the effect resumes an unfinished execution with its verdicts.

        The rules would see the changes that the effect itself has made. They still run if another
        effect has used the entities since.
        """
        call = self._call
        interceptor = self._execution.interceptor
        if resumed is not None and resumed.check is not None and lease.is_unchanged:
            return replace(resumed.check, is_copy=True)
        if not self._unchecked.rules:
            return self._unchecked
        run_rules = partial(call.bridge.call, partial(self._run_rules, ledger), None)
        verdicts: list[RuleVerdict] = await call.bridge.in_caller(
            run_rules
            if interceptor is None
            else partial(interceptor.check, call, self._unchecked, run_rules)
        )
        # A verifier sees the call as a step with the name of the tool.
        own_names = (None, call.ctx.step_name, self._tool)
        self._blaming = [verdict for verdict in verdicts if verdict.blame not in own_names]
        recorded = []
        self._undecided = None
        for verdict in verdicts:
            recorded.append(own := self._to_guard_verdict(verdict, position))
            is_first_doubt = own.outcome == "abstain" and self._undecided is None
            if own.outcome == "unavailable" or is_first_doubt:
                self._undecided = verdict
        return replace(self._unchecked, verdicts=tuple(recorded))

    def blame(self) -> OutputRejected | None:
        """Return the error that ends the attempt if the latest check has blamed an earlier step."""
        return next(
            (OutputRejected(objection.hint, blame=objection.blame) for objection in self._blaming),
            None,
        )

    async def wait(self, position: int) -> None:
        """Wait for the service or the human that the latest check needs."""
        verdict = self._undecided
        if verdict is None:  # A rule was added since the call began.
            self._unchecked = replace(self._unchecked, rules=self._guard.rule_names(self._tool))
        elif verdict.outage is None:
            await self._approval.ask(position, verdict.rule, verdict.hint)
        else:
            error = verdict.error or VerifierUnavailable(
                f"the rule {verdict.rule!r} is unavailable ({verdict.outage.kind.value})"
            )
            await wait_out_outage(
                self._execution, self._call.scope, self._tool, error, verdict.outage, self._backoff
            )

    async def _run_rules(self, ledger: LedgerView) -> list[RuleVerdict]:
        execution = self._execution
        ctx = self._execution.host.ctx
        call = TracedCall(kind="effect", name=self._tool, arguments=self._arguments)
        limit_s = execution.limits.verifier_timeout_s
        if not self._guard.needs_trace(self._tool):
            trace = GuardTrace(call, (), ctx.task)
        else:
            calls = await execution.host.run(execution.trace())
            root = None
            if ledger.root_task is not None:  # A child's process may lack its ancestor's classes.
                root = restore_task_if_possible(ledger.root_task, self._guard)
            trace = GuardTrace(call, calls, ctx.task, self._read, history_of(ctx), root_task=root)
        with (
            assigned(current_scope, self._gate.fresh_scope(self._call.scope)),
            assigned(around_model_waits, execution.clock_stopped),
        ):
            verdicts = await self._guard.check(trace, use_threads=True, verifier_timeout_s=limit_s)
            for index, verdict in enumerate(verdicts):
                if verdict.cost is not FREE:
                    ctx.add_cost(verdict.cost, is_extra=True)
                if verdict.outcome != "pass":
                    verdicts[index] = self._log_if_error(verdict)
        return verdicts

    def _log_if_error(self, verdict: RuleVerdict) -> RuleVerdict:
        """Return the verdict, after logging a rule's error."""
        if verdict.outcome == "error":
            ctx = self._execution.host.ctx
            _log.warning(
                "run %s: rule %r of step %r could not check a call of %r, so it does not pass. The "
                "hint has the reason.",
                ctx.run_id,
                verdict.rule,
                ctx.step_name,
                self._tool,
                extra={"run_id": ctx.run_id},
            )
        return verdict

    def _to_guard_verdict(self, verdict: RuleVerdict, position: int) -> GuardVerdict:
        digest = self._call.spec.arguments
        if verdict.outcome == "abstain" and not self._unchecked.is_shadow:
            question = self._approval.question_id(verdict.rule, position)
            if question in self._gate.approved:
                return GuardVerdict(verdict.rule, "approved", digest)
        hint = verdict.hint and plain_text(verdict.hint, MAX_HINT_CHARS)
        return GuardVerdict(verdict.rule, verdict.outcome, digest, hint)

    def _read(self, read: Read) -> Any:
        return self._execution.host.enter(partial(self._recorded_read, read))

    async def _recorded_read(self, read: Read, bridge: Bridge) -> Any:
        """Run and record a lookup that a guard's rule makes. It is never replayed."""
        execution = self._execution
        name = plain_text(read.name, _MAX_NAME_CHARS)
        began = time.perf_counter()
        details = CallDetails(
            "tool",
            name,
            encode_arguments(
                bound_arguments(read.function, read.args, read.kwargs), execution.limits
            ),
        )

        def record(data: bytes | None, error: ErrorInfo | None) -> None:
            seconds = time.perf_counter() - began
            event = CallEvent(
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
