"""Recognizes a row by its content, so that a copy of a training row never tests a verifier."""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agentraft_ray._util.identity import digest
from agentraft_ray._values.comparison import canonical_bytes
from agentraft_ray._values.content import leaves
from agentraft_ray.checkpoint._batches.table import CHUNK_ROWS, BatchTable
from agentraft_ray.checkpoint._log.outputs import task_copy
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.checkpoint._tables import VERSION, TableChange
from agentraft_ray.errors import RunExpired, RunNotFound
from agentraft_ray.pipeline import Task
from agentraft_ray.verifier.base import Verifier
from agentraft_ray.verifier.vllm._models import TRAINING_RECORD

__all__ = ["TrainedRows", "content_keys"]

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
    rows, tables = list(map(_cells, tasks)), dict[frozenset[str], dict[str, _Cells]]()
    for row in rows:
        tables.setdefault(frozenset(row), {})[_content(row, row)] = row
    columns = {
        names: _content_columns([*one.values()], id_columns) for names, one in tables.items()
    }
    kept = [columns[frozenset(row)] for row in rows]
    return [
        f"{_content(row, names)}:{'-'.join(map(_short, names))}"
        for row, names in zip(rows, kept, strict=True)
    ]


def _content_columns(rows: Sequence[_Cells], id_columns: Collection[str | None]) -> list[str]:
    def distinct(names: Collection[str]) -> int:
        return len({_content(row, names) for row in rows})

    def is_varied(names: Collection[str]) -> bool:
        return bool(names) and distinct(names) >= max(len(rows) / _MAX_COPIES, min(len(rows), 2))

    def is_token(value: Any) -> bool:
        return all(_TOKEN.fullmatch(str(leaf)) for _, leaf in leaves(value))

    names = set(rows[0])
    tokens = {name for name in names if all(is_token(row[name]) for row in rows)}
    ids = {name for name in names if name in id_columns or _ID_NAME.search(name)}
    texts = names - tokens - ids
    if is_varied(texts):
        return sorted(texts | {name for name in tokens - ids if not is_varied([name])})
    if is_varied(names - ids) or (ids <= tokens and distinct(texts) > _MAX_COPIES):
        return sorted(names - ids)
    return sorted(names)


def _cells(task: Task) -> _Cells:
    return {str(name): value for name, value in task.inputs.items()} or {"goal": task.goal}


def _content(row: Mapping[str, Any], names: Iterable[str]) -> str:
    cells = [row[name] for name in sorted(names)]
    plain = [" ".join(one.casefold().split()) if isinstance(one, str) else one for one in cells]
    return digest(canonical_bytes(plain)).hex()[:16]


def _short(name: str) -> str:
    return digest(canonical_bytes(name)).hex()[:8]


@dataclass(frozen=True)
class TrainedRows:
    """The rows that have trained any verifier in a store, or a given verifier anywhere.

    The store keeps only digests, which are keyed if it is encrypted. They outlive their batch.
    """

    logs: RunLogs
    columns: frozenset[str] = frozenset()
    recorded: frozenset[str] = frozenset()

    @classmethod
    async def read(cls, logs: RunLogs, verifier: Verifier) -> TrainedRows:
        """Return the store's rows, and the rows in the records of the verifier's models."""
        keys = [key.split(":") for key in _recorded_keys(verifier)]
        stored = await logs.store.table_fields(_TABLE, _COLUMNS)
        columns = {name.removeprefix(_COLUMNS) for name in stored} | {key[1] for key in keys}
        return cls(logs, frozenset(columns), frozenset(key[0] for key in keys))

    async def add(self, keys: Sequence[str]) -> None:
        """Durably store results of `content_keys`."""
        for start in range(0, len(keys), CHUNK_ROWS):
            fields = {VERSION: secrets.token_bytes(12)}
            for content, columns in (key.split(":") for key in keys[start : start + CHUNK_ROWS]):
                fields |= dict.fromkeys([self._fields(content)[0], _COLUMNS + columns], b"1")
            await self.logs.store.change_table(_TABLE, TableChange({}, fields))

    async def add_batch(self, table: BatchTable, positions: Container[int]) -> None:
        """Durably store the rows of a batch at these positions, unless their logs have expired."""
        tasks, ids = [], [(await table.head()).settings.id_column]
        async for entries in table.scan():
            for entry in (one for one in entries if one.has_run and one.position in positions):
                with suppress(RunExpired, RunNotFound):
                    tasks.append(task_copy((await self.logs.admitted(table.run_id(entry))).task))
            if len(tasks) >= 2 * CHUNK_ROWS:  # Enough rows remain to show which columns are ids.
                await self.add(content_keys(tasks, ids)[:-CHUNK_ROWS])
                del tasks[:-CHUNK_ROWS]
        await self.add(content_keys(tasks, ids))

    async def includes(self, task: Task) -> bool:
        """Return whether a task has the content of a training row, whatever its other columns."""
        if not self.columns:
            return False
        row = _cells(task)
        choices = [[name for name in row if _short(name) in one.split("-")] for one in self.columns]
        # A text may have moved to another column.
        choices += [[name] for name in row if not _TOKEN.fullmatch(str(row[name]))]
        contents = {_content(row, names) for names in choices}
        fields = [field for content in contents for field in self._fields(content)]
        _, found = await self.logs.store.read_table(_TABLE, fields)
        return any(found) or not contents.isdisjoint(self.recorded)

    def _fields(self, content: str) -> list[str]:
        return [name.hex()[:16] for name in self.logs.cipher.blob_names(bytes.fromhex(content))]


def _recorded_keys(verifier: Verifier) -> list[str]:
    paths = [Path(one.adapter or one.model, TRAINING_RECORD) for one in verifier.engines()]
    records = [json.loads(path.read_bytes()) for path in paths if path.is_file()]
    return [key for record in records for key in record.get("rows", ())]
