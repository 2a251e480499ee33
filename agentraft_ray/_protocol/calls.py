"""Rules for the calls of a running step.

The rules record calls, make sure that each side effect runs once, and wait for human answers and
child runs.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._protocol import budget, outage
from agentraft_ray._protocol.attempt import Attempt, Phase, RunningEffect
from agentraft_ray._protocol.journal import WHOLE_STEP
from agentraft_ray._protocol.messages import (
    CallAcknowledged,
    Claim,
    InnerCall,
    KnownChild,
    KnownEffect,
    Replay,
    RequestBudget,
    StepCalled,
    StopForBudget,
)
from agentraft_ray._protocol.records import (
    EFFECT_END_STAGES,
    ORPHANED,
    CallDetails,
    CallRecorded,
    CallsForgotten,
    CostReported,
    Payload,
    Wait,
)
from agentraft_ray._protocol.run import Run
from agentraft_ray.taxonomy import FREE, Cost, FailureCause

__all__ = [
    "await_answers",
    "called",
    "called_late",
    "forget_after_failure",
    "forget_causes",
    "replay_for",
]

_INTERRUPTIONS = frozenset({FailureCause.TIMED_OUT, FailureCause.WORKER_LOST})


def replay_for(run: Run, attempt: Attempt) -> Replay:
    """Return the recorded calls, side effects and feedback for a step's next execution."""
    state = run.state
    journal = state.journals.get(attempt.step)
    paths: dict[bytes, list[bytes]] = {}
    for path, use in () if journal is None else journal.effects.items():
        paths.setdefault(use.id, []).append(path)
    effects = tuple(
        KnownEffect(
            name,
            effect.position,
            path,
            effect.is_over,
            effect.has_failed,
            effect.former_step,
            effect.outer,
            journal is not None and journal.has_result(path),
            journal is not None and name in journal.acknowledged,
        )
        for name, effect in state.effects.items()
        if not effect.is_child and (effect.step in (attempt.step, None) or name in paths)
        for path in paths.get(name, (b"",))
    )
    entries = () if journal is None else journal.to_replay()
    questions = (
        *state.questions.get(attempt.step, ()),
        *(() if journal is None else journal.answers),
    )
    feedback = state.history(attempt.step).feedback
    children = tuple(
        KnownChild(name, child.position, child.path, child.former_step)
        for name, child in state.started_children.items()
        if child.step in (attempt.step, None)
    )
    run.replayed |= {(attempt.step, effect.id) for effect in effects if effect.path}
    moved = _possibly_moved(run, attempt.step)
    candidates = {name: move.step for name, move in moved.items()} | state.unclaimed
    unclaimed = tuple(
        KnownEffect(
            name,
            effect.position,
            b"",
            effect.is_over,
            effect.has_failed,
            effect.former_step or run.plan.name(step),
            is_acknowledged=True,
            claim=_claim(run, name, step, moved.get(name)),
        )
        for name, step in candidates.items()
        if step != attempt.step and (effect := state.effects.get(name)) and not effect.is_child
    )
    unclaimed_children = tuple(
        KnownChild(
            name,
            child.position,
            b"",
            child.former_step or run.plan.name(step),
            _claim(run, name, step, moved.get(name)),
        )
        for name, step in candidates.items()
        if step != attempt.step and (child := state.started_children.get(name))
    )
    return Replay(
        entries,
        effects,
        feedback,
        bool(attempt.outage_since),
        questions,
        state.blocks.get(attempt.step, ()),
        children,
        () if journal is None else tuple(journal.clarifications().items()),
        state.history(attempt.step).last_rejection if run.policies.keep_rejected else None,
        (limits, budget.spent(run)) if (limits := budget.limits_spending(run)) else None,
        attempt.spec.may_act(state.history(attempt.step).rejections),
        unclaimed,
        unclaimed_children,
        state.history(attempt.step).rejected_calls,
    )


class _Move(NamedTuple):
    """The step of an effect, and whether an edit of its function may have removed the call."""

    step: int
    is_removed: bool


def _possibly_moved(run: Run, target: int) -> dict[bytes, _Move]:
    """Return each effect or child run that an edit or a setting may have moved to `target`."""
    state, moved = run.state, {}
    for name, (step, code, is_earlier) in state.callers.items():
        known = state.effects.get(name) or state.started_children.get(name)
        source = run.plan.step(step).name
        if known is None or known.step is None or source == run.plan.step(target).name:
            continue
        # A step commits only after it has requested the effects of its journal, or with a waiver.
        if (step, name) in run.replayed and state.is_committed(step) and name not in state.excused:
            continue
        now = code if run.code_of is None else run.code_of(source)
        if now != code or is_earlier:
            moved[name] = _Move(known.step, now.definition != code.definition)
    return moved


def _claim(run: Run, effect_id: bytes, step: int, move: _Move | None) -> Claim:
    state = run.state
    if effect_id in state.excused:
        return "open" if move else state.excused[effect_id]
    if move and not move.is_removed and effect_id not in state.unclaimed:
        return "open"
    if state.is_committed(step):
        return "dropped"
    return "running" if step in state.ready else "open"


def called(run: Run, attempt: Attempt, event: StepCalled) -> None:
    """Record the calls of a running step, and acknowledge them after the append.

    Only the last event of a message may start a call, except that a message may end with the starts
    of several child runs.
    """
    sequence, earlier = attempt.acknowledged.get(event.call.number, (-1, None))
    if earlier is not None and event.sequence <= sequence:  # the message was delivered twice
        run.command(replace(earlier, number=event.number))
        return
    budget.note_usage(run, attempt, event.call.number, event.usage)
    reply, cost = CallAcknowledged(event.number), event.cost
    exceeded_limit = _exhausted(run, attempt, event)
    children: list[CallAcknowledged] = []
    for inner in event.events:
        if inner.stage == "began":
            # The start of a plain call is not recorded. The step reports it only to read the trace.
            if exceeded_limit is not None or inner.kind == "call":
                break
            known = _reply_if_already_started(run, attempt, inner, reply) or _held_by_guard(
                run, attempt, event.call.number, inner, reply
            )
            if inner.kind == "run":
                children.append(
                    replace(known or reply, was_started=inner.name in run.state.children)
                )
            if known is not None:
                reply = reply if children else known
                continue
        _record_live(run, attempt, event.call.number, inner, cost)
        cost = FREE
    sample = attempt.calls[event.call.number]
    attempt.cost = attempt.cost + event.cost
    _report_cost(run, attempt, sample, cost)
    if exceeded_limit is not None:
        budget.fail(run, attempt.step, *exceeded_limit)
        reply = replace(reply, is_abandoned=True)
    elif children:
        share = budget.share(run, attempt)
        reply = replace(
            children.pop(),
            budget=share,
            earlier=tuple([replace(child, budget=share) for child in children]),
        )
    elif event.events and inner.inherited is not None:
        reply = replace(reply, replay=_replay_with(run, attempt, inner.inherited))
    elif event.events and inner.trace_since is not None:
        start = run.state.trace_changed_from(attempt.step, inner.trace_since)
        trace = run.state.trace_of(attempt.step, sample, start)
        reply = replace(reply, trace=trace.positions, trace_span=(start, run.state.index))
    if exceeded_limit is None and budget.used_up(run, attempt) is not None:
        reply = replace(reply, is_budget_spent=True)
    attempt.acknowledged[event.call.number] = (event.sequence, reply)
    run.command(reply)


def _report_cost(run: Run, attempt: Attempt, sample: int, cost: Cost) -> None:
    """Log tokens or money that no call record includes.

    Every message reports elapsed time, so time alone waits for the sample's next record.
    """
    if budget.changes_total(run, cost):
        cost = attempt.book(sample, cost)
        run.persist(
            CostReported(attempt.step, attempt.lineage, attempt.number, sample, cost, run.now)
        )
    else:
        attempt.unbooked[sample] = attempt.unbooked.get(sample, FREE) + cost


def _exhausted(run: Run, attempt: Attempt, event: StepCalled) -> tuple[str, float] | None:
    """Return the resource and limit for which a message fails the run, or None."""
    match event.usage.request:
        case StopForBudget(resource, limit):
            return resource, limit
        case RequestBudget():
            return budget.used_up(run, attempt)
    # A step that reports only costs or the ends of child runs may have more of them to report.
    is_report = all(inner.kind == "run" and inner.stage != "began" for inner in event.events)
    return None if is_report else budget.used_up(run, attempt)


def _replay_with(run: Run, attempt: Attempt, inherited: tuple[CallRecorded, ...]) -> Replay:
    for record in inherited:
        _inherit(run, attempt, record)
    return replay_for(run, attempt)


def _inherit(run: Run, attempt: Attempt, record: CallRecorded) -> None:
    """Log an effect or child run of another run, unless this run's own record takes precedence."""
    state, output = run.state, record.output
    known = state.effects.get(record.id)
    if (
        (known is not None and known.is_over and not known.has_failed)
        or record.id in run.running_effects
        or record.id in state.started_children
    ):
        return
    run.persist(
        replace(
            record,
            step=attempt.step if record.lineage == ORPHANED else record.step,
            output=output and run.stored(state.payload_of(output.data or b"")),
            details=record.details and _stored_details(run, record.details),
            check=record.check and replace(record.check, is_copy=True),
            is_inherited=True,
        )
    )


def _record_live(run: Run, attempt: Attempt, call: int, inner: InnerCall, cost: Cost) -> None:
    """Log a call event of a running attempt, with the cost since its sample's last record."""
    cost = attempt.book(attempt.calls[call], cost)
    _record(run, attempt.step, attempt.lineage, attempt.number, _confirmed_once(run, inner), cost)
    if inner.kind == "effect" and inner.stage == "began":
        path = None if inner.check is None else inner.path
        run.running_effects[inner.id] = RunningEffect(
            call, attempt.step, attempt.lineage, attempt.number, None, path
        )
    elif attempt.outage_since and inner.stage == "ended" and inner.error is None:
        outage.ended(run, attempt)


def _reply_if_already_started(
    run: Run, attempt: Attempt, inner: InnerCall, reply: CallAcknowledged
) -> CallAcknowledged | None:
    """Return the reply for a question or effect that must not start again, otherwise None."""
    state = run.state
    if inner.kind == "question":
        journal = state.journals.get(attempt.step)
        answer = None if journal is None else journal.answers.get(inner.id)
        return (
            replace(reply, answer=answer)
            if answer is not None or inner.id in state.questions.get(attempt.step, ())
            else None
        )
    effect = state.effects.get(inner.id)
    is_running = inner.id in run.running_effects
    if effect is None or (effect.position == inner.restarts and not is_running):
        return reply if inner.is_lookup else None
    return replace(reply, position=effect.position, is_over=effect.is_over, is_running=is_running)


def _held_by_guard(
    run: Run, attempt: Attempt, call: int, inner: InnerCall, reply: CallAcknowledged
) -> CallAcknowledged | None:
    """Return the reply that delays a guarded side effect, or None if the effect may start.

    A guard is a set of rules that must all pass a call before the call starts. The call also waits
    for the step's other guarded effects to finish, except for those that it is nested in.
    """
    if inner.check is None:
        return None
    for other in run.running_effects.values():
        path = other.guarded_path
        if (
            other.step == attempt.step
            and path is not None
            and not (other.call == call and inner.path.startswith(path))
        ):
            return replace(reply, is_running=True)
    return None if inner.check.allows(inner.arguments) else replace(reply, needs_verdicts=True)


def _confirmed_once(run: Run, inner: InnerCall) -> InnerCall:
    """Return the call event, marked as "reused" if it is an outdated human confirmation.

    When the outcome of a side effect is unknown, a human is asked whether it happened. The
    confirmation is outdated if another call has ended or restarted the effect since then.
    """
    if inner.stage != "ended" or inner.restarts < 0:
        return inner
    effect = run.state.effects.get(inner.id)
    return (
        inner
        if effect is not None and effect.position == inner.restarts
        else replace(inner, stage="reused")
    )


def called_late(run: Run, event: StepCalled) -> None:
    """Record the results of side effects that finished after their attempt ended.

    All other calls in the event are ignored.
    """
    for inner in event.events:
        effect = run.running_effects.get(inner.id)
        if (
            effect is not None
            and effect.call == event.call.number
            and inner.stage in EFFECT_END_STAGES
        ):
            _record(
                run,
                effect.step,
                effect.lineage,
                effect.attempt,
                replace(inner, is_delivered=False),
                FREE,
            )
            run.record_late_costs()


def _record(run: Run, step: int, lineage: int, number: int, inner: InnerCall, cost: Cost) -> None:
    if inner.stage in EFFECT_END_STAGES:
        run.running_effects.pop(inner.id, None)
    output = None if inner.data is None else run.stored(run.state.payload_of(inner.data))
    details = inner.details and _stored_details(run, inner.details)
    if details is not None and inner.kind in ("effect", "run") and run.code_of is not None:
        details = replace(details, code=run.code_of(run.plan.step(step).name))
    run.persist(
        CallRecorded(
            step,
            lineage,
            number,
            inner.id,
            inner.kind,
            inner.stage,
            inner.name,
            inner.arguments,
            output,
            inner.error,
            inner.verifier,
            inner.seconds,
            cost,
            run.now,
            inner.question,
            inner.path,
            inner.is_delivered,
            inner.is_pinned,
            inner.state,
            details,
            inner.is_generated,
            inner.check,
            inner.disproves,
            inner.is_repeat,
            inner.former_step,
            inner.outer,
            elapsed_s=inner.elapsed_s,
        )
    )


def _stored_details(run: Run, details: CallDetails) -> CallDetails:
    def stored(payload: Payload | None) -> Payload | None:
        return (
            None
            if payload is None or payload.data is None
            else run.stored(run.state.payload_of(payload.data))
        )

    return replace(
        details,
        arguments=stored(details.arguments),
        view=stored(details.view),
        actions=stored(details.actions),
    )


def await_answers(run: Run, attempt: Attempt) -> None:
    """Make a suspended attempt wait for the answers to its questions and for its child runs."""
    questions = run.state.questions.get(attempt.step, {}).values()
    attempt.phase = Phase.ANSWER
    attempt.due = min(
        filter(None, [attempt.children_due, *(question.until for question in questions)]),
        default=None,
    )
    text = "; ".join(question.text for question in questions)
    attempt.waits_for = (
        Wait("answer", f"{run.plan.name(attempt.step)}: {text}") if questions else None
    )


def forget_causes(run: Run, attempt: Attempt, causes: tuple[bytes, ...]) -> None:
    """Discard the failed calls that reported an outage, so that the step repeats them."""
    if causes and attempt.step in run.state.journals:
        run.persist(CallsForgotten(attempt.step, causes, run.now))


def forget_after_failure(
    run: Run, attempt: Attempt, cause: FailureCause, message: str, causes: tuple[bytes, ...]
) -> None:
    """Discard the recorded calls that the next attempt must repeat instead of replaying.

    After a timeout or a lost worker, nothing is discarded. After an exception, the failed calls
    that caused the exception are discarded. If the retry fails again without progress, an earlier
    result may be the cause, so all calls after the last effect are discarded.
    """
    journal, history = run.state.journals.get(attempt.step), run.state.history(attempt.step)
    if not journal or cause in _INTERRUPTIONS:
        return
    has_raised = history.cause == cause.value and history.outage is None
    is_repeated = has_raised and (message == history.message or not journal.has_progressed)
    rewinds = is_repeated or cause is FailureCause.NO_MAJORITY or WHOLE_STEP in causes
    run.persist(CallsForgotten(attempt.step, causes, run.now, rewinds=rewinds))
