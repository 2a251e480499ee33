"""The part of a task that only the child run of a checked node has."""

from typing import NamedTuple

import msgspec

from agentraft_ray.pipeline._task import Task

STATE = "state"
"""The input of a node's task that holds the node's own input."""

FOLDER = "__folder__"
"""Under `edits`, the input with the files that a node starts with.

If the node changes them, its update has a field of this name with the new `Folder`.
"""

OUTCOME_CALLS = ("the node's error", "the node's changes", "the node's writes")
"""The calls that only store parts of a node's outcome. An unfinished node records them again."""

MIN_QUOTED_CHARS = 20
"""The length from which one text inside another counts as a copy, and not as a coincidence."""


class Visit(msgspec.Struct, frozen=True, array_like=True):
    """The circumstances of one visit of a checked node. Checks do not receive them.

    Attributes:
        generated: The texts and numbers that models have written in earlier nodes.
        earlier_effects: The message that tells a model about effects before a rollback, or "".
        call: The data with which the framework's adapter calls the node.
    """

    generated: list[str]
    earlier_effects: str
    call: bytes


class NodeTask(NamedTuple):
    """The encoded inputs and `Visit` of a node's task. These inputs keep their classes."""

    inputs: bytes
    encoded_visit: bytes

    @property
    def visit(self) -> Visit:
        """The decoded visit."""
        return msgspec.msgpack.decode(self.encoded_visit, type=Visit)


def attach_node_task(task: Task, node_task: NodeTask) -> None:
    """Mark a task as that of a checked node."""
    object.__setattr__(task, "_node_task", node_task)


def find_node_task(task: Task) -> NodeTask | None:
    """Return the value of `attach_node_task`, or None for any other task."""
    found: NodeTask | None = vars(task).get("_node_task")
    return found
