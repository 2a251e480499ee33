"""Common parts of our run stores: checkpoints and documents, which are encrypted if the logs are.

Checkpoints of a task are those that were saved by hand if there are any, else a view of its run's
log.
"""

from __future__ import annotations

import json
from abc import abstractmethod

import msgspec

from agentraft_ray._identity import check_run_id, digest
from agentraft_ray.checkpoint._log_reader import read_checkpoints
from agentraft_ray.checkpoint.base import Checkpoint, CheckpointStore, RunStore
from agentraft_ray.checkpoint.encryption import Cipher, EncryptingCipher, NoCipher
from agentraft_ray.errors import OutputNotEncodable

__all__ = ["LoggedCheckpointStore"]

_ENCRYPTED = "sealed:"  # how the names of encrypted documents begin
_CHECKPOINT = b"checkpoint"


class LoggedCheckpointStore(CheckpointStore, RunStore):
    """A run store that also answers as a checkpoint store. Checkpoints saved by hand never enter a
    log.
    """

    own_cipher: Cipher | None = None
    """What opens the logs of this store, and encrypts what else is written with it."""

    async def save(self, checkpoint: Checkpoint) -> None:
        """Add a checkpoint by hand. Raises OutputNotEncodable for what JSON cannot hold."""
        try:
            text = json.dumps(
                checkpoint.to_dict(), ensure_ascii=False, separators=(",", ":")
            ).encode()
        except (TypeError, ValueError, RecursionError) as error:
            raise OutputNotEncodable(
                f"checkpoint {checkpoint.step_index} of task {checkpoint.task_id!r} is not plain "
                f"data: {error}; save JSON",
                field="output",
            ) from None
        task_id = check_run_id(checkpoint.task_id)
        await self._save_text(
            task_id, checkpoint.step_index, self._cipher.encrypt_blob(task_id, _CHECKPOINT, text)
        )

    async def history(self, task_id: str) -> list[Checkpoint]:
        """Checkpoints saved by hand, oldest first; if there are none, those of the task's log."""
        texts = await self._saved_texts(check_run_id(task_id))
        if texts:
            plain = [
                text if text[:1] == b"{" else self._cipher.decrypt_blob(task_id, _CHECKPOINT, text)
                for text in texts
            ]
            return [Checkpoint.from_dict(json.loads(text)) for text in plain]
        return await read_checkpoints(self, self._cipher, task_id)

    async def rollback_to(self, task_id: str, step_index: int) -> None:
        """Keep the hand-saved checkpoints up to `step_index` (inclusive); -1 removes all. A log is
        not touched.
        """
        await self._keep_texts(check_run_id(task_id), step_index)

    async def clear(self, task_id: str) -> None:
        """Remove the hand-saved checkpoints. A log is not touched."""
        await self._keep_texts(check_run_id(task_id), None)

    async def put_document(self, name: str, data: bytes) -> None:
        """See `RunStore.put_document`. With a key, its name says nothing either."""
        cipher = self._cipher
        if isinstance(cipher, EncryptingCipher):
            stored = _ENCRYPTED + cipher.blob_name(digest(name.encode())).hex()
            name, data = (
                stored,
                cipher.encrypt_blob("", stored.encode(), msgspec.msgpack.encode((name, data))),
            )
        await self._put_document(name, data)

    async def document(self, name: str) -> bytes | None:
        """See `RunStore.document`."""
        cipher = self._cipher
        if isinstance(cipher, EncryptingCipher):
            for one in cipher.blob_names(digest(name.encode())):
                stored = await self._document(_ENCRYPTED + one.hex())
                if stored is not None:
                    return self._opened(_ENCRYPTED + one.hex(), stored)[1]
        return await self._document(name)  # also of a release that did not encrypt them

    async def documents(self) -> dict[str, bytes]:
        """See `RunStore.documents`. Without the key, those that are encrypted are not there."""
        found = await self._documents()
        encrypted = {name: found.pop(name) for name in list(found) if name.startswith(_ENCRYPTED)}
        return found | dict(
            self._opened(*one)
            for one in encrypted.items()
            if isinstance(self._cipher, EncryptingCipher)
        )

    @property
    def _cipher(self) -> Cipher:
        return self.own_cipher or NoCipher()

    def _opened(self, name: str, data: bytes) -> tuple[str, bytes]:
        return msgspec.msgpack.decode(
            self._cipher.decrypt_blob("", name.encode(), data), type=tuple[str, bytes]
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
        """Keep those up to `step_index`; None keeps none at all."""
