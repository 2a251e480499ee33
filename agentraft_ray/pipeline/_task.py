"""`Task`, the goal and inputs of a run."""

import uuid
from dataclasses import dataclass, field
from typing import Any, NamedTuple


class _RandomId(str):
    """The default of `Task.id`, until the task has noted that nobody chose it."""

    __slots__ = ()


@dataclass(frozen=True)
class Task:
    """The goal and inputs of a run.

    A step's function reads the task as `ctx.task`. A prompt reads the goal as ``{goal}``, and each
    input by its name.

    Examples:
        >>> from agentraft_ray import Step, Task, wrap
        >>> task = Task("Add up the invoice", {"amounts": [100, -30]}, id="invoice-17")
        >>> total = Step("total", lambda ctx: sum(ctx.task.inputs["amounts"]))
        >>> result = wrap(total).run_sync(task)
        >>> result.run_id, result.output
        ('invoice-17', 70)

    Attributes:
        goal: A description of what the run should achieve. Verifiers check outputs against it.
        inputs: The input values, which must be plain data or enum members.
        id: The default run id. A random id is generated if none is given.
        parent: The id of the parent run. `StepContext.run` sets it for child runs.
    """

    goal: str
    inputs: dict[str, Any] = field(default_factory=dict)
    id: str = field(default_factory=lambda: _RandomId(uuid.uuid4().hex[:12]))
    parent: str = field(default="", repr=False, compare=False, kw_only=True)

    def __post_init__(self) -> None:
        # The form of an id does not show its origin: an invoice number may have twelve digits too.
        if type(self.id) is _RandomId:
            object.__setattr__(self, "id", str(self.id))
            object.__setattr__(self, "_random_id", self.id)


def is_own_id(task: Task, run_id: str) -> bool:
    """Return True if the user has chosen the id of a task's run."""
    return run_id != getattr(task, "_random_id", None)


class StoredEnums(NamedTuple):
    """The origin of a task whose enum members were restored from a log.

    Attributes:
        encoded: The record's `TaskRecord.enums`.
        plain_inputs: The inputs with each member's value in its place.
    """

    encoded: bytes
    plain_inputs: dict[str, Any]


def attach_enums(task: Task, enums: StoredEnums) -> None:
    """Note the origin of a task's enum members."""
    object.__setattr__(task, "_stored_enums", enums)


def stored_enums(task: Task) -> StoredEnums:
    """Return the value of `attach_enums`, or the task's own inputs if it has none."""
    found: StoredEnums | None = vars(task).get("_stored_enums")
    return found or StoredEnums(b"", task.inputs)
