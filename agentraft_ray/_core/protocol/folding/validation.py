"""The checks that reject an invalid record, such as a commit without a matching verdict."""

from agentraft_ray._core.protocol.data.plan import StepSpec
from agentraft_ray._core.protocol.data.values import Certificate, Payload
from agentraft_ray._core.protocol.state.reviews import is_overruled
from agentraft_ray._core.protocol.state.run_state import EMPTY_HISTORY, RunState
from agentraft_ray._util.identity import digest
from agentraft_ray.errors import LogCorrupted


def reject_record(state: RunState, why: str) -> None:
    """Raise `LogCorrupted` for the record that is being applied."""
    raise LogCorrupted(
        f"run {state.run_id}: log record {state.index} is invalid: {why}. Audit the log before "
        "resuming the run.",
        run_id=state.run_id,
        index=state.index,
    )


def check_attempt(state: RunState, step: int, rollback_count: int, attempt: int) -> None:
    """Check that a record belongs to the open attempt of a ready step."""
    if step not in state.ready:
        reject_record(state, f"step {step} is not ready to run")
    _check_number(state, step, rollback_count, attempt)


def _check_number(state: RunState, step: int, rollback_count: int, attempt: int) -> None:
    if rollback_count == attempt and state.is_copied():
        _drop_rollbacks_before_release(state, step, rollback_count)
    history = state.histories.get(step, EMPTY_HISTORY)
    if history.rollback_count != rollback_count or history.attempt != attempt:
        reject_record(
            state,
            f"step {step}: lineage {rollback_count} attempt {attempt} is closed; "
            f"the open attempt is {history.rollback_count}/{history.attempt}",
        )


def _drop_rollbacks_before_release(state: RunState, step: int, rollback_count: int) -> None:
    """Give a step that has never started the `rollback_count` of its first copied record.

    A fork has its whole plan from the start. It thus counts rollbacks for a step that a later
    release has added to the origin only afterwards.
    """
    history = state.history(step)
    is_unstarted = (
        history.attempt == history.rollback_count
        and not history.attempts_ended
        and step not in state.progress
    )
    if is_unstarted and rollback_count < history.rollback_count:
        history.rollback_count = history.attempt = history.first_attempt = rollback_count


def check_subject(state: RunState, certificate: Certificate, output: bytes) -> None:
    """Check that a verdict's step is ready to run and that the verdict covers `output`."""
    if certificate.step not in state.ready:
        reject_record(state, f"step {certificate.step} is not ready to run")
    check_binding(state, certificate, output)


def check_binding(state: RunState, certificate: Certificate, output: bytes) -> None:
    """Check that a recorded verdict matches the output, attempt, inputs, policy and trace."""
    step = certificate.step
    _check_number(state, step, certificate.lineage, certificate.attempt)
    if (
        certificate.run != state.original_id
        and not state.is_copied()
        and not _is_proposed(state, certificate)
    ):
        reject_record(state, f"the verdict belongs to run {certificate.run}")
    if certificate.output != output:
        reject_record(state, "the verdict covers a different output")
    parents, inputs, goal, policy = state.verdict_binding(step)
    if certificate.parents != parents or certificate.inputs != inputs:
        reject_record(state, "the verdict's inputs do not match the parents' current commits")
    # The remaining checks were made when the verdict was first recorded. Since then, a release
    # can have changed the plan, an effect can have finished, and a fork can have omitted calls.
    if state.is_copied() or _is_proposed(state, certificate):
        return
    if certificate.goal != goal or certificate.policy != policy:
        reject_record(state, "the verdict's goal or policy does not match the plan")
    if certificate.trace != state.trace_of(step, certificate.sample).digest:
        reject_record(state, "the verdict's trace does not match the calls in the log")


def check_vote(state: RunState, certificate: Certificate) -> None:
    """Check that the output of a voting step has won its stage or was picked by a reviewer."""
    step = certificate.step
    is_known = state.is_copied() or _is_proposed(state, certificate)
    is_known = is_known or step in state.checks
    is_known = is_known or (certificate.tally is None and step in state.decisions.chosen)
    if certificate.is_disagreement or not (
        is_known
        or (
            certificate.tally == state.tally(step, certificate.output)
            and (certificate.tally is not None or not state.plan.step(step).voters)
        )
    ):
        reject_record(
            state, f"step {state.plan.name(step)!r} is committed without winning its vote"
        )


def check_approval(state: RunState, certificate: Certificate, spec: StepSpec) -> None:
    """Check that a human approved the commit if the verdict or the step requires it."""
    step = certificate.step
    approved = state.step_progress(step).approved == certificate.output
    if certificate.kind != "pass" and not (
        (approved and _is_proposed(state, certificate)) or is_overruled(state, certificate)
    ):
        reject_record(
            state, f"step {state.plan.name(step)!r} is committed without a passing verdict"
        )
    if (state.needs_approval(certificate) and not approved) or (
        spec.approve_before
        and not state.step_progress(step).is_recalled
        and (step, certificate.lineage) not in state.approved_to_run
        # A human's value needs no start.
        and not state.decisions.is_entered(step, certificate.output)
    ):
        reject_record(
            state, f"step {state.plan.name(step)!r} is committed without the required approval"
        )


def _is_proposed(state: RunState, certificate: Certificate) -> bool:
    """Return True if the verdict belongs to an output that is waiting for approval."""
    proposal = state.step_progress(certificate.step).proposal
    return proposal is not None and proposal.certificate == certificate


def check_payload(state: RunState, payload: Payload, expected: bytes) -> None:
    """Check that a payload has the expected digest, and that its bytes match it."""
    # `create_payload` has just hashed `hashed_payload`, so those bytes are not hashed again.
    if (
        payload is not state.hashed_payload
        and payload.data is not None
        and digest(payload.data) != payload.digest
    ):
        reject_record(state, "the output's bytes do not match their digest")
    if payload.digest != expected:
        reject_record(state, "the output's bytes do not match their digest")
