"""Checkpoint and document storage that is shared by the built-in run stores.

Checkpoints and documents are encrypted if the run logs are. If a task has no manually saved
checkpoints, its checkpoints are read from its run's log.
"""

from __future__ import annotations

import json
from abc import abstractmethod

import msgspec

from agentraft_ray._util.identity import check_run_id, digest
from agentraft_ray.checkpoint._log_reader import read_checkpoints
from agentraft_ray.checkpoint.base import Checkpoint, CheckpointStore, RunStore
from agentraft_ray.checkpoint.encryption import EncryptingCipher
from agentraft_ray.errors import OutputNotEncodable

__all__ = ["LoggedCheckpointStore"]

_ENCRYPTED = "sealed:"  # The name prefix of encrypted documents.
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

    async def put_document(self, name: str, data: bytes) -> None:
        """Store a document durably. With an encryption key, its name is hidden too.

        Args:
            name: The name of the document.
            data: The content, which replaces any previous content.
        """
        await self.check_key()
        cipher = self.cipher
        if isinstance(cipher, EncryptingCipher):
            stored = _ENCRYPTED + cipher.blob_name(digest(name.encode())).hex()
            name, data = (
                stored,
                cipher.encrypt_blob("", stored.encode(), msgspec.msgpack.encode((name, data))),
            )
        await self._put_document(name, data)

    async def document(self, name: str) -> bytes | None:
        """Return the decrypted content of a document, or None if it does not exist.

        With a key, plain documents are ignored, because they can be written without the key.

        Args:
            name: The name of the document.
        """
        cipher = self.cipher
        if isinstance(cipher, EncryptingCipher):
            for blob_name in cipher.blob_names(digest(name.encode())):
                stored = await self._document(_ENCRYPTED + blob_name.hex())
                if stored is not None:
                    return self._decrypt_document(_ENCRYPTED + blob_name.hex(), stored)[1]
            return None
        return await self._document(name)

    async def documents(self) -> dict[str, bytes]:
        """Return the documents by name: the encrypted ones with a key, and else the plain ones."""
        found = await self._documents()
        encrypted = {name: found.pop(name) for name in list(found) if name.startswith(_ENCRYPTED)}
        if isinstance(self.cipher, EncryptingCipher):
            return dict(self._decrypt_document(*item) for item in encrypted.items())
        return found

    def _decrypt_document(self, name: str, data: bytes) -> tuple[str, bytes]:
        return msgspec.msgpack.decode(
            self.cipher.decrypt_blob("", name.encode(), data), type=tuple[str, bytes]
        )

    @abstractmethod
    async def _put_document(self, name: str, data: bytes) -> None: ...

    @abstractmethod
    async def _document(self, name: str) -> bytes | None: ...

    @abstractmethod
    async def _documents(self) -> dict[str, bytes]: ...

    @abstractmethod
    async def _save_text(self, task_id: str, step_index: int, text: bytes) -> None: ...

    @abstractmethod
    async def _saved_texts(self, task_id: str) -> list[bytes]: ...

    @abstractmethod
    async def _keep_texts(self, task_id: str, step_index: int | None) -> None:
        """Remove the saved checkpoints after `step_index`, or all of them if it is None."""
