"""Rules for blame: going back to the earlier step that a rejection names as its cause.

`verification.reject` records the blame, and the accuser's next attempt begins with `resolve`. See
docs/reference/run-rules.md for the cases. A step that has received an undone effect goes back
on the same path.

If several checks reject an output, a rejection without blame wins, because a wrong output is no
evidence against its inputs. A repeated output that a check has blamed is committed once more,
because only the accuser can tell whether the repair has worked.

A reviewer may decide that the blamed output was right. If the accuser's check fails again, the
reviewer sees the accuser's output instead. If the accuser's own code raised the error, there is no
output to review, and the run fails.

A rejection by the built-in rules does not win over a blame, because an empty output or an error
object is often the symptom of an earlier error.
"""

from typing import Literal

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.calls import ListedEffect, Question
from agentraft_ray._core.protocol.data.messages import (
    ChildrenStopped,
    CommitRead,
    Finding,
    ReadCommit,
)
from agentraft_ray._core.protocol.data.records import (
    CallRecorded,
    CallsForgotten,
    OutputProposed,
    Record,
    RolledBack,
)
from agentraft_ray._core.protocol.data.values import BLAME, Payload
from agentraft_ray._core.protocol.rules import calls, stopping, verification
from agentraft_ray._core.protocol.rules.attempt import Attempt, Phase
from agentraft_ray._core.protocol.rules.run import Run
from agentraft_ray._core.protocol.state.blames import may_run_again
from agentraft_ray._core.protocol.state.effect_questions import rollback_question
from agentraft_ray._core.protocol.state.run_state import Effect, RunState
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray.taxonomy import FREE, ErrorType

_MAX_LISTED_EFFECTS = 50
_UNDONE = Finding(
    f"{BLAME}an undone effect",
    ErrorType.CONTRADICTION.value,
    hint="",
    reasoning="The step has used an effect that a human has undone since.",
)


def resolve(run: Run, attempt: Attempt) -> None:
    """Stop the work that depends on the step that `attempt` blames, and then go back to it."""
    state = run.state
    progress = run.state.step_progress(attempt.step)
    assert progress.blame is not None
    step, finding = progress.blame
    key = _question_id(state, step, finding)
    if key in progress.questions:
        _ask(run, attempt, key, progress.questions[key])
        return
    is_allowed = progress.journal is not None and key in progress.journal.answers
    if state.replaces_commit(step) and not state.plan.children(step):
        is_allowed = True  # No step runs again.
    listed = () if is_allowed else started_effects(state, step, finding.child)
    if stopping.stop(run, attempt, step, listed):
        _go_back(run, attempt, ())


def on_children_stopped(run: Run, attempt: Attempt, event: ChildrenStopped) -> None:
    run.close_call(attempt, event.call.number)
    if attempt.awaited:
        stopping.await_effects(run, attempt)
    elif run.state.step_progress(attempt.step).blame:
        _go_back(run, attempt, event.effects)
    elif attempt.redone in run.state.steps_to_redo():
        roll_back(run, attempt.redone, -1, _UNDONE, "redo")
    else:  # Another rollback came first.
        run.abandon(attempt)
        run.reopen_steps_awaiting_blame()


def _go_back(run: Run, attempt: Attempt, effects: tuple[ListedEffect, ...]) -> None:
    """Roll back a step whose dependents have stopped, or first ask a human about their effects."""
    state = run.state
    blame = run.state.step_progress(attempt.step).blame
    assert blame is not None
    step, finding = blame
    if effects:
        question = rollback_question(_reason(state, step, finding), effects)
        _ask(run, attempt, _question_id(state, step, finding), question)
    elif step == attempt.step and state.replaces_commit(step):
        roll_back(run, step, step, finding, "replace")
    elif step == attempt.step and not state.has_commit(step):  # One of its nodes is blamed.
        run.abandon(attempt)
        run.persist(CallsForgotten(step, (), run.now, goes_back=True))
    elif finding.is_human or may_run_again(state, step, finding.child):
        roll_back(run, step, attempt.step, finding, "retry")
    else:  # A human must see the blamed output.
        attempt.phase = Phase.READING
        run.command(ReadCommit(run.open_call(attempt), step, state.position(step)))


def on_commit_read(run: Run, attempt: Attempt, event: CommitRead) -> None:
    run.close_call(attempt, event.call.number)
    blame = run.state.step_progress(attempt.step).blame
    assert blame is not None
    roll_back(run, blame[0], attempt.step, blame[1], event.output)


def notice_undone(run: Run) -> None:
    """End the attempts that rest on an undone effect. Their successors call `hold`."""
    state = run.state
    if steps := state.steps_to_redo():
        stopping.end_attempts(run)
    if state.blamed_steps:
        return
    for step in steps:
        if state.is_committed(step) and state.ready.isdisjoint(state.with_dependents(step)):
            roll_back(run, step, -1, _UNDONE, "redo")  # No work is left to stop.


def hold(run: Run, attempt: Attempt) -> None:
    """Let a stopped step wait for a blame, or else go back to the receiver of an undone effect."""
    state = run.state
    if state.blamed_steps or any(other.phase is Phase.STOPPING for other in run.attempts.values()):
        attempt.phase = Phase.BLAME
        return
    receivers = (
        redone for redone in state.steps_to_redo() if attempt.step in state.with_dependents(redone)
    )
    attempt.redone = next(receivers, -1)
    if attempt.redone < 0:  # The commit of an earlier step is being checked.
        attempt.phase = Phase.BLAME
    elif stopping.stop(run, attempt, attempt.redone):
        roll_back(run, attempt.redone, -1, _UNDONE, "redo")


def started_effects(state: RunState, step: int, child: str = "") -> dict[bytes, Effect]:
    """Return the effects and child runs with effects of a step and its dependents.

    If one `child` is blamed, it asks about its own effects, and its siblings keep their results.
    If that child is a checked node, the effects of the nodes before it do not count either.
    A dependent that is not ready may have acted before a fork or an earlier rollback.
    """
    is_node = bool(child) and state.find_node(step, child) is not None
    earlier = state.list_ids_before_node(step, child) if is_node else set()
    return {
        key: effect
        for key, effect in (state.started_children | state.effects).items()
        if effect.step is not None
        and (effect.step == step or state.plan.depends_on(effect.step, step))
        and effect.has_acted
        and key not in earlier
        and not (child and not is_node and effect.is_child and effect.step == step)
    }


def roll_back(
    run: Run,
    step: int,
    accuser: int,
    finding: Finding,
    then: Literal["retry", "revise", "redo", "replace"] | Payload,
) -> None:
    """Remove the commits of a step and its dependents. See `RolledBack` for the arguments.

    If `then` is the step's output, that output goes to a human with the finding.
    """
    state = run.state
    verdict = finding.verdict
    # To test a repeated output again, the later steps would act on it again.
    has_acted = any(effect.step != step for effect in started_effects(state, step).values())
    run.reopen_steps_awaiting_blame()
    for dependent in state.with_dependents(step):
        if dependent in run.attempts:
            run.abandon(run.attempts[dependent])
    run.persist(
        RolledBack(
            suspect=step,
            accuser=accuser,
            removed=state.dependents(step),
            certificate=verification.certify(run, step, state.output_digest(step), verdict),
            hint=finding.hint,
            at=run.now,
            then="review" if isinstance(then, Payload) else then,
            child=finding.child,
            recheck="never" if has_acted else finding.recheck,
        )
    )
    if isinstance(then, Payload):
        attempt = run.open(step)
        attempt.payload = then
        verification.pass_to_human(run, attempt, verdict)


def recall(state: RunState, finding: Finding, output: Payload | None, now: float) -> list[Record]:
    """Apply and return the records that send the last step of a child run back for its parent.

    `output` is that step's output if the finding is a blame, and None if it is only a hint.
    """
    run = Run(state, listening=False)
    last = state.plan.size - 1
    run.now = now
    effects = list(started_effects(state, last).values())
    if effects:
        finding = replace(finding, reasoning=f"{finding.text} {_warning(effects)}")
    if output is None:
        roll_back(run, last, -1, finding, "revise")
    else:
        roll_back(
            run, last, -1, finding, output if effects or not may_run_again(state, last) else "retry"
        )
    # The run's first owner decides whether it may wait.
    return [record for record in run._decided if isinstance(record, RolledBack | OutputProposed)]


def _warning(effects: list[Effect]) -> str:
    names = [
        f"the effects of the child run {effect.name}" if effect.is_child else effect.name
        for effect in effects
    ]
    if (more := len(names) - _MAX_LISTED_EFFECTS) > 0:
        names[_MAX_LISTED_EFFECTS:] = [f"and {more} more"]
    return f"A rollback does not undo the effects that have started: {'; '.join(names)}."


def _question_id(state: RunState, step: int, finding: Finding) -> bytes:
    """Return the id of the question before a rollback. It covers only the present effects."""
    effects = started_effects(state, step, finding.child)
    return digest_of_parts(str(finding.position).encode(), *sorted(effects))


def _reason(state: RunState, step: int, finding: Finding) -> str:
    blamed = "/".join(filter(None, [state.plan.name(step), finding.child]))
    if state.replaces_commit(step):
        return f"The steps after {blamed!r} are to run again, because {finding.text}"
    if finding.is_human:
        return f"Step {blamed!r} is to run again, because {finding.text}"
    return f"A check blames step {blamed!r}: {finding.text}"


def _ask(run: Run, attempt: Attempt, key: bytes, question: Question) -> None:
    if run.policies.on_undecided == "fail":
        why = (
            f"{question.text} on_undecided='fail' does not allow waiting for a human. To go back, "
            "fork the run at the blamed step."
        )
        run.fail(attempt.step, "OutputUndecided", why, verifier="")
        return
    if not run.state.step_progress(attempt.step).questions:
        run.persist(
            CallRecorded(
                step=attempt.step,
                lineage=attempt.rollback_count,
                attempt=attempt.number,
                id=key,
                kind="question",
                stage="began",
                name="rollback",
                arguments=b"",
                output=None,
                error=None,
                verifier="",
                seconds=0.0,
                cost=FREE,
                at=run.now,
                question=question,
            )
        )
    calls.await_answers(run, attempt)
    attempt.phase = Phase.BLAME
