"""Reads what the pipeline itself has made of a row, before any human's decision."""

from __future__ import annotations

from dataclasses import dataclass

from agentraft_ray._protocol.command_types import Answer, Deny, Edit, Pick, SentBack
from agentraft_ray._protocol.effect_questions import is_about_outcome
from agentraft_ray._protocol.impact import BY_HUMAN
from agentraft_ray._protocol.records import (
    HUMAN,
    CallRecorded,
    Certificate,
    CommandTaken,
    DecisionApplied,
    OutputProposed,
    Payload,
    Question,
    Record,
    RolledBack,
    StepCommitted,
)
from agentraft_ray._protocol.state import RunState
from agentraft_ray.checkpoint._batches.right_answers import PROTECTS_VALUE, OwnOutput, RightAnswer
from agentraft_ray.checkpoint._batches.table import BatchTable, Entry
from agentraft_ray.client import Client
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.errors import RunExpired, RunNotFound

__all__ = ["OwnSteps", "is_untouched", "read_own_output"]

_IN_REVIEW = OwnOutput("in_review")
_FAILED = OwnOutput("failed")
_UNKNOWN = OwnOutput("unknown")


def is_untouched(entry: Entry) -> bool:
    """Return True if no human's decision applies to a row's run."""
    return not (entry.decided or entry.edited_by or entry.accepted == BY_HUMAN)


async def read_own_output(client: Client, table: BatchTable, entry: Entry) -> OwnOutput:
    """Return the own output of a row that `has_ended`. Most rows need no log."""
    if entry.own is not None:
        return entry.own
    if is_untouched(entry):
        if entry.status == "failed":
            return _IN_REVIEW if entry.is_undecided else _FAILED
        if entry.status == "waiting" and entry.finding:
            return _IN_REVIEW
        if entry.status == "succeeded" and entry.output is not None:
            return OwnOutput("shipped", entry.output)
    try:
        return await _from_log(client, table.run_id(entry))
    except (RunExpired, RunNotFound):
        return _UNKNOWN


async def _from_log(client: Client, run_id: str) -> OwnOutput:
    reader, state = await _read(client, run_id)
    last = state.plan.size - 1
    if reader.is_disputed or reader.is_sent_back or reader.decided - {last}:
        return _IN_REVIEW
    if last not in reader.outputs:
        return await _without_output(client, state, is_decided=last in reader.decided)
    if state.impact.accepted == BY_HUMAN and not reader.has_copies and not reader.decided:
        return _IN_REVIEW  # A human has decided in a child run.
    data = await payload_data(client.logs, run_id, reader.outputs[last], state.index)
    protects_value = last in reader.protected and not state.has_commit(last)
    return OwnOutput(PROTECTS_VALUE if protects_value else "shipped", data)


async def _without_output(client: Client, state: RunState, *, is_decided: bool) -> OwnOutput:
    if state.finished is not None and state.finished.outcome == "succeeded" and not is_decided:
        return _UNKNOWN  # A fork has copied only the human's value.
    if state.finished is not None or is_decided:
        return _FAILED
    parked = state.parked or ()
    if any(wait.cause for wait in parked):
        return _IN_REVIEW
    if any(wait.kind == "answer" for wait in parked):
        for wait in await client.waits(state.run_id):
            if wait.about == "question" and not is_about_outcome(wait.cause, wait.options):
                return _IN_REVIEW
    return _UNKNOWN


async def _read(client: Client, run_id: str) -> tuple[_Reader, RunState]:
    reader = _Reader()
    state = RunState(run_id)
    async for after, _ in client.logs.replay(run_id, reader.take):
        state = after
    return reader, state


@dataclass(frozen=True)
class OwnSteps:
    """The outputs of a run's steps up to a reviewer's first edit or rejection.

    Attributes:
        outputs: The outputs that had passed by then, by the position of their step.
        changed: The position of the step that the reviewer has changed, or None.
        needs_human: Whether the run had already needed a human's judgment.
        has_asked: Whether a step of the run or of a descendant has asked a question.
        is_answered: Whether a human has answered such a question.
    """

    client: Client
    state: RunState
    outputs: dict[int, Payload]
    changed: int | None
    needs_human: bool
    has_asked: bool
    is_answered: bool

    @classmethod
    async def read(cls, client: Client, run_id: str) -> OwnSteps:
        """Read a run. Raises RunExpired and RunNotFound."""
        reader, state = await _read(client, run_id)
        if reader.has_kept_edit and state.forked_from:
            return await cls.read(client, state.forked_from[0])
        changed, outputs, needs_human = reader.first_change or (None, *reader.snapshot())
        needs_human |= changed is not None and changed not in outputs  # The step has failed.
        has_asked = reader.has_asked
        is_answered = reader.is_answered
        if changed is None:
            needs_human |= await _without_output(client, state, is_decided=False) == _IN_REVIEW
            for started in state.started_children.values():
                record = await client.logs.record(run_id, started.position)
                assert isinstance(record, CallRecorded)
                child = await cls.read(client, record.name)
                needs_human |= child.needs_human
                has_asked |= child.has_asked
                is_answered |= child.is_answered
        return cls(client, state, outputs, changed, needs_human, has_asked, is_answered)

    async def output(self, step: int) -> bytes | None:
        """Return the encoded output of a step, or None if none has passed."""
        if step not in self.outputs:
            return None
        state = self.state
        return await payload_data(self.client.logs, state.run_id, self.outputs[step], state.index)

    async def read_entered_value(self, step: int) -> RightAnswer | None:
        """Return the committed output of a step if a reviewer has entered it, or else None."""
        state = self.state
        if not state.is_committed(step):
            return None
        chosen = state.decisions.choice(step, state.output_digest(step))
        if chosen is None or chosen.edited_by is None:
            return None
        value = (await self.client.outputs_of(state, None).fetch([step]))[step]
        return RightAnswer(value, "review", at=chosen.at, is_exact=True)


class _Reader:
    """A collector of each step's latest verdict before a human has changed the step's output.

    Attributes:
        decided: The steps whose outputs a human has changed. Their later records are ignored.
        protected: The steps whose outputs have waited to protect a human's value.
        needs_human: Whether the run could not have continued without a human's judgment.
        has_asked: Whether a step has asked a question of its own.
        is_answered: Whether a human has answered such a question.
        has_copies: Whether an earlier decision has accepted an equal output.
        has_kept_edit: Whether a fork starts with a human's value, without the output before it.
        first_change: The first step that a human has changed, with the `snapshot` at that time.
    """

    def __init__(self) -> None:
        self.outputs: dict[int, Payload] = {}
        self.has_passed: dict[int, bool] = {}
        self.decided: set[int] = set()
        self.protected: set[int] = set()
        self.needs_human = False
        self.has_asked = False
        self.is_answered = False
        self.is_sent_back = False
        self.has_copies = False
        self.has_kept_edit = False
        self.first_change: tuple[int, dict[int, Payload], bool] | None = None

    @property
    def is_disputed(self) -> bool:
        """True if the run has needed a human's judgment, or an output has not passed."""
        return self.needs_human or not all(self.has_passed.values())

    def snapshot(self) -> tuple[dict[int, Payload], bool]:
        """Return the outputs that have passed so far, and `is_disputed`."""
        passed = {step: output for step, output in self.outputs.items() if self.has_passed[step]}
        return passed, self.is_disputed

    def _note_change(self, step: int) -> None:
        self.first_change = self.first_change or (step, *self.snapshot())

    def _decide(self, step: int) -> None:
        self._note_change(step)
        self.decided.add(step)

    def take(self, state: RunState, record: Record) -> None:
        """Receive a record with the state before it."""
        match record:
            case CommandTaken(applied=True):
                self._take_command(state, record)
            case DecisionApplied() if record.step not in self.decided:
                self._take_earlier_decision(state, record)
            case OutputProposed(certificate=verdict) | StepCommitted(certificate=verdict) if (
                verdict is not None and verdict.step not in self.decided
            ):
                self._take_verdict(state, verdict, record.output)
            case CallRecorded(question=Question(cause="question")):
                self.has_asked = True
            case RolledBack():
                if record.certificate.verifier.startswith(HUMAN):
                    self._note_change(record.suspect)
                for step in {step for step, _ in record.removed} - self.decided:
                    self.outputs.pop(step, None)
                    self.has_passed.pop(step, None)

    def _take_command(self, state: RunState, record: CommandTaken) -> None:
        command = record.command
        if isinstance(command, Answer):
            question = state.of(record.step).questions.get(command.question)
            if question is not None and is_about_outcome(question.cause, question.options):
                return  # No version is at fault, and an experiment can never lose a reply.
            is_approval = question is not None and question.cause == "approval"
            self.needs_human |= not (command.is_default or (is_approval and command.text == "yes"))
            is_own = question is not None and question.cause == "question"
            self.is_answered |= is_own and not command.is_default
        elif isinstance(command, SentBack):
            self.is_sent_back = True
        elif isinstance(command, Deny | Edit | Pick):
            self._decide(record.step)

    def _take_earlier_decision(self, state: RunState, record: DecisionApplied) -> None:
        step = record.step
        progress = state.of(step)
        if state.has_commit(step):  # A correction of the result.
            self._decide(step)
        elif progress.proposal is not None:  # The decision replaces a known wrong output.
            self.outputs[step] = progress.proposal.output
            self.has_passed[step] = True
            self._decide(step)
        else:
            self.has_copies = True
            is_disputed = progress.poll is not None and len(progress.poll.outputs) > 1
            self.needs_human |= is_disputed and len(record.decision.seen_outputs) > 1

    def _take_verdict(self, state: RunState, verdict: Certificate, output: Payload) -> None:
        step = verdict.step
        chosen = state.decisions.choice(step, output.digest)
        if chosen is not None and chosen.edited_by is not None and not self.has_copies:
            self.has_kept_edit |= self.first_change is None
            return
        self.outputs[step] = output
        self.has_passed[step] = verdict.passed
        if verdict.is_held:
            self.protected.add(step)
