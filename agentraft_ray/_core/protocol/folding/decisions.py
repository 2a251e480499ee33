"""The records of humans' commands and decisions."""

from collections.abc import Set

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.calls import Question
from agentraft_ray._core.protocol.data.command_types import (
    Answer,
    Approve,
    Deny,
    Edit,
    OutputCommand,
    Pick,
    SentBack,
)
from agentraft_ray._core.protocol.data.messages import Finding
from agentraft_ray._core.protocol.data.records import (
    CommandTaken,
    DecisionApplied,
    DecisionDeferred,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.values import HUMAN, HumanDecision, Payload
from agentraft_ray._core.protocol.folding.checks import restore_output
from agentraft_ray._core.protocol.folding.children import note_accusation
from agentraft_ray._core.protocol.folding.holders import take_effects
from agentraft_ray._core.protocol.folding.progress import edit_journal, edit_progress, note_progress
from agentraft_ray._core.protocol.folding.samples import end_poll
from agentraft_ray._core.protocol.folding.validation import reject_record
from agentraft_ray._core.protocol.state.effect_sources import add_sources
from agentraft_ray._core.protocol.state.history import StepHistory
from agentraft_ray._core.protocol.state.impact import BY_HUMAN
from agentraft_ray._core.protocol.state.reviews import (
    build_decision,
    decisions_in_answer,
    decisions_in_denial,
    entered_before,
    find_earlier_answers,
    finding_digest,
    is_own_question,
)
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.taxonomy import ErrorType


def _grown[T](known: Set[T], item: T) -> set[T]:
    """Add an item to `known` and return it, copying first if it is the shared empty set."""
    grown = known if isinstance(known, set) else set(known)
    grown.add(item)
    return grown


def approves_tool(question: Question) -> bool:
    """Return True if a question requests the approval of a tool call."""
    return question.action is not None and question.action.is_tool


def add_decision(state: RunState, decision: HumanDecision) -> None:
    """Store a human's decision, unless the record was copied from another run."""
    if not state.is_copied():  # The first record of a fork has the decisions that hold.
        is_adopted = decision.run != state.original_id
        state.decisions.add(add_sources(state, decision, is_adopted=is_adopted))


def apply_decision_deferred(state: RunState, record: DecisionDeferred) -> None:
    add_decision(state, record.decision)
    drop_defaults(state, record.step)


def drop_defaults(state: RunState, step: int) -> None:
    """Let open questions wait without a deadline if a default could override a human."""
    questions = state.step_progress(step).questions
    for key, question in questions.items():
        if question.until and find_earlier_answers(state, step, key):
            questions[key] = replace(question, default="", until=0.0)


def apply_decision(state: RunState, record: DecisionApplied) -> None:
    step = record.step
    if state.commit_flags[step]:  # A human corrects the result.
        if any(map(state.is_committed, state.plan.children(step))):
            reject_record(state, "a later step has used the corrected output")
        state.commit_flags[step] = 0
        state.committed -= 1
        state.attempts_ended -= 1
        state.ready.difference_update(state.plan.children(step))
        state.ready.add(step)
    state.decisions.chosen[step] = replace(record.decision, step=step)


def settle_decision(state: RunState, record: StepCommitted) -> None:
    """Complete the acceptance of a committed value, if a human has chosen it."""
    verdict = record.certificate
    step = record.certificate.step
    if (chosen := state.decisions.choice(step, verdict.output)) is None:
        return
    if chosen.is_settled or verdict.is_held or chosen.edited_by is not None:
        state.impact.note(step, BY_HUMAN, state.plan)
    is_required = state.plan.step(step).requires_approval(verdict.approval)
    add_decision(
        state,
        replace(
            chosen,
            output=record.output,
            needs_approval=False,
            is_settled=True,
            is_approved=chosen.is_approved or is_required,
            overruled=b"" if verdict.passed else finding_digest(state, verdict),
            seen_findings=tuple(sorted({*chosen.seen_findings, *verdict.findings})),
        ),
    )


def apply_command_taken(state: RunState, record: CommandTaken) -> None:
    command = record.command
    if record.applied and command.id in state.commands:
        reject_record(state, f"command {command.id} was already processed")
    state.commands = _grown(state.commands, command.id)
    # A command without effect neither resumes a waiting run nor resets its claim count.
    if not record.applied:
        return
    match command:
        case Answer():
            _apply_answer(state, command, record.step, record.at)
        case SentBack():
            _apply_sent_back(state, command, record.step, record.blame)
        case OutputCommand():
            _apply_review(state, command, record)
    note_progress(state, record.at)


def _apply_answer(state: RunState, answer: Answer, step: int, at: float) -> None:
    if answer.question not in state.step_progress(step).questions:
        reject_record(state, "the answer does not match an open question")
    for decision in decisions_in_answer(state, answer, step, at):
        add_decision(state, decision)
        if decision.kind == "answer":
            edit_journal(state, step).answered[decision.id] = answer.question, state.index
    question = state.step_progress(step).questions[answer.question]
    is_refusal = approves_tool(question) and answer.text == "no"
    # A question inside an effect is not asked again until the effects before it have run.
    is_acting = any(
        not (effect.is_over or effect.is_child) for effect in state.effects_of(step).values()
    )
    if not is_acting and (is_refusal or is_own_question(state, step, answer.question)):
        edit_journal(state, step).unread[answer.question] = question.text
    progress = edit_progress(state, step)
    del progress.questions[answer.question]
    if progress.blame and answer.text == "no":  # The human keeps the blamed output.
        note_accusation(state, *progress.blame)
        if progress.blame[1].is_human:
            state.decisions.withdraw(progress.blame[0], progress.blame[1].decision)
        progress.blame = None
        state.revived_position = state.index
        if state.has_commit(step):
            state.checks[step].is_kept = True
            restore_output(state, step)
    else:
        journal = edit_journal(state, step)
        journal.answers[answer.question] = answer.text
        if answer.result and question.result:
            journal.answers[question.result_id] = answer.result
        if answer.text == "fail" and question.cause == "unknown_effect" and question.options:
            journal.stopping |= {answer.question}


def _apply_sent_back(state: RunState, command: SentBack, step: int, blamed: int) -> None:
    """End a step's waits undecided. They return under new ids if the rollback is declined."""
    progress = edit_progress(state, step)
    progress.opened |= dict.fromkeys((b"", *progress.questions), state.index)
    if progress.unfilled:
        state.histories.setdefault(step, StepHistory()).entries += 1
        progress.unfilled = state.index
    if blamed < 0:  # The blamed step belongs to an ancestor of this run.
        return
    if step not in state.ready or not state.plan.depends_on(step, blamed):
        reject_record(state, "the blamed step is not an ancestor")
    finding = Finding(
        check=HUMAN + command.by,
        error_type=ErrorType.GOAL_DRIFT.value,
        hint=command.note,
        reasoning=f"{command.by or 'a reviewer'} sent it back: {command.note}",
        position=state.index,
        decision=command.wait,
    )
    progress.blame = (blamed, finding)
    progress.questions = {}


def request_retry(state: RunState, step: int) -> None:
    """Note that a reviewer has requested another output, which no error bound covers."""
    state.decisions.hinted |= {step}
    # A child run does not know whether a bound covers its parent.
    if step in state.plan.covered or state.task.parent:
        state.impact.repeated |= {step}


def _apply_review(state: RunState, command: OutputCommand, record: CommandTaken) -> None:
    step = record.step
    invalid_edit = command if isinstance(command, Edit) and command.problem else None
    edit_progress(state, step).invalid_edit = invalid_edit
    if isinstance(command, Deny):
        for rejection in decisions_in_denial(state, command, step, record.at):
            add_decision(state, rejection)
        if command.output:
            request_retry(state, step)
    elif invalid_edit is None and command.output:
        _apply_acceptance(state, command, step, record.at)
    elif invalid_edit is None:
        state.approved_to_run = _grown(state.approved_to_run, (step, record.lineage))
    if state.step_progress(step).unfilled:
        state.histories.setdefault(step, StepHistory()).entries += 1
        edit_progress(state, step).unfilled = state.index if invalid_edit else 0


def _apply_acceptance(state: RunState, command: OutputCommand, step: int, at: float) -> None:
    value = Payload(command.output, 0, None)  # The next record has the data.
    state.decisions.chosen[step] = build_decision(state, command, step, value, at)
    if isinstance(command, Approve):
        edit_progress(state, step).approved = command.output
    elif isinstance(command, Pick):
        edit_progress(state, step).original = None
        poll = state.poll(step)
        poll.picked = poll.outputs[command.output]
        poll.picked_by = command.by
    elif step in state.proposed:
        shown = state.proposed[step].output
        edit_progress(state, step).original = state.step_progress(step).original or shown
        if vote := state.step_progress(step).poll:  # The edit keeps its candidate's calls.
            vote.picked = vote.picked or vote.outputs.get(shown.digest)
    else:  # The value takes the place of a failed step's output.
        state.histories.setdefault(step, StepHistory()).reset_retries()
        end_poll(state, step)
        edit_progress(state, step).questions = {}
        take_effects(state, step)


def offer_earlier_value(state: RunState, step: int) -> None:
    """Let a step without attempts wait, if it has abstained or had a human's output before."""
    if (
        (entered_before(state, step) or state.history(step).has_abstained)
        and state.is_exhausted(step)
        and state.plan.policies.on_undecided == "ask"
        and not (state.has_own_effects(step) or state.is_copied())
    ):
        edit_progress(state, step).unfilled = state.index
