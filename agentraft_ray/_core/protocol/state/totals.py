"""A run's total attempts and cost, stored with its result so that batches need not read its log."""

import msgspec

from agentraft_ray._core.protocol.data.values import Answers, HumanDecision
from agentraft_ray._core.protocol.state.answers import combine_answers
from agentraft_ray._core.protocol.state.impact import AT_ONCE, STOPPED, UNKNOWN_REPLY, FirstReply
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.taxonomy import FREE, Cost

MAX_OUTPUT_BYTES = 16 * 1024


class RunTotals(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The totals of a run, such as attempts and spending, that a batch stores with each row.

    Attributes:
        log_index: The length of the log.
        attempts: The number of attempts that have ended or are waiting for a decision, excluding
            attempts that a fork inherited.
        charged: The spending that counts against the budget.
        estimated: The part of the cost that estimates calls which a crash has lost.
        inherited: The parts of the cost and of `charged` that a fork shares with its origin.
        output: The encoded output, or None if there is none or it is too large to copy into the
            row.
        accepted: See `Impact`, also for `extra` and `first_reply`.
        verdicts: The kind of verdict on each output that waits for a human. A classifier's doubt
            counts as an abstention, and not towards a batch's failure rate.
        versions: See `RunState.versions`.
        edited_by: See `BatchRow.edited_by`.
        disputed_texts: The `FieldsCounted.texts` of the steps that wait for a reviewer.
        decided: The names of the steps for which decisions hold.
        is_undecided_again: Whether only votes are undecided, and they have reused all samples.
        may_have_decisions: Whether the run, its inbox or its children may hold a decision.
        objections: See `RunState.objections`. They omit the values.
        refusals: The refused actions, which also hold for the run's parent.
        retried_index: The log position of the latest retry, or 0.
        steps: How each step was accepted, "stopped", or "" if it has not ended. It is empty for a
            pipeline of one step.
        effect_decisions: The decisions on earlier effects, which also hold for the run's parent.
        has_acting_children: Whether a child run has started an effect, or may still start one.
        score: See `BatchRow`, also for `finding`.
        cost: The run's cost, with the counts of input tokens that its view omits.
        answers: The models that have answered, or None if none is known.
        reviewed_at: The Unix time at which a reviewer has supplied the result, or 0.
        needs_value: Whether the run was reopened for a human to enter a failed step's output.
        rejections: The number of retries after a rejection, excluding those that a fork inherited.
        node_trace: For a checked node, the log positions of the trace of its commit.
    """

    log_index: int = 0
    attempts: int = 0
    charged: Cost = FREE
    inherited: tuple[Cost, Cost] = (FREE, FREE)
    output: bytes | None = None
    accepted: str = ""
    extra: Cost = FREE
    first_reply: FirstReply = UNKNOWN_REPLY
    verdicts: tuple[str, ...] = ()
    versions: dict[str, int] = {}
    edited_by: str = ""
    estimated: Cost = FREE
    disputed_texts: tuple[str, ...] = ()
    decided: tuple[str, ...] = ()
    is_undecided_again: bool = False
    may_have_decisions: bool = False
    objections: tuple[HumanDecision, ...] = ()
    refusals: tuple[HumanDecision, ...] = ()
    retried_index: int = 0
    steps: dict[str, str] = {}
    effect_decisions: tuple[HumanDecision, ...] = ()
    has_acting_children: bool = False
    score: float | None = None
    finding: str = ""
    cost: Cost = FREE
    answers: Answers | None = None
    reviewed_at: float = 0.0
    needs_value: bool = False
    rejections: int = 0
    node_trace: tuple[int, ...] = ()

    @classmethod
    def of(cls, state: RunState) -> RunTotals:
        """Return the totals of a run, without its output."""
        decisions = state.decisions
        return cls(
            state.index,
            state.attempts_ended + len(state.proposed.keys() - state.checks.keys()),
            state.charged,
            state.inherited,
            versions=state.versions,
            score=_score(state),
            finding=_finding(state),
            cost=state.cost,
            answers=_answers(state),
            reviewed_at=_reviewed_at(state) if decisions.chosen else 0.0,
            refusals=tuple(decisions.refusals("action")),
            effect_decisions=decisions.on_effects,
            has_acting_children=any(child.has_acted for child in state.started_children.values()),
            retried_index=state.reopened_position,
            needs_value=any(progress.unfilled for progress in state.progress.values()),
            rejections=state.rejected_count - state.inherited_rejections,
            node_trace=state.trace_of(0).positions if state.task.node and state.committed else (),
            estimated=state.estimated,
            edited_by="; ".join(
                f"{state.plan.name(step)}: {chosen.edited_by}"
                for step, chosen in decisions.chosen.items()
                if chosen.edited_by is not None
            ),
            decided=tuple(
                state.plan.name(step)
                for step in decisions.by_step
                if decisions.holding(step) or decisions.answers(step)
            ),
            is_undecided_again=bool(state.proposed)
            and all(_is_undecided_again(state, step) for step in state.proposed),
            may_have_decisions=bool(
                decisions.by_step or state.proposed or state.started_children or state.parked
            ),
            objections=tuple(
                msgspec.structs.replace(
                    objection, output=msgspec.structs.replace(objection.output, data=None)
                )
                for objection in state.objections()
            ),
            accepted=state.impact.accepted,
            steps=_steps(state) if state.plan.width > 1 else {},
            extra=state.impact.extra,
            first_reply=state.impact.first_reply,
            disputed_texts=tuple(
                dict.fromkeys(
                    name
                    for step in state.proposed
                    if (count := state.disputed_count(step))
                    for name in count.texts
                )
            ),
            verdicts=tuple(
                "abstain" if output.certificate.is_doubt else output.certificate.kind
                for output in state.proposed.values()
                if output.certificate
            ),
        )

    def with_output(self, output: bytes | None) -> RunTotals:
        """Return the totals with the run's encoded output, unless it is a model's large output."""
        if output is None or (len(output) > MAX_OUTPUT_BYTES and not self.reviewed_at):
            return self
        return msgspec.structs.replace(self, output=output)


def _reviewed_at(state: RunState) -> float:
    """Return when a reviewer has entered the result, or accepted it instead of a human's value."""
    last = state.plan.size - 1
    if not state.is_committed(last):
        return 0.0
    chosen = state.decisions.choice(last, state.output_digest(last))
    if chosen is None or chosen.about == "label" or chosen.is_bulk:
        return 0.0
    replaces_value = any(
        decision.kind == "accept"
        and decision.inputs == chosen.inputs
        and decision.output.digest != chosen.output.digest
        for decision in state.decisions.of(last)
        if decision.about == "label" or decision.edited_by is not None
    )
    return chosen.at if chosen.edited_by is not None or replaces_value else 0.0


def _score(state: RunState) -> float | None:
    scores = [score for score, _ in state.impact.verdicts.values()]
    scores += [child.score for key, child in state.started_children.items() if key in state.holders]
    scores += [wait.score for wait in state.parked or () if wait.children and wait.cause]
    return max((score for score in scores if score is not None), default=None)


def _finding(state: RunState) -> str:
    findings = [finding for _, finding in state.impact.verdicts.values()]
    findings += [wait.message for wait in state.parked or () if wait.children and wait.cause]
    return "; ".join(dict.fromkeys(filter(None, findings)))


def _answers(state: RunState) -> Answers | None:
    parts = [state.answers.answers()] if state.answers.commits or state.answers.stages else []
    for key, child in state.started_children.items():
        if child.answers is not None:  # The result of a child that was released is not used.
            is_used = key in state.holders
            parts.append(child.answers if is_used else Answers(stages=child.answers.stages))
    return combine_answers(parts) if parts else None


def _steps(state: RunState) -> dict[str, str]:
    plan = state.plan
    end = state.finished
    steps = {
        step.name: state.impact.steps.get(at, AT_ONCE) if state.is_committed(at) else ""
        for at, step in enumerate(plan.spec.block)
    }
    stopped = {wait.step for wait in state.parked or ()}
    if end is not None and end.error is not None:
        stopped.add(str(end.error.fields.get("step")))
    return steps | {plan.step(at).name: STOPPED for at in state.ready if plan.name(at) in stopped}


def _is_undecided_again(state: RunState, step: int) -> bool:
    poll = state.step_progress(step).poll
    verdict = state.proposed[step].certificate
    if poll is None or verdict is None or verdict.kind != "abstain":
        return False
    return all(sample.reused_calls is not None for sample in poll.samples)
