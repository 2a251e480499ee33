"""Batch jobs: a table in, a verified table out. Create one with `Coordinator.batch`."""

from agentraft_ray.batch._batch import AsyncBatch, Batch, RowFilter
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
]
