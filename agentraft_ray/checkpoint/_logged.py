"""The `CheckpointStore` interface of the built-in run stores.

Checkpoints are encrypted if the run logs are. If a task has no manually saved checkpoints, its
checkpoints are read from its run's log.
"""

import json
from abc import abstractmethod

from agentraft_ray._util.identity import check_run_id
from agentraft_ray.checkpoint._log_reader import read_checkpoints
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.checkpoint.base import Checkpoint, CheckpointStore
from agentraft_ray.errors import OutputNotEncodable

_CHECKPOINT = b"checkpoint"


class LoggedCheckpointStore(CheckpointStore, RunStore):
    """A run store that also implements `CheckpointStore`.

    Manually saved checkpoints are kept apart from the run logs.
    """

    async def save(self, checkpoint: Checkpoint) -> None:
        """Save a checkpoint manually.

        Args:
            checkpoint: The checkpoint to save.

        Raises:
            OutputNotEncodable: The checkpoint is not JSON-serializable.
        """
        try:
            text = json.dumps(
                checkpoint.to_dict(), ensure_ascii=False, separators=(",", ":")
            ).encode()
        except (TypeError, ValueError, RecursionError) as error:
            raise OutputNotEncodable(
                f"Checkpoint {checkpoint.step_index} of task {checkpoint.task_id!r} must be "
                f"JSON-serializable: {error}",
                field="output",
            ) from None
        task_id = check_run_id(checkpoint.task_id)
        await self.check_key()
        await self._save_text(
            task_id, checkpoint.step_index, self.cipher.encrypt_blob(task_id, _CHECKPOINT, text)
        )

    async def history(self, task_id: str) -> list[Checkpoint]:
        """Return the checkpoints of a task, oldest first.

        Args:
            task_id: The id of the task.

        Returns:
            The manually saved checkpoints or, if there are none, the committed steps in the run's
            log.
        """
        texts = await self._saved_texts(check_run_id(task_id))
        if texts:
            plain = [self.cipher.decrypt_blob(task_id, _CHECKPOINT, text) for text in texts]
            return [Checkpoint.from_dict(json.loads(text)) for text in plain]
        return await read_checkpoints(self, self.cipher, task_id)

    async def rollback_to(self, task_id: str, step_index: int) -> None:
        """Remove the manually saved checkpoints after a step. The run's log is not changed.

        Args:
            task_id: The id of the task.
            step_index: The last step to keep. -1 removes all checkpoints.
        """
        await self.check_key(records=False)
        await self._keep_texts(check_run_id(task_id), step_index)

    async def clear(self, task_id: str) -> None:
        """Remove all manually saved checkpoints of a task. The run's log is not changed.

        Args:
            task_id: The id of the task.
        """
        await self.check_key(records=False)
        await self._keep_texts(check_run_id(task_id), None)

    @abstractmethod
    async def _save_text(self, task_id: str, step_index: int, text: bytes) -> None: ...

    @abstractmethod
    async def _saved_texts(self, task_id: str) -> list[bytes]: ...

    @abstractmethod
    async def _keep_texts(self, task_id: str, step_index: int | None) -> None:
        """Remove the saved checkpoints after `step_index`, or all of them if it is None."""
