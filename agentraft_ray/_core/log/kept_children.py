"""The contents of a child run's log that keep it from running again with its parent."""

from agentraft_ray._core.log.commands import command_event
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.command_types import Answer, Approve, Edit, Pick
from agentraft_ray._core.protocol.data.records import (
    AttemptRejected,
    CallRecorded,
    CommandTaken,
    OutputProposed,
    Record,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.values import Rerun
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.errors import RunExpired, RunNotFound


async def is_kept(logs: RunLogs, run_id: str, rerun: Rerun) -> bool:
    """Return True if `rerun` excludes a child run, because of its work or its descendants' work."""
    if rerun >= Rerun.ALL:
        return False
    records: list[Record] = []
    try:
        state = await logs.fold(run_id, lambda _, record: records.append(record))
    except RunNotFound, RunExpired:
        return False
    if (
        any(
            effect.has_acted and (effect.is_over or not effect.is_child)
            for effect in state.effects.values()
        )
        or await _has_human_value(logs, state, records)
        or (rerun is Rerun.PLAIN_CODE and _has_called_model(state, records))
    ):
        return True
    for child in state.started_children.values():
        record = records[child.position]
        assert isinstance(record, CallRecorded)
        if await is_kept(logs, record.name, rerun):
            return True
    return False


async def _has_human_value(logs: RunLogs, state: RunState, records: list[Record]) -> bool:
    """Return True if a human has accepted an output or answered, even if the run still waits."""
    taken = (
        record.command for record in records if isinstance(record, CommandTaken) and record.applied
    )
    if state.decisions.chosen or any(
        isinstance(command, Answer) and not command.is_default for command in taken
    ):
        return True
    pending = await logs.store.inbox(state.run_id) if state.finished is None else ()
    commands = (command_event(state.run_id, command, logs.cipher) for command in pending)
    return any(isinstance(command, Answer | Approve | Pick | Edit) for command in commands)


def _has_called_model(state: RunState, records: list[Record]) -> bool:
    """Return True if a step has recorded a model call or spent tokens. Judges do not count."""
    verdict_tokens: dict[tuple[int, int], int] = {}
    for record in records:
        if isinstance(record, CallRecorded) and record.kind != "run" and record.is_generated:
            return True
        if isinstance(record, OutputProposed | StepCommitted | AttemptRejected):
            verdict = record.certificate
            if verdict is not None and verdict.cost is not None:
                verdict_tokens[verdict.step, verdict.attempt] = verdict.cost.tokens
    return state.own_cost.tokens > sum(verdict_tokens.values())
