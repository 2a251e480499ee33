"""Copies the state of runs into the rows of a batch. The log is the source of truth."""

import asyncio
import contextlib
import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._batch_table.counters import NOTHING, Amount
from agentraft_ray._batch_table.entry import Entry, Redo, StoredEffect
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.commands import command_event
from agentraft_ray._core.log.listed_effects import shown_arguments
from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.protocol.data.calls import ListedCall
from agentraft_ray._core.protocol.data.values import HumanDecision
from agentraft_ray._core.protocol.data.waits import (
    Wait,
    describe_waits,
    waits_only_for_humans,
    with_culprit,
)
from agentraft_ray._core.protocol.rules.budget import BATCH_RESOURCES, batch_stop
from agentraft_ray._core.protocol.state.decisions import describe_objection
from agentraft_ray._core.protocol.state.effect_questions import describe_call
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.totals import RunTotals
from agentraft_ray._core.protocol.state.waits import DECISION_OF
from agentraft_ray._result import RunResult, complete, status_result_of
from agentraft_ray._values.instances import json_value
from agentraft_ray.batch._results import Cause, RowStatus, error_cause, shorten
from agentraft_ray.batch._rows.limits import pause, record_end_and_check_limits
from agentraft_ray.batch._rows.reruns import list_versions
from agentraft_ray.batch._rows.right_answers import with_reviewed
from agentraft_ray.batch._rows.stage_watch import watch_stages
from agentraft_ray.batch._rows.versions import version_after
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.client import Client
from agentraft_ray.errors import (
    AgentRaftError,
    LogCorrupted,
    MaxRetriesExceeded,
    RunExpired,
    RunNotFound,
    StoreError,
)
from agentraft_ray.taxonomy import Cost

GONE = "Gone"
"""The cause of a row that has left the input while its run was unfinished."""

FINISHED: tuple[RowStatus, ...] = ("succeeded", "failed", "cancelled")
CORRECTION_PENDING = "CorrectionPending"

_MAX_READS = 32
_CHANGEABLE: tuple[RowStatus, ...] = ("running", "waiting", "failed", "cancelled")


@dataclass(frozen=True)
class RunOutcome:
    """The result of a run so far and, if the run is unfinished, the reasons why it waits.

    Attributes:
        waits: The conditions that an unfinished run waits for.
        has_default: Whether one of its questions is answered automatically at a deadline.
    """

    result: RunResult
    waits: tuple[Wait, ...] = ()
    has_default: bool = False


async def read_outcome(client: Client, run_id: str) -> RunOutcome:
    """Read a run from its log. Raises RunNotFound, RunExpired and StoreError."""
    return await build_outcome(client, await client.logs.fold(run_id))


async def build_outcome(client: Client, state: RunState) -> RunOutcome:
    """Return the outcome of a run, including its output and effects."""
    result = status_result_of(state)
    result.totals = RunTotals.of(state).with_output(
        await read_output(client, state) if result.success else None
    )
    await complete(result, state, CallReader(client.store, client.logs.cipher, state.run_id))
    waits = state.parked or () if state.finished is None else ()
    return RunOutcome(result, waits, await _has_default(client, state, waits))


async def _has_default(client: Client, state: RunState, waits: tuple[Wait, ...]) -> bool:
    """Return True if an open question of a run or of its descendants has a deadline."""
    states = [state]
    for child in {
        wait.children[-1][0] for wait in waits if wait.kind == "answer" and wait.children
    }:
        with contextlib.suppress(RunNotFound, RunExpired):
            states.append(await client.logs.fold(child))
    steps = (step for run in states for step in run.progress.values())
    return any(question.until for step in steps for question in step.questions.values())


async def read_output(client: Client, state: RunState) -> bytes:
    """Return the encoded output of a run that has succeeded."""
    last = state.plan.size - 1
    return (await client.outputs_of(state, None).fetch((last,)))[last]


def entry_with(entry: Entry, outcome: RunOutcome) -> Entry:
    """Return a row with the outcome of its run."""
    result = outcome.result
    totals = outcome.result.totals
    waits = outcome.waits
    cost, charged, attempts = entry.earlier or (NOTHING, NOTHING, 0)
    inherited_cost, inherited_charge = (Amount.of(part.live) for part in totals.inherited)
    cause = wait_cause(waits) if waits else _result_cause(result)
    if totals.objections:
        wrong = objection_cause(totals.objections[-1])
        reason = f"{wrong['reason']} {cause['reason']}"
        cause = wrong if result.success else cause | {"reason": reason}
    if _is_retried_outside(entry, totals):
        entry = replace(entry, earlier_versions=list_versions(entry))
    if totals.reviewed_at and totals.output is not None:
        entry = with_reviewed(entry, totals.output, totals.reviewed_at)
    return replace(
        entry,
        status=result.status,
        **cause,
        started_at=0,
        log_index=totals.log_index,
        attempts=attempts + totals.attempts,
        inherited=Amount.of(totals.inherited[0]),
        cost=cost + entry.prepaid + (Amount.of(totals.cost.live) - inherited_cost),
        charged=charged + entry.prepaid + (Amount.of(totals.charged.live) - inherited_charge),
        effects=tuple(
            StoredEffect(
                name=effect.name,
                step=effect.step,
                status=effect.status,
                arguments=_json(dict(effect.arguments)),
                result=_json(effect.result),
                kind=effect.kind,
                error=effect.error and shorten(effect.error),
                is_generated=effect.is_generated,
                started_at=effect.started_at,
                seconds=effect.seconds,
                cost=effect.cost.to_cost(),
                run_id="" if effect.run_id == result.run_id else effect.run_id,
                id=effect.id,
                is_kept=effect.is_kept,
                may_have_acted=effect.may_have_acted,
            )
            for effect in result.effects
        ),
        output=totals.output,
        version=version_after(entry, totals.versions),
        kept=None if result.success else entry.kept,
        accepted=totals.accepted,
        steps=totals.steps,
        answers=totals.answers,
        score=totals.score,
        finding=shorten(totals.finding),
        edited_by=totals.edited_by,
        decided=totals.decided,
        extra=entry.earlier_extra + Amount.of(totals.extra),
        blocked=sum(not action.is_shadow for action in result.blocked),
        first_reply=totals.first_reply,
        first_output=entry.first_output if totals.first_reply == entry.first_reply else None,
        grades=entry.grades if totals.log_index == entry.log_index else None,
        own=entry.own if totals.log_index == entry.log_index else None,
        needs_decision=bool(waits) and waits_only_for_humans(waits) and not outcome.has_default,
        is_unverified=any(wait.is_unverified for wait in waits),
    )


def _is_retried_outside(entry: Entry, totals: RunTotals) -> bool:
    """Return True if a failed row's run was reopened without its batch, and not for a decision."""
    is_reopened = entry.status == "failed" and totals.retried_index >= entry.log_index > 0
    return is_reopened and not (entry.is_undecided or totals.needs_value or totals.decided)


def record_outcome_and_check_limits(
    run: Entry,
    outcome: RunOutcome,
    head: Head,
    entry: Entry,
    *,
    is_blocked: bool = False,
    **overrides: object,
) -> Entry | None:
    """Return a row updated with its run's outcome, or None if the row is already newer.

    Args:
        run: The row at the time when the outcome was read.
        outcome: The state of the row's run.
        head: The settings and counters of the batch.
        entry: The row as it is now.
        is_blocked: Whether the run is waiting for an operator to fix an error.
        overrides: Fields to set instead of the derived ones, if the run has not finished.
    """
    is_outdated = (
        entry.generation != run.generation
        or entry.redo is not None
        or outcome.result.totals.log_index < entry.log_index
    )
    if is_outdated:
        return None
    new = entry_with(entry, outcome)
    if new.status not in FINISHED:
        new = replace(new, **overrides)
    head.has_effects |= bool(new.effects)
    totals = outcome.result.totals
    head.has_estimates |= max(totals.estimated.tokens, totals.cost.estimated_tokens) > 0
    watch_stages(head, entry, new)
    if entry.left_as is not None:
        return as_withdrawn(new)
    has_ended = new.status in FINISHED and (
        entry.status not in FINISHED or outcome.result.totals.retried_index >= entry.log_index
    )
    if has_ended and (exhausted := batch_stop(outcome.result.error_fields)):
        if not new.input_changed:
            new = replace(new, status="pending", redo=Redo(origin="budget"))
        limits = (head.settings.budget_tokens, head.settings.budget_usd)
        if exhausted in zip(BATCH_RESOURCES, limits, strict=True):  # It may have been raised since.
            pause(head, "budget", f"A row has stopped at {new.reason}.")
    if has_ended and new.has_missed_move:
        new = replace(new, status="pending", redo=Redo(origin="move"))
    if new.status == "running":  # The row is counted when it begins to wait.
        new = replace(new, is_unverified=entry.is_unverified)
    if has_ended or (entry.status == "running" and new.status == "waiting"):
        record_end_and_check_limits(
            head, entry, new, outcome.result.totals, is_blocked=is_blocked and not has_ended
        )
    return new


def as_withdrawn(entry: Entry) -> Entry:
    """Return an entry with the status of a withdrawn row, if it is one and has not ended."""
    if entry.left_as is None or entry.status not in ("pending", "running", "waiting"):
        return entry
    entry = replace(entry, cause=GONE, cause_kind=GONE, needs_decision=False, is_unverified=False)
    if entry.has_effects:
        reason = "The row has left the input after an effect. Retry it by its id, or cancel it."
        return replace(entry, status="waiting", reason=reason)
    reason = "The row has left the input. It continues if it returns."
    return replace(entry, status="cancelled", reason=reason)


def objection_cause(decision: HumanDecision) -> Cause:
    """Return the cause of a row that has succeeded with an output that a human has found wrong."""
    kind = "LabelledWrong"
    reason = describe_objection(decision)
    if is_unchecked_correction(decision):
        kind = CORRECTION_PENDING
        reason = f"{reason} Run the batch to apply the correct value."
    reason = shorten(f"{reason} {decision.note}".rstrip())
    return Cause(cause_kind=kind, cause=f"{kind}:{decision.name}", reason=reason)


def is_unchecked_correction(decision: HumanDecision) -> bool:
    """Return True if an auditor's value replaces the result once its type has been checked."""
    is_value = (decision.about, decision.kind) == ("label", "accept")
    is_entered = is_value and decision.edited_by is not None
    return is_entered and not (decision.is_settled or decision.needs_approval)


def _result_cause(result: RunResult) -> Cause:
    culprit = result.error_fields.get("culprit", "")
    cause = with_culprit(_format_cause(result), culprit)
    reason = (result.error or "").removeprefix(f"{MaxRetriesExceeded.__name__}: ")
    if rejection := result.error_fields.get("rejection"):
        step = result.error_fields["step"]
        cause = f"RejectedByReviewer:{step}"
        reason = f"step {step!r}: {rejection}"
    if result.success and (kept := [effect for effect in result.effects if effect.is_kept]):
        calls = (
            describe_call(ListedCall(effect.name, shown_arguments(effect.arguments)))
            for effect in kept
        )
        reason = f"A reviewer has kept these earlier effects: {'; '.join(calls)}."
    kind = cause and result.error_kind
    return Cause(cause_kind=kind, cause=cause, reason=shorten(reason), culprit=culprit)


def _format_cause(result: RunResult) -> str:
    if result.status in ("succeeded", "running"):
        return ""
    is_exhausted = result.error_kind == MaxRetriesExceeded.__name__
    kind = "failed" if is_exhausted else result.error_kind
    return ":".join(filter(None, [kind, result.error_fields.get("step")]))


def wait_cause(waits: Sequence[Wait]) -> Cause:
    """Return the cause of a row that waits."""
    first, *others = waits
    if first.cause and not first.children and not others:
        reason = shorten(f"Step {first.step!r} needs review: {first.message}")
    else:
        reason = shorten(f"The run waits for {describe_waits(map(str, waits))}")
    return Cause(cause_kind=first.kind, cause=first.summary, reason=reason, culprit=first.culprit)


def _json(value: object) -> str:
    return shorten(json.dumps(json_value(value), ensure_ascii=False))


def fail_unreadable_row(
    error: AgentRaftError, run: Entry, head: Head, entry: Entry
) -> Entry | None:
    """Return an unfinished row marked as failed, because its log is expired or unreadable."""
    if entry.generation != run.generation or entry.status in FINISHED or entry.redo is not None:
        return None
    head.ended += entry.status == "running"
    return replace(
        entry,
        status="failed",
        **error_cause(error),
        log_index=max(1, entry.log_index),
        cost=entry.cost + Amount.of(Cost(usd=None)),  # The run may have spent more.
    )


async def refresh_rows(
    client: Client, table: BatchTable, statuses: Collection[RowStatus] = _CHANGEABLE
) -> None:
    """Call `refresh` for all rows with one of `statuses`."""
    async for entries in table.scan(statuses):
        await refresh(client, table, entries)


async def refresh(client: Client, table: BatchTable, entries: Sequence[Entry]) -> None:
    """Update the rows whose runs have changed, for example by a decision while no driver ran."""
    entries = [entry for entry in entries if entry.has_run and entry.redo is None]
    metas = await client.store.metas([table.run_id(entry) for entry in entries])
    reads = asyncio.Semaphore(_MAX_READS)

    async def update(entry: Entry) -> None:
        try:
            async with reads:
                outcome = await read_outcome(client, table.run_id(entry))
        except (RunExpired, RunNotFound, LogCorrupted) as error:
            await table.update(entry.position, partial(fail_unreadable_row, error, entry))
        else:
            # The row keeps its status during a short wait, such as for an open breaker.
            is_short_wait = entry.status == "running" and not waits_only_for_humans(outcome.waits)
            overrides: dict[str, Any] = {"status": "running"} if is_short_wait else {}
            await table.update(
                entry.position,
                partial(record_outcome_and_check_limits, entry, outcome, **overrides),
            )

    await asyncio.gather(
        *map(
            update,
            [
                entry
                for entry, meta in zip(entries, metas, strict=True)
                if _has_changed(entry, meta)
            ],
        )
    )


async def find_decided_rows(
    client: Client, table: BatchTable, pending: Sequence[str] = ()
) -> list[Entry]:
    """Return the rows with a decision in their inbox, or with one of the runs in `pending`."""
    kinds = {*DECISION_OF, "wake"}  # A decided child wakes its parent.
    found = list[Entry]()
    statuses: list[RowStatus] = ["waiting", "running"]
    if pending:
        statuses.append("failed")
    async for entries in table.scan(statuses):
        rows = {
            table.run_id(entry): entry
            for entry in entries
            if entry.has_run and entry.left_as is None
        }
        inboxes = await client.store.inboxes([key for key in rows if rows[key].status != "failed"])
        for run_id, entry in rows.items():
            events = (
                command_event(run_id, one, client.logs.cipher) for one in inboxes.get(run_id, ())
            )
            has_pending = any(f"{other}.".startswith(f"{run_id}.") for other in pending)
            if has_pending or any(event.kind in kinds for event in events):
                found.append(entry)
    return found


def _has_changed(entry: Entry, meta: RunMeta | StoreError | None) -> bool:
    if isinstance(meta, StoreError):
        raise meta
    if meta is None:  # the run is about to be created, or its tombstone has expired
        return entry.status not in FINISHED and entry.log_index > 0
    if meta.expired:
        return entry.status not in FINISHED or meta.outcome != entry.status
    return meta.index != entry.log_index and (entry.status, meta.status) != ("running", "open")
