"""The earlier steps to which a reviewer can send a run back, and the command that does so.

A reviewer can send a run back from an output, a start, an action or a question. A payment from
which a run is sent back does not count as refused.

An item of a child run also offers the earlier steps of its parents. If a parent and the child have
steps of the same name, the child's step is meant.
"""

import contextlib
import time
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from agentraft_ray._core.log.commands import added_parents
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.command_types import Deny
from agentraft_ray._core.protocol.data.messages import SendBack
from agentraft_ray._core.protocol.data.records import StepCommitted
from agentraft_ray._core.protocol.rules.send_back import may_accuse
from agentraft_ray._core.protocol.state.blame_targets import resolve_blame
from agentraft_ray._core.protocol.state.hints import notes_for
from agentraft_ray._core.protocol.state.reviews import build_decision
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import OpenWait, open_waits
from agentraft_ray.errors import AgentRaftError, RunExpired, RunNotFound
from agentraft_ray.taxonomy import ErrorType, VerificationResult

_MAX_LISTED_STEPS = 20  # for each run


class StepOfRun(NamedTuple):
    """A step of the waiting run or of one of its ancestors."""

    state: RunState
    step: int


async def earlier_steps(logs: RunLogs, state: RunState, wait: OpenWait) -> dict[str, StepOfRun]:
    """Return the nearest steps that a wait depends on, by name. A child's own step comes first."""
    found: dict[str, StepOfRun] = {}
    for run, accuser in await _accusers(logs, state, wait):
        for step in islice(run.plan.ancestors(accuser), _MAX_LISTED_STEPS):
            found.setdefault(run.plan.name(step), StepOfRun(run, step))
    return found


async def sending_back(
    logs: RunLogs, state: RunState, wait: OpenWait, name: str, command: Deny
) -> SendBack:
    """Turn a rejection into the command that sends the run back to the step `name`.

    Raises:
        AgentRaftError: The wait does not depend on such a step.
    """
    verdict = VerificationResult.fail(ErrorType.GOAL_DRIFT, blame=name)
    for run, accuser in await _accusers(logs, state, wait):
        target = resolve_blame(run, accuser, verdict)
        if target.step < 0 or target.child or target.is_outside:
            continue
        check_removed_notes(run, target.step, command)
        rollback_count = run.history(accuser).rollback_count
        commit = await logs.record(run.run_id, run.position(target.step))
        assert isinstance(commit, StepCommitted)
        rejection = build_decision(run, command, target.step, commit.output, time.time())
        return SendBack(
            command.id,
            command.by,
            wait=command.wait,
            note=command.note,
            is_bulk=command.is_bulk,
            rejection=rejection,
            accuser=accuser,
            lineage=rollback_count,
            is_from_child=run is not state,
        )
    names = ", ".join(await earlier_steps(logs, state, wait)) or "none"
    raise AgentRaftError(
        f"run {state.run_id}: blame must name an earlier step that this item depends on, got "
        f"{name!r:.100}. Valid names: {names}.",
        run_id=state.run_id,
    )


def check_removed_notes(state: RunState, step: int, command: Deny) -> None:
    """Raise AgentRaftError if a rejection removes a note that the rejected step does not have."""
    notes = [note.text for note in notes_for(state, step)]
    for text in command.remove_notes:
        if text not in notes:
            raise AgentRaftError(
                f"run {state.run_id}: a removed note must be one of the notes of step "
                f"{state.plan.name(step)!r}, got {text!r:.100}. The review item lists them.",
                run_id=state.run_id,
            )


async def _accusers(logs: RunLogs, state: RunState, wait: OpenWait) -> list[StepOfRun]:
    """Return the waiting step, and then the step of each ancestor that waits for it."""
    if wait.about == "entity" or wait not in open_waits(state):
        return []
    found: list[StepOfRun] = []
    current: StepOfRun | None = StepOfRun(state, wait.step)
    while current is not None and may_accuse(*current):
        found.append(current)
        current = await _caller(logs, current.state)
    return found


async def _caller(logs: RunLogs, child: RunState) -> StepOfRun | None:
    """Return the step that waits for a child run. If forks share the child, the latest counts."""
    if not child.task.parent:
        return None
    parents = []
    for run_id in (child.task.parent, *await added_parents(logs, child.run_id)):
        with contextlib.suppress(RunNotFound, RunExpired):
            parents.append(await logs.fold(run_id))
    for parent in sorted(parents, key=attrgetter("admitted_at"), reverse=True):
        for key, started in parent.started_children.items():
            if parent.finished is None and started.run_id == child.run_id and key in parent.holders:
                return StepOfRun(parent, parent.holders[key])
    return None
