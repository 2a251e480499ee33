"""Trying a failed run again: under its own id, with its keys, from where it failed."""

from __future__ import annotations

import time
import uuid

from msgspec.structs import replace

from agentraft_ray.checkpoint.base import AnswerKind, AppendEntry
from agentraft_ray.errors import AgentRaftError, RunExpired
from agentraft_ray.identity import OwnerToken, chain
from agentraft_ray.limits import Budget
from agentraft_ray.protocol.plan import BudgetSpec
from agentraft_ray.protocol.records import RunReopened, encode_record
from agentraft_ray.protocol.state import RunState
from agentraft_ray.runtime.compiled_pipeline import budget_spec
from agentraft_ray.runtime.logs import RunLogs
from agentraft_ray.runtime.sanitize import plain_text
from agentraft_ray.taxonomy import FREE

__all__ = ["is_undecided", "reopen"]

_BY_CHARS_MAX = 200


async def reopen(logs: RunLogs, run_id: str, *, budget: Budget | None = None, by: str = "", anew: bool = True) -> None:
    """Have a failed or cancelled run wait to be driven again. Its committed steps stay; `anew`: those that failed get fresh retries.

    What the run has spent counts on; a limit that `budget` gives replaces the run's, the others stay. Raises AgentRaftError for a run that
    succeeded, runs or waits, RunNotFound, RunExpired.
    """
    while True:
        state = await logs.fold(run_id)
        _refuse_unfailed(state)
        owner = OwnerToken(state.token.epoch + 1, f"retry-{uuid.uuid4().hex[:16]}")
        record = RunReopened(
            owner.epoch,
            owner.owner,
            time.time(),
            state.to_begin_anew() if anew else (),
            None if budget is None else _raised(state.plan.policies.budget, budget_spec(budget)),
            plain_text(by, _BY_CHARS_MAX),
        )
        stored = logs.cipher.encrypt(run_id, state.index, encode_record(record), state.head)
        head = chain(state.head, stored)
        entry = AppendEntry(run_id, owner, head, state.index, state.head, (stored,), head, state.token, status="parked", reopens=True)
        answer = await logs.store.append(entry)
        if answer.kind is AnswerKind.APPENDED:
            return
        if answer.kind is AnswerKind.FOREIGN:
            raise logs.refuse_foreign(run_id)
        if answer.kind is AnswerKind.FINISHED:  # all but the tombstone has expired just now
            raise RunExpired(f"run {run_id!r} has expired; use a new run id to run it again", run_id=run_id, outcome="")


def is_undecided(state: RunState, step: str) -> bool:
    """Whether the run has failed because no one was asked about an output of the step, which can still be decided."""
    index = state.plan.index_of(step)
    error = None if state.finished is None else state.finished.error
    return error is not None and error.kind == "OutputUndecided" and index in state.proposed


def _raised(present: BudgetSpec | None, given: BudgetSpec) -> BudgetSpec:
    if present is None:
        return given
    names = ("attempts", "tokens", "usd", "seconds")
    changed = {name: value for name in names if (value := getattr(given, name)) is not None}
    return replace(present, **changed, reserve=given.reserve if given.reserved != FREE else present.reserve)


def _refuse_unfailed(state: RunState) -> None:
    run_id, finished = state.run_id, state.finished
    if finished is None and state.parked is not None:
        waits = "; ".join(map(str, state.parked))
        raise AgentRaftError(f"run {run_id} has not failed: it waits for {waits}. Resume it instead", run_id=run_id)
    if finished is None:
        raise AgentRaftError(f"run {run_id} has not failed: it is running", run_id=run_id)
    if finished.outcome == "succeeded":
        raise AgentRaftError(f"run {run_id} has succeeded; fork it to do a part of it again", run_id=run_id)
