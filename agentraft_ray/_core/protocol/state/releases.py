"""The rules for which release of a pipeline may continue a run.

A run may gain or change things, but never loses what it was submitted with.

A plan is compared with the submitted plan instead of the latest one, so that a release can be
undone. Batch rows and plans with an error bound need the same fingerprint, because a batch has its
own versions, and a bound holds only for what was measured.

An earlier release follows the same rules. It can take its own runs back until they reach a step
that it lacks, and it never takes a run that was submitted with more. `resume` and `retry` apply
these rules to any pipeline. A server and a repeated submission apply them only to a pipeline with a
name, and otherwise require the same fingerprint.

An open child run follows the same rules. If these rules exclude it, its parent waits with the
reason `outage`, until a release that can continue the child resumes the parent. An unnamed child
pipeline with other step names is another child. A vote that was interrupted keeps its samples of
the old prompt, so it may need a review if the new prompt gives another answer.
"""

from typing import Any, NamedTuple

import msgspec

from agentraft_ray._core.protocol.data.plan import (
    Plan,
    PlanSpec,
    StepSpec,
    identifying_part,
    plan_of,
)
from agentraft_ray._core.protocol.state.reached_steps import find_identity_changes
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import is_batch_run
from agentraft_ray.errors import FingerprintMismatch

_USE_ORIGINAL = "Resume it with the original pipeline, or fork it."
_KEEP_OLD_RELEASE = (
    "Continue the run with a release that has what it was submitted with. To drop a step, check or "
    "judge, give the pipeline a new name, and keep a coordinator of the old one until its runs "
    "have ended."
)
_USE_EARLIER_OWNER = (
    "The run has already reached that step. Continue it with the release that took it there, or "
    "fork it."
)
_GIVE_NAME = "Call resume for this run. A pipeline needs a name to continue its runs automatically."
_MAX_LISTED_CHANGES = 10
# The user-facing names of plan fields. An empty name hides a field that is derived from others.
_OPTIONS = {
    "parents": "after",
    "vote_margin": "vote",
    "max_samples": "vote",
    "voters": "vote",
    "output_schema": "output type",
    "name": "",
    "judges": "",
}
_POLICIES = {
    "base_delay_s": "retry",
    "max_delay_s": "retry",
    "breaker": "failure_threshold",
    "keep_rejected": "",
    "step_verifiers": "",
    "host_times_steps": "where it runs",
}


class ReleaseRefusal(NamedTuple):
    """The differences that keep a plan from continuing a run, and sentences with the remedy."""

    changed: str
    remedy: str

    def as_error(self, run_id: str, path: str = "") -> FingerprintMismatch:
        """Return the error for a run. `path` is the import path that its log has recorded."""
        problem = f"run {run_id}: it was submitted with a different pipeline"
        if path:
            problem = f"Pipeline {path!r} has changed since run {run_id} was created"
        message = f"{problem}: {self.changed}. {self.remedy}"
        return FingerprintMismatch(message, run_id=run_id, changed=self.changed)


def has_fixed_plan(state: RunState, plan: Plan) -> bool:
    """Return True if only equal plans continue a run, because a batch or error bound needs that."""
    return is_batch_run(state.run_id) or bool(state.plan.covered or plan.covered)


def find_refusal(state: RunState, plan: Plan, *, is_requested: bool) -> ReleaseRefusal | None:
    """Return the reason why a plan cannot continue a run, or None if it can.

    Args:
        state: The state of the run.
        plan: The plan of the pipeline that would continue it.
        is_requested: Whether the user has chosen this pipeline for this run. Otherwise, a changed
            pipeline must have a name, because unrelated pipelines can look alike.
    """
    submitted = state.submitted_plan
    if plan is submitted and plan is state.plan:
        return None
    if plan.spec.name != submitted.spec.name or has_fixed_plan(state, plan):
        for known in (submitted, state.plan):
            if not plan.continues(known):
                return ReleaseRefusal(changed_between(known, plan), _USE_ORIGINAL)
        return None
    if losses := plan.find_losses(submitted):
        return ReleaseRefusal(join_changes(losses), _KEEP_OLD_RELEASE)
    if changes := find_identity_changes(state, plan):
        return ReleaseRefusal(join_changes(changes), _USE_EARLIER_OWNER)
    if is_requested or plan.is_release_of(submitted) or plan.is_release_of(state.plan):
        return None
    return ReleaseRefusal(changed_between(submitted, plan), _GIVE_NAME)


def plan_for_claim(state: RunState, plan: Plan) -> PlanSpec | None:
    """Return the `OwnerClaimed.plan` of an owner whose plan has no refusal."""
    if plan is state.plan or has_fixed_plan(state, plan):
        return None
    spec = plan.with_limits(state.plan).spec
    return None if spec == state.plan.spec else spec


def changed_between(stored: Plan, wanted: Plan) -> str:
    """Describe how two plans differ: in their pipelines or, if those match, in their settings."""
    lacking = wanted.lacking_checks(stored)
    if stored.fingerprint != wanted.fingerprint or lacking:
        stored = plan_of(identifying_part(stored.spec))
        wanted = plan_of(identifying_part(wanted.spec))
    old = {step.name: step for step in stored.spec.block}
    new = {step.name: step for step in wanted.spec.block}
    changes = [f"step {name!r} was removed" for name in old if name not in new]
    changes += [f"step {name!r} is new" for name in new if name not in old]
    options = {
        name: _differing_fields(_by_name(stored, old[name]), _by_name(wanted, new[name]), _OPTIONS)
        for name in old
        if name in new
    }
    changes += [
        f"step {name!r} differs ({', '.join(differing)})"
        for name, differing in options.items()
        if differing
    ]
    before = _own_verifiers(stored)
    after = _own_verifiers(wanted)
    changes += [
        f"step {name!r} has a different `verifier`"
        for name in old
        if name in new and before[name] != after[name]
    ]
    changes += [
        f"step {name!r} lacks the `verifier` {', '.join(checks)}"
        for name, checks in lacking.items()
    ]
    policies = _differing_fields(stored.spec.policies, wanted.spec.policies, _POLICIES)
    if policies:
        changes.append(f"the run's policies differ ({', '.join(policies)})")
    if stored.spec.name != wanted.spec.name:
        changes.append(
            f"the pipeline was renamed from {stored.spec.name!r} to {wanted.spec.name!r}"
        )
    if not changes:
        changes.append("the order or length of the pipeline differs")
    return join_changes(changes)


def _own_verifiers(plan: Plan) -> dict[str, str]:
    own = plan.policies.step_verifiers or ("",) * plan.width
    return {step.name: verifier for step, verifier in zip(plan.spec.block, own, strict=True)}


def _by_name(plan: Plan, step: StepSpec) -> dict[str, Any]:
    """Return a step's fields, with its parents given by name instead of by position.

    Unlike positions, names do not change when steps are inserted.
    """
    return msgspec.structs.asdict(step) | {
        "parents": [plan.spec.block[parent].name for parent in step.parents]
    }


def _differing_fields(old: Any, new: Any, names: dict[str, str]) -> list[str]:
    """Return the user-facing names of the fields in which two values differ."""
    before, after = (
        value if isinstance(value, dict) else msgspec.structs.asdict(value) for value in (old, new)
    )
    return sorted(
        {names.get(field, field) for field in before if before[field] != after[field]} - {""}
    )


def join_changes(changes: list[str]) -> str:
    """Join the first descriptions of changes with commas, and count the others."""
    more = len(changes) - _MAX_LISTED_CHANGES
    listed = ", ".join(changes[:_MAX_LISTED_CHANGES])
    return f"{listed}, and {more} more" if more > 0 else listed
