"""The fork that replaces a child run that runs again.

All forks of a child share one id in the parent's log, so effects, decisions, costs and traces need
no rule for replaced children. The fork is created before the parent records it, so that after a
crash the parent's log still leads to the child's effects. The fork records its cause, so that
grandchildren follow the same rule.
"""

import contextlib
import time
from functools import partial

from msgspec.structs import replace

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.forking import fork
from agentraft_ray._core.log.child_decisions import decisions_for_child
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.messages import Finding
from agentraft_ray._core.protocol.data.records import StepCommitted
from agentraft_ray._core.protocol.data.values import BLAME, HUMAN, HumanDecision, Rerun
from agentraft_ray._core.protocol.rules import blame
from agentraft_ray._core.protocol.state.blames import may_run_again
from agentraft_ray._core.protocol.state.effect_answers import with_sources
from agentraft_ray._core.protocol.state.effect_sources import add_sources, source_digest
from agentraft_ray._core.protocol.state.kept_outputs import kept_outputs
from agentraft_ray._core.worker.child_runs import ChildRequest, Revision
from agentraft_ray.errors import RunIdConflict
from agentraft_ray.taxonomy import ErrorType


async def fork_child(
    logs: RunLogs, compiled: CompiledPipeline, child: ChildRequest, revision: Revision
) -> bool:
    """Create `child` as a fork unless it exists. Return False if its origin keeps its result."""
    origin = await logs.fold(revision.origin)
    plan = compiled.plan
    at = plan.size - 1
    recall = None
    changed = set[int]()
    # Only an equal task completes an interrupted copy, and a new task has a random id.
    task = replace(child.record(compiled.limits), id=origin.task.id, follows_dropped=True)
    if not task.notes:  # Keep the notes that no reviewer has removed since.
        remaining = tuple(note for note in origin.task.notes if note in revision.parent_notes)
        task = replace(task, notes=remaining)
    has_new_note = child.notes not in ((), origin.task.notes)  # It needs no retry.
    # A rollback of the last step keeps its stage and its used retries.
    is_revised = (
        revision.has_new_hint
        and not revision.changed
        and (not revision.outdated or revision.outdated == {plan.name(at)})
        and (has_new_note or may_run_again(origin, at))
    )
    kept = None
    if revision.is_check and not revision.changed:
        on_reject = (await logs.first_record(child.task.parent)).on_reject
        outcome = origin.finished and origin.finished.outcome
        # The parent's course may rest on a failure.
        is_final = outcome == "failed" and not (revision.is_retry or origin.blames_node)
        is_over = outcome == "succeeded" or is_final
        failed = [origin.plan.name(step) for step in origin.steps_to_restart() if is_over]
        parents = [step.name for step in plan.spec.block]
        kept = kept_outputs(origin, plan, failed, parents, on_reject)
        is_same = origin.plan.definition_id == plan.definition_id and not origin.started_children
        if kept is not None:
            at = plan.require_index(kept.first_missing(plan), child.run_id)
        elif is_same and is_over:
            return False
        else:  # The changed steps have no output that can be checked.
            at = plan.roots[0]
            changed = set(range(plan.size))
        task = replace(task, hint=origin.task.hint, notes=origin.task.notes)
    elif not is_revised and (names := revision.changed | revision.outdated):
        if revision.keeps_hint and not task.hint:
            task = replace(task, hint=origin.task.hint, notes=task.notes or origin.task.notes)
        done = {
            origin.plan.name(index)
            for index in range(origin.plan.size)
            if origin.is_committed(index)
        }
        changed = {
            step
            for step in range(plan.size)
            if plan.step(step).name in names or plan.name(step) not in done
        }
        at = next(
            (index for index in sorted(changed) if changed.isdisjoint(plan.ancestors(index))), at
        )
    elif revision.blame:
        commit = await logs.record(origin.run_id, origin.position(at))
        assert isinstance(commit, StepCommitted)
        recall = partial(
            blame.recall, finding=revision.blame, output=commit.output, now=time.time()
        )
    elif is_revised:
        check = HUMAN if has_new_note else f"{BLAME}the parent run"
        finding = Finding(check, ErrorType.INCOMPLETE.value, child.hint)
        recall = partial(blame.recall, finding=finding, output=None, now=time.time())
    else:
        return False

    async def amend(own: tuple[HumanDecision, ...]) -> tuple[HumanDecision, ...]:
        committed = filter(origin.is_committed, range(origin.plan.size))
        outputs = [source_digest(origin, step, origin.output_digest(step)) for step in committed]
        known = {decision.id for decision in own}
        undone = [add_sources(origin, decision) for decision in revision.undone]
        undone += [
            with_sources(decision, outputs)
            for decision in revision.led_to
            if decision.id not in known
        ]
        own += tuple(replace(decision, step=0) for decision in undone)
        return await decisions_for_child(logs, child.task.parent, child.replaced, plan, own)

    async with Owner(logs.store, compiled.limits.lease_ttl_s, "client-") as owner:
        with contextlib.suppress(RunIdConflict):  # An earlier execution has created it.
            await fork(
                logs,
                origin.run_id,
                plan.name(at),
                child.run_id,
                child.apply_budget(plan, origin.cost),
                owner.id,
                task=task,
                changed=set(map(plan.name, changed)),
                amend=amend,
                recall=recall,
                kept=kept,
                may_skip_effects=revision.may_skip_effects,
                discard="samples" if revision.rerun is Rerun.REDRAW else (),
                reruns=dict.fromkeys(map(plan.name, range(plan.width)), revision.inner_rerun),
            )
    await logs.read_admission(child.run_id)  # The parent would wait forever for an incomplete copy.
    return True
