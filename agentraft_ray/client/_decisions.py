"""The one path on which a human's decision reaches a run. `send_decision` is the sequence.

The run takes the command in `_core/protocol/rules/commands.py`, and keeps it as a `HumanDecision`.
"""

import asyncio
import contextlib
import dataclasses
import json
import logging
import time
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

from msgspec.structs import asdict, replace

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.entities.table import release_unknown
from agentraft_ray._core.log.commands import (
    MAX_ANSWER_CHARS,
    MAX_TEXT_CHARS,
    command_event,
    push,
    stored_command,
    wake_parent,
)
from agentraft_ray._core.log.lineage import is_withdrawn
from agentraft_ray._core.log.reopening import amend, reopen
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.log.wait_index import batch_of, index_entries
from agentraft_ray._core.protocol.data.calls import Question
from agentraft_ray._core.protocol.data.command_types import (
    Answer,
    Approve,
    BaseCommand,
    Cancel,
    Deny,
    Edit,
    Endorse,
    Pick,
    Release,
    ReviewCommand,
    Wake,
)
from agentraft_ray._core.protocol.data.messages import Amend, ExternalCommand, SendBack
from agentraft_ray._core.protocol.rules import send_back
from agentraft_ray._core.protocol.state.decisions import describe, describe_objection
from agentraft_ray._core.protocol.state.run_state import RunState, reject_copy
from agentraft_ray._core.protocol.state.waits import (
    DECISION_OF,
    NO_EFFECTS,
    DecisionKind,
    OpenWait,
    correctable,
    find_wait,
    objection,
    open_waits,
)
from agentraft_ray._util.identity import check_run_id, digest_of_parts
from agentraft_ray._values.cells import STANDARD, Cell, InvalidCell, read_cell
from agentraft_ray._values.comparison import equality_digest
from agentraft_ray._values.shapes import Shape
from agentraft_ray.client._accepted import Offer
from agentraft_ray.client._answer_fields import AnswerFields
from agentraft_ray.client._batch_rows import is_replaced
from agentraft_ray.client._corrections import checked_edit, correction, refusals_of_failed_step
from agentraft_ray.client._pending_decisions import (
    DecisionCommand,
    PendingDecision,
    PendingDecisions,
)
from agentraft_ray.client._send_back import check_removed_notes, sending_back
from agentraft_ray.client._subscriptions import FoldCache, RunFold
from agentraft_ray.errors import AgentRaftError, InvalidConfig, LogCorrupted, StoreError, WaitEnded

_log = logging.getLogger("agentraft_ray")


@dataclass(frozen=True, slots=True)
class Decision:
    """A reviewer's decision on one wait.

    Attributes:
        run_id: The `WaitView.run_id` of the wait.
        wait_id: The `WaitView.id` of the wait.
        kind: One of `WaitView.decisions`.
        value: The answer, or the accepted value. By default, an output is accepted as it is.
        fields: Instead of `value`, the fields to change, or those of an answer with a schema. See
            `Client.accept`.
        candidate: The `CandidateView.id` of the output to accept, or to change with `fields`.
        effects: For the answers "same" and "undone", the ids of the `WaitView.effects` that they
            are about. They are required if the question lists several effects.
        result: For "yes" about an unknown outcome, the effect's result. `fields` may give its
            fields instead. Without either, a further question asks for it if the step needs it.
        by: The reviewer's name, for the log.
        note: The reason for accepting against a finding, or the hint for the retry.
        blame: For "reject", an earlier step that runs again with the note. This also applies to
            a question. See `ReviewItem.earlier_steps`.
        remove_notes: For "reject", the `ReviewItem.notes` that no longer apply. With `blame`, they
            are `EarlierStep.notes`.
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
    effects: Sequence[str] = ()
    result: Any = ...
    by: str = ""
    note: str = ""
    blame: str = ""
    remove_notes: Sequence[str] = ()
    is_bulk: bool = False
    needs_approval: bool = False
    undo_s: float = 0.0


class RunDecisions:
    """A run's log, together with the commands that its owner has not taken yet."""

    def __init__(
        self,
        logs: RunLogs,
        fold: RunFold,
        pending: Sequence[ExternalCommand],
        *,
        replaced: bool,
        withdrawn: bool,
    ) -> None:
        self.state = fold.state
        self._logs = logs
        self._fold = fold
        self._is_replaced = replaced
        self._is_withdrawn = withdrawn
        # A retry discards the commands of a finished run.
        self._pending = pending if fold.state.finished is None else ()
        self._reviews = [item for item in self._pending if isinstance(item, ReviewCommand)]

    @classmethod
    async def read(cls, logs: RunLogs, run_id: str, folds: FoldCache | None = None) -> RunDecisions:
        """Read a run. A state from `folds` is shared, and may advance during any `await`.

        The state includes the labels that the run has not taken yet.
        """
        # Read the commands before the log, because they move to the log.
        commands = await logs.store.inbox(check_run_id(run_id))
        fold = await (folds or FoldCache(logs, 0)).current(run_id)
        pending = [command_event(run_id, item, logs.cipher) for item in commands]
        amendments = (item for item in pending if isinstance(item, Amend))
        if labels := [made for item in amendments for made in item.decisions]:
            fold = await FoldCache(logs, 0).current(run_id)  # This state is not shared.
            if fold.state.finished is None:
                for made in labels:
                    fold.state.decisions.add(made)
        # A batch cancels the run that it replaces, but cannot cancel a failed run.
        has_failed = fold.state.finished is not None and fold.state.finished.outcome == "failed"
        replaced = has_failed and await is_replaced(logs, run_id)
        withdrawn = (has_failed or fold.state.finished is None) and await is_withdrawn(logs, run_id)
        return cls(logs, fold, pending, replaced=replaced, withdrawn=withdrawn)

    def has(self, command_id: str) -> bool:
        """Return True if the run has received a command. Raise WaitEnded if it came too late."""
        named = self._fold.unapplied | {item.id: item.wait for item in self._reviews}
        wait_id = named.get(command_id)
        if wait_id and [item.id for item in self.about(wait_id)[:1]] != [command_id]:
            raise self.wait_ended_error(wait_id)
        return command_id in self.state.commands or any(
            item.id == command_id for item in self._pending
        )

    def about(self, wait_id: str) -> list[ReviewCommand]:
        """Return the applied and pending commands that name an id, in order."""
        pending = [item for item in self._reviews if item.id not in self.state.commands]
        taken = self._fold.decisions.get(wait_id, ())
        return [*taken, *(item for item in pending if item.wait == wait_id)]

    def endorsements(self, wait_id: str) -> list[Endorse]:
        """Return the latest endorsement of each reviewer for a wait that needs several."""
        pending = (item for item in self._pending if isinstance(item, Endorse))
        # A command may be both taken and pending, or be sent twice. Its first place counts.
        distinct = {item.id: item for item in (*self._fold.endorsements, *pending)}
        latest = {item.by.casefold(): item for item in distinct.values() if item.wait == wait_id}
        return list(latest.values())

    def undecided_waits(self) -> list[OpenWait]:
        """Return the open waits that no pending command ends."""
        if self._obsolete_reason():
            return []
        return [
            wait
            for wait in open_waits(self.state)
            if not self.about(wait.id)
            and (wait.is_about_effect or not self._is_withdrawn)
            and not self.is_sent_back(wait.step)
            and not (wait.about == "entity" and self._is_pending(Wake))
        ]

    def is_sent_back(self, step: int) -> bool:
        """Return True if a pending command sends the run back to an ancestor of a step."""
        return any(
            isinstance(item, SendBack)
            and item.id not in self.state.commands
            and send_back.applies(self.state, item)
            and self.state.plan.depends_on(step, item.rejection.step)
            for item in self._pending
        )

    @property
    def is_idle(self) -> bool:
        """True if the run is waiting and has no pending commands except labels."""
        return self.state.parked is not None and all(isinstance(it, Amend) for it in self._pending)

    @property
    def is_reviewed(self) -> bool:
        """True if the run has yet to apply a reviewer's decision, other than a bulk approval."""
        return any(
            isinstance(item, ReviewCommand) and not (isinstance(item, Approve) and item.is_bulk)
            for item in self._pending
            if item.id not in self.state.commands
        )

    def _is_pending(self, kind: type[BaseCommand]) -> bool:
        return any(
            isinstance(item, kind) and item.id not in self.state.commands for item in self._pending
        )

    def _obsolete_reason(self) -> str:
        """Return the reason why no decision can take effect although the log has waits, or ""."""
        if self._is_replaced:
            return "its row has a newer run"
        return "the run is being cancelled" if self._is_pending(Cancel) else ""

    def wait(self, wait_id: str) -> OpenWait:
        """Return a wait that can be decided, or raise WaitEnded."""
        wait = find_wait(self.state, wait_id, with_stopped=False)
        if wait is None or self.about(wait_id) or self._obsolete_reason():
            raise self.wait_ended_error(wait_id)
        if self.is_sent_back(wait.step) or (self._is_withdrawn and not wait.is_about_effect):
            raise self.wait_ended_error(wait_id)
        return wait

    def to_correct(self) -> OpenWait:
        """Return the result, or the output at which the run has failed, or raise AgentRaftError."""
        state = self.state
        run_id = self.state.run_id
        if state.task.parent:
            problem = f"its parent has used the result. Correct run {state.task.parent}."
        elif wait := correctable(state) or next(
            (it for it in open_waits(state) if state.finished or it.about == "failure"), None
        ):
            return wait
        else:
            problem = "it has no result. Review or retry it."
        raise AgentRaftError(f"run {run_id} cannot be corrected: {problem}", run_id=run_id)

    async def describe_override(self, command: ReviewCommand) -> str:
        """Describe the check or refusal that a command overrides, or return ""."""
        wait = self.wait(command.wait)
        if isinstance(command, Edit) and wait.about == "failure":
            refusals = await refusals_of_failed_step(self._logs, self.state, wait.step)
            return "; ".join(map(describe, refusals[-1:]))
        is_unverified = isinstance(command, Approve) and wait.cause == "rejected" and wait.subject
        return "no verifier has passed the value" if is_unverified else ""

    def wait_ended_error(self, wait_id: str, *pending: ReviewCommand) -> WaitEnded:
        """Return the error for a decision that comes too late."""
        run_id = self.state.run_id
        earlier = [*self.about(wait_id), *pending]
        how = "".join(
            f" ({DECISION_OF.get(first.kind, first.kind)} by {first.by or 'a reviewer'})"
            for first in earlier[:1]
        )
        if reason := self._obsolete_reason():
            how += f", and {reason}"
        elif self._is_withdrawn:
            how += ", and its row has left the input of its batch"
        return WaitEnded(
            f"run {run_id}: the wait {wait_id:.64} has ended{how}. Review the run again.",
            run_id=run_id,
        )

    async def command(self, decision: Decision, command_id: str = "") -> DecisionCommand:
        """Return the command for a decision. See `Client.decide` for the errors."""
        wait = self.wait(decision.wait_id)
        run_id = self.state.run_id
        if decision.kind == "answer" and "answer" in wait.offered:
            decision = _with_answer_text(decision, wait.question)
        if problem := _describe_mismatch(decision, wait):
            raise AgentRaftError(f"run {run_id}: {problem}", run_id=run_id)
        command: DecisionCommand = _command_of(decision, command_id or uuid.uuid4().hex)
        if isinstance(command, Deny) and decision.blame:
            return await sending_back(self._logs, self.state, wait, decision.blame, command)
        if isinstance(command, Deny):
            check_removed_notes(self.state, wait.step, command)
        if isinstance(command, Approve) and _has_value(decision):
            offer = await Offer.read(self._logs, self.state, wait)
            command = _accepting(offer, decision, command)
        refusal = await self.describe_override(command) if wait.about == "failure" else ""
        if refusal and not command.has_reason:
            message = f"run {run_id}: {refusal}. Give the reason for overriding that as a note."
            raise AgentRaftError(message, run_id=run_id)
        # The state may have advanced during the read.
        if problem := objection(self.state, self.wait(wait.id), command):
            raise AgentRaftError(f"run {run_id}: {problem}", run_id=run_id)
        if wait.about == "question" and isinstance(command, Approve | Deny):  # A tool's approval.
            text = "yes" if isinstance(command, Approve) else "no"
            return Answer(
                command.id,
                command.by,
                wait=command.wait,
                note=command.note,
                is_bulk=command.is_bulk,
                text=text,
            )
        return command


async def inherited_objections(
    logs: RunLogs, state: RunState, folds: FoldCache | None = None
) -> list[str]:
    """Describe the `RunState.objections` of the batch row that a child run belongs to."""
    ancestors = await logs.ancestors(state.task.parent) if batch_of(state.run_id) else []
    if not ancestors:
        return []
    row = await RunDecisions.read(logs, ancestors[-1].run, folds)
    return list(map(describe_objection, row.state.objections()))


def _command_of(decision: Decision, command_id: str) -> Approve | Deny | Answer | Release:
    """Return the command for the kind of a decision, without an accepted value or a blame."""
    common = ReviewCommand(
        command_id,
        plain_text(decision.by, MAX_TEXT_CHARS),
        wait=decision.wait_id,
        note=plain_text(decision.note, MAX_TEXT_CHARS),
        is_bulk=decision.is_bulk,
    )
    match decision.kind:
        case "accept":
            return Approve(**asdict(common))
        case "reject":
            return Deny(**asdict(common), remove_notes=_texts(decision.remove_notes))
        case "answer":
            text = plain_text(decision.value)
            result = "" if decision.result is ... else plain_text(decision.result)
            effects = _texts(decision.effects)
            return Answer(**asdict(common), text=text, effects=effects, result=result)
        case "release":
            return Release(**asdict(common))


def _texts(given: Sequence[str]) -> tuple[str, ...]:
    return (given,) if isinstance(given, str) else tuple(sorted(map(str, given)))


def _with_answer_text(decision: Decision, question: Question) -> Decision:
    """Return a decision with the text that the step reads in place of a person's entries."""
    if question.unknown_effect and (decision.fields or decision.result is not ...):
        asked = question.result or Question("", cause="unknown_effect")  # The step may need none.
        entered = dataclasses.replace(decision, value=decision.result)
        entered = _with_answer_text(entered, asked)
        decision = dataclasses.replace(decision, result=entered.value, fields=entered.fields)
    if isinstance(decision.value, Cell) and not decision.fields:
        text = AnswerFields(question).text_of_cell(decision.value)
    elif question.options:
        return decision
    elif decision.value is ... and (decision.fields or question.form):
        answer = AnswerFields(question)
        text = answer.text_of(answer.draft.with_answers(decision.fields or {}))
    elif question.cause == "unknown_effect" and decision.value is not ... and not decision.fields:
        text = AnswerFields(question).text_of_given(decision.value)
    else:
        return decision
    return dataclasses.replace(decision, value=text, fields=None)


def _has_value(decision: Decision) -> bool:
    return decision.value is not ... or bool(decision.fields or decision.candidate)


def _describe_mismatch(decision: Decision, wait: OpenWait) -> str:
    """Return the reason why the kind or the arguments of a decision do not fit a wait, or ""."""
    kind = decision.kind
    value = decision.value
    if decision.blame and kind != "reject":
        return f"a decision with blame must be reject, got {kind!r:.100}."
    if decision.blame and not decision.note.strip():
        return "sending a run back needs a note, which tells the earlier step what is wrong."
    if decision.remove_notes and not decision.blame and (kind, wait.about) != ("reject", "output"):
        return "notes can be removed only when an output is rejected or a run is sent back."
    if kind not in wait.offered and not decision.blame:
        return f"the decision must be one of {', '.join(wait.offered)}, got {kind!r:.100}."
    if value is not ... and (decision.fields or decision.candidate):
        return "a value cannot be combined with fields or a candidate."
    if decision.result is not ... and not (value == "yes" and wait.question.unknown_effect):
        return "only the answer yes about an unknown outcome takes a result."
    if kind != "answer" and decision.effects:
        return NO_EFFECTS
    if kind != "answer":
        is_unused = _has_value(decision) and not (kind == "accept" and wait.takes_value)
        return f"{kind} takes no value here." if is_unused else ""
    if decision.result is not ...:
        return _describe_invalid_text("result", decision.result, is_limited=True)
    return _describe_invalid_text("answer", value, is_limited=not wait.question.options)


def _describe_invalid_text(name: str, text: object, *, is_limited: bool) -> str:
    if not isinstance(text, str):
        return f"the {name} must be text, got {type(text).__name__}."
    if is_limited and len(text) > MAX_ANSWER_CHARS:
        return f"the {name} must be at most {MAX_ANSWER_CHARS:,} characters, got {len(text):,}."
    return ""


def _accepting(offer: Offer, decision: Decision, command: Approve) -> Approve | Pick | Edit:
    value = decision.value
    if value is ...:
        if decision.candidate:
            offer = offer.narrow_to(decision.candidate)
        elif offer.candidates and offer.needs_value and not offer.merged:
            raise InvalidConfig("The vote has no disputed fields. Pass a value or a candidate.")
        value = offer.with_answers(decision.fields or {})
    elif isinstance(value, Cell):
        value = offer.read_value(value)
    return offer.accepting(value, command, needs_approval=decision.needs_approval)


async def send_decision(
    logs: RunLogs,
    folds: FoldCache,
    decision: Decision,
    command_id: str = "",
    reviewers: int = 1,
    compiled: CompiledPipeline | None = None,
) -> int:
    """Send a decision to its run. See `Client.decide`. A correction needs the pipeline."""
    # Read the run, and recognize a repeated request.
    run = await RunDecisions.read(logs, decision.run_id, folds)
    state = run.state
    for earlier in run.about(decision.wait_id)[:1]:  # Its sender may have failed before this.
        await wake_parent(logs, state.task.parent, state.run_id, earlier.id)
    if run.has(command_id):
        return 0

    # Check the decision against its wait, and its value against the type if that is known here.
    command = await run.command(decision, command_id)
    wait = run.wait(decision.wait_id)
    is_bulk_approval = isinstance(command, Approve) and command.is_bulk
    if is_bulk_approval and (found := await inherited_objections(logs, state, folds)):
        message = f"run {state.run_id}: {' '.join(found)} Review it singly."
        raise AgentRaftError(message, run_id=state.run_id)
    if isinstance(command, Edit) and wait.about == "result":
        made = correction(state, wait, command, compiled)
        command = Amend(command.id, command.by, wait=wait.id, note=command.note, decisions=(made,))
    elif isinstance(command, Edit) and compiled is not None:
        checked_edit(state, wait.step, command, compiled)

    # It is pending during its undo period, after which `send_pending` continues the sequence.
    store = PendingDecisions(logs)
    pending = (await store.read()).get(wait.id)
    if decision.undo_s and reviewers == 1:
        pending = await store.add(
            PendingDecision(state.run_id, command, time.time() + decision.undo_s)
        )
    if pending is not None and pending.command.id != command.id:
        raise run.wait_ended_error(wait.id, pending.command)
    return 0 if pending else await deliver(logs, folds, run, command, reviewers)


async def deliver(
    logs: RunLogs, folds: FoldCache, run: RunDecisions, command: DecisionCommand, reviewers: int = 1
) -> int:
    """Store a checked command, and return the number of reviewers who must still agree."""
    state = run.state
    run_id = run.state.run_id
    reject_copy(run_id, state.copy_of)

    # A correction or a label ends no wait, so an ended run stays ended.
    if isinstance(command, Amend):
        if state.finished is not None:
            await amend(logs, state, command)
        elif not run.is_idle or not await push(logs, run_id, stored_command(command)):
            raise WaitEnded(
                f"run {run_id} is running or has an unapplied decision. Run its batch to the end, "
                "and then repeat this label.",
                run_id=run_id,
            )
        return 0

    # Reopen a failed run, and collect the other reviewers' support.
    wait = run.wait(command.wait)
    entries = {wait.entry(state)}
    is_completion = wait.about == "failure"
    if state.finished is not None:
        await reopen(logs, run_id, by=command.by, anew=is_completion, is_completion=is_completion)
    if reviewers > 1:
        missing = reviewers - await _endorse(logs, folds, state, wait, command)
        if missing > 0:
            return missing
    if isinstance(command, Release):
        await release_unknown(logs, wait.lease, command.by)
        return 0

    if isinstance(command, SendBack) and command.is_from_child:
        await _send_to_ancestor(logs, folds, command)
        # The item leaves the inbox now, even if no process is running the ancestor.
        ending = stored_command(command.notice())
        await push(logs, run_id, ending, wakes_parent=False)
        return 0

    # Queue the command. The first one that names the wait is the one that applies.
    await push(logs, run_id, stored_command(command))
    run = await RunDecisions.read(logs, run_id, folds)
    if [item.id for item in run.about(wait.id)[:1]] != [command.id]:
        if find_wait(run.state, wait.id) and not run.about(wait.id):
            raise AgentRaftError(f"run {run_id} could not apply the decision. Resume it first.")
        raise run.wait_ended_error(wait.id)
    with contextlib.suppress(StoreError):  # Readers remove the entries otherwise.
        entries.add(wait.entry(run.state))
        await logs.store.unlist_waits(index_entries(logs.cipher, run_id, entries, all_keys=True))
    return 0


async def _send_to_ancestor(logs: RunLogs, folds: FoldCache, command: SendBack) -> None:
    """Queue the command that sends back the ancestor of a waiting child, or raise WaitEnded."""
    run_id = command.rejection.run
    run = await RunDecisions.read(logs, run_id, folds)
    if send_back.applies(run.state, command) and not run.is_sent_back(command.accuser):
        await push(logs, run_id, stored_command(command))
        run = await RunDecisions.read(logs, run_id, folds)
    if not run.has(command.id):
        raise run.wait_ended_error(command.wait)


async def send_pending(logs: RunLogs, within: str = "", *, waits: bool = True) -> list[str]:
    """Send the pending decisions of a run with its children, of a batch, or of the whole store.

    With `waits`, this sleeps until each undo period ends. Otherwise such decisions stay pending.
    Returns the ids of the decided runs.
    """
    store = PendingDecisions(logs)
    sent = list[str]()
    for pending in (await store.read()).values():
        left_s = pending.due_at - time.time()
        if (not within or f"{pending.run_id}.".startswith(f"{within}.")) and (waits or left_s <= 0):
            await asyncio.sleep(left_s)
            if final := await store.finalize(pending):
                await _send_final(logs, final)
                await store.remove(final)
                sent.append(pending.run_id)
    return sent


async def defer_pending(logs: RunLogs, run_id: str) -> None:
    """End the undo periods in a run and its children, without letting the decisions continue it."""
    store = PendingDecisions(logs)
    for pending in (await store.read()).values():
        is_inside = any(first.run == run_id for first in await logs.ancestors(pending.run_id))
        if not is_inside or isinstance(pending.command, Release):
            continue
        if final := await store.finalize(pending):
            command = stored_command(replace(final.command, is_deferred=True))
            receiver = pending.run_id
            if isinstance(final.command, SendBack):
                receiver = final.command.rejection.run
            if await push(logs, receiver, command, wakes_parent=False):
                await store.remove(final)


async def _send_final(logs: RunLogs, pending: PendingDecision) -> None:
    try:
        run = await RunDecisions.read(logs, pending.run_id)
        if run.has(pending.command.id):  # Another sender may have failed before this.
            await wake_parent(logs, run.state.task.parent, pending.run_id, pending.command.id)
        else:
            await deliver(logs, FoldCache(logs, 0), run, pending.command)
    except AgentRaftError as error:
        if isinstance(error, StoreError) and not isinstance(error, LogCorrupted):
            raise
        _log.warning("A decision had no effect: %s", error, extra={"run_id": pending.run_id})


async def _endorse(
    logs: RunLogs, folds: FoldCache, state: RunState, wait: OpenWait, command: ReviewCommand
) -> int:
    """Record one reviewer's support for a decision, and return the number of its supporters."""
    endorsement = Endorse(
        f"{command.id}-endorse",
        command.by,
        motion=_motion(state, wait, command),
        note=command.note,
        wait=wait.id,
        decision=command.kind,
        choice=plain_text(" ".join(command.choice), MAX_TEXT_CHARS),
    )
    await push(logs, state.run_id, stored_command(endorsement))
    run = await RunDecisions.read(logs, state.run_id, folds)
    return sum(item.motion == endorsement.motion for item in run.endorsements(wait.id))


def _motion(state: RunState, wait: OpenWait, command: ReviewCommand) -> str:
    """Return a digest of a decision that does not depend on the spelling of its value."""
    choice = [text.encode() for text in command.choice]
    if isinstance(command, Answer) and not wait.question.options:
        choice[0] = AnswerFields(wait.question).digest(command.text)
    elif isinstance(command, Answer) and command.result and wait.question.result:
        choice[1] = AnswerFields(wait.question.result).digest(command.result)
    elif isinstance(command, Edit):
        with contextlib.suppress(InvalidCell):
            shape = Shape.decode(state.plan.step(wait.step).shape)
            choice[0] = equality_digest(read_cell(json.loads(command.text), shape, STANDARD))
    return digest_of_parts(command.kind.encode(), *choice).hex()
