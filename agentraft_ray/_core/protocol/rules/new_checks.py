"""Rules for a stored output whose step has new verifiers.

A fork copies the work of its origin, and ends with a `CheckRequested` for each such output. The
step is then ready again, but keeps its commit, and its dependents keep theirs. Committing the same
output ends the check. Every other outcome is a blame, which `blame` resolves.

Budgets, outages, the inbox and recovery thus work as for any verdict. A certificate lists the ids
and scores of its checks, so only the missing checks run.
"""

from dataclasses import replace

import msgspec

from agentraft_ray._core.protocol.data.records import CheckRequested, CommitBlamed, Recheck
from agentraft_ray._core.protocol.data.values import BLAME, HUMAN, Remarks
from agentraft_ray._core.protocol.rules.attempt import Attempt
from agentraft_ray._core.protocol.rules.run import Run
from agentraft_ray._core.protocol.state.blame_targets import BlameTarget
from agentraft_ray._core.protocol.state.blames import blame_check_name, may_run_again
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.verdicts import with_findings
from agentraft_ray.taxonomy import ErrorType, VerdictKind, VerificationResult, score_of


def is_settled(state: RunState, step: int, output: bytes) -> bool:
    """Return True if the output is the step's commit, and no reviewer's value waits to apply."""
    return state.repeats_commit(step, output) and not any(
        (last.kind, last.about, last.is_settled) == ("accept", "output", False)
        for last in state.decisions.of(step)[-1:]
    )


def with_standing(request: CheckRequested, new: VerificationResult) -> VerificationResult:
    """Return the verdict of the new verifiers, combined with the earlier verdicts that stand."""
    earlier = request.certificate
    if earlier is None or new.kind is VerdictKind.FAULT:
        return new
    # A score belongs to an identity, with which the id of a member starts.
    standing = {key.partition(".")[0] for key in (*request.passed, *request.undecided)}
    scores = {name: score for name, score in earlier.member_scores if name in standing}
    score = max([score_of(new), *scores.values()])
    members = (*scores.items(), *new.member_scores)
    if request.undecided:
        remarks = earlier.remarks or Remarks()
        finding = VerificationResult(
            passed=False,
            kind=VerdictKind(earlier.kind),
            error_type=ErrorType(earlier.error_type),
            confidence=earlier.confidence,
            hint=remarks.hint,
            reasoning=remarks.reasoning,
            evidence=remarks.evidence,
            verifier=earlier.verifier,
            findings=earlier.findings,
            score=earlier.score,
            is_retryable=earlier.is_retryable,
        )
        new = replace(with_findings(finding, new), cost=new.cost)
    return replace(new, score=max(score, score_of(new)), member_scores=members)


def needs_review(
    state: RunState, step: int, verdict: VerificationResult, target: BlameTarget
) -> bool:
    """Return True if a stored output that has not passed goes to a human, instead of a retry."""
    check = state.checks[step]
    if verdict.kind is not VerdictKind.REJECT or state.on_reject == "review":
        return True
    if check.is_kept or check.request.undecided or step in state.decisions.chosen:
        return True
    if not verdict.is_retryable and state.escalation(step) is None:
        return True
    if not check.request.is_committed:
        return not target.is_due and state.is_last_attempt(step)
    if target.step >= 0:
        return not (target.is_due and may_run_again(state, target.step, target.child))
    if state.plan.children(step) and not state.plan.policies.rollback_on_failure:
        return True
    return not may_run_again(state, step)


def blame(
    run: Run,
    attempt: Attempt,
    verdict: VerificationResult,
    target: BlameTarget,
    *,
    recheck: Recheck = "never",
    decision: str = "",
) -> None:
    """Blame the step's commit, or the verdict's target. The next attempt resolves the blame."""
    step = attempt.step
    run.abandon(attempt)
    run.persist(
        CommitBlamed(
            accuser=step,
            suspect=target.step if target.is_due else step,
            check=verdict.verifier
            if decision
            else blame_check_name(run.state, step, verdict.verifier),
            error_type=verdict.error_type.value,
            hint=verdict.hint or "",
            reasoning=verdict.reasoning,
            at=run.now,
            child=target.child,
            recheck=recheck,
            decision=decision,
            score=score_of(verdict),
            is_retryable=verdict.is_retryable,
        )
    )


def blame_for_replacement(run: Run, attempt: Attempt, output: bytes) -> None:
    """Blame the step's commit, because another output has been proposed in its place."""
    step = attempt.step
    record = CommitBlamed(
        accuser=step,
        suspect=step,
        check=f"{BLAME}a new check",
        error_type=ErrorType.GOAL_DRIFT.value,
        hint="",
        reasoning="it has returned another output after a new check",
        at=run.now,
    )
    if chosen := run.state.decisions.choice(step, output):
        reasoning = f"{chosen.by or 'a reviewer'} has corrected its output"
        record = msgspec.structs.replace(
            record, check=HUMAN + chosen.by, reasoning=reasoning, decision=chosen.id
        )
    run.abandon(attempt)
    run.persist(record)
