"""What a run's state says about outputs that were blamed, or may be blamed."""

from agentraft_ray._core.protocol.data.messages import Finding
from agentraft_ray._core.protocol.data.values import BLAME
from agentraft_ray._core.protocol.state.effect_sources import led_to_undone_effect
from agentraft_ray._core.protocol.state.history import BlamedOutput
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray.taxonomy import ErrorType

_LED_TO_UNDONE_EFFECT = Finding(
    f"{BLAME}an undone effect",
    ErrorType.CONTRADICTION.value,
    hint="An action that was based on this output had to be reversed. Check the output again.",
    reasoning="The step has repeated an output. Accepting it may repeat an undone effect.",
)


def blame_check_name(state: RunState, accuser: int, verifier: str) -> str:
    """Return the `Finding.check` of a step's verifier."""
    return f"{BLAME}{state.plan.name(accuser)} ({verifier})"


def _blamed_before(state: RunState, step: int, output: bytes) -> BlamedOutput | None:
    """Return the earlier blame of an output that no human has chosen since."""
    blamed = state.history(step).blamed
    if not blamed or state.decisions.choice(step, output):
        return None
    return blamed.get((state.context_digest(step), output))


def find_earlier_blame(
    state: RunState, step: int, output: bytes, sample: int = 0
) -> Finding | None:
    """Return the finding on a repeated, blamed output, unless it must be tested again."""
    if led_to_undone_effect(state, step, output):
        return _LED_TO_UNDONE_EFFECT
    blamed = _blamed_before(state, step, output)
    if blamed is None or blamed.finding.recheck == "always":
        return None
    is_same = blamed.evidence == state.trace_of(step, sample).evidence
    return blamed.finding if is_same or blamed.finding.recheck == "never" else None


def repeats_blamed_output(state: RunState, step: int) -> bool:
    """Return True if a step has committed a blamed output again, with the same evidence."""
    blamed = _blamed_before(state, step, state.output_digest(step))
    return blamed is not None and blamed.evidence == state.trace_of(step).evidence


def awaits_recheck(state: RunState, step: int) -> bool:
    """Return True if a step would use a blamed output before its accuser has tested it again.

    Only the accusers and the steps that they need may run until then.
    """
    if not state.rollbacks or state.plan.is_chain:
        return False
    accusers = {
        other: blamed.accuser
        for other in filter(state.is_committed, state.histories)
        if (blamed := _blamed_before(state, other, state.output_digest(other)))
        and blamed.accuser >= 0
        and not state.is_committed(blamed.accuser)
    }
    is_needed = any(
        step == accuser or state.plan.depends_on(accuser, step) for accuser in accusers.values()
    )
    return not is_needed and any(state.plan.depends_on(step, other) for other in accusers)


def has_kept(state: RunState, step: int, child: str, check: str) -> bool:
    """Return True if a human has kept the output of a step or its child against a check.

    That check cannot blame the output again.
    """
    accusation = accusation_key(state, step, child, check)
    history = state.history(step)
    if accusation in history.accusations:
        return True
    if child and accusation in history.open_accusations:
        return state.children_of(step)[child].is_reviewed
    return state.is_committed(step) and any(
        (
            decision.kind,
            decision.overruled_blame,
            decision.output.digest,
            (decision.name, decision.inputs),
        )
        == ("accept", check, state.output_digest(step), state.subject(step))
        for decision in state.decisions.of(step)
    )


def accusation_key(state: RunState, step: int, child: str, check: str) -> tuple[str, bytes]:
    """Return the key under which a check's blame of the present output is remembered."""
    output = state.children_of(step)[child].result if child else state.output_digest(step)
    return check, digest_of_parts(state.context_digest(step), child.encode(), output)


def may_run_again(state: RunState, step: int, child: str = "") -> bool:
    """Return True if a committed step has a retry left and no human's value.

    A blamed child run uses its own retries instead of the step's. An output that is blamed for
    a second time goes to a human, unless other voters follow.
    """
    if step in state.decisions.chosen or state.rollbacks >= state.plan.policies.max_rollbacks:
        return False
    if not child and repeats_blamed_output(state, step) and not state.plan.step(step).voters:
        return False
    return bool(child) or not state.is_last_attempt(step)


def may_blame_own_child(state: RunState, step: int, child: str) -> bool:
    """Return True if a step's own child run can run again, and the step has a blame left.

    A blamed child uses its own retries, but those are renewed whenever its task changes.
    """
    if state.children_of(step)[child].outer:  # The effect around the child never runs again.
        return False
    history = state.history(step)
    return not history.child_blames or history.child_blames < history.max_child_blames
