"""The stored outputs that a fork keeps and verifies, because only their verifiers have changed."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from graphlib import TopologicalSorter

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.plan import Plan, identifying_part
from agentraft_ray._core.protocol.data.records import (
    CallsForgotten,
    CheckRequested,
    Record,
    RunReopened,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.values import OnReject
from agentraft_ray._core.protocol.state.run_state import RunState


@dataclass(frozen=True, slots=True)
class KeptOutputs:
    """The outputs that a fork keeps. Steps are given by name.

    Attributes:
        steps: The steps whose committed or waiting outputs are kept.
        checked: The steps among them that have other verifiers, or whose child runs may have.
        replayed: The steps among them that replay their calls, to reach their child runs.
        continued: The further steps that have no output yet, and keep their calls and child runs.
        on_reject: See `RunAdmitted`.
    """

    steps: frozenset[str]
    checked: frozenset[str]
    replayed: frozenset[str]
    continued: frozenset[str]
    on_reject: OnReject

    @property
    def copied(self) -> frozenset[str]:
        """The steps whose records the fork copies."""
        return self.steps | self.continued

    def first_missing(self, plan: Plan) -> str:
        """Return the first step that must run, or the last step if all outputs are kept."""
        names = map(plan.name, _parents_first(plan))
        return next(
            (step_name for step_name in names if step_name not in self.steps),
            plan.name(plan.size - 1),
        )

    def requests(
        self, origin: RunState, records: Sequence[Record], plan: Plan, now: float
    ) -> list[Record]:
        """Return the records that follow the copied log of `origin` in a fork with this plan."""
        found: list[Record] = []
        continued = sorted(plan.require_index(name, origin.run_id) for name in self.continued)
        exhausted = set(map(origin.plan.name, origin.steps_to_restart()))
        if (end := origin.finished) is not None and end.outcome == "failed" and continued:
            # These steps receive what a retry of the origin would give them.
            steps = tuple(step for step in continued if plan.name(step) in exhausted)
            found += end, RunReopened(origin.token.epoch, origin.token.owner, now, steps)
        found += (CallsForgotten(step, (), now, checks_children=True) for step in continued)
        for step in _parents_first(plan):
            name = plan.name(step)
            old = origin.plan.index_of(name)
            if old is None or name not in self.steps:
                continue
            if name in self.checked or not origin.is_committed(old):
                request = _request(origin, records, old, frozenset(plan.checks(step)))
                verdict = request.certificate and replace(request.certificate, step=step)
                replays = name in self.replayed
                found.append(
                    replace(request, step=step, certificate=verdict, replays=replays, at=now)
                )
        return found


def kept_outputs(
    origin: RunState,
    plan: Plan,
    edited: Collection[str],
    parents: Collection[str],
    on_reject: OnReject,
) -> KeptOutputs | None:
    """Return the outputs that a fork keeps, or None if no new verifier concerns the run.

    Args:
        origin: The run to fork.
        plan: The plan of the fork.
        edited: The steps that must run again, although `plan` may show no difference.
        parents: The steps whose child runs may have other verifiers.
        on_reject: See `RunAdmitted`.
    """
    old = origin.plan
    kept = set[str]()
    checked = set[str]()
    replayed = set[str]()
    continued = set[str]()
    with_children = {child.step for child in origin.started_children.values()}
    excluded = {*edited, *_find_redefined_steps(old, plan), *_found_wrong(origin, plan)}
    for step in _parents_first(plan):
        name = plan.name(step)
        spec = plan.step(step)
        index = old.index_of(name)
        inputs = [*map(plan.name, plan.parents(step))]
        if index is None or name in excluded or spec.name in excluded:
            continue
        if inputs != [*map(old.name, old.parents(index))] or not kept.issuperset(inputs):
            continue
        pending = origin.checks.get(index)
        replays = index in with_children and (
            spec.name in parents
            or {*old.policies.checks} != {*plan.policies.checks}
            or not {*plan.policies.checks} <= {*origin.output_checks(index)}
            or (pending is not None and pending.request.replays)
        )
        is_checked = replays or pending or has_other_checks(origin, index, plan, step)
        if not _has_output(origin, index):
            if _can_continue(origin, index) and not (spec.votes or step in plan.covered):
                continued.add(name)
            continue
        if (is_checked and step in plan.covered) or (replays and spec.votes):
            continue
        kept.add(name)
        if is_checked:
            checked.add(name)
        if replays:
            replayed.add(name)
    is_open = continued or not kept.isdisjoint(map(old.name, origin.proposed))
    if not checked and not (is_open and _has_later_check(origin, plan, excluded, parents)):
        return None
    return KeptOutputs(
        frozenset(kept), frozenset(checked), frozenset(replayed), frozenset(continued), on_reject
    )


def _can_continue(origin: RunState, step: int) -> bool:
    """Return True if a step without a usable output has calls to replay, and may still run."""
    progress = origin.step_progress(step)
    blames_other = progress.blame is not None and progress.blame[0] != step
    return bool(progress.journal) and not (progress.proposal or progress.unfilled or blames_other)


def has_other_checks(origin: RunState, index: int, plan: Plan, step: int) -> bool:
    """Return True if the plan or the latest verdict of a step of `origin` has other checks."""
    wanted = plan.checks(step)
    return wanted != origin.plan.checks(index) or wanted != origin.output_checks(index)


def _has_later_check(
    origin: RunState, plan: Plan, edited: Collection[str], parents: Collection[str]
) -> bool:
    """Return True if only the verifiers have changed of a step that has no commit yet."""
    for step in range(plan.size):
        index = origin.plan.index_of(plan.name(step))
        name = plan.step(step).name
        if index is None or name in edited or origin.has_commit(index):
            continue
        if name in parents or has_other_checks(origin, index, plan, step):
            return True
    return False


def _parents_first(plan: Plan) -> Sequence[int]:
    """Return all steps in an order in which they can run. They may be declared in any order."""
    steps = range(plan.size)
    if plan.is_chain:
        return steps
    return [*TopologicalSorter({step: plan.parents(step) for step in steps}).static_order()]


def _find_redefined_steps(old: Plan, new: Plan) -> set[str]:
    """Return the steps that two plans describe differently, apart from edges and verifiers."""
    before, after = (
        {step.name: replace(step, parents=()) for step in identifying_part(plan.spec).block}
        for plan in (old, new)
    )
    keys = {step.name: step.output_keys for step in new.spec.block}
    return {name for name, step in after.items() if step != before.get(name)} | {
        step.name for step in old.spec.block if step.had_other_keys(keys.get(step.name, ""))
    }


def _found_wrong(origin: RunState, plan: Plan) -> set[str]:
    """Return the steps that must run again, because of a human's decision.

    An output that an auditor has labelled keeps its label, unless new work could depend on it.
    """

    def may_run(step: int) -> bool:
        index = origin.plan.index_of(plan.name(step))
        if index is None or not origin.is_committed(index):
            return True
        return has_other_checks(origin, index, plan, step)

    names = set(map(origin.plan.name, origin.steps_to_redo()))
    for decision in origin.objections():
        step = plan.index_of(decision.name)
        if step is None or decision.about != "label" or any(map(may_run, plan.descendants(step))):
            names.add(decision.name)
    return names


def _has_output(state: RunState, step: int) -> bool:
    """Return True if a step has a commit, or a single waiting output that nobody has rejected."""
    proposal = state.step_progress(step).proposal
    if proposal is None or state.has_commit(step):
        return state.has_commit(step)
    if state.step_progress(step).blame or (
        proposal.certificate and proposal.certificate.is_disagreement
    ):
        return False
    return not any(
        decision.kind == "reject" and decision.at >= proposal.at
        for decision in state.decisions.of(step)
    )


def _request(
    origin: RunState, records: Sequence[Record], step: int, wanted: frozenset[str]
) -> CheckRequested:
    """Return the request for a step of `origin`, whose output needs the `wanted` verifiers."""
    known = frozenset(origin.output_checks(step))
    proposal = origin.step_progress(step).proposal
    if origin.is_committed(step):
        commit = records[origin.position(step)]
        assert isinstance(commit, StepCommitted)
        passed = tuple(sorted(known & wanted))
        return CheckRequested(
            step, commit.output, commit.certificate, commit.cost, is_committed=True, passed=passed
        )
    if step in origin.checks:
        request = origin.checks[step].request
    else:
        assert proposal is not None
        request = CheckRequested(step, proposal.output, None, proposal.cost, is_committed=False)
    verdict = request.certificate
    standing = frozenset(request.passed)
    undecided = frozenset(request.undecided)
    if proposal and proposal.certificate and not proposal.certificate.has_fault:
        verdict = proposal.certificate
        standing = known if verdict.passed else standing
        undecided = known - standing
    # The log does not show which of these verifiers has the finding.
    if not undecided <= wanted and not (verdict and verdict.is_blame):
        undecided = frozenset()
    return replace(
        request,
        certificate=verdict,
        passed=tuple(sorted(standing & wanted)),
        undecided=tuple(sorted(undecided)),
    )
