"""Batch jobs, which run a pipeline on each row of a table. See `Coordinator.batch`."""

from agentraft_ray.batch._batch import AsyncBatch, Batch, list_batches
from agentraft_ray.batch._diagnosis.diagnosis import Diagnosis
from agentraft_ray.batch._planning.forecast import CostForecast
from agentraft_ray.batch._planning.plan import BatchPlan, Risk
from agentraft_ray.batch._quality.comparison import BatchComparison, ComparedBatch
from agentraft_ray.batch._quality.report import AnswerCounts, BatchReport, StageReport, StepCounts
from agentraft_ray.batch._reading.input import BatchInput
from agentraft_ray.batch._results import (
    BatchRow,
    BatchState,
    BatchStatus,
    PauseKind,
    ProviderJob,
    RowOutcome,
    RowStatus,
)
from agentraft_ray.batch._rows.selection import RowFilter

__all__ = [
    "AnswerCounts",
    "AsyncBatch",
    "Batch",
    "BatchComparison",
    "BatchInput",
    "BatchPlan",
    "BatchReport",
    "BatchRow",
    "BatchState",
    "BatchStatus",
    "ComparedBatch",
    "CostForecast",
    "Diagnosis",
    "PauseKind",
    "ProviderJob",
    "Risk",
    "RowFilter",
    "RowOutcome",
    "RowStatus",
    "StageReport",
    "StepCounts",
    "list_batches",
]
