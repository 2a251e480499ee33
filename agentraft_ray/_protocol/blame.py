"""Rules for blame: going back to the earlier step that a rejection names as its cause.

`verification.reject` records the blame, and the accuser's next attempt begins with `resolve`. See
docs/concepts/index.md for the table of cases.
"""

from __future__ import annotations

from typing import Literal

from msgspec.structs import replace

from agentraft_ray._protocol import calls, verification
from agentraft_ray._protocol.attempt import Attempt, Phase
from agentraft_ray._protocol.messages import CommitRead, Finding, ReadCommit
from agentraft_ray._protocol.records import (
    CallRecorded,
    OutputProposed,
    Payload,
    Question,
    Record,
    RolledBack,
)
from agentraft_ray._protocol.run import Run
from agentraft_ray._protocol.state import Effect, RunState
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray.taxonomy import FREE

__all__ = [
    "commit_read",
    "is_held",
    "may_run_again",
    "recall",
    "resolve",
    "roll_back",
    "started_effects",
]

_MAX_LISTED_EFFECTS = 50


def resolve(run: Run, attempt: Attempt, output: Payload | None = None) -> None:
    """Roll back the step that `attempt` blames, or first ask a human because of its effects.

    `output` is the blamed output, which is read only if a human must see it.
    """
    state, progress = run.state, run.state.of(attempt.step)
    assert progress.blame is not None
    step, finding = progress.blame
    effects = started_effects(state, step, finding.child)
    # An answer covers only the effects that its question has listed.
    key = digest_of_parts(str(finding.position).encode(), *sorted(effects))
    if effects and (progress.journal is None or key not in progress.journal.answers):
        _ask(run, attempt, key, _question(state, step, finding, list(effects.values())))
    elif output is None and not may_run_again(state, step, finding.child):
        attempt.phase = Phase.READING
        run.command(ReadCommit(run.open_call(attempt), step, state.position(step)))
    else:
        roll_back(run, step, attempt.step, finding, output or "retry")


def commit_read(run: Run, attempt: Attempt, event: CommitRead) -> None:
    run.close_call(attempt, event.call.number)
    resolve(run, attempt, event.output)


def may_run_again(state: RunState, step: int, child: str = "") -> bool:
    """Return True if a committed step has a retry left and no human's value.

    A blamed child run uses its own retries instead of the step's. An output that is blamed for a
    second time goes to a human, unless other voters follow.
    """
    if step in state.decisions.chosen or state.rollbacks >= state.plan.policies.max_rollbacks:
        return False
    if not child and state.repeats_blamed_output(step) and not state.plan.step(step).voters:
        return False
    return bool(child) or not state.is_last_attempt(step)


def started_effects(state: RunState, step: int, child: str = "") -> dict[bytes, Effect]:
    """Return the effects of a step and its dependents, and their child runs with effects.

    If one `child` is blamed, it asks about its own effects, and its siblings keep their results.
    """
    steps = set(state.cone(step))
    return {
        key: effect
        for key, effect in (state.started_children | state.effects).items()
        if effect.step in steps
        and effect.has_acted
        and not (child and effect.is_child and effect.step == step)
    }


def is_held(state: RunState, step: int) -> bool:
    """Return True if a ready step must not start, because one of its inputs may be rolled back."""
    return any(
        it.blame and state.plan.depends_on(step, it.blame[0]) for it in state.progress.values()
    )


def roll_back(
    run: Run, step: int, accuser: int, finding: Finding, then: Literal["retry", "revise"] | Payload
) -> None:
    """Remove the commits of a step and its dependents. See `RolledBack` for the arguments.

    If `then` is the step's output, that output goes to a human with the finding.
    """
    state, verdict = run.state, finding.verdict
    # To test a repeated output again, the later steps would act on it again.
    has_acted = any(it.step != step for it in started_effects(state, step).values())
    run.release_held_steps()
    for dependent in state.cone(step):
        if dependent in run.attempts:
            run.abandon(run.attempts[dependent])
    run.persist(
        RolledBack(
            suspect=step,
            accuser=accuser,
            removed=state.dependents(step),
            certificate=verification.certify(run, step, state.output_digest(step), verdict),
            hint=finding.hint,
            cost=FREE,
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
    run, last = Run(state, listening=False), state.plan.size - 1
    run.now, effects = now, list(started_effects(state, last).values())
    if effects:
        finding = replace(finding, reasoning=f"{finding.text} {_warning(effects)}")
    if output is None:
        roll_back(run, last, -1, finding, "revise")
    else:
        roll_back(
            run, last, -1, finding, output if effects or not may_run_again(state, last) else "retry"
        )
    # The run's first owner decides whether it may wait.
    return [it for it in run._decided if isinstance(it, RolledBack | OutputProposed)]


def _warning(effects: list[Effect]) -> str:
    names = [
        f"the effects of the child run {it.name}" if it.is_child else it.name for it in effects
    ]
    if (more := len(names) - _MAX_LISTED_EFFECTS) > 0:
        names[_MAX_LISTED_EFFECTS:] = [f"and {more} more"]
    return f"A rollback does not undo the effects that have started: {'; '.join(names)}."


def _question(state: RunState, step: int, finding: Finding, effects: list[Effect]) -> Question:
    blamed = "/".join(filter(None, [state.plan.name(step), finding.child]))
    text = (
        f"A check blames step {blamed!r}: {finding.text}\n"
        f"{_warning(effects)}\n"
        "Roll back this step and the steps that depend on it?"
    )
    return Question(text, ("yes", "no"))


def _ask(run: Run, attempt: Attempt, key: bytes, question: Question) -> None:
    if run.policies.on_undecided == "fail":
        why = (
            f"{question.text} on_undecided='fail' does not allow waiting for a human. To go back, "
            "fork the run at the blamed step."
        )
        run.fail(attempt.step, "OutputUndecided", why, verifier="")
        return
    if not run.state.of(attempt.step).questions:
        run.persist(
            CallRecorded(
                step=attempt.step,
                lineage=attempt.lineage,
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
