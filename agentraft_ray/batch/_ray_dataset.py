"""Builds a Ray Dataset of results. This module imports Ray, so it is imported on first use."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import ray
import ray.data

from agentraft_ray.batch._schema import Record, arrow_table, concatenated

__all__ = ["DatasetBuilder"]

_BLOCK_BYTES = 16 * 1024 * 1024


class DatasetBuilder:
    """A blocking builder that moves rows into Ray's object store one block at a time."""

    def __init__(self, columns: Mapping[str, str]) -> None:
        self._columns = columns
        self._tables = [arrow_table([], columns)]
        self._blocks: list[Any] = []

    def add(self, rows: Sequence[Record]) -> None:
        """Append rows."""
        if sum(table.nbytes for table in self._tables) >= _BLOCK_BYTES:
            self._blocks.append(ray.put(concatenated(self._tables)))
            self._tables = []
        self._tables.append(arrow_table(rows, self._columns))

    def build(self) -> Any:
        """Return the dataset."""
        return ray.data.from_arrow_refs([*self._blocks, ray.put(concatenated(self._tables))])
