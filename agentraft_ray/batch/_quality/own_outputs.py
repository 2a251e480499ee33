"""Reads what the pipeline itself has made of a row, before any human's decision."""

import contextlib
from dataclasses import dataclass, field, replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.right_answers import PROTECTS_VALUE, OwnOutput, RightAnswer
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.protocol.data.calls import Question, WaitCause
from agentraft_ray._core.protocol.data.command_types import (
    Answer,
    Approve,
    Deny,
    Edit,
    Pick,
    SentBack,
)
from agentraft_ray._core.protocol.data.records import (
    AttemptRejected,
    CallRecorded,
    CommandTaken,
    DecisionApplied,
    OutputProposed,
    Record,
    RolledBack,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.values import HUMAN, ActionKey, Certificate, Payload
from agentraft_ray._core.protocol.state.effect_questions import is_about_outcome
from agentraft_ray._core.protocol.state.impact import BY_HUMAN
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.client import Client
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.errors import RunExpired, RunNotFound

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
        # The finding of a row that waits for an answer may be about an earlier attempt.
        if entry.status == "waiting" and entry.finding and entry.cause_kind != "answer":
            return _IN_REVIEW
        if entry.status == "succeeded" and entry.output is not None:
            return OwnOutput("shipped", entry.output)
    try:
        return await _from_log(client, table.run_id(entry))
    except RunExpired, RunNotFound:
        return _UNKNOWN


async def read_first_result(client: Client, run_id: str) -> bytes | None:
    """Return the result of a run before any correction, or None if its log has none."""
    with contextlib.suppress(RunExpired, RunNotFound):
        results = [
            (record.output, state.index)
            async for state, record in client.logs.replay(run_id)
            if isinstance(record, StepCommitted) and record.certificate.step == state.plan.size - 1
        ]
        if results:
            return await payload_data(client.logs, run_id, *results[0])
    return None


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


async def _read_result(client: Client, state: RunState, reader: _Reader) -> OwnOutput:
    """Return the own output of the last step, whatever humans have made of the earlier steps."""
    last = state.plan.size - 1
    if last not in reader.outputs:
        return await _without_output(client, state, is_decided=last in reader.decided)
    if not reader.has_passed[last]:
        return _IN_REVIEW
    data = await payload_data(client.logs, state.run_id, reader.outputs[last], state.index)
    return OwnOutput("shipped", data)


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
            is_routine = wait.cause == "approval" or is_about_outcome(wait.cause, wait.options)
            if wait.about == "question" and not is_routine:
                return _IN_REVIEW
    return _UNKNOWN


async def _read(client: Client, run_id: str) -> tuple[_Reader, RunState]:
    reader = _Reader()
    return reader, await client.logs.fold(run_id, before=reader.take)


@dataclass
class Questions:
    """The kinds of questions in a run. The approval of a start or of a tool is one kind.

    Attributes:
        asked: The kinds that the run has asked.
        answered: The kinds with an answer that an experiment would not give.
        is_unrepeatable: Whether the run has needed a judgment that no experiment would need: on
            its earlier effects after an interruption, or on a call that a human had refused.
    """

    asked: set[WaitCause] = field(default_factory=set)
    answered: set[WaitCause] = field(default_factory=set)
    is_unrepeatable: bool = False

    def update(self, other: Questions) -> None:
        """Add the questions of another run."""
        self.asked |= other.asked
        self.answered |= other.answered
        self.is_unrepeatable |= other.is_unrepeatable


@dataclass(frozen=True)
class OwnSteps:
    """The outputs of a run's steps up to a reviewer's first edit or rejection.

    Attributes:
        outputs: The outputs that had passed by then, by the position of their step.
        changed: The position of the step that the reviewer has changed, or None.
        needs_human: Whether the run had already needed a human's judgment.
        questions: The questions of the run and of its descendants.
        result: The own output of the last step, which may follow from a reviewer's value.
        changed_steps: The positions of all steps before the last that a reviewer has changed.
    """

    client: Client
    state: RunState
    outputs: dict[int, Payload]
    changed: int | None
    needs_human: bool
    questions: Questions
    result: OwnOutput
    changed_steps: set[int]

    @classmethod
    async def read(cls, client: Client, run_id: str) -> OwnSteps:
        """Read a run. Raises RunExpired and RunNotFound."""
        reader, state = await _read(client, run_id)
        result = await _read_result(client, state, reader)
        changed_steps = reader.changed_steps - {state.plan.size - 1}
        if reader.has_kept_edit and state.forked_from:
            origin = await cls.read(client, state.forked_from[0])
            if result == _UNKNOWN and state.finished is not None:  # It has kept the result too.
                result = origin.result
            return replace(
                origin, result=result, changed_steps=origin.changed_steps | changed_steps
            )
        changed, outputs, needs_human = reader.first_change or (None, *reader.snapshot())
        needs_human |= changed is not None and changed not in outputs  # The step has failed.
        if changed is None:
            needs_human |= await _without_output(client, state, is_decided=False) == _IN_REVIEW
        for started in state.started_children.values():
            record = await client.logs.record(run_id, started.position)
            assert isinstance(record, CallRecorded)
            child = await cls.read(client, record.name)
            needs_human |= changed is None and child.needs_human
            reader.questions.update(child.questions)
        return cls(
            client, state, outputs, changed, needs_human, reader.questions, result, changed_steps
        )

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
        has_copies: Whether an earlier decision has accepted an equal output.
        has_kept_edit: Whether a fork starts with a human's value, without the output before it.
        first_change: The first step that a human has changed, with the `snapshot` at that time.
        changed_steps: The `decided` steps, and the steps to which a human has sent the run back.
    """

    def __init__(self) -> None:
        self.outputs: dict[int, Payload] = {}
        self.has_passed: dict[int, bool] = {}
        self.decided: set[int] = set()
        self.protected: set[int] = set()
        self.needs_human = False
        self.questions = Questions()
        self._refused: list[ActionKey] = []
        self._has_rejection = False
        self.is_sent_back = False
        self.has_copies = False
        self.has_kept_edit = False
        self.first_change: tuple[int, dict[int, Payload], bool] | None = None
        self.changed_steps: set[int] = set()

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
        self.changed_steps.add(step)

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
            case CallRecorded(question=Question() as question):
                self._take_question(question)
            case AttemptRejected():
                self._has_rejection = True
            case RolledBack():
                self._has_rejection = True
                if record.certificate.verifier.startswith(HUMAN):
                    self._note_change(record.suspect)
                for step in {step for step, _ in record.removed} - self.decided:
                    self.outputs.pop(step, None)
                    self.has_passed.pop(step, None)

    def _take_question(self, question: Question) -> None:
        if question.cause != "unknown_effect":
            self.questions.asked.add(question.cause)
        elif not is_about_outcome(question.cause, question.options):
            # Only after a rejection is it the version's own fault that a step has run again.
            self.questions.is_unrepeatable |= not self._has_rejection

    def _take_answer(self, question: Question, answer: Answer) -> None:
        if answer.is_default:
            return
        if is_about_outcome(question.cause, question.options):
            return  # No version is at fault, and an experiment can never lose a reply.
        allows_call = question.action is not None and answer.text == "yes"
        self.needs_human |= not allows_call
        # An experiment approves any tool, but passes a guard's rule only for an equal call.
        if not (allows_call and question.cause == "approval"):
            self.questions.answered.add(question.cause)
        if allows_call and question.cause != "approval":
            self.questions.is_unrepeatable |= question.action in self._refused
        elif question.action is not None and not allows_call:
            self._refused.append(question.action)

    def _take_command(self, state: RunState, record: CommandTaken) -> None:
        command = record.command
        if isinstance(command, Approve | Deny) and state.needs_start_approval(record.step):
            self.questions.asked.add("approval")
            if isinstance(command, Deny):
                self.questions.answered.add("approval")
        if isinstance(command, Answer):
            questions = state.step_progress(record.step).questions
            self._take_answer(questions.get(command.question) or Question(""), command)
        elif isinstance(command, SentBack):
            self.is_sent_back = True
        elif isinstance(command, Deny | Edit | Pick):
            self._decide(record.step)

    def _take_earlier_decision(self, state: RunState, record: DecisionApplied) -> None:
        step = record.step
        progress = state.step_progress(step)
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
        if state.decisions.is_entered(step, output.digest) and not self.has_copies:
            self.has_kept_edit |= self.first_change is None
            return
        self.outputs[step] = output
        self.has_passed[step] = verdict.passed
        if verdict.is_held:
            self.protected.add(step)
