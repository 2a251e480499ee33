"""The correction of a shipped result. One append reopens the run, commits and ends it again."""

from __future__ import annotations

import time
import uuid

from msgspec.structs import replace

from agentraft_ray._protocol import verification
from agentraft_ray._protocol.machine import RunMachine
from agentraft_ray._protocol.messages import CommandReceived
from agentraft_ray._protocol.records import RunReopened
from agentraft_ray._protocol.state import RunState
from agentraft_ray._values.codec import decode_raw
from agentraft_ray._worker.compiled_pipeline import CompiledPipeline
from agentraft_ray.checkpoint._log.commands import MAX_BY_CHARS, MAX_TEXT_CHARS
from agentraft_ray.checkpoint._log.edits import edit_json, has_classes_of, typed_edit
from agentraft_ray.checkpoint._log.outputs import RunOutputs
from agentraft_ray.checkpoint._log.run_log import RunLogs, append_entry
from agentraft_ray.checkpoint._log.sanitize import plain_text
from agentraft_ray.checkpoint._run_store import AnswerKind
from agentraft_ray.errors import AgentRaftError

__all__ = ["correct_result"]


async def correct_result(
    logs: RunLogs, compiled: CompiledPipeline, run_id: str, value: object, by: str, note: str
) -> None:
    """Replace the result of a run in its log. See `Coordinator.correct`."""
    state = await logs.fold(run_id)
    last, previous = state.plan.size - 1, state.token
    if problem := _obstacle(state, compiled):
        raise AgentRaftError(f"run {run_id} cannot be corrected: {problem}", run_id=run_id)
    outputs = RunOutputs(state, compiled.output_types, logs.store, logs.cipher)
    command = CommandReceived(
        uuid.uuid4().hex,
        "edit",
        value=edit_json(value),
        by=plain_text(by, MAX_BY_CHARS),
        note=plain_text(note, MAX_TEXT_CHARS),
        data=(await outputs.fetch((last,)))[last],
    )
    if not has_classes_of(value, decode_raw(command.data)):
        problem = "a correction cannot select the class of a value. Pass its fields as a dict."
        raise AgentRaftError(f"run {run_id} was not corrected: {problem}", run_id=run_id)
    command = typed_edit(command, compiled.output_types[-1], compiled.limits.max_payload_bytes)
    if command.problem:
        raise AgentRaftError(f"run {run_id} was not corrected: {command.problem}", run_id=run_id)
    machine = RunMachine(state, encrypt=logs.cipher.encrypt, listening=False)
    machine.now, owner = time.time(), f"correction-{command.id[:16]}"
    machine.persist(
        RunReopened(previous.epoch + 1, owner, machine.now, by=command.by, is_correction=True)
    )
    verification.correct(machine, command)
    ready = machine.take_ready()
    assert ready is not None
    entry = append_entry(run_id, ready, logs.cipher)
    entry = replace(entry, token=state.token, claim=previous, reopens=True)
    if (await logs.store.append(entry)).kind is not AnswerKind.APPENDED:
        raise AgentRaftError(
            f"run {run_id} was not corrected, because it has just changed. Check its result.",
            run_id=run_id,
        )


def _obstacle(state: RunState, compiled: CompiledPipeline) -> str:
    if state.finished is None or state.finished.outcome != "succeeded":
        return "it has no result. Review or retry it."
    if state.task.parent:
        return f"its parent has used the result. Correct run {state.task.parent}."
    own, given = (
        f"{plan.spec.name}/{plan.name(plan.size - 1)}" for plan in (state.plan, compiled.plan)
    )
    return "" if own == given else f"the last step must be {own!r}, got {given!r}."
