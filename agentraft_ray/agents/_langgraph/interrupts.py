"""Conversion of a graph's interrupts to questions for a human, and of answers to values.

An interrupt is answered where it is raised, and only that node or tool restarts, so no checkpointer
is needed.
"""

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import json
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, NamedTuple

from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import var_child_runnable_config
from langgraph.errors import GraphBubbleUp, GraphInterrupt, is_invalid_resume
from langgraph.types import Interrupt

from agentraft_ray._core.worker.journal.answers import HumanAnswer
from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.questions import AnswerForm
from agentraft_ray._core.worker.journal.scopes import Scope, current_scope
from agentraft_ray._util.blocking import maybe_await
from agentraft_ray._util.running_step import assigned, has_event_loop
from agentraft_ray._values.readable import as_json
from agentraft_ray.agents._langgraph.run import GraphRun, call_key
from agentraft_ray.agents._recorded.calls import invoke

_SCRATCHPAD = "__pregel_scratchpad"  # The private config key from which `interrupt()` reads.
_BOOLEANS = {"true": True, "yes": True, "y": True, "false": False, "no": False, "n": False}


class _Request(NamedTuple):
    """An interrupt as plain data.

    Attributes:
        position: The number of earlier `interrupt()` calls in the same node or tool.
        actions: For the human-in-the-loop middleware, the name, arguments and allowed decisions of
            each tool call.
    """

    position: int
    text: str = ""
    schema: dict[str, Any] | None = None
    actions: Sequence[tuple[str, Any, list[str]]] = ()
    is_batch: bool = False


class _InvalidAnswer(GraphBubbleUp):  # type: ignore[misc]
    """An answer does not match the `response_schema` of its interrupt."""


@contextlib.contextmanager
def invalid_answers_escaping() -> Iterator[None]:
    """Re-raise the validation error for a human's answer as `_InvalidAnswer`.

    This keeps the error from being recorded as the failure of the enclosing call.
    """
    try:
        yield
    except Exception as error:
        if is_invalid_resume(error):
            raise _InvalidAnswer("; ".join(detail["msg"] for detail in error.errors())) from None  # type: ignore[attr-defined]
        raise


async def with_interrupts[T](
    run: GraphRun,
    config: RunnableConfig,
    work: Callable[[RunnableConfig], Awaitable[T]],
) -> T:
    """Run `work`, and restart it with a human's answer after each interrupt.

    Its calls in the current scope are replayed when it restarts.
    """
    scope = run.journal.scope
    answers = list[Any]()
    request = _Request(0)
    for number in itertools.count():
        identity = b"interrupt", b"%d" % number
        if run.journal.execution.is_recorded(path := scope.next_path(*identity)):
            # The code before the interrupt must not run an extra time.
            await run.journal.skip_to(path, scope)
        else:
            counter = itertools.count()
            resumable = _with_answers(config, answers, counter)
            try:
                with assigned(var_child_runnable_config, resumable), invalid_answers_escaping():
                    return await work(resumable)
            except GraphInterrupt as raised:
                if next(counter) <= len(answers):
                    run.reject(
                        "An interrupt must come from interrupt() in a local graph. Interrupts "
                        "from other sources, such as a RemoteGraph, are not supported."
                    )
                request = _describe(raised.args[0][0], len(answers))
            except _InvalidAnswer as invalid:
                request = request._replace(
                    text=f"{request.text} (The previous answer is not valid: {invalid})"
                )
        request = _Request(
            *await invoke(
                run.journal,
                scope.child(*identity),
                CallSpec(
                    name="interrupt", fn=functools.partial(_as_data, request), uses_files=False
                ),
            )
        )
        answers[request.position :] = [
            await _answer(run, scope.child(b"answer", b"%d" % number), request)
        ]
        scope.restart()
    raise AssertionError("internal error: the loop over a node's interrupts ended without a result")


async def ask(
    run: GraphRun,
    scope: Scope,
    text: str,
    options: Sequence[str] = (),
    form: AnswerForm | None = None,
) -> Any:
    """Return a human's answer to a question."""
    return await maybe_await(run.journal.question(scope, text, options, form))


def _with_answers(
    config: RunnableConfig, answers: list[Any], counter: Iterator[int]
) -> RunnableConfig:
    """Return a config in which `interrupt()` returns `answers` and advances `counter`."""
    configurable = config.get("configurable", {})
    if _SCRATCHPAD not in configurable:
        return config
    scratchpad = dataclasses.replace(
        configurable[_SCRATCHPAD], resume=list(answers), interrupt_counter=counter.__next__
    )
    return {**config, "configurable": {**configurable, _SCRATCHPAD: scratchpad}}


async def _as_data(request: _Request) -> tuple[Any, ...]:
    return tuple(request)


def _describe(interrupt: Interrupt[Any], position: int) -> _Request:
    schema = interrupt.response_schema if isinstance(interrupt.response_schema, dict) else None
    match interrupt.value:
        case {"action_requests": [*actions], "review_configs": [*reviews]}:
            allowed = {
                review["action_name"]: list(review["allowed_decisions"]) for review in reviews
            }
            return _Request(
                position,
                actions=[
                    (action["name"], action["args"], allowed[action["name"]]) for action in actions
                ],
                is_batch=True,
            )
        case {"type": "tool_approval", "name": name, "args": arguments} if schema is not None:
            return _Request(
                position,
                actions=[
                    (
                        name,
                        arguments,
                        re.findall(r'"const": "(approve|reject|respond)"', json.dumps(schema)),
                    )
                ],
            )
        case value:
            return _Request(
                position, value if isinstance(value, str) and value else as_json(value), schema
            )


async def _answer(run: GraphRun, scope: Scope, request: _Request) -> Any:
    if not request.actions:
        if request.schema is not None:
            return await ask(run, scope, request.text, form=_SchemaForm(request.schema))
        return _parse_untyped(await ask(run, scope, request.text))
    pending = [_decide(run, scope.child(b"action"), *action) for action in request.actions]
    decisions = (
        await asyncio.gather(*pending)
        if has_event_loop()
        else [await decision for decision in pending]
    )
    return {"decisions": list(decisions)} if request.is_batch else decisions[0]


async def _decide(
    run: GraphRun, scope: Scope, tool: str, arguments: Any, allowed: list[str]
) -> dict[str, str]:
    if "approve" not in allowed:
        if "respond" not in allowed:
            run.reject(
                f"allowed_decisions of tool {tool!r} must include 'approve' or 'respond', got "
                f"{allowed}. Add one of them."
            )
        return {
            "type": "respond",
            "message": await ask(
                run, scope, f"The agent calls {tool} with {as_json(arguments)}. What is the result?"
            ),
        }
    with assigned(current_scope, scope):
        is_approved = await run.approve(tool, arguments)
    if is_approved:
        run.approved.add(call_key(tool, arguments))
        return {"type": "approve"}
    if "reject" not in allowed:
        run.reject(
            f"A reviewer refused a call of {tool!r}. Add 'reject' to its allowed_decisions to let "
            "the agent continue."
        )
    return {"type": "reject"}


def _parse_untyped(answer: HumanAnswer) -> Any:
    """Parse an answer that has no schema. Numbers stay text, because they may be identifiers."""
    if answer.strip().lower() in ("true", "false"):
        return _BOOLEANS[answer.strip().lower()]
    with contextlib.suppress(ValueError):
        if not isinstance(value := json.loads(answer), (int, float)):
            return _as_answers(value, answer)
    return answer


def _as_answers(value: Any, answer: HumanAnswer) -> Any:
    if isinstance(value, dict):
        return {key: _as_answers(item, answer) for key, item in value.items()}
    if isinstance(value, list):
        return [_as_answers(item, answer) for item in value]
    return answer.part(value) if isinstance(value, str) else value


class _SchemaForm(AnswerForm):
    """A parser and validator for a human's answer whose type is given only as a JSON Schema."""

    def __init__(self, schema: dict[str, Any]) -> None:
        from jsonschema import Draft202012Validator  # noqa: PLC0415 - slow to import
        from referencing import Registry  # noqa: PLC0415

        self.schema = self.format_schema(schema)
        # An empty registry fetches no references.
        self._validator = Draft202012Validator(schema, registry=Registry())

    def read(self, answer: str) -> Any:
        """Parse an answer as a boolean word, as JSON or as text, whichever is valid first."""
        word = answer.strip().lower()
        readings: list[Any] = [_BOOLEANS[word]] if word in _BOOLEANS else []
        with contextlib.suppress(ValueError):
            readings.append(json.loads(answer))
        readings.append(answer)
        for reading in readings:
            if self._validator.is_valid(reading):
                return reading
        raise ValueError(next(self._validator.iter_errors(readings[0])).message)
