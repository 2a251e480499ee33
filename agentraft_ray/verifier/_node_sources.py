"""The inputs of a checked node as evidence. Its state mixes sources with the text of models."""

from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any

from agentraft_ray.pipeline import Task
from agentraft_ray.pipeline._task import stored_enums
from agentraft_ray.pipeline._visit import MIN_QUOTED_CHARS, STATE, find_node_task

_MARK = "written by a model, not a source"
_GAP = "\N{HORIZONTAL ELLIPSIS}"
_MAX_DEPTH = 32


def list_generated(task: Task) -> list[str]:
    """Return the texts and numbers that models have written before a node, or [] for a step."""
    node_task = find_node_task(task)
    return [] if node_task is None else node_task.visit.generated


def remove_generated(task: Task) -> Mapping[str, Any]:
    """Return a task's inputs without the values that models have added to a graph's state."""
    return _replace_generated(task, lambda _, remainder: remainder)


def mark_generated(task: Task) -> Mapping[str, Any]:
    """Return a task's inputs with a label on those values, for a judge that needs to read them."""
    return _replace_generated(task, lambda value, _: {_MARK: value})


def _replace_generated(task: Task, replace: Callable[[Any, str], Any]) -> Mapping[str, Any]:
    """Replace each value that has generated text, given that value and the rest of its text."""
    inputs = stored_enums(task).plain_inputs  # As a source, an enum member counts by its value.
    generated = set(list_generated(task))
    if not generated:
        return inputs
    passages = sorted((it for it in generated if len(it) >= MIN_QUOTED_CHARS), key=len)[::-1]

    def convert(value: Any, depth: int) -> Any:
        if isinstance(value, Mapping) and depth < _MAX_DEPTH:
            return {key: convert(item, depth + 1) for key, item in value.items()}
        if isinstance(value, list | tuple | set | frozenset) and depth < _MAX_DEPTH:
            return [convert(item, depth + 1) for item in value]
        if isinstance(value, bool) or not isinstance(value, str | int | float | Decimal):
            return value
        text = remainder = str(value)
        if text in generated:
            return replace(value, _GAP)
        for passage in passages:  # Code may have put a model's text into a longer one.
            remainder = remainder.replace(passage, _GAP)
        return value if remainder == text else replace(value, remainder)

    return {**inputs, STATE: convert(inputs.get(STATE), 0)}
