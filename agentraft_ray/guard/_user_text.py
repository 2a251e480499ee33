"""Selection of the text that the user has written."""

from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any

from agentraft_ray._values.content import fields_of
from agentraft_ray.pipeline import Task
from agentraft_ray.trace import TracedCall

_USER_ROLES = ("user", "human", "customer")
_OTHER_ROLES = ("ai", "assistant", "developer", "function", "model", "system", "tool")
_MESSAGE_KEYS = frozenset({"content", "message", "parts", "text"})


def task_texts(task: Task, root: Task | None) -> list[str]:
    """Return the user's texts in a task's goal and inputs.

    A model may have written the task of a child run, so it only passes on whole texts of `root`,
    the task of its outermost ancestor.
    """
    own = list(_texts([task.goal, *task.inputs.values()]))
    if not task.parent:
        return own
    inherited = [] if root is None else task_texts(root, None)
    return [text for text in inherited if any(text in part for part in own)]


def human_texts(call: TracedCall) -> Iterator[str]:
    """Yield the answer or the messages of a call that have the origin "human"."""
    if call.kind == "question" and call.arguments.get("origin") == "human":
        yield from _texts(call.result)
    messages = call.arguments.get("messages") if call.kind == "model" else None
    if isinstance(messages, list | tuple):
        for message in messages:
            if isinstance(message, Mapping) and message.get("origin") == "human":
                yield from _texts(message.get("content"))


def _texts(value: Any) -> Iterator[str]:
    """Yield the values inside `value` as text, without a chat history's other speakers."""
    if (fields := fields_of(value)) is not None:
        is_by_other = (
            fields.get("role", "user") not in _USER_ROLES
            or fields.get("type") in _OTHER_ROLES
            or fields.get("kind") == "response"
        )
        if not is_by_other or _MESSAGE_KEYS.isdisjoint(fields):
            yield from _texts([item for key, item in fields.items() if key != "role"])
        return
    match value:
        case Enum():
            yield from _texts(value.value)
        case [str(role), _] if role in _OTHER_ROLES:
            pass
        case list() | tuple() | set() | frozenset():
            for item in value:
                yield from _texts(item)
        case None | "" | bytes() | bytearray():
            pass
        case _:
            yield str(value)
