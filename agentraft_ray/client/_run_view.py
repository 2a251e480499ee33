"""The detailed view of a run, which is built from its state."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from agentraft_ray._core.protocol.data.calls import ListedCall, ListedEffect
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.data.values import Certificate, Remarks, RunCost
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.state.decisions import describe
from agentraft_ray._core.protocol.state.effect_questions import differing, meanings
from agentraft_ray._core.protocol.state.reviews import find_earlier_answers
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import OpenWait, open_waits
from agentraft_ray._node_runs import find_node_status, list_nodes_by_step
from agentraft_ray._result import RunResult, add_actions, last_error, status_result_of
from agentraft_ray._util.verdicts import plain_name
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.instances import json_value
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.client._subscriptions import RunFold
from agentraft_ray.client._views import (
    ChildStatus,
    ChildView,
    EarlierEffectView,
    InvalidEdit,
    NewCallView,
    NodeView,
    RunView,
    StepStatus,
    StepView,
    TallyView,
    VerdictView,
    WaitView,
)
from agentraft_ray.events import verdict_of
from agentraft_ray.taxonomy import CostView, score_of
from agentraft_ray.trace import Action


def verdict_view(certificate: Certificate) -> VerdictView:
    """Convert a recorded verdict (a `Certificate`) to its view."""
    remarks = certificate.remarks or Remarks()
    tally = certificate.tally
    return VerdictView(
        kind=certificate.kind,
        error_type=certificate.error_type,
        confidence=certificate.confidence,
        score=score_of(verdict_of(certificate)),
        verifier=plain_name(certificate.verifier),
        prompt=certificate.prompt,
        calibration=certificate.calibration,
        hint=remarks.hint,
        reasoning=remarks.reasoning,
        evidence=remarks.evidence,
        tally=None if tally is None else msgspec.convert(tally, TallyView, from_attributes=True),
    )


MAX_SHOWN_STEPS = 500
MAX_SHOWN_CHILD_RUNS = 25
MAX_SHOWN_ACTIONS = 200
_MAX_ACTION_VALUE_CHARS = 4_000
_MAX_SHOWN_ANSWERS = 20
_MAX_INPUTS_BYTES = 64 * 1024
# In order of precedence, when one node stands for several repetitions of a step.
_STATUS_PRECEDENCE: tuple[StepStatus, ...] = ("failed", "waiting", "running")


def run_view(
    fold: RunFold,
    meta: RunMeta,
    actions: Sequence[Action],
    unlogged: RunCost,
    *,
    owner_alive: bool,
    steps_from: int,
    steps_count: int,
) -> RunView:
    """Build the view of a run from its state and its metadata in the store."""
    state = fold.state
    run_result = status_result_of(state)
    add_actions(run_result, actions)
    task = state.task
    policies = state.plan.policies
    waits = waits_of(state)
    waiting = frozenset(wait.step for wait in waits)
    last = min(steps_from + steps_count, state.plan.size)
    finished_attempts = (
        state.committed
        + len(state.proposed)
        + sum(history.attempts_ended for history in state.histories.values())
        + sum(visit.attempts for visit in state.nodes.values())
    )
    nodes = list_nodes_by_step(state)
    return RunView(
        run_id=state.run_id,
        pipeline=state.pipeline_name,
        goal=task.goal,
        status=run_result.status,
        steps=state.plan.size,
        committed=state.committed,
        waiting_for=run_result.waiting_for,
        error=run_result.error if state.finished is not None else None,
        records=state.index,
        size_bytes=meta.size_bytes,
        started_at=state.admitted_at,
        updated_at=fold.updated_at,
        forked_from=None if state.forked_from is None else state.forked_from[0],
        inputs=_inputs(task.inputs),
        fingerprint=state.plan.fingerprint.hex(),
        epoch=state.token.epoch,
        owner=state.token.owner,
        owner_alive=owner_alive,
        attempts=finished_attempts + sum(_has_open_attempt(fold, step) for step in fold.calling),
        verified=(run_result.verified_count, run_result.steps_total),
        rollbacks=run_result.rollbacks,
        cost=(state.cost + unlogged.cost).view(),
        charged=(state.charged + unlogged.charged).view(),
        budget=_limits(policies.budget),
        waits=waits,
        parent=task.parent or None,
        waits_since=0.0 if state.parked is None else state.waits_since,
        graph=tuple(_nodes(fold, run_result, waiting)),
        steps_from=steps_from,
        steps_shown=tuple(
            replace(_step(fold, run_result, waiting, step), nodes=tuple(nodes.get(step, ())))
            for step in range(steps_from, last)
        ),
        effects=tuple(map(shown_action, run_result.effects[-MAX_SHOWN_ACTIONS:])),
        effects_total=len(run_result.effects),
        blocked=tuple(map(shown_action, run_result.blocked[-MAX_SHOWN_ACTIONS:])),
        blocked_total=len(run_result.blocked),
        output_position=state.position(state.plan.size - 1) if run_result.success else None,
    )


def shown_action[A: Action](action: A) -> A:
    arguments = {str(name): _truncate_value(value) for name, value in action.arguments.items()}
    return replace(action, arguments=arguments, result=_truncate_value(action.result))


def _truncate_value(value: Any) -> Any:
    plain = json_value(value)
    text = plain if isinstance(plain, str) else msgspec.json.encode(plain).decode()
    return (
        plain if len(text) <= _MAX_ACTION_VALUE_CHARS else abbreviate(text, _MAX_ACTION_VALUE_CHARS)
    )


def waits_of(state: RunState) -> tuple[WaitView, ...]:
    """Return the decisions that a run needs from a human."""
    return tuple(wait_view(state, wait) for wait in open_waits(state))


def wait_view(state: RunState, wait: OpenWait) -> WaitView:
    """Convert a wait to its view."""
    proposal = state.proposed[wait.step] if wait.about == "output" else None
    asked = wait.question
    edit = state.step_progress(wait.step).invalid_edit
    answers = (
        find_earlier_answers(state, wait.step, wait.subject) if wait.about == "question" else []
    )
    return WaitView(
        id=wait.id,
        cause=wait.cause,
        run_id=state.run_id,
        step=state.plan.name(wait.step),
        node=state.task.node,
        about=wait.about,
        decisions=wait.offered,
        position=wait.position,
        size_bytes=proposal.output.size if proposal else 0,
        verdict=verdict_view(proposal.certificate) if proposal and proposal.certificate else None,
        question=asked.text,
        options=asked.options,
        form=msgspec.json.decode(asked.form) if asked.form else None,
        edited_by=_editor(state, wait.step),
        invalid_edit=InvalidEdit(edit.by, edit.text, edit.problem) if edit else None,
        earlier_answers=tuple(map(describe, answers[-_MAX_SHOWN_ANSWERS:])),
        effects=tuple(_earlier_effect(effect, asked.call) for effect in asked.effects),
        new_call=_new_call(asked.call) if asked.call else None,
        meanings=meanings(asked.options, len(asked.effects))
        if asked.effects or asked.culprit
        else {},
        culprit=asked.culprit,
    )


def _new_call(call: ListedCall) -> NewCallView:
    return NewCallView(name=call.name, arguments=call.arguments, is_child=call.is_child)


def _earlier_effect(effect: ListedEffect, new: ListedCall | None) -> EarlierEffectView:
    earlier = effect.call
    return EarlierEffectView(
        id=effect.ref.id,
        kind=effect.kind,
        name=earlier.name,
        arguments=earlier.arguments,
        result=effect.result,
        is_unknown=effect.is_unknown,
        differing=tuple(differing(earlier, new)) if new and new.name == earlier.name else (),
        run_id=effect.ref.run_id,
        step=effect.ref.step,
    )


def _editor(state: RunState, step: int) -> str | None:
    chosen = state.decisions.chosen.get(step)
    return None if chosen is None else chosen.edited_by


def _inputs(encoded: bytes) -> Any:
    return None if len(encoded) > _MAX_INPUTS_BYTES else json_value(decode_output(encoded))


def _limits(budget: BudgetSpec | None) -> dict[str, float]:
    if budget is None:
        return {}
    named = {
        "attempts": budget.attempts,
        "tokens": budget.tokens,
        "usd": budget.usd,
        "seconds": budget.seconds,
    }
    return {name: limit for name, limit in named.items() if limit is not None}


def _status(
    state: RunState, run_result: RunResult, waiting: frozenset[str], step: int
) -> StepStatus:
    if state.is_committed(step):
        return "committed"
    if state.plan.name(step) in waiting:
        return "waiting"
    if state.finished is not None:
        return (
            "failed"
            if state.history(step).attempts_ended and run_result.status == "failed"
            else "pending"
        )
    if step not in state.ready:
        return "pending"
    return "running" if run_result.status == "running" else "waiting"


def _step(fold: RunFold, run_result: RunResult, waiting: frozenset[str], step: int) -> StepView:
    state = fold.state
    history = state.history(step)
    commit = fold.commits.get(step)
    status = _status(state, run_result, waiting, step)
    is_committed = status == "committed"
    verdict: VerdictView | None = None
    proposal = state.step_progress(step).proposal
    if commit is not None:
        verdict = verdict_view(commit.certificate)
    elif proposal is not None and proposal.certificate is not None:
        verdict = verdict_view(proposal.certificate)
    elif history.error_type:
        verdict = VerdictView(
            kind="reject",
            error_type=history.error_type,
            confidence=1.0,
            score=history.score,
            verifier=plain_name(history.rejected_by),
            hint=history.hint or "",
            reasoning=history.message,
            evidence=history.evidence,
        )
    return StepView(
        index=step,
        name=state.plan.name(step),
        status=status,
        attempts=history.attempts_ended
        + is_committed
        + (proposal is not None)
        + _has_open_attempt(fold, step),
        lineage=history.rollback_count,
        verdict=verdict,
        cost=CostView() if commit is None else commit.cost.view(),
        position=state.position(step) if is_committed else -1,
        committed_at=commit.at if commit is not None else 0.0,
        error="" if is_committed else last_error(history),
        traceback=history.traceback,
        calls=len(state.trace_of(step, None).positions),
        edited_by=_editor(state, step),
    )


def _has_open_attempt(fold: RunFold, step: int) -> bool:
    """Return True if the step's current attempt has recorded a call but has no output yet."""
    state = fold.state
    return (
        fold.calling.get(step) == state.history(step).attempt
        and step in state.ready
        and step not in state.proposed
    )


def _children(fold: RunFold) -> dict[int, list[ChildView]]:
    """Return the child runs by their step's position in the block."""
    state = fold.state
    found = defaultdict(list)
    waiting = {wait.children[0][0] for wait in state.parked or () if wait.children}
    for key, child in state.started_children.items():
        if child.step is not None:
            run_id = fold.children[key]
            status: ChildStatus = "waiting" if run_id in waiting else "unfinished"
            if key in state.nodes and find_node_status(state, key) == "rolled_back":
                status = "rolled_back"
            elif child.has_failed or key not in state.effects:  # A failure voids the call.
                status = "failed"
            elif child.is_over:
                status = "succeeded"
            found[child.step % state.plan.width].append(
                ChildView(name=child.name, run_id=run_id, status=status)
            )
    return found


def _nodes(fold: RunFold, run_result: RunResult, waiting: frozenset[str]) -> Iterable[NodeView]:
    state = fold.state
    plan = fold.state.plan
    children = _children(fold)
    for offset, spec in enumerate(plan.spec.block):
        steps = range(offset, plan.size, plan.width)
        committed = sum(map(state.is_committed, steps))
        active = {
            _status(state, run_result, waiting, step)
            for step in state.ready
            if step % plan.width == offset
        }
        started = sorted(children[offset], key=lambda child: child.status == "succeeded")
        yield NodeView(
            name=spec.name,
            after=tuple(plan.spec.block[parent].name for parent in spec.parents),
            status=next(
                (status for status in _STATUS_PRECEDENCE if status in active),
                "committed" if committed == len(steps) else "pending",
            ),
            total=len(steps),
            committed=committed,
            goal=spec.goal,
            criticality=spec.criticality,
            needs_approval=bool(spec.needs_approval or spec.approve_before),
            children=tuple(started[:MAX_SHOWN_CHILD_RUNS]),
            children_total=len(started),
            blamed_by={
                plan.step(accuser).name: count
                for (step, accuser), count in fold.rollbacks.items()
                if step == offset
            },
        )
