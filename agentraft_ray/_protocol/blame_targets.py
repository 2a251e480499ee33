"""The step or child run that a verdict's `blame` names."""

from __future__ import annotations

from itertools import islice
from typing import NamedTuple

from agentraft_ray._protocol.state import RunState
from agentraft_ray.taxonomy import VerdictKind, VerificationResult

__all__ = ["BlameTarget", "resolve_blame"]

_MAX_LISTED_NAMES = 20


class BlameTarget(NamedTuple):
    """The meaning of a verdict's `blame`.

    Attributes:
        step: The blamed step, or -1 if the verdict is only about its own output.
        child: The name of the blamed child run of that step, or "".
        is_due: Whether the run must go back to the target.
        is_overruled: Whether the output was kept after the same check had blamed it.
        problem: The reason why the name is invalid, or "".
    """

    step: int = -1
    child: str = ""
    is_due: bool = False
    is_overruled: bool = False
    problem: str = ""


def resolve_blame(state: RunState, accuser: int, verdict: VerificationResult) -> BlameTarget:
    """Resolve the blame in a verdict on the output of the step `accuser`."""
    plan = state.plan
    name = verdict.blame
    if name is None or verdict.kind not in (VerdictKind.REJECT, VerdictKind.ABSTAIN):
        return BlameTarget()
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
    if (child := name[end + 1 :]) and child not in (children := state.children_of(step)):
        return _invalid(name, "exactly one child run", [f"{name[:end]}/{it}" for it in children])
    if step == accuser and not child:
        return BlameTarget()
    if verdict.kind is not VerdictKind.REJECT or not plan.policies.rollback_on_failure:
        return BlameTarget(step, child)
    was_kept = state.has_kept(step, child, state.check_name(accuser, verdict.verifier))
    return BlameTarget(step, child, is_due=not was_kept, is_overruled=was_kept)


def _invalid(name: str, kind: str, names: list[str]) -> BlameTarget:
    listed = ", ".join(names[:_MAX_LISTED_NAMES])
    if len(names) > _MAX_LISTED_NAMES:
        listed += ", ..."
    return BlameTarget(
        problem=f"blame must name {kind}, got {name!r:.100}. Valid names: {listed or 'none'}."
    )
