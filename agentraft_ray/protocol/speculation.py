"""Speculation: a worker continues with the steps after its own, on outputs that no verifier has judged yet.

Outputs that are then judged good are committed in order, each step as if it had run alone. The first one that is not discards all that was
built on it. The plan says which steps may do this. Until the steps before it are committed, a speculative step is a `Speculation` of the
open attempt, and the log has nothing of it but what a budget reserves.
"""

from __future__ import annotations

from agentraft_ray.identity import digest
from agentraft_ray.protocol import budget
from agentraft_ray.protocol.attempt import Attempt, Speculation, leader
from agentraft_ray.protocol.messages import AcquirePermit, SpeculationReturned, StepSamples, VerdictReturned
from agentraft_ray.protocol.records import Payload
from agentraft_ray.protocol.run import Run

__all__ = ["extend", "note_verdicts", "outputs", "ran_alone", "reserve", "take_outputs"]


def extend(run: Run, attempt: Attempt) -> bool:
    """Let further steps speculate after this attempt. True: the breaker was asked about one, and its answer comes first."""
    while (step := _next(run, attempt)) is not None:
        attempt.speculation.append(Speculation(step))
        if run.policies.breaker:
            run.command(AcquirePermit(run.open_call(attempt), run.plan.scope(step), run.attempt_id(step, 0, 0)))
            return True
    return False


def _next(run: Run, attempt: Attempt) -> int | None:
    """The next step that may speculate after this attempt, if any."""
    # An attempt that has lost a worker runs alone.
    if attempt.losses or attempt.away_since or len(attempt.speculation) >= run.policies.max_speculate:
        return None
    step = run.plan.follower(attempt.speculation[-1].step if attempt.speculation else attempt.step)
    if step is None or step in run.state.histories:  # a step that has failed gets the reason as a hint, which takes a separate attempt
        return None
    if attempt.spec.timeout_s is not None and run.plan.step(step).timeout_s is None:
        return None
    return step


def reserve(run: Run, attempt: Attempt) -> None:
    """Reserve what the speculative steps may cost. Those that the budget does not allow are discarded."""
    for count, one in enumerate(attempt.speculation):
        if budget.reserve(run, one.step, 0, 0, 0, run.plan.step(one.step).ahead_by or 1) is not None:
            run.discard_speculation(attempt, count)
            break
        one.is_sent = one.is_cost_pending = True


def take_outputs(run: Run, attempt: Attempt, event: SpeculationReturned) -> None:
    """Accept the outputs of speculative steps, as far as each was made from the chosen one before it."""
    first, rest = event.steps[0], event.steps[1:]
    for one in attempt.speculation:
        one.is_cost_pending = False
    for one, outcome in zip(attempt.speculation, rest, strict=False):
        one.cost = outcome.cost
    winner = _winner(attempt.spec.ahead_by, first)
    run.discard_speculation(attempt, 0 if winner is None else _keep(run, attempt.speculation, rest, digest(winner)))


def _keep(run: Run, speculation: list[Speculation], made: tuple[StepSamples, ...], basis: bytes) -> int:
    """Keep each output that was made from the one before it, and return how many. `basis` = digest of the attempt's own output."""
    kept = 0
    for one, outcome in zip(speculation, made, strict=False):
        winner = _winner(run.plan.step(one.step).ahead_by, outcome)
        if winner is None or outcome.basis != basis:
            break
        basis = digest(winner)
        one.payload = Payload(basis, len(winner), winner)
        kept += 1
    return kept


def _winner(ahead_by: int, made: StepSamples) -> bytes | None:
    """The output of a step: its only answer, or the one that won the vote."""
    answer, lead = leader(dict(made.answers))
    return answer if lead >= max(1, ahead_by) else None


def ran_alone(run: Run, attempt: Attempt) -> None:
    """The worker has run nothing but the attempt itself."""
    for one in attempt.speculation:
        one.is_cost_pending = False
    run.discard_speculation(attempt)


def outputs(attempt: Attempt) -> tuple[Payload, ...]:
    """The speculative outputs, for a verifier that is asked about the attempt's own; none where it has judged them before."""
    if attempt.speculation[0].verdict is not None:
        return ()
    for one in attempt.speculation:
        one.is_cost_pending = True
    return tuple([one.payload for one in attempt.speculation if one.payload is not None])


def note_verdicts(attempt: Attempt, event: VerdictReturned) -> None:
    """Keep the verdicts about speculative outputs until the commits before them are in the log. One that the budget did not allow beside
    all the others is requested again when its turn comes."""
    for one in attempt.speculation:
        one.is_cost_pending = False
    for one, verdict in zip(attempt.speculation, event.speculative, strict=False):
        if verdict.result is not None and verdict.result.short_of:
            one.cost = one.cost + verdict.cost
        else:
            one.verdict = verdict
