"""The reopening of an ended run's log, for a retry or for a human's decision."""

import time
import uuid
from collections.abc import Collection

from msgspec.structs import replace

from agentraft_ray._core.log.commands import MAX_BY_CHARS, budget_spec
from agentraft_ray._core.log.inherited_decisions import (
    Discard,
    checked_discard,
    lineage_decisions,
    mark_discarded,
)
from agentraft_ray._core.log.listed_effects import read_listed
from agentraft_ray._core.log.run_log import RunLogs, append_entry
from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.log.wait_index import index_entries
from agentraft_ray._core.protocol.data.messages import Amend
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.data.records import RunReopened, encode_record
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.machine import RunMachine
from agentraft_ray._core.protocol.rules.commands import take_command
from agentraft_ray._core.protocol.state.decisions import describe_objection
from agentraft_ray._core.protocol.state.effect_answers import (
    as_decision,
    select_effects,
    selection_problem,
    undoing,
)
from agentraft_ray._core.protocol.state.run_state import RunState, reject_copy
from agentraft_ray._core.protocol.state.waits import wait_entries
from agentraft_ray._util.identity import OwnerToken, chain
from agentraft_ray.checkpoint._run_store import AnswerKind, AppendEntry
from agentraft_ray.errors import AgentRaftError, InvalidConfig, RunExpired, WaitEnded
from agentraft_ray.limits import Budget
from agentraft_ray.taxonomy import FREE


async def reopen(
    logs: RunLogs,
    run_id: str,
    *,
    budget: Budget | None = None,
    by: str = "",
    anew: bool = True,
    fresh: bool = False,
    may_skip_effects: bool = False,
    discard: Discard = (),
    is_completion: bool = False,
    undone: Collection[str] = (),
) -> None:
    """Reopen a failed or cancelled run so that it can be resumed with its committed steps.

    Args:
        logs: The store and its cipher.
        run_id: The run to reopen.
        budget: The limits to replace. Unset limits are kept, and earlier spending still counts.
        by: Who requested the retry.
        anew: Whether to reset the retry counters of the failed steps.
        fresh: Whether to discard recorded calls instead of replaying them.
        may_skip_effects: See `RunReopened`.
        discard: See `Coordinator.retry`.
        undone: See `mark_undone`.
        is_completion: Whether the failed step waits for a human's value instead of running.

    Raises:
        AgentRaftError: The run has succeeded, or is running or waiting.
        RunNotFound: The run does not exist.
        RunExpired: The run's log has expired.
    """
    discards = checked_discard(discard)
    if undone:
        _check_is_retryable(await logs.fold(run_id))
        await mark_undone(logs, run_id, undone, by)
    while True:
        state = await logs.fold(run_id)
        _check_is_retryable(state)
        decisions = await lineage_decisions(logs, state, state.plan, state.plan.size - 1)
        if "decisions" in discards:
            decisions = mark_discarded(
                decisions, set(filter(state.is_committed, range(state.plan.size)))
            )
        steps = tuple(sorted(state.ready)) if discards else state.steps_to_restart()
        if is_completion:
            steps = tuple(step for step in steps if step != state.failed_step)
        owner = OwnerToken(state.token.epoch + 1, f"retry-{uuid.uuid4().hex[:16]}")
        record = RunReopened(
            owner.epoch,
            owner.owner,
            time.time(),
            steps if anew else (),
            None
            if budget is None
            else _merged_budget(state.plan.policies.budget, budget_spec(budget)),
            plain_text(by, MAX_BY_CHARS),
            fresh,
            may_skip_effects,
            decisions,
            discards,
            is_completion=is_completion,
        )
        stored = logs.cipher.encrypt(run_id, state.index, encode_record(record), state.head)
        head = chain(state.head, stored)
        entry = AppendEntry(
            run_id,
            owner,
            head,
            state.index,
            state.head,
            (stored,),
            head,
            state.token,
            status="parked",
            reopens=True,
        )
        apply_record(state, record, stored)
        listed = index_entries(logs.cipher, run_id, wait_entries(state))
        answer = await logs.store.append(replace(entry, listed=listed))
        if answer.kind is AnswerKind.APPENDED:
            return
        if answer.kind is AnswerKind.FOREIGN:
            raise logs.foreign_key_error(run_id)
        if answer.kind is AnswerKind.FINISHED:  # The log has just expired.
            raise RunExpired(
                f"run {run_id!r} has expired. Use a new run id to run it again.",
                run_id=run_id,
                outcome="",
            )


async def amend(logs: RunLogs, seen: RunState, command: Amend) -> None:
    """Reopen an ended run, apply a command and end the run again, all in one append.

    Raises:
        WaitEnded: The run has changed since `seen` was read.
    """
    run_id = seen.run_id
    head = seen.head
    state = await logs.fold(run_id)
    if (end := state.finished) is not None and state.head == head:
        machine = RunMachine(state, encrypt=logs.cipher.encrypt, listening=False)
        machine.now = time.time()
        previous = state.token
        owner = f"correction-{uuid.uuid4().hex[:16]}"
        machine.persist(
            RunReopened(previous.epoch + 1, owner, machine.now, by=command.by, is_correction=True)
        )
        take_command(machine, command)
        machine.finish(end.outcome, end.error)
        ready = machine.take_ready()
        assert ready is not None
        entry = append_entry(run_id, ready, logs.cipher)
        entry = replace(entry, token=state.token, claim=previous, reopens=True)
        if (await logs.store.append(entry)).kind is AnswerKind.APPENDED:
            return
    raise WaitEnded(f"run {run_id} has just changed. Check its result.", run_id=run_id)


async def mark_undone(logs: RunLogs, run_id: str, effects: Collection[str], by: str) -> None:
    """Record that a human has reversed effects of an ended run or of its descendants.

    A retry or fork then runs each step again that has received one of them. An effect that is
    already undone is ignored, so a call with ids is safe to repeat.

    Args:
        logs: The store and its cipher.
        run_id: The run.
        effects: The `Action.id` or the unique name of each effect.
        by: The name to record in the log.

    Raises:
        InvalidConfig: The run has not ended, or an effect is missing, ambiguous or unknown.
    """
    state = await logs.fold(run_id)
    known = {ref.id for ref in state.decisions.undone}
    given = [effects] if isinstance(effects, str) else list(effects)
    listed = await read_listed(logs, state)
    if known:
        started = await CallReader(logs.store, logs.cipher, run_id).read_effects(state)
        reversed_names = {
            effect.action.name for effect in started if effect.action.status == "undone"
        }
        for effect in listed:  # A repeated command must not mark the replacement too.
            name = effect.call.name
            if name in given and name in reversed_names:
                raise InvalidConfig(
                    f"run {run_id}: an effect named {name!r} is already undone. If you have also "
                    "reversed another effect with that name, pass its id from `agentraft show`."
                )
        known |= reversed_names - {effect.call.name for effect in listed}
    if given:  # The effects inside a given effect are undone with it.
        known |= {ref.id for effect in select_effects(listed, given) for ref in effect.inner}
    if not (names := [name for name in given if not (isinstance(name, str) and name in known)]):
        return
    if state.finished is None:
        raise InvalidConfig(
            f"run {run_id} must have ended before its effects are marked as undone. Cancel it "
            "first, or give the answer 'undone' if it asks about them."
        )
    if problem := selection_problem(listed, names, "undone"):
        raise InvalidConfig(f"run {run_id}: {problem}")
    last = state.plan.size - 1
    by = plain_text(by, MAX_BY_CHARS)
    decisions = tuple(
        as_decision(answer, run_id, last, state.plan.name(last), time.time(), by=by)
        for answer in undoing(select_effects(listed, names))
    )
    await amend(logs, state, Amend(uuid.uuid4().hex, by, decisions=decisions))


def _merged_budget(present: BudgetSpec | None, given: BudgetSpec) -> BudgetSpec:
    if present is None:
        return given
    names = ("attempts", "tokens", "usd", "seconds")
    changed = {name: value for name in names if (value := getattr(given, name)) is not None}
    return replace(
        present, **changed, reserve=given.reserve if given.reserved != FREE else present.reserve
    )


def _check_is_retryable(state: RunState) -> None:
    run_id = state.run_id
    finished = state.finished
    reject_copy(run_id, state.copy_of)
    if finished is None and state.parked is not None:
        waits = "; ".join(abbreviate(str(wait)) for wait in state.parked)
        raise AgentRaftError(
            f"run {run_id} has not failed: it is waiting for {waits}. Resume it instead.",
            run_id=run_id,
        )
    if finished is None:
        raise AgentRaftError(
            f"run {run_id} has not failed: it is running. Wait for it to end before retrying it.",
            run_id=run_id,
        )
    if finished.outcome == "succeeded":
        raise AgentRaftError(
            f"run {run_id} has succeeded and cannot be retried. Fork it to rerun some of its "
            "steps.",
            run_id=run_id,
        )
    if labels := [objection for objection in state.objections() if objection.about == "label"]:
        raise AgentRaftError(
            f"run {run_id} cannot continue. {describe_objection(labels[0])} Fork it at that step, "
            "or retry its row with the batch.",
            run_id=run_id,
        )
