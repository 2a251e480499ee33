"""The one path on which a reviewer's decision reaches a run."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

from msgspec.structs import replace

from agentraft_ray._engine.entities.table import release_unknown
from agentraft_ray._protocol.messages import CommandReceived
from agentraft_ray._protocol.records import CommandTaken
from agentraft_ray._protocol.waits import (
    DECISION_OF,
    DecisionKind,
    OpenWait,
    find_wait,
    objection,
    open_waits,
)
from agentraft_ray._util.identity import check_run_id, digest_of_parts
from agentraft_ray.checkpoint._log.commands import (
    MAX_ANSWER_CHARS,
    command_event,
    push,
    stored_command,
    wake_parent,
)
from agentraft_ray.checkpoint._log.reopening import reopen
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.checkpoint._log.sanitize import plain_text
from agentraft_ray.checkpoint._log.wait_index import index_entries
from agentraft_ray.client._accepted import Offer
from agentraft_ray.client._batch_rows import is_replaced
from agentraft_ray.client._held import Held, HeldDecisions
from agentraft_ray.client._subscriptions import ENDORSE, FoldCache, RunFold
from agentraft_ray.errors import AgentRaftError, InvalidConfig, LogCorrupted, StoreError, WaitEnded

_log = logging.getLogger("agentraft_ray")

_COMMANDS = {"accept": "approve", "reject": "deny"}
_TOOL_ANSWERS = {"approve": "yes", "deny": "no"}


@dataclass(frozen=True, slots=True)
class Decision:
    """A reviewer's decision on one wait.

    Attributes:
        run_id: The `WaitView.run_id` of the wait.
        wait_id: The `WaitView.id` of the wait.
        kind: One of `WaitView.decisions`.
        value: The answer, or the accepted value. By default, an output is accepted as it is.
        fields: Instead of `value`, the fields to change. See `Client.accept`.
        candidate: The `CandidateView.id` of the output to accept, or to change with `fields`.
        by: The reviewer's name, for the log.
        note: The reason for accepting against a finding, or the hint for the retry.
        is_bulk: Whether many waits are decided at once. Such a decision never becomes a label.
        needs_approval: Whether an edit that passes verification must still be approved.
        undo_s: The seconds after which the stored decision takes effect, and during which
            `ReviewInbox.undo` withdraws it. It is ignored if several reviewers must agree.
    """

    run_id: str
    wait_id: str
    kind: DecisionKind
    value: Any = ...
    _: KW_ONLY
    fields: Mapping[str, Any] | None = None
    candidate: str = ""
    by: str = ""
    note: str = ""
    is_bulk: bool = False
    needs_approval: bool = False
    undo_s: float = 0.0


class RunDecisions:
    """A run's log, together with the commands that its owner has not taken yet."""

    def __init__(
        self, logs: RunLogs, fold: RunFold, pending: Sequence[CommandReceived], *, replaced: bool
    ) -> None:
        self.state = fold.state
        self._logs, self._fold, self._is_replaced = logs, fold, replaced
        # A retry discards the commands of a finished run.
        self._pending = pending if fold.state.finished is None else ()

    @classmethod
    async def read(cls, logs: RunLogs, run_id: str, folds: FoldCache | None = None) -> RunDecisions:
        """Read a run. A state from `folds` is shared, and may advance during any `await`."""
        # Read the commands before the log, because they move to the log.
        commands = await logs.store.inbox(check_run_id(run_id))
        fold = await (folds or FoldCache(logs, 0)).current(run_id)
        pending = [command_event(run_id, item, logs.cipher) for item in commands]
        # A batch cancels the run that it replaces, but cannot cancel a failed run.
        has_failed = fold.state.finished is not None and bool(open_waits(fold.state))
        return cls(logs, fold, pending, replaced=has_failed and await is_replaced(logs, run_id))

    def has(self, command_id: str) -> bool:
        """Return True if the run has received a command. Raise WaitEnded if it came too late."""
        named = self._fold.unapplied | {item.id: item.wait for item in self._pending}
        wait_id = named.get(command_id)
        if wait_id and [item.id for item in self.about(wait_id)[:1]] != [command_id]:
            raise self.ended(wait_id)
        return command_id in self.state.commands or any(
            item.id == command_id for item in self._pending
        )

    def about(self, wait_id: str) -> list[CommandTaken | CommandReceived]:
        """Return the applied and pending commands that name an id, in order."""
        pending = [item for item in self._pending if item.id not in self.state.commands]
        taken = self._fold.decisions.get(wait_id, ())
        return [*taken, *(item for item in pending if item.wait == wait_id)]

    def undecided(self) -> list[OpenWait]:
        """Return the open waits that no pending command ends."""
        if self._obsolete_reason():
            return []
        return [
            wait
            for wait in open_waits(self.state)
            if not self.about(wait.id) and not (wait.about == "entity" and self._is_pending("wake"))
        ]

    def _is_pending(self, kind: str) -> bool:
        return any(
            item.kind == kind and item.id not in self.state.commands for item in self._pending
        )

    def _obsolete_reason(self) -> str:
        """Return the reason why no decision can take effect although the log has waits, or ""."""
        if self._is_replaced:
            return "its row has a newer run"
        return "the run is being cancelled" if self._is_pending("cancel") else ""

    def wait(self, wait_id: str) -> OpenWait:
        """Return a wait that can be decided, or raise WaitEnded."""
        wait = find_wait(self.state, wait_id)
        if wait is None or self.about(wait_id) or self._obsolete_reason():
            raise self.ended(wait_id)
        return wait

    def ended(self, wait_id: str, *held: CommandReceived) -> WaitEnded:
        """Return the error for a decision that comes too late."""
        run_id, earlier = self.state.run_id, [*self.about(wait_id), *held]
        how = "".join(
            f" ({DECISION_OF.get(first.kind, first.kind)} by {first.by or 'a reviewer'})"
            for first in earlier[:1]
        )
        if reason := self._obsolete_reason():
            how += f", and {reason}"
        return WaitEnded(
            f"run {run_id}: the wait {wait_id:.64} has ended{how}. Review the run again.",
            run_id=run_id,
        )

    async def command(self, decision: Decision, command_id: str = "") -> CommandReceived:
        """Return the command for a decision. See `Client.decide` for the errors."""
        wait, run_id = self.wait(decision.wait_id), self.state.run_id
        if problem := _misfit(decision, wait):
            raise AgentRaftError(f"run {run_id}: {problem}", run_id=run_id)
        command = CommandReceived(
            command_id or uuid.uuid4().hex,
            _COMMANDS.get(decision.kind, decision.kind),
            wait.id,
            plain_text(decision.value) if decision.kind == "answer" else "",
            decision.by,
            decision.note,
            overrule=bool(decision.note.strip()),
            is_bulk=decision.is_bulk,
            needs_approval=decision.needs_approval,
        )
        if decision.kind == "accept" and _has_value(decision):
            offer = await Offer.read(self._logs, self.state, wait)
            command = _accepting(offer, decision, command)
        # The state may have advanced during the read.
        if problem := objection(self.state, self.wait(wait.id), command):
            raise AgentRaftError(f"run {run_id}: {problem}", run_id=run_id)
        if wait.about == "question" and command.kind in _TOOL_ANSWERS:
            return replace(command, kind="answer", value=_TOOL_ANSWERS[command.kind])
        return command


def _has_value(decision: Decision) -> bool:
    return decision.value is not ... or bool(decision.fields or decision.candidate)


def _misfit(decision: Decision, wait: OpenWait) -> str:
    """Return the reason why the kind or the arguments of a decision do not fit a wait, or ""."""
    kind, value = decision.kind, decision.value
    if kind not in wait.offered:
        return f"the decision must be one of {', '.join(wait.offered)}, got {kind!r:.100}."
    if value is not ... and (decision.fields or decision.candidate):
        return "a value cannot be combined with fields or a candidate."
    if kind != "answer":
        is_unused = _has_value(decision) and (kind, wait.about) != ("accept", "output")
        return f"{kind} takes no value here." if is_unused else ""
    if not isinstance(value, str):
        return f"the answer must be text, got {type(value).__name__}."
    if len(value) > MAX_ANSWER_CHARS and not wait.question.options:
        return f"the answer must be at most {MAX_ANSWER_CHARS:,} characters, got {len(value):,}."
    return ""


def _accepting(offer: Offer, decision: Decision, command: CommandReceived) -> CommandReceived:
    if decision.value is not ...:
        return offer.accepting(decision.value, command)
    if decision.candidate:
        offer = offer.narrowed(decision.candidate)
    elif offer.is_disagreement and not offer.merged:
        raise InvalidConfig("The vote has no disputed fields. Pass a value or a candidate.")
    return offer.accepting(offer.draft.answered(decision.fields or {}), command)


async def send_decision(
    logs: RunLogs, folds: FoldCache, decision: Decision, command_id: str, reviewers: int
) -> int:
    """Send a decision to its run. See `Client.decide`."""
    run_id = decision.run_id
    run = await RunDecisions.read(logs, run_id, folds)
    for earlier in run.about(decision.wait_id)[:1]:  # Its sender may have failed before this.
        await wake_parent(logs, run.state.task.parent, run_id, earlier.id)
    if run.has(command_id):
        return 0
    command, store = await run.command(decision, command_id), HeldDecisions(logs)
    held = (await store.read()).get(command.wait)
    if decision.undo_s and reviewers == 1:
        held = await store.add(Held(run_id, command, time.time() + decision.undo_s))
    if held is None:
        return await _send(logs, folds, run, command, reviewers)
    if held.command.id != command.id:
        raise run.ended(command.wait, held.command)
    return 0


async def send_held(logs: RunLogs, within: str = "", *, waits: bool = True) -> list[str]:
    """Send the held decisions of a run with its children, of a batch, or of the whole store.

    With `waits`, this sleeps until each undo period ends. Otherwise such decisions stay held.
    Returns the ids of the decided runs.
    """
    store, sent = HeldDecisions(logs), list[str]()
    for held in (await store.read()).values():
        left_s = held.due_at - time.time()
        if (not within or f"{held.run_id}.".startswith(f"{within}.")) and (waits or left_s <= 0):
            await asyncio.sleep(left_s)
            if final := await store.finalize(held):
                await _send_final(logs, final)
                await store.remove(final)
                sent.append(held.run_id)
    return sent


async def defer_held(logs: RunLogs, run_id: str) -> None:
    """End the undo periods in a run and its children, without letting the decisions continue it."""
    store = HeldDecisions(logs)
    for held in (await store.read()).values():
        is_inside = any(first.run == run_id for first in await logs.ancestors(held.run_id))
        if is_inside and held.command.kind != "release" and (final := await store.finalize(held)):
            command = stored_command(replace(final.command, is_deferred=True))
            if await push(logs, held.run_id, command, wakes_parent=False):
                await store.remove(final)


async def _send_final(logs: RunLogs, held: Held) -> None:
    try:
        run = await RunDecisions.read(logs, held.run_id)
        if run.has(held.command.id):  # Another sender may have failed before this.
            await wake_parent(logs, run.state.task.parent, held.run_id, held.command.id)
        else:
            await _send(logs, FoldCache(logs, 0), run, held.command, 1)
    except AgentRaftError as error:
        if isinstance(error, StoreError) and not isinstance(error, LogCorrupted):
            raise
        _log.warning("A decision had no effect: %s", error, extra={"run_id": held.run_id})


async def _send(
    logs: RunLogs, folds: FoldCache, run: RunDecisions, command: CommandReceived, reviewers: int
) -> int:
    run_id, wait = run.state.run_id, run.wait(command.wait)
    entries = {wait.entry(run.state)}
    if run.state.finished is not None:  # The run failed because of on_undecided="fail".
        await reopen(logs, run_id, by=command.by, anew=False)
    if reviewers > 1 and (missing := reviewers - await _endorse(logs, folds, run_id, command)) > 0:
        return missing
    if command.kind == "release":
        await release_unknown(logs, wait.lease, command.by)
        return 0
    await push(logs, run_id, stored_command(command))
    # Commands are taken in order, so the first one that names the wait is the one that applies.
    run = await RunDecisions.read(logs, run_id, folds)
    if [item.id for item in run.about(wait.id)[:1]] != [command.id]:
        if find_wait(run.state, wait.id) and not run.about(wait.id):
            raise AgentRaftError(f"run {run_id} could not apply the decision. Resume it first.")
        raise run.ended(wait.id)
    with contextlib.suppress(StoreError):  # Readers remove the entries otherwise.
        entries.add(wait.entry(run.state))
        await logs.store.unlist_waits(index_entries(logs.cipher, run_id, entries, all_keys=True))
    return 0


async def _endorse(logs: RunLogs, folds: FoldCache, run_id: str, command: CommandReceived) -> int:
    """Record one reviewer's support for a decision, and return the number of its supporters."""
    motion = digest_of_parts(*map(str.encode, (command.wait, command.kind, command.value))).hex()
    note = command.note or command.value
    endorsement = CommandReceived(f"{command.id}-endorse", ENDORSE, motion, "", command.by, note)
    await push(logs, run_id, stored_command(endorsement))
    run = await RunDecisions.read(logs, run_id, folds)
    return len({item.by.casefold() for item in run.about(motion)})
