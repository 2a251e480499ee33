"""The rules for a human's value for a run that has ended: its result, or a failed step's output."""

import time

from msgspec.structs import replace

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.log.edits import typed_edit
from agentraft_ray._core.log.listed_effects import read_listed
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.command_types import Edit
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import HumanDecision
from agentraft_ray._core.protocol.state.reviews import build_decision
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import OpenWait
from agentraft_ray.errors import AgentRaftError, InvalidConfig

NO_PIPELINE = (
    "This process cannot load the pipeline, which has the result's type. Call Coordinator.correct "
    "in its program, or move the pipeline to an importable module."
)


async def refusals_of_failed_step(logs: RunLogs, state: RunState, step: int) -> list[HumanDecision]:
    """Return the refusals and rejections that a value for a failed step would override.

    Raises:
        AgentRaftError: An effect of the step or of its child runs has an unknown outcome.
    """
    effects = await read_listed(logs, state, state.effects_of(step))
    if unknown := [effect.call.name for effect in effects if effect.is_unknown]:
        raise AgentRaftError(
            f"step {state.plan.name(step)!r} of run {state.run_id} has started the effect "
            f"{unknown[0]!r}, whose outcome is unknown. Retry the run, and answer whether it has "
            "happened.",
            run_id=state.run_id,
        )
    return await _refusals(logs, state, step)


async def _refusals(logs: RunLogs, state: RunState, step: int) -> list[HumanDecision]:
    found = [item for item in state.decisions.holding(step) if item.kind != "accept"]
    for started in list(state.started_children.values()):
        if started.step in (step, None):
            record = await logs.record(state.run_id, started.position)
            assert isinstance(record, CallRecorded)
            child = await logs.fold(record.name)
            for inner in range(child.plan.size):
                found += await _refusals(logs, child, inner)
    return found


def edit_in_type(state: RunState, step: int, edit: Edit, compiled: CompiledPipeline) -> Edit | None:
    """Return an edit with its value or its problem, or None if the pipeline lacks the step."""
    plan = compiled.plan
    index = plan.index_of(state.plan.name(step))
    if index is None or plan.spec.name != state.plan.spec.name:
        return None
    declared = compiled.output_types[index % plan.width]
    return typed_edit(edit, declared, compiled.limits.max_payload_bytes)


def checked_edit(state: RunState, step: int, edit: Edit, compiled: CompiledPipeline) -> bytes:
    """Return the encoded value of an edit in the type of its step, or raise InvalidConfig."""
    if (typed := edit_in_type(state, step, edit, compiled)) is None:
        name = state.plan.name(step)
        problem = f"the pipeline must be {state.plan.spec.name!r} and have the step {name!r}."
    elif not (problem := typed.problem):
        return typed.data
    raise InvalidConfig(f"run {state.run_id} was not corrected: {problem}")


def correction(
    state: RunState, result: OpenWait, edit: Edit, compiled: CompiledPipeline | None
) -> HumanDecision:
    """Return the decision that replaces a result with an edit, or raise InvalidConfig."""
    if compiled is None:
        raise InvalidConfig(NO_PIPELINE)
    output = state.create_payload(checked_edit(state, result.step, edit, compiled))
    return replace(
        build_decision(state, edit, result.step, output, time.time()),
        is_settled=True,
        is_approved=bool(state.plan.step(result.step).needs_approval),
    )
