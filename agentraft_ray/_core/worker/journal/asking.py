"""The questions that a call asks a human, while its step waits or is suspended."""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.protocol.data.calls import Question
from agentraft_ray._core.protocol.data.messages import AskQuestion, QuestionStatus
from agentraft_ray._core.protocol.state.journal import repeat_id
from agentraft_ray._core.worker.journal.execution import Execution
from agentraft_ray._core.worker.journal.hosts import Pause
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray.errors import NonRetryableError

STOPPED_BY_REVIEWER = (
    "a reviewer stopped the step, because it could repeat an effect or contradict one"
)


async def wait_for_answer(
    execution: Execution, scope: Scope, question_id: bytes, question: Question
) -> str:
    """Return the answer to a question, or suspend the step if there is none yet."""
    execution.unread_answers.pop(question_id, None)
    status: QuestionStatus = await execution.request(AskQuestion(question_id, question))
    if status.answer is None:
        for observer in execution.question_observers:
            observer(scope, question)
        await execution.wait_outside(scope, Pause())
    return status.answer


async def wait_for_valid_answer[T](
    execution: Execution,
    scope: Scope,
    question_id: bytes,
    question: Question,
    read: Callable[[str], T],
    on_asked: Callable[[bytes], None] = lambda _: None,
) -> T:
    """Return the first answer that `read` converts without a ValueError.

    After an invalid answer, the question is repeated under a new id, which `on_asked` receives.
    """
    asked = question
    while True:
        answer = await wait_for_answer(execution, scope, question_id, asked)
        try:
            return read(answer)
        except ValueError as error:
            on_asked(question_id := repeat_id(question_id, answer))
            problem = plain_text(f" ({answer!r:.100} is not valid: {error})")
            asked = replace(question, text=question.text + problem)


async def ask_about_skipped_answers(execution: Execution, scope: Scope) -> None:
    """Ask a human before a new effect, if edited code no longer asks an answered question."""
    await execution.wait_while_active(lambda: bool(execution.unread_answers))
    for question_id, (text, answer) in list(execution.unread_answers.items()):
        risk = (
            f"The step is about to act, but no longer asks {text!r:.500}. That question was "
            f"answered with {answer!r:.500}."
        )
        await ask_to_continue(execution, scope, (b"skipped answer", question_id), risk)
        execution.unread_answers.pop(question_id, None)


async def ask_to_continue(
    execution: Execution, scope: Scope, about: Iterable[bytes], risk: str
) -> None:
    """Ask a human whether to continue despite a risk that no list of effects describes."""
    question = Question(f"{risk} Continue anyway?", ("continue", "fail"), cause="unknown_effect")
    await ask_about(execution, scope, about, question)


async def ask_about(
    execution: Execution, scope: Scope, about: Iterable[bytes], question: Question
) -> str:
    """Return the answer to the question that `about` identifies. No step runs after "fail"."""
    answer = await wait_for_answer(execution, scope, digest_of_parts(*about)[:16], question)
    if answer == "fail":  # It has arrived during this execution.
        await execution.abort_with(NonRetryableError(STOPPED_BY_REVIEWER))
    return answer
