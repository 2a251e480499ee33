"""The rules that make a step's child runs run again.

After the blame of a child, the other children that started before it ended keep their results. If
the step blames its own child, the calls around that child run again, except for an effect. A step
has `Limits.max_rollbacks + 1` such blames for each child that it had at the first of them. After
that, or inside an effect, a human reviews the step's output.

A child that receives a hint may return the same output again. If the parent has started an effect
after a child, such as paying the total that the child read, a retry ignores edits and hints for
that child. Unless it is blamed, a child inside a replayed `ctx.call` does not run again, because
replay skips the function that would request it.
"""

from collections.abc import Container, Iterable, Set

from agentraft_ray._core.protocol.data.messages import Finding
from agentraft_ray._core.protocol.data.values import Rerun
from agentraft_ray._core.protocol.folding.holders import note_former_sources
from agentraft_ray._core.protocol.folding.progress import (
    edit_journal,
    edit_progress,
    note_trace_edit,
    rewind_journal,
)
from agentraft_ray._core.protocol.state.blames import accusation_key
from agentraft_ray._core.protocol.state.history import StepHistory
from agentraft_ray._core.protocol.state.journal import Journal
from agentraft_ray._core.protocol.state.run_state import EMPTY_SET, RunState


def outdate(state: RunState, children: Iterable[bytes], rerun: Rerun) -> None:
    """Raise the rule by which each child run runs again to at least `rerun`."""
    for key in children:
        state.reruns[key] = max(rerun, state.reruns.get(key, Rerun.NONE))


def children_in(state: RunState, steps: Container[int | None]) -> set[bytes]:
    """Return the ids of the child runs that these steps have last held."""
    return {key for key, child in state.started_children.items() if child.step in steps}


def outdate_after_rejection(state: RunState, step: int, spared: Set[bytes] = EMPTY_SET) -> None:
    """Outdate a rejected step's child runs, unless an effect has followed them."""
    if children := children_in(state, {step}):
        journal = state.step_progress(step).journal or Journal()
        outdated = children - journal.followed_by_effect(children)
        outdate(state, outdated.difference(spared), Rerun.PLAIN_CODE)


def outdate_inherited(state: RunState, children: Iterable[bytes]) -> None:
    """Outdate the child runs that a fork has copied, unless their step keeps its work."""
    for key in children:
        step = state.started_children[key].step
        if step is None:  # Any step may take the place of a removed step.
            outdate(state, [key], max(state.fork_reruns.values(), default=Rerun.CODE))
        elif not (state.is_committed(step) or step in state.checks or state.checks_children(step)):
            outdate(state, [key], state.rerun_in_fork(step))


def outdate_on_request(state: RunState, rerun: Rerun) -> None:
    """Outdate the child runs of all steps without an output, even if a journal has them."""
    for key, child in state.started_children.items():
        step = child.step
        if step is None or not (state.is_committed(step) or state.step_progress(step).proposal):
            outdate(state, [key], rerun)
            if step is not None and (journal := state.step_progress(step).journal):
                journal.forget((), state.index)


def go_back_to_child(state: RunState, step: int, finding: Finding) -> None:
    """Prepare the attempt of an open step in which one of its child runs runs again."""
    progress = edit_progress(state, step)
    progress.blame = None
    progress.blamed_child = finding
    note_accusation(state, step, finding, is_kept=False)
    history = state.histories[step]
    if not history.child_blames:  # Children that a later attempt adds must not raise the limit.
        rounds = state.plan.policies.max_rollbacks + 1
        history.max_child_blames = rounds * len(state.children_of(step))
    history.child_blames += 1
    state.rejected_count += 1
    if (node := state.find_node(step, finding.child)) is None:
        outdate_after_rejection(state, step)
        rewind_journal(state, step)
    else:
        note_former_sources(state, {step})
        go_back_to_node(state, step, node)


def go_back_to_node(state: RunState, step: int, node: bytes) -> None:
    """Release the work of a graph that may rest on one of its checked nodes."""
    journal = edit_journal(state, step)
    journal.go_back_to(node, state.index)
    edit_progress(state, step).questions = {}
    note_trace_edit(state, step, 0)
    later = state.effects_of(step).keys() - {use.id for use in journal.effects.values()}
    outdate(state, later & state.started_children.keys(), Rerun.PLAIN_CODE)
    for key in later:
        if state.holders.get(key) == step:
            del state.holders[key]
        if key in state.receivers:
            state.receivers[key] -= {step}


def note_accusation(state: RunState, step: int, finding: Finding, *, is_kept: bool = True) -> None:
    """Remember that a check has blamed an output. If `is_kept`, it cannot blame it again."""
    history = state.histories.setdefault(step, StepHistory())
    accusation = accusation_key(state, step, finding.child, finding.check)
    if is_kept or finding.recheck == "never":
        history.accusations |= {accusation}
    else:
        history.open_accusations |= {accusation}
