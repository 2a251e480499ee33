"""The records of a step's calls, effects and questions."""

from agentraft_ray._core.protocol.data.calls import EFFECT_END_STAGES, ORPHANED, GuardCheck
from agentraft_ray._core.protocol.data.records import CallRecorded, CallsForgotten
from agentraft_ray._core.protocol.folding.checks import continue_with_checks
from agentraft_ray._core.protocol.folding.children import go_back_to_child, outdate_inherited
from agentraft_ray._core.protocol.folding.costs import charge_part
from agentraft_ray._core.protocol.folding.decisions import approves_tool, drop_defaults
from agentraft_ray._core.protocol.folding.holders import note_holder, note_receiver
from agentraft_ray._core.protocol.folding.progress import (
    edit_journal,
    edit_progress,
    note_progress,
    note_trace_edit,
    rewind_journal,
)
from agentraft_ray._core.protocol.folding.validation import (
    check_attempt,
    check_payload,
    reject_record,
)
from agentraft_ray._core.protocol.state.impact import BY_HUMAN
from agentraft_ray._core.protocol.state.nodes import NodeVisit
from agentraft_ray._core.protocol.state.reviews import is_own_question
from agentraft_ray._core.protocol.state.run_state import Effect, RunState
from agentraft_ray._core.protocol.state.trace import TraceEntry, entry_of


def apply_call_recorded(state: RunState, record: CallRecorded) -> None:
    step = record.step
    stage = record.stage
    is_effect = record.kind in ("effect", "run")
    is_copied = record.is_inherited or state.is_copied()
    is_late_result = is_effect and stage in EFFECT_END_STAGES and not record.is_delivered
    # A late result belongs to an attempt that has ended, and a copied record to another run.
    if not is_copied and not is_late_result:
        check_attempt(state, step, record.lineage, record.attempt)
    for payload in record.payloads:
        check_payload(state, payload, payload.digest)
    if record.check is not None:
        _apply_guard_check(state, record, record.check)
    entry = entry_of(record, state.index)
    _note_replaced_entries(state, record)
    state.has_generated |= record.is_generated
    if record.id and record.kind != "question":
        note_holder(state, record)
        note_receiver(state, record)
    if is_effect and stage != "reused":
        _apply_effect(state, record, entry, is_copied=is_copied)
    elif record.kind == "question":
        _apply_question(state, record)
        drop_defaults(state, step)
    elif record.kind == "call" and record.key and not is_copied:
        _note_tool_result(state, record)
    _note_visit(state, record, is_copied=is_copied)
    if record.kind == "run" and record.is_inherited:
        outdate_inherited(state, [record.id])
    elif record.kind == "run":  # The step has kept the child, or has started it again.
        state.reruns.pop(record.id, None)
    if step in state.ready and (record.path or stage in ("waived", "shown")):
        edit_journal(state, step).add(record, state.index, entry)
    sample = 0 if record.details is None else record.details.sample
    charge_part(state, step, record.attempt, record.cost, sample)
    if not record.is_inherited:
        note_progress(state, record.at)


def _note_tool_result(state: RunState, record: CallRecorded) -> None:
    # A tool with declared effects must call them again, because a human may undo them.
    effects = edit_journal(state, record.step).effects
    has_effects = any(path.startswith(record.path) for path in effects)
    if record.error is None and not record.is_repeat and not has_effects:
        state.tool_results.setdefault(record.step, []).append(state.index)


def _note_visit(state: RunState, record: CallRecorded, *, is_copied: bool) -> None:
    if (child := record.child) is not None and child.is_node:
        visit = state.nodes.setdefault(record.id, NodeVisit(record.step, child.name))
        visit.add(record, state.index)
    elif record.stage == "stored" and record.name == "inputs" and not is_copied:
        assert record.output is not None
        state.node_inputs = record.output.digest


def _apply_question(state: RunState, record: CallRecorded) -> None:
    if record.question is not None:
        edit_progress(state, record.step).questions[record.id] = record.question
        # The new question may be an earlier one in other words.
        if approves_tool(record.question) or is_own_question(state, record.step, record.id):
            edit_journal(state, record.step).unread = {}
        edit_progress(state, record.step).opened[record.id] = state.index
    else:  # a cancelled question needs no answer
        state.step_progress(record.step).questions.pop(record.id, None)


def _note_replaced_entries(state: RunState, record: CallRecorded) -> None:
    journal = state.step_progress(record.step).journal
    is_replaced = record.is_delivered and journal is not None and record.path in journal.outcomes
    # The removal of an outcome can uncover any earlier effect.
    if is_replaced or record.stage in ("waived", "discarded"):
        note_trace_edit(state, record.step, 0)
    elif (earlier := state.step_effects.get(record.step, {}).get(record.id)) is not None:
        note_trace_edit(state, record.step, earlier.position)


def _apply_guard_check(state: RunState, record: CallRecorded, check: GuardCheck) -> None:
    if record.kind == "effect" and not check.allows(record.arguments):
        reject_record(
            state,
            f"the effect {check.tool!r} started without a passing verdict on its arguments "
            "from each rule of its guard",
        )
    if check.is_new_block:
        state.blocked += (state.index,)
        if check.is_blocked:
            edit_progress(state, record.step).blocks += 1


def _apply_effect(
    state: RunState, record: CallRecorded, entry: TraceEntry | None, *, is_copied: bool
) -> None:
    known = state.effects.get(record.id)
    if known and known.is_over and not known.has_failed and record.generation <= known.generation:
        reject_record(state, f"the effect {record.name!r} has already completed")
    if known is None and record.stage != "began" and not is_copied:
        reject_record(state, f"the effect {record.name!r} has an outcome but never started")
    if record.disproves and known is not None:
        state.not_performed += (known.position,)
    elif record.kind == "effect" and record.stage == "void" and record.output is not None:
        state.not_performed += (state.index,)
    _note_refusal(state, record)
    effect = _build_effect(state, record)
    if effect.is_child:
        state.started_children[record.id] = effect
    # A fork did not start the child runs in its copied records.
    if record.kind == "run" and not is_copied:
        if record.stage == "ended":
            state.children.pop(record.name, None)
        elif record.stage == "began":
            state.children[record.name] = True
    state.step_effects.get(record.step, {}).pop(record.id, None)  # keeps them in log order
    if record.stage != "void" and entry is not None:
        state.step_effects.setdefault(record.step, {})[record.id] = entry
    if record.stage == "void":
        state.effects.pop(record.id, None)
    else:
        state.effects[record.id] = effect


def _note_refusal(state: RunState, record: CallRecorded) -> None:
    state.refused_effects.pop(record.id, None)
    if record.is_refusal:
        state.refused_effects[record.id] = state.index
    if record.spent_keys > state.spent_keys.get(record.id, 0):
        state.spent_keys[record.id] = record.spent_keys


def _build_effect(state: RunState, record: CallRecorded) -> Effect:
    is_over = record.stage == "ended"
    is_child = record.kind == "run"
    child = record.child
    first_at = record.first_at or record.at - record.seconds
    if (earlier := state.effects.get(record.id)) is not None:
        # An idempotency key ages from its first use, so a repetition keeps that time.
        first_at = min(first_at, earlier.first_at)
    if child:
        name = child.name
    elif is_child:
        name = record.public_name
    else:
        name = record.name
    return Effect(
        state.index,
        is_over,
        is_over and record.error is not None,
        None if record.lineage == ORPHANED else record.step,
        is_child,
        record.key,
        record.outer,
        # A replay of the cancelled call does not account for a stopped child.
        b"" if is_child and record.stage == "interrupted" else record.path,
        name=name,
        has_acted=record.has_acted,
        result=record.output.digest if record.output else b"",
        generation=record.generation,
        has_feedback=bool(child and child.feedback),
        run_id=record.name if is_child else "",
        undone=child.undone if child else (),
        is_reviewed=record.details is not None and record.details.accepted == BY_HUMAN,
        score=record.details.score if record.details else None,
        answers=record.details.answers if record.details else None,
        first_at=first_at,
    )


def apply_calls_forgotten(state: RunState, record: CallsForgotten) -> None:
    note_trace_edit(state, record.step, 0)
    edit_journal(state, record.step).forget(record.paths, state.index)
    if record.rewinds:
        rewind_journal(state, record.step)
    if record.goes_back and (blame := state.step_progress(record.step).blame):
        go_back_to_child(state, *blame)
    if record.checks_children:
        continue_with_checks(state, record.step)
