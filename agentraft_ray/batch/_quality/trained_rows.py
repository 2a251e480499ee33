"""Recognizes a row by its content, so that a copy of a training row never tests a verifier.

Rows are copies if their inputs differ only in case, spacing or ids. Ids are the `id_column`,
columns with names such as `order_id`, and mostly distinct numbers or codes beside a text.

An audit recognizes training rows by their digests, which are kept in two places:

- The model's `training.json` lists them. An audit that cannot read this list certifies nothing. It
  does not look for the list of a `FleetVerifier`, or of a Hugging Face id with `base_url=`.
- After training on a batch, the store has them too. There, they apply to every pipeline, and remain
  after the rows are deleted or erased.
"""

import re
import secrets
from collections.abc import Collection, Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.tasks import task_copy
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.identity import digest
from agentraft_ray._values.comparison import canonical_bytes, content_digest
from agentraft_ray._values.content import leaves
from agentraft_ray.checkpoint._tables import VERSION, TableChange
from agentraft_ray.errors import RunExpired, RunNotFound
from agentraft_ray.pipeline import Task
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier._combined import leaves_of
from agentraft_ray.verifier.faithfulness import FaithfulnessVerifier
from agentraft_ray.verifier.vllm._model_verifier import ModelVerifier

_TABLE = "trained"
_COLUMNS = "columns."
_ID_NAME = re.compile(r"(?i:(^|[\W_])(uu)?id)$|[a-z]I[dD]$")
_TOKEN = re.compile(r"[!-~]{0,64}|[\d :.+/-]*")  # A number, code, file name or timestamp.
_MAX_COPIES = 4  # The mean number of rows for each value of a column that identifies rows.

_Cells = dict[str, Any]


def content_keys(tasks: Sequence[Task], id_columns: Collection[str | None] = ()) -> list[str]:
    """Return each task's key: a digest of its content, and after a colon, the content's columns.

    The content omits ids, unless nothing else distinguishes the rows. Beside varied text, any
    column of mostly distinct numbers or codes counts as an id. Case and spacing are ignored.
    """
    rows = list(map(_cells, tasks))
    tables = dict[frozenset[str], list[_Cells]]()
    for row in rows:
        tables.setdefault(frozenset(row), []).append(row)
    columns = {names: content_columns(one, id_columns) for names, one in tables.items()}
    kept = [columns[frozenset(row)] for row in rows]
    return [
        f"{content_digest(row, names)}:{'-'.join(map(_short, names))}"
        for row, names in zip(rows, kept, strict=True)
    ]


def is_id(name: str, id_columns: Collection[str | None]) -> bool:
    """Return True if a column is declared or named as an id."""
    return name in id_columns or _ID_NAME.search(name) is not None


def content_columns(table: Sequence[_Cells], id_columns: Collection[str | None]) -> list[str]:
    """Return the columns that copies of a row share. All rows must have the same columns."""
    rows = list({content_digest(row, row): row for row in table}.values())

    def distinct(names: Collection[str]) -> int:
        return len({content_digest(row, names) for row in rows})

    def is_varied(names: Collection[str]) -> bool:
        return bool(names) and distinct(names) >= max(len(rows) / _MAX_COPIES, min(len(rows), 2))

    def is_token(value: Any) -> bool:
        return all(_TOKEN.fullmatch(str(leaf)) for _, leaf in leaves(value))

    names = set(rows[0])
    tokens = {name for name in names if all(is_token(row[name]) for row in rows)}
    ids = {name for name in names if is_id(name, id_columns)}
    texts = names - tokens - ids
    if is_varied(texts):
        return sorted(texts | {name for name in tokens - ids if not is_varied([name])})
    if is_varied(names - ids) or (ids <= tokens and distinct(texts) > _MAX_COPIES):
        return sorted(names - ids)
    return sorted(names)


def _cells(task: Task) -> _Cells:
    return {str(name): value for name, value in task.inputs.items()} or {"goal": task.goal}


def _short(name: str) -> str:
    return digest(canonical_bytes(name)).hex()[:8]


@dataclass(frozen=True)
class TrainedRows:
    """The rows that have trained any verifier in a store, or a given verifier anywhere.

    The store keeps only digests, which are keyed if it is encrypted. They outlive their batch.
    """

    logs: RunLogs | None
    columns: frozenset[str] = frozenset()
    recorded: frozenset[str] = frozenset()

    @classmethod
    async def read(cls, logs: RunLogs | None, models: Iterable[ModelVerifier]) -> TrainedRows:
        """Return the rows of a store, if any, and the rows in the records of the models.

        Raises:
            InvalidConfig: The rows of a trained model cannot be read.
        """
        recorded = [await runtime_threads.run(model.training_rows) for model in models]
        known = cls.from_keys(key for rows in recorded for key in rows)
        stored = await logs.store.table_fields(_TABLE, _COLUMNS) if logs else ()
        columns = known.columns.union(name.removeprefix(_COLUMNS) for name in stored)
        return cls(logs, columns, known.recorded)

    @classmethod
    def from_keys(cls, keys: Iterable[str]) -> TrainedRows:
        """Return the rows with these `content_keys`."""
        parts = [key.split(":") for key in keys]
        return cls(None, frozenset(part[1] for part in parts), frozenset(part[0] for part in parts))

    async def includes(self, task: Task) -> bool:
        """Return whether a task has the content of a training row, whatever its other columns."""
        if not self.columns:
            return False
        row = _cells(task)
        choices = [[name for name in row if _short(name) in one.split("-")] for one in self.columns]
        # A text may have moved to another column.
        choices += [[name] for name in row if not _TOKEN.fullmatch(str(row[name]))]
        contents = {content_digest(row, names) for names in choices}
        is_recorded = not contents.isdisjoint(self.recorded)
        if is_recorded or self.logs is None:
            return is_recorded
        fields = [field for content in contents for field in _fields(self.logs, content)]
        _, found = await self.logs.store.read_table(_TABLE, fields)
        return any(found)


async def add_rows(logs: RunLogs, keys: Sequence[str]) -> None:
    """Durably mark rows as trained, by their `content_keys`."""
    for start in range(0, len(keys), CHUNK_ROWS):
        fields = {VERSION: secrets.token_bytes(12)}
        for content, columns in (key.split(":") for key in keys[start : start + CHUNK_ROWS]):
            fields |= dict.fromkeys([_fields(logs, content)[0], _COLUMNS + columns], b"1")
        await logs.store.change_table(_TABLE, TableChange({}, fields))


async def add_batch(logs: RunLogs, table: BatchTable, positions: Container[int]) -> None:
    """Durably mark the rows of a batch at these positions, unless their logs have expired."""
    tasks = []
    ids = [(await table.head()).settings.id_column]
    async for entries in table.scan():
        for entry in (one for one in entries if one.has_run and one.position in positions):
            with suppress(RunExpired, RunNotFound):
                tasks.append(task_copy((await logs.first_record(table.run_id(entry))).task))
        if len(tasks) >= 2 * CHUNK_ROWS:  # Enough rows remain to show which columns are ids.
            await add_rows(logs, content_keys(tasks, ids)[:-CHUNK_ROWS])
            del tasks[:-CHUNK_ROWS]
    await add_rows(logs, content_keys(tasks, ids))


def _fields(logs: RunLogs, content: str) -> list[str]:
    return [name.hex()[:16] for name in logs.cipher.blob_names(bytes.fromhex(content))]


def find_self_hosted_models(*verifiers: Verifier) -> list[ModelVerifier]:
    """Return the self-hosted models among the verifiers and their members."""
    members = (member for verifier in verifiers for member in leaves_of(verifier))
    models = (
        member._model if isinstance(member, FaithfulnessVerifier) else member for member in members
    )
    return [model for model in models if isinstance(model, ModelVerifier)]
