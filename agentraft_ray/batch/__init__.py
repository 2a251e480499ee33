"""Batch jobs, which run a pipeline on each row of a table. See `Coordinator.batch`."""

from agentraft_ray.batch._batch import AsyncBatch, Batch, RowFilter, list_batches
from agentraft_ray.batch._input import BatchInput
from agentraft_ray.batch._results import (
    ROW_STATUSES,
    BatchRow,
    BatchState,
    BatchStatus,
    PauseKind,
    RowEffect,
    RowStatus,
)

__all__ = [
    "ROW_STATUSES",
    "AsyncBatch",
    "Batch",
    "BatchInput",
    "BatchRow",
    "BatchState",
    "BatchStatus",
    "PauseKind",
    "RowEffect",
    "RowFilter",
    "RowStatus",
    "list_batches",
]
