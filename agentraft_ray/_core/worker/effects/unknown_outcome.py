"""The question whether an effect without a recorded result has happened."""

import time
from functools import partial

from msgspec.structs import replace

from agentraft_ray._core.log.lineage import fold_ancestors
from agentraft_ray._core.log.listed_effects import to_listed_effect
from agentraft_ray._core.log.traces import StartedEffect
from agentraft_ray._core.protocol.data.calls import Question
from agentraft_ray._core.protocol.data.values import EffectRef, OutcomeAnswer
from agentraft_ray._core.protocol.state.effect_answers import answers_to, as_decision
from agentraft_ray._core.protocol.state.effect_questions import (
    unknown_effect_question,
    unknown_effect_question_id,
)
from agentraft_ray._core.worker.effects.history import EffectHistory
from agentraft_ray._core.worker.journal.asking import wait_for_answer
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._util.tracebacks import CAUSE_SEPARATOR


def was_asked(history: EffectHistory, effect: StartedEffect) -> bool:
    """Return True if the question about an effect's latest execution is open or answered."""
    is_open = _question_id(history, effect.ref) in history.asked
    return is_open or _find_answer(history, effect) is not None


async def ask_for_outcome(
    history: EffectHistory,
    scope: Scope,
    effect: StartedEffect,
    result: tuple[bytes, Question] | None = None,
) -> OutcomeAnswer:
    """Return a human's answer about an unknown outcome. Suspend the step until there is one.

    `result` has the id and the question that would follow "yes". The human may answer both at once.
    """
    execution = history.execution
    ctx = execution.host.ctx
    if _find_answer(history, effect) is None and ctx.task.parent:
        await _adopt_answers_of_ancestors(history, effect.ref)
    if (answer := _find_answer(history, effect)) is not None:
        return answer
    question_id = _question_id(history, effect.ref)
    question = _build_question(effect)
    if result is not None:
        question = replace(question, result_id=result[0], result=result[1])
    # From now on, no call repeats the effect with its key, because the human may act on the answer.
    history.asked.add(question_id)
    text = await wait_for_answer(execution, scope, question_id, question)
    await history.refresh()
    if _find_answer(history, effect) is None:
        # A question that 0.8 has stored names no execution, so its answer is not a decision yet.
        [given] = answers_to(question, text, ())
        decision = as_decision(given, ctx.run_id, 0, ctx.step_name, time.time())
        await history.refresh(decisions=(decision,))
    answer = _find_answer(history, effect)
    assert answer is not None
    return answer


def _find_answer(history: EffectHistory, effect: StartedEffect) -> OutcomeAnswer | None:
    return effect.find_outcome(history.catalog.answers_about(effect.ref))


async def _adopt_answers_of_ancestors(history: EffectHistory, ref: EffectRef) -> None:
    """Copy the answers that ancestors received about an effect, after this run had failed."""
    execution = history.execution
    read = partial(fold_ancestors, parent=execution.host.ctx.task.parent)
    decisions = tuple(
        decision
        for state in await execution.use_logs(read)
        for decision in state.decisions.on_effects
        if decision.effect and decision.effect.is_outcome and decision.effect.effect.id == ref.id
    )
    if decisions:
        await history.refresh(decisions=decisions)


def _build_question(effect: StartedEffect) -> Question:
    record = effect.record
    if record.error is not None:
        reason = record.error.message.partition(CAUSE_SEPARATOR)[0]  # The log has the causes.
    else:
        reason = record.details.error if record.details else ""
    return unknown_effect_question(record, effect.ref, to_listed_effect(effect).call, reason)


def _question_id(history: EffectHistory, ref: EffectRef) -> bytes:
    key = ref.key if ref.lineage == history.catalog.lineage else ref.id.encode()
    return unknown_effect_question_id(key, ref.position)
