"""Rules for the calls of a running step.

The rules record calls, make sure that each side effect runs once, and wait for human answers and
child runs.
"""

from collections.abc import Iterator
from functools import partial

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.calls import EFFECT_END_STAGES, ORPHANED
from agentraft_ray._core.protocol.data.messages import (
    AskQuestion,
    CallAcknowledged,
    CallEvent,
    CheckBlame,
    ChildStatus,
    ConfirmEffect,
    CountEffect,
    EffectDecisions,
    EffectStatus,
    FindEffect,
    JournalReply,
    JournalRequest,
    KnownEffect,
    KnownEffects,
    QuestionStatus,
    ReadEffects,
    ReadTrace,
    RefusedAction,
    RejectedDraft,
    Replay,
    RequestBudget,
    ReuseEffect,
    StartChild,
    StartEffect,
    StepCalled,
    StopForBudget,
    TraceChanges,
)
from agentraft_ray._core.protocol.data.records import (
    CallRecorded,
    CallsForgotten,
    CostReported,
    DecisionDeferred,
)
from agentraft_ray._core.protocol.data.values import HumanDecision, Rerun
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.protocol.rules import budget, outage
from agentraft_ray._core.protocol.rules.attempt import Attempt, Phase, RunningEffect
from agentraft_ray._core.protocol.rules.run import Run
from agentraft_ray._core.protocol.state.blame_targets import find_obstacle
from agentraft_ray._core.protocol.state.effect_sources import (
    find_kept_effects,
    find_sources,
    find_stand_ins,
)
from agentraft_ray._core.protocol.state.hints import notes_for
from agentraft_ray._core.protocol.state.history import STEP_VERIFIER
from agentraft_ray._core.protocol.state.journal import WHOLE_STEP, Journal
from agentraft_ray._core.protocol.state.run_state import Effect, RunState
from agentraft_ray.taxonomy import FREE, Cost, FailureCause

_INTERRUPTIONS = frozenset({FailureCause.TIMED_OUT, FailureCause.WORKER_LOST})


_MAX_NAME_CHARS = 200
_NO_DECISIONS = EffectDecisions()


def build_replay(run: Run, attempt: Attempt) -> Replay:
    """Return the recorded calls and side effects for a step's next execution."""
    state = run.state
    step = attempt.step
    journal = state.step_progress(step).journal
    history = state.history(step)
    noted = state.decisions.latest_note(step)
    return Replay(
        () if journal is None else journal.to_replay(),
        known_effects(state, step) if state.effects or state.started_children else (),
        None,  # The feedback depends on the voter.
        bool(attempt.outage_since),
        (*state.step_progress(step).questions, *(() if journal is None else journal.answers)),
        state.step_progress(step).blocks,
        () if journal is None else tuple(journal.clarifications().items()),
        history.last_rejection if run.policies.keep_rejected else None,
        (limits, budget.spent_cost(run)) if (limits := budget.limits_spending(run)) else None,
        attempt.spec.may_act(history.rejections),
        history.rejected_calls,
        tuple(_refusals(state, step)) if state.decisions.by_step else (),
        decided=_effect_decisions(state, step),
        follows_dropped=state.task.follows_dropped,
        experiment=state.task.experiment,
        blamed_child=state.step_progress(step).blamed_child,
        checks_children=state.checks_children(step),
        all_rejected_calls=_all_rejected_calls(state, step),
        only_child=history.only_child,
        notes=notes_for(state, step),
        noted_child=noted.only_child if noted else "",
        has_child_answers=bool(state.decisions.child_answers(step)),
        context=state.inputs_digest(step)
        if run.plan.spec.repeats > 1
        else state.context_digest(step),
        draft=find_draft(state, step),
        unread=() if journal is None else journal.list_unread(),
        hints_nodes=history.hints_nodes,
        node_inputs=state.node_inputs,
        is_stopped=journal is not None and journal.is_stopped,
        tool_results=tuple(state.tool_results.get(step, ())),
        kept_tool_keys=() if journal is None else journal.list_keys(),
        ids_of=state.ids_of,
    )


def find_draft(state: RunState, step: int) -> RejectedDraft | None:
    """Return the rejected output that a step's open attempt may quote, or None."""
    history = state.history(step)
    # Samples that start from one draft would not be independent.
    if not (history.may_quote and state.plan.step(step).may_act(history.rejections)):
        return None
    draft = history.draft
    noted = state.decisions.latest_note(step)
    if noted is not None and noted.about in ("output", "label"):
        # A fork has the reviewer's decision, but not the calls behind its output.
        calls = draft.calls if draft and draft.digest == noted.output.digest else ()
        if noted.inputs == state.context_digest(step):
            draft = RejectedDraft(
                calls, noted.output.digest, noted.inputs, is_noted=True, output=noted.output
            )
    if draft is None or not (draft.calls or draft.output):
        return None
    return draft if draft.context == state.context_digest(step) else None


def _all_rejected_calls(state: RunState, step: int) -> tuple[int, ...]:
    calls = state.history(step).all_rejected_calls
    return calls.get(state.context_digest(step), ()) if calls else ()


def _effect_decisions(state: RunState, step: int) -> EffectDecisions:
    if not (state.decisions.by_step or state.effects):
        return _NO_DECISIONS
    sources = find_sources(state, [step]) if state.decisions.undone else frozenset()
    kept = find_kept_effects(state, step)
    return EffectDecisions(state.decisions.on_effects, kept, sources, find_stand_ins(state, step))


def _refusals(state: RunState, step: int) -> Iterator[RefusedAction]:
    history = state.history(step)
    # A child that runs again because its parent was rejected is part of an automatic retry.
    is_retry = state.rerun_in_fork(step) is Rerun.PLAIN_CODE and not state.was_reopened
    for decision in state.decisions.refusals("action"):
        is_own = (decision.run, decision.step) == (state.run_id, step)
        if is_own and decision.attempt >= history.first_attempt:
            yield RefusedAction(
                decision, "retry" if decision.attempt < history.attempt else "attempt"
            )
        elif is_retry and not is_own:
            yield RefusedAction(decision, "retry")
        else:
            yield RefusedAction(decision)


def known_effects(state: RunState, step: int) -> tuple[KnownEffect, ...]:
    """Return the effects and child runs that are not held by other steps, or are in the journal."""
    journal = state.step_progress(step).journal
    journal = Journal() if journal is None else journal
    attempt = state.history(step).attempt
    is_last = step == state.plan.size - 1
    paths: dict[bytes, list[bytes]] = {}
    undone = state.undone_ids
    for path, use in journal.effects.items():
        paths.setdefault(use.id, []).append(path)
    return tuple(
        KnownEffect(
            name,
            effect.position,
            path,
            effect.is_over,
            effect.has_failed,
            effect.is_child,
            effect.key,
            effect.outer,
            effect.step in (step, None) or name in paths,
            state.holders.get(name) == step,
            journal.has_result(path),
            journal.acknowledged.get(name) == "shown"
            or (name in state.shown and effect.step is not None)
            or _is_covered(state, effect, step),
            effect.position < state.skippable_before
            and (effect.is_child or (effect.is_over and not effect.has_failed)),
            is_due=effect.step == step
            or (effect.step is None and is_last and name not in state.shown),
            is_from_earlier_attempt=journal.started.get(name) != attempt,
            is_waived=journal.acknowledged.get(name) == "waived",
            rerun=state.reruns.get(name, Rerun.NONE),
            is_retried=effect.position < state.reopened_position,
        )
        for name, effect in (state.started_children | state.effects).items()
        if (state.holders.get(name, step) == step or name in paths) and name not in undone
        # A failed child run has left the journal, but its error may be replayed.
        for path in paths.get(
            name, [effect.path if effect.is_child and effect.step == step else b""]
        )
    )


def _is_covered(state: RunState, effect: Effect, step: int) -> bool:
    """Return True if an effect around `effect` has succeeded, or another step holds it."""
    seen = set()
    while (outer := state.effects.get(effect.outer)) is not None and effect.outer not in seen:
        if (outer.is_over and not outer.has_failed) or state.holders.get(
            effect.outer, step
        ) != step:
            return True
        seen.add(effect.outer)
        effect = outer
    return False


def on_step_called(run: Run, attempt: Attempt, message: StepCalled) -> None:
    """Handle the requests of a running step, and reply once their records are appended."""
    call = message.call.number
    cost = message.cost
    sequence, earlier = attempt.acknowledged.get(call, (-1, None))
    if earlier is not None and message.sequence <= sequence:  # the message was delivered twice
        run.command(replace(earlier, number=message.number))
        return
    budget.note_usage(run, attempt, call, message.usage)
    is_limited = run.policies.budget is not None
    exhausted = (
        _find_exhausted_limit(run, attempt, message)
        if is_limited or message.usage.request
        else None
    )
    attempt.cost = attempt.cost + cost
    replies = []
    for request in message.requests:
        # A run that is about to fail starts nothing new, but still logs its finished calls.
        if exhausted is not None and isinstance(request, StartEffect | StartChild | AskQuestion):
            continue
        event, reply = _decide(run, attempt, call, request)
        replies.append(reply)
        if event is not None:
            _record_live(run, attempt, call, event, cost)
            # The message's cost is charged only once, with its first record.
            cost = FREE
    if cost is not FREE:
        _report_cost(run, attempt, attempt.calls[call], cost)
    if exhausted is not None:
        budget.fail(run, attempt.step, *exhausted)
    is_spent = (
        is_limited and exhausted is None and budget.find_used_up_limit(run, attempt) is not None
    )
    acknowledged = CallAcknowledged(message.number, tuple(replies), exhausted is not None, is_spent)
    attempt.acknowledged[call] = (message.sequence, acknowledged)
    run.command(acknowledged)


def _decide(
    run: Run, attempt: Attempt, call: int, request: JournalRequest
) -> tuple[CallEvent | None, JournalReply]:
    """Return the event to log for a request, if any, and the reply."""
    state = run.state
    step = attempt.step
    match request:
        case CallEvent():
            return request, False
        case StartEffect(event, position):
            guarded_path = None if event.check is None else event.path
            status = effect_status(run, step, call, FindEffect(event.id, guarded_path))
            # The step's checks are outdated if the effect has a newer record than the step saw.
            may_start = status.position == position and not status.is_running
            return event if may_start else None, may_start
        case ConfirmEffect(event, position):
            # The answer is outdated if another call has ended or restarted the effect since.
            effect = state.effects.get(event.id)
            if effect is not None and effect.position == position:
                return event, False
            return replace(event, stage="reused") if event.is_delivered else None, False
        case ReuseEffect(event):
            is_repeat = event.is_repeat or state.holders.get(event.id, step) != step
            return replace(event, is_repeat=is_repeat), is_repeat
        case StartChild(event, is_query):
            child = _child_status(run, attempt, event)
            return None if is_query or child.is_over or child.is_taken else event, child
        case AskQuestion(question_id, question):
            journal = state.step_progress(step).journal
            answer = None if journal is None else journal.answers.get(question_id)
            is_new = answer is None and question_id not in state.step_progress(step).questions
            name = question.text[:_MAX_NAME_CHARS]
            asked = CallEvent(question_id, "question", "began", name, question=question)
            return asked if is_new else None, QuestionStatus(answer)
        case CheckBlame(name):
            is_known = name in state.children_of(step)
            return None, is_known and bool(find_obstacle(state, step, STEP_VERIFIER, step, name))
        case ReadTrace(since):
            start = state.trace_changed_from(step, since)
            trace = state.trace_of(step, attempt.calls[call], start)
            return None, TraceChanges(start, state.index, trace.positions)
        case ReadEffects(inherited, decisions):
            _adopt(run, step, decisions)
            for record in inherited:
                _inherit(run, attempt, record)
            return None, KnownEffects(known_effects(state, step), _effect_decisions(state, step))


def _adopt(run: Run, step: int, decisions: tuple[HumanDecision, ...]) -> None:
    for decision in decisions:
        if all(known.id != decision.id for known in run.state.decisions.all()):
            run.persist(DecisionDeferred(step, replace(decision, step=step), run.now))


def effect_status(run: Run, step: int, call: int, request: FindEffect) -> EffectStatus:
    """Return an effect's status for the execution `call` of a step.

    A guarded call waits for the step's other guarded effects, except for those around it. The host
    passes `FindEffect.service` only while the effect is failing.
    """
    is_running = request.id in run.running_effects
    path = request.guarded_path
    for other in run.running_effects.values():
        if path is not None and other.guarded_path is not None and other.step == step:
            is_running |= not (other.call == call and path.startswith(other.guarded_path))
    is_paused = request.service not in ("", run.attempts[step].probed_effect)
    status = partial(
        EffectStatus, is_paused=is_paused, spent_keys=run.state.spent_keys.get(request.id, 0)
    )
    if (effect := run.state.effects.get(request.id)) is None:
        return status(is_running=is_running, refusal=run.state.refused_effects.get(request.id, -1))
    has_receipt = effect.is_over and not effect.has_failed
    return status(effect.position, is_running and not has_receipt, effect.first_at)


def _child_status(run: Run, attempt: Attempt, event: CallEvent) -> ChildStatus:
    state = run.state
    child = state.effects.get(event.id)
    holder = state.holders.get(event.id, attempt.step)
    info = event.details.child if event.details else None
    if child and info and info.generation > child.generation:  # A fork replaces the child.
        child = None
    return ChildStatus(
        -1 if child is None else child.position,
        child is not None and child.is_over,
        holder != attempt.step and holder in run.attempts,
        event.name in state.children,
        budget.share(run, attempt),
        state.index,
    )


def _report_cost(run: Run, attempt: Attempt, sample: int, cost: Cost) -> None:
    """Log tokens or money that no call record includes.

    Every message reports elapsed time, so time alone waits for the sample's next record.
    """
    if budget.changes_total(run, cost):
        cost = attempt.book(sample, cost)
        run.persist(
            CostReported(
                attempt.step, attempt.rollback_count, attempt.number, sample, cost, run.now
            )
        )
    else:
        attempt.unbooked[sample] = attempt.unbooked.get(sample, FREE) + cost


def _find_exhausted_limit(
    run: Run, attempt: Attempt, event: StepCalled
) -> tuple[str, float] | None:
    """Return the resource and limit for which a message fails the run, or None."""
    match event.usage.request:
        case StopForBudget(resource, limit):
            return resource, limit
        case RequestBudget():
            return budget.find_used_up_limit(run, attempt)
    # A step that reports only costs or the ends of child runs may have more of them to report.
    is_report = all(
        isinstance(request, CallEvent) and request.kind == "run" for request in event.requests
    )
    return None if is_report else budget.find_used_up_limit(run, attempt)


def _inherit(run: Run, attempt: Attempt, record: CallRecorded) -> None:
    """Log an effect or child run of another run, unless this run's own record takes precedence."""
    state = run.state
    known = state.effects.get(record.id)
    child = state.started_children.get(record.id)
    is_newer = child and record.generation > child.generation and record.id not in state.holders
    if not is_newer and (
        (known is not None and known.is_over and not known.has_failed)
        or record.id in run.running_effects
        or record.id in state.started_children
    ):
        return
    run.persist(
        replace(
            record.with_payloads(run.store_payload),
            step=attempt.step if record.lineage == ORPHANED else record.step,
            check=record.check and replace(record.check, is_copy=True),
            is_inherited=True,
        )
    )


def _record_live(run: Run, attempt: Attempt, call: int, logged: CallEvent, cost: Cost) -> None:
    """Log a call event of a running attempt, with the cost since its sample's last record."""
    cost = attempt.book(attempt.calls[call], cost)
    if logged.service and logged.service == attempt.probed_effect:
        attempt.probed_effect = ""
        run.release_probe(attempt, "released" if logged.stage == "interrupted" else "success")
        outage.end_outage(run, attempt)
    _record(run, attempt.step, attempt.rollback_count, attempt.number, logged, cost)
    if logged.kind == "effect" and logged.stage == "began":
        path = None if logged.check is None else logged.path
        run.running_effects[logged.id] = RunningEffect(
            call, attempt.step, attempt.rollback_count, attempt.number, None, path
        )
    elif attempt.outage_since and logged.stage == "ended" and logged.error is None:
        outage.end_outage(run, attempt)


def called_late(run: Run, event: StepCalled) -> None:
    """Record the results of side effects that finished after their attempt ended.

    All other calls in the event are ignored.
    """
    for logged in event.requests:
        if not isinstance(logged, CallEvent):
            continue
        effect = run.running_effects.get(logged.id)
        if (
            effect is not None
            and effect.call == event.call.number
            and logged.stage in EFFECT_END_STAGES
        ):
            # The record is free, because the machine has added the message's cost to `run.late`.
            _record(
                run,
                effect.step,
                effect.rollback_count,
                effect.attempt,
                replace(logged, is_delivered=False),
                FREE,
            )
            run.record_late_costs()


def _record(
    run: Run, step: int, rollback_count: int, number: int, logged: CallEvent, cost: Cost
) -> None:
    if logged.stage in EFFECT_END_STAGES:
        run.running_effects.pop(logged.id, None)
    if logged.service and run.policies.breaker:
        run.command(CountEffect(logged.service, is_unknown=logged.stage == "interrupted"))
    output = None if logged.data is None else run.state.create_payload(logged.data)
    if logged.stage == "stored" and output is not None:  # Another run reads it by its digest.
        run.keep(output)
        output = replace(output, data=None)
    run.persist(
        CallRecorded(
            step,
            rollback_count,
            number,
            logged.id,
            logged.kind,
            logged.stage,
            logged.name,
            logged.arguments,
            output,
            logged.error,
            logged.verifier,
            logged.seconds,
            cost,
            run.now,
            logged.question,
            logged.path,
            logged.is_delivered,
            logged.is_pinned,
            logged.details,
            logged.is_generated,
            logged.check,
            logged.disproves,
            logged.is_repeat,
            logged.key,
            logged.outer,
            is_node=logged.is_node,
            elapsed_s=logged.elapsed_s,
            is_refusal=logged.is_refusal,
            files=logged.files,
            spent_keys=logged.spent_keys,
        ).with_payloads(run.store_payload)
    )


def await_answers(run: Run, attempt: Attempt) -> None:
    """Make a suspended attempt wait for the answers to its questions and for its child runs."""
    questions = run.state.step_progress(attempt.step).questions.values()
    attempt.phase = Phase.ANSWER
    attempt.due = min(
        filter(None, [attempt.children_due, *(question.until for question in questions)]),
        default=None,
    )
    text = "; ".join(question.text for question in questions)
    culprit = next((question.culprit for question in questions if question.culprit), "")
    wait = Wait("answer", run.plan.name(attempt.step), text, culprit=culprit)
    attempt.waits_for = wait if questions else None


def withdraw_outdated_questions(run: Run) -> list[Attempt]:
    """Withdraw the questions that other answers have settled, and return their attempts.

    Otherwise, a human would be invited to reverse an effect for a second time, or to contradict
    the answer about an outcome that two steps were waiting for.
    """
    state = run.state
    undone = {ref.id for ref in state.decisions.undone}
    settled = {
        (answer.effect.id, answer.content)
        for answer in state.decisions.effect_answers
        if answer.is_outcome
    }
    outdated = [
        (step, key)
        for step, progress in state.progress.items()
        for key, question in progress.questions.items()
        if any(effect.ref.id in undone for effect in question.effects)
        or (question.unknown_effect and (question.unknown_effect.id, question.execution) in settled)
    ]
    for step, key in outdated:
        history = state.history(step)
        event = CallEvent(key, "question", "void", "withdrawn")
        _record(run, step, history.rollback_count, history.attempt, event, FREE)
    return [run.attempts[step] for step in dict(outdated) if step in run.attempts]


def forget_causes(run: Run, attempt: Attempt, causes: tuple[bytes, ...]) -> None:
    """Discard the failed calls that reported an outage, so that the step repeats them."""
    if causes and run.state.step_progress(attempt.step).journal is not None:
        run.persist(CallsForgotten(attempt.step, causes, run.now))


def forget_after_failure(
    run: Run, attempt: Attempt, cause: FailureCause, message: str, causes: tuple[bytes, ...]
) -> None:
    """Discard the recorded calls that the next attempt must repeat instead of replaying.

    After a timeout or a lost worker, nothing is discarded. After an exception, the failed calls
    that caused the exception are discarded. If the retry fails again without progress, an earlier
    result may be the cause, so all calls after the last effect are discarded.
    """
    journal = run.state.step_progress(attempt.step).journal
    history = run.state.history(attempt.step)
    if not journal or cause in _INTERRUPTIONS:
        return
    has_raised = history.cause == cause.value and history.outage is None
    is_repeated = has_raised and (message == history.message or not journal.has_progressed)
    ends_stage = cause in (FailureCause.NO_MAJORITY, FailureCause.ABSTAINED)
    rewinds = is_repeated or ends_stage or WHOLE_STEP in causes
    run.persist(CallsForgotten(attempt.step, causes, run.now, rewinds=rewinds))
