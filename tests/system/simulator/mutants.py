"""Planted bugs that the simulator must find. Each breaks one rule inside a context manager.

The bugs patch the real code, so a rule that is moved or renamed makes its bug fail visibly. Each
function takes the correct code and returns a broken version. `BUGS` lists them all.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any

import msgspec

from agentraft_ray._core.engine import append_queue, forking, recovery
from agentraft_ray._core.engine.manager import RunManager, orphans, restoring
from agentraft_ray._core.engine.manager.needs import RunNeed
from agentraft_ray._core.engine.manager.orphans import OrphanFinder
from agentraft_ray._core.engine.manager.ownership import OwnershipChecks
from agentraft_ray._core.engine.manager.unloading import RunUnloader
from agentraft_ray._core.engine.recovery import Recovery
from agentraft_ray._core.engine.scheduler import Scheduler
from agentraft_ray._core.log import run_log
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.protocol import transitions
from agentraft_ray._core.protocol.data.command_types import Answer
from agentraft_ray._core.protocol.data.messages import (
    Call,
    CallEvent,
    ExternalCommand,
    PermitDenied,
    StartEffect,
    StepCalled,
    StepRaised,
    VerdictReturned,
    WorkerLost,
)
from agentraft_ray._core.protocol.data.plan import Plan, StepSpec
from agentraft_ray._core.protocol.data.records import (
    AttemptRejected,
    CommandTaken,
    OwnerClaimed,
    RolledBack,
    RunReopened,
    RunResumed,
)
from agentraft_ray._core.protocol.data.values import Certificate, ErrorInfo
from agentraft_ray._core.protocol.folding.apply import _APPLY
from agentraft_ray._core.protocol.folding.checks import restore_output
from agentraft_ray._core.protocol.folding.costs import keep_reserved
from agentraft_ray._core.protocol.folding.lifecycle import _change_plan
from agentraft_ray._core.protocol.machine import RunMachine
from agentraft_ray._core.protocol.rules import blame, calls, commands, dispatch, verification
from agentraft_ray._core.protocol.rules.attempt import Attempt, Phase
from agentraft_ray._core.protocol.rules.run import Run
from agentraft_ray._core.protocol.state.blames import may_run_again
from agentraft_ray._core.protocol.state.history import StepHistory
from agentraft_ray._core.protocol.state.journal import Journal
from agentraft_ray._core.protocol.state.progress import StepProgress
from agentraft_ray._core.protocol.state.reached_steps import find_identity_changes
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import open_waits
from agentraft_ray._core.worker import field_votes
from agentraft_ray._util.identity import OwnerToken
from agentraft_ray.breaker._scoped import ScopedBreakers
from agentraft_ray.checkpoint._run_store import AnswerKind, AppendAnswer, AppendEntry
from agentraft_ray.checkpoint.memory import LogTable, RunRow
from agentraft_ray.taxonomy import FREE, Cost, VerdictKind, VerificationResult

__all__ = ["BUGS", "Bug", "always", "forgets", "planted"]

Make = Callable[[Any], Any]


def always(value: object) -> Make:
    return lambda _: lambda *args, **kwargs: value


# --- the manager and the scheduler ---


def returns_later(value: object) -> Make:
    """Replace a coroutine function with one that does nothing."""

    async def nothing(*_: object) -> object:
        return value

    return lambda _: nothing


def acts_before_the_append(take_appends: Any) -> Any:
    def take_and_act(self: Scheduler[Any], max_runs: int) -> Any:
        taken = take_appends(self, max_runs)
        for run, _ in taken:
            commands = list(run.ready.commands)
            run.ready.commands.clear()
            self._act(run, commands, self.clock())
        return taken

    return take_and_act


def changes_wave_calls(change: Any) -> Make:
    """Return a patch of `Scheduler.feed`, which feeds the events that `change` returns."""

    def make(feed: Any) -> Any:
        def changed(self: Scheduler[Any], run: Any, event: Any, step: int) -> None:
            called = getattr(event, "called", None)
            plain = called and msgspec.structs.replace(event, called=None)
            for each in change(plain, called) if called else [event]:
                feed(self, run, each, step)

        return changed

    return make


def counts_outages_as_votes(wait: Any) -> Any:
    return lambda run, attempt, *rest: (dispatch._record_sample if attempt.spec.votes else wait)(
        run, attempt, *rest
    )


def reuses_the_epoch(token: Any) -> Any:
    return lambda epoch, owner: token(max(1, epoch - 1), owner)


def ignores_fencing(appended: Any) -> Any:
    def accepted(answer: Any) -> Any:
        is_fenced = isinstance(answer, AppendAnswer) and answer.kind is AnswerKind.FENCED
        return msgspec.structs.replace(answer, kind=AnswerKind.APPENDED) if is_fenced else answer

    return lambda self, taken, answers: appended(self, taken, list(map(accepted, answers)))


def drops_commands_during_an_append(command: Any) -> Any:
    def take_unless_busy(self: Scheduler[Any], run: Any, taken: Any, now: float) -> None:
        if run.ready is not None:
            run.seen = {*(run.seen or ()), taken.id}
        command(self, run, taken, now)

    return take_unless_busy


def counts_no_lapses(renew: Any) -> Any:
    async def renew_only(self: Owner) -> None:
        await renew(self)
        self.lapses = 0

    return renew_only


def claims_unread_records(claim: Any) -> Any:
    """Claim the present end of the log, although the state was read from an earlier one."""

    async def claim_latest(self: Recovery, state: RunState, _: Any, *rest: Any) -> AppendAnswer:
        meta = await self._logs.meta(state.run_id)
        state.token, state.index, state.head = meta.token, meta.index, meta.head
        return await claim(self, state, meta, *rest)

    return claim_latest


# --- releases and adoption ---


def overlooks(*words: str) -> Make:
    """Drop the findings of a function that contain one of these words."""

    def make(find: Any) -> Any:
        return lambda *args: [it for it in find(*args) if not any(word in it for word in words)]

    return make


def keeps_only_limits(with_limits: Any) -> Any:
    return lambda self, earlier: msgspec.structs.replace(
        with_limits(self, earlier),
        needs_approval=self.needs_approval,
        approve_before=self.approve_before,
    )


def takes_new_budget(with_limits: Any) -> Any:
    return lambda self, run_plan: with_limits(self, run_plan).within(self.policies.budget)


def reviews_again(change_plan: Any) -> Any:
    def change_and_reopen(self: RunState, plan: Plan) -> None:
        change_plan(self, plan)
        for step in self.proposed:
            self.progress[step].opened[b""] = self.index

    return change_and_reopen


def mistakes(need: RunNeed) -> Make:
    """Treat runs with this need as released by their owner."""

    def make(find_need: Any) -> Any:
        async def find(*args: Any) -> RunNeed:
            found = await find_need(*args)
            return RunNeed.OWNER if found is need else found

        return find

    return make


# --- the store ---


def skips_fencing(_: Any) -> Any:
    def refusal(self: LogTable, row: RunRow, entry: AppendEntry) -> AnswerKind | None:
        return AnswerKind.FINISHED if row.status == "finished" else None

    return refusal


def compares_epochs(_: Any) -> Any:
    def refusal(self: LogTable, row: RunRow, entry: AppendEntry) -> AnswerKind | None:
        expected = entry.token if entry.claim is None else entry.claim
        if row.token.epoch != expected.epoch:
            return AnswerKind.FENCED
        if row.status == "finished":
            return AnswerKind.FINISHED
        if (
            entry.claim is not None
            and entry.claim.owner != entry.token.owner
            and self.lease_alive(row.token.owner)
        ):
            return AnswerKind.LEASED
        return None if len(row.records) == entry.index else AnswerKind.MOVED

    return refusal


def writes_a_retry_again(_: Any) -> Any:
    def append(self: LogTable, entry: AppendEntry) -> AppendAnswer:
        row = self.runs[entry.run_id]
        if not self.is_duplicate(row, entry):
            refusal = self.refusal(row, entry)
            if refusal is not None:
                return AppendAnswer(refusal, row.token, len(row.records), row.head)
        self._write(row, entry)
        return AppendAnswer(AnswerKind.APPENDED, row.token, len(row.records), row.head)

    return append


# --- the machine ---


def accepts_any_token(feed: Any) -> Any:
    def feed_any(self: RunMachine, event: Any, now: float) -> None:
        call = getattr(event, "call", None)
        if call is not None:
            event = msgspec.structs.replace(event, call=Call(self.token, call.number))
        feed(self, event, now)

    return feed_any


def accepts_equal_epochs(feed: Any) -> Any:
    def feed_equal(self: RunMachine, event: Any, now: float) -> None:
        call = getattr(event, "call", None)
        if call is not None and call.token.epoch == self.token.epoch:
            event = msgspec.structs.replace(event, call=Call(self.token, call.number))
        feed(self, event, now)

    return feed_equal


def certifies_anything(certify: Any) -> Any:
    def certified(*args: Any) -> Certificate:
        certificate: Certificate = certify(*args)
        return msgspec.structs.replace(certificate, kind=VerdictKind.PASS.value)

    return certified


def commits_rejected_outputs(_: Any) -> Any:
    def reject(run: Run, attempt: Attempt, result: VerificationResult) -> None:
        verification.commit(
            run, attempt, certifies_anything(verification._certify_attempt)(run, attempt, result)
        )

    return reject


def remembers_closed_calls(abandon: Any) -> Any:
    def abandon_but_remember(self: RunMachine, attempt: Attempt) -> None:
        if attempt.phase is Phase.VERIFYING:
            for number in attempt.calls:
                _CLOSED[self.state.run_id, self.token, number] = attempt
        abandon(self, attempt)

    return abandon_but_remember


_CLOSED: dict[tuple[str, OwnerToken, int], Attempt] = {}


def takes_late_verdicts(feed: Any) -> Any:
    _CLOSED.clear()

    def feed_late(self: RunMachine, event: Any, now: float) -> None:
        old = (
            _CLOSED.pop((self.state.run_id, event.call.token, event.call.number), None)
            if isinstance(event, VerdictReturned)
            else None
        )
        present = self.attempts.get(old.step) if old is not None else None
        if (
            old is not None
            and present is not None
            and event.result is not None
            and present.phase is Phase.RUNNING
        ):
            present.phase, present.payload, present.calls = (
                Phase.VERIFYING,
                old.payload,
                {**present.calls, event.call.number: -1},
            )
            self._calls[event.call.number] = present
        feed(self, event, now)

    return feed_late


def forgets_a_dependent(dependents: Any) -> Any:
    def fallen(self: RunState, suspect: int) -> Any:
        found = dependents(self, suspect)
        return found[:-1] if len(found) > 1 else found

    return fallen


def keeps_a_dependent(rolled_back: Any) -> Any:
    def roll_back(self: RunState, record: RolledBack) -> None:
        rolled_back(self, record)
        last = record.removed[-1][0]
        if last != record.suspect:
            self.commit_flags[last], self.committed = 1, self.committed + 1

    return roll_back


def resets_the_budget(claimed: Any) -> Any:
    def claim(self: RunState, record: OwnerClaimed) -> None:
        claimed(self, record)
        self.attempts_started, self.charged = 0, FREE

    return claim


def forgets_claims(claimed: Any) -> Any:
    def claim(self: RunState, record: OwnerClaimed) -> None:
        claimed(self, record)
        self.claims = 1

    return claim


def counts_outages(_: Any) -> Any:
    def met(run: Run, attempt: Attempt, sample: int, event: StepRaised) -> None:
        dispatch.fail_attempt(
            run, attempt, event.cause, event.message, event.final, service_outage=event.outage
        )

    return met


def replaces_workers_forever(worker_lost: Any) -> Any:
    def lost(run: Run, attempt: Attempt, event: WorkerLost) -> None:
        attempt.losses.clear()
        worker_lost(run, attempt, event)

    return lost


def refunds_on_claim(claimed: Any) -> Any:
    def claim(self: RunState, record: OwnerClaimed) -> None:
        reserved = sum(cost.tokens for cost in self.reservations.values())
        claimed(self, record)
        self.charged = Cost(self.charged.tokens - reserved, self.charged.usd, self.charged.seconds)

    return claim


def reserves_nothing(send: Any) -> Any:
    def send_free(run: Run, attempt: Attempt, sample: int) -> None:
        policies = run.policies
        run.policies = msgspec.structs.replace(policies, budget=None)
        send(run, attempt, sample)
        run.policies = policies

    return send_free


def same_lineage(start_lineage: Any) -> Any:
    def start(self: StepHistory) -> None:
        start_lineage(self)
        self.rollback_count -= 1

    return start


def first_attempt_again(start_lineage: Any) -> Any:
    def start(self: StepHistory) -> None:
        start_lineage(self)
        self.attempt = 0

    return start


def fault_passes(_: Any) -> Any:
    def failed(run: Run, attempt: Attempt, fault: VerificationResult) -> None:
        if attempt.payload is not None:
            verification.commit(
                run,
                attempt,
                verification._certify_attempt(
                    run, attempt, VerificationResult.ok(verifier="first")
                ),
            )

    return failed


def waits_without_a_timer(denied: Any) -> Any:
    def deny(run: Run, attempt: Attempt, event: PermitDenied) -> None:
        denied(run, attempt, event)
        attempt.due = None

    return deny


def resumes_without_a_record(persist: Any) -> Any:
    """Resume a waiting run without recording that in the log."""

    def persist_others(self: RunMachine, record: Any) -> None:
        if not isinstance(record, RunResumed):
            persist(self, record)

    return persist_others


def finishes_twice(finish: Any) -> Any:
    def finish_again(self: RunMachine, outcome: str, error: ErrorInfo | None) -> None:
        finish(self, outcome, error)
        record, self.state.finished = self.state.finished, None
        assert record is not None
        self.persist(record)

    return finish_again


def finds_any_wait(find_wait: Any) -> Any:
    return lambda state, wait: find_wait(state, wait) or next(iter(open_waits(state)), None)


def always_overrules(objection: Any) -> Any:
    return lambda state, wait, command: objection(
        state, wait, msgspec.structs.replace(command, note="implied")
    )


def skips_the_function(_: Any) -> Any:
    return lambda spec, approval: spec.needs_approval is True


def opens_every_gate(start_step: Any) -> Any:
    def start(run: Run, step: int) -> None:
        gate = (step, run.state.history(step).rollback_count)
        known = run.state.approved_to_run
        run.state.approved_to_run = {*known, gate}
        start_step(run, step)
        run.state.approved_to_run = known

    return start


def leaves_commands(take_command: Any) -> Any:
    def take(run: Run, command: ExternalCommand) -> None:
        take_command(run, command)
        run._taken = ()

    return take


def ignores_cancel(finish: Any) -> Any:
    def finish_others(self: RunMachine, outcome: str, error: ErrorInfo | None) -> None:
        if outcome != "cancelled":
            finish(self, outcome, error)

    return finish_others


def never_times_out(take_tick: Any) -> Any:
    """Never time out a verifier."""

    def tick(run: Run) -> None:
        for attempt in run.attempts.values():
            if attempt.phase is Phase.VERIFYING:
                attempt.due = None
        take_tick(run)

    return tick


def leaks_permits(_: Any) -> Any:
    return lambda self: []


def allows_parallel_probes(acquire: Any) -> Any:
    def acquire_probe(self: ScopedBreakers, found: Any, *args: Any) -> Any:
        found.probe = None
        return acquire(self, found, *args)

    return acquire_probe


def changes_unpersisted(feed: Any) -> Any:
    """Change the machine's state without writing a record."""

    def feed_and_change(self: RunMachine, event: Any, now: float) -> None:
        feed(self, event, now)
        if isinstance(event, StepRaised | WorkerLost):
            self.state.cost = self.state.cost + Cost(1)

    return feed_and_change


def ignores_the_retry_time(verifier_failed: Any) -> Any:
    """Ignore the retry time that a verifier gives."""

    def failed(run: Run, attempt: Attempt, fault: VerificationResult) -> None:
        verifier_failed(run, attempt, VerificationResult.fault(fault.reasoning))

    return failed


def verifies_a_repeat_again(judge: Any) -> Any:
    def verify_again(run: Run, attempt: Attempt) -> None:
        history = run.state.history(attempt.step)
        known, history.rejected = history.rejected, {}
        judge(run, attempt)
        history.rejected = known

    return verify_again


def treats_rejections_as_facts(rejected_before: Any) -> Any:
    def before(self: RunState, *args: Any) -> Any:
        return tuple(
            msgspec.structs.replace(record, is_fact=True) for record in rejected_before(self, *args)
        )

    return before


# --- calls inside steps ---


def forgets(*names: str) -> Make:
    """Make a record also clear the named attributes of the state or of each step."""

    def make(apply: Any) -> Any:
        def applied(self: RunState, record: Any) -> None:
            apply(self, record)
            for name in names:
                if name in StepProgress.__struct_fields__:
                    for progress in self.progress.values():
                        setattr(progress, name, None)
                else:
                    getattr(self, name).clear()

        return applied

    return make


def rewinds_everything(_: Any) -> Any:
    return lambda self, position, **_: self.outcomes.clear()


def keeps_answers(add: Any) -> Any:
    def add_but_keep(self: Journal, *args: Any) -> None:
        answers = dict(self.answers)
        add(self, *args)
        self.answers = answers

    return add_but_keep


def rewinds_but_keeps_answers(rewind: Any) -> Any:
    def rewind_outcomes(self: Journal, position: int, **options: Any) -> None:
        answers = dict(self.answers)
        rewind(self, position, **options)
        self.answers = answers

    return rewind_outcomes


def sorts_by_path(to_replay: Any) -> Any:
    return lambda self: tuple(sorted(to_replay(self), key=lambda entry: entry.path))


def ignores_the_sequence(called: Any) -> Any:
    def answer(run: Run, attempt: Attempt, event: StepCalled) -> None:
        if isinstance(last := event.requests[-1], CallEvent) and last.kind == "call":
            attempt.acknowledged.clear()
        called(run, attempt, event)

    return answer


def stops_without_waiting(stop_work: Any) -> Any:
    def stop(self: Run, *args: Any) -> None:
        self.running_effects.clear()
        stop_work(self, *args)

    return stop


def hides_running_effects(already_begun: Any) -> Any:
    def known(*args: Any) -> Any:
        reply = already_begun(*args)
        return reply and msgspec.structs.replace(reply, is_running=False)

    return known


def restarts_effects(decide: Any) -> Any:
    def answer(run: Run, attempt: Attempt, call: int, request: Any) -> Any:
        if isinstance(request, StartEffect):
            effect = run.state.effects.get(request.event.id)
            if effect is not None and not effect.is_over:
                return request.event, True
        return decide(run, attempt, call, request)

    return answer


def merges_equal_calls(called: Any) -> Any:
    seen: dict[tuple[object, ...], bytes] = {}

    def answer(run: Run, attempt: Attempt, event: StepCalled) -> None:
        inner = event.requests[-1]
        if isinstance(inner, CallEvent) and inner.kind == "call":
            first = seen.setdefault(
                (run.state.run_id, attempt.step, inner.name, inner.arguments), inner.path
            )
            event = msgspec.structs.replace(
                event, requests=(*event.requests[:-1], msgspec.structs.replace(inner, path=first))
            )
        called(run, attempt, event)

    return answer


def uses_the_last_answer(apply: Any) -> Any:
    questions: dict[str, tuple[int, bytes]] = {}

    def overwrite(state: RunState, record: CommandTaken) -> None:
        apply(state, record)
        if not isinstance(answer := record.command, Answer):
            return
        step, question = questions.setdefault(answer.wait, (record.step, answer.question))
        journal = state.step_progress(step).journal
        if journal is not None and question in journal.answers:
            journal.answers[question] = answer.text

    return overwrite


Bug = Callable[[], AbstractContextManager[None]]


@contextmanager
def _patched(*patches: tuple[Any, Any, Make]) -> Iterator[None]:
    """Apply (owner, name, make) patches, where `make` maps the current value to a broken one."""
    with ExitStack() as undo:
        for owner, name, make in patches:
            present = owner[name] if isinstance(owner, dict) else getattr(owner, name)
            if isinstance(owner, dict):
                undo.callback(owner.__setitem__, name, present)
                owner[name] = make(present)
            else:
                undo.callback(setattr, owner, name, present)
                setattr(owner, name, make(present))
        yield


def everywhere(function: Any, make: Make) -> list[tuple[Any, Any, Make]]:
    """Return the patches that break a function in each module that has imported it."""
    modules = [it for name, it in sys.modules.items() if name.startswith("agentraft_ray")]
    name = function.__name__
    return [(it, name, make) for it in modules if vars(it).get(name) is function]


def planted(*patches: tuple[Any, Any, Make]) -> Bug:
    """Return a bug that applies these patches."""
    return partial(_patched, *patches)


BUGS: dict[str, Bug] = {
    "act_before_persist": planted((Scheduler, "take_appends", acts_before_the_append)),
    "fenced_append_accepted": planted((Scheduler, "on_appended", ignores_fencing)),
    "command_lost_during_an_append": planted(
        (Scheduler, "_command", drops_commands_during_an_append)
    ),
    "queue_not_read": planted((RunManager, "deliver", returns_later(None))),
    "refused_run_forgotten": planted((RunManager, "on_refused", always(None))),
    "unloaded_run_never_checked": planted((RunUnloader, "check", returns_later(None))),
    "timer_not_set": planted((RunManager, "on_timer", always(None))),
    "lost_end_unnoticed": planted((OrphanFinder, "resume_lost", returns_later(None))),
    "lapse_unnoticed": planted((Owner, "_renew", counts_no_lapses)),
    "claim_skips_unread_records": planted((Recovery, "claim", claims_unread_records)),
    "release_drops_a_step": planted((Plan, "find_losses", overlooks("was removed"))),
    "release_drops_a_dependency": planted((Plan, "find_losses", overlooks("depends"))),
    "release_drops_a_check": planted((Plan, "find_losses", overlooks("`verifier`"))),
    "release_drops_a_judge": planted((Plan, "find_losses", overlooks("judge"))),
    "release_drops_an_approval": planted((StepSpec, "with_limits", keeps_only_limits)),
    "release_lifts_the_budget": planted((Plan, "with_limits", takes_new_budget)),
    "release_moves_a_reached_step": planted(*everywhere(find_identity_changes, always([]))),
    "release_is_not_recorded": planted((recovery, "plan_for_claim", always(None))),
    "release_asks_again": planted(*everywhere(_change_plan, reviews_again)),
    "scan_claims_waiting_runs": planted(
        (orphans, "find_need", mistakes(RunNeed.DECISION)),
        (restoring, "find_need", mistakes(RunNeed.DECISION)),
    ),
    "scan_claims_suspended_runs": planted(
        (orphans, "find_need", mistakes(RunNeed.RESUME)),
        (restoring, "find_need", mistakes(RunNeed.RESUME)),
    ),
    "no_owner_check": planted((LogTable, "refusal", skips_fencing)),
    "owner_by_epoch_only": planted(
        (LogTable, "refusal", compares_epochs), (RunMachine, "feed", accepts_equal_epochs)
    ),
    "equal_epochs": planted((run_log, "OwnerToken", reuses_the_epoch)),
    "claim_over_a_lease": planted((LogTable, "lease_alive", always(False))),
    "late_owner_dispatches": planted((Owner, "is_late", lambda _: False)),
    "rewind_unnoticed": planted((OwnershipChecks, "drop_taken_over", returns_later(0))),
    "no_append_id": planted((LogTable, "is_duplicate", always(False))),
    "retry_written_twice": planted((LogTable, "append", writes_a_retry_again)),
    "reply_of_an_earlier_epoch": planted((RunMachine, "feed", accepts_any_token)),
    "commit_without_certificate": planted((verification, "reject", commits_rejected_outputs)),
    "fault_is_a_pass": planted((verification, "on_verifier_failed", fault_passes)),
    "named_time_not_heard": planted((verification, "on_verifier_failed", ignores_the_retry_time)),
    "late_verdict_after_rollback": planted(
        (RunMachine, "abandon_calls", remembers_closed_calls),
        (RunMachine, "feed", takes_late_verdicts),
    ),
    "rollback_lists_too_little": planted((RunState, "dependents", forgets_a_dependent)),
    "rollback_keeps_a_dependent": planted((_APPLY, RolledBack, keeps_a_dependent)),
    "rollback_ignores_effects": planted((blame, "started_effects", always({}))),
    "rollback_without_a_retry": planted(*everywhere(may_run_again, always(True))),
    "lineage_stays_after_rollback": planted((StepHistory, "count_rollback", same_lineage)),
    "attempts_restart_after_rollback": planted(
        (StepHistory, "count_rollback", first_attempt_again)
    ),
    "repeat_judged_alike": planted((verification, "verify", verifies_a_repeat_again)),
    "repeat_never_reaches_people": planted(
        (RunState, "rejected_before", treats_rejections_as_facts)
    ),
    "retries_without_end": planted((RunState, "is_exhausted", always(False))),
    "budget_starts_anew": planted((_APPLY, OwnerClaimed, resets_the_budget)),
    "budget_starts_anew_with_a_retry": planted((_APPLY, RunReopened, resets_the_budget)),
    "reservations_refunded_on_claim": planted((_APPLY, OwnerClaimed, refunds_on_claim)),
    "poison_swallowed": planted((_APPLY, OwnerClaimed, forgets_claims)),
    "outage_costs_retries": planted((dispatch, "_on_harmless_outage", counts_outages)),
    "workers_without_end": planted(
        (transitions.TRANSITIONS, (Phase.RUNNING, WorkerLost), replaces_workers_forever)
    ),
    "timeouts_refunded": planted(*everywhere(keep_reserved, always(None))),
    "dispatch_without_reservation": planted((dispatch, "_send", reserves_nothing)),
    "approval_of_another_output": planted((commands, "find_wait", finds_any_wait)),
    "verifier_overruled_implicitly": planted((commands, "objection", always_overrules)),
    "approval_by_output_skipped": planted((StepSpec, "requires_approval", skips_the_function)),
    "earlier_decision_ignored": planted((verification, "_compare", always(False))),
    "gate_stands_open": planted((dispatch, "open_attempt", opens_every_gate)),
    "command_stays_in_the_inbox": planted((commands, "take_command", leaves_commands)),
    "cancel_goes_on": planted((RunMachine, "finish", ignores_cancel)),
    "resumed_in_silence": planted((RunMachine, "persist", resumes_without_a_record)),
    "finished_twice": planted((RunMachine, "finish", finishes_twice)),
    "parked_for_ever": planted(
        (transitions.TRANSITIONS, (Phase.PERMIT, PermitDenied), waits_without_a_timer)
    ),
    "lost_verdict_waited_for": planted((RunMachine, "_enforce_deadlines", never_times_out)),
    "state_changed_behind_the_log": planted((RunMachine, "feed", changes_unpersisted)),
    "two_probes": planted((ScopedBreakers, "_acquire_probe", allows_parallel_probes)),
    "permit_given_away": planted((RunMachine, "permits", leaks_permits)),
    "calls_lost_with_their_owner": planted((_APPLY, OwnerClaimed, forgets("journal"))),
    "rejected_work_given_back": planted((Journal, "rewind", always(None))),
    "rewind_passes_the_last_effect": planted((Journal, "rewind", rewinds_everything)),
    "answer_outlives_a_rejection": planted(
        (Journal, "add", keeps_answers), (Journal, "rewind", rewinds_but_keeps_answers)
    ),
    "entries_out_of_order": planted((Journal, "to_replay", sorts_by_path)),
    "repeated_message_recorded_twice": planted(
        (transitions.TRANSITIONS, (Phase.RUNNING, StepCalled), ignores_the_sequence)
    ),
    "run_ends_before_its_effect": planted((Run, "stop_work", stops_without_waiting)),
    "wave_call_follows_its_outcome": planted(
        (Scheduler, "feed", changes_wave_calls(lambda outcome, called: [outcome, called]))
    ),
    "wave_call_is_free": planted(
        (
            Scheduler,
            "feed",
            changes_wave_calls(
                lambda outcome, called: [msgspec.structs.replace(called, cost=FREE), outcome]
            ),
        )
    ),
    "late_result_dropped": planted((calls, "called_late", always(None))),
    "human_asked_about_a_running_effect": planted((calls, "effect_status", hides_running_effects)),
    "samples_lost_with_their_owner": planted((_APPLY, OwnerClaimed, forgets("poll"))),
    "one_vote_wins": planted(
        (StepSpec, "stage", lambda stage: lambda *args: stage(*args)._replace(margin=1))
    ),
    "majority_wins_a_field": planted(
        (field_votes, "count_stage", lambda count: lambda keys, size, _: count(keys, size, 1))
    ),
    "first_stage_repeats": planted(
        (StepSpec, "stage", lambda stage: lambda spec, _: stage(spec, 0))
    ),
    "outage_is_a_vote": planted((dispatch, "_on_harmless_outage", counts_outages_as_votes)),
    "disagreement_is_approved": planted((Certificate, "is_disagreement", lambda _: False)),
    "attempts_left_unused": planted((RunState, "is_last_attempt", always(True))),
    "parent_not_woken": planted((commands, "_take_wake", always(None))),
    "effects_undone_by_a_rejection": planted((_APPLY, AttemptRejected, forgets("effects"))),
    "effects_undone_by_a_rollback": planted((_APPLY, RolledBack, forgets("effects"))),
    "new_check_runs_the_step": planted(*everywhere(restore_output, always(None))),
    "effects_undone_by_a_fork": planted((forking, "_later_effects", always([]))),
    "equal_calls_are_one": planted(
        (transitions.TRANSITIONS, (Phase.RUNNING, StepCalled), merges_equal_calls)
    ),
    "effect_repeated_by_the_next_owner": planted((calls, "_decide", restarts_effects)),
    "last_answer_counts": planted((_APPLY, CommandTaken, uses_the_last_answer)),
    "answers_wake_nobody": planted((dispatch, "on_question_answered", always(None))),
    "children_told_after_the_end": planted((append_queue, "cancel_children", returns_later(None))),
    "children_lost_with_their_owner": planted((_APPLY, OwnerClaimed, forgets("children"))),
}
"""The context manager that plants each bug, by name."""
