"""The result of an effect that has happened, but whose response was lost.

A function with `-> None` needs no result, and an agent's model is told that the call succeeded.
Without a return type, an entry such as 4711 stays text, and other text is read as JSON if possible.
A number is passed as `result=120` in Python, or as
`--field result=120 --field "kind_of_result=number or JSON"`.
"""

import json
from typing import Any, TypeVar

from agentraft_ray._core.protocol.data.calls import Question
from agentraft_ray._core.protocol.state.effect_questions import OUTCOMES
from agentraft_ray._core.worker.journal.asking import wait_for_valid_answer
from agentraft_ray._core.worker.journal.call import CallSpec, StepCall
from agentraft_ray._core.worker.journal.questions import AnswerForm
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import AgentRaftError, OutputMismatch

_ADVICE_WITHOUT_TYPE = (
    " The function has no return type, so enter text or JSON, or null if it returns nothing."
)


def build_result_question(spec: CallSpec) -> Question | None:
    """Return the question for an effect's result, or None if its declared type allows None.

    A type that allows anything, as a missing annotation does, does not count as allowing None.
    """
    declared = spec.output_type
    assert declared is not None
    text = (
        f"The effect {spec.name!r} has happened, but its result was lost. What did the "
        "service return? Enter the result from its records, such as the reference of a payment."
    )
    if not _is_typed(declared):
        return Question(text + _ADVICE_WITHOUT_TYPE, cause="unknown_effect")
    if _allows_none(declared):
        return None
    form = _find_form(declared)
    return Question(text, form=form.schema if form else "{}", cause="unknown_effect")


async def ask_for_result(call: StepCall, question_id: bytes, question: Question) -> bytes:
    """Return the encoded result that a human enters."""
    declared = call.spec.output_type
    assert declared is not None
    is_typed = _is_typed(declared)
    form = _find_form(declared) if is_typed else None

    def encode_answer(answer: str) -> bytes:
        if not answer.strip():
            raise ValueError("the result must not be empty")
        if answer.strip() in OUTCOMES and (not is_typed or declared.annotation is str):
            raise ValueError("this answers the previous question; enter the service's reply")
        try:
            if not is_typed:
                return declared.encode(_json_or_text(answer))
            if form is None:
                return declared.encode(declared.validate(json.loads(answer), "The result", "new"))
            return declared.encode(form.read(answer))
        except AgentRaftError as error:
            raise ValueError(str(error)) from error

    return await wait_for_valid_answer(
        call.execution, call.scope, question_id, question, encode_answer
    )


def _is_typed(declared: OutputType) -> bool:
    annotation = declared.annotation
    return not (annotation is Any or annotation is object or isinstance(annotation, TypeVar))


def _find_form(declared: OutputType) -> AnswerForm | None:
    try:
        return AnswerForm(declared.annotation)
    except TypeError:  # A type that has no form is entered as JSON.
        return None


def _json_or_text(answer: str) -> Any:
    """Parse an answer. A number stays text unless it reads the same, because 12E4 may be an id."""
    try:
        value = json.loads(answer)
    except ValueError:
        return answer
    if isinstance(value, float) and repr(value) != answer.strip():
        return answer
    return value


def _allows_none(declared: OutputType) -> bool:
    try:
        declared.validate(None, "The result", "new")
    except OutputMismatch:
        return False
    return True
