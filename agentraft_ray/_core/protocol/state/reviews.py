"""The decisions that a human's command makes in a given state, and the earlier ones that hold."""

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.command_types import Answer, Deny, Edit, ReviewCommand
from agentraft_ray._core.protocol.data.values import Certificate, HumanDecision, Payload
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.state.effect_answers import answers_to, as_decision
from agentraft_ray._core.protocol.state.journal import CLARIFICATION, Journal, repeat_id
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import digest, digest_of_parts

_MAX_KEPT_ANSWER_CHARS = 2_000  # The first record of each fork copies all decisions.
_NO_OUTPUT = Payload(digest(b""), 0, b"")


def build_decision(
    state: RunState, command: ReviewCommand, step: int, output: Payload, at: float
) -> HumanDecision:
    """Return the decision that a command makes on a value."""
    earlier = state.decisions.choice(step, output.digest)
    chosen = state.decisions.chosen.get(step)
    proposal = state.step_progress(step).proposal
    shown = proposal.certificate if proposal and proposal.output.digest == output.digest else None
    is_entered = state.step_progress(step).unfilled or (
        chosen is not None and chosen.about == "failure"
    )
    children = state.own_child_keys(step) if isinstance(command, Deny) else []
    edited_by = earlier.edited_by if earlier else None
    if isinstance(command, Edit):
        edited_by = command.by
    return HumanDecision(
        id=command.wait or command.id,
        kind="reject" if isinstance(command, Deny) else "accept",
        step=step,
        name=state.plan.name(step),
        inputs=state.context_digest(step),
        output=output,
        by=command.by,
        note=command.note,
        at=at,
        run=state.run_id,
        is_bulk=command.is_bulk,
        edited_by=edited_by,
        needs_approval=isinstance(command, Edit) and command.needs_approval,
        about="failure" if is_entered else "output",
        attempt=state.history(step).attempt,
        overruled_blame=shown.verifier if shown and shown.is_blame else "",
        only_child=state.started_children[children[0]].name if len(children) == 1 else "",
        seen_outputs=() if command.is_bulk else _seen_outputs(state, step),
        effects=state.effects_digest(step),
        remove_notes=command.remove_notes if isinstance(command, Deny) else (),
    )


def _seen_outputs(state: RunState, step: int) -> tuple[bytes, ...]:
    """Return the outputs in a step's review item, and in the items that have led to it."""
    seen = set(state.poll(step).outputs)
    if proposal := state.step_progress(step).proposal:
        seen.add(proposal.output.digest)
    elif state.is_committed(step):
        seen.add(state.output_digest(step))
    if chosen := state.decisions.chosen.get(step):
        seen.update(chosen.seen_outputs)
    return tuple(sorted(seen))


def decisions_in_answer(
    state: RunState, answer: Answer, step: int, at: float
) -> list[HumanDecision]:
    """Return the lasting decisions in the answer to one of a step's open questions.

    An answer can refuse an action, decide about earlier effects, or reply to the step's code.
    """
    question = state.step_progress(step).questions[answer.question]
    made = build_decision(state, answer, step, _NO_OUTPUT, at)
    decisions = []
    if question.action and answer.text == "no":
        decisions.append(replace(made, kind="reject", about="action", action=question.action))
    decisions += [
        as_decision(
            about_effect,
            state.run_id,
            step,
            state.plan.name(step),
            at,
            by=answer.by,
            note=answer.note,
            wait=answer.wait,
        )
        for about_effect in answers_to(question, answer.text, answer.effects)
    ]
    if not answer.is_default and is_own_question(state, step, answer.question):
        reply = replace(
            made,
            kind="answer",
            about="question",
            note=abbreviate(answer.text, _MAX_KEPT_ANSWER_CHARS),
            question=abbreviate(question.text, _MAX_KEPT_ANSWER_CHARS),
        )
        decisions.append(reply)
    return decisions


def is_own_question(state: RunState, step: int, key: bytes) -> bool:
    """Return True if an open question comes from the step's code, and not from the runtime."""
    question = state.step_progress(step).questions[key]
    if state.step_progress(step).blame or key.startswith(CLARIFICATION):
        return False
    return question.cause == "question" and not question.action


def find_earlier_answers(state: RunState, step: int, key: bytes) -> list[HumanDecision]:
    """Return the answers that a step received before it ran again and asked question `key`."""
    progress = state.step_progress(step)
    attempt = state.history(step).attempt
    journal = Journal() if progress.journal is None else progress.journal

    def is_earlier(answer: HumanDecision) -> bool:
        if answer.id not in journal.answered or answer.attempt != attempt:
            return True
        # A replay that words its question differently never collects the answer.
        asked, position = journal.answered[answer.id]
        return (
            position < progress.opened[key]
            and asked in journal.answers
            and repeat_id(asked, journal.answers[asked]) not in progress.opened
        )

    answers = state.decisions.answers(step) if is_own_question(state, step, key) else []
    return list(filter(is_earlier, answers))


def decisions_in_denial(
    state: RunState, command: Deny, step: int, at: float
) -> list[HumanDecision]:
    """Return the decisions of a command that rejects a step's outputs or its start."""
    made = build_decision(state, command, step, _NO_OUTPUT, at)
    if state.step_progress(step).unfilled:  # The item has offered the value of the last decision.
        return [replace(made, output=last.output) for last in entered_before(state, step)]
    if not command.output:
        return [replace(made, about="running")]
    return [replace(made, output=output) for output in state.waiting_outputs(step)]


def entered_before(state: RunState, step: int) -> list[HumanDecision]:
    """Return the step's last decision, if a human has entered its output after a failure."""
    last = state.decisions.of(step)[-1:]
    return [item for item in last if (item.kind, item.about) == ("accept", "failure")]


def is_overruled(state: RunState, certificate: Certificate) -> bool:
    """Return True if a human has accepted this value against the same finding before.

    A human's value also overrules every finding that is not retryable, even an unseen one.
    """
    chosen = state.decisions.choice(certificate.step, certificate.output)
    findings = certificate.firm_findings
    if chosen and not chosen.is_bulk and certificate.is_doubt:
        return True
    if chosen is None or not chosen.overruled:
        return False
    is_seen = {*findings} <= {*chosen.seen_findings}
    return state.is_copied() or (is_seen and chosen.overruled == finding_digest(state, certificate))


def finding_digest(state: RunState, verdict: Certificate) -> bytes:
    """Return a digest of a verdict's goal, policy, evidence, error type and checks."""
    evidence = state.trace_of(verdict.step, verdict.sample).evidence
    texts = (verdict.error_type, *sorted(verdict.checks))
    return digest_of_parts(verdict.goal, verdict.policy, evidence, *map(str.encode, texts))
