"""The public store interface, `CheckpointStore`, which receives a copy of each committed output."""

import time
from abc import ABC, abstractmethod
from dataclasses import asdict, dataclass, field
from typing import Any

__all__ = ["Checkpoint", "CheckpointStore"]


@dataclass
class Checkpoint:
    """The committed output of one step.

    Attributes:
        task_id: The id of the task.
        step_index: The position of the step in the pipeline, starting at 0.
        step_name: The name of the step.
        output: The step's output.
        attempt: The number of the attempt that produced the output.
        verification: The verdict on the output, as plain data.
        created_at: The commit time, in seconds since the Unix epoch.
    """

    task_id: str
    step_index: int
    step_name: str
    output: Any
    attempt: int
    verification: dict[str, Any] = field(default_factory=dict)
    created_at: float = field(default_factory=time.time)

    def to_dict(self) -> dict[str, Any]:
        """Return the checkpoint as a dict."""
        return asdict(self)

    @classmethod
    def from_dict(cls, data: dict[str, Any]) -> Checkpoint:
        """Create a checkpoint from a dict.

        Args:
            data: The result of `to_dict`. Unknown keys are ignored.
        """
        return cls(**{name: data[name] for name in cls.__dataclass_fields__ if name in data})


class CheckpointStore(ABC):
    """A store of committed outputs, by task and step.

    A user-defined subclass receives a copy of each commit. The run's log remains the source of
    truth.

    In the built-in stores, `latest`, `at`, `history` and `outputs` read the run's log. `save`,
    `rollback_to` and `clear` use separate keys, so that unverified data never enters a log.
    """

    @abstractmethod
    async def save(self, checkpoint: Checkpoint) -> None:
        """Save a checkpoint.

        Args:
            checkpoint: The checkpoint to save.
        """

    @abstractmethod
    async def history(self, task_id: str) -> list[Checkpoint]:
        """Return all checkpoints of a task, oldest first.

        Args:
            task_id: The id of the task.
        """

    @abstractmethod
    async def rollback_to(self, task_id: str, step_index: int) -> None:
        """Remove the checkpoints after a step.

        Args:
            task_id: The id of the task.
            step_index: The last step to keep. -1 removes all checkpoints.
        """

    @abstractmethod
    async def clear(self, task_id: str) -> None:
        """Remove all checkpoints of a task that were added with `save`.

        Args:
            task_id: The id of the task.
        """

    async def latest(self, task_id: str) -> Checkpoint | None:
        """Return the last checkpoint of a task, or None if it has none.

        Args:
            task_id: The id of the task.
        """
        found = await self.history(task_id)
        return found[-1] if found else None

    async def at(self, task_id: str, step_index: int) -> Checkpoint | None:
        """Return the checkpoint of one step, or None if it has none.

        Args:
            task_id: The id of the task.
            step_index: The position of the step in the pipeline.
        """
        return next(
            (
                checkpoint
                for checkpoint in await self.history(task_id)
                if checkpoint.step_index == step_index
            ),
            None,
        )

    async def outputs(self, task_id: str) -> dict[str, Any]:
        """Return the outputs of all checkpoints of a task, by step name.

        Args:
            task_id: The id of the task.
        """
        return {
            checkpoint.step_name: checkpoint.output for checkpoint in await self.history(task_id)
        }
