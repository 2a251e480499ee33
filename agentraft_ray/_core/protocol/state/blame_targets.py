"""The step or child run that a verdict's `blame` names.

A step can blame only a step that it depends on. If its verifier names any other step, that is a
fault of the verifier. If its own code does, the step fails.
"""

from itertools import islice
from typing import NamedTuple

from agentraft_ray._core.protocol.state.blames import (
    blame_check_name,
    has_kept,
    may_blame_own_child,
)
from agentraft_ray._core.protocol.state.nodes import find_latest_visit, node_name
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.taxonomy import VerdictKind, VerificationResult

_MAX_LISTED_NAMES = 20


class BlameTarget(NamedTuple):
    """The meaning of a verdict's `blame`.

    Attributes:
        step: The blamed step, or -1 if the verdict is only about its own output.
        child: The name of the blamed child run of that step, or "".
        is_due: Whether the run must go back to the target.
        obstacle: The reason why a human must see the accuser's output instead, or "".
        is_outside: Whether a checked node blames another node, which only its parent can find.
        problem: The reason why the name is invalid, or "".
    """

    step: int = -1
    child: str = ""
    is_due: bool = False
    obstacle: str = ""
    is_outside: bool = False
    problem: str = ""


def resolve_blame(state: RunState, accuser: int, verdict: VerificationResult) -> BlameTarget:
    """Resolve the blame in a verdict on the output of the step `accuser`."""
    plan = state.plan
    name = verdict.blame
    if name is None or verdict.kind not in (VerdictKind.REJECT, VerdictKind.ABSTAIN):
        return BlameTarget()
    goes_back = verdict.kind is VerdictKind.REJECT and plan.policies.rollback_on_failure
    if state.task.node and name != plan.name(accuser):
        return BlameTarget(accuser, is_due=goes_back, is_outside=True)
    # In a repeated block, a name without a number means the step's latest repeat.
    steps = [accuser, *islice(plan.ancestors(accuser), plan.width - 1)]
    nearest = {plan.step(step).name: step for step in steps}
    end = len(name)  # The name of a step may contain slashes too.
    while end > 0 and name[:end] not in nearest and plan.index_of(name[:end]) is None:
        end = name.rfind("/", 0, end)
    step = nearest.get(name[:end], plan.index_of(name[:end])) if end > 0 else None
    if step is None or not (step == accuser or plan.depends_on(accuser, step)):
        earlier = islice(plan.ancestors(accuser), _MAX_LISTED_NAMES + 1)
        return _invalid(name, "an earlier step", [*map(plan.name, earlier)])
    if child := name[end + 1 :]:
        children = state.children_of(step)
        visits = [visit.name for visit in state.current_visits() if visit.step == step]
        child = find_latest_visit(child, visits) or child
        if child not in children:
            names = dict.fromkeys(
                node_name(child) if child in visits else child for child in children
            )
            kind = "a checked node" if visits else "exactly one child run"
            return _invalid(name, kind, [f"{name[:end]}/{inner_name}" for inner_name in names])
    if step == accuser and not child:
        return BlameTarget()
    if not goes_back:
        return BlameTarget(step, child)
    obstacle = find_obstacle(state, accuser, verdict.verifier, step, child)
    return BlameTarget(step, child, is_due=not obstacle, obstacle=obstacle)


def find_obstacle(state: RunState, accuser: int, verifier: str, step: int, child: str) -> str:
    """Return the reason why a verifier cannot send the run back to a step or child run, or ""."""
    if has_kept(state, step, child, blame_check_name(state, accuser, verifier)):
        return "was kept"
    if step == accuser and not may_blame_own_child(state, step, child):
        return "cannot be produced again"
    return ""


def _invalid(name: str, kind: str, names: list[str]) -> BlameTarget:
    listed = ", ".join(names[:_MAX_LISTED_NAMES])
    if len(names) > _MAX_LISTED_NAMES:
        listed += ", ..."
    return BlameTarget(
        problem=f"blame must name {kind}, got {name!r:.100}. Valid names: {listed or 'none'}."
    )
