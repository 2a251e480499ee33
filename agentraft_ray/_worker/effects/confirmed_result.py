"""The result of an effect that has happened, but whose response was lost."""

from __future__ import annotations

import contextlib
import json

from agentraft_ray._protocol.records import Question
from agentraft_ray._values.codec import encode_output
from agentraft_ray._values.output_type import OutputType
from agentraft_ray._worker.journal.call import StepCall
from agentraft_ray._worker.journal.questions import AnswerForm
from agentraft_ray.errors import AgentRaftError, OutputMismatch

__all__ = ["ask_for_result"]


async def ask_for_result(call: StepCall, question_id: bytes) -> bytes:
    """Return the encoded result that a human enters, or None if the declared type allows it."""
    declared = call.spec.output_type
    if declared is None or _allows_none(declared):
        return encode_output(None)
    form = None
    with contextlib.suppress(TypeError):  # A type that has no form is entered as JSON.
        form = AnswerForm(declared.annotation)

    def encoded(answer: str) -> bytes:
        if not answer.strip():
            raise ValueError("the result must not be empty")
        try:
            if form is None:
                return declared.encode(declared.validate(json.loads(answer), "The result", "new"))
            return declared.encode(form.read(answer))
        except AgentRaftError as error:
            raise ValueError(str(error)) from error

    question = Question(
        f"The effect {call.spec.name!r} has happened, but its result was lost. What did the "
        "service return? Enter the result from its records, such as the reference of a payment.",
        form=form.schema if form else "{}",
        cause="unknown_effect",
    )
    return await call.execution.valid_answer(call.scope, question_id, question, encoded)


def _allows_none(declared: OutputType) -> bool:
    try:
        declared.validate(None, "The result", "new")
    except OutputMismatch:
        return False
    return True
