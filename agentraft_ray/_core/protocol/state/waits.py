"""The decisions that a run needs from humans, and the rule for which decision fits which wait.

The culprit of a wait is the name of a check, a voter or an exception. It quotes no data, so it may
appear in logs.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.protocol.data.calls import Question, WaitCause
from agentraft_ray._core.protocol.data.command_types import Answer, Approve, Pick, ReviewCommand
from agentraft_ray._core.protocol.data.messages import WaitEntry
from agentraft_ray._core.protocol.data.values import HumanDecision
from agentraft_ray._core.protocol.data.waits import Wait, waits_only_for_humans
from agentraft_ray._core.protocol.state.decisions import describe_objection
from agentraft_ray._core.protocol.state.effect_answers import selection_problem
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import digest_of_parts

CommandKind = Literal["approve", "deny", "pick", "edit", "answer", "release"]
DecisionKind = Literal["accept", "reject", "answer", "release"]
DECISION_OF: dict[str, DecisionKind] = {
    "approve": "accept",
    "pick": "accept",
    "edit": "accept",
    "deny": "reject",
    "back": "reject",
    "sent_back": "reject",
    "answer": "answer",
    "release": "release",
}
"""The decision behind each kind of command. The log records where an accepted value came from."""
NO_EFFECTS = "only the answers 'same' and 'undone' take effects."
WaitSubject = Literal["output", "running", "question", "entity", "failure", "result"]
_KINDS = {"question": "answer", "entity": "entity"}  # The other subjects need an approval.


class OpenWait(NamedTuple):
    """A decision that a run needs.

    Attributes:
        id: A digest of the run, the step, the content, and the point at which the wait began.
        position: The position of the record that began the wait.
        subject: The digest of the output, the id of the question, or b"".
    """

    id: str
    cause: WaitCause
    about: WaitSubject
    step: int
    position: int
    decisions: tuple[CommandKind, ...]
    subject: bytes = b""
    question: Question = Question("")
    lease: tuple[str, str] = ("", "")

    @property
    def offered(self) -> tuple[DecisionKind, ...]:
        """The decisions that a reviewer can make."""
        return tuple(sorted({DECISION_OF[kind] for kind in self.decisions}))

    @property
    def takes_value(self) -> bool:
        """True if a reviewer can enter the step's output."""
        return "edit" in self.decisions

    @property
    def is_about_effect(self) -> bool:
        """True if the wait concerns an effect that has already started."""
        return self.cause == "unknown_effect" or bool(self.question.effects)

    def entry(self, state: RunState) -> WaitEntry:
        # A retry or a declined rollback revives waits, whose entries may be removed at any time.
        position = max(self.position, state.revived_position)
        return WaitEntry(self.cause, state.pipeline_name, state.admitted_at, self.step, position)


def open_waits(state: RunState, *, with_stopped: bool = False) -> list[OpenWait]:
    """Return the waits of a run, without those of its child runs.

    A run that failed with `OutputUndecided` keeps its outputs' waits, as a decision reopens it.
    The waits of stopped steps are withdrawn, but a decision that was already sent still counts.
    """
    ended = state.finished
    if ended is not None and (ended.error is None or ended.error.kind != "OutputUndecided"):
        return []
    steps = [step for step in sorted(state.ready) if with_stopped or not state.is_stopped(step)]
    waits = [wait for step in steps for wait in _waits_of_step(state, step)]
    return [wait for wait in waits if ended is None or wait.about == "output"]


def identify_waits(state: RunState) -> tuple[Wait, ...]:
    """Return the waits of a waiting run with their ids. Each question gets a wait of its own."""
    found = []
    for wait in state.parked or ():
        step = state.plan.index_of(wait.step)
        if wait.children or step is None or not waits_only_for_humans([wait]):
            found.append(wait)
            continue
        identified = [
            replace(wait, id=other.id, message=other.question.text)
            if other.about == "question"
            else replace(wait, id=other.id)
            for other in _waits_of_step(state, step)
            if _KINDS.get(other.about, "approval") == wait.kind
        ]
        found += identified or [wait]
    return tuple(found)


def list_reasons(waits: Iterable[Wait]) -> tuple[str, ...]:
    """Return the value of `RunResult.waiting_for`, in which a step's questions share one entry."""
    joined: list[Wait] = []
    for wait in waits:
        if joined and _are_questions_of_one_step(joined[-1], wait):
            joined[-1] = replace(joined[-1], message=f"{joined[-1].message}; {wait.message}")
        else:
            joined.append(wait)
    return tuple(map(str, joined))


def _are_questions_of_one_step(first: Wait, second: Wait) -> bool:
    is_same_step = (first.step, first.children) == (second.step, second.children)
    return is_same_step and first.kind == second.kind == "answer"


def correctable(state: RunState) -> OpenWait | None:
    """Return the result or the missing output of an ended run, which the inbox does not list."""
    if state.finished is None or state.task.parent:
        return None
    if state.finished.outcome == "succeeded":
        step = state.plan.size - 1
        at = state.position(step)
        output = state.output_digest(step)
        wait_id = _wait_id(state, step, at, output)
        return OpenWait(wait_id, "approval", "result", step, at, ("edit",), output)
    failed = state.failed_step
    return None if failed is None else _failure(state, failed)._replace(decisions=("edit",))


def find_wait(state: RunState, wait_id: str, *, with_stopped: bool = True) -> OpenWait | None:
    """Return the open or `correctable` wait with this id, or None."""
    waits = [*open_waits(state, with_stopped=with_stopped), correctable(state)]
    return next((wait for wait in waits if wait and wait.id == wait_id), None)


def wait_entries(state: RunState) -> tuple[WaitEntry, ...]:
    """Return the entries that a run needs in the index of the review inbox."""
    return tuple(wait.entry(state) for wait in open_waits(state))


def _wait_id(state: RunState, step: int, *content: object) -> str:
    run = (state.run_id, state.admitted_at, step)
    return digest_of_parts(*map(msgspec.msgpack.encode, (run, content))).hex()[:32]


def _failure(state: RunState, step: int) -> OpenWait:
    history = state.history(step)
    at = state.step_progress(step).unfilled
    wait_id = _wait_id(state, step, "failure", history.attempt, history.entries)
    error = Question(history.message)
    return OpenWait(wait_id, "rejected", "failure", step, at, ("deny", "edit"), question=error)


def _waits_of_step(state: RunState, step: int) -> Iterator[OpenWait]:
    if state.step_progress(step).unfilled and not state.step_progress(step).blame:
        yield _failure(state, step)
        return
    name = partial(_wait_id, state, step)
    kinds: tuple[CommandKind, ...]
    for key, asked in state.step_progress(step).questions.items():
        at = state.step_progress(step).opened[key]
        kinds = ("approve", "deny", "answer") if asked.cause == "approval" else ("answer",)
        wait_id = name(at, key, asked.text, asked.options)
        yield OpenWait(wait_id, asked.cause, "question", step, at, kinds, key, asked)
    if state.step_progress(step).blame:  # Only the question about the rollback is open.
        return
    proposal = state.step_progress(step).proposal
    if proposal is not None and (verdict := proposal.certificate) is not None:
        at = state.step_progress(step).opened[b""]
        kinds = ("deny", "edit") if verdict.is_disagreement else ("approve", "deny", "edit")
        kinds += ("pick",) if state.step_progress(step).poll else ()
        wait_id = name(at, verdict.inputs, verdict.output, verdict.kind)
        yield OpenWait(wait_id, verdict.cause, "output", step, at, kinds, verdict.output)
    elif proposal is None and state.needs_start_approval(step):
        parents, inputs, *_ = state.verdict_binding(step)
        at = max((state.reopened_position, state.step_progress(step).opened.get(b"", 0), *parents))
        yield OpenWait(name(at, inputs), "approval", "running", step, at, ("approve", "deny"))
    for wait in state.parked or ():
        if wait.kind == "entity" and wait.step == state.plan.name(step) and not wait.children:
            yield OpenWait(
                name(wait.message),  # The message names one lease.
                "unknown_effect",
                "entity",
                step,
                state.parked_position,
                ("release",),
                question=Question(wait.message),
                lease=wait.lease,
            )


def earlier_decisions(state: RunState, wait: OpenWait) -> list[HumanDecision]:
    """Return the decisions beside which an output or a start waits, oldest first."""
    if wait.about == "running":
        lost = [item for item in state.decisions.of(wait.step) if item.kind == "lost"]
        return lost + state.decisions.refusals("running", wait.step)
    if wait.about != "output":
        return state.decisions.of(wait.step) if wait.about == "failure" else []
    proposal = state.proposed[wait.step]
    decisions = state.decisions.of(wait.step)
    if proposal.certificate is not None and proposal.certificate.is_held:
        return decisions
    # A fork or retry can revive a wait that was decided in the meantime.
    return [decision for decision in decisions if decision.at > proposal.at]


def objection(state: RunState, wait: OpenWait, command: ReviewCommand) -> str:
    """Return the reason why a decision cannot apply to an open wait, or ""."""
    if isinstance(command, Approve) and (reason := _approval_objection(state, wait, command)):
        return reason
    if command.kind not in wait.decisions:
        return f"the decision must be one of {', '.join(wait.decisions)}, got {command.kind!r}."
    if isinstance(command, Pick) and state.poll(wait.step).find(command.candidate) is None:
        known = ", ".join(candidate.id for candidate in state.poll(wait.step).candidates())
        return f"the candidate must be one of {known}, got {command.candidate!r:.100}."
    return _answer_objection(wait.question, command) if isinstance(command, Answer) else ""


def _approval_objection(state: RunState, wait: OpenWait, command: Approve) -> str:
    step = state.plan.name(wait.step)
    if wait.cause == "disagreement":
        return (
            f"the voters of step {step!r} did not agree, so there is no output to accept. "
            f"Pass a value, fields or a candidate: agentraft review {state.run_id}"
        )
    if wait.about in ("failure", "result"):
        return f"step {step!r} has no output that waits. Pass a value or fields."
    if command.kind not in wait.decisions:
        return ""
    if wait.cause != "approval" and not command.has_reason:
        return (
            f"the output of step {step!r} has not passed verification. Correct or reject it, "
            "or give the reason for accepting it as a note."
        )
    if command.is_bulk and (reason := _bulk_skip_reason(state, wait)):
        return f"{reason} Review it singly."
    return ""


def _answer_objection(question: Question, answer: Answer) -> str:
    """Return the reason why an answer does not fit the options or effects of a question, or ""."""
    if question.options and answer.text not in question.options:
        return (
            f"the answer to {question.text!r:.200} must be one of "
            f"{', '.join(map(repr, question.options))}, got {answer.text!r:.100}"
        )
    if question.effects and answer.is_bulk:
        return "the question is about an earlier effect. Review it singly."
    if question.effects and answer.text in ("same", "undone"):
        return selection_problem(question.effects, answer.effects, answer.text)
    return NO_EFFECTS if answer.effects else ""


def _bulk_skip_reason(state: RunState, wait: OpenWait) -> str:
    """Return the reason why a bulk approval skips a wait, or ""."""
    step = state.plan.name(wait.step)
    if state.step_progress(wait.step).invalid_edit:
        return f"a reviewer has tried to correct the output of step {step!r}."
    proposal = state.step_progress(wait.step).proposal
    if proposal and proposal.certificate and proposal.certificate.has_fault:
        return f"a verifier of step {step!r} could not run."
    earlier = [
        decision
        for decision in earlier_decisions(state, wait)
        if not decision.confirms(wait.subject)
    ]
    if any(decision.is_refusal or not decision.is_bulk for decision in earlier):
        what = "start" if wait.about == "running" else "output"
        return f"a reviewer has decided on an earlier {what} of step {step!r}."
    return " ".join(map(describe_objection, state.objections()))
