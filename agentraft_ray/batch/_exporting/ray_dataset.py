"""Builds a Ray Dataset of results. This module imports Ray, so it is imported on first use."""

from typing import Any

import ray
import ray.data

from agentraft_ray.batch._columns.schema import concat_tables
from agentraft_ray.batch._exporting.result_table import ResultTable

_BLOCK_BYTES = 16 * 1024 * 1024


def build_dataset(results: ResultTable) -> ray.data.Dataset:
    """Move a table into Ray's object store one block at a time, and return its dataset."""
    blocks: list[Any] = []
    tables = [results.schema.empty_table()]
    for table in results.tables():
        if sum(part.nbytes for part in tables) >= _BLOCK_BYTES:
            blocks.append(ray.put(concat_tables(tables)))
            tables = []
        tables.append(table)
    return ray.data.from_arrow_refs([*blocks, ray.put(concat_tables(tables))])
